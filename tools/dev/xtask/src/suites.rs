//! Runs test suites through `tools/suites`, so that a task shares its build with `tools/test`.

use crate::execute::{ExecuteError, execute};
use clap::Args;
use std::{path::Path, process::Command};

#[derive(Args, Debug)]
pub(crate) struct BuildArgs {
    /// Use the suites and the daemon that `tools/test --full` has just built.
    #[arg(long)]
    built: bool,
}

/// Builds the suites and the daemon, unless the caller has done so.
pub(crate) fn build(repository: &Path, args: &BuildArgs) -> Result<(), ExecuteError> {
    if args.built {
        return Ok(());
    }
    execute("the build of the suites", script(repository).arg("build"))
}

/// Returns the command that runs `suite`. Further arguments go to its executables.
pub(crate) fn command(repository: &Path, suite: &str) -> Command {
    let mut command = script(repository);
    command.args(["run", suite]);
    command
}

fn script(repository: &Path) -> Command {
    Command::new(repository.join("tools/suites"))
}
