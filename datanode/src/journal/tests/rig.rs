//! Numbered pages, and a [`Log`] on a simulated disk.

use crate::journal::{disk::buffer::size, format::record::checksum, *};
use quarry_encryption::{DataKeyId, KeyError, KeyStore, MasterKeys};
use quarry_wire::{
    frame::FrameKind,
    ids::{Generation, GrantId, NamespaceId, Ordinal, ShardId, SlotIndex, WriterId},
    key::Key,
    page::{Content, Page, PageName},
    version::{HybridClock, Version},
};
use std::{collections::BTreeSet, error::Error, ops::Range, sync::Arc};

/// Nine segments of 4 KiB on the simulated disk.
pub(crate) const CAPACITY: u64 = 36 << 10;
pub(crate) const FIRST: &str = "0000000000000001.seg";

pub(crate) fn master_keys() -> Arc<MasterKeys> {
    Arc::new(MasterKeys::parse("11".repeat(32).as_bytes()).unwrap())
}

pub(crate) fn extent(page: &PageReport) -> Range<usize> {
    size(page.offset)..size(page.payload_offset + page.page.content.payload_bytes)
}

pub(crate) fn name(id: u32) -> PageName {
    PageName {
        namespace: NamespaceId(1),
        key: Key::new(format!("key-{}", id % 3)).unwrap(),
        version: Version { clock: HybridClock(2), writer: WriterId([3; 16]) },
        number: 4,
        grant: GrantId { shard: ShardId(5), sequence: Ordinal { generation: Generation(6), number: 7 } },
        slot: SlotIndex(id),
    }
}

pub(crate) fn payload(id: u32, bytes: usize) -> Vec<u8> {
    let mut payload = format!("<{id}>").repeat(bytes.div_ceil(3)).into_bytes();
    payload.truncate(bytes);
    payload
}

pub(crate) fn page(id: u32, payload: &[u8]) -> Page {
    let (payload_bytes, payload_crc) = (payload.len() as u64, checksum(payload));
    Page { name: name(id), content: Content { kind: FrameKind::Value, payload_bytes, payload_crc } }
}

pub(crate) fn push(batch: &mut Batch, id: u32, payload: &[u8]) {
    batch.push(page(id, payload), |into| into.copy_from_slice(payload)).unwrap();
}

pub(crate) fn batch(ids: impl IntoIterator<Item = u32>, bytes: usize) -> Batch {
    let mut batch = Batch::default();
    ids.into_iter().for_each(|id| push(&mut batch, id, &payload(id, bytes)));
    batch
}

pub(crate) fn set(ids: impl IntoIterator<Item = u32>) -> BTreeSet<u32> {
    ids.into_iter().collect()
}

pub(crate) struct Rig {
    pub(crate) disk: SimDisk,
    pub(crate) log: Log,
}

impl Rig {
    pub(crate) fn new() -> Self {
        Self::open(SimDisk::new(0), CAPACITY)
    }

    pub(crate) fn open(disk: SimDisk, capacity_bytes: u64) -> Self {
        Self { log: Log::open(Arc::new(disk.clone()), capacity_bytes, 0x5a17).unwrap(), disk }
    }

    /// Opens the journal with the keys on `disk`, which are created if needed.
    pub(crate) fn encrypted(disk: SimDisk, capacity_bytes: u64) -> Result<Self, Box<dyn Error>> {
        let keys = Arc::new(KeyStore::open(Box::new(disk.clone()), master_keys())?);
        Ok(Self { log: Log::open_with(Arc::new(disk.clone()), capacity_bytes, 0x5a17, Some(keys))?, disk })
    }

    pub(crate) fn keys(&self) -> Arc<KeyStore> {
        self.log.contents().keys.clone().unwrap()
    }

    pub(crate) fn destroy_unused_keys(&self) -> Result<Vec<DataKeyId>, KeyError> {
        self.keys().destroy_unused(|key| self.log.contents().usage().by_key.contains_key(&key))
    }

    /// The files in which a key or a part of a payload can be read.
    pub(crate) fn plain_files(&self) -> Vec<String> {
        let is_plain = |(file, _): &(String, u64)| {
            let bytes = self.file(file);
            let is_payload = |part: &[u8; 12]| part.iter().all(|byte| matches!(byte, b'<' | b'>' | b'0'..=b'9'));
            bytes.as_chunks().0.iter().any(is_payload)
                || (0..bytes.len()).any(|at| matches!(bytes[at..], [b'k', b'e', b'y', b'-', b'0'..=b'2', ..]))
        };
        self.disk.list().unwrap().into_iter().filter(is_plain).map(|(file, _)| file).collect()
    }

    pub(crate) fn restarted(&self) -> Self {
        self.reopened(self.disk.after_power_cut())
    }

    fn reopened(&self, disk: SimDisk) -> Self {
        let capacity_bytes = self.status().capacity_bytes;
        match self.log.contents().keys {
            Some(_) => Self::encrypted(disk, capacity_bytes).unwrap(),
            None => Self::open(disk, capacity_bytes),
        }
    }

    /// Restarts a copy of the journal in which `file` was changed.
    pub(crate) fn restarted_with(&self, file: &str, change: impl FnOnce(&mut Vec<u8>)) -> Self {
        let disk = self.disk.after_power_cut();
        disk.edit(file, change);
        self.reopened(disk)
    }

    pub(crate) fn append(&mut self, batch: Batch) -> Result<(), JournalError> {
        self.log.append(vec![(batch, self.log.contents().reserve(0, 0)?)]).remove(0)
    }

    /// Appends the pages in one group.
    pub(crate) fn put(&mut self, ids: impl IntoIterator<Item = u32>, bytes: usize) {
        self.append(batch(ids, bytes)).unwrap();
    }

    pub(crate) fn forget(&mut self, ids: impl IntoIterator<Item = u32>) {
        self.log.forget(ids.into_iter().map(name)).unwrap();
    }

    /// Appends pages from `first` on until there is no space, and returns the first id that was refused.
    pub(crate) fn fill(&mut self, first: u32, bytes: usize) -> u32 {
        let refused = (first..first + 10_000).find_map(|id| Some((id, self.append(batch([id], bytes)).err()?)));
        let Some((id, JournalError::NoSpace { .. })) = refused else { panic!("{refused:?}") };
        id
    }

    pub(crate) fn settle(&mut self) {
        assert!((0..1000).any(|_| !self.log.maintain().unwrap()), "background work never ends");
    }

    /// The enumerated pages, each of which must read back exactly.
    pub(crate) fn held(&self) -> BTreeSet<u32> {
        let check = |page: Page| {
            let (content, bytes) = self.log.contents().read(&page.name).unwrap().unwrap();
            assert_eq!(content, page.content);
            assert_eq!(bytes, payload(page.name.slot.0, bytes.len()));
            page.name.slot.0
        };
        self.log.contents().pages(None, usize::MAX).into_iter().map(check).collect()
    }

    pub(crate) fn damaged(&self) -> BTreeSet<u32> {
        self.log.contents().damaged(usize::MAX).iter().map(|name| name.slot.0).collect()
    }

    pub(crate) fn status(&self) -> Status {
        self.log.contents().status()
    }

    pub(crate) fn report(&self) -> Report {
        inspect_disk_with(&self.disk, self.log.contents().keys.as_deref()).unwrap()
    }

    pub(crate) fn locate(&self, id: u32) -> PageReport {
        self.report().pages.into_iter().find(|found| found.page.name == name(id)).unwrap()
    }

    pub(crate) fn file(&self, file: &str) -> Vec<u8> {
        let mut copy = Vec::new();
        self.disk.edit(file, |bytes| copy.clone_from(bytes));
        copy
    }

    /// The size of the segments and spares.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        self.disk.list().unwrap().iter().filter(|(file, _)| *file != "checkpoint").map(|(_, bytes)| bytes).sum()
    }
}
