//! Writes one page of an object: a bulk durable value that is filled in place, or sent from the caller's memory.
//!
//! A page occupies its slot only until it is journaled, unless it is small and the shard has memory to spare. Pages
//! therefore use a few coarse slot sizes, and objects of all lengths share a few slab pools.

use super::{
    Writer,
    frames::LENT_BYTES_MIN,
    pending::{Payload, PendingPut},
    pipeline::PutGroup,
    pool_key::SlabPoolKey,
    slab_pool::Demand,
};
use crate::{error::PutError, limits::deadline::Deadline, types::PutMode, write::put_options::Terms};
use bytes::Bytes;
use quarry_fabric::SoleSpan;
use quarry_wire::{frame::header_bytes, ids::NamespaceId, key::Key};
use std::{collections::BTreeMap, ops::Range, sync::Arc};
use tokio::time::{Instant, timeout_at};

/// Room for the header of a page.
const HEADER_ROOM: u32 = 256;
/// The payloads that the smaller slots hold.
const PAYLOAD_ROOMS: [u32; 5] = [4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20];
/// The slot of a full page, including its header. It divides an extent.
const FULL_SLOT_BYTES: u32 = 4 << 20;

/// The slot size for a page of `payload_bytes`.
pub(crate) fn slot_bytes(payload_bytes: usize) -> u32 {
    let room = PAYLOAD_ROOMS.into_iter().find(|room| payload_bytes <= *room as usize);
    room.map_or(FULL_SLOT_BYTES, |room| room + HEADER_ROOM)
}

/// The frame of a page in registered memory.
#[derive(Debug)]
pub(crate) struct PageFrame {
    key: Key,
    memory: SoleSpan,
    payload: Range<usize>,
}

impl PageFrame {
    /// The payload, which is not zeroed.
    pub(crate) fn payload_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.payload.clone()]
    }
}

/// The memory from which a page is sent.
#[derive(Debug)]
pub(crate) enum PageMemory {
    Frame(PageFrame),
    /// If the caller changes these bytes after their checksum, the holders refuse the page: each verifies its own copy.
    Lent(Key, Bytes),
}

impl Writer {
    /// Whether sending `payload` from where it is costs less than a copy.
    pub(crate) fn may_lend(&self, payload: &[u8]) -> bool {
        payload.len() >= LENT_BYTES_MIN && self.endpoints.is_cheap_source(payload)
    }

    /// Waits for room in the window for a page of `payload_bytes`.
    pub(crate) async fn reserve_page(
        &self,
        key: Key,
        payload_bytes: usize,
        deadline: Instant,
    ) -> Result<PageFrame, PutError> {
        let timed_out = |_| PutError::Deadline { last: "waiting for space in the window".to_owned() };
        let memory = timeout_at(deadline, self.window.take(slot_bytes(payload_bytes) as usize));
        let memory = memory.await.map_err(timed_out)??.into();
        let start = header_bytes(key.as_bytes().len());
        Ok(PageFrame { key, memory, payload: start..start + payload_bytes })
    }

    /// Makes one attempt to create the page, whose payload has the checksum `crc`. Zero `copies` selects the namespace's
    /// number. Waiting behind pages that advance moves `deadline`.
    pub(crate) async fn put_page(
        &self,
        namespace: NamespaceId,
        copies: u8,
        memory: PageMemory,
        crc: u32,
        deadline: &Deadline,
    ) -> Result<(), PutError> {
        let (key, bytes, payload, placed) = match memory {
            PageMemory::Frame(frame) => (frame.key, frame.payload.len(), Payload::Placed, Some(frame.memory.into())),
            PageMemory::Lent(key, payload) => (key, payload.len(), Payload::Lent(payload.into()), None),
        };
        self.endpoints.ready(deadline.at()).await?;
        let pool = self.pools.get(self.page_pool(namespace, copies, &key, bytes));
        let admitted =
            pool.throttle.admit_patiently(pool.key.slot_size as usize, || pool.progress().last(), deadline).await;

        let began = Instant::now();
        let mut demand = Demand::new(&pool, 1);
        let reservation = pool.reserve(&self.pools, &mut demand, deadline).await;
        self.session.counters.awaiting_slab.add(began.elapsed());
        let reservation = reservation?;
        let slab = Arc::clone(&reservation.slab);

        let page = PendingPut::new(self.versions.next(), 0, key, payload, bytes as u64, PutMode::Create);
        let page = PendingPut { crc: Some(crc), ..page };
        let result = Box::pin(self.pipeline(&pool, deadline).run_page(reservation, page, placed)).await;

        // The wait for the slot counts, so that each of many writers has only one page in the shard's queue.
        admitted.record(began.elapsed());
        if result.is_err() && slab.awaited_at().is_some() {
            // Waiting for a holder must not take the time for turning to others.
            deadline.record_setback();
        }
        result
    }

    /// Creates small pages with one write per slab and copy. Returns for each whether it was created.
    pub(crate) async fn put_pages(
        self: &Arc<Self>,
        namespace: NamespaceId,
        copies: u8,
        pages: Vec<(Key, Bytes)>,
        deadline: Instant,
    ) -> Vec<bool> {
        let mut created = vec![false; pages.len()];
        if self.endpoints.ready(deadline).await.is_err() {
            return created;
        }
        let mut by_pool: BTreeMap<SlabPoolKey, Vec<PendingPut>> = BTreeMap::new();
        for (index, (key, bytes)) in pages.into_iter().enumerate() {
            let pool = self.page_pool(namespace, copies, &key, bytes.len());
            let length = bytes.len() as u64;
            let page = PendingPut::new(
                self.versions.next(),
                index,
                key,
                Payload::Given(bytes.into()),
                length,
                PutMode::Create,
            );
            by_pool.entry(pool).or_default().push(page);
        }
        let groups = by_pool
            .into_iter()
            .map(|(pool, values)| PutGroup { pool: self.pools.get(pool), values, placed: None })
            .collect();
        for (index, result) in self.run_groups(groups, Deadline::fixed(deadline)).await {
            created[index] = result.is_ok();
        }
        created
    }

    fn page_pool(&self, namespace: NamespaceId, copies: u8, key: &Key, payload_bytes: usize) -> SlabPoolKey {
        let shards = self.session.control.shards();
        let terms = Terms { copies, hold_ms: 0, bulk: true, pages: true };
        SlabPoolKey {
            namespace,
            shard: key.shard(namespace, shards),
            slot_size: slot_bytes(payload_bytes),
            terms,
            shards,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{
        limits::FRAME_ALIGN,
        object::{ObjectKey, PAGE_PAYLOAD_BYTES},
        version::Version,
    };
    use std::collections::BTreeSet;

    #[test]
    fn pages_of_all_lengths_fit_six_slot_sizes() {
        let key = ObjectKey::new("a").unwrap().page(Version::default(), 0).to_key();
        let mut sizes = BTreeSet::new();
        for payload in (1..22).flat_map(|bits| [1 << bits, (1 << bits) + 1]).chain([PAGE_PAYLOAD_BYTES]) {
            let payload = usize::try_from(payload).unwrap();
            let slot = slot_bytes(payload) as usize;
            assert!(header_bytes(key.as_bytes().len()) + payload <= slot && slot.is_multiple_of(FRAME_ALIGN));
            assert!(slot <= 4 * payload.max(4096) + 256, "{payload} bytes take a slot of {slot}");
            sizes.insert(slot);
        }
        assert_eq!(sizes.len(), 6);
    }
}
