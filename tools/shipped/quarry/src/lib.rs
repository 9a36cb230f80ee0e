//! The subcommands of `quarry`: daemons, local clusters, client commands and diagnostics.

mod cli;
mod commands;

use clap::{CommandFactory as _, FromArgMatches as _};
use cli::{Cli, Command};
use commands::launcher::launcher;
use quarry_bench::{bench, demo};
use quarry_build_id::BUILD_ID;
use quarry_daemon::logs;
use quarry_daemon::{
    args::{DaemonArgs, LogFormat},
    serve::ShutdownSignals,
};
use quarry_tools_common::{
    exit,
    exit::{Failure, Format},
    stdout::line,
};
use serde_json::json;
use std::process::ExitCode;

/// The prefix of error messages.
const PROGRAM: &str = "quarry";

/// How long the exit waits for abandoned blocking work. A name lookup cannot be cancelled, and may hang for a minute.
const EXIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // This changes the environment, so it must run before any other thread starts.
    quarry_fabric::prepare_environment();
    let parsed = Cli::command().try_get_matches().and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let (cli, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return exit::usage(&error, PROGRAM),
    };
    if cli.build_id {
        return if line(BUILD_ID).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let Some(mut command) = cli.command else {
        return Failure::usage("a command is missing").hint("quarry --help lists them").report(PROGRAM, cli.output);
    };
    if let Err(failure) = command.resolve_urls(&matches) {
        return failure.report(PROGRAM, cli.output);
    }
    let is_gateway = matches!(command, Command::Gateway(_)) || matches!(&command, Command::Up(args) if args.gateway);
    if is_gateway || matches!(command, Command::Meta(_) | Command::Datanode(_)) {
        quarry_fabric::keep_freed_memory(few_processors());
    }
    let is_daemon = is_daemon(&command);
    if let Err(error) = logs::start_writer() {
        return Failure::error(error).report(PROGRAM, cli.output);
    }
    if is_daemon {
        logs::queue_panics();
        quarry_daemon::panics::watch();
    }
    let result = match runtime(is_gateway) {
        Ok(runtime) => {
            let result = runtime.block_on(Box::pin(run(command, cli.log_format, cli.output)));
            runtime.shutdown_timeout(EXIT_TIMEOUT);
            result
        }
        Err(error) => Err(Failure::error(error)),
    };
    // A daemon must exit even if its log is not read. A command waits for its reader, which may be a pager.
    if let Err(failure) = &result
        && is_daemon
    {
        logs::finish(Some(&failure.text(PROGRAM, cli.output)));
        return failure.code.into();
    }
    logs::finish(None);
    result.map_or_else(|failure| failure.report(PROGRAM, cli.output), |()| ExitCode::SUCCESS)
}

const fn is_daemon(command: &Command) -> bool {
    matches!(command, Command::Meta(_) | Command::Datanode(_) | Command::Gateway(_))
}

/// Builds the Tokio runtime. With at most two processors it has one worker, unless `TOKIO_WORKER_THREADS` is set: a
/// second worker would mostly wake up to find no work, and blocking tasks have their own threads.
///
/// A gateway always has a worker per processor, because the MD5 and SHA-256 of a put take 3 s per GiB.
fn runtime(is_gateway: bool) -> std::io::Result<tokio::runtime::Runtime> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let configured = std::env::var_os("TOKIO_WORKER_THREADS").is_some();
    if !configured && !is_gateway && few_processors() {
        runtime.worker_threads(1);
    }
    runtime.enable_all().build()
}

fn few_processors() -> bool {
    std::thread::available_parallelism().is_ok_and(|processors| processors.get() <= 2)
}

async fn run(command: Command, log_format: Option<LogFormat>, format: Format) -> Result<(), Failure> {
    // Daemons start logging once they know their node id.
    if !is_daemon(&command) {
        // A program that asks for JSON also parses standard error.
        logs::start(None, if format == Format::Json { "off" } else { logs::COMMAND }, log_format)?;
    }
    match command {
        Command::Meta(args) => {
            quarry_daemon::serve::meta(&args, log_format).await?;
            report_config_check(&args, format)
        }
        Command::Datanode(args) => {
            quarry_daemon::serve::datanode(&args, log_format).await?;
            report_config_check(&args, format)
        }
        Command::Gateway(args) => Box::pin(commands::gateway::run(&args, log_format, format)).await,
        Command::AccessKey(command) => commands::access_keys::run(command, format),
        Command::Up(args) => commands::up::up(&args, format).await,
        Command::Cluster(command) => Box::pin(commands::cluster::run(command, format)).await,
        Command::Keys(command) => commands::keys::run(command, format),
        Command::Namespace(command) => commands::values::namespace(command, format).await,
        Command::Put(args) => commands::values::put(args, format).await,
        Command::Get(args) => commands::values::get(args, format).await,
        Command::Cat(args) => commands::values::cat(args, format).await,
        Command::Stat(args) => commands::values::stat(args, format).await,
        Command::Exists(args) => commands::values::exists(args, format).await,
        Command::Ls(args) => commands::values::ls(args, format).await,
        Command::Rm(args) => commands::values::rm(args, format).await,
        Command::Cp(args) => commands::objects::cp(args, format).await,
        Command::Mv(args) => commands::objects::mv(args, format).await,
        Command::Sync(args) => commands::objects::sync(args, format).await,
        Command::Persist(args) => commands::objects::persist(args, format).await,
        Command::Multipart(command) => commands::objects::multipart(command, format).await,
        Command::Checkpoint(command) => commands::objects::checkpoint(command, format).await,
        Command::Weights(command) => commands::weights::run(command, format).await,
        Command::Origin(command) => commands::objects::origin(command, format).await,
        Command::Doctor(args) => commands::doctor::run(&args, format).await,
        Command::Qualify(args) => commands::doctor::qualify::run(&args, format).await,
        Command::Inspect(command) => commands::inspect::run(command, format),
        Command::Top(args) => Box::pin(commands::top::top(&args, format)).await,
        Command::Bench(args) => bench::run(&args, format, launcher(), Box::pin(ShutdownSignals::new()?.wait())).await,
        Command::BenchTarget(args) => bench::target::run(&args),
        Command::Demo(args) => demo::run(&args, format, launcher(), Box::pin(ShutdownSignals::new()?.wait())).await,
        Command::Completions(args) => Ok(args.print(PROGRAM, &Cli::command())?),
        Command::DemoVerify(args) => {
            let client =
                commands::values::connect(&args.namespace.connect, commands::values::DeadlineScope::Series).await?;
            demo::verify::run(client, &args.namespace.namespace, &args.blocks).await
        }
    }
}

/// Reports a successful `--check-config`.
fn report_config_check(args: &DaemonArgs, format: Format) -> Result<(), Failure> {
    if args.check_config && format == Format::Json {
        line(json!({ "config": args.config, "valid": true }))?;
    }
    Ok(())
}
