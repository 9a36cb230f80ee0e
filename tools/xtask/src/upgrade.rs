//! `cargo xtask upgrade`: builds earlier releases from git and runs the upgrade tests against their binaries.

use crate::{
    execute::{ExecuteError, execute},
    page::FileError,
    prepare,
    suites::{self, BuildArgs},
};
use std::{
    fs,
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
/// The programs of a release that the tests start. Each is also the name of its package.
const PROGRAMS: [&str; 2] = ["quarry", "raft-admin"];

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpgradeError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Execute(#[from] ExecuteError),
}

pub(crate) fn run(root: &Path, args: &BuildArgs) -> Result<String, UpgradeError> {
    let binaries = [
        ("QUARRY_OLD_BINARIES", build_release(root, RELEASE)?),
        ("QUARRY_DURABLE_BINARIES", build_release(root, DURABLE_RELEASE)?),
        ("QUARRY_OBJECTS_BINARIES", build_release(root, OBJECTS_RELEASE)?),
        ("QUARRY_COLD_BINARIES", build_release(root, COLD_RELEASE)?),
        ("QUARRY_TIER_BINARIES", build_release(root, TIER_RELEASE)?),
    ];
    suites::build(root, args)?;
    execute("the upgrade tests", suites::command(root, "durable").args(["--ignored", "upgrade::"]).envs(binaries))?;
    let releases = format!("{RELEASE}, {DURABLE_RELEASE}, {OBJECTS_RELEASE}, {COLD_RELEASE} and {TIER_RELEASE}");
    Ok(format!("clusters of the releases {releases} upgrade to this build"))
}

/// Returns the folder of the release's programs, and builds them unless an earlier run has.
///
/// The releases share one target folder, because they have most dependencies in common.
fn build_release(root: &Path, release: &str) -> Result<PathBuf, UpgradeError> {
    let folder = prepare::target(root).join("upgrade");
    let programs = folder.join(release);
    if PROGRAMS.iter().all(|name| programs.join(name).exists()) {
        return Ok(programs);
    }
    let archive = programs.join("sources.tar");
    let sources = programs.join("sources");
    let target = folder.join("target");
    fs::create_dir_all(&sources).map_err(FileError::at(&sources))?;
    execute("git archive", Command::new("git").current_dir(root).args(["archive", release, "--output"]).arg(&archive))?;
    // With the timestamps of their commit, the sources would look older to Cargo than its build of another release.
    execute("tar", Command::new("tar").current_dir(&sources).args(["--extract", "--touch", "--file"]).arg(&archive))?;

    let mut build = Command::new(env!("CARGO"));
    build.current_dir(&sources).args(["build", "--locked", "--target-dir"]).arg(&target);
    build.args(PROGRAMS.map(|name| format!("--package={name}")));
    // The tests give these programs little work, so a quick build matters more than their speed.
    build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0").env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    // The releases differ in this setting, and each value would need its own build of the dependencies.
    build.env("CARGO_PROFILE_DEV_DEBUG_ASSERTIONS", "false");
    execute("the build of the release", &mut build)?;

    for name in PROGRAMS {
        let built = target.join("debug").join(name);
        fs::rename(&built, programs.join(name)).map_err(FileError::at(&built))?;
    }
    Ok(programs)
}
