//! `cargo xtask upgrade`: builds the last release from git, and tests a rolling update from it.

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

/// The commit of the last release.
const RELEASE: &str = "b4d83a93";
/// The programs of the release that the test starts. Each is also the name of its package.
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
    let programs = build_release(root)?;
    suites::build(root, args)?;
    let mut test = suites::command(root, "durable");
    execute("the upgrade test", test.args(["--ignored", "upgrade::"]).env("QUARRY_RELEASED_BINARIES", programs))?;
    Ok(format!("a cluster of {RELEASE} upgrades to this build"))
}

/// Returns the folder of the release's programs, and builds them unless an earlier run has.
fn build_release(root: &Path) -> Result<PathBuf, UpgradeError> {
    let programs = prepare::target(root).join("upgrade").join(RELEASE);
    if PROGRAMS.iter().all(|name| programs.join(name).exists()) {
        return Ok(programs);
    }
    let archive = programs.join("sources.tar");
    let sources = programs.join("sources");
    let target = programs.join("target");
    fs::create_dir_all(&sources).map_err(FileError::at(&sources))?;
    execute("git archive", Command::new("git").current_dir(root).args(["archive", RELEASE, "--output"]).arg(&archive))?;
    execute("tar", Command::new("tar").current_dir(&sources).args(["--extract", "--file"]).arg(&archive))?;

    let mut build = Command::new(env!("CARGO"));
    build.current_dir(&sources).args(["build", "--locked", "--target-dir"]).arg(&target);
    build.args(PROGRAMS.map(|name| format!("--package={name}")));
    // The test gives these programs little work, so a quick build matters more than their speed.
    build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0").env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    execute("the build of the release", &mut build)?;

    for name in PROGRAMS {
        let built = target.join("debug").join(name);
        fs::rename(&built, programs.join(name)).map_err(FileError::at(&built))?;
    }
    Ok(programs)
}
