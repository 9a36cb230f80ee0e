//! `cargo xtask bare`: tests a clean clone on a minimal Debian 12.
//!
//! The task builds and caches a Debian root with mmdebstrap, clones the repository into it, and runs `tools/setup`,
//! `tools/test` and `tools/demo`. The Rust toolchain and cargo's downloads come from the host, and `tools/setup` must
//! install everything else. A private mount namespace ensures that nothing stays mounted.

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
    #[arg(long, value_name = "COMMAND", default_value = "tools/setup && tools/test && tools/demo")]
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
        // Add no packages: the task tests that tools/setup installs them.
        let mut make = Command::new("mmdebstrap");
        make.args(["--variant=minbase", "bookworm"]).arg(&root).args(&args.mirror);
        execute("mmdebstrap", &mut make)?;
        fs::write(&made, "bookworm\n").map_err(io(&made))?;
    }
    let clone = root.join("quarry");
    if clone.exists() {
        fs::remove_dir_all(&clone).map_err(io(&clone))?;
    }
    execute("git clone", Command::new("git").args(["clone", "--quiet", "--no-hardlinks"]).arg(repository).arg(&clone))?;
    let cargo = home("CARGO_HOME", ".cargo")?;
    // The mounts disappear with the namespace when the shell exits.
    let script = r#"
        set -eu
        root=$1 cargo=$2 run=$3
        mkdir -p "$root/opt/rust" "$root/opt/cargo" "$root/proc" "$root/dev" "$root/sys"
        # As on a real machine, the root is a mount point, and localhost has an address.
        mount --bind "$root" "$root"
        echo '127.0.0.1 localhost' >"$root/etc/hosts"
        mount --bind "$(rustc --print sysroot)" "$root/opt/rust"
        mount -o remount,bind,ro "$root/opt/rust"
        for part in registry git; do
            if [ -e "$cargo/$part" ]; then cp -a "$cargo/$part" "$root/opt/cargo/"; fi
        done
        for part in config.toml config; do
            if [ -e "$cargo/$part" ]; then cp -a "$cargo/$part" "$root/opt/cargo/"; fi
        done
        mount --rbind /dev "$root/dev"
        mount --rbind /sys "$root/sys"
        mount -t proc proc "$root/proc"
        cp /etc/resolv.conf "$root/etc/resolv.conf"
        exec chroot "$root" /usr/bin/env -i HOME=/root CI=true TERM=dumb LANG=C.UTF-8 \
            CARGO_HOME=/opt/cargo \
            PATH=/opt/rust/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
            ${http_proxy:+http_proxy="$http_proxy"} ${https_proxy:+https_proxy="$https_proxy"} \
            /bin/bash -c "cd /quarry && $run" < /dev/null
    "#;
    let mut shell = Command::new("unshare");
    shell.args([
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--propagation",
        "private",
        "bash",
        "-c",
        script,
        "bare",
    ]);
    shell.current_dir(repository).arg(std::path::absolute(&root).map_err(io(&root))?).arg(cargo).arg(&args.run);
    execute("the run in the bare root (it needs to be root)", &mut shell)?;
    Ok(format!("passed from a clean clone on a minimal Debian 12: {}", args.run))
}

fn home(name: &'static str, below: &str) -> Result<PathBuf, BareError> {
    if let Some(path) = std::env::var_os(name) {
        return Ok(path.into());
    }
    let home = std::env::var_os("HOME").ok_or(BareError::Home { name })?;
    Ok(PathBuf::from(home).join(below))
}
