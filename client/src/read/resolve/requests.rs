//! Resolves keys to descriptors, batched by shard. `proof.rs` verifies the replies.
//!
//! A lease starts before its request is sent, runs on the boot clock and is shortened by one percent (*Leases hold*).
//! Gets come here through `batcher.rs`. Pins and lookups send their own requests, and share [`verify_reply`].

use super::{
    cache::Resolved,
    proof::{self, Proof, batches},
    signatures::{self, Checks},
};
use crate::{
    error::{CallError, GetError, untrusted},
    session::{Session, control::Control},
};
use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use quarry_proto::{confirmation::Confirmation, rpc, v1};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    key::Key,
    limits::KEYS_PER_CALL_MAX,
    units::millis,
    version::Version,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The parameters of a resolve.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResolveOptions {
    pub(crate) lease: Duration,
    pub(crate) confirmation: Confirmation,
}

impl ResolveOptions {
    const PROBE: Self = Self { lease: Duration::ZERO, confirmation: Confirmation::Majority };
}

/// Groups the indices of `keys` by shard.
pub(crate) fn by_shard(control: &Control, namespace: NamespaceId, keys: &[Key]) -> BTreeMap<ShardId, Vec<usize>> {
    let shards = control.shards();
    let mut by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
    for (index, key) in keys.iter().enumerate() {
        by_shard.entry(key.shard(namespace, shards)).or_default().push(index);
    }
    by_shard
}

/// Resolves `keys` without a lease, so the locations must not be read. One result per key, in order.
pub(crate) async fn probe(session: &Session, namespace: NamespaceId, keys: &[Key], deadline: Instant) -> Vec<Resolved> {
    all(session, namespace, keys, ResolveOptions::PROBE, deadline).await
}

/// Resolves `keys` at their shards. One result per key, in order.
async fn all(
    session: &Session,
    namespace: NamespaceId,
    keys: &[Key],
    options: ResolveOptions,
    deadline: Instant,
) -> Vec<Resolved> {
    let query = |shard, keys: Vec<Key>| async move {
        let key_refs: Vec<&Key> = keys.iter().collect();
        match call(session, namespace, shard, &key_refs, options, deadline).await {
            Ok(resolved) => resolved,
            Err(error) => keys.iter().map(|_| Err(error.clone().into())).collect(),
        }
    };
    each_shard(&session.control, namespace, keys, query).await
}

/// Queries the shards of `keys` concurrently, and again if the shard count changes. One result per key, in order.
pub(crate) async fn each_shard<T, F: Future<Output = Vec<Result<T, GetError>>>>(
    control: &Control,
    namespace: NamespaceId,
    keys: &[Key],
    query: impl Fn(ShardId, Vec<Key>) -> F,
) -> Vec<Result<T, GetError>> {
    loop {
        let shards = control.shards();
        let results = each_shard_once(control, namespace, keys, &query).await;
        if control.shards() == shards {
            return results;
        }
    }
}

async fn each_shard_once<T, F: Future<Output = Vec<Result<T, GetError>>>>(
    control: &Control,
    namespace: NamespaceId,
    keys: &[Key],
    query: &impl Fn(ShardId, Vec<Key>) -> F,
) -> Vec<Result<T, GetError>> {
    let by_shard = by_shard(control, namespace, keys);
    let calls = by_shard.iter().flat_map(|(shard, indexes)| {
        indexes.chunks(KEYS_PER_CALL_MAX).map(move |indexes| {
            let results = query(*shard, indexes.iter().map(|index| keys[*index].clone()).collect());
            async move { (indexes, results.await) }
        })
    });
    let mut results: Vec<Option<_>> = keys.iter().map(|_| None).collect();
    for (indexes, resolved) in join_all(calls).await {
        for (index, resolved) in indexes.iter().zip(resolved) {
            results[*index] = Some(resolved);
        }
    }
    let missing = || GetError::Call(untrusted("the reply has no result for this key"));
    results.into_iter().map(|result| result.unwrap_or_else(|| Err(missing()))).collect()
}

/// Returns the current version of `key`, using a shared read-index round and no lease.
pub(crate) async fn current_version(
    control: &Control,
    namespace: NamespaceId,
    shard: ShardId,
    key: &Key,
    deadline: Instant,
) -> Result<Option<Version>, CallError> {
    let reply = send_resolve(control, namespace, shard, &[key], ResolveOptions::PROBE, deadline).await?;
    match reply.items.into_iter().next() {
        Some(item) if item.found => {
            let version = item.version.ok_or_else(|| untrusted("a key without a version"))?;
            Ok(Some(Version::try_from(version).map_err(|error| untrusted(&error.to_string()))?))
        }
        Some(_) => Ok(None),
        None => Err(untrusted("the reply has no result for this key")),
    }
}

/// The keys of a request. They share one allocation, which also makes the copy for each attempt cheap.
pub(crate) fn encode_keys<'a>(keys: impl Iterator<Item = &'a Key> + Clone) -> Vec<Bytes> {
    let mut shared = BytesMut::with_capacity(keys.clone().map(|key| key.as_bytes().len()).sum());
    let encode = |key: &Key| {
        shared.extend_from_slice(key.as_bytes());
        shared.split().freeze()
    };
    keys.map(encode).collect()
}

async fn send_resolve(
    control: &Control,
    namespace: NamespaceId,
    shard: ShardId,
    keys: &[&Key],
    options: ResolveOptions,
    deadline: Instant,
) -> Result<v1::ResolveReply, CallError> {
    let request = v1::ResolveRequest {
        shard: shard.0,
        namespace: namespace.0,
        keys: encode_keys(keys.iter().copied()),
        lease_ms: u32::try_from(millis(options.lease)).unwrap_or(0),
        stale: false,
        seen: control.view().read().seen(),
    };
    let call = rpc::resolve(&request).accepting(options.confirmation);
    let mut reply = control.call_leader(shard.0, call, deadline).await?;
    control.record_reply(shard.0, reply.applied_ms, reply.changes.take());
    Ok(reply)
}

/// Resolves `keys` in one call to `shard`. One result per key, in order.
pub(crate) async fn call(
    session: &Session,
    namespace: NamespaceId,
    shard: ShardId,
    keys: &[&Key],
    options: ResolveOptions,
    deadline: Instant,
) -> Result<Vec<Resolved>, CallError> {
    let sent = session.options.clock.boot();
    let reply = send_resolve(&session.control, namespace, shard, keys, options, deadline).await?;
    let lease = lease_span(sent, reply.lease_ms, options.lease);
    verify_reply(session, namespace, keys, &reply, lease, Checks::AllCopies, deadline).await
}

/// The start and the end of a lease of `granted_ms`, for which a request was `sent` at this boot time.
pub(crate) fn lease_span(sent: Duration, granted_ms: u32, wanted: Duration) -> (Duration, Duration) {
    let lease = Duration::from_millis(granted_ms.into()).min(wanted);
    (sent, sent + lease - lease / 100)
}

/// Verifies a resolve reply. Returns one result per key, in order, valid from `sent` until `lease_end`.
pub(crate) async fn verify_reply(
    session: &Session,
    namespace: NamespaceId,
    keys: &[&Key],
    reply: &v1::ResolveReply,
    (sent, lease_end): (Duration, Duration),
    checks: Checks,
    deadline: Instant,
) -> Result<Vec<Resolved>, CallError> {
    if reply.items.len() != keys.len() {
        return Err(untrusted(&format!("expected {} results, found {}", keys.len(), reply.items.len())));
    }
    let control = &session.control;
    control.ensure_revocations(reply.revocations, deadline).await?;
    let revocations = control.view().read().revocation_epoch();
    let is_durable = control.view().read().is_durable(namespace);
    let prove = |batches| {
        let hashes = reply.hashes.as_chunks().0;
        let mut proof = Proof { namespace, is_durable, batches, hashes, sent, lease_end, revocations };
        Vec::from_iter(keys.iter().zip(&reply.items).map(|(key, item)| proof.verify_item(key, item)))
    };
    if checks == Checks::OneCopy {
        let values = prove(batches(control, &reply.batches, deadline).await?);
        if signatures::check_one_copy(session, &values) {
            return Ok(values);
        }
    }
    let mut batches = batches(control, &reply.batches, deadline).await?;
    proof::check_signatures(&control.view().read(), &mut batches);
    Ok(prove(batches))
}
