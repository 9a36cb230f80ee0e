//! What a daemon does as a member of a local cluster.
//!
//! A *local cluster* runs all its nodes on one host, from one folder. `quarry up` starts it.

use rustix::process::Signal;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The file that marks the folder of a local cluster, and lists its members.
pub const LAYOUT_FILE: &str = "local.toml";
/// The root of its `folder://` origins.
pub const ORIGIN_FOLDER: &str = "origin";

/// Environment variable with the parent's pid. If it is set, a daemon arranges to be killed when that process exits.
pub const PARENT_VARIABLE: &str = "QUARRY_PARENT";

/// Requests SIGKILL on the parent's exit if [`PARENT_VARIABLE`] is set. Daemons call this at startup.
///
/// # Errors
/// If the parent has already exited or the system call fails.
pub fn die_with_parent() -> io::Result<()> {
    let Ok(parent) = std::env::var(PARENT_VARIABLE) else { return Ok(()) };
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // The parent may have ended before the request took effect.
    let now = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get().to_string());
    if now.as_deref() == Some(parent.as_str()) {
        Ok(())
    } else {
        Err(io::Error::other(format!("{PARENT_VARIABLE} is {parent}, but that process is not the parent of this one")))
    }
}

/// The origin folder of the local cluster that `cluster_file` belongs to, if there is one.
///
/// Data nodes take it as their default.
pub(crate) fn origin_folder_of(cluster_file: &Path) -> Option<PathBuf> {
    folder_of(cluster_file).map(|dir| dir.join(ORIGIN_FOLDER))
}

/// Whether `cluster_file` belongs to a local cluster.
pub(crate) fn is_local(cluster_file: &Path) -> bool {
    folder_of(cluster_file).is_some()
}

fn folder_of(cluster_file: &Path) -> Option<PathBuf> {
    let file = fs::canonicalize(cluster_file).ok()?;
    file.parent().filter(|dir| dir.join(LAYOUT_FILE).is_file()).map(Path::to_owned)
}
