//! Checks the data folder: free space, file system type and sync latency.

use super::{finding::Finding, machine::file_system};
use quarry_keys::identity::random;
use quarry_tools_common::machine::size;
use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::Instant;

/// Space for the Raft log, its snapshots, and temporary files for the next snapshots.
const FREE_WANTED: u64 = 4 << 30;
const FREE_MIN: u64 = 256 << 20;
/// Each grant and commit waits for a sync on a majority of the meta nodes.
const SYNC_SLOW: Duration = Duration::from_millis(10);
const SYNCS: usize = 15;

pub(super) fn check(dir: &Path, findings: &mut Vec<Finding>) {
    match rustix::fs::statvfs(dir) {
        Ok(stats) => findings.push(free(stats.f_bavail.saturating_mul(stats.f_frsize), dir)),
        Err(error) => {
            let found = format!("{}: {}", dir.display(), io::Error::from(error));
            findings.push(Finding::fail("disk space", found, "make the folder, or name another with --data-dir"));
            return;
        }
    }
    findings.push(kind(file_system(dir).as_deref()));
    findings.push(match syncs(dir) {
        Ok(times) => sync(&times),
        Err(error) => {
            let found = format!("cannot write and sync a file in {}: {error}", dir.display());
            Finding::fail("disk sync", found, "let the user that runs the node write there, or name another folder")
        }
    });
}

fn free(bytes: u64, dir: &Path) -> Finding {
    const CHECK: &str = "disk space";
    let found = format!("{} free in {}", size(bytes), dir.display());
    match bytes {
        FREE_WANTED.. => Finding::ok(CHECK, found),
        FREE_MIN.. => Finding::warn(CHECK, found, format!("free {} for logs and snapshots", size(FREE_WANTED))),
        _ => Finding::fail(CHECK, found, format!("free at least {}", size(FREE_MIN))),
    }
}

fn kind(name: Option<&str>) -> Finding {
    const CHECK: &str = "file system";
    match name {
        Some(it @ ("tmpfs" | "ramfs")) => {
            let remedy = "use a folder on a disk: Raft logs and journals must survive a power cut";
            Finding::warn(CHECK, format!("{it} lives in memory"), remedy)
        }
        Some(it @ ("overlay" | "aufs")) => {
            let remedy = "mount a volume there: the layer is deleted with its container, and copies files up when they are first written";
            Finding::warn(CHECK, format!("{it} is a container's layer"), remedy)
        }
        Some(it @ ("nfs" | "nfs4" | "cifs" | "smb3" | "9p" | "fuse.sshfs")) => {
            let remedy = "use a local disk: syncs over a network are slow, and a lost server stops the node";
            Finding::warn(CHECK, format!("{it} is remote"), remedy)
        }
        Some(it) => Finding::ok(CHECK, it),
        None => Finding::warn(CHECK, "unknown", "mount /proc to enable this check"),
    }
}

fn sync(times: &[Duration]) -> Finding {
    const CHECK: &str = "disk sync";
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let median = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
    let longest = sorted.last().copied().unwrap_or_default();
    let found = format!("4 KiB by write and fdatasync: median {median:.2?}, longest {longest:.2?}");
    if median <= SYNC_SLOW {
        return Finding::ok(CHECK, found);
    }
    let remedy = "keep meta nodes on a dedicated SSD: every grant and commit waits for a sync";
    Finding::warn(CHECK, found, remedy)
}

/// Measures the latency of several writes, each followed by a sync.
fn syncs(dir: &Path) -> io::Result<Vec<Duration>> {
    let name = random::<8>().map_err(io::Error::other)?;
    let probe = ProbeFile(dir.join(format!(".quarry-doctor-{}", hex::encode(name))));
    let mut file = File::options().write(true).create_new(true).open(&probe.0)?;
    let block = [7; 4096];
    let mut times = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        let began = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(began.elapsed());
    }
    Ok(times)
}

/// A temporary file that is removed on drop.
struct ProbeFile(PathBuf);

impl Drop for ProbeFile {
    fn drop(&mut self) {
        // The file may never have been created.
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::{super::finding::State, *};

    #[test]
    fn the_disk_check_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut findings = Vec::new();
        check(dir.path(), &mut findings);
        assert_eq!(findings.len(), 3);
        assert!(findings[2].found.contains("fdatasync"), "{findings:?}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        findings.clear();
        check(&dir.path().join("none"), &mut findings);
        assert!(findings.len() == 1 && findings[0].state == State::Fail, "{findings:?}");
    }

    #[test]
    fn unsuitable_file_systems_and_slow_disks_get_warnings() {
        let states = ["ext4", "tmpfs", "overlay", "nfs4"].map(|name| kind(Some(name)).state);
        assert_eq!(states, [State::Ok, State::Warn, State::Warn, State::Warn]);
        let ms = Duration::from_millis;
        assert_eq!(sync(&[ms(1), ms(90), ms(2)]).state, State::Ok, "the median counts");
        assert_eq!(sync(&[ms(30), ms(20), ms(1)]).state, State::Warn);
        let states = [1 << 20, 1 << 30, 1 << 40].map(|bytes| free(bytes, Path::new("/d")).state);
        assert_eq!(states, [State::Fail, State::Warn, State::Ok]);
    }
}
