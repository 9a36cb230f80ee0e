//! The memory of the staging area: brings pages in, and verifies the blocks of a range.

use super::table::{BufferTable, Placed, Ticket};
use crate::{
    entropy,
    journal::{BLOCK_BYTES, BlockSums, PlainPage, blocks_around},
};
use crc_fast::{CrcAlgorithm, Digest};
use parking_lot::Mutex;
use quarry_fabric::Memory;
use quarry_wire::{
    ids::{Generation, NamespaceId},
    object::ObjectKey,
    page::PageName,
};
use std::{ops::Range, sync::Arc};
use tokio::time::Instant;

const INSIDE: &str = "a buffer lies inside the area";
/// How far behind the start of its buffer a copied page lies. TCP puts a message's payload behind a short header in a page
/// of the socket, and AMD's Zen 3 copies three times more slowly if the target's offset is just above the source's.
const LEAD_BYTES: usize = 2048;

/// Names bytes that never change: a page, or some blocks of one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PageKey {
    Journal { name: PageName, bytes: u64, crc: u32 },
    Blocks { name: PageName, page_crc: u32, offset: u64, bytes: u64 },
    Origin { scope: (Generation, NamespaceId), key: ObjectKey, etag: String, offset: u64, bytes: u64 },
}

/// A buffer with a new ticket.
#[derive(Clone)]
pub(super) struct Held {
    pub(super) ticket: Ticket,
    pub(super) issued: Instant,
    pub(super) placed: Placed,
}

pub(super) struct Area {
    pub(super) memory: Arc<Memory>,
    /// Never locked during a copy.
    pub(super) table: Mutex<BufferTable<PageKey>>,
}

impl Area {
    pub(super) fn new(memory: Arc<Memory>) -> Self {
        Self { table: Mutex::new(BufferTable::new(memory.len())), memory }
    }

    /// Issues a ticket if the area has the page.
    pub(super) fn hold(&self, key: &PageKey) -> Option<Held> {
        issue(&mut self.table.lock(), key)
    }

    /// Copies a verified page into the area and issues a ticket, if there is room. Blocks.
    pub(super) fn insert(&self, key: &PageKey, page: &[u8], crc: u32) -> Option<Held> {
        let start = self.table.lock().reserve(Instant::now(), LEAD_BYTES + page.len())? + LEAD_BYTES;
        self.memory.copy_in(start, page).expect(INSIDE);
        let mut table = self.table.lock();
        table.publish(key.clone(), Placed::new(start, crc));
        issue(&mut table, key)
    }

    /// Reads a page of `bytes` from the disk into the area, unverified. Blocks.
    ///
    /// Such reads take at most half of the area, so that a slow disk leaves room for the pages that are ready.
    pub(super) fn load(&self, key: &PageKey, page: &PlainPage<'_>, bytes: usize, crc: u32) -> Option<()> {
        let buffer_bytes = page.lead_bytes() + bytes;
        let offset = {
            let mut table = self.table.lock();
            if 2 * (table.filling_bytes() + buffer_bytes) > self.memory.len() {
                return None;
            }
            table.reserve(Instant::now(), buffer_bytes)?
        };
        let start = offset + page.lead_bytes();
        if !page.read_unverified(&self.memory, start) {
            self.table.lock().abandon(offset);
            return None;
        }
        self.table.lock().publish(key.clone(), Placed::new(start, crc));
        Some(())
    }

    /// Verifies the blocks around `range` of a page of `bytes`. Returns the CRC of the range, and its bytes if
    /// `is_copied`. The first range of a page verifies all of it, to learn its block sums. Blocks.
    ///
    /// One pass feeds both checksums, so the node never vouches for a range that was damaged in the area.
    pub(super) fn verify_range(
        &self,
        placed: &Placed,
        bytes: usize,
        range: &Range<usize>,
        is_copied: bool,
    ) -> Option<(u32, Vec<u8>)> {
        let known = placed.sums.get();
        let blocks = if known.is_some() { blocks_around(range, bytes) } else { 0..bytes };
        let mut found = BlockSums::default();
        let mut of_range = Digest::new(CrcAlgorithm::Crc32Iscsi);
        let mut buffer = vec![0; BLOCK_BYTES];
        let mut copy = Vec::new();
        for start in blocks.clone().step_by(BLOCK_BYTES) {
            let end = bytes.min(start + BLOCK_BYTES);
            let block = &mut buffer[..end - start];
            self.memory.copy_out(placed.start + start, block).expect(INSIDE);
            found.push(block);
            let wanted = &block[range.start.clamp(start, end) - start..range.end.clamp(start, end) - start];
            of_range.update(wanted);
            if is_copied {
                copy.extend_from_slice(wanted);
            }
        }
        match known {
            Some(known) if known.contains(blocks.start, &found) => {}
            None if found.crc() == placed.crc => _ = placed.sums.set(found),
            _ => return None,
        }
        Some((u32::try_from(of_range.finalize()).expect("a CRC-32 has 32 bits"), copy))
    }
}

fn issue(table: &mut BufferTable<PageKey>, key: &PageKey) -> Option<Held> {
    let ticket = Ticket(entropy::key());
    let issued = Instant::now();
    Some(Held { ticket, issued, placed: table.issue(issued, key, ticket)? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::checksum;

    #[test]
    fn a_range_is_vouched_for_only_while_its_blocks_are_intact() {
        let area = Area::new(Memory::allocate(1 << 20).unwrap());
        let page: Vec<u8> = (0..=250).cycle().take(2 * BLOCK_BYTES + 9).collect();
        let (scope, key) = ((Generation(1), NamespaceId(1)), ObjectKey::new("key").unwrap());
        let key = PageKey::Origin { scope, key, etag: String::new(), offset: 0, bytes: page.len() as u64 };
        let insert = || area.insert(&key, &page, checksum(&page)).unwrap().placed;
        let is_vouched = |placed, range| area.verify_range(placed, page.len(), &range, true).is_some();
        let placed = insert();
        for range in [0..1, BLOCK_BYTES - 1..2 * BLOCK_BYTES + 1, page.len() - 1..page.len()] {
            let expected = (checksum(&page[range.clone()]), page[range.clone()].to_vec());
            assert_eq!(area.verify_range(&placed, page.len(), &range, true), Some(expected));
        }
        area.memory.copy_in(placed.start + 5, &[0]).unwrap();
        assert_eq!([9..10, BLOCK_BYTES..BLOCK_BYTES + 1].map(|range| is_vouched(&placed, range)), [false, true]);

        let placed = insert();
        area.memory.copy_in(placed.start + 5, &[0]).unwrap();
        assert!(!is_vouched(&placed, BLOCK_BYTES..BLOCK_BYTES + 1), "sums come only from an intact page");
    }
}
