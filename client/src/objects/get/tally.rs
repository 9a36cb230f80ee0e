//! Adds up the checksum of an object from pages that are read in any order.
//!
//! `PageReader` compares the sum with the stored checksum once all pages are known.

use quarry_wire::object::{Checksum, PageMap};
use std::collections::BTreeMap;

/// The CRCs of the pages read so far. Only the first read of a page counts.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// The checksum of the pages before `next`.
    prefix: Checksum,
    next: u32,
    later: BTreeMap<u32, u32>,
}

impl Tally {
    /// Adds a page. Returns the object's checksum once all pages are known.
    pub(crate) fn add(&mut self, layout: &PageMap, number: u32, crc: u32) -> Option<Checksum> {
        if number >= self.next {
            self.later.entry(number).or_insert(crc);
        }
        while let Some(crc) = self.later.remove(&self.next) {
            let page = layout.page(self.next);
            self.prefix = self.prefix.append(crc, page.end - page.start);
            self.next += 1;
        }
        (self.next == layout.pages()).then_some(self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::object::{Layout, PAGE_PAYLOAD_BYTES};

    #[test]
    fn the_checksum_is_known_from_the_last_missing_page_on() {
        let layout = Layout::new(2 * PAGE_PAYLOAD_BYTES + 5).unwrap();
        let bytes: Vec<u8> = (0..=250).cycle().take(usize::try_from(layout.length()).unwrap()).collect();
        let pages: Vec<&[u8]> = bytes.chunks(usize::try_from(PAGE_PAYLOAD_BYTES).unwrap()).collect();
        let (mut tally, whole) = (Tally::default(), Some(Checksum(crc32c::crc32c(&bytes))));
        let found =
            [2, 0, 2, 0, 1, 0].map(|number| tally.add(&layout.into(), number, crc32c::crc32c(pages[number as usize])));
        assert_eq!(found, [None, None, None, None, whole, whole]);
    }
}
