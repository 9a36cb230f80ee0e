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
    /// Otherwise the node runs, with less than was configured.
    pub prevents_start: bool,
}

/// The problems of a meta node on this host.
#[must_use]
pub fn of_meta(file: &MetaFile) -> Vec<Problem> {
    let mut problems = Vec::new();
    problems.extend(foreign_address("node.listen", file.node.listen.ip()));
    problems.extend(foreign_address("admin.listen", file.admin.listen.ip()));
    problems
}

/// The problems of a data node on this host.
#[must_use]
pub fn of_data_node(file: &DataNodeFile) -> Vec<Problem> {
    let mut problems = Vec::new();
    problems.extend(foreign_address("node.listen", file.node.listen.ip()));
    problems.extend(foreign_address("admin.listen", file.admin.listen.ip()));
    if let Some(problem) = foreign_address("fabric.bind", file.fabric.bind) {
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
    let mut claims = Vec::new();
    if let Some(bytes) = file.journal.size {
        claims.push(Claim { setting: "journal.size", folder: &file.node.data_dir, bytes });
    }
    let tier = file.cache.clone().config(&file.node.data_dir);
    if let Some(tier) = &tier {
        if tier.creates_folder || tier.folder.is_dir() {
            claims.push(Claim { setting: "cache.size", folder: &tier.folder, bytes: tier.size_bytes });
        } else {
            let text =
                format!("cache.folder {} is no existing folder: mount its drive and create it", tier.folder.display());
            problems.push(Problem { text, prevents_start: false });
        }
    }
    problems.extend(by_file_system(claims).values().filter_map(|claims| missing_space(claims)));
    problems
}

/// Whether no interface of this host has the address `ip`.
#[must_use]
pub fn is_foreign(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

fn foreign_address(setting: &str, ip: IpAddr) -> Option<Problem> {
    if !is_foreign(ip) {
        return None;
    }
    let text = format!("{setting} names {ip}, which is not an address of this host: ip address lists those");
    Some(Problem { text, prevents_start: true })
}

/// The disk space that one setting asks for.
struct Claim<'a> {
    setting: &'static str,
    folder: &'a Path,
    bytes: u64,
}

/// Groups the claims by the device number of their file system.
fn by_file_system(claims: Vec<Claim<'_>>) -> BTreeMap<u64, Vec<Claim<'_>>> {
    let mut groups: BTreeMap<u64, Vec<Claim<'_>>> = BTreeMap::new();
    for claim in claims {
        if let Ok(found) = fs::metadata(nearest_existing(claim.folder)) {
            groups.entry(found.dev()).or_default().push(claim);
        }
    }
    groups
}

/// Checks the claims on one file system.
fn missing_space(claims: &[Claim<'_>]) -> Option<Problem> {
    let folder = claims.first()?.folder;
    let disk = rustix::fs::statvfs(nearest_existing(folder)).ok()?;
    // Once the node has files, the used space may be its own.
    let is_new = claims.iter().all(|claim| !has_files(claim.folder));
    let (blocks, kind) = if is_new { (disk.f_bavail, "free") } else { (disk.f_blocks, "in all") };
    let room = blocks.saturating_mul(disk.f_frsize);
    let claimed: u64 = claims.iter().map(|claim| claim.bytes).sum();
    if claimed <= room {
        return None;
    }
    let settings: Vec<&str> = claims.iter().map(|claim| claim.setting).collect();
    let text = format!(
        "{} is {}, but the disk of {} has {} {kind}: lower it, or mount a larger disk there",
        settings.join(" plus "),
        size(claimed),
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

fn nearest_existing(folder: &Path) -> &Path {
    folder.ancestors().find(|path| path.exists()).unwrap_or_else(|| Path::new("."))
}
