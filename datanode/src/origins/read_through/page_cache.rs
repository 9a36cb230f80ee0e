//! The read-through cache on disk: one file per page, which `page_file` lays out.
//!
//! The index with the keys and CRCs is in memory. So the files need no sync, and a start removes them. A failure of the
//! disk only costs another read of the origin. The cache gives up its space before the journal runs short.
#![expect(clippy::disallowed_methods, reason = "this module is the cache's only access to files")]

use super::{lru::Lru, page_file};
use crate::{
    entropy, journal,
    journal::{DiskSpace, Journal},
    origins::{metrics, metrics::Lookup, namespaces::Scope},
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_encryption::{DataKey, Salt, Usage};
use quarry_wire::object::ObjectKey;
use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{task::spawn_blocking, time::sleep};

/// The cache's folder inside the data folder.
const FOLDER: &str = "origin-cache";
/// The minimum charge of a page. It bounds the number of files and the memory of the index.
const CHARGE_BYTES_MIN: u64 = 64 << 10;
/// The cache leaves a quarter of the file system free, up to this much. That exceeds what the journal needs for its
/// margin and its spare files, which is under 1.2 GiB or 15 %.
const HEADROOM_BYTES_MAX: u64 = 2 << 30;
const TRIM_INTERVAL: Duration = Duration::from_millis(500);

/// One page of one revision of an object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PageId {
    pub(crate) scope: Scope,
    pub(crate) key: ObjectKey,
    pub(crate) etag: String,
    pub(crate) offset: u64,
    /// Follows from the length that a caller states, so a wrong length cannot affect other callers.
    pub(crate) bytes: u64,
}

/// An entry of the index.
#[derive(Clone, Copy)]
pub(crate) struct CachedPage {
    file: u64,
    pub(crate) crc: u32,
    /// `None` without encryption.
    salt: Option<Salt>,
}

/// The cached pages of all namespaces.
pub(crate) struct PageCache {
    folder: PathBuf,
    capacity_bytes: u64,
    /// Never locked during I/O.
    index: Mutex<Index>,
    journal: Journal,
    /// `None` without encryption. It lives only as long as the process, like the files.
    key: Option<DataKey>,
    /// The files of an earlier process that could not be removed. They may be plain.
    leftovers: Vec<PathBuf>,
}

#[derive(Default)]
struct Index {
    pages: Lru<PageId, CachedPage>,
    /// The charge of the files that are being written.
    writing_bytes: u64,
}

impl PageCache {
    /// Removes the files of an earlier process from the locked folder `data_dir`. Blocks on the disk.
    pub(crate) fn open(data_dir: &Path, capacity_bytes: u64, journal: Journal, is_encrypted: bool) -> Self {
        let folder = data_dir.join(FOLDER);
        let mut leftovers = Vec::new();
        // The folder itself stays, because it may be a mount point or a link to another disk.
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(|name| name.ends_with(".cached-page")) {
                remove(&entry.path());
                leftovers.extend(Some(entry.path()).filter(|path| path.exists()));
            }
        }
        let key = if is_encrypted { Some(DataKey::generate()) } else { None };
        Self { folder, capacity_bytes, index: Mutex::default(), journal, key, leftovers }
    }

    /// Adds the plain files to the node's account of encryption. The encrypted ones need none of the stored data keys.
    pub(crate) fn add_usage(&self, usage: &mut Usage) {
        if self.key.is_none() {
            usage.add(None, self.index.lock().pages.bytes());
        }
        for (path, file) in self.leftovers.iter().filter_map(|path| Some((path, path.metadata().ok()?))) {
            usage.add(None, file.len());
            usage.stalled.get_or_insert_with(|| format!("cannot remove {}; delete it", path.display()));
        }
    }

    pub(crate) fn find(&self, id: &PageId) -> Option<CachedPage> {
        self.index.lock().pages.get(id).copied()
    }

    /// Reads and verifies a page into `buffer`. Forgets it if that fails. Blocks on the disk.
    pub(crate) fn read(&self, id: &PageId, page: CachedPage, mut buffer: Vec<u8>) -> Option<Bytes> {
        let key = self.key.as_ref().zip(page.salt);
        if File::open(self.path(page)).is_ok_and(|file| page_file::read(file, key, id.bytes, page.crc, &mut buffer)) {
            return Some(buffer.into());
        }
        // An evicted page is not in the index any more.
        let damaged = self.update(|index| index.pages.remove(id));
        if let Some(damaged) = damaged {
            tracing::warn!(file = %self.path(damaged).display(), "cached page is damaged or unreadable");
            metrics::page_lookup(Lookup::Damaged);
            remove(&self.path(damaged));
        }
        None
    }

    /// Stores a page if there is room. Blocks on the disk.
    pub(crate) fn write(&self, id: PageId, bytes: &[u8], crc: u32) {
        let charge = id.bytes.max(CHARGE_BYTES_MIN);
        if charge > self.capacity_bytes || !self.make_room(charge) {
            return;
        }
        let mut page = CachedPage { file: entropy::key(), crc, salt: None };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.folder);
        let file = created.and_then(|()| File::create(self.path(page)));
        let written = file.and_then(|file| page_file::write(file, self.key.as_ref(), bytes));
        page.salt = written.as_ref().ok().copied().flatten();
        let unused = self.update(|index| {
            index.writing_bytes -= charge;
            if written.is_ok() { index.pages.insert(id, page, charge) } else { Some(page) }
        });
        if let Some(unused) = unused {
            remove(&self.path(unused));
        }
        if let Err(error) = written {
            tracing::debug!(%error, "page not cached");
        }
    }

    /// Removes the pages of all namespaces but the `present` ones. Blocks on the disk.
    pub(crate) fn retain(&self, present: &BTreeSet<Scope>) {
        for page in self.update(|index| index.pages.remove_unless(|id| present.contains(&id.scope))) {
            remove(&self.path(page));
        }
    }

    /// Evicts pages whenever the file system fills up.
    pub(crate) async fn trim(self: Arc<Self>) {
        loop {
            sleep(TRIM_INTERVAL).await;
            let cache = Arc::clone(&self);
            if self.index.lock().pages.bytes() > 0 && spawn_blocking(move || cache.make_room(0)).await.is_err() {
                return;
            }
        }
    }

    /// Evicts pages until `charge` more bytes fit, and reserves them. Returns false if they do not fit.
    fn make_room(&self, charge: u64) -> bool {
        let Ok(disk) = journal::space_of(&self.folder) else { return false };
        let status = self.journal.status();
        let headroom = headroom(disk, status.live_bytes, status.reserved_bytes);
        let (evicted, fits) = self.update(|index| index.make_room(charge, self.capacity_bytes, disk, headroom));
        evicted.into_iter().for_each(|page| remove(&self.path(page)));
        fits
    }

    fn update<T>(&self, change: impl FnOnce(&mut Index) -> T) -> T {
        let mut index = self.index.lock();
        let result = change(&mut index);
        metrics::cached(index.pages.bytes());
        result
    }

    fn path(&self, page: CachedPage) -> PathBuf {
        self.folder.join(format!("{:016x}.cached-page", page.file))
    }
}

impl Index {
    /// Reserves `charge` bytes if they fit within the capacity and leave `headroom` on the disk. Returns the evicted
    /// pages and whether they fit.
    fn make_room(&mut self, charge: u64, capacity: u64, disk: DiskSpace, headroom: u64) -> (Vec<CachedPage>, bool) {
        let limit = capacity.min(self.pages.bytes().saturating_add(disk.available_bytes).saturating_sub(headroom));
        let room = limit.saturating_sub(self.writing_bytes);
        let fits = charge <= room;
        let charge = if fits { charge } else { 0 };
        self.writing_bytes += charge;
        (self.pages.shrink_to(room - charge), fits)
    }
}

/// The free space that the cache leaves to a journal of this size. A journal keeps a sixteenth of its room unused.
fn headroom(disk: DiskSpace, live_bytes: u64, reserved_bytes: u64) -> u64 {
    (disk.total_bytes / 4).min(HEADROOM_BYTES_MAX) + reserved_bytes + (live_bytes + reserved_bytes) / 15
}

fn remove(path: &Path) {
    match fs::remove_file(path) {
        Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            tracing::warn!(%error, file = %path.display(), "cannot remove a cached page");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::ids::{Generation, NamespaceId};

    fn index_of(pages: u64) -> Index {
        let mut index = Index::default();
        for file in 0..pages {
            let (scope, key) = ((Generation(1), NamespaceId(1)), ObjectKey::new("key").unwrap());
            let id = PageId { scope, key, etag: String::new(), offset: file, bytes: 10 };
            index.pages.insert(id, CachedPage { file, crc: 0, salt: None }, 10);
        }
        index
    }

    /// Makes room in a cache of 50 bytes that leaves 100 bytes free.
    fn make_room(index: &mut Index, charge: u64, available_bytes: u64) -> (Vec<u64>, bool) {
        let (evicted, fits) = index.make_room(charge, 50, DiskSpace { total_bytes: 1000, available_bytes }, 100);
        (evicted.iter().map(|page| page.file).collect(), fits)
    }

    #[test]
    fn pages_being_written_count_against_the_capacity() {
        let mut index = index_of(4);
        assert_eq!(make_room(&mut index, 10, 500), (vec![], true));
        assert_eq!(make_room(&mut index, 20, 500), (vec![0, 1], true));
        assert_eq!(make_room(&mut index, 30, 500), (vec![], false));
        assert_eq!(index.writing_bytes, 30);
    }

    #[test]
    fn the_cache_shrinks_when_the_disk_fills_up() {
        let mut index = index_of(5);
        assert_eq!(make_room(&mut index, 0, 100), (vec![], true));
        assert_eq!(make_room(&mut index, 0, 85), (vec![0, 1], true));
        assert_eq!(make_room(&mut index, 10, 0), (vec![2, 3, 4], false));
    }
}
