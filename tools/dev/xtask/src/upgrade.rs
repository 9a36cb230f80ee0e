//! `cargo xtask upgrade`: builds earlier releases from git and runs the upgrade tests against their binaries.

use crate::{
    execute::{ExecuteError, execute},
    page::FileError,
    prepare,
    suites::{self, BuildArgs},
};
use clap::Args;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The commit of each earlier release, and its newest state version. That of version 7 was never published.
const RELEASES: [(&str, u16); 6] =
    [("f06f9ad", 6), ("c8f53eb", 7), ("5d360e5", 8), ("798b3f3d", 9), ("539f8d53", 10), ("15063a48", 11)];
/// The programs of a release that the tests start. Each is also the name of its package.
const PROGRAMS: [&str; 2] = ["quarry", "raft-admin"];

#[derive(Args, Debug)]
pub(crate) struct UpgradeArgs {
    /// The releases to build and test. By default, all.
    #[arg(value_name = "COMMIT", value_parser = RELEASES.map(|(commit, _)| commit))]
    commits: Vec<String>,
    #[command(flatten)]
    build: BuildArgs,
}

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpgradeError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Execute(#[from] ExecuteError),
}

pub(crate) fn run(root: &Path, args: &UpgradeArgs) -> Result<String, UpgradeError> {
    let mut tests = suites::command(root, "durable");
    tests.arg("--ignored");
    if args.commits.is_empty() {
        // A test runs if it matches any filter, so the full run does not depend on the tests' names.
        tests.arg("upgrade::");
    }

    let mut tested = Vec::new();
    for (commit, version) in RELEASES {
        if args.commits.is_empty() || args.commits.iter().any(|chosen| chosen == commit) {
            tests.env(format!("QUARRY_V{version}_BINARIES"), build_release(root, commit)?);
            tests.arg(format!("version_{version}_"));
            tested.push(commit);
        }
    }

    suites::build(root, &args.build)?;
    execute("the upgrade tests", &mut tests)?;
    Ok(format!("clusters of {} upgrade to this build", tested.join(", ")))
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
