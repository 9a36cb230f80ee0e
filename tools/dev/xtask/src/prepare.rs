//! Builds and installs what the benchmarks need.

use crate::{
    execute::{ExecuteError, execute},
    page::FileError,
};
use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

pub(crate) const MOONCAKE: &str = "mooncake-transfer-engine-non-cuda==0.3.13.post1";
/// The folder of the Python benchmarks, within the repository.
pub(crate) const SCRIPTS: &str = "client/python/bench";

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

/// Installs a server if it is missing. With an init system Debian also starts an instance, which stays idle and does
/// not use the benchmark's ports.
pub(crate) fn server(program: &str, package: &str) -> Result<(), ExecuteError> {
    match Command::new(program).arg("--version").stdout(Stdio::null()).status() {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let apt = |words: &[&str]| {
                let mut command = Command::new("apt-get");
                command.env("DEBIAN_FRONTEND", "noninteractive").arg("-qq").args(words);
                command
            };
            // The package lists may be missing or stale.
            execute("apt-get update", &mut apt(&["update"]))?;
            let mut install = apt(&["install", "-y", "--no-install-recommends", package]);
            execute(&format!("apt-get install {package}"), &mut install)
        }
        Err(source) => Err(ExecuteError::Missing { what: program.to_owned(), source }),
    }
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
