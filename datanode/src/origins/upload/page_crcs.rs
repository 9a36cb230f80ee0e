//! Computes the CRCs of an origin's pages from bytes that come in other pieces, as those of a multipart object do.

use crate::journal;
use quarry_wire::object::{Checksum, PAGE_PAYLOAD_BYTES};

/// The CRCs of a part's pages so far.
#[derive(Default)]
pub(super) struct PageCrcs {
    crcs: Vec<u32>,
    bytes: u64,
}

impl PageCrcs {
    pub(super) fn add(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let filled = self.bytes % PAGE_PAYLOAD_BYTES;
            let room = usize::try_from(PAGE_PAYLOAD_BYTES - filled).expect("a page fits in memory");
            let (piece, rest) = bytes.split_at(room.min(bytes.len()));
            let before = if filled == 0 { 0 } else { self.crcs.pop().expect("a page has begun") };
            self.crcs.push(Checksum(before).append(journal::checksum(piece), piece.len() as u64).0);
            self.bytes += piece.len() as u64;
            bytes = rest;
        }
    }

    /// `None` unless all `bytes` of the part were added.
    pub(super) fn finish(self, bytes: u64) -> Option<Vec<u32>> {
        (self.bytes == bytes).then_some(self.crcs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_any_size_give_the_crcs_of_the_pages() {
        let page = usize::try_from(PAGE_PAYLOAD_BYTES).unwrap();
        let bytes = b"eleven byte".repeat(2 * page / 11 + 9);
        for size in [1 << 20, page, page + 1, bytes.len()] {
            let mut crcs = PageCrcs::default();
            bytes.chunks(size).for_each(|piece| crcs.add(piece));
            assert_eq!(crcs.finish(bytes.len() as u64), Some(bytes.chunks(page).map(journal::checksum).collect()));
        }
    }
}
