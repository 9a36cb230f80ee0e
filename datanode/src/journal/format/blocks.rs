//! The *block sums* of a page: a CRC-32C for each 64 KiB, by which a range is verified without the rest of the page.
//!
//! They combine to the page's CRC, so they need no checksum or signature of their own. A plain record of more than one
//! block may have them right behind its payload, as little-endian `u32`. They lie in its padding, so no header or
//! checkpoint mentions them: a reader tries these bytes, and reads the whole page if they do not combine.

use super::record::checksum;
use crate::journal::disk::buffer::size;
use quarry_wire::{object::Checksum, page::Content};
use std::ops::Range;

/// A block stays in the processor's cache between its copy and its checksum.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;
const SUM_BYTES: usize = 4;

/// The CRCs of consecutive blocks, of which only the last may be short.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct BlockSums {
    crcs: Vec<u32>,
    bytes: usize,
}

impl BlockSums {
    pub(crate) fn of(payload: &[u8]) -> Self {
        let mut sums = Self::default();
        payload.chunks(BLOCK_BYTES).for_each(|block| sums.push(block));
        sums
    }

    /// The size of the sums behind a payload. A single block has the page's own CRC.
    pub(crate) fn stored_bytes(payload_bytes: u64) -> u64 {
        let blocks = size(payload_bytes).div_ceil(BLOCK_BYTES);
        if blocks > 1 { (blocks * SUM_BYTES) as u64 } else { 0 }
    }

    /// The most that the sums add to records of `bytes` in total.
    pub(super) const fn stored_bytes_max(bytes: u64) -> u64 {
        bytes / (BLOCK_BYTES / (2 * SUM_BYTES)) as u64
    }

    /// Returns `None` unless `stored` are the sums of a page with this `content`.
    pub(crate) fn read(stored: &[u8], content: Content) -> Option<Self> {
        let crcs = stored.as_chunks::<SUM_BYTES>().0.iter().map(|crc| u32::from_le_bytes(*crc)).collect();
        let sums = Self { crcs, bytes: size(content.payload_bytes) };
        let is_complete = sums.crcs.len() == sums.bytes.div_ceil(BLOCK_BYTES);
        (is_complete && sums.crc() == content.payload_crc).then_some(sums)
    }

    pub(super) fn write(&self, into: &mut [u8]) {
        for (place, crc) in into.as_chunks_mut().0.iter_mut().zip(&self.crcs) {
            *place = crc.to_le_bytes();
        }
    }

    pub(crate) fn push(&mut self, block: &[u8]) {
        self.crcs.push(checksum(block));
        self.bytes += block.len();
    }

    /// The CRC of all blocks together.
    pub(crate) fn crc(&self) -> u32 {
        let append =
            |sum: Checksum, (crc, start): (&u32, usize)| sum.append(*crc, (self.bytes - start).min(BLOCK_BYTES) as u64);
        self.crcs.iter().zip((0..).step_by(BLOCK_BYTES)).fold(Checksum::default(), append).0
    }

    /// Whether the blocks from offset `start` on have the sums `part`.
    pub(crate) fn contains(&self, start: usize, part: &Self) -> bool {
        self.crcs.get(start / BLOCK_BYTES..).is_some_and(|rest| rest.starts_with(&part.crcs))
    }
}

/// The whole blocks that cover `range` of a page of `page_bytes`.
pub(crate) fn blocks_around(range: &Range<usize>, page_bytes: usize) -> Range<usize> {
    range.start - range.start % BLOCK_BYTES..range.end.next_multiple_of(BLOCK_BYTES).min(page_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quarry_wire::frame::FrameKind;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn stored_sums_are_accepted_only_for_their_page(bytes in BLOCK_BYTES + 1..4 * BLOCK_BYTES, bit in 0..64_usize) {
            let payload = b"0123456".repeat(bytes)[..bytes].to_vec();
            let (payload_bytes, payload_crc) = (bytes as u64, checksum(&payload));
            let content = Content { kind: FrameKind::Value, payload_bytes, payload_crc };
            let mut stored = vec![0; size(BlockSums::stored_bytes(payload_bytes))];
            prop_assert!(stored.len() as u64 <= BlockSums::stored_bytes_max(payload_bytes));
            prop_assert_eq!(BlockSums::read(&stored, content), None);
            BlockSums::of(&payload).write(&mut stored);
            prop_assert_eq!(BlockSums::read(&stored, content), Some(BlockSums::of(&payload)));
            prop_assert_eq!(BlockSums::read(&stored[SUM_BYTES..], content), None);
            stored[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(BlockSums::read(&stored, content), None);
        }
    }
}
