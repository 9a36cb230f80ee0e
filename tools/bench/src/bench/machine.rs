//! Describes the machine and build that produced a report.

use super::error::BenchError;
use quarry_fabric::{Provider, library_version};
use quarry_tools_common::machine;
use serde::Serialize;
use std::{fmt, fs, path::Path};

/// The hardware and build properties that affect the results.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Machine {
    pub(crate) processor: String,
    pub(crate) cores: usize,
    pub(crate) memory_gib: u64,
    pub(crate) kernel: String,
    /// Type of the file system that the meta nodes sync to.
    pub(crate) disk: String,
    pub(crate) libfabric: String,
    pub(crate) provider: String,
    /// The TCP congestion control algorithm, which affects software providers.
    pub(crate) congestion: String,
    /// `release` or `debug`.
    pub(crate) profile: &'static str,
    pub(crate) build: &'static str,
}

impl Machine {
    /// Describes this machine. `dir` is where the clusters are created.
    pub(crate) fn detect(dir: &Path, build: &'static str) -> Result<Self, BenchError> {
        let provider = Provider::detect().map_err(BenchError::Fabric)?;
        let chosen = provider.congestion_control().map(|it| it.name().to_owned());
        let (major, minor) = library_version();
        Ok(Self {
            processor: value_of("/proc/cpuinfo", "model name").unwrap_or_else(unknown),
            cores: std::thread::available_parallelism().map_err(BenchError::io("counting cores"))?.get(),
            memory_gib: memory_gib(),
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease")
                .map_or_else(|_| unknown(), |it| it.trim().to_owned()),
            disk: file_system(dir)?,
            libfabric: format!("{major}.{minor}"),
            provider: provider.name().to_owned(),
            congestion: chosen.or_else(machine::congestion_control).unwrap_or_else(unknown),
            profile: if cfg!(debug_assertions) { "debug" } else { "release" },
            build,
        })
    }

    /// Only release builds give meaningful results.
    pub(crate) fn is_meaningful(&self) -> bool {
        self.profile == "release"
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { processor, cores, memory_gib, kernel, disk, libfabric, provider, congestion, profile, build } = self;
        write!(
            f,
            "{cores} cores of {processor}, {memory_gib} GiB, Linux {kernel}, {disk}; libfabric {libfabric}, provider {provider}, TCP {congestion}; {profile} build {build}"
        )?;
        if self.is_meaningful() { Ok(()) } else { write!(f, "\nA DEBUG BUILD: THESE NUMBERS MEAN NOTHING") }
    }
}

fn unknown() -> String {
    "unknown".to_owned()
}

pub(super) fn value_of(file: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    Some(value.trim_start_matches([' ', '\t', ':']).trim().to_owned())
}

fn memory_gib() -> u64 {
    let kib: Option<u64> = value_of("/proc/meminfo", "MemTotal")
        .and_then(|value| value.strip_suffix(" kB").and_then(|number| number.trim().parse().ok()));
    kib.unwrap_or(0).div_ceil(1 << 20)
}

/// The type of the file system that contains `dir`.
fn file_system(dir: &Path) -> Result<String, BenchError> {
    let dir = dir.canonicalize().map_err(|source| BenchError::Folder { path: dir.to_owned(), source })?;
    machine::file_system(&dir).map_err(BenchError::io("/proc/self/mounts"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_described() {
        let machine = Machine::detect(&std::env::temp_dir(), "test").unwrap();
        assert!(machine.cores > 0 && machine.memory_gib > 0, "{machine:?}");
        for known in [&machine.kernel, &machine.disk, &machine.libfabric, &machine.provider] {
            assert!(!known.is_empty() && known != "unknown", "{machine:?}");
        }
        assert_eq!(machine.is_meaningful(), !machine.to_string().contains("MEAN NOTHING"));
        assert_eq!(file_system(Path::new("/proc/self")).unwrap(), "proc");
    }

    #[test]
    fn a_missing_folder_is_an_error() {
        assert!(matches!(file_system(Path::new("/no/such/folder")), Err(BenchError::Folder { .. })));
    }
}
