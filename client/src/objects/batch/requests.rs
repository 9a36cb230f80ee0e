//! The requests that calls can share. Each method returns `None` or `false` if its caller must send its own.
//!
//! All but a delete may be repeated, so they get half of the time and leave the rest to a single request.
//!
//! That is so if the handle does not batch (`batches` is `None`), if no other call has joined the batch, or if the
//! batch has failed.

use super::batcher::Batcher;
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
use quarry_wire::{ids::ShardId, key::Key, object::ObjectKey, version::Version};
use std::sync::Arc;
use tokio::time::Instant;

/// A longer page is written alone, which saves it a copy.
pub(crate) const PAGE_BYTES_MAX: usize = 64 << 10;

/// The version that a delete has removed, if the key had one.
type Deleted = Result<Option<Version>, CallError>;

/// The open batches of a handle and its clones.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    opens: Batcher<ShardId, v1::OpenObjectRequest, Option<v1::OpenObjectReply>>,
    /// By shard, slot size and copies.
    pages: Batcher<(ShardId, u32, u8), (Key, Bytes), bool>,
    publishes: Batcher<ShardId, v1::PublishObjectRequest, Option<v1::PublishObjectReply>>,
    stats: Batcher<ShardId, ObjectKey, Lookup>,
    deletes: Batcher<ShardId, ObjectKey, Deleted>,
}

impl Shards {
    /// `make` builds the request, whose ID the batch replaces.
    pub(crate) async fn open_in_batch(
        &self,
        shard: ShardId,
        make: impl FnOnce(v1::RequestId) -> v1::OpenObjectRequest,
        deadline: Instant,
    ) -> Option<v1::OpenObjectReply> {
        let batcher = &self.batches.as_ref()?.opens;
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
        let request = (make(v1::RequestId::default()), halfway(deadline));
        let reply = batcher.submit(&self.session.tasks, shard, request, send).await??;
        self.control().record_reply(shard.0, reply.applied_ms, None);
        Some(reply)
    }

    /// Stores the only or last page of an object.
    #[boxed]
    pub(crate) async fn store_in_batch(
        &self,
        shared: &Shared,
        copies: u8,
        page: (Key, Bytes),
        deadline: Instant,
    ) -> bool {
        let Some(batches) = &self.batches else { return false };
        let writer = Arc::clone(&shared.writer);
        let namespace = self.namespace;
        let pool = (page.0.shard(namespace, self.control().shards()), slot_bytes(page.1.len()), copies);
        let send = move |pages, deadline| async move { writer.put_pages(namespace, copies, pages, deadline).await };
        batches.pages.submit(&self.session.tasks, pool, (page, halfway(deadline)), send).await.unwrap_or(false)
    }

    #[boxed]
    pub(crate) async fn publish_in_batch(
        &self,
        shard: ShardId,
        request: &v1::PublishObjectRequest,
        deadline: Instant,
    ) -> Option<v1::PublishObjectReply> {
        let batcher = &self.batches.as_ref()?.publishes;
        let this = self.clone();
        let send = move |items, deadline| async move {
            let request = v1::PublishObjectsRequest { items };
            let reply = this.control().call_leader(shard.0, rpc::publish_objects(&request), deadline).await;
            let replies = reply.ok().map(|reply| reply.items).filter(|replies| replies.len() == request.items.len());
            replies.into_iter().flatten().map(|item| item.reply).collect()
        };
        batcher.submit(&self.session.tasks, shard, (request.clone(), halfway(deadline)), send).await?
    }

    /// The batch leaves after this call has begun, so its result is as fresh as that of a single stat.
    #[boxed]
    pub(crate) async fn stat_in_batch(&self, key: &ObjectKey, deadline: Instant) -> Option<Lookup> {
        let batcher = &self.batches.as_ref()?.stats;
        let this = self.clone();
        let shard = self.shard_of(key);
        let send = move |keys: Vec<ObjectKey>, deadline| async move {
            let keys: Vec<&ObjectKey> = keys.iter().collect();
            this.look_up(shard, &keys, Query::Stat, deadline).await.unwrap_or_default()
        };
        batcher.submit(&self.session.tasks, shard, (key.clone(), halfway(deadline)), send).await
    }

    #[boxed]
    pub(crate) async fn delete_in_batch(&self, key: &ObjectKey, deadline: Instant) -> Option<Deleted> {
        let batcher = &self.batches.as_ref()?.deletes;
        let this = self.clone();
        let shard = self.shard_of(key);
        let send = move |keys: Vec<ObjectKey>, deadline| async move {
            let keys: Vec<&ObjectKey> = keys.iter().collect();
            match this.delete_keys(shard, &keys, deadline).await {
                Ok(versions) => versions.into_iter().map(Ok).collect(),
                // Nothing was deleted, and the cause may be one key.
                Err(CallError::Refused(_)) => Vec::new(),
                Err(error) => vec![Err(error); keys.len()],
            }
        };
        batcher.submit(&self.session.tasks, shard, (key.clone(), deadline), send).await
    }
}

fn halfway(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}
