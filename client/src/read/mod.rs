//! The read path.
//!
//! `cache` and `resolve` locate the copies of a value, `plan` chooses one, `fetch` reads it and `check` verifies it.
//! After a rejected read, `records` looks for a new read key. All gets use this path and differ only in the destination
//! of the payload.
//!
//! A key is resolved on a cache miss, and once more if all its copies fail. It gets further attempts in two cases: a
//! region's read key has changed, or its lease expired while the rest of the batch made progress. Pinned values are
//! never resolved.
//!
//! A durable value that memory cannot supply falls back to `journal`, and is retried until the deadline.

mod check;
mod damage;
mod fetch;
mod journal;
mod payload_target;
mod pending;
pub(crate) mod probe;
pub(crate) mod resolve;
mod value_pools;

use crate::{
    endpoints::Endpoints,
    error::GetError,
    namespace::buffers::Buffer,
    session::Session,
    types::{Got, Value},
};
use bytes::Bytes;
use check::CopyError;
use damage::DamageReporter;
use fetch::Fetcher;
use fetch::records::{FailedRegions, RecordLookups};
use futures::future::BoxFuture;
use journal::JournalReader;
use parking_lot::Mutex;
use pending::{PendingGet, RESOLVES_MAX, State, VerifiedValue, final_error};
use quarry_fabric::Pool;
use quarry_proto::confirmation::Confirmation;
use quarry_wire::{
    ids::{Incarnation, NamespaceId, RegionEpoch, RegionId},
    key::Key,
};
use resolve::batcher::ResolveBatcher;
use resolve::cache::{Cache, Resolved, ValueLocation};
use std::sync::Arc;
use tokio::time::Instant;

/// A caller's buffer, and the result of the get into it.
type Filled = (Buffer, Result<Option<Got>, GetError>);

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

/// The read path: locates values, fetches them and retries after failed reads.
///
/// Gets return boxed futures. The path is thus compiled once, with this crate's settings, and not in each caller.
#[derive(Debug)]
pub(crate) struct Reader {
    session: Arc<Session>,
    cache: Arc<Mutex<Cache>>,
    resolves: ResolveBatcher,
    fetcher: Fetcher,
    records: RecordLookups,
    journal: JournalReader,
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
        Self {
            session: Arc::clone(session),
            cache: Arc::clone(cache),
            resolves: ResolveBatcher::default(),
            fetcher: Fetcher::new(Arc::clone(session), Arc::clone(endpoints), window, values, damage),
            records: RecordLookups::new(Arc::clone(endpoints)),
            journal: JournalReader::new(Arc::clone(session)),
        }
    }

    /// Reads all `keys`. One result per key, in order.
    pub(crate) fn get_many<'a>(
        &'a self,
        namespace: NamespaceId,
        keys: &'a [Key],
        fresh: bool,
    ) -> BoxFuture<'a, Vec<Result<Option<Value>, GetError>>> {
        Box::pin(async move {
            let mut gets: Vec<PendingGet> = keys.iter().map(|key| PendingGet::new(key.clone(), None)).collect();
            self.get_all(namespace, &mut gets, fresh).await;
            let value = |it: VerifiedValue| Value { bytes: it.bytes, version: it.version };
            gets.into_iter().map(|get| get.outcome().map(|found| found.map(value))).collect()
        })
    }

    /// Reads the values of all keys into their buffers. One result per item, in order.
    pub(crate) fn get_into_many(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Buffer)>,
        fresh: bool,
    ) -> BoxFuture<'_, Vec<Filled>> {
        Box::pin(async move {
            let mut gets: Vec<PendingGet> =
                items.into_iter().map(|(key, buffer)| PendingGet::new(key, Some(buffer))).collect();
            self.get_all(namespace, &mut gets, fresh).await;
            let got = |it: VerifiedValue| Got { len: it.len, version: it.version };
            let result = |mut get: PendingGet| {
                let buffer = get.into.take().expect("a get holds its buffer except during an operation");
                (buffer, get.outcome().map(|found| found.map(got)))
            };
            gets.into_iter().map(result).collect()
        })
    }

    /// Reads one page of an object. Unless `is_patient`, tries each copy once and does not wait for a holder.
    pub(crate) async fn get_page(
        &self,
        namespace: NamespaceId,
        key: Key,
        access: Access,
        is_patient: bool,
        deadline: Instant,
    ) -> Result<Option<Bytes>, GetError> {
        let mut gets = [PendingGet::new(key, None)];
        match access {
            Access::Leased => self.apply_cache(namespace, &mut gets),
            Access::Fresh => {}
            Access::Scan => self.journal.read_cold(namespace, &mut gets[0], deadline).await,
        }
        let rounds = if is_patient { u32::MAX } else { 1 };
        self.get_durable(namespace, &mut gets, confirmation(access == Access::Fresh), rounds, deadline).await;
        let [get] = gets;
        Ok(get.outcome()?.map(|value| value.bytes))
    }

    /// Reads pinned values, which must not be resolved again. One result per key, in order.
    pub(crate) fn get_pinned(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Resolved)>,
    ) -> BoxFuture<'_, Vec<Result<Option<Value>, GetError>>> {
        Box::pin(async move {
            let mut gets: Vec<PendingGet> =
                items.into_iter().map(|(key, found)| PendingGet::resolved(key, None, found)).collect();
            self.get_all_pinned(namespace, &mut gets).await;
            let value = |it: VerifiedValue| Value { bytes: it.bytes, version: it.version };
            gets.into_iter().map(|get| get.outcome().map(|found| found.map(value))).collect()
        })
    }

    /// Like [`Self::get_pinned`], but reads into the caller's buffers.
    pub(crate) fn get_pinned_into(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Buffer, Resolved)>,
    ) -> BoxFuture<'_, Vec<Filled>> {
        Box::pin(async move {
            let get = |(key, buffer, found)| PendingGet::resolved(key, Some(buffer), found);
            let mut gets: Vec<PendingGet> = items.into_iter().map(get).collect();
            self.get_all_pinned(namespace, &mut gets).await;
            let got = |it: VerifiedValue| Got { len: it.len, version: it.version };
            let result = |mut get: PendingGet| {
                let buffer = get.into.take().expect("a get holds its buffer except during an operation");
                (buffer, get.outcome().map(|found| found.map(got)))
            };
            gets.into_iter().map(result).collect()
        })
    }

    /// Resolves and fetches until every get is done or out of attempts.
    async fn get_all(&self, namespace: NamespaceId, gets: &mut [PendingGet], fresh: bool) {
        let deadline = match self.session.deadline() {
            Ok(deadline) => deadline,
            Err(error) => {
                for get in gets {
                    get.state = State::Done(Err(error.clone().into()));
                }
                return;
            }
        };
        if !fresh {
            self.apply_cache(namespace, gets);
        }
        if self.is_durable(namespace) {
            return Box::pin(self.get_durable(namespace, gets, confirmation(fresh), u32::MAX, deadline)).await;
        }
        loop {
            // A get that has used up its resolves stays unresolved.
            if gets.iter().any(PendingGet::needs_resolve) && Instant::now() < deadline {
                self.resolve_pending(namespace, gets, confirmation(fresh), deadline).await;
            }
            let done = gets.iter().filter(|get| get.is_done()).count();
            if !gets.iter().any(|get| matches!(get.state, State::Found { .. })) {
                return;
            }
            let refused = self.fetcher.fetch(namespace, gets, deadline).await;
            if gets.iter().filter(|get| get.is_done()).count() > done {
                // The batch made progress. Gets whose lease expired while they were queued start over.
                for get in gets.iter_mut().filter(|get| get.lease_expired) {
                    get.resolves = 0;
                }
            }
            let needed = self.forget_failed(namespace, gets, &refused);
            // A read key rotation is not a failure: allow another attempt under a new lease.
            if self.records.any_is_newer(&self.session.control, &needed, deadline).await {
                for get in gets.iter_mut() {
                    get.resolves = get.resolves.min(RESOLVES_MAX - 1);
                }
            }
        }
    }

    /// Locates the gets that have a leased descriptor.
    fn apply_cache(&self, namespace: NamespaceId, gets: &mut [PendingGet]) {
        let revocations = self.session.control.view().read().revocation_epoch();
        let (cache, now, mut hits) = (self.cache.lock(), self.session.options.clock.boot(), 0);
        for get in gets.iter_mut() {
            if let Some(found) = cache.get(namespace, &get.key, now, revocations) {
                get.state = State::Found { found, tried: 0 };
                hits += 1;
            }
        }
        self.session.counters.cache_hits.add(hits);
    }

    /// Alternates between memory and journals until every get is done, or `rounds` or the time run out.
    async fn get_durable(
        &self,
        namespace: NamespaceId,
        gets: &mut [PendingGet],
        confirmation: Confirmation,
        rounds: u32,
        deadline: Instant,
    ) {
        for round in 0..rounds {
            if gets.iter().any(PendingGet::needs_resolve) {
                self.resolve_pending(namespace, gets, confirmation, deadline).await;
            }
            let refused = self.fetcher.fetch(namespace, gets, deadline).await;
            // No record lookup is needed: the journal serves this get, and the shard's replies carry new read keys.
            self.forget_failed(namespace, gets, &refused);
            if !self.journal.round(namespace, gets, round, deadline).await {
                return;
            }
            for get in gets.iter_mut() {
                get.resolves = 0;
            }
        }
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

    /// Fetches pinned values. Failed copies are retried once after a view refresh, and again whenever one of their
    /// regions has a new read key. Durable values then fall back to the journals.
    async fn get_all_pinned(&self, namespace: NamespaceId, gets: &mut [PendingGet]) {
        let deadline = match self.session.deadline() {
            Ok(deadline) => deadline,
            Err(error) => {
                for get in gets {
                    get.state = State::Done(Err(error.clone().into()));
                }
                return;
            }
        };
        let mut is_first = true;
        loop {
            let refused = self.fetcher.fetch(namespace, gets, deadline).await;
            let (mut needed, mut failed) = (FailedRegions::new(), Vec::new());
            for get in gets.iter_mut().filter(|get| !get.lease_expired) {
                if let State::Unresolved { stale: Some(found) } = &get.state {
                    needed.extend(failed_regions_of(found, &refused));
                    failed.push(get);
                }
            }
            if failed.is_empty() {
                break;
            }
            let is_newer = self.records.any_is_newer(&self.session.control, &needed, deadline).await;
            let again = is_newer || is_first && self.session.control.describe(deadline).await.is_ok();
            if !again {
                break;
            }
            is_first = false;
            for get in failed {
                if let State::Unresolved { stale: Some(found) } = &get.state {
                    get.state = State::Found { found: Arc::clone(found), tried: 0 };
                }
            }
        }
        if Instant::now() < deadline {
            for get in gets.iter_mut().filter(|get| get.lease_expired && matches!(get.state, State::Unresolved { .. }))
            {
                get.state = State::Done(Err(GetError::PinOver));
            }
        }
        if self.is_durable(namespace) {
            let mut round = 0;
            while Box::pin(self.journal.round(namespace, gets, round, deadline)).await {
                round += 1;
            }
        }
    }

    /// Resolves all unresolved gets in one batch.
    async fn resolve_pending(
        &self,
        namespace: NamespaceId,
        gets: &mut [PendingGet],
        confirmation: Confirmation,
        deadline: Instant,
    ) {
        let unresolved = |get: &&PendingGet| get.needs_resolve();
        let keys: Vec<Key> = gets.iter().filter(unresolved).map(|get| get.key.clone()).collect();
        let resolved = self.resolves.resolve(&self.session, namespace, &keys, confirmation, deadline).await;
        let (now, is_durable) = (self.session.options.clock.boot(), self.is_durable(namespace));
        let mut cache = self.cache.lock();
        let unresolved = |get: &&mut PendingGet| get.needs_resolve();
        for (get, resolved) in gets.iter_mut().filter(unresolved).zip(resolved) {
            get.resolves += 1;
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
                Ok(Some(found)) if found.copies.is_empty() => State::Unresolved { stale: None },
                Ok(Some(found)) => {
                    cache.insert(namespace, &get.key, &found, now);
                    State::Found { found, tried: 0 }
                }
            };
        }
    }
}

/// A fresh get depends on no clock. Any other accepts a cached descriptor, and so the leader lease as well.
const fn confirmation(fresh: bool) -> Confirmation {
    if fresh { Confirmation::Majority } else { Confirmation::LeaderLease }
}

/// The entries of `refused` whose regions hold a copy of this value.
fn failed_regions_of(
    found: &ValueLocation,
    refused: &FailedRegions,
) -> impl Iterator<Item = ((RegionId, Incarnation), RegionEpoch)> {
    let regions = found.copies.iter().map(|copy| (copy.region, copy.incarnation));
    regions.filter_map(|region| Some((region, *refused.get(&region)?)))
}
