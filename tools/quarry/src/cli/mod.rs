//! Subcommands, flags and their defaults.

mod checkpoints;
mod gateway;
mod multipart;
mod namespaces;
mod objects;
mod urls;

pub(crate) use checkpoints::{CheckpointCommand, CheckpointLsArgs, PruneArgs};
pub(crate) use gateway::{AccessKeyCommand, GatewayArgs};
pub(crate) use multipart::MultipartCommand;
pub(crate) use namespaces::{PurgeArgs, SetArgs};
pub(crate) use objects::{
    ByteRange, CopyArgs, MoveArgs, OriginCommand, PersistArgs, PolicyArgs, SyncArgs, TransferArgs, UploadArgs,
};

use crate::{
    commands::{doctor::DoctorArgs, inspect::InspectCommand},
    exit::{CODES_HELP, Format},
    size,
};
use clap::{Args, Parser, Subcommand, ValueEnum};
pub(crate) use quarry::key_form::KeyForm;
use quarry::{
    build::VERSION,
    credentials::{client_role, node_role},
};
use quarry_bench::{
    bench::{BenchArgs, target::TargetArgs},
    demo::{DemoArgs, verify::BlockArgs},
};
use quarry_wire::{certificate::Role, limits::HOLD_MAX};
use std::{ffi::OsString, path::PathBuf};

/// The last section of `--help`, after the exit codes.
const ENVIRONMENT: &str = "\
Environment:
  QUARRY_CLUSTER             cluster file or quarry:// URL of the client commands
  QUARRY_CREDENTIALS         credentials of the client commands, instead of those that the cluster file names
  QUARRY_NAMESPACE           namespace of put, get, cat, stat, exists, ls, rm and persist
  QUARRY_HOST, QUARRY_ZONE   where a client runs, as in the data nodes' labels; it reads the nearest copy
  QUARRY_CONGESTION_CONTROL  TCP congestion control of the fabric, for example reno; by default the host's
  QUARRY_LOG                 what is logged to stderr, for example info or quarry_meta=debug; without it
                             daemons log info and commands nothing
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
    /// Check the object store behind a namespace.
    #[command(subcommand)]
    Origin(OriginCommand),
    /// Check this machine and suggest fixes.
    Doctor(DoctorArgs),
    /// Examine the files of a stopped node.
    #[command(subcommand)]
    Inspect(InspectCommand),
    /// Show all processes of a cluster in one table, refreshed every second.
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
}

#[derive(Args, Debug)]
pub(crate) struct RevokeArgs {
    /// The root's key file.
    #[arg(long, value_name = "FILE")]
    pub(crate) root: PathBuf,
    /// The revocation list; created if missing. Keep it: the next list must include all serials of this one.
    #[arg(long, value_name = "FILE")]
    pub(crate) list: PathBuf,
    /// Give the list a number above NUMBER, the number of the cluster's list. Use this if the file is lost or outdated.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) after: Option<u32>,
    /// Revoke the TLS credentials in this file; may be repeated.
    #[arg(long, value_name = "FILE")]
    pub(crate) credentials: Vec<PathBuf>,
    /// Revoke all credentials of the client with this name, also future ones; may be repeated. Also takes the
    /// quarry://.. identity that quarry keys client printed.
    #[arg(long = "name", value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Revoke all TLS credentials of this node, also future ones; may be repeated. For a node that was removed.
    #[arg(long = "node", value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) nodes: Vec<u64>,
    /// Serials of signing certificates, as raft-admin certificate list shows them, or of TLS credentials, as quarry keys
    /// printed them.
    #[arg(value_name = "SERIAL", required_unless_present_any = ["after", "credentials", "names", "nodes"], value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) serials: Vec<u64>,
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

/// The format of log lines.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Args, Debug)]
pub(crate) struct DaemonArgs {
    /// Configuration file.
    #[arg(long, short, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// Check the configuration and the key file, then exit.
    #[arg(long)]
    pub(crate) check_config: bool,
    /// Address to listen on: node.listen.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) listen: Option<String>,
    /// Address that others connect to: node.advertise.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,
    /// HTTP address for metrics, health and status: admin.listen.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) admin_listen: Option<String>,
    /// Folder for persistent data: node.data_dir.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Cluster file: node.cluster.
    #[arg(long, value_name = "FILE")]
    pub(crate) cluster: Option<PathBuf>,
    /// Key file: node.key.
    #[arg(long, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Credentials for connections: tls.credentials.
    #[arg(long, value_name = "FILE")]
    pub(crate) credentials: Option<PathBuf>,
    /// Override any setting; may be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    pub(crate) settings: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct UpArgs {
    /// Folder of the cluster; created if missing, reopened with its durable values if it holds a cluster.
    #[arg(long, value_name = "DIR", default_value = "quarry-data")]
    pub(crate) dir: PathBuf,
    /// Meta nodes of a new cluster [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(crate) metas: Option<u32>,
    /// Data nodes of a new cluster [default: 2]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) data_nodes: Option<u32>,
    /// Shards of a new cluster; only a restore changes them [default: 1, more with 64 or more processor cores]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(quarry_meta::SHARDS_MAX)))]
    pub(crate) shards: Option<u32>,
    /// Memory that each data node of a new cluster lends [default: 256MiB]
    #[arg(long, value_name = "BYTES", value_parser = region)]
    pub(crate) region: Option<u64>,
    /// Prefault the memory of a new cluster at startup, as deployed nodes do; otherwise first writes are slower.
    #[arg(long)]
    pub(crate) populate: bool,
    /// Create the cluster without TLS: every user of this host has full access.
    #[arg(long)]
    pub(crate) plaintext: bool,
    /// Encrypt the nodes' files from now on, also those of an existing cluster, with the key in DIR/master.key.
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// Also serve S3 on loopback and on a Unix socket in the folder, and print an access key.
    #[arg(long)]
    pub(crate) gateway: bool,
    /// Port of the gateway [default: a free one]
    #[arg(long, value_name = "PORT", requires = "gateway")]
    pub(crate) gateway_port: Option<u16>,
    /// Write the path of the cluster file to FILE once the cluster is ready; removed on exit.
    #[arg(long, value_name = "FILE")]
    pub(crate) ready_file: Option<PathBuf>,
    /// Also stop at the end of standard input, for example when the process that holds the pipe is killed.
    #[arg(long)]
    pub(crate) stop_on_eof: bool,
    #[command(flatten)]
    pub(crate) fabric: quarry_bench::fabric_args::FabricArgs,
}

/// The validity period of credentials.
#[derive(Args, Debug)]
pub(crate) struct ValidityArgs {
    /// Days until the credentials expire.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub(crate) days: u32,
}

#[derive(Subcommand, Debug)]
pub(crate) enum KeysCommand {
    /// Revoke TLS credentials or signing certificates by adding them to the revocation list. Publish the list with
    /// raft-admin revocation apply.
    Revoke(RevokeArgs),
    /// Create the root key of a new cluster; prints the cluster's id and the public key. Keep the file offline.
    Root {
        /// The file to create.
        #[arg(long, value_name = "FILE", default_value = "root.key")]
        out: PathBuf,
    },
    /// Create a master key for encryption at rest. Keep a copy: without it, the data is lost.
    Master {
        /// The file to create.
        #[arg(long, value_name = "FILE", default_value = "master.key")]
        out: PathBuf,
        /// Put a new key in front of those in the existing file. Load it with raft-admin encryption rotate-master-key.
        #[arg(long)]
        new_key: bool,
    },
    /// Create a node's credentials (tls.pem), and its signing key (node.key) if that is missing or --new-key is given.
    Node {
        /// The root key.
        #[arg(long, value_name = "FILE")]
        root: PathBuf,
        /// meta or datanode.
        #[arg(long, value_parser = node_role)]
        role: Role,
        /// The node number; never reuse it for another node.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        /// Host name or IP address of the node, for third-party TLS clients; may be repeated.
        #[arg(long = "address", value_name = "HOST")]
        addresses: Vec<String>,
        /// The node's folder; created if missing.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Replace the signing key in node.key. Load it into a running data node with raft-admin node rotate-key.
        #[arg(long)]
        new_key: bool,
        #[command(flatten)]
        lasting: ValidityArgs,
    },
    /// Create a client's credentials.
    Client {
        /// The root key.
        #[arg(long, value_name = "FILE")]
        root: PathBuf,
        /// writer (reads too), reader or admin; may be repeated.
        #[arg(long = "role", required = true, value_parser = client_role)]
        roles: Vec<Role>,
        /// The client's name in logs and errors. Writers with the same name may end each other's grants.
        #[arg(long)]
        name: String,
        /// Limit a writer or reader to the namespace with this name; may be repeated. Default: all namespaces.
        #[arg(long = "namespace", value_name = "NAME")]
        namespaces: Vec<String>,
        /// The file to create, or the credentials to replace.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        #[command(flatten)]
        lasting: ValidityArgs,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Connect {
    /// Cluster file, or quarry://host:port,host:port?uuid=..&root=..
    #[arg(long, value_name = "FILE|URL", env = "QUARRY_CLUSTER")]
    pub(crate) cluster: String,
    /// Credentials, instead of those that the cluster file names.
    #[arg(long, value_name = "FILE", env = "QUARRY_CREDENTIALS")]
    pub(crate) credentials: Option<PathBuf>,
    /// Deadline of the command, or of each of its operations if it works on many values.
    #[arg(long, value_name = "SPAN", default_value = "10s", value_parser = quarry::span::deadline)]
    pub(crate) timeout: std::time::Duration,
    /// Host of this client, as in labels.host of the data nodes; by default $QUARRY_HOST.
    #[arg(long, value_name = "LABEL", default_value = "", hide_default_value = true)]
    pub(crate) client_host: String,
    /// Zone of this client, as in labels.zone of the data nodes; by default $QUARRY_ZONE.
    #[arg(long, value_name = "LABEL", default_value = "", hide_default_value = true)]
    pub(crate) client_zone: String,
}

#[derive(Args, Debug)]
pub(crate) struct InNamespace {
    /// Namespace. Without this flag, a key may be quarry://NAMESPACE/KEY.
    #[arg(long, short, env = "QUARRY_NAMESPACE", default_value = "", hide_default_value = true)]
    pub(crate) namespace: String,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClassArg {
    /// May be evicted; lost if all holders lose their memory.
    Cache,
    /// Acknowledged once fsynced in the holders' journals; survives restarts and power loss.
    Durable,
    /// Create-once objects of up to 1 TiB, journaled like durable values and uploaded to an origin.
    Objects,
}

#[derive(Subcommand, Debug)]
pub(crate) enum NamespaceCommand {
    /// Create a namespace.
    Create {
        /// Name of the namespace.
        name: String,
        /// Storage class [default: cache; objects with --origin]
        #[arg(long, value_enum)]
        class: Option<ClassArg>,
        /// Copies of each value.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3))]
        copies: u32,
        /// Minimum number of copies for a put to succeed; defaults to 2, or to 1 with one copy.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=3))]
        least: Option<u32>,
        /// Memory limit for all copies of all values, such as 16GiB; at the limit a cache evicts the least recently
        /// read values.
        #[arg(long, value_name = "BYTES", value_parser = size::parse)]
        quota: Option<u64>,
        #[command(flatten)]
        policy: Box<PolicyArgs>,
        #[command(flatten)]
        connect: Connect,
    },
    /// List all namespaces.
    List {
        #[command(flatten)]
        connect: Connect,
    },
    /// Change the settings of a namespace.
    Set(SetArgs),
    /// Drop all values or objects of a namespace from the cluster. The origin keeps its objects.
    #[command(mut_arg("timeout", |it| it.default_value("60s").help("Deadline of each step.")))]
    Clear(PurgeArgs),
    /// Delete a namespace with all its values or objects. The origin keeps its objects.
    #[command(mut_arg("timeout", |it| it.default_value("60s").help("The longest wait; the delete goes on.")))]
    Delete {
        #[command(flatten)]
        purge: PurgeArgs,
        /// Do not wait for the origin, which may then keep deleted objects and the parts of unfinished uploads.
        #[arg(long)]
        abandon_origin: bool,
    },
}

/// Progress reporting on standard error.
#[derive(Args, Debug)]
pub(crate) struct ProgressArgs {
    /// Show no progress; it is shown only if standard error is a terminal.
    #[arg(long)]
    pub(crate) no_progress: bool,
    /// Print the amount transferred and the throughput at the end.
    #[arg(long, short)]
    pub(crate) verbose: bool,
}

#[derive(Args, Debug)]
pub(crate) struct PutArgs {
    /// Key, 1 to 512 bytes.
    #[arg(required_unless_present = "files")]
    pub(crate) key: Option<OsString>,
    /// File with the value; - is standard input.
    #[arg(value_name = "FILE|-", default_value = "-", conflicts_with = "files")]
    pub(crate) file: PathBuf,
    /// Write several files, each under its name or as KEY=FILE; files in a folder use their relative paths. An existing
    /// path is never split at `=`. Keys that already hold the same bytes count as written.
    #[arg(long, short, value_name = "[KEY=]FILE|DIR", num_args = 1.., conflicts_with = "key")]
    pub(crate) files: Vec<OsString>,
    /// Prefix for the keys of --files.
    #[arg(long, value_name = "TEXT", requires = "files")]
    pub(crate) prefix: Option<OsString>,
    /// Overwrite the key if it exists.
    #[arg(long)]
    pub(crate) replace: bool,
    /// Journaled copies of each value, instead of the namespace's number. Needs a durable namespace.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) copies: Option<u8>,
    /// Remove each value after this time, such as 12h; at most 30d. Needs a durable namespace.
    #[arg(long, value_name = "SPAN", value_parser = hold)]
    pub(crate) hold: Option<std::time::Duration>,
    /// Keep the values only on disk until they are read. Needs a durable namespace.
    #[arg(long)]
    pub(crate) bulk: bool,
    /// Make the object a marker, which is uploaded only after the current version of this one; may be repeated.
    #[arg(long, value_name = "KEY", conflicts_with = "files")]
    pub(crate) after: Vec<OsString>,
    /// Like --after, for all objects in the cluster whose keys begin with this text.
    #[arg(long, value_name = "TEXT", conflicts_with = "files")]
    pub(crate) after_prefix: Option<OsString>,
    #[command(flatten)]
    pub(crate) upload: UploadArgs,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) watch: ProgressArgs,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct GetArgs {
    /// Keys; several keys require a destination folder.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    /// Write to this file, or to files named after the keys in this folder. An existing file is replaced only once the
    /// value is complete.
    #[arg(short = 'O', long, value_name = "FILE|DIR")]
    pub(crate) into: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) watch: ProgressArgs,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct CatArgs {
    /// Keys.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) watch: ProgressArgs,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct StatArgs {
    /// Keys.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct ExistsArgs {
    /// Keys, in the order in which they are needed.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct ListArgs {
    /// List only keys with this prefix.
    pub(crate) prefix: Option<OsString>,
    /// Whether the prefix was a URL.
    #[arg(skip)]
    pub(crate) is_url: bool,
    /// With a URL: list the keys in subfolders too.
    #[arg(long, short, short_alias = 'R')]
    pub(crate) recursive: bool,
    /// Maximum number of keys.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) limit: Option<usize>,
    /// Start after this key.
    #[arg(long, value_name = "KEY")]
    pub(crate) after: Option<OsString>,
    /// Print size, CRC-32C, copies (of an object: its state) and version before each key.
    #[arg(long, short)]
    pub(crate) long: bool,
    /// Objects: skip those that only the origin knows, so that its outage is no error.
    #[arg(long)]
    pub(crate) cluster_only: bool,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct RmArgs {
    /// Keys.
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    /// Also delete all keys that begin with KEY and a slash. KEY/ spares KEY itself, and . is the whole namespace.
    #[arg(long, short, short_alias = 'R')]
    pub(crate) recursive: bool,
    /// Print what would be deleted, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// With -r: skip the objects that only the origin knows, so that its outage is no error.
    #[arg(long, requires = "recursive", conflicts_with = "include_origin_only")]
    pub(crate) cluster_only: bool,
    /// Also delete objects that only the origin has.
    #[arg(long)]
    pub(crate) include_origin_only: bool,
    #[command(flatten)]
    pub(crate) form: KeyForm,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

#[derive(Args, Debug)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub(crate) blocks: BlockArgs,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
}

/// Parses and validates a hold.
fn hold(text: &str) -> Result<std::time::Duration, String> {
    let span = humantime::parse_duration(text).ok().filter(|span| span.as_millis() > 0 && *span <= HOLD_MAX);
    span.ok_or_else(|| "expected a duration from 1ms to 30d, such as 12h".to_owned())
}

/// Parses and validates a region size.
fn region(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    match quarry::config::check_region_bytes(bytes) {
        None => Ok(bytes),
        Some(expected) => Err(format!("expected {expected}, found {bytes}")),
    }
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
        assert_eq!(kind("put k --hold 0s -n ns --cluster c"), ErrorKind::ValueValidation);
        assert_eq!(kind("put k --hold 31d -n ns --cluster c"), ErrorKind::ValueValidation);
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
