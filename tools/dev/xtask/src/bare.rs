//! `cargo xtask bare`: tests a clean clone on a minimal Debian 12.
//!
//! The task builds and caches a Debian root with mmdebstrap, clones the repository into it, and runs the README's
//! commands as an ordinary user with sudo. The Rust toolchain, cargo's downloads and local certificate authorities
//! come from the host, and `tools/setup` must install everything else.

use crate::execute::{ExecuteError, execute};
use clap::Args;
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

#[derive(Args, Debug)]
pub(crate) struct BareArgs {
    /// Folder for the Debian root (several GB), reused by later runs.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp/quarry-bare")]
    dir: PathBuf,
    /// Debian mirror; defaults to that of mmdebstrap.
    #[arg(long, value_name = "URL")]
    mirror: Option<String>,
    /// Shell command to run in the clone.
    #[arg(long, value_name = "COMMAND", default_value = "tools/demo && tools/test && tools/test --full")]
    run: String,
    /// Remove the root first, if there is one.
    #[arg(long)]
    fresh: bool,
}

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BareError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("neither {name} nor HOME is set: set one of them")]
    Home { name: &'static str },
}

pub(crate) fn run(repository: &Path, args: &BareArgs) -> Result<String, BareError> {
    let root = args.dir.join("root");
    let io = |path: &Path| {
        let path = path.to_owned();
        move |source| BareError::Io { path, source }
    };
    // This file marks a root that mmdebstrap has completed.
    let made = args.dir.join("made");
    if made.exists() && (args.fresh || !root.exists()) {
        fs::remove_file(&made).map_err(io(&made))?;
    }
    if args.fresh && root.exists() {
        fs::remove_dir_all(&root).map_err(io(&root))?;
    }
    if !made.exists() {
        fs::create_dir_all(&args.dir).map_err(io(&args.dir))?;
        // Add no other package: the task tests that tools/setup installs them.
        let mut make = Command::new("mmdebstrap");
        make.args(["--variant=minbase", "--include=sudo", "bookworm"]).arg(&root).args(&args.mirror);
        execute("mmdebstrap", &mut make)?;
        fs::write(&made, "bookworm\n").map_err(io(&made))?;
    }
    let clone = root.join("quarry");
    if clone.exists() {
        fs::remove_dir_all(&clone).map_err(io(&clone))?;
    }
    execute("git clone", Command::new("git").args(["clone", "--quiet", "--no-hardlinks"]).arg(repository).arg(&clone))?;
    let cargo = home("CARGO_HOME", ".cargo")?;
    // `bare.sh` mounts the host's toolchain in the Debian root, enters that root, and runs the command as an ordinary
    // user. `unshare` gives it Linux namespaces of its own, so that its mounts and processes end with it.
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--pid", "--fork", "--kill-child", "--propagation", "private"]);
    // The word "bare" becomes the script's `$0`. Its three arguments follow.
    shell.args(["bash", "-c", include_str!("bare.sh"), "bare"]);
    shell.current_dir(repository).arg(std::path::absolute(&root).map_err(io(&root))?).arg(cargo).arg(&args.run);
    execute("the run in the bare root (it needs to be root)", &mut shell)?;
    Ok(format!("passed for an ordinary user in a clean clone on a minimal Debian 12: {}", args.run))
}

/// The folder in the environment variable `name`, or else the folder `below` in `$HOME`.
fn home(name: &'static str, below: &str) -> Result<PathBuf, BareError> {
    if let Some(path) = std::env::var_os(name) {
        return Ok(path.into());
    }
    let home = std::env::var_os("HOME").ok_or(BareError::Home { name })?;
    Ok(PathBuf::from(home).join(below))
}
