//! The disk's own limits: appends with `fdatasync`, and sequential reads.
//!
//! Both use direct I/O where the file system supports it. Allocating page cache can be slower than a fast disk.

use super::MIB;
use crate::bench::{
    bench_cluster::Folder,
    error::BenchError,
    measure::{Round, Workload, in_threads},
    values::ValueSource,
};
use rustix::fs::{Advice, OFlags, fadvise, fcntl_setfl};
use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::Path,
    time::Duration,
};
use tokio::{task::block_in_place, time::Instant};

/// The alignment for direct I/O. All value sizes are multiples of it.
const ALIGN_BYTES: usize = 4096;
/// Maximum bytes per system call.
const CALL_BYTES: usize = 16 * MIB;

/// An ideal group commit: appends the values of all writers to one file per copy, then syncs each file once.
pub(crate) struct Appends<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) source: &'a ValueSource,
    pub(crate) copies: u8,
    /// Values per sync.
    pub(crate) group: usize,
    /// A round ends after this many values at the latest.
    pub(crate) values_max: usize,
}

impl Appends<'_> {
    pub(super) fn label(&self) -> String {
        format!("append + fdatasync, {} per sync", self.group)
    }

    /// Writes all values to one file and returns the time that a sequential read from the disk takes.
    pub(crate) fn read_back(&self) -> Result<Duration, BenchError> {
        let folder = Folder::new(self.dir)?;
        let path = folder.path().join("values");
        let read = || {
            let mut memory = Vec::new();
            let buffer = self.aligned_values(&mut memory);
            self.append(&path, buffer, Duration::MAX)?;
            drop_from_page_cache(&path)?;
            let mut file = direct(File::open(&path)?);
            let started = Instant::now();
            while file.read(buffer)? > 0 {}
            Ok(started.elapsed())
        };
        block_in_place(read).map_err(BenchError::io("raw disk read"))
    }

    /// Fills an aligned part of `memory` with the values of one system call.
    fn aligned_values<'m>(&self, memory: &'m mut Vec<u8>) -> &'m mut [u8] {
        let bytes = CALL_BYTES.min(self.group * self.source.size());
        memory.resize(bytes + ALIGN_BYTES, 0);
        let start = memory.as_ptr().align_offset(ALIGN_BYTES);
        let buffer = &mut memory[start..start + bytes];
        for (at, value) in buffer.chunks_exact_mut(self.source.size()).enumerate() {
            value.copy_from_slice(&self.source.value(at));
        }
        buffer
    }

    fn append(&self, path: &Path, buffer: &[u8], time: Duration) -> io::Result<Round> {
        let mut file = direct(File::create_new(path)?);
        let mut round = Round::default();
        for first in (0..self.values_max).step_by(self.group) {
            let values = first..self.values_max.min(first + self.group);
            let started = Instant::now();
            let bytes = values.len() * self.source.size();
            for done in (0..bytes).step_by(buffer.len()) {
                file.write_all(&buffer[..buffer.len().min(bytes - done)])?;
            }
            file.sync_data()?;
            round.add(bytes as f64, started.elapsed());
            if round.elapsed >= time {
                break;
            }
        }
        Ok(round)
    }
}

impl Workload for Appends<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let folder = Folder::new(self.dir)?;
        let mut memory = Vec::new();
        let buffer = &*self.aligned_values(&mut memory);
        let mut round = in_threads(0..self.copies, |copy| {
            self.append(&folder.path().join(copy.to_string()), buffer, time).map_err(BenchError::io("raw disk append"))
        })?;
        // Commit the removal now. Otherwise the next workload's first sync pays for it.
        drop(folder);
        File::open(self.dir).and_then(|dir| dir.sync_all()).map_err(BenchError::io("syncing the folder"))?;
        round.amount /= f64::from(self.copies);
        Ok(round)
    }
}

fn direct(file: File) -> File {
    // A file system that refuses direct I/O is measured with buffered I/O, as the journal then uses.
    let _ = fcntl_setfl(&file, OFlags::DIRECT);
    file
}

/// Evicts a file, or all files below a folder, from the page cache.
pub(super) fn drop_from_page_cache(path: &Path) -> io::Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| drop_from_page_cache(&entry?.path()))?;
    } else if kind.is_file() {
        let file = File::open(path)?;
        // The kernel evicts only clean pages.
        file.sync_data()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}
