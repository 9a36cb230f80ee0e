//! Decides which page lies where in the staging area, and when a buffer may be reused. No I/O and no clock.
//!
//! A buffer is *held* while it is being filled or has a ticket. Other buffers are a cache: allocation moves through the
//! area as through a ring, and replaces them in the order of their age. Keeps *Leases hold*.

use crate::journal::BlockSums;
use quarry_wire::limits::QUARANTINE;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::Instant;

/// How long a reader may use a ticket.
pub(crate) const TICKET_DURATION: Duration = Duration::from_secs(5);
/// Bounds the memory that readers take by never releasing.
pub(crate) const TICKETS_MAX: usize = 1 << 16;
const ALIGN_BYTES: usize = 4096;

/// One reader's hold on a buffer. The caller draws it at random, so that no release can name another reader's ticket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Ticket(pub(crate) u64);

/// A page in the area.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Placed {
    /// The offset of its first byte, which is less than [`ALIGN_BYTES`] behind that of its buffer.
    pub(crate) start: usize,
    pub(crate) crc: u32,
    /// Set once the page was verified in the area.
    pub(crate) sums: Arc<OnceLock<BlockSums>>,
}

impl Placed {
    pub(crate) fn new(start: usize, crc: u32) -> Self {
        Self { start, crc, sums: Arc::default() }
    }

    const fn offset(&self) -> usize {
        self.start - self.start % ALIGN_BYTES
    }
}

/// The buffers of the area, for pages that are named by `K`.
pub(crate) struct BufferTable<K> {
    capacity: usize,
    /// Where the next allocation begins to search.
    hand: usize,
    /// The size of the buffers that are reserved and not yet published.
    filling_bytes: usize,
    /// By offset. They do not overlap.
    buffers: BTreeMap<usize, Buffer<K>>,
    pages: BTreeMap<K, Placed>,
    /// The offset of each ticket's buffer, and the end of its quarantine.
    tickets: BTreeMap<Ticket, (usize, Instant)>,
    /// The same tickets, in the order in which they expire.
    tickets_by_end: BTreeSet<(Instant, Ticket)>,
}

struct Buffer<K> {
    end: usize,
    /// `None` until it is published, and once it is discarded.
    page: Option<K>,
    /// Its tickets, and one more until it is published.
    holds: usize,
}

impl<K: Ord + Clone> BufferTable<K> {
    pub(crate) const fn new(capacity: usize) -> Self {
        Self {
            capacity,
            hand: 0,
            filling_bytes: 0,
            buffers: BTreeMap::new(),
            pages: BTreeMap::new(),
            tickets: BTreeMap::new(),
            tickets_by_end: BTreeSet::new(),
        }
    }

    /// Allocates a buffer, which the caller must fill and [publish](Self::publish), or [abandon](Self::abandon). `None`
    /// if held buffers leave no room.
    pub(crate) fn reserve(&mut self, now: Instant, bytes: usize) -> Option<usize> {
        self.expire(now);
        let bytes = bytes.max(1).next_multiple_of(ALIGN_BYTES);
        let start = self.find_room(self.hand, bytes).or_else(|| self.find_room(0, bytes))?;
        let end = start + bytes;
        let replaced: Vec<usize> = self.overlapping(start, end).map(|(offset, _)| *offset).collect();
        for offset in replaced {
            if let Some(page) = self.buffers.remove(&offset).and_then(|buffer| buffer.page) {
                self.pages.remove(&page);
            }
        }
        self.buffers.insert(start, Buffer { end, page: None, holds: 1 });
        self.hand = end;
        self.filling_bytes += bytes;
        Some(start)
    }

    /// Offers a reserved buffer, which now contains `page`, to readers.
    pub(crate) fn publish(&mut self, page: K, placed: Placed) {
        self.discard(&page);
        self.abandon(placed.offset());
        self.buffer(placed.offset()).page = Some(page.clone());
        self.pages.insert(page, placed);
    }

    /// Ends the reservation of the buffer at `offset`.
    pub(crate) fn abandon(&mut self, offset: usize) {
        let buffer = self.buffer(offset);
        buffer.holds -= 1;
        self.filling_bytes -= buffer.end - offset;
    }

    pub(crate) const fn filling_bytes(&self) -> usize {
        self.filling_bytes
    }

    pub(crate) fn contains(&self, page: &K) -> bool {
        self.pages.contains_key(page)
    }

    /// Holds the buffer of `page` until `ticket` is released, or else for its duration and a quarantine.
    pub(crate) fn issue(&mut self, now: Instant, page: &K, ticket: Ticket) -> Option<Placed> {
        self.expire(now);
        let placed = self.pages.get(page)?.clone();
        if self.tickets.len() >= TICKETS_MAX || self.tickets.contains_key(&ticket) {
            return None;
        }
        let end = now + TICKET_DURATION + QUARANTINE;
        self.buffer(placed.offset()).holds += 1;
        self.tickets.insert(ticket, (placed.offset(), end));
        self.tickets_by_end.insert((end, ticket));
        Some(placed)
    }

    /// Ends a ticket. Idempotent.
    pub(crate) fn release(&mut self, ticket: Ticket) {
        if let Some((offset, end)) = self.tickets.remove(&ticket) {
            self.tickets_by_end.remove(&(end, ticket));
            self.buffer(offset).holds -= 1;
        }
    }

    /// Issues no more tickets for the buffer of `page`. Earlier ones still hold it.
    pub(crate) fn discard(&mut self, page: &K) {
        if let Some(placed) = self.pages.remove(page) {
            self.buffer(placed.offset()).page = None;
        }
    }

    fn expire(&mut self, now: Instant) {
        while let Some(&(_, ticket)) = self.tickets_by_end.first().filter(|(end, _)| *end <= now) {
            self.release(ticket);
        }
    }

    /// The first offset from `start` on at which `bytes` overlap no held buffer.
    fn find_room(&self, mut start: usize, bytes: usize) -> Option<usize> {
        while start + bytes <= self.capacity {
            match self.overlapping(start, start + bytes).find(|(_, buffer)| buffer.holds > 0) {
                Some((_, held)) => start = held.end,
                None => return Some(start),
            }
        }
        None
    }

    /// The buffers that overlap `start..end`, last first.
    fn overlapping(&self, start: usize, end: usize) -> impl Iterator<Item = (&usize, &Buffer<K>)> {
        self.buffers.range(..end).rev().take_while(move |(_, buffer)| buffer.end > start)
    }

    fn buffer(&mut self, offset: usize) -> &mut Buffer<K> {
        self.buffers.get_mut(&offset).expect("a buffer stays while it is held or has a page")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const UNIT: usize = ALIGN_BYTES;

    fn put(table: &mut BufferTable<u8>, now: Instant, page: u8, units: usize) -> Option<usize> {
        let offset = table.reserve(now, units * UNIT)?;
        table.publish(page, Placed::new(offset + 9, 0));
        Some(offset / UNIT)
    }

    #[test]
    fn a_shared_buffer_is_reused_only_when_each_of_its_tickets_is_released() {
        let (mut table, now) = (BufferTable::new(UNIT), Instant::now());
        put(&mut table, now, 1, 1).unwrap();
        assert_eq!(table.issue(now, &1, Ticket(7)), table.issue(now, &1, Ticket(8)));
        for ticket in [7, 7, 9] {
            table.release(Ticket(ticket));
            assert_eq!(put(&mut table, now, 2, 1), None);
        }
        table.release(Ticket(8));
        assert_eq!(put(&mut table, now, 2, 1), Some(0));
        assert_eq!(table.issue(now, &1, Ticket(10)), None);
    }

    #[test]
    fn an_unreleased_ticket_holds_its_buffer_for_the_duration_and_a_quarantine() {
        let (mut table, now) = (BufferTable::new(UNIT), Instant::now());
        put(&mut table, now, 1, 1).unwrap();
        table.issue(now, &1, Ticket(7)).unwrap();
        table.discard(&1);
        let end = now + TICKET_DURATION + QUARANTINE;
        assert_eq!(put(&mut table, end - Duration::from_millis(1), 2, 1), None);
        assert_eq!(put(&mut table, end, 2, 1), Some(0));
    }

    #[test]
    fn the_oldest_pages_make_room_and_held_ones_are_skipped() {
        let (mut table, now) = (BufferTable::new(4 * UNIT), Instant::now());
        assert_eq!([0, 1, 2, 3].map(|page| put(&mut table, now, page, 1)), [0, 1, 2, 3].map(Some));
        table.issue(now, &0, Ticket(7)).unwrap();
        assert_eq!(put(&mut table, now, 4, 2), Some(1));
        assert_eq!(table.pages.keys().copied().collect::<Vec<_>>(), [0, 3, 4]);
        assert_eq!(put(&mut table, now, 5, 4), None);
    }

    #[test]
    fn a_buffer_that_is_being_filled_never_expires() {
        let (mut table, now) = (BufferTable::<u8>::new(UNIT), Instant::now());
        assert_eq!(table.reserve(now, 1), Some(0));
        assert_eq!(table.reserve(now + 100 * TICKET_DURATION, 1), None);
        assert_eq!(table.filling_bytes(), UNIT);
        table.abandon(0);
        assert_eq!((table.filling_bytes(), table.reserve(now, 1)), (0, Some(0)));
    }

    proptest! {
        #[test]
        fn a_ticket_always_covers_the_bytes_of_its_page(steps in proptest::collection::vec((0..5, 0..6_u8), 0..200)) {
            let (mut table, mut now) = (BufferTable::new(8 * UNIT), Instant::now());
            let units = |page: u8| usize::from(page % 3 + 1);
            let mut area = [None; 8];
            let mut live: Vec<(Ticket, u8, usize, Instant)> = Vec::new();
            for (number, (step, page)) in (0..).zip(steps) {
                match step {
                    0 => {
                        if let Some(at) = put(&mut table, now, page, units(page)) {
                            area[at..at + units(page)].fill(Some(page));
                        }
                    }
                    1 => {
                        let placed = table.issue(now, &page, Ticket(number));
                        live.extend(placed.map(|it| (Ticket(number), page, it.start / UNIT, now)));
                    }
                    2 if !live.is_empty() => table.release(live.remove(usize::from(page) % live.len()).0),
                    3 => table.discard(&page),
                    _ => now += Duration::from_secs(1),
                }
                live.retain(|(.., issued)| now < *issued + TICKET_DURATION + QUARANTINE);
                for &(_, page, at, _) in &live {
                    prop_assert!(area[at..at + units(page)].iter().all(|it| *it == Some(page)));
                }
            }
        }
    }
}
