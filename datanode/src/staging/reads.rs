//! Chooses how the read of a page is answered: with a ticket for a buffer of the staging area, which the client then
//! reads by RDMA, or with a stream of the bytes. The readers of the journal and of origins call it.

use super::{
    PageKey,
    area::{Area, Held},
    headroom::TimedRead,
    metrics::{self, Lookup},
    readers::Claim,
    table::{TICKET_DURATION, TICKETS_MAX, Ticket},
    turns::{Progress, Turn, Turns},
};
use crate::{
    calls::refusals,
    journal::{self, Journal, blocks_around},
    memory::{claims::RailId, readers::StagingAccess, store::Store},
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_fabric::{Activity, Memory};
use quarry_proto::{refusal::Refusal, v1};
use quarry_sharing::Host;
use quarry_wire::{
    ids::NamespaceId,
    limits::{SLOW_HOSTS_MAX, STREAMED_BYTES_MAX},
    page::Page,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU64,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard},
    task::spawn_blocking,
    time::{Instant, timeout_at},
};

/// How long pages are streamed after the area could not be registered.
const REGISTER_PAUSE: Duration = Duration::from_secs(10);
/// Copying or verifying this much takes less time than the switch to a blocking thread and back.
const INLINE_BYTES_MAX: usize = 512 << 10;

/// Answers reads of pages, from the area where it can.
pub(crate) struct Staging {
    /// `None` if the node has no area.
    area: Option<Arc<Area>>,
    store: Arc<Store>,
    /// When the last registration failed. Locked during a registration.
    registration: Arc<AsyncMutex<Option<Instant>>>,
    /// One lock for each page that a request is bringing into the area, so that the page is read only once.
    page_locks: Mutex<BTreeMap<PageKey, Weak<AsyncMutex<()>>>>,
    journal_turns: Arc<Turns>,
    /// These are separate, so that a slow journal delays no page of an origin.
    origin_turns: Arc<Turns>,
}

/// How one request is answered.
#[derive(Clone)]
pub(crate) struct ReadPlan {
    key: PageKey,
    page_bytes: usize,
    range: Option<Range<usize>>,
    /// How many of the wanted bytes the reader has already.
    known_bytes: usize,
    received: Instant,
    /// Set if the read goes through the area.
    area: Option<Arc<Area>>,
    /// Set if the reader gets a ticket.
    access: Option<StagingAccess>,
    /// Set if the read needs a turn.
    claim: Option<Claim>,
}

/// The answer to a read.
pub(crate) struct Delivery {
    pub(crate) page_crc: u32,
    /// Set if only a range was requested.
    pub(crate) range_crc: Option<u32>,
    /// The bytes to stream. Empty if they are staged.
    pub(crate) bytes: Bytes,
    /// How many wanted bytes precede them.
    pub(crate) skipped: u64,
    pub(crate) staged: Option<v1::StagedPage>,
}

impl Staging {
    pub(crate) fn new(memory: Option<Arc<Memory>>, store: Arc<Store>) -> Self {
        metrics::register();
        let area = memory.map(|memory| Arc::new(Area::new(memory)));
        Self {
            area,
            store,
            registration: Arc::default(),
            page_locks: Mutex::default(),
            journal_turns: Arc::default(),
            origin_turns: Arc::default(),
        }
    }

    pub(crate) fn release(&self, tickets: &[u64]) {
        for ticket in tickets.iter().take(TICKETS_MAX) {
            self.release_one(Ticket(*ticket), Progress::Complete);
        }
    }

    /// Releases the tickets that a request carries. If it continues a read, the last one is that read's own.
    pub(crate) fn release_carried(&self, options: &v1::ReadOptions) {
        match options.released.split_last() {
            Some((own, others)) if options.received > 0 => {
                self.release_one(Ticket(*own), Progress::Partial { known_bytes: options.received });
                self.release(others);
            }
            _ => self.release(&options.released),
        }
    }

    fn release_one(&self, ticket: Ticket, progress: Progress) {
        if let Some(area) = &self.area {
            area.table.lock().release(ticket);
        }
        self.journal_turns.release(ticket, progress);
        self.origin_turns.release(ticket, progress);
    }

    /// Makes the readers of pages leave room for reads like this one.
    pub(crate) fn record_timed_read(
        &self,
        &v1::ReportReadRequest { bytes, took_ms, budget_ms }: &v1::ReportReadRequest,
    ) {
        let [took, budget] = [took_ms, budget_ms].map(|ms| Duration::from_millis(ms.into()));
        for turns in [&self.journal_turns, &self.origin_turns] {
            turns.readers.lock().record_timed_read(Instant::now(), TimedRead { bytes, took, budget });
        }
    }

    /// Whether reads with a deadline leave room for only a few readers of pages.
    pub(crate) fn is_yielding(&self) -> bool {
        self.journal_turns.readers.lock().is_yielding(Instant::now())
    }

    fn is_contended(&self) -> bool {
        [&self.journal_turns, &self.origin_turns].iter().any(|turns| turns.readers.lock().is_contended(Instant::now()))
    }

    /// The addresses of clients that read far more slowly than others.
    pub(crate) fn slow_hosts(&self) -> Vec<String> {
        let mut hosts = BTreeSet::new();
        for turns in [&self.journal_turns, &self.origin_turns] {
            hosts.extend(turns.readers.lock().slow_hosts(Instant::now()));
        }
        hosts.iter().take(SLOW_HOSTS_MAX).map(ToString::to_string).collect()
    }

    /// Checks a request from `host` for the page `key` of `namespace`, and chooses how to answer it.
    pub(crate) async fn plan(
        &self,
        (namespace, host): (NamespaceId, Host),
        key: PageKey,
        options: &v1::ReadOptions,
        deadline: Instant,
    ) -> Result<ReadPlan, Refusal> {
        let received = Instant::now();
        let (PageKey::Journal { bytes: page_bytes, .. }
        | PageKey::Blocks { bytes: page_bytes, .. }
        | PageKey::Origin { bytes: page_bytes, .. }) = key;
        let range = requested_range(options, page_bytes)?;
        let wanted_bytes = range.as_ref().map_or(page_bytes, |range| range.len() as u64);
        if options.received > wanted_bytes {
            return Err(Refusal::malformed("received", format_args!("at most {wanted_bytes}"), options.received));
        }

        let is_small = wanted_bytes <= STREAMED_BYTES_MAX;
        let access = match &self.area {
            // A card may take long to register, and the stream needs time too.
            Some(area) if options.by_rdma && !is_small => {
                let until = received + deadline.saturating_duration_since(received) / 2;
                // A link is divided among connections, so a client gets further ones only while no other read needs it.
                let stripe = if self.is_contended() { 0 } else { options.stripe as usize };
                let rail = self.store.rails().choose(&[options.rail]);
                timeout_at(until, self.access(&area.memory, rail, stripe)).await.ok().flatten()
            }
            _ => None,
        };
        if let Some(area) = &self.area
            && matches!(key, PageKey::Journal { .. })
            && !options.by_rdma
            && range.is_none()
        {
            // A client asks for a stream if the staged page has failed its check. The stream verifies the disk's copy.
            area.table.lock().discard(&key);
        }
        // A small range is streamed, but its blocks are cached for the next range.
        let uses_area = access.is_some() || (is_small && range.is_some());
        let area = if uses_area { self.area.clone() } else { None };
        let reader = if is_small { None } else { NonZeroU64::new(options.reader) };
        Ok(ReadPlan {
            key,
            page_bytes: length(page_bytes),
            range,
            known_bytes: length(options.received),
            received,
            area,
            access,
            claim: reader.map(|reader| Claim { namespace, host, reader, wanted_bytes, known_bytes: options.received }),
        })
    }

    /// Waits for the read's turn, if it needs one. The queue records its progress in `activities`.
    pub(crate) async fn take_turn(&self, plan: &ReadPlan, activities: &[&Activity]) -> Option<Turn> {
        let turns = match plan.key {
            PageKey::Journal { .. } | PageKey::Blocks { .. } => &self.journal_turns,
            PageKey::Origin { .. } => &self.origin_turns,
        };
        Some(turns.take(plan.claim?, activities).await)
    }

    /// Waits until no other request is bringing the same page into the area.
    pub(crate) async fn lock_page(
        &self,
        plan: &ReadPlan,
        deadline: Instant,
    ) -> Result<Option<OwnedMutexGuard<()>>, Refusal> {
        if plan.area.is_none() {
            return Ok(None);
        }
        let page_lock = {
            let mut page_locks = self.page_locks.lock();
            page_locks.get(&plan.key).and_then(Weak::upgrade).unwrap_or_else(|| {
                let page_lock = Arc::default();
                page_locks.retain(|_, page_lock| page_lock.strong_count() > 0);
                page_locks.insert(plan.key.clone(), Arc::downgrade(&page_lock));
                page_lock
            })
        };
        let page_lock = timeout_at(deadline, page_lock.lock_owned()).await;
        page_lock.map(Some).map_err(|_| refusals::not_ready("the page was not read before the deadline", 100))
    }

    /// How peers read the area in this epoch. The first read of an epoch registers it, so an unused area pins nothing.
    async fn access(&self, memory: &Arc<Memory>, rail: RailId, stripe: usize) -> Option<StagingAccess> {
        if let Some(access) = self.store.staging_access(rail, stripe) {
            return Some(access);
        }
        let mut failed = Arc::clone(&self.registration).lock_owned().await;
        let access = self.store.staging_access(rail, stripe);
        if access.is_some() || failed.is_some_and(|at| at.elapsed() < REGISTER_PAUSE) {
            return access;
        }
        let store = Arc::clone(&self.store);
        let memory = Arc::clone(memory);
        let register = move || {
            if let Err(error) = store.register_staging(&memory, rail, stripe) {
                tracing::warn!(%error, "the staging area cannot be registered, so pages are streamed");
                *failed = Some(Instant::now());
            }
            store.staging_access(rail, stripe).or_else(|| store.staging_access(rail, 0))
        };
        spawn_blocking(register).await.ok()?
    }
}

impl Delivery {
    /// Makes `turn` last until the bytes have left. If they are streamed, the stream must keep the result.
    pub(crate) fn send_in(&mut self, turn: Option<Turn>) -> Option<Turn> {
        let turn = turn?;
        if let Some(staged) = &mut self.staged {
            staged.is_awaited = turn.is_awaited();
        }
        turn.start_sending(self.staged.as_ref().map(|staged| Ticket(staged.ticket)))
    }
}

impl ReadPlan {
    /// Whether the area has the page now.
    pub(crate) fn is_cached(&self) -> bool {
        self.area.as_ref().is_some_and(|area| area.table.lock().contains(&self.key))
    }

    /// The requested range, unless it is the whole page.
    pub(crate) fn range(&self) -> Option<Range<u64>> {
        self.range.as_ref().map(|range| range.start as u64..range.end as u64)
    }

    /// The blocks that cover the requested range of a journal's page, and the plan that takes them for the page. `None`
    /// if the request needs all blocks.
    pub(crate) fn of_blocks(&self) -> Option<(Range<usize>, Self)> {
        let (PageKey::Journal { name, crc, .. }, Some(range)) = (&self.key, &self.range) else { return None };
        let blocks = blocks_around(range, self.page_bytes);
        if blocks.len() == self.page_bytes {
            return None;
        }
        let (offset, bytes) = (blocks.start as u64, blocks.len() as u64);
        let key = PageKey::Blocks { name: name.clone(), page_crc: *crc, offset, bytes };
        let range = Some(range.start - blocks.start..range.end - blocks.start);
        Some((blocks.clone(), Self { key, page_bytes: blocks.len(), range, ..self.clone() }))
    }

    /// Answers with a ticket for all of `page`, which goes from the disk straight into the area. The node does not verify
    /// it, because the client does. `None` if the request or the page needs another way.
    pub(crate) async fn answer_unverified(&self, journal: &Journal, page: &Page) -> Option<Delivery> {
        let (Some(area), Some(_), None) = (&self.area, &self.access, &self.range) else { return None };
        let (shared, key, bytes, page_crc) =
            (Arc::clone(area), self.key.clone(), self.page_bytes, page.content.payload_crc);
        journal.read_plain(page, bytes as u64, move |page| shared.load(&key, page, bytes, page_crc)).await?;
        let staged = self.hand_over(area, &area.hold(&self.key)?);
        metrics::looked_up(Lookup::Miss);
        Some(Delivery { page_crc, range_crc: None, bytes: Bytes::new(), skipped: 0, staged })
    }

    /// Answers from the area, if it has the page. In that case it releases `page_lock` before it copies.
    pub(crate) async fn answer_cached(&self, page_lock: &mut Option<OwnedMutexGuard<()>>) -> Option<Delivery> {
        let area = self.area.as_ref()?;
        let held = area.hold(&self.key)?;
        *page_lock = None;
        let (range_crc, bytes) = match self.range.clone() {
            None => (None, Bytes::new()),
            Some(range) => {
                let shared = Arc::clone(area);
                let page_bytes = self.page_bytes;
                let is_copied = self.access.is_none();
                let placed = held.placed.clone();
                let work_bytes = if placed.sums.get().is_some() { range.len() } else { page_bytes };
                let verify = move || shared.verify_range(&placed, page_bytes, &range, is_copied);
                let Some((crc, bytes)) = run(work_bytes, verify).await else {
                    let mut table = area.table.lock();
                    table.discard(&self.key);
                    table.release(held.ticket);
                    return None;
                };
                (Some(crc), bytes.into())
            }
        };
        metrics::looked_up(Lookup::Hit);
        Some(Delivery { page_crc: held.placed.crc, range_crc, bytes, skipped: 0, staged: self.hand_over(area, &held) })
    }

    /// Answers with a `page` that was just read and verified, and keeps it in the area if there is room.
    pub(crate) async fn answer(&self, page: Bytes, page_crc: u32) -> Delivery {
        let mut staged = None;
        if let Some(area) = &self.area {
            let shared = Arc::clone(area);
            let key = self.key.clone();
            let page = page.clone();
            let held = run(page.len(), move || shared.insert(&key, &page, page_crc)).await;
            metrics::looked_up(if held.is_some() { Lookup::Miss } else { Lookup::Full });
            staged = held.and_then(|held| self.hand_over(area, &held));
        }
        let wanted = page.slice(self.wanted());
        let range_crc = if self.range.is_some() { Some(journal::checksum(&wanted)) } else { None };
        if staged.is_some() {
            return Delivery { page_crc, range_crc, bytes: Bytes::new(), skipped: 0, staged };
        }
        Delivery {
            page_crc,
            range_crc,
            bytes: wanted.slice(self.known_bytes..),
            skipped: self.known_bytes as u64,
            staged,
        }
    }

    /// Gives the ticket to the reader, or releases it if the bytes are streamed.
    fn hand_over(&self, area: &Area, held: &Held) -> Option<v1::StagedPage> {
        let Some(access) = &self.access else {
            area.table.lock().release(held.ticket);
            return None;
        };
        metrics::offered(self.wanted().len());
        // The client counts the duration from when it sent the request. Add the time that has passed here, or a slow
        // disk or origin would use it up.
        let duration = held.issued - self.received + TICKET_DURATION;
        Some(v1::StagedPage {
            ticket: held.ticket.0,
            duration_ms: u64::try_from(duration.as_millis()).expect("a call lasts at most an hour"),
            provider: access.provider.clone(),
            address: access.address.as_bytes().to_vec().into(),
            start: access.base + (held.placed.start + self.wanted().start) as u64,
            read_key: access.key,
            rail: access.rail.0,
            is_awaited: false,
            stripe: access.stripe,
        })
    }

    fn wanted(&self) -> Range<usize> {
        self.range.clone().unwrap_or(0..self.page_bytes)
    }
}

/// Runs `work` on `bytes` of memory, on a blocking thread if they are many.
async fn run<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> Option<T> + Send + 'static) -> Option<T> {
    if bytes <= INLINE_BYTES_MAX { work() } else { spawn_blocking(work).await.ok()? }
}

fn requested_range(options: &v1::ReadOptions, page_bytes: u64) -> Result<Option<Range<usize>>, Refusal> {
    let Some(v1::PageRange { offset, bytes }) = options.range else { return Ok(None) };
    match offset.checked_add(bytes) {
        Some(end) if bytes > 0 && end <= page_bytes => Ok(Some(length(offset)..length(end))),
        _ => Err(Refusal::malformed(
            "range",
            format_args!("a part of the page's {page_bytes} bytes"),
            format_args!("{bytes} bytes at {offset}"),
        )),
    }
}

fn length(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a page fits in memory")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_that_is_empty_or_leaves_its_page_is_refused() {
        let check = |offset, bytes| {
            let options = v1::ReadOptions { range: Some(v1::PageRange { offset, bytes }), ..Default::default() };
            requested_range(&options, 10).ok()
        };
        assert_eq!(check(3, 7), Some(Some(3..10)));
        assert_eq!([check(3, 8), check(3, 0), check(u64::MAX, 2)], [None, None, None]);
    }
}
