//! The entry points of the read path, and the loop that runs every get.
//!
//! Namespaces, pins and object readers call [`Reader`]. Its loop asks `steps.rs` what to do next, and then resolves keys,
//! fetches copies from memory or reads journals, until each get has a result.

use super::{
    check::CopyError,
    damage::DamageReporter,
    fetch::{
        Call, Fetcher,
        records::{FailedRegions, RecordLookups},
    },
    journal::{
        JournalReader,
        locate::{Located, locate},
    },
    pending::{PendingGet, State, VerifiedValue, final_error},
    resolve::cache::{Cache, Resolved, ValueLocation},
    scatter::Scatter,
    staged::StagedReader,
    steps::{Event, Source, Step, Steps},
};
use crate::{
    boxed,
    endpoints::{Direction, Endpoints, buffers::Buffer},
    error::GetError,
    limits::deadline::{Deadline, Timeout},
    session::Session,
    types::{Got, Value},
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_fabric::Pool;
use quarry_proto::confirmation::Confirmation;
use quarry_wire::{
    ids::{Incarnation, NamespaceId, RegionEpoch, RegionId},
    key::Key,
};
use std::{ops::Range, sync::Arc};
use tokio::time::Instant;

/// A caller's memory, and the result of the get into it.
type Filled<M> = (M, Result<Option<Got>, GetError>);

/// How a page of an object is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    /// Like any durable value, through a cached descriptor if there is one.
    Leased,
    /// Likewise, but the shard confirms that the page still exists.
    Fresh,
    /// From a journal, unless the page is in memory already. A scan thus waits for no load and evicts nothing.
    Scan,
}

/// A get of one page of an object.
pub(crate) struct PageGet {
    pub(crate) namespace: NamespaceId,
    pub(crate) key: Key,
    pub(crate) access: Access,
    /// The part of the page that suffices, if it is worth reading alone.
    pub(crate) range: Option<Range<u64>>,
    /// The page's holders, if a scan has located them already.
    pub(crate) located: Option<Located>,
    /// The page's descriptor, if the object's stat has brought it.
    pub(crate) resident: Option<Arc<ValueLocation>>,
    /// Whether the get waits for a holder to return. Otherwise it tries each copy once.
    pub(crate) waits_for_holders: bool,
}

/// Verified bytes of a page: all of them, or the requested range.
#[derive(Debug)]
pub(crate) struct PageBytes {
    /// Empty if they were read into the caller's buffer.
    pub(crate) bytes: Bytes,
    /// Their offset in the page.
    pub(crate) offset: u64,
    /// The length and the CRC of the whole page.
    pub(crate) page_bytes: u64,
    pub(crate) page_crc: u32,
}

impl PageBytes {
    /// Where the `wanted` part of the page lies in `bytes`.
    pub(crate) fn indices(&self, wanted: &Range<u64>) -> Range<usize> {
        let index = |offset: u64| usize::try_from(offset - self.offset).expect("a page fits in memory");
        index(wanted.start)..index(wanted.end)
    }
}

/// The read path: locates values, fetches them and retries after failed reads.
///
/// Gets return boxed futures. The path is thus compiled once, with this crate's settings, and not in each caller.
#[derive(Debug)]
pub(crate) struct Reader {
    session: Arc<Session>,
    cache: Arc<Mutex<Cache>>,
    pub(super) fetcher: Fetcher,
    records: RecordLookups,
    journal: JournalReader,
    pub(crate) staged: Arc<StagedReader>,
}

impl Reader {
    pub(crate) fn new(
        session: &Arc<Session>,
        endpoints: &Arc<Endpoints>,
        cache: &Arc<Mutex<Cache>>,
        window: Arc<Pool>,
        values: Arc<Pool>,
    ) -> Self {
        let damage = DamageReporter::new(Arc::clone(session), Arc::clone(cache));
        let fetcher = Fetcher::new(Arc::clone(session), Arc::clone(endpoints), window, values, damage);
        let window = Arc::clone(&fetcher.window);
        let values = Arc::clone(&fetcher.values);
        let staged = StagedReader::new(Arc::clone(session), Arc::clone(endpoints), window, values);
        Self {
            session: Arc::clone(session),
            cache: Arc::clone(cache),
            fetcher,
            records: RecordLookups::new(Arc::clone(endpoints)),
            journal: JournalReader::new(Arc::clone(session), Arc::clone(&staged)),
            staged,
        }
    }

    /// Reads all `keys`. One result per key, in order.
    #[boxed]
    pub(crate) async fn get_many(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        fresh: bool,
        timeout: Timeout,
    ) -> Vec<Result<Option<Value>, GetError>> {
        let mut gets: Vec<PendingGet> = keys.iter().map(|key| PendingGet::new(key.clone(), None)).collect();
        self.get_all(namespace, &mut gets, fresh, timeout).await;
        gets.into_iter().map(into_value).collect()
    }

    /// Reads the values of all keys into their buffers. One result per item, in order.
    #[boxed]
    pub(crate) async fn get_into_many(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Buffer)>,
        fresh: bool,
        timeout: Timeout,
    ) -> Vec<Filled<Buffer>> {
        let mut gets: Vec<PendingGet> =
            items.into_iter().map(|(key, buffer)| PendingGet::new(key, Some(buffer.into()))).collect();
        self.get_all(namespace, &mut gets, fresh, timeout).await;
        gets.into_iter().map(into_filled).map(|(buffers, got)| (buffers.into_single(), got)).collect()
    }

    /// Reads one page of an object, into the buffer in `into` if there is one. A range takes no buffer.
    #[boxed]
    pub(crate) async fn get_page(
        &self,
        page: PageGet,
        into: &mut Option<Buffer>,
        deadline: &Deadline,
    ) -> Result<Option<PageBytes>, GetError> {
        let PageGet { namespace, key, access, range, located, resident, waits_for_holders } = page;
        let mut gets = [PendingGet::new(key, into.take().map(Scatter::from))];
        if let Some(found) = resident.filter(|found| self.is_valid(found)) {
            gets[0].state = State::Found { found, tried: 0 };
        } else if access == Access::Leased {
            self.apply_cache(namespace, &mut gets);
        }
        let mut offset = 0;
        let traffic = &self.staged.traffic;
        let is_overloaded = if gets[0].needs_resolve() { traffic.avoids_loads() } else { traffic.avoids_memory() };
        if access == Access::Scan || range.is_some() || is_overloaded {
            let start = range.as_ref().map_or(0, |range| range.start);
            self.journal.read_page(namespace, &mut gets[0], located, range, deadline).await;
            offset = if gets[0].is_done() { start } else { 0 };
            if !matches!(gets[0].state, State::Done(Ok(Some(_)))) {
                self.journal.holders.forget(namespace, gets[0].key.clone());
            }
        }
        let call = Call { namespace, confirmation: confirmation(access == Access::Fresh), deadline, is_page: true };
        self.run(call, &mut gets, Source::Durable { waits_for_holders }).await;
        let [mut get] = gets;
        *into = get.into.take().map(Scatter::into_single);
        let page =
            |it: VerifiedValue| PageBytes { bytes: it.bytes, offset, page_bytes: it.len as u64, page_crc: it.crc };
        Ok(get.outcome()?.map(page))
    }

    /// Locates pages in one call per shard. `None` for a page that no holder can serve now.
    #[boxed]
    pub(crate) async fn locate_pages(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        deadline: Instant,
    ) -> Vec<Option<Located>> {
        let located = locate(&self.session.control, namespace, keys, deadline).await;
        located.into_iter().map(|it| it.ok().flatten().filter(|it| !it.pages.is_empty())).collect()
    }

    /// The holders of the page `key`, for a range of it. Unless they are known, locates the pages `around` it, which
    /// include it.
    pub(crate) async fn holders_of(
        &self,
        namespace: NamespaceId,
        key: Key,
        around: impl Iterator<Item = Key> + Send,
        deadline: Instant,
    ) -> Option<Located> {
        let holders = &self.journal.holders;
        if let Some(known) = holders.get(namespace, key.clone()) {
            return Some(known);
        }
        let keys: Vec<Key> = around.collect();
        let located = self.locate_pages(namespace, &keys, deadline).await;
        for (key, located) in keys.into_iter().zip(located) {
            if let Some(located) = located {
                holders.insert(namespace, key, located);
            }
        }
        holders.get(namespace, key)
    }

    /// Reads pinned values, which must not be resolved again. One result per key, in order.
    #[boxed]
    pub(crate) async fn get_pinned(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Resolved)>,
    ) -> Vec<Result<Option<Value>, GetError>> {
        let mut gets: Vec<PendingGet> =
            items.into_iter().map(|(key, found)| PendingGet::resolved(key, None, found)).collect();
        self.get_all_pinned(namespace, &mut gets).await;
        gets.into_iter().map(into_value).collect()
    }

    /// Like [`Self::get_pinned`], but reads into the caller's buffers.
    #[boxed]
    pub(crate) async fn get_pinned_into(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Scatter, Resolved)>,
    ) -> Vec<Filled<Scatter>> {
        let get = |(key, buffers, found)| PendingGet::resolved(key, Some(buffers), found);
        let mut gets: Vec<PendingGet> = items.into_iter().map(get).collect();
        self.get_all_pinned(namespace, &mut gets).await;
        gets.into_iter().map(into_filled).collect()
    }

    async fn get_all(&self, namespace: NamespaceId, gets: &mut [PendingGet], fresh: bool, timeout: Timeout) {
        let Some(deadline) = &self.deadline_or_fail(gets, timeout) else { return };
        if !fresh {
            self.apply_cache(namespace, gets);
        }
        let source =
            if self.is_durable(namespace) { Source::Durable { waits_for_holders: true } } else { Source::Cache };
        self.run(Call { namespace, confirmation: confirmation(fresh), deadline, is_page: false }, gets, source).await;
    }

    async fn get_all_pinned(&self, namespace: NamespaceId, gets: &mut [PendingGet]) {
        let Some(deadline) = &self.deadline_or_fail(gets, Timeout::WholeCall) else { return };
        let source = Source::Pinned { has_journals: self.is_durable(namespace) };
        self.run(Call { namespace, confirmation: confirmation(false), deadline, is_page: false }, gets, source).await;
    }

    /// The deadline of a call that begins now. Fails all gets if the session accepts no call.
    fn deadline_or_fail(&self, gets: &mut [PendingGet], timeout: Timeout) -> Option<Deadline> {
        let deadline = timeout.deadline(&self.session);
        if let Err(error) = &deadline {
            for get in gets {
                get.state = State::Done(Err(error.clone().into()));
            }
        }
        deadline.ok()
    }

    /// The read loop: performs steps until every get is done or out of attempts.
    async fn run(&self, call: Call<'_>, gets: &mut [PendingGet], source: Source) {
        let Call { namespace, confirmation, deadline, is_page } = call;
        let control = &self.session.control;
        let mut steps = Steps::new(source);
        let mut failed_regions = FailedRegions::new();
        let mut event = Event::Began;
        loop {
            let now = Instant::now();
            let until = deadline.at();
            event = match steps.next(event, gets, now >= until) {
                Step::Resolve => {
                    self.resolve_pending(namespace, gets, confirmation, until).await;
                    Event::Resolved
                }
                Step::Fetch => {
                    let done = count_done(gets);
                    let refused = self.fetcher.fetch(call, gets).await;
                    if is_page && count_done(gets) == done {
                        self.record_failed_fetch(now, deadline);
                    } else if count_done(gets) == done {
                        deadline.record_failure();
                    }
                    failed_regions = if matches!(source, Source::Pinned { .. }) {
                        failed_regions_of_pins(gets, &refused)
                    } else {
                        self.forget_failed(namespace, gets, &refused)
                    };
                    Event::Fetched { made_progress: count_done(gets) > done }
                }
                Step::LookUpRecords => {
                    let allows_retry = self.records.any_allows_retry(control, &failed_regions, until).await;
                    Event::RecordsLookedUp { allows_retry }
                }
                Step::RefreshView => Event::ViewRefreshed { succeeded: control.describe(until).await.is_ok() },
                Step::ReadJournals { round } => {
                    // Boxed to keep this large future out of the gets that memory serves.
                    let may_repeat = Box::pin(self.journal.round(namespace, gets, round, deadline)).await;
                    Event::JournalsRead { may_repeat }
                }
                Step::Done => return,
            };
        }
    }

    /// Records that memory has not supplied a page of an object. If slow links have used up most of the timeout, the
    /// journals get it anew.
    fn record_failed_fetch(&self, began: Instant, deadline: &Deadline) {
        self.staged.traffic.record_failed_fetch(began.elapsed());
        if self.fetcher.endpoints.last_progress(Direction::Read) > Some(began) && deadline.left() < began.elapsed() {
            deadline.record_progress();
        }
        deadline.record_failure();
    }

    /// Locates the gets that have a leased descriptor.
    pub(super) fn apply_cache(&self, namespace: NamespaceId, gets: &mut [PendingGet]) {
        let revocations = self.session.control.view().read().revocation_epoch();
        let cache = self.cache.lock();
        let now = self.session.options.clock.boot();
        let mut hits = 0;
        for get in gets.iter_mut() {
            if let Some(found) = cache.get(namespace, &get.key, now, revocations) {
                get.state = State::Found { found, tried: 0 };
                hits += 1;
            }
        }
        self.session.counters.cache_hits.add(hits);
    }

    fn is_valid(&self, found: &ValueLocation) -> bool {
        found.is_valid(self.session.options.clock.boot(), self.session.control.view().read().revocation_epoch())
    }

    fn is_durable(&self, namespace: NamespaceId) -> bool {
        self.session.control.view().read().is_durable(namespace)
    }

    /// Drops the descriptors whose reads failed. Returns the entries of `refused` that they refer to.
    fn forget_failed(&self, namespace: NamespaceId, gets: &mut [PendingGet], refused: &FailedRegions) -> FailedRegions {
        let mut needed = FailedRegions::new();
        for get in gets {
            if let State::Unresolved { stale } = &mut get.state
                && let Some(stale) = stale.take()
            {
                needed.extend(failed_regions_of(&stale, refused));
                self.cache.lock().forget(namespace, &get.key, &stale);
            }
        }
        needed
    }

    /// Resolves all unresolved gets in one batch.
    pub(super) async fn resolve_pending(
        &self,
        namespace: NamespaceId,
        gets: &mut [PendingGet],
        confirmation: Confirmation,
        deadline: Instant,
    ) {
        let unresolved = |get: &&PendingGet| get.needs_resolve();
        let keys: Vec<Key> = gets.iter().filter(unresolved).map(|get| get.key.clone()).collect();
        let resolved = self.fetcher.resolves.resolve(&self.session, namespace, &keys, confirmation, deadline).await;
        let now = self.session.options.clock.boot();
        let is_durable = self.is_durable(namespace);
        let mut cache = self.cache.lock();
        let unresolved = |get: &&mut PendingGet| get.needs_resolve();
        for (get, resolved) in gets.iter_mut().filter(unresolved).zip(resolved) {
            get.resolves_left -= 1;
            get.state = match resolved {
                // The holders have just dropped all copies as corrupt. Report the corruption, not a missing key.
                Ok(None) if !is_durable && matches!(get.last, Some(CopyError::Corrupt { .. })) => {
                    State::Done(Err(final_error(get.last.take())))
                }
                Ok(None) => State::Done(Ok(None)),
                Err(error) => {
                    get.fail(error);
                    continue;
                }
                // This durable value is only in journals, which a later step reads.
                Ok(Some(found)) if found.copies.is_empty() => State::Unresolved { stale: None },
                Ok(Some(found)) => {
                    cache.insert(namespace, &get.key, &found, now);
                    State::Found { found, tried: 0 }
                }
            };
        }
    }
}

fn into_value(get: PendingGet) -> Result<Option<Value>, GetError> {
    Ok(get.outcome()?.map(|it| Value { bytes: it.bytes, version: it.version }))
}

fn into_filled(mut get: PendingGet) -> Filled<Scatter> {
    let buffers = get.into.take().expect("a get holds its buffers except during an operation");
    let got = |it: VerifiedValue| Got { len: it.len, version: it.version };
    (buffers, get.outcome().map(|found| found.map(got)))
}

fn count_done(gets: &[PendingGet]) -> usize {
    gets.iter().filter(|get| get.is_done()).count()
}

/// How the shard's leader must confirm that it still leads. A fresh get must depend on no clock, so it needs a
/// majority. Any other get already trusts clocks for its cached descriptors, so the leader lease suffices.
const fn confirmation(fresh: bool) -> Confirmation {
    if fresh { Confirmation::Majority } else { Confirmation::LeaderLease }
}

/// The entries of `refused` that hold a pinned value whose copies have all failed.
fn failed_regions_of_pins(gets: &[PendingGet], refused: &FailedRegions) -> FailedRegions {
    gets.iter().filter_map(PendingGet::failed_under_lease).flat_map(|found| failed_regions_of(found, refused)).collect()
}

/// The entries of `refused` whose regions hold a copy of this value.
fn failed_regions_of(
    found: &ValueLocation,
    refused: &FailedRegions,
) -> impl Iterator<Item = ((RegionId, Incarnation), RegionEpoch)> {
    let regions = found.copies.iter().map(|copy| (copy.region, copy.incarnation));
    regions.filter_map(|region| Some((region, *refused.get(&region)?)))
}
