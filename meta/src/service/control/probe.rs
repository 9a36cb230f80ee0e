//! `Exists` and `List`. Their replies give no access to memory, so they carry no lease or signature and do not count as
//! use for eviction.
//!
//! Both are linearizable, share read-index rounds with `Resolve`, and read at a single applied index.

use crate::{
    groups::Groups,
    service::validate::{check_namespace, check_readable, check_values, keys_of_shard, list_bounds},
    shard::HostedShard,
};
use quarry_meta_state::{Shard, shard::Listed};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    limits::{KEY_BYTES_MAX, KEYS_PER_CALL_MAX, MESSAGE_BYTES_MAX},
};
use tokio::time::Instant;

/// Maximum encoding overhead per listed key.
const LISTED_OVERHEAD: usize = 96;

// A full page of the longest keys fits in a message.
const _: () = assert!(KEYS_PER_CALL_MAX * (KEY_BYTES_MAX + LISTED_OVERHEAD) < MESSAGE_BYTES_MAX);

pub(crate) async fn exists(
    groups: &Groups,
    request: v1::ExistsRequest,
    deadline: Instant,
) -> Result<v1::ExistsReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    let namespace = NamespaceId(request.namespace);
    let keys = keys_of_shard(groups, shard, namespace, &request.keys)?;
    let read = |state: &Shard| {
        let mut present = vec![0_u8; keys.len().div_ceil(8)];
        for (index, key) in keys.iter().enumerate() {
            present[index / 8] |= u8::from(state.has(namespace, key)) << (index % 8);
        }
        v1::ExistsReply { present: present.into(), applied_ms: state.log_time().0 }
    };
    let reply = at_one_index(groups, shard, request.seen, deadline, read).await?;
    if reply.present.iter().all(|bits| *bits == 0) {
        // Any hit proves that the namespace exists, so only a complete miss needs this check.
        groups.directory.read(|directory| check_readable(directory, namespace, &keys))?;
    }
    Ok(reply)
}

pub(crate) async fn list(
    groups: &Groups,
    request: v1::ListRequest,
    deadline: Instant,
) -> Result<v1::ListReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    let namespace = NamespaceId(request.namespace);
    shard.check_history(namespace)?;
    let (after, limit) = list_bounds(&request)?;
    groups.directory.read(|directory| check_values(directory, namespace))?;
    let read = |state: &Shard| {
        let mut found = state.list(namespace, &request.prefix, after.as_ref());
        let entries: Vec<v1::Listed> = found.by_ref().take(limit).map(listed).collect();
        let more = entries.len() == limit && found.next().is_some();
        v1::ListReply { entries, more, applied_ms: state.log_time().0 }
    };
    let reply = at_one_index(groups, shard, request.seen, deadline, read).await?;
    if reply.entries.is_empty() {
        groups.directory.read(|directory| check_namespace(directory, namespace))?;
    }
    Ok(reply)
}

/// Reads the shard as its confirmed leader, after it has reached the caller's feed position.
pub(crate) async fn at_one_index<R>(
    groups: &Groups,
    shard: &HostedShard,
    seen: Option<v1::Ordinal>,
    deadline: Instant,
    read: impl FnOnce(&Shard) -> R,
) -> Result<R, Refusal> {
    groups.ensure_bootstrapped()?;
    shard.hosted.leads()?;
    shard.catch_up(seen, deadline).await?;
    shard.hosted.read_linearized(deadline, |state, _| read(state)).await
}

fn listed(it: Listed<'_>) -> v1::Listed {
    v1::Listed {
        key: it.key.as_bytes().to_vec().into(),
        version: Some(it.version.into()),
        payload_bytes: it.payload_bytes,
        payload_crc: it.payload_crc,
        copies: u32::try_from(it.copies).expect("at most COPIES_MAX"),
    }
}
