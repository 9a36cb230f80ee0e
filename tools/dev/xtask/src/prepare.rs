//! Builds and installs what several tasks need.

use crate::{
    execute::{ExecuteError, execute},
    page::FileError,
};
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Why an environment was not created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PrepareError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// Cargo's target folder.
pub(crate) fn target(repository: &Path) -> PathBuf {
    repository.join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Builds packages as they ship, and returns the folder of the results.
pub(crate) fn dist(repository: &Path, packages: &[&str]) -> Result<PathBuf, ExecuteError> {
    let mut build = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build.current_dir(repository).args(["build", "--locked", "--profile", "dist"]);
    execute("cargo build", build.args(packages.iter().map(|name| format!("--package={name}"))))?;
    Ok(target(repository).join("dist"))
}

/// Creates a Python environment unless it is up to date. Each of `installs` is one call of pip.
pub(crate) fn environment(dir: &Path, name: &str, installs: &[&[&str]]) -> Result<(), PrepareError> {
    let venv = dir.join(name);
    let ready = venv.join("ready");
    let wanted = format!("{installs:?}\n");
    if fs::read_to_string(&ready).is_ok_and(|installed| installed == wanted) {
        return Ok(());
    }
    execute("python3 -m venv", Command::new("python3").args(["-m", "venv", "--clear"]).arg(&venv))?;
    for packages in installs {
        let mut pip = Command::new(venv.join("bin/python"));
        pip.args(["-m", "pip", "install", "--quiet"]).args(*packages);
        execute(&format!("pip install for {name}"), &mut pip)?;
    }
    Ok(fs::write(&ready, wanted).map_err(FileError::at(&ready))?)
}
