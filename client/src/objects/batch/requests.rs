//! The requests that calls can share. A caller sends its own if few are in flight, or if its batch has failed.
//!
//! All but a delete may be repeated, so they get half of the time and leave the rest to a single request. A batch ends at
//! its earliest deadline, so deletes share one only if they have about the same time.

use super::batcher::{Batcher, Turn};
use crate::{
    boxed,
    error::CallError,
    objects::requests::shards::{Lookup, Query, Shards},
    session::request_ids::Duplicate,
    shared::Shared,
    write::page::slot_bytes,
};
use bytes::Bytes;
use quarry_proto::{rpc, v1};
use quarry_wire::{ids::ShardId, key::Key, object::ObjectKey, units::millis, version::Version};
use std::{sync::Arc, time::Duration};
use tokio::{runtime::Handle, time::Instant};
use tokio_util::task::TaskTracker;

/// A longer page is written alone, which saves it a copy.
pub(crate) const PAGE_BYTES_MAX: usize = 64 << 10;

/// The version that a delete has removed, if the key had one.
type Deleted = Result<Option<Version>, CallError>;

/// The open batches of a handle and its clones.
#[derive(Debug)]
pub(crate) struct Batches {
    /// Runs the batches. The runtime of a caller may stop while other callers wait.
    runtime: Handle,
    opens: Batcher<ShardId, v1::OpenObjectRequest, v1::OpenObjectReply>,
    /// By shard, slot size and copies.
    pages: Batcher<(ShardId, u32, u8), (Key, Bytes), ()>,
    publishes: Batcher<ShardId, v1::PublishObjectRequest, v1::PublishObjectReply>,
    stats: Batcher<(ShardId, Query), ObjectKey, Lookup>,
    /// By shard and [`time_class`].
    deletes: Batcher<(ShardId, u64), ObjectKey, Deleted>,
}

impl Batches {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self {
            runtime,
            opens: Batcher::default(),
            pages: Batcher::default(),
            publishes: Batcher::default(),
            stats: Batcher::default(),
            deletes: Batcher::default(),
        }
    }
}

impl Shards {
    /// `make` builds the request, whose ID the batch replaces.
    pub(crate) async fn open_in_batch(
        &self,
        shard: ShardId,
        make: impl FnOnce(v1::RequestId) -> v1::OpenObjectRequest,
        deadline: Instant,
    ) -> Turn<v1::OpenObjectReply> {
        let this = self.clone();
        let send = move |items: Vec<v1::OpenObjectRequest>, deadline| async move {
            let make = |first: v1::RequestId| {
                let id = |index| Some(v1::RequestId { random: first.random.wrapping_add(index), ..first });
                let items = (0..).zip(items.clone());
                let items = items.map(|(index, item)| v1::OpenObjectRequest { request: id(index), ..item });
                v1::OpenObjectsRequest { items: items.collect() }
            };
            let call =
                this.control().command(shard.0, Duplicate::Harmless, |id| rpc::open_objects(&make(id)), deadline);
            let replies = call.await.ok().map(|reply| reply.items).filter(|replies| replies.len() == items.len());
            replies.into_iter().flatten().map(|item| item.reply).collect()
        };
        let request = || make(v1::RequestId::default());
        self.batches.opens.submit(self.tasks(), shard, halfway(deadline), request, send).await
    }

    /// Stores the only or last page of an object. `copy` makes the payload that a batch takes.
    pub(crate) async fn store_in_batch(
        &self,
        shared: &Shared,
        copies: u8,
        (key, length): (Key, usize),
        copy: impl FnOnce() -> Bytes + Send,
        deadline: Instant,
    ) -> Turn<()> {
        let writer = Arc::clone(&shared.writer);
        let namespace = self.namespace;
        let pool = (key.shard(namespace, self.control().shards()), slot_bytes(length), copies);
        let send = move |pages, deadline| async move {
            let created = writer.put_pages(namespace, copies, pages, deadline).await;
            created.into_iter().map(|is_created| is_created.then_some(())).collect()
        };
        self.batches.pages.submit(self.tasks(), pool, halfway(deadline), || (key, copy()), send).await
    }

    #[boxed]
    pub(crate) async fn publish_in_batch(
        &self,
        shard: ShardId,
        request: &v1::PublishObjectRequest,
        deadline: Instant,
    ) -> Turn<v1::PublishObjectReply> {
        let this = self.clone();
        let send = move |items, deadline| async move {
            let request = v1::PublishObjectsRequest { items };
            let reply = this.control().call_leader(shard.0, rpc::publish_objects(&request), deadline).await;
            let replies = reply.ok().map(|reply| reply.items).filter(|replies| replies.len() == request.items.len());
            replies.into_iter().flatten().map(|item| item.reply).collect()
        };
        self.batches.publishes.submit(self.tasks(), shard, halfway(deadline), || request.clone(), send).await
    }

    /// The batch leaves after this call has begun, so its result is as fresh as that of a single stat.
    #[boxed]
    pub(crate) async fn stat_in_batch(&self, key: &ObjectKey, query: Query, deadline: Instant) -> Turn<Lookup> {
        let this = self.clone();
        let shard = self.shard_of(key);
        let send = move |keys: Vec<ObjectKey>, deadline| async move {
            let keys: Vec<&ObjectKey> = keys.iter().collect();
            this.look_up(shard, &keys, query, deadline).await.into_iter().flatten().map(Some).collect()
        };
        self.batches.stats.submit(self.tasks(), (shard, query), halfway(deadline), || key.clone(), send).await
    }

    #[boxed]
    pub(crate) async fn delete_in_batch(&self, key: &ObjectKey, deadline: Instant) -> Turn<Deleted> {
        let this = self.clone();
        let shard = self.shard_of(key);
        let send = move |keys: Vec<ObjectKey>, deadline| async move {
            let keys: Vec<&ObjectKey> = keys.iter().collect();
            match this.delete_keys(shard, &keys, deadline).await {
                Ok(versions) => versions.into_iter().map(|version| Some(Ok(version))).collect(),
                // Nothing was deleted, and the cause may be one key.
                Err(CallError::Refused(_)) => Vec::new(),
                Err(error) => vec![Some(Err(error)); keys.len()],
            }
        };
        let class = time_class(deadline.saturating_duration_since(Instant::now()));
        self.batches.deletes.submit(self.tasks(), (shard, class), deadline, || key.clone(), send).await
    }

    fn tasks(&self) -> (&TaskTracker, &Handle) {
        (&self.session.tasks, &self.batches.runtime)
    }
}

/// Rounds down to four significant bits of milliseconds. The times of one class differ by less than an eighth.
fn time_class(left: Duration) -> u64 {
    let left = millis(left);
    let shift = left.checked_ilog2().unwrap_or(0).saturating_sub(3);
    left >> shift << shift
}

fn halfway(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delete_shares_its_deadline_only_with_similar_ones() {
        let classes = [0, 9, 100, 9_000, 9_990, 10_000, 60_000].map(|ms| time_class(Duration::from_millis(ms)));
        assert_eq!(classes, [0, 9, 96, 8_192, 9_216, 9_216, 57_344]);
    }
}
