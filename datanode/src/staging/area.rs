//! The memory of the staging area: copies pages in, and verifies them again for ranges.

use super::table::{BufferTable, Placed, Ticket};
use crate::entropy;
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

/// A piece stays in the processor's cache between its copy and its checksums.
const PIECE_BYTES: usize = 64 << 10;
const INSIDE: &str = "a buffer lies inside the area";

/// Names the bytes of a page, which never change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PageKey {
    Journal { name: PageName, bytes: u64, crc: u32 },
    Origin { scope: (Generation, NamespaceId), key: ObjectKey, etag: String, offset: u64, bytes: u64 },
}

/// A buffer with a new ticket.
#[derive(Clone, Copy)]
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
        let offset = self.table.lock().reserve(Instant::now(), page.len())?;
        self.memory.copy_in(offset, page).expect(INSIDE);
        let mut table = self.table.lock();
        table.publish(key.clone(), Placed { offset, crc });
        issue(&mut table, key)
    }

    /// Verifies a page of `bytes`, and returns the CRC of `range`, and its bytes if `is_copied`. Blocks.
    ///
    /// One pass feeds both checksums, so the node never vouches for a range that was damaged in the area.
    pub(super) fn verify_range(
        &self,
        placed: Placed,
        bytes: usize,
        range: &Range<usize>,
        is_copied: bool,
    ) -> Option<(u32, Vec<u8>)> {
        let [mut of_page, mut of_range] = [(); 2].map(|()| Digest::new(CrcAlgorithm::Crc32Iscsi));
        let mut buffer = vec![0; PIECE_BYTES];
        let mut copy = Vec::new();
        for start in (0..bytes).step_by(PIECE_BYTES) {
            let end = bytes.min(start + PIECE_BYTES);
            let piece = &mut buffer[..end - start];
            self.memory.copy_out(placed.offset + start, piece).expect(INSIDE);
            of_page.update(piece);
            let wanted = &piece[range.start.clamp(start, end) - start..range.end.clamp(start, end) - start];
            of_range.update(wanted);
            if is_copied {
                copy.extend_from_slice(wanted);
            }
        }
        let crc = u32::try_from(of_range.finalize()).expect("a CRC-32 has 32 bits");
        (of_page.finalize() == u64::from(placed.crc)).then_some((crc, copy))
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
    fn a_range_is_vouched_for_only_while_its_whole_page_is_intact() {
        let area = Area::new(Memory::allocate(1 << 20).unwrap());
        let page: Vec<u8> = (0..=250).cycle().take(2 * PIECE_BYTES + 9).collect();
        let (scope, key) = ((Generation(1), NamespaceId(1)), ObjectKey::new("key").unwrap());
        let key = PageKey::Origin { scope, key, etag: String::new(), offset: 0, bytes: page.len() as u64 };
        let placed = area.insert(&key, &page, checksum(&page)).unwrap().placed;
        for range in [0..1, PIECE_BYTES - 1..2 * PIECE_BYTES + 1, page.len() - 1..page.len()] {
            let expected = (checksum(&page[range.clone()]), page[range.clone()].to_vec());
            assert_eq!(area.verify_range(placed, page.len(), &range, true), Some(expected));
        }
        area.memory.copy_in(placed.offset + 5, &[0]).unwrap();
        assert_eq!(area.verify_range(placed, page.len(), &(5..6), true), None);
    }
}
