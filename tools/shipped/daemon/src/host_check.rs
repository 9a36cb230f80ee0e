//! Compares a valid configuration with this host: its addresses, its memory and its disks.
//!
//! The node may be running meanwhile, so nothing that it could hold itself counts as missing.

use crate::config::{DataNodeFile, MetaFile};
use quarry_tools_common::machine::{Memory, size};
use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, UdpSocket},
    os::unix::fs::MetadataExt as _,
    path::Path,
};

/// Something that a configuration asks for, and this host cannot do.
#[derive(Debug)]
pub struct Problem {
    /// Names the setting and the remedy.
    pub text: String,
    /// Whether the node cannot start. If false, it runs with less than was configured.
    pub prevents_start: bool,
}

/// The problems of a meta node on this host.
#[must_use]
pub fn of_meta(file: &MetaFile) -> Vec<Problem> {
    let mut problems = Vec::new();
    problems.extend(missing_address("node.listen", file.node.listen.ip()));
    problems.extend(missing_address("admin.listen", file.admin.listen.ip()));
    problems
}

/// The problems of a data node on this host.
#[must_use]
pub fn of_data_node(file: &DataNodeFile) -> Vec<Problem> {
    let mut problems = Vec::new();
    problems.extend(missing_address("node.listen", file.node.listen.ip()));
    problems.extend(missing_address("admin.listen", file.admin.listen.ip()));
    if let Some(problem) = missing_address("fabric.bind", file.fabric.bind) {
        problems.push(Problem { prevents_start: file.fabric.rails.is_empty(), ..problem });
    }

    let region_bytes: u64 = file.memory.region_bytes.iter().sum();
    if let Some(memory) = Memory::here()
        && region_bytes > memory.total_bytes
    {
        let text = format!(
            "memory.region_bytes adds up to {}, but this host has {} of memory: use fewer or smaller regions",
            size(region_bytes),
            size(memory.total_bytes)
        );
        problems.push(Problem { text, prevents_start: file.memory.populate });
    }

    // The default size of the journal is only a limit, so it may exceed the disk.
    let mut needs = Vec::new();
    if let Some(bytes) = file.journal.size {
        needs.push(SpaceNeed { setting: "journal.size", folder: &file.node.data_dir, bytes });
    }
    let tier = file.cache.clone().config(&file.node.data_dir);
    if let Some(tier) = &tier {
        if tier.creates_folder || tier.folder.is_dir() {
            needs.push(SpaceNeed { setting: "cache.size", folder: &tier.folder, bytes: tier.size_bytes });
        } else {
            let text =
                format!("cache.folder {} is no existing folder: mount its drive and create it", tier.folder.display());
            problems.push(Problem { text, prevents_start: false });
        }
    }
    problems.extend(by_file_system(needs).values().filter_map(|needs| missing_space(needs)));
    problems
}

/// Whether no interface of this host has the address `ip`.
#[must_use]
pub fn is_foreign(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

fn missing_address(setting: &str, ip: IpAddr) -> Option<Problem> {
    if !is_foreign(ip) {
        return None;
    }
    let text = format!("{setting} names {ip}, which is not an address of this host: ip address lists those");
    Some(Problem { text, prevents_start: true })
}

/// The disk space that one setting asks for.
struct SpaceNeed<'a> {
    setting: &'static str,
    folder: &'a Path,
    bytes: u64,
}

/// Groups the needs by the device number of their file system.
fn by_file_system(needs: Vec<SpaceNeed<'_>>) -> BTreeMap<u64, Vec<SpaceNeed<'_>>> {
    let mut groups: BTreeMap<u64, Vec<SpaceNeed<'_>>> = BTreeMap::new();
    for need in needs {
        if let Ok(found) = fs::metadata(nearest_existing(need.folder)) {
            groups.entry(found.dev()).or_default().push(need);
        }
    }
    groups
}

/// Reports a problem if `needs`, which share one file system, exceed its space. An unreadable file system gives none.
fn missing_space(needs: &[SpaceNeed<'_>]) -> Option<Problem> {
    let folder = needs.first()?.folder;
    let disk = rustix::fs::statvfs(nearest_existing(folder)).ok()?;
    // Once the node has files, the used space may be its own.
    let is_new = needs.iter().all(|need| !has_files(need.folder));
    let (blocks, kind) = if is_new { (disk.f_bavail, "free") } else { (disk.f_blocks, "in all") };
    let room = blocks.saturating_mul(disk.f_frsize);
    let needed: u64 = needs.iter().map(|need| need.bytes).sum();
    if needed <= room {
        return None;
    }
    let settings: Vec<&str> = needs.iter().map(|need| need.setting).collect();
    let text = format!(
        "{} is {}, but the disk of {} has {} {kind}: lower it, or mount a larger disk there",
        settings.join(" plus "),
        size(needed),
        folder.display(),
        size(room)
    );
    Some(Problem { text, prevents_start: false })
}

/// Whether `folder` holds more than a new file system does. An unreadable folder may.
#[must_use]
pub fn has_files(folder: &Path) -> bool {
    match fs::read_dir(folder) {
        Ok(entries) => entries.flatten().any(|entry| entry.file_name() != "lost+found"),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

pub(crate) fn nearest_existing(folder: &Path) -> &Path {
    folder.ancestors().find(|path| path.exists()).unwrap_or_else(|| Path::new("."))
}
