//! `cargo xtask dist`: makes the files of a release for this machine's architecture (decision 0072).
//!
//! The Python package's own build backend compiles everything, with a toolchain for glibc 2.28. This task adds the
//! bundled libfabric and the licences to that wheel, and packs the wheel's commands into the archive.

mod elf;
mod licences;
mod toolchain;

use crate::{
    execute::{ExecuteError, execute, output},
    page::{self, FileError},
    prepare::{self, PrepareError},
};
use clap::Args;
use std::{
    env::consts::ARCH,
    fs,
    path::{Path, PathBuf},
    process::Command,
};
use toolchain::Toolchain;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const COMMANDS: [&str; 2] = ["quarry", "raft-admin"];
/// Where each shell looks for the completions of a command, below a prefix such as `/usr/local`.
const COMPLETIONS: [(&str, &str); 4] = [
    ("bash", "share/bash-completion/completions/{}"),
    ("zsh", "share/zsh/site-functions/_{}"),
    // Debian's zsh looks here instead.
    ("zsh", "share/zsh/vendor-completions/_{}"),
    ("fish", "share/fish/vendor_completions.d/{}.fish"),
];

#[derive(Args, Debug)]
pub(crate) struct DistArgs {
    /// The Cargo profile; `release` builds sooner and runs a little slower.
    #[arg(long, default_value = "dist")]
    profile: String,
    /// Then try the files in a bare Debian 11 and on a software RDMA card. Needs root and mmdebstrap.
    #[arg(long)]
    test: bool,
}

/// Why the task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DistError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error("cargo metadata: {0}")]
    Metadata(#[from] serde_json::Error),
    #[error("{} would not load on every supported host: it needs {}", file.display(), needs.join(", "))]
    NotPortable { file: PathBuf, needs: Vec<String> },
}

pub(crate) fn run(repository: &Path, args: &DistArgs) -> Result<String, DistError> {
    let target = prepare::target(repository);
    let (cache, work, out) = (target.join("release-tools"), target.join("release-work"), target.join("release-files"));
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

fn wheel_name(platform: &str) -> String {
    format!("quarry_store-{VERSION}-cp311-abi3-{platform}_{ARCH}.whl")
}

/// The folders from which both files are made.
struct Parts {
    unpacked: PathBuf,
    libraries: PathBuf,
    licences: PathBuf,
}

impl Parts {
    fn of_wheel(&self, suffix: &str) -> PathBuf {
        self.unpacked.join(format!("quarry_store-{VERSION}.{suffix}"))
    }

    /// Makes the wheel in `out`, and returns its name.
    fn wheel(&self, python: &Path, out: &Path) -> Result<String, DistError> {
        // An installer chooses the folders of the module and of the commands independently, so each gets the libraries.
        copy(&self.libraries, &self.unpacked.join("quarry_store/_lib"))?;
        copy(&self.libraries, &self.of_wheel("data/data/lib/quarry"))?;
        copy(&self.licences, &self.of_wheel("dist-info/licenses"))?;
        elf::check_all(&self.unpacked)?;
        let platform = format!("manylinux_{}", toolchain::GLIBC.replace('.', "_"));
        let edit = |file: &str, from: &str, to: &str| {
            let file = self.of_wheel(file);
            page::write(&file, &page::read(&file)?.replacen(from, to, 1))
        };
        edit("dist-info/WHEEL", "-linux_", &format!("-{platform}_"))?;
        edit("dist-info/METADATA", "\nName:", "\nLicense-File: LICENSE\nLicense-File: THIRD-PARTY-LICENSES\nName:")?;
        let mut pack = Command::new(python.join("wheel"));
        execute("wheel pack", pack.args(["pack", "--dest-dir"]).arg(out).arg(&self.unpacked))?;
        Ok(wheel_name(&platform))
    }

    /// Makes the archive in `out`, and returns its name. Its one folder is laid out like `/usr/local`.
    fn archive(&self, repository: &Path, work: &Path, out: &Path) -> Result<String, DistError> {
        let name = format!("quarry-{VERSION}-linux-{ARCH}");
        let root = work.join(&name);
        copy(&self.of_wheel("data/scripts"), &root.join("bin"))?;
        copy(&self.libraries, &root.join("lib/quarry"))?;
        copy(&self.licences, &root.join("share/doc/quarry"))?;
        // Only the tracked files: the examples in deploy/ generate keys beside themselves.
        for (folder, place) in [("deploy", "share/quarry/deploy"), ("docs", "share/doc/quarry")] {
            let folder = repository.join(folder);
            for file in output("git ls-files", Command::new("git").current_dir(&folder).arg("ls-files"))?.lines() {
                copy(&folder.join(file), &root.join(place).join(file))?;
            }
        }
        for command in COMMANDS {
            for (shell, place) in COMPLETIONS {
                let script =
                    output(command, Command::new(root.join("bin").join(command)).args(["completions", shell]))?;
                page::write(&root.join(place.replace("{}", command)), &format!("{script}\n"))?;
            }
        }
        let archive = format!("{name}.tar.gz");
        let mut tar = Command::new("tar");
        tar.args([
            "--create",
            "--gzip",
            "--sort=name",
            "--owner=0",
            "--group=0",
            "--numeric-owner",
            "--mode=u+w,go-w,a+rX",
        ]);
        execute("tar", tar.arg("--file").arg(out.join(&archive)).arg("--directory").arg(work).arg(name))?;
        Ok(archive)
    }
}

/// Copies a file or a folder, and creates the folders above `to`.
fn copy(from: &Path, to: &Path) -> Result<(), DistError> {
    let parent = to.parent().expect("the destination lies in the work folder");
    fs::create_dir_all(parent).map_err(FileError::at(parent))?;
    Ok(execute("cp", Command::new("cp").args(["--recursive", "--no-target-directory"]).arg(from).arg(to))?)
}
