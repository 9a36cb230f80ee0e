//! The C compiler, C library and rdma-core that release files are built against. They come from conda-forge, and are
//! old so that the files run on old hosts.

use super::DistError;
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

/// The oldest supported glibc: that of RHEL 8 and Debian 10.
pub(super) const GLIBC: &str = "2.28";

pub(super) struct Toolchain {
    prefix: PathBuf,
}

impl Toolchain {
    /// Installs the toolchain in `prefix`, unless it is there.
    pub(super) fn install(prefix: &Path) -> Result<Self, DistError> {
        let toolchain = Self { prefix: prefix.to_owned() };
        let platform = if ARCH == "x86_64" { "linux-64" } else { "linux-aarch64" };
        let packages = format!("gcc_impl_{platform}=14 sysroot_{platform}={GLIBC} rdma-core=28.9 libnl");
        let ready = prefix.join("ready");
        if page::read(&ready).is_ok_and(|installed| installed == packages) {
            return Ok(toolchain);
        }
        if prefix.exists() {
            fs::remove_dir_all(prefix).map_err(FileError::at(prefix))?;
        }
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        execute("micromamba", create.arg(prefix).args(packages.split(' ')))?;
        // This compiler makes every file that it links search the toolchain's folder for libraries.
        let specs = PathBuf::from(output("gcc", Command::new(toolchain.tool("gcc")).arg("-print-file-name=specs"))?);
        let without = page::read(&specs)?.replace(&format!("%{{!static:-rpath {}/lib}}", prefix.display()), "");
        // The file may be a hard link into micromamba's cache.
        fs::remove_file(&specs).map_err(FileError::at(&specs))?;
        page::write(&specs, &without)?;
        page::write(&ready, &packages)?;
        Ok(toolchain)
    }

    fn tool(&self, name: &str) -> PathBuf {
        self.prefix.join(format!("bin/{ARCH}-conda-linux-gnu-{name}"))
    }

    /// Makes a build with `configure` and `make` use the toolchain.
    pub(super) fn for_make<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        let prefix = self.prefix.display();
        command.env("CC", self.tool("gcc")).env("CPPFLAGS", format!("-I{prefix}/include"));
        command.env("LDFLAGS", format!("-L{prefix}/lib -Wl,-rpath-link,{prefix}/lib"))
    }

    /// Makes Cargo use the toolchain. Naming the target keeps this build in a folder of its own.
    pub(super) fn for_cargo<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        let target = format!("{ARCH}-unknown-linux-gnu");
        let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
        command.env("CARGO_BUILD_TARGET", target).env(linker, self.tool("gcc")).env("CC", self.tool("gcc"));
        // The bindings use the host's headers of libfabric, like those that the tests run.
        command.env("CFLAGS", "-idirafter /usr/include")
    }
}
