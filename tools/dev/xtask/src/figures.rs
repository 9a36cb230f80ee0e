//! `cargo xtask figures`: starts `tools/bench/figures`, which measures a release and writes the pages on performance.

use crate::execute::{ExecuteError, execute};
use clap::Args;
use std::{ffi::OsString, path::Path, process::Command};

#[derive(Args, Debug)]
#[command(disable_help_flag = true)]
pub(crate) struct FiguresArgs {
    /// `cargo xtask figures --help` lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<OsString>,
}

pub(crate) fn run(repository: &Path, args: &FiguresArgs) -> Result<String, ExecuteError> {
    let mut python = Command::new("python3");
    python.env("PYTHONPATH", repository.join("tools/bench")).args(["-m", "figures"]).args(&args.options);
    execute("python3 -m figures", &mut python)?;
    Ok("tools/bench/README.md lists the single benchmarks".to_owned())
}
