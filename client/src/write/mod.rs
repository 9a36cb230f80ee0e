//! Puts: from values to committed slots.
//!
//! Decides which values go together: those of one kind of frame (namespace, shard, slot size), which share a line. Leaves how they flow to
//! `flow.rs`, slabs to `line.rs` and `slab.rs`, filling frames in place to `reserve.rs`, and what an outcome means to `retry.rs`.

mod commit;
mod commit_queue;
mod flow;
mod frames;
mod line;
mod open;
mod pending;
pub(crate) mod pool_key;
mod post;
mod slab;
mod slots;
mod versions;

use crate::{
    calls::Scope,
    endpoints::Endpoints,
    error::PutError,
    read::cache::Cache,
    session::Session,
    types::{PutItem, PutMode},
};
use flow::{Flow, Lot, Outcomes};
use line::SlabPools;
use parking_lot::Mutex;
use pending::{Payload, Value};
use pool_key::LineId;
use quarry_fabric::{Pool, SoleSpan, Span};
use quarry_wire::{ids::NamespaceId, key::Key, version::Version};
use std::{collections::BTreeMap, ops::Range, sync::Arc};
use tokio::{task::JoinSet, time::Instant};
use versions::VersionClock;

/// The write path: assigns versions, groups values by slab pool and runs one pipeline per group.
#[derive(Debug)]
pub(crate) struct Writer {
    session: Arc<Session>,
    endpoints: Arc<Endpoints>,
    cache: Arc<Mutex<Cache>>,
    window: Arc<Pool>,
    versions: VersionClock,
    pools: Arc<SlabPools>,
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

    pub(crate) fn clear_slab_pools(&self) {
        self.pools.clear();
    }

    /// Writes all of `items`. One result per item, in their order.
    pub(crate) async fn put_many(
        self: &Arc<Self>,
        namespace: NamespaceId,
        items: Vec<PutItem>,
    ) -> Vec<Result<Version, PutError>> {
        let count = items.len();
        let deadline = match self.session.deadline() {
            Ok(deadline) => deadline,
            Err(error) => return (0..count).map(|_| Err(PutError::from(error.clone()))).collect(),
        };
        let mut results: Vec<Option<Result<Version, PutError>>> = (0..count).map(|_| None).collect();
        let shards = self.session.control.view().read().shards();
        let keys: Vec<Key> = items.iter().map(|item| item.key.clone()).collect();
        let mut by_line: BTreeMap<LineId, Vec<Value>> = BTreeMap::new();
        for (index, PutItem { key, bytes, mode }) in items.into_iter().enumerate() {
            let found = bytes.len() as u64;
            match LineId::of(namespace, &key, found, shards) {
                Ok(line) => {
                    let values = by_line.entry(line).or_insert_with(|| Vec::with_capacity(count - index));
                    values.push(Value::new(self.versions.next(), index, key, Payload::Given(bytes), found, mode));
                }
                Err(error) => results[index] = Some(Err(error)),
            }
        }
        let lots = by_line.into_iter().map(|(id, values)| Lot::new(self.pools.get(id), values, None));
        for (index, result) in self.run(namespace, &keys, lots.collect(), deadline).await {
            results[index] = Some(result);
        }
        in_order(results)
    }

    /// Writes frames whose payloads the caller filled in place. One result per frame, in order.
    ///
    /// `memory` holds the slots in the order of `lines`, which lists the indices into `frames` for each pool.
    pub(crate) async fn put_placed(
        self: &Arc<Self>,
        namespace: NamespaceId,
        memory: Option<SoleSpan>,
        lines: Vec<(LineId, Vec<usize>)>,
        frames: Vec<(Key, Range<usize>)>,
        mode: PutMode,
    ) -> Vec<Result<Version, PutError>> {
        let deadline = match self.session.deadline() {
            Ok(deadline) => deadline,
            Err(error) => return frames.iter().map(|_| Err(PutError::from(error.clone()))).collect(),
        };
        let mut rest = memory.map(Span::from);
        let lots = lines.into_iter().map(|(id, indices)| {
            let whole = rest.take().expect("each line has its slots");
            let placed = match whole.split(indices.len() * id.slot_size as usize) {
                Ok((placed, others)) => {
                    rest = Some(others);
                    placed
                }
                Err(last) => last,
            };
            let values = indices.into_iter().map(|index| {
                let (key, place) = &frames[index];
                Value::new(self.versions.next(), index, key.clone(), Payload::Placed, place.len() as u64, mode)
            });
            Lot::new(self.pools.get(id), values.collect(), Some(placed))
        });
        let lots = lots.collect();
        let keys: Vec<Key> = frames.iter().map(|(key, _)| key.clone()).collect();
        let mut results: Vec<Option<Result<Version, PutError>>> = keys.iter().map(|_| None).collect();
        for (index, result) in self.run(namespace, &keys, lots, deadline).await {
            results[index] = Some(result);
        }
        in_order(results)
    }

    /// Writes `lots`, which hold `keys`.
    async fn run(
        self: &Arc<Self>,
        namespace: NamespaceId,
        keys: &[Key],
        lots: Vec<Lot>,
        deadline: Instant,
    ) -> Outcomes {
        if let Err(error) = self.endpoints.ready(deadline).await {
            let error = PutError::from(error);
            let values = lots.iter().flat_map(|lot| &lot.values);
            return values.map(|value| (value.index, Err(error.clone()))).collect();
        }
        // A get that begins from now on must not be answered from before.
        self.cache.lock().invalidate(namespace, keys, self.session.options.clock.boot());
        let outcomes = self.run_lots(lots, deadline).await;
        // Again: what was resolved meanwhile may be from before.
        self.cache.lock().invalidate(namespace, keys, self.session.options.clock.boot());
        outcomes
    }

    /// Runs each lot in a task of its own, so that they use all processors; a single one runs right here. Dropping the caller drops them all.
    async fn run_lots(self: &Arc<Self>, mut lots: Vec<Lot>, deadline: Instant) -> Outcomes {
        if lots.len() == 1 {
            let lot = lots.pop().expect("there is one");
            return Box::pin(Arc::clone(self).run_lot(lot, deadline)).await;
        }
        let mut tasks = JoinSet::new();
        for lot in lots {
            tasks.spawn(Scope::current().run(Arc::clone(self).run_lot(lot, deadline)));
        }
        let mut outcomes = Vec::new();
        while let Some(lot) = tasks.join_next().await {
            match lot {
                Ok(lot) => outcomes.extend(lot),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => {}
            }
        }
        outcomes
    }

    async fn run_lot(self: Arc<Self>, lot: Lot, deadline: Instant) -> Outcomes {
        let Self { session, endpoints, window, versions, pools, .. } = &*self;
        let Lot { line, values, placed, demand } = lot;
        let flow = Flow { session, endpoints, window, versions, pools, line: &line, deadline };
        flow.run(values, placed, demand).await
    }
}

fn in_order(results: Vec<Option<Result<Version, PutError>>>) -> Vec<Result<Version, PutError>> {
    let missing = || PutError::Deadline { last: "its task ended early".to_owned() };
    results.into_iter().map(|result| result.unwrap_or_else(|| Err(missing()))).collect()
}
