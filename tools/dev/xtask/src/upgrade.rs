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

/// The commits of docs/reference/releases.md, each with the variable that gives the tests the folder of its programs.
const RELEASES: [(&str, &str); 6] = [
    ("f06f9ad", "QUARRY_OLD_BINARIES"),
    ("c8f53eb", "QUARRY_DURABLE_BINARIES"),
    ("5d360e5", "QUARRY_OBJECTS_BINARIES"),
    ("798b3f3d", "QUARRY_COLD_BINARIES"),
    ("539f8d53", "QUARRY_TIER_BINARIES"),
    ("15063a48", "QUARRY_V11_BINARIES"),
];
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
    let mut binaries = Vec::new();
    for (commit, variable) in RELEASES {
        binaries.push((variable, build_release(root, commit)?));
    }

    suites::build(root, args)?;
    execute("the upgrade tests", suites::command(root, "durable").args(["--ignored", "upgrade::"]).envs(binaries))?;
    let releases = RELEASES.map(|(commit, _)| commit).join(", ");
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
