//! The entry points of the write path, which namespaces call for their puts.
//!
//! [`Writer`] groups the values of a call by slab pool, runs one pipeline (`pipeline.rs`) for each group, and returns the
//! results in the caller's order. It also drops this client's cached descriptors of the written keys.

use super::{
    frames::LENT_BYTES_MIN,
    pending::{Payload, PendingPut},
    pipeline::{Outcomes, PutGroup, PutPipeline},
    pool_key::SlabPoolKey,
    slab_pool::{SlabPool, SlabPools},
    versions::VersionClock,
};
use crate::{
    checksum::SharedSum,
    copiers::Copiers,
    endpoints::{Direction, Endpoints},
    error::PutError,
    gather::Gather,
    limits::deadline::{Deadline, Timeout},
    read::resolve::cache::Cache,
    session::{Session, calls::Scope},
    types::{PutItem, PutMode},
    write::put_options::Terms,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quarry_fabric::{Pool, SoleSpan, Span};
use quarry_wire::{ids::NamespaceId, key::Key, version::Version};
use std::{collections::BTreeMap, ops::Range, sync::Arc};
use tokio::task::JoinSet;

/// One value to write.
#[derive(Clone, Debug)]
pub(crate) struct Put {
    pub(crate) key: Key,
    pub(crate) payload: Gather,
    pub(crate) mode: PutMode,
    /// The version that the value gets, unless its key has a later one.
    pub(crate) version: Version,
}

impl Put {
    pub(crate) fn new(PutItem { key, bytes, mode }: PutItem, version: Version) -> Self {
        Self { key, payload: bytes.into(), mode, version }
    }
}

/// The write path: assigns versions, groups values by slab pool and runs one pipeline per group.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(super) session: Arc<Session>,
    pub(super) endpoints: Arc<Endpoints>,
    cache: Arc<Mutex<Cache>>,
    pub(super) window: Arc<Pool>,
    pub(super) versions: VersionClock,
    pub(super) pools: Arc<SlabPools>,
}

impl Writer {
    pub(crate) fn new(
        session: &Arc<Session>,
        endpoints: &Arc<Endpoints>,
        cache: &Arc<Mutex<Cache>>,
        window: Arc<Pool>,
    ) -> Self {
        Self {
            session: Arc::clone(session),
            endpoints: Arc::clone(endpoints),
            cache: Arc::clone(cache),
            window,
            versions: VersionClock::new(session.writer, Arc::clone(&session.options.clock)),
            pools: Arc::new(SlabPools::new(Arc::clone(session), Arc::clone(endpoints))),
        }
    }

    /// The registered memory in which frames are built.
    pub(crate) fn window(&self) -> &Arc<Pool> {
        &self.window
    }

    /// See [`VersionClock::recover`].
    pub(crate) fn recover_versions(&self, refusal: &quarry_proto::v1::VersionAhead) -> bool {
        self.versions.recover(refusal)
    }

    /// A version that this client has not used.
    pub(crate) fn next_version(&self) -> Version {
        self.versions.next()
    }

    /// See [`Links::cap_shares`](super::links::Links::cap_shares).
    pub(crate) fn cap_shares(&self, bytes: Option<usize>) {
        self.pools.links.cap_shares(bytes);
    }

    pub(crate) fn clear_slab_pools(&self) {
        self.pools.clear();
    }

    /// Starts to open the slabs that puts of these keys and lengths would wait for.
    pub(crate) fn prepare<'a>(
        &self,
        namespace: NamespaceId,
        terms: Terms,
        items: impl Iterator<Item = (&'a Key, usize)>,
    ) {
        let shards = self.session.control.shards();
        let mut slots: BTreeMap<SlabPoolKey, usize> = BTreeMap::new();
        for pool in items.flat_map(|(key, bytes)| SlabPoolKey::of(namespace, terms, key, bytes as u64, shards)) {
            *slots.entry(pool).or_default() += 1;
        }
        for (pool, slots) in slots {
            self.pools.get(pool).prepare(&self.pools, slots);
        }
    }

    /// Writes all of `items`. One result per item, in order. The future is boxed, so that the write path is
    /// compiled once and not in each caller.
    pub(crate) fn put_many(
        self: &Arc<Self>,
        namespace: NamespaceId,
        terms: Terms,
        items: Vec<Put>,
        timeout: Timeout,
    ) -> BoxFuture<'_, Vec<Result<Version, PutError>>> {
        Box::pin(self.put_given(namespace, terms, items, timeout))
    }

    async fn put_given(
        self: &Arc<Self>,
        namespace: NamespaceId,
        terms: Terms,
        items: Vec<Put>,
        timeout: Timeout,
    ) -> Vec<Result<Version, PutError>> {
        let count = items.len();
        let deadline = match timeout.deadline(&self.session) {
            Ok(deadline) => deadline,
            Err(error) => return (0..count).map(|_| Err(PutError::from(error.clone()))).collect(),
        };
        let mut results: Vec<Option<Result<Version, PutError>>> = (0..count).map(|_| None).collect();
        let shards = self.session.control.shards();
        let keys: Vec<Key> = items.iter().map(|item| item.key.clone()).collect();
        let mut by_pool: BTreeMap<SlabPoolKey, Vec<PendingPut>> = BTreeMap::new();
        for (index, Put { key, payload, mode, version }) in items.into_iter().enumerate() {
            let found = payload.len() as u64;
            match SlabPoolKey::of(namespace, terms, &key, found, shards) {
                Ok(pool) => {
                    let values = by_pool.entry(pool).or_insert_with(|| Vec::with_capacity(count - index));
                    values.push(PendingPut::new(version, index, key, self.lend_or_copy(payload), found, mode));
                }
                Err(error) => results[index] = Some(Err(error)),
            }
        }
        by_pool.values_mut().for_each(|values| share_checksums(&self.endpoints.copiers, values));
        let groups = by_pool.into_iter().map(|(pool_key, values)| PutGroup {
            pool: self.pools.get(pool_key),
            values,
            placed: None,
        });
        for (index, result) in self.run(namespace, &keys, groups.collect(), deadline).await {
            results[index] = Some(result);
        }
        in_order(results)
    }

    /// Each lent buffer takes an operation of its own, so the buffers must be large on average.
    fn lend_or_copy(&self, payload: Gather) -> Payload {
        let is_large = payload.len() >= LENT_BYTES_MIN * payload.buffers().count().max(1);
        if is_large && payload.buffers().all(|buffer| self.endpoints.is_cheap_source(buffer)) {
            Payload::Lent(payload)
        } else {
            Payload::Given(payload)
        }
    }

    /// Writes frames whose payloads the caller filled in place. One result per frame, in order.
    ///
    /// `memory` holds the slots in the order of `by_pool`, which lists the indices into `frames` for each pool.
    pub(crate) async fn put_placed(
        self: &Arc<Self>,
        namespace: NamespaceId,
        memory: Option<SoleSpan>,
        by_pool: Vec<(SlabPoolKey, Vec<usize>)>,
        frames: Vec<(Key, Range<usize>)>,
        mode: PutMode,
    ) -> Vec<Result<Version, PutError>> {
        let deadline = match Timeout::WholeCall.deadline(&self.session) {
            Ok(deadline) => deadline,
            Err(error) => return frames.iter().map(|_| Err(PutError::from(error.clone()))).collect(),
        };
        let mut rest = memory.map(Span::from);
        let mut groups = Vec::with_capacity(by_pool.len());
        for (pool_key, indices) in by_pool {
            let whole = rest.take().expect("each pool has reserved memory");
            let placed = match whole.split(indices.len() * pool_key.slot_size as usize) {
                Ok((placed, others)) => {
                    rest = Some(others);
                    placed
                }
                Err(last) => last,
            };
            let mut values = Vec::with_capacity(indices.len());
            for index in indices {
                let (key, range) = &frames[index];
                let version = self.versions.next();
                values.push(PendingPut::new(version, index, key.clone(), Payload::Placed, range.len() as u64, mode));
            }
            groups.push(PutGroup { pool: self.pools.get(pool_key), values, placed: Some(placed) });
        }
        let keys: Vec<Key> = frames.iter().map(|(key, _)| key.clone()).collect();
        let mut results: Vec<Option<Result<Version, PutError>>> = keys.iter().map(|_| None).collect();
        for (index, result) in self.run(namespace, &keys, groups, deadline).await {
            results[index] = Some(result);
        }
        in_order(results)
    }

    /// Writes `groups`, which hold `keys`.
    async fn run(
        self: &Arc<Self>,
        namespace: NamespaceId,
        keys: &[Key],
        groups: Vec<PutGroup>,
        deadline: Deadline,
    ) -> Outcomes {
        if let Err(error) = self.endpoints.ready(deadline.at()).await {
            let error = PutError::from(error);
            let values = groups.iter().flat_map(|group| &group.values);
            return values.map(|value| (value.index, Err(error.clone()))).collect();
        }
        // Later gets must not use descriptors from before this put.
        self.cache.lock().invalidate(namespace, keys, self.session.options.clock.boot());
        let outcomes = self.run_groups(groups, deadline).await;
        // A descriptor that was resolved during the put may also be stale.
        self.cache.lock().invalidate(namespace, keys, self.session.options.clock.boot());
        outcomes
    }

    /// Runs each group in its own task to use all CPUs; a single group runs inline. Cancellation aborts all tasks.
    pub(super) async fn run_groups(self: &Arc<Self>, mut groups: Vec<PutGroup>, deadline: Deadline) -> Outcomes {
        if groups.len() == 1 {
            let group = groups.pop().expect("the length is one");
            return Box::pin(Arc::clone(self).run_group(group, &deadline)).await;
        }
        let mut tasks = JoinSet::new();
        let deadline = Arc::new(deadline);
        for group in groups {
            let (this, deadline) = (Arc::clone(self), Arc::clone(&deadline));
            tasks.spawn(Scope::current().run(async move { this.run_group(group, &deadline).await }));
        }
        let mut outcomes = Vec::new();
        while let Some(group) = tasks.join_next().await {
            match group {
                Ok(group) => outcomes.extend(group),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => {}
            }
        }
        outcomes
    }

    /// Writes one group. If a restore changes the shard count meanwhile, its unwritten values form new groups.
    async fn run_group(self: Arc<Self>, mut group: PutGroup, deadline: &Deadline) -> Outcomes {
        // Values in reserved memory must not wait, because the puts ahead may need that memory. A client with a silence
        // limit is a block client, which has a window of its own.
        let first_pool = Arc::clone(&group.pool);
        let mut admitted = None;
        if group.placed.is_none() && !self.session.skips_silent_nodes() {
            let bytes = group.values.len() * first_pool.key.slot_size as usize;
            let (throttle, progress) = (&first_pool.throttle, first_pool.progress());
            admitted = if deadline.is_moving() {
                let advanced_at = || progress.last().max(self.endpoints.last_progress(Direction::Write));
                Some(throttle.admit_patiently(bytes, advanced_at, deadline).await)
            } else {
                throttle.admit_values(bytes, progress, deadline.at()).await
            };
            if admitted.is_none() {
                let error = first_pool.why_shed(&self.pools);
                return group.values.iter().map(|value| (value.index, Err(error.clone()))).collect();
            }
        }

        let mut outcomes = Outcomes::with_capacity(group.values.len());
        let mut regrouped: BTreeMap<SlabPoolKey, Vec<PendingPut>> = BTreeMap::new();
        loop {
            let PutGroup { pool, values, placed } = group;
            let pipeline = PutPipeline { admitted: admitted.as_ref(), ..self.pipeline(&pool, deadline) };
            for value in pipeline.run(values, placed, &mut outcomes).await {
                regrouped.entry(pool.key.resharded(&value.key, self.session.control.shards())).or_default().push(value);
            }
            let Some((pool_key, values)) = regrouped.pop_first() else { return outcomes };
            group = PutGroup { pool: self.pools.get(pool_key), values, placed: None };
        }
    }

    pub(super) fn pipeline<'a>(&'a self, pool: &'a Arc<SlabPool>, deadline: &'a Deadline) -> PutPipeline<'a> {
        let Self { session, endpoints, window, versions, pools, .. } = self;
        PutPipeline { session, endpoints, window, versions, pools, pool, deadline, admitted: None }
    }
}

/// Lets other threads sum the payloads that are sent in place. The others are summed while they are copied.
fn share_checksums(copiers: &Copiers, values: &mut [PendingPut]) {
    fn lent(value: &PendingPut) -> Option<&Gather> {
        if let Payload::Lent(bytes) = &value.payload { Some(bytes) } else { None }
    }
    let sums = SharedSum::start(copiers, values.iter().filter_map(lent));
    values
        .iter_mut()
        .filter(|value| lent(value).is_some())
        .zip(sums)
        .for_each(|(value, sum)| value.shared_sum = Some(sum));
}

fn in_order(results: Vec<Option<Result<Version, PutError>>>) -> Vec<Result<Version, PutError>> {
    let missing = || PutError::Deadline { last: "its task ended early".to_owned() };
    results.into_iter().map(|result| result.unwrap_or_else(|| Err(missing()))).collect()
}
