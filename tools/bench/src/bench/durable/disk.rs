//! The disk's own limits: appends with `fdatasync`, and reads that miss the page cache.

use super::MIB;
use crate::bench::{
    bench_cluster::Folder,
    error::BenchError,
    measure::{Round, Workload, in_threads},
    values::ValueSource,
};
use rustix::fs::{Advice, fadvise};
use std::{
    fs::{self, File},
    io::{self, BufWriter, Read as _, Write as _},
    path::Path,
    time::Duration,
};
use tokio::{task::block_in_place, time::Instant};

/// An ideal group commit: appends the values of all writers to one file per copy, then syncs each file once.
pub(super) struct Appends<'a> {
    pub(super) dir: &'a Path,
    pub(super) source: &'a ValueSource,
    pub(super) copies: u8,
    /// Values per sync.
    pub(super) group: usize,
    /// A round ends after this many values at the latest.
    pub(super) values_max: usize,
}

impl Appends<'_> {
    pub(super) fn label(&self) -> String {
        format!("append + fdatasync, {} per sync", self.group)
    }

    /// Writes all values to one file and returns the time that a sequential read from the disk takes.
    pub(super) fn read_back(&self) -> Result<Duration, BenchError> {
        let folder = Folder::new(self.dir)?;
        let path = folder.path().join("values");
        let read = || {
            self.append(&path, Duration::MAX)?;
            drop_from_page_cache(&path)?;
            let (mut file, mut buffer, started) = (File::open(&path)?, vec![0; MIB], Instant::now());
            while file.read(&mut buffer)? > 0 {}
            Ok(started.elapsed())
        };
        block_in_place(read).map_err(BenchError::io("raw disk read"))
    }

    fn append(&self, path: &Path, time: Duration) -> io::Result<Round> {
        let mut file = BufWriter::with_capacity(MIB, File::create_new(path)?);
        let mut round = Round::default();
        for first in (0..self.values_max).step_by(self.group) {
            let (values, started) = (first..self.values_max.min(first + self.group), Instant::now());
            let bytes = values.len() * self.source.size();
            for at in values {
                file.write_all(&self.source.value(at))?;
            }
            file.flush()?;
            file.get_ref().sync_data()?;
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
        let mut round = in_threads(0..self.copies, |copy| {
            self.append(&folder.path().join(copy.to_string()), time).map_err(BenchError::io("raw disk append"))
        })?;
        // Commit the removal now. Otherwise the next workload's first sync pays for it.
        drop(folder);
        File::open(self.dir).and_then(|dir| dir.sync_all()).map_err(BenchError::io("syncing the folder"))?;
        round.amount /= f64::from(self.copies);
        Ok(round)
    }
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
