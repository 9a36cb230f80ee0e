//! `cargo xtask upgrade`: builds earlier releases from git and runs the upgrade tests against their binaries.

use crate::{
    execute::{ExecuteError, execute},
    prepare,
};
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

/// A release that reads only state version 6.
const RELEASE: &str = "f06f9ad";
/// A release that reads versions 6 and 7.
const DURABLE_RELEASE: &str = "c8f53eb";
/// A release that reads versions 6 to 8.
const OBJECTS_RELEASE: &str = "5d360e5";
/// A release that reads versions 6 to 9.
const COLD_RELEASE: &str = "798b3f3d";
/// A release that reads versions 6 to 10.
const TIER_RELEASE: &str = "539f8d53";
const BUILD: [&str; 6] = ["build", "--locked", "--package", "quarry", "--package", "raft-admin"];

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpgradeError {
    #[error("{} cannot be created: {source}", path.display())]
    Folder { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Execute(#[from] ExecuteError),
}

pub(crate) fn run(root: &Path) -> Result<String, UpgradeError> {
    let binaries = [
        ("QUARRY_OLD_BINARIES", build_release(root, RELEASE)?),
        ("QUARRY_DURABLE_BINARIES", build_release(root, DURABLE_RELEASE)?),
        ("QUARRY_OBJECTS_BINARIES", build_release(root, OBJECTS_RELEASE)?),
        ("QUARRY_COLD_BINARIES", build_release(root, COLD_RELEASE)?),
        ("QUARRY_TIER_BINARIES", build_release(root, TIER_RELEASE)?),
    ];
    execute("the build of this tree", cargo(root).args(BUILD))?;
    let tests = ["test", "--locked", "--package", "quarry-tests", "--test", "durable", "--", "--ignored", "upgrade::"];
    execute("the upgrade tests", cargo(root).args(tests).envs(binaries))?;
    let releases = format!("{RELEASE}, {DURABLE_RELEASE}, {OBJECTS_RELEASE}, {COLD_RELEASE} and {TIER_RELEASE}");
    Ok(format!("clusters of the releases {releases} upgrade to this build"))
}

/// Returns the folder of the release's binaries. The archive has fixed timestamps, so a second run reuses the build.
fn build_release(root: &Path, release: &str) -> Result<PathBuf, UpgradeError> {
    let folder = prepare::target(root).join("upgrade").join(release);
    let archive = folder.join("sources.tar");
    let sources = folder.join("sources");
    let target = folder.join("target");
    fs::create_dir_all(&sources).map_err(|source| UpgradeError::Folder { path: sources.clone(), source })?;
    execute("git archive", Command::new("git").current_dir(root).args(["archive", release, "--output"]).arg(&archive))?;
    execute("tar", Command::new("tar").current_dir(&sources).arg("xf").arg(&archive))?;
    execute("the build of the release", cargo(&sources).args(BUILD).arg("--target-dir").arg(&target))?;
    Ok(target.join("debug"))
}

fn cargo(workspace: &Path) -> Command {
    let mut command = Command::new(env!("CARGO"));
    command.current_dir(workspace);
    command
}
