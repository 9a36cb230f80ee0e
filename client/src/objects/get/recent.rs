//! Adds up the checksum of an origin's object over all reads through one handle of its namespace.
//!
//! An object of 0.5.0 has no page checksums until a data node has scanned it. S3 tools fetch a large object in ranges,
//! and resume a failed get with a range. The gateway opens the object for each of them, so no single reader sees all pages.

use super::tally::Tally;
use crate::objects::types::ObjectStat;
use parking_lot::Mutex;
use quarry_wire::{
    object::{Checksum, ObjectKey, PageMap},
    version::Version,
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

const OBJECTS_MAX: usize = 1024;

/// The objects that were opened last, the latest first.
#[derive(Debug, Default)]
pub(crate) struct RecentReads(Mutex<VecDeque<(Identity, Arc<Mutex<SeenPages>>)>>);

#[derive(PartialEq, Eq, Debug)]
struct Identity {
    version: Version,
    key: ObjectKey,
    etag: String,
}

impl RecentReads {
    /// Returns the CRCs that all readers of this object share. `None` if the journals have the object or it has one
    /// page, since each read then verifies itself. `None` also without a version, since the object then has no
    /// checksum.
    pub(super) fn of(&self, stat: &ObjectStat, layout: &PageMap) -> Option<Arc<Mutex<SeenPages>>> {
        if stat.cached || layout.pages() <= 1 {
            return None;
        }
        let identity = Identity { version: stat.version?, key: stat.key.clone(), etag: stat.etag.clone()? };
        let mut recent = self.0.lock();
        let index = recent.iter().position(|(known, _)| *known == identity);
        let pages = if let Some(index) = index
            && let Some((_, pages)) = recent.remove(index)
        {
            pages
        } else {
            Arc::default()
        };
        recent.truncate(OBJECTS_MAX - 1);
        recent.push_front((identity, Arc::clone(&pages)));
        Some(pages)
    }
}

/// The CRC of each page at its latest read, because a file may be damaged or mended between two downloads.
#[derive(Debug, Default)]
pub(super) struct SeenPages {
    crcs: BTreeMap<u32, u32>,
    tally: Tally,
}

impl SeenPages {
    /// Adds a page. Returns the object's checksum once all pages are known.
    pub(super) fn add(&mut self, layout: &PageMap, number: u32, crc: u32) -> Option<Checksum> {
        if self.crcs.insert(number, crc).is_some_and(|earlier| earlier != crc) {
            self.tally = Tally::default();
            for (number, crc) in &self.crcs {
                self.tally.add(layout, *number, *crc);
            }
        }
        self.tally.add(layout, number, crc)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::object::{Layout, PAGE_PAYLOAD_BYTES};

    #[test]
    fn the_latest_read_of_a_page_counts() {
        let layout = Layout::new(PAGE_PAYLOAD_BYTES + 1).unwrap().into();
        let mut pages = SeenPages::default();
        assert_eq!(pages.add(&layout, 1, 7), None);
        let [good, damaged, mended] = [1, 2, 1].map(|crc| pages.add(&layout, 0, crc).unwrap());
        assert_ne!(damaged, good);
        assert_eq!(mended, good);
    }
}
