//! The top level of the `quarry` command line: its global flags and its subcommands. The doc comments are the help
//! texts.

use super::{
    AccessKeyCommand, CatArgs, CheckpointCommand, ClusterCommand, CopyArgs, ExistsArgs, GatewayArgs, GetArgs,
    KeysCommand, ListArgs, MoveArgs, MultipartCommand, NamespaceCommand, OriginCommand, PersistArgs, PutArgs, RmArgs,
    StatArgs, SyncArgs, WeightsCommand, common::InNamespace, up::UpArgs,
};
use crate::commands::{
    doctor::{DoctorArgs, qualify::QualifyArgs},
    inspect::InspectCommand,
};
use clap::{Args, Parser, Subcommand};
use quarry_bench::{
    bench::{BenchArgs, target::TargetArgs},
    demo::{DemoArgs, verify::BlockArgs},
};
use quarry_build_id::VERSION;
use quarry_daemon::args::{DaemonArgs, LogFormat};
use quarry_tools_common::{
    completions::CompletionsArgs,
    exit::{CODES_HELP, Format},
};
use std::path::PathBuf;

/// The last section of `--help`, after the exit codes.
const ENVIRONMENT: &str = "\
Environment:
  QUARRY_CLUSTER             cluster file or quarry:// URL of the client commands
  QUARRY_CREDENTIALS         credentials of the client commands, instead of those that the cluster file names
  QUARRY_NAMESPACE           namespace of put, get, cat, stat, exists, ls, rm and persist
  QUARRY_HOST, QUARRY_ZONE   where a client runs, as in the data nodes' labels; it reads the nearest copy
  QUARRY_PLACEMENT           host puts the first copy of each value on QUARRY_HOST; by default spread
  QUARRY_LOCAL_PATH          off keeps transfers with a data node on this host on the fabric; by default auto
  QUARRY_CONGESTION_CONTROL  TCP congestion control of the fabric, for example reno; by default the host's
  QUARRY_LIBFABRIC           host uses the host's libfabric instead of the one that a release brings
  QUARRY_LOG                 what is logged to stderr, for example info or quarry_meta=debug; without it
                             daemons log info, and commands only that their credentials expire
  QUARRY_LOG_FORMAT          text or json
  QUARRY_SECTION__KEY        sets section.key of the configuration of meta and datanode";

fn after_help() -> String {
    format!("{CODES_HELP}\n\n{ENVIRONMENT}")
}

/// Quarry: values in remote memory, written and read by one-sided RMA.
#[derive(Parser, Debug)]
#[command(name = "quarry", version = VERSION, after_help = after_help(), arg_required_else_help = true)]
pub(crate) struct Cli {
    /// Print the build id and exit.
    #[arg(long, hide = true)]
    pub(crate) build_id: bool,
    /// Format of log lines on stderr; defaults to QUARRY_LOG_FORMAT, then to text.
    #[arg(long, value_enum, global = true)]
    pub(crate) log_format: Option<LogFormat>,
    /// Format of results and errors.
    #[arg(long, short, value_enum, global = true, default_value_t)]
    pub(crate) output: Format,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Run a meta node.
    Meta(DaemonArgs),
    /// Run a data node.
    Datanode(DaemonArgs),
    /// Run an S3 server for the namespaces of objects.
    #[command(mut_arg("timeout", |it| it.default_value("30s").help("Deadline of each step of a request in the cluster.")))]
    Gateway(Box<GatewayArgs>),
    /// Create, list and revoke the access keys of gateways.
    #[command(subcommand)]
    AccessKey(AccessKeyCommand),
    /// Run a cluster on this host, in one folder, until Ctrl-C.
    Up(UpArgs),
    /// Deploy a cluster from a list of hosts.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Create the root key of a cluster, master keys, and keys and credentials for nodes and clients.
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Create, list, change, clear and delete namespaces.
    #[command(subcommand)]
    Namespace(NamespaceCommand),
    /// Write values under new keys; prints their versions.
    Put(PutArgs),
    /// Read a value to standard output, or values into files.
    Get(GetArgs),
    /// Write values to standard output, one after the other.
    Cat(CatArgs),
    /// Show the state, version, size, checksum and holders of values, or the upload state of objects.
    Stat(StatArgs),
    /// Count the leading keys that exist; exits with code 3 if any key is missing.
    Exists(ExistsArgs),
    /// List keys in byte order; quarry://NAMESPACE/PREFIX lists by folder, with sizes and a total.
    Ls(ListArgs),
    /// Delete keys.
    Rm(RmArgs),
    /// Copy files, folders and objects into, out of and between namespaces of objects.
    Cp(CopyArgs),
    /// Copy like cp, and delete each source once its copy is safe.
    Mv(MoveArgs),
    /// Copy the contents of a folder into another, except what is there already.
    Sync(SyncArgs),
    /// Start the upload of objects and wait until their origin has them.
    Persist(PersistArgs),
    /// List and abort open multipart uploads.
    #[command(subcommand)]
    Multipart(MultipartCommand),
    /// List, prune, rewind and persist the checkpoints of a training run.
    #[command(subcommand)]
    Checkpoint(CheckpointCommand),
    /// Import, list, activate and delete the versions of a model that servers follow.
    #[command(subcommand)]
    Weights(WeightsCommand),
    /// Check the object store behind a namespace.
    #[command(subcommand)]
    Origin(OriginCommand),
    /// Check this machine and suggest fixes.
    Doctor(DoctorArgs),
    /// Test the fabric between two hosts: its fences, its keys and its rates.
    Qualify(QualifyArgs),
    /// Examine the files of a stopped node.
    #[command(subcommand)]
    Inspect(InspectCommand),
    /// Show the namespaces and processes of a cluster, refreshed every second.
    Top(TopArgs),
    /// Benchmark a local cluster against the raw speed of this machine.
    Bench(BenchArgs),
    /// Run the target process of the raw benchmark.
    #[command(hide = true)]
    BenchTarget(TargetArgs),
    /// Demonstrate a temporary cluster, including the loss of its leader and of a data node.
    Demo(DemoArgs),
    /// Run the reader process of the demo.
    #[command(hide = true)]
    DemoVerify(VerifyArgs),
    /// Print the script that completes this command in a shell.
    Completions(CompletionsArgs),
}

#[derive(Args, Debug)]
pub(crate) struct TopArgs {
    /// Cluster file, or quarry://host:port,host:port?uuid=..&root=..
    #[arg(long, value_name = "FILE|URL", env = "QUARRY_CLUSTER")]
    pub(crate) cluster: String,
    /// Credentials of an administrator, instead of those that the cluster file names.
    #[arg(long, value_name = "FILE", env = "QUARRY_CREDENTIALS")]
    pub(crate) credentials: Option<PathBuf>,
    /// Sample for one second, print one table and exit.
    #[arg(long)]
    pub(crate) once: bool,
}

#[derive(Args, Debug)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub(crate) blocks: BlockArgs,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{CommandFactory as _, error::ErrorKind};

    fn parse(line: &str) -> Result<Command, clap::Error> {
        let words = std::iter::once("quarry").chain(line.split_whitespace());
        Cli::try_parse_from(words).map(|cli| cli.command.unwrap())
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_demo_defaults_to_1000_blocks_of_64_kib() {
        let Command::Demo(args) = parse("demo").unwrap() else { panic!("not the demo") };
        assert_eq!((args.blocks, args.size, args.keep), (1000, 65536, false));
        let Command::Demo(args) = parse("demo --blocks 10 --size 1MiB --keep").unwrap() else { panic!("not the demo") };
        assert_eq!((args.blocks, args.size, args.keep), (10, 1 << 20, true));
    }

    #[test]
    fn put_reads_standard_input_unless_a_file_is_named() {
        let line = "put k -n ns --cluster c.toml";
        let Command::Put(args) = parse(line).unwrap() else { panic!("not put") };
        assert_eq!((args.file, args.replace), (PathBuf::from("-"), false));
        assert_eq!((args.namespace.namespace.as_str(), args.namespace.connect.cluster.as_str()), ("ns", "c.toml"));
    }

    #[test]
    fn missing_or_invalid_arguments_are_usage_errors() {
        let kind = |line| parse(line).unwrap_err().kind();
        assert_eq!(kind("rm -n ns --cluster c.toml"), ErrorKind::MissingRequiredArgument);
        assert_eq!(kind("get k -n ns"), ErrorKind::MissingRequiredArgument);
        assert_eq!(kind("meta"), ErrorKind::MissingRequiredArgument);
        assert_eq!(kind("up --metas 0"), ErrorKind::ValueValidation);
        assert_eq!(kind("demo --size 1parsec"), ErrorKind::ValueValidation);
        assert_eq!(kind("namespace create a --copies 4 --cluster c"), ErrorKind::ValueValidation);
        assert_eq!(kind("put k --copies 0 -n ns --cluster c"), ErrorKind::ValueValidation);
        assert_eq!(kind("put k --ttl 0s -n ns --cluster c"), ErrorKind::ValueValidation);
        assert_eq!(kind("put k --ttl 31d -n ns --cluster c"), ErrorKind::ValueValidation);
        assert_eq!(kind("frobnicate"), ErrorKind::InvalidSubcommand);
    }

    #[test]
    fn the_output_flag_works_before_and_after_the_subcommand() {
        let format = |line: &str| Cli::try_parse_from(line.split(' ')).unwrap().output;
        for line in
            ["quarry -o json doctor", "quarry doctor -o json", "quarry meta --config c -o json", "quarry up -o json"]
        {
            assert_eq!(format(line), Format::Json, "{line}");
        }
        assert_eq!(format("quarry doctor"), Format::Text);
        for command in Cli::command().get_subcommands() {
            assert!(command.get_arguments().all(|it| it.get_id() != "output"), "{} has its own", command.get_name());
        }
    }

    #[test]
    fn settings_may_be_repeated() {
        let Command::Meta(args) = parse("meta --config m.toml --set raft.shards=2 --set a.b=c").unwrap() else {
            panic!("not meta")
        };
        assert_eq!(args.settings, ["raft.shards=2", "a.b=c"]);
    }
}
