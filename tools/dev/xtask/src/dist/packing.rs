//! Packs the compiled programs, libraries and licences into the wheel and the archive of a release, for `cargo xtask
//! dist`.

use super::{DistError, VERSION, elf, toolchain};
use crate::{
    execute::{execute, output},
    page::{self, FileError},
};
use std::{
    env::consts::ARCH,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const COMMANDS: [&str; 2] = ["quarry", "raft-admin"];
/// Where each shell looks for the completions of a command, below a prefix such as `/usr/local`.
const COMPLETIONS: [(&str, &str); 4] = [
    ("bash", "share/bash-completion/completions/{}"),
    ("zsh", "share/zsh/site-functions/_{}"),
    // Debian's zsh looks here instead.
    ("zsh", "share/zsh/vendor-completions/_{}"),
    ("fish", "share/fish/vendor_completions.d/{}.fish"),
];

pub(super) fn wheel_name(platform: &str) -> String {
    format!("quarry_store-{VERSION}-cp311-abi3-{platform}_{ARCH}.whl")
}

/// The folders from which both files are made.
pub(super) struct Parts {
    pub(super) unpacked: PathBuf,
    pub(super) libraries: PathBuf,
    pub(super) licences: PathBuf,
}

impl Parts {
    fn of_wheel(&self, suffix: &str) -> PathBuf {
        self.unpacked.join(format!("quarry_store-{VERSION}.{suffix}"))
    }

    /// Makes the wheel in `out`, and returns its name.
    pub(super) fn wheel(&self, python: &Path, out: &Path) -> Result<String, DistError> {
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
    pub(super) fn archive(&self, repository: &Path, work: &Path, out: &Path) -> Result<String, DistError> {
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
pub(super) fn copy(from: &Path, to: &Path) -> Result<(), DistError> {
    let parent = to.parent().expect("the destination lies in the work folder");
    fs::create_dir_all(parent).map_err(FileError::at(parent))?;
    Ok(execute("cp", Command::new("cp").args(["--recursive", "--no-target-directory"]).arg(from).arg(to))?)
}
