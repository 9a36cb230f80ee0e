//! Gets: from keys to checked values.
//!
//! Decides when the shards are asked: for what is not known within its lease, once more for what no known copy yielded, and then no more,
//! unless a region of such a copy has got a new read key meanwhile.
//! All calls that read values go one way: `cache` and `resolve` find a value's copies, `plan` chooses among them, `fetch` reads, `check` has
//! the last word; `records` looks for the new key of a region that refused a read. They differ in where a payload ends: in memory of its
//! own, or in a buffer of the reader's.
//!
//! What takes longer than a lease is read in steps: values whose lease ended before they were read are resolved again, as long as each step
//! brings some. What is pinned is never resolved.

pub(crate) mod cache;
mod check;
mod damage;
mod fetch;
mod payload_target;
mod pending;
mod plan;
pub(crate) mod probe;
mod proof;
mod records;
pub(crate) mod resolve;
mod resolve_batcher;

use crate::{
    buffers::Buffer,
    endpoints::Endpoints,
    error::GetError,
    session::Session,
    types::{Got, Value},
};
use cache::{Cache, Resolved, ValueLocation};
use check::CopyError;
use damage::DamageReporter;
use fetch::Fetcher;
use parking_lot::Mutex;
use pending::{PendingGet, RESOLVES_MAX, State, VerifiedValue, given_up};
use quarry_fabric::Pool;
use quarry_wire::{
    ids::{Incarnation, NamespaceId, RegionEpoch, RegionId},
    key::Key,
};
use records::{RecordLookups, Refused};
use resolve_batcher::ResolveBatcher;
use std::sync::Arc;
use tokio::time::Instant;

/// The read path: locates values, fetches them and retries after failed reads.
#[derive(Debug)]
pub(crate) struct Reader {
    session: Arc<Session>,
    cache: Arc<Mutex<Cache>>,
    resolves: ResolveBatcher,
    fetcher: Fetcher,
    records: RecordLookups,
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
        }
    }

    /// Reads all `keys`. One result per key, in their order.
    pub(crate) async fn get_many(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        fresh: bool,
    ) -> Vec<Result<Option<Value>, GetError>> {
        let mut gets: Vec<PendingGet> = keys.iter().map(|key| PendingGet::new(key.clone(), None)).collect();
        self.get_all(namespace, &mut gets, fresh).await;
        let value = |it: VerifiedValue| Value { bytes: it.bytes, version: it.version };
        gets.into_iter().map(|get| get.outcome().map(|found| found.map(value))).collect()
    }

    /// Reads the values of all keys into their buffers. One result per item, in their order.
    pub(crate) async fn get_into_many(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Buffer)>,
        fresh: bool,
    ) -> Vec<(Buffer, Result<Option<Got>, GetError>)> {
        let mut gets: Vec<PendingGet> =
            items.into_iter().map(|(key, buffer)| PendingGet::new(key, Some(buffer))).collect();
        self.get_all(namespace, &mut gets, fresh).await;
        let got = |it: VerifiedValue| Got { len: it.len, version: it.version };
        let result = |mut get: PendingGet| {
            let buffer = get.into.take().expect("a buffer is in its want except during an operation");
            (buffer, get.outcome().map(|found| found.map(got)))
        };
        gets.into_iter().map(result).collect()
    }

    /// Reads values whose places are known and are not to be asked for again. One result per key, in their order.
    pub(crate) async fn get_known(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Resolved)>,
    ) -> Vec<Result<Option<Value>, GetError>> {
        let mut gets: Vec<PendingGet> =
            items.into_iter().map(|(key, found)| PendingGet::known(key, None, found)).collect();
        self.get_all_known(namespace, &mut gets).await;
        let value = |it: VerifiedValue| Value { bytes: it.bytes, version: it.version };
        gets.into_iter().map(|get| get.outcome().map(|found| found.map(value))).collect()
    }

    /// The same into buffers.
    pub(crate) async fn get_known_into(
        &self,
        namespace: NamespaceId,
        items: Vec<(Key, Buffer, Resolved)>,
    ) -> Vec<(Buffer, Result<Option<Got>, GetError>)> {
        let get = |(key, buffer, found)| PendingGet::known(key, Some(buffer), found);
        let mut gets: Vec<PendingGet> = items.into_iter().map(get).collect();
        self.get_all_known(namespace, &mut gets).await;
        let got = |it: VerifiedValue| Got { len: it.len, version: it.version };
        let result = |mut get: PendingGet| {
            let buffer = get.into.take().expect("a buffer is in its want except during an operation");
            (buffer, get.outcome().map(|found| found.map(got)))
        };
        gets.into_iter().map(result).collect()
    }

    /// Brings every want to its end.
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
        loop {
            // What is unknown when the shards were asked often enough stays so.
            if gets.iter().any(PendingGet::is_to_be_asked) && Instant::now() < deadline {
                self.look_up(namespace, gets, deadline).await;
            }
            let done = gets.iter().filter(|get| matches!(get.state, State::Done(_))).count();
            if !gets.iter().any(|get| matches!(get.state, State::Found { .. })) {
                return;
            }
            let refused = self.fetcher.fetch(namespace, gets, deadline).await;
            if gets.iter().filter(|get| matches!(get.state, State::Done(_))).count() > done {
                // A step of a long way: who waited for others until the lease was over has not had a turn yet.
                for get in gets.iter_mut().filter(|get| get.is_late) {
                    get.asked = 0;
                }
            }
            let mut needed = Refused::new();
            for get in gets.iter_mut() {
                if let State::Unknown { spent } = &mut get.state
                    && let Some(spent) = spent.take()
                {
                    needed.extend(refusing(&spent, &refused));
                    self.cache.lock().forget(namespace, &get.key, &spent);
                }
            }
            // A key that was changed is nobody's failure: with the new one there is another try, and a lease that covers it.
            if self.records.any_is_newer(&self.session.control, &needed, deadline).await {
                for get in gets.iter_mut() {
                    get.asked = get.asked.min(RESOLVES_MAX - 1);
                }
            }
        }
    }

    /// Brings every want to its end whose place is known, or not: each copy is tried twice, the second time with what the directory says then of
    /// the memory that it lies in, and again when a region of it has got a new read key meanwhile.
    async fn get_all_known(&self, namespace: NamespaceId, gets: &mut [PendingGet]) {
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
            let (mut needed, mut missed) = (Refused::new(), Vec::new());
            for get in gets.iter_mut().filter(|get| !get.is_late) {
                if let State::Unknown { spent: Some(found) } = &get.state {
                    needed.extend(refusing(found, &refused));
                    missed.push(get);
                }
            }
            if missed.is_empty() {
                break;
            }
            let is_newer = self.records.any_is_newer(&self.session.control, &needed, deadline).await;
            let again = is_newer || is_first && self.session.control.describe(deadline).await.is_ok();
            if !again {
                break;
            }
            is_first = false;
            for get in missed {
                if let State::Unknown { spent: Some(found) } = &get.state {
                    get.state = State::Found { found: Arc::clone(found), tried: 0 };
                }
            }
        }
        if Instant::now() < deadline {
            for get in gets.iter_mut().filter(|get| get.is_late && matches!(get.state, State::Unknown { .. })) {
                get.state = State::Done(Err(GetError::PinOver));
            }
        }
    }

    /// Asks the shards about all that is unknown, in one go.
    async fn look_up(&self, namespace: NamespaceId, gets: &mut [PendingGet], deadline: Instant) {
        let unknown = |get: &&PendingGet| get.is_to_be_asked();
        let asked: Vec<Key> = gets.iter().filter(unknown).map(|get| get.key.clone()).collect();
        let resolved = self.resolves.resolve(&self.session, namespace, &asked, deadline).await;
        let now = self.session.options.clock.boot();
        let mut cache = self.cache.lock();
        let unknown = |get: &&mut PendingGet| get.is_to_be_asked();
        for (get, resolved) in gets.iter_mut().filter(unknown).zip(resolved) {
            get.asked += 1;
            get.state = match resolved {
                // It was there a moment ago, in damaged copies alone, and its holders have given them up.
                Ok(None) if matches!(get.last, Some(CopyError::Corrupt { .. })) => {
                    State::Done(Err(given_up(get.last.take())))
                }
                Ok(None) => State::Done(Ok(None)),
                Err(error) => State::Done(Err(error)),
                Ok(Some(found)) => {
                    cache.insert(namespace, &get.key, &found, now);
                    State::Found { found, tried: 0 }
                }
            };
        }
    }
}

/// Which regions of a value's copies were not read although their records said how.
fn refusing(found: &ValueLocation, refused: &Refused) -> impl Iterator<Item = ((RegionId, Incarnation), RegionEpoch)> {
    let regions = found.copies.iter().map(|copy| (copy.region, copy.incarnation));
    regions.filter_map(|region| Some((region, *refused.get(&region)?)))
}
