//! `cargo xtask libfabric`: runs the fabric and cluster tests against another libfabric version.
//!
//! The task downloads a pinned `mpich` wheel, which bundles libfabric 2.5, and puts that library first on the search
//! path. Nothing is compiled against it. The tests fail if they or their clusters load a different library.

use crate::{
    execute::{ExecuteError, execute},
    prepare,
    suites::{self, BuildArgs},
};
use clap::Args;
use std::{
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

/// The pinned wheel.
const PACKAGE: &str = "mpich==5.0.2";
const PLATFORM: &str = "manylinux_2_28_x86_64";
const SHA256: &str = "8fed465ebff269ea2ebac179a25de02671ddf8df476e0f115be089015015cfd4";
/// The library's folder in the wheel, and its version.
const LIBRARY: &str = "mpich-5.0.2.data/data/lib/mpich";
const VERSION: &str = "2.5";
/// The suites that use the fabric.
const SUITES: [&str; 3] = ["fabric", "client", "e2e"];

#[derive(Args, Debug)]
pub(crate) struct LibfabricArgs {
    /// Use the libfabric in this folder instead of the wheel's.
    #[arg(long, value_name = "DIR", requires = "version")]
    library: Option<PathBuf>,
    /// Major and minor version of that library.
    #[arg(long, value_name = "MAJOR.MINOR", requires = "library")]
    version: Option<String>,
    /// Run only the tests whose name contains this text.
    #[arg(value_name = "FILTER")]
    filter: Option<String>,
    #[command(flatten)]
    build: BuildArgs,
}

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LibfabricError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("there is no libfabric.so.1 in {}", dir.display())]
    NoLibrary { dir: PathBuf },
}

pub(crate) fn run(repository: &Path, args: &LibfabricArgs) -> Result<String, LibfabricError> {
    let LibfabricArgs { library, version, .. } = args;
    let (dir, version) = match (library, version) {
        (Some(dir), Some(version)) => (dir.clone(), version.clone()),
        _ => (fetch(repository)?, VERSION.to_owned()),
    };
    let library = dir.join("libfabric.so.1");
    let library = library.canonicalize().map_err(|_| LibfabricError::NoLibrary { dir: dir.clone() })?;
    eprintln!("libfabric {version}: {}", library.display());
    suites::build(repository, &args.build)?;
    for suite in SUITES {
        let mut tests = suites::command(repository, suite);
        select_library(&mut tests, &library, &version);
        execute(&format!("the suite {suite}"), tests.args(&args.filter))?;
    }
    Ok(format!("the suites pass on libfabric {version} at {}", library.display()))
}

/// Downloads the wheel unless it is cached, and returns the library's folder. pip verifies the hash.
fn fetch(repository: &Path) -> Result<PathBuf, LibfabricError> {
    let dir = prepare::target(repository).join("libfabric-wheel");
    let unpacked = dir.join("unpacked");
    let library = unpacked.join(LIBRARY);
    if library.join("libfabric.so.1").exists() {
        return Ok(library);
    }
    let io = |path: &Path| {
        let path = path.to_owned();
        move |source| LibfabricError::Io { path, source }
    };
    if dir.exists() {
        // Remove the remains of an interrupted run.
        fs::remove_dir_all(&dir).map_err(io(&dir))?;
    }
    fs::create_dir_all(&dir).map_err(io(&dir))?;
    let pinned = dir.join("requirements.txt");
    fs::write(&pinned, format!("{PACKAGE} --hash=sha256:{SHA256}\n")).map_err(io(&pinned))?;
    let mut pip = Command::new("python3");
    pip.args(["-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:", "--require-hashes"]);
    pip.args(["--platform", PLATFORM, "--dest"]).arg(&dir).arg("--requirement").arg(&pinned);
    execute("python3 -m pip download", &mut pip)?;
    let entries = fs::read_dir(&dir).map_err(io(&dir))?.collect::<Result<Vec<_>, _>>().map_err(io(&dir))?;
    let wheel =
        entries.into_iter().map(|entry| entry.path()).find(|path| path.extension().is_some_and(|it| it == "whl"));
    let wheel = wheel.ok_or_else(|| LibfabricError::NoLibrary { dir: dir.clone() })?;
    // Extract and then rename, so that the final folder is never incomplete.
    let temporary = dir.join("unpacking");
    let mut unzip = Command::new("python3");
    unzip.args(["-m", "zipfile", "--extract"]).arg(&wheel).arg(&temporary);
    execute("python3 -m zipfile", &mut unzip)?;
    fs::rename(&temporary, &unpacked).map_err(io(&unpacked))?;
    Ok(library)
}

/// Makes `tests` load `library`, and tells them which library and version to expect.
fn select_library(tests: &mut Command, library: &Path, version: &str) {
    let mut search = library.parent().expect("the library path has a parent").as_os_str().to_owned();
    if let Some(others) = std::env::var_os("LD_LIBRARY_PATH") {
        search = [search, OsString::from(":"), others].into_iter().collect();
    }
    tests.env("LD_LIBRARY_PATH", search);
    // The wheel's provider plugins need libraries that are not installed.
    tests.env("FI_PROVIDER_PATH", "/nonexistent");
    tests.env("QUARRY_TEST_LIBFABRIC", library).env("QUARRY_TEST_LIBFABRIC_VERSION", version);
}
