//! Runs external programs and names them in errors.

use std::{
    io,
    process::{Command, Stdio},
};

/// Why a program failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExecuteError {
    #[error("{what} cannot be run: {source}; install it")]
    Missing { what: String, source: io::Error },
    #[error("{what} failed: {status}")]
    Failed { what: String, status: std::process::ExitStatus },
}

/// Runs a program to completion, by default with inherited standard streams.
pub(crate) fn execute(what: &str, command: &mut Command) -> Result<(), ExecuteError> {
    let what = || what.to_owned();
    let status = command.status().map_err(|source| ExecuteError::Missing { what: what(), source })?;
    if status.success() { Ok(()) } else { Err(ExecuteError::Failed { what: what(), status }) }
}

/// Runs a program to completion, and returns its standard output.
pub(crate) fn output(what: &str, command: &mut Command) -> Result<String, ExecuteError> {
    let what = || what.to_owned();
    let output =
        command.stderr(Stdio::inherit()).output().map_err(|source| ExecuteError::Missing { what: what(), source })?;
    if !output.status.success() {
        return Err(ExecuteError::Failed { what: what(), status: output.status });
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
