//! Request validation and refusals that several handlers share.

use crate::{
    groups::Groups,
    rpc::{self, not_bootstrapped},
    shard::HostedShard,
};
use quarry_meta_state::{Directory, RequestId, directory::nodes::NodeRefusal, shard::durable::Terms};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    key::Key,
    limits::{COPIES_MAX, HOLD_MAX, KEYS_PER_CALL_MAX},
    units::{LogTime, millis},
};
use std::time::Duration;

/// Parses a request ID. `part` distinguishes the commands of a request that was split.
pub(super) fn request_id(message: Option<v1::RequestId>, part: u64) -> Result<RequestId, Refusal> {
    let it = required("request", message)?;
    // An odd multiplier gives each part a distinct ID, and a large one makes collisions with other requests unlikely.
    let random = it.random.wrapping_add(part.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    Ok(RequestId { at: LogTime(it.applied_ms), random })
}

pub(super) fn parse_u8(field: &str, number: u32) -> Result<u8, Refusal> {
    u8::try_from(number).map_err(|_| Refusal::malformed(field, "at most 255", number))
}

/// Parses a key and checks that it belongs to this shard.
pub(super) fn key_of_shard(
    groups: &Groups,
    shard: &HostedShard,
    namespace: NamespaceId,
    bytes: &[u8],
) -> Result<Key, Refusal> {
    let key = convert::key(bytes)?;
    let expected = key.shard(namespace, groups.shard_count());
    if expected != shard.id {
        return Err(Refusal::WrongShard(v1::WrongShard { expected: expected.0, found: shard.id.0 }));
    }
    Ok(key)
}

/// Parses the keys of a read.
pub(super) fn keys_of_shard(
    groups: &Groups,
    shard: &HostedShard,
    namespace: NamespaceId,
    keys: &[bytes::Bytes],
) -> Result<Vec<Key>, Refusal> {
    if keys.len() > KEYS_PER_CALL_MAX {
        return Err(rpc::too_large("keys", KEYS_PER_CALL_MAX, keys.len()));
    }
    let mut parsed = Vec::with_capacity(keys.len());
    for bytes in keys {
        parsed.push(key_of_shard(groups, shard, namespace, bytes)?);
    }
    Ok(parsed)
}

/// Parses the options of a durable grant.
pub(super) fn terms(
    &v1::GrantWithRequest { copies, hold_ms, bulk, .. }: &v1::GrantWithRequest,
) -> Result<Terms, Refusal> {
    let Some(copies) = u8::try_from(copies).ok().filter(|copies| usize::from(*copies) <= COPIES_MAX) else {
        return Err(Refusal::malformed("copies", format_args!("at most {COPIES_MAX}"), copies));
    };
    if hold_ms > millis(HOLD_MAX) {
        return Err(Refusal::malformed("hold_ms", format_args!("at most {}", millis(HOLD_MAX)), hold_ms));
    }
    Ok(Terms {
        copies: (copies > 0).then_some(copies),
        hold: (hold_ms > 0).then(|| Duration::from_millis(hold_ms)),
        bulk,
    })
}

/// Checks that the namespace exists.
pub(super) fn check_namespace(directory: &Directory, namespace: NamespaceId) -> Result<(), Refusal> {
    match directory.namespace(namespace) {
        Some(_) => Ok(()),
        None => Err(Refusal::UnknownNamespace(v1::UnknownNamespace { id: namespace.0, name: String::new() })),
    }
}

pub(super) fn forgotten(node: NodeId) -> Refusal {
    let why =
        format!("{node} was forgotten, its number is never used again: give it another number, with a key of its own");
    Refusal::node_refused(v1::node_refused::Reason::Retired, node.0, why)
}

/// Converts the directory's refusal of a node command to its wire form.
pub(super) fn node_refused(refusal: NodeRefusal) -> Refusal {
    match refusal {
        NodeRefusal::NotInitialised => not_bootstrapped(),
        NodeRefusal::Untrusted { why } => Refusal::Untrusted(v1::Untrusted { why }),
        NodeRefusal::UnknownNode { .. } => Refusal::Untrusted(v1::Untrusted { why: refusal.to_string() }),
        NodeRefusal::Retired { node } => forgotten(node),
        NodeRefusal::Decommissioned { node } => {
            Refusal::node_refused(v1::node_refused::Reason::Decommissioned, node.0, &refusal)
        }
        NodeRefusal::Alive { node, .. } => Refusal::node_refused(v1::node_refused::Reason::Alive, node.0, &refusal),
        NodeRefusal::Label { found } => {
            Refusal::malformed("labels", "at most 64 bytes each", format_args!("{found} bytes"))
        }
        NodeRefusal::Address { found } => {
            Refusal::malformed("address", "1 to 256 bytes", format_args!("{found} bytes"))
        }
    }
}
