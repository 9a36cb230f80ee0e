//! The pages that the journal holds, by name and by position. The index has no size limit of its own.
//!
//! The journal applies each synced record to it, and saves it in a file, the *checkpoint*. The *live* bytes of a
//! segment are those of its intact pages, by which cleaning chooses a segment.

use super::format::record::{Layout, Position, Record};
use quarry_encryption::DataKeyId;
use quarry_wire::page::{Content, Page, PageName};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

/// A page and the position of its record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub(crate) page: Page,
    pub(crate) at: Position,
    /// The data key of the record.
    pub(crate) key: Option<DataKeyId>,
}

impl Entry {
    pub(crate) fn bytes(&self) -> u64 {
        Layout::of(self.key.as_ref()).record_bytes(&self.page)
    }

    pub(crate) fn payload_start(&self) -> u64 {
        self.at.offset + Layout::of(self.key.as_ref()).payload_offset(&self.page.name)
    }

    pub(crate) fn payload_end(&self) -> u64 {
        self.payload_start() + self.page.content.payload_bytes
    }
}

/// The size of the records of some pages.
#[derive(Clone, Copy, Debug, Default)]
struct Live {
    bytes: u64,
    /// Their size once all are encrypted.
    encrypted_bytes: u64,
}

impl Live {
    fn add(&mut self, entry: &Entry) {
        self.bytes += entry.bytes();
        self.encrypted_bytes += Layout::Encrypted.record_bytes(&entry.page);
    }

    fn remove(&mut self, entry: &Entry) {
        self.bytes -= entry.bytes();
        self.encrypted_bytes -= Layout::Encrypted.record_bytes(&entry.page);
    }
}

/// An [`Entry`] without the page's name, which is the key of the map.
type Held = (Content, Position, Option<DataKeyId>);

/// A name is either intact, damaged or unknown.
#[derive(Debug, Default)]
pub(crate) struct Index {
    by_name: BTreeMap<Arc<PageName>, Held>,
    by_position: BTreeMap<Position, Arc<PageName>>,
    /// The live bytes of each segment that has any.
    live: BTreeMap<u64, Live>,
    total: Live,
    /// The size of the plain record headers of all intact pages.
    header_bytes: u64,
    damaged: BTreeMap<PageName, Entry>,
    /// Segments in which damage was found. Cleaning keeps their files as evidence.
    pub(crate) damaged_segments: BTreeSet<u64>,
    /// The one data key of each encrypted segment. Other segments may hold plain bytes.
    pub(crate) segment_keys: BTreeMap<u64, DataKeyId>,
}

impl Index {
    pub(crate) fn apply(&mut self, at: Position, record: Record) {
        match record {
            Record::Page(page) => self.insert(self.entry_at(page, at)),
            Record::Forget(name) => self.forget(&name),
            Record::Damaged(name) => {
                if let Some(entry) = self.get(&name) {
                    self.insert_damaged(entry);
                }
            }
            Record::SyncProof => {}
        }
    }

    pub(crate) fn entry_at(&self, page: Page, at: Position) -> Entry {
        Entry { page, at, key: self.segment_keys.get(&at.segment).copied() }
    }

    pub(crate) fn insert(&mut self, entry: Entry) {
        self.forget(&entry.page.name);
        self.live.entry(entry.at.segment).or_default().add(&entry);
        self.total.add(&entry);
        self.header_bytes += Layout::Plain.payload_offset(&entry.page.name);
        let name = Arc::new(entry.page.name);
        self.by_position.insert(entry.at, Arc::clone(&name));
        self.by_name.insert(name, (entry.page.content, entry.at, entry.key));
    }

    pub(crate) fn insert_damaged(&mut self, entry: Entry) {
        self.forget(&entry.page.name);
        self.damaged_segments.insert(entry.at.segment);
        self.damaged.insert(entry.page.name.clone(), entry);
    }

    fn forget(&mut self, name: &PageName) {
        self.damaged.remove(name);
        let Some(held) = self.by_name.remove(name) else { return };
        let entry = entry(name, held);
        self.by_position.remove(&entry.at);
        self.total.remove(&entry);
        self.header_bytes -= Layout::Plain.payload_offset(name);
        let live = self.live.get_mut(&entry.at.segment).expect("the segment of an intact page has live bytes");
        live.remove(&entry);
        if live.bytes == 0 {
            self.live.remove(&entry.at.segment);
        }
    }

    pub(crate) fn get(&self, name: &PageName) -> Option<Entry> {
        self.by_name.get(name).map(|held| entry(name, *held))
    }

    pub(crate) fn is_damaged(&self, name: &PageName) -> bool {
        self.damaged.contains_key(name)
    }

    pub(crate) fn knows(&self, name: &PageName) -> bool {
        self.by_name.contains_key(name) || self.is_damaged(name)
    }

    /// The intact pages after `name`, in name order.
    pub(crate) fn after(&self, name: Option<&PageName>) -> impl Iterator<Item = Entry> {
        let range = (name.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.by_name.range::<PageName, _>(range).map(|(name, held)| entry(name, *held))
    }

    /// The intact pages of a segment that start at or after `offset`, in file order.
    pub(crate) fn in_segment(&self, segment: u64, offset: u64) -> impl DoubleEndedIterator<Item = Entry> {
        let range = Position { segment, offset }..=Position { segment, offset: u64::MAX };
        self.by_position.range(range).filter_map(|(_, name)| self.get(name))
    }

    pub(crate) fn damaged(&self) -> impl Iterator<Item = &Entry> {
        self.damaged.values()
    }

    pub(crate) fn live_segments(&self) -> impl Iterator<Item = u64> {
        self.live.keys().copied()
    }

    pub(crate) fn live_bytes_in(&self, segment: u64) -> u64 {
        self.live.get(&segment).map_or(0, |live| live.bytes)
    }

    /// The size of a segment's live pages after a journal that writes `layout` has copied them.
    pub(crate) fn rewritten_bytes_in(&self, segment: u64, layout: Layout) -> u64 {
        self.live
            .get(&segment)
            .map_or(0, |live| if layout == Layout::Plain { live.bytes } else { live.encrypted_bytes })
    }

    /// By how much encrypting the plain pages would raise the live bytes.
    pub(crate) fn growth_bytes(&self) -> u64 {
        self.total.encrypted_bytes - self.total.bytes
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.total.bytes
    }

    /// A generous estimate of a checkpoint's size: an entry is shorter than its record's header.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        self.header_bytes
    }

    pub(crate) fn pages(&self) -> u64 {
        self.by_name.len() as u64
    }
}

fn entry(name: &PageName, (content, at, key): Held) -> Entry {
    Entry { page: Page { name: name.clone(), content }, at, key }
}
