//! The steps of `cargo xtask dist`: it installs a toolchain, compiles libfabric and the wheel, and has the release
//! files packed.

use super::{
    DistError, VERSION, licences,
    packing::{Parts, copy, wheel_name},
    toolchain::Toolchain,
};
use crate::{
    execute::{execute, output},
    page::{self, FileError},
    prepare,
};
use clap::Args;
use std::{
    env::consts::ARCH,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

#[derive(Args, Debug)]
pub(crate) struct DistArgs {
    /// The Cargo profile; `release` builds sooner and runs a little slower.
    #[arg(long, default_value = "dist")]
    profile: String,
    /// Then try the files in a bare Debian 11 and on a software RDMA NIC. Needs root and mmdebstrap.
    #[arg(long)]
    test: bool,
}

pub(crate) fn run(repository: &Path, args: &DistArgs) -> Result<String, DistError> {
    let target = prepare::target(repository);
    let cache = target.join("release-tools");
    let work = target.join("release-work");
    let out = target.join("release-files");
    for folder in [&work, &out] {
        if folder.exists() {
            fs::remove_dir_all(folder).map_err(FileError::at(folder))?;
        }
        fs::create_dir_all(folder).map_err(FileError::at(folder))?;
    }
    execute("tools/setup", &mut Command::new(repository.join("tools/setup")))?;
    let toolchain = Toolchain::install(&cache.join("toolchain"))?;
    prepare::environment(&cache, "python", &[&["maturin>=1.16,<2", "wheel>=0.45"]])?;
    let python = cache.join("python/bin");

    let libfabric = cache.join("libfabric");
    let mut build = Command::new(repository.join("fabric/bundle/build"));
    execute("fabric/bundle/build", toolchain.for_make(build.arg(&libfabric)))?;
    let unpacked = compile(repository, &toolchain, &python, &args.profile, &work)?;

    let licences = work.join("licences");
    page::write(&licences.join("THIRD-PARTY-LICENSES"), &licences::collect(repository, &libfabric)?)?;
    copy(&repository.join("LICENSE"), &licences.join("LICENSE"))?;
    let parts = Parts { unpacked, libraries: libfabric.join("lib/quarry"), licences };
    let files = [parts.wheel(&python, &out)?, parts.archive(repository, &work, &out)?];
    let sums = output("sha256sum", Command::new("sha256sum").current_dir(&out).args(&files))?;
    page::write(&out.join(format!("SHA256SUMS-{ARCH}")), &format!("{sums}\n"))?;
    fs::remove_dir_all(&work).map_err(FileError::at(&work))?;
    if args.test {
        execute("tools/test-release", Command::new(repository.join("tools/test-release")).arg(&out))?;
    }
    Ok(format!("the files of release {VERSION} are in {}:\n{sums}", out.display()))
}

/// Builds the wheel as `pip` would, and returns the folder into which it is unpacked.
fn compile(
    repository: &Path,
    toolchain: &Toolchain,
    python: &Path,
    profile: &str,
    work: &Path,
) -> Result<PathBuf, DistError> {
    let mut pip = Command::new(python.join("pip"));
    pip.args(["wheel", "--verbose", "--no-deps", "--no-build-isolation", "--config-settings"]);
    pip.arg(format!("profile={profile}")).arg("--wheel-dir").arg(work).arg(repository.join("client/python"));
    let path = [python.as_os_str(), &std::env::var_os("PATH").unwrap_or_default()].join(":".as_ref());
    // With this, the commands and the module warn if they do not find the bundled library.
    pip.env("QUARRY_BUNDLES_LIBFABRIC", "1");
    execute("pip wheel", toolchain.for_cargo(pip.env("PATH", path)))?;
    let wheel = work.join(wheel_name("linux"));
    execute("wheel unpack", Command::new(python.join("wheel")).args(["unpack", "--dest"]).arg(work).arg(wheel))?;
    Ok(work.join(format!("quarry_store-{VERSION}")))
}
