//! Describes a journal without changing it.

use super::{
    FOLDER,
    disk::{Disk, buffer::Pool, folder::Folder},
    error::{JournalError, Result},
    format::encrypted::Access,
    index::Entry,
    log::{evidence, files::Kind},
    recover::{Depth, Finding, recover},
};
use bytes::Bytes;
use quarry_encryption::KeyStore;
use quarry_wire::page::Page;
use serde::Serialize;
use std::path::Path;

/// The contents of a journal's folder.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The segments, oldest first.
    pub segments: Vec<SegmentReport>,
    /// Files that are allocated for future segments.
    pub spare_files: u64,
    /// The size of the records of all intact pages.
    pub live_bytes: u64,
    /// The size of all other records and the padding.
    pub dead_bytes: u64,
    /// The checkpoint, if it is intact.
    pub checkpoint: Option<CheckpointReport>,
    /// An incomplete last write, which is normal after a crash.
    pub torn_tail: Option<Finding>,
    /// Synced data that is no longer intact.
    pub damage: Vec<Finding>,
    /// The intact pages in name order, then the damaged ones.
    pub pages: Vec<PageReport>,
    /// Whether the journal is encrypted and was read without its keys. The pages then have `?` for each byte of their
    /// key, and no meaningful CRC.
    pub is_blind: bool,
}

/// One segment.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct SegmentReport {
    /// The file's name.
    pub file: String,
    /// The file's length, including space that is not used yet.
    pub file_bytes: u64,
    /// The size of the records of its intact pages.
    pub live_bytes: u64,
    /// The size of its other records and the padding.
    pub dead_bytes: u64,
    /// Its intact pages.
    pub pages: u64,
}

/// The checkpoint.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct CheckpointReport {
    /// The segment in which replay starts.
    pub file: String,
    /// The offset at which replay starts.
    pub offset: u64,
    /// The intact pages that the checkpoint lists.
    pub pages: u64,
}

/// One page.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PageReport {
    /// Its name and content.
    pub page: Page,
    /// Its segment.
    pub file: String,
    /// The offset of its record in the file.
    pub offset: u64,
    /// The offset of its payload in the file.
    pub payload_offset: u64,
    /// Whether it is damaged.
    pub damaged: bool,
}

/// Verifies and describes the journal in `dir`, which is a journal's folder or a data node's. The report is reliable
/// only while no node writes to the folder.
///
/// # Errors
/// [`JournalError::Io`], or [`JournalError::Unusable`] if a node would refuse the folder.
pub fn inspect(dir: &Path) -> Result<Report> {
    inspect_with(dir, None)
}

/// Like [`inspect()`]. With `keys`, it also reads the pages' keys and authenticates their payloads.
///
/// # Errors
/// As [`inspect()`], or [`JournalError::MissingKey`].
pub fn inspect_with(dir: &Path, keys: Option<&KeyStore>) -> Result<Report> {
    inspect_disk_with(&folder_in(dir)?, keys)
}

/// Like [`inspect()`], on any disk.
///
/// # Errors
/// As [`inspect()`].
pub fn inspect_disk(disk: &dyn Disk) -> Result<Report> {
    inspect_disk_with(disk, None)
}

/// Like [`inspect_with`], on any disk.
///
/// # Errors
/// As [`inspect_with`].
pub fn inspect_disk_with(disk: &dyn Disk, keys: Option<&KeyStore>) -> Result<Report> {
    match describe(disk, Access::with(keys)) {
        Err(JournalError::MissingKey(_)) if keys.is_none() => describe(disk, Access::Blind),
        described => described,
    }
}

/// The files of evidence in `dir`, with the names and bytes that they had before their encryption.
///
/// # Errors
/// [`JournalError::Io`].
pub fn read_evidence(dir: &Path, keys: &KeyStore) -> Result<Vec<(String, Bytes)>> {
    let folder = folder_in(dir)?;
    let read = |file: evidence::Evidence| {
        let bytes = file.read(&folder, keys).map_err(JournalError::io("read", file.plain_name()))?;
        Ok((file.plain_name().to_owned(), bytes))
    };
    evidence::list(&folder, keys)?.into_iter().map(read).collect()
}

fn folder_in(dir: &Path) -> Result<Folder> {
    dir.read_dir().map_err(JournalError::io("open", &dir.to_string_lossy()))?;
    let nested = dir.join(FOLDER);
    Ok(Folder::new(if nested.is_dir() { &nested } else { dir }))
}

fn describe(disk: &dyn Disk, access: Access<'_>) -> Result<Report> {
    let found = recover(disk, &Pool::default(), Depth::Everything, access)?;
    let index = &found.index;
    let describe_segment = |(&segment, &file_bytes): (&u64, &u64)| {
        let used_bytes = if segment == found.end.segment { found.head_bytes } else { file_bytes };
        let live_bytes = index.live_bytes_in(segment);
        SegmentReport {
            file: Kind::Segment.file(segment),
            file_bytes,
            live_bytes,
            dead_bytes: used_bytes.saturating_sub(live_bytes),
            pages: index.in_segment(segment, 0).count() as u64,
        }
    };
    let segments: Vec<_> = found.listing.segments.iter().map(describe_segment).collect();
    let intact = index.after(None).map(|entry| describe_page(entry, false));
    Ok(Report {
        spare_files: found.listing.spares.len() as u64,
        live_bytes: index.live_bytes(),
        dead_bytes: segments.iter().map(|segment| segment.dead_bytes).sum(),
        segments,
        checkpoint: found.checkpoint.map(|at| CheckpointReport {
            // The first checkpoint precedes segment 1.
            file: Kind::Segment.file(at.segment.max(1)),
            offset: at.offset,
            pages: found.checkpoint_pages,
        }),
        torn_tail: found.torn_tail,
        damage: found.damage,
        pages: intact.chain(index.damaged().map(|entry| describe_page(entry.clone(), true))).collect(),
        is_blind: matches!(access, Access::Blind),
    })
}

fn describe_page(entry: Entry, damaged: bool) -> PageReport {
    let payload_offset = entry.payload_start();
    let Entry { page, at, .. } = entry;
    PageReport { page, file: Kind::Segment.file(at.segment), offset: at.offset, payload_offset, damaged }
}
