//! Request validation and refusals that several handlers share.

use crate::{
    calls::refusals::{self, not_bootstrapped},
    groups::Groups,
    shard::HostedShard,
};
use quarry_meta_state::{
    Directory, RequestId,
    directory::{Namespace, nodes::NodeRefusal},
    shard::durable::Terms,
};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_wire::{
    ids::{NamespaceId, NodeId, ShardId},
    key::Key,
    limits::{COPIES_MAX, HOLD_MAX, KEY_BYTES_MAX, KEYS_PER_CALL_MAX, PIN_MAX, VERSION_AHEAD_MAX},
    object::PageKey,
    units::{LogTime, millis},
    version::HybridClock,
};
use std::time::Duration;

/// Parses a request ID. `part` distinguishes the commands of a request that was split.
pub(crate) fn request_id(message: Option<v1::RequestId>, part: u64) -> Result<RequestId, Refusal> {
    let it = required("request", message)?;
    // An odd multiplier gives each part a distinct ID, and a large one makes collisions with other requests unlikely.
    let random = it.random.wrapping_add(part.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    Ok(RequestId { at: LogTime(it.applied_ms), random })
}

pub(crate) fn parse_u8(field: &str, number: u32) -> Result<u8, Refusal> {
    u8::try_from(number).map_err(|_| Refusal::malformed(field, "at most 255", number))
}

/// Parses a key and checks that it belongs to this shard.
pub(crate) fn key_of_shard(
    groups: &Groups,
    shard: ShardId,
    namespace: NamespaceId,
    bytes: &[u8],
) -> Result<Key, Refusal> {
    let key = convert::key(bytes)?;
    let expected = key.shard(namespace, groups.shard_count());
    if expected != shard {
        return Err(Refusal::WrongShard(v1::WrongShard { expected: expected.0, found: shard.0 }));
    }
    Ok(key)
}

/// Parses the keys of a read.
pub(crate) fn keys_of_shard(
    groups: &Groups,
    shard: &HostedShard,
    namespace: NamespaceId,
    keys: &[bytes::Bytes],
) -> Result<Vec<Key>, Refusal> {
    if keys.len() > KEYS_PER_CALL_MAX {
        return Err(refusals::too_large("keys", KEYS_PER_CALL_MAX, keys.len()));
    }
    shard.check_history(namespace)?;
    let mut parsed = Vec::with_capacity(keys.len());
    for bytes in keys {
        parsed.push(key_of_shard(groups, shard.id, namespace, bytes)?);
    }
    Ok(parsed)
}

/// Parses the duration of a pin.
pub(crate) fn pin_duration(field: &str, ms: u32) -> Result<Duration, Refusal> {
    let duration = Some(Duration::from_millis(ms.into())).filter(|it| !it.is_zero() && *it <= PIN_MAX);
    duration.ok_or_else(|| Refusal::malformed(field, format_args!("1 to {}", millis(PIN_MAX)), ms))
}

/// Parses the options of a durable grant.
pub(crate) fn terms(
    &v1::GrantWithRequest { copies, hold_ms, bulk, .. }: &v1::GrantWithRequest,
) -> Result<Terms, Refusal> {
    let copies = self::copies(copies)?;
    if hold_ms > millis(HOLD_MAX) {
        return Err(Refusal::malformed("hold_ms", format_args!("at most {}", millis(HOLD_MAX)), hold_ms));
    }
    let hold = if hold_ms > 0 { Some(Duration::from_millis(hold_ms)) } else { None };
    Ok(Terms { copies, hold, bulk })
}

/// Parses a number of copies. Zero stands for the namespace's.
pub(crate) fn copies(copies: u32) -> Result<Option<u8>, Refusal> {
    match u8::try_from(copies) {
        Ok(copies) if usize::from(copies) <= COPIES_MAX => Ok((copies > 0).then_some(copies)),
        Ok(_) | Err(_) => Err(Refusal::malformed("copies", format_args!("at most {COPIES_MAX}"), copies)),
    }
}

/// Checks that a version is not too far ahead of this node's wall clock, unless it directly follows `current`.
pub(crate) fn check_version(clock: HybridClock, wall_ms: u64, current: Option<HybridClock>) -> Result<(), Refusal> {
    if !clock.too_far_ahead(wall_ms, current) {
        return Ok(());
    }
    let version_ms = clock.wall_ms();
    let limit_ms = millis(VERSION_AHEAD_MAX);
    Err(Refusal::VersionAhead(v1::VersionAhead { version_ms, wall_ms, limit_ms }))
}

/// Validates a listing. Returns its exclusive lower bound and its maximum entries.
pub(crate) fn list_bounds(request: &v1::ListRequest) -> Result<(Option<Key>, usize), Refusal> {
    if request.prefix.len() > KEY_BYTES_MAX {
        return Err(refusals::too_large("prefix", KEY_BYTES_MAX, request.prefix.len()));
    }
    let after = if request.after.is_empty() { None } else { Some(convert::key(&request.after)?) };
    let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
    if !(1..=KEYS_PER_CALL_MAX).contains(&limit) {
        return Err(Refusal::malformed("limit", format_args!("1 to {KEYS_PER_CALL_MAX}"), limit));
    }
    Ok((after, limit))
}

/// Refuses a call about values in a namespace of objects, or in a deleted one.
pub(crate) fn check_values(directory: &Directory, namespace: NamespaceId) -> Result<(), Refusal> {
    check_not_deleted(directory, namespace)?;
    let known = directory.object_policy(namespace).and_then(|_| directory.namespace(namespace));
    known.map_or(Ok(()), |known| Err(holds_objects(known)))
}

/// Checks that `keys` can name values of `namespace`. In a namespace of objects, only the keys of pages can.
pub(crate) fn check_readable(directory: &Directory, namespace: NamespaceId, keys: &[Key]) -> Result<(), Refusal> {
    check_namespace(directory, namespace)?;
    let are_pages = || keys.iter().all(|key| PageKey::parse(key).is_some());
    check_values(directory, namespace).or_else(|refusal| if are_pages() { Ok(()) } else { Err(refusal) })
}

pub(crate) fn holds_objects(namespace: &Namespace) -> Refusal {
    Refusal::malformed("namespace", "a namespace of values", format_args!("{:?}, which holds objects", namespace.name))
}

/// Checks that the namespace exists.
pub(crate) fn check_namespace(directory: &Directory, namespace: NamespaceId) -> Result<(), Refusal> {
    check_not_deleted(directory, namespace)?;
    match directory.namespace(namespace) {
        Some(_) => Ok(()),
        None => Err(Refusal::UnknownNamespace(v1::UnknownNamespace { id: namespace.0, name: String::new() })),
    }
}

/// Refuses a call about a deleted namespace. The name tells the caller that waiting is of no use.
pub(crate) fn check_not_deleted(directory: &Directory, namespace: NamespaceId) -> Result<(), Refusal> {
    let Some(Namespace { id, name, .. }) = directory.deleted_namespace(namespace) else { return Ok(()) };
    Err(Refusal::UnknownNamespace(v1::UnknownNamespace { id: id.0, name: name.clone() }))
}

pub(crate) fn forgotten(node: NodeId) -> Refusal {
    let why =
        format!("{node} was forgotten, its number is never used again: give it another number, with a key of its own");
    Refusal::node_refused(v1::node_refused::Reason::Retired, node.0, why)
}

/// The refusal of a new node that would store the data of an encrypted cluster readably.
pub(crate) fn plain_node(node: NodeId) -> Refusal {
    let expected = "encrypted, as the cluster is: start it with the section [encryption]";
    Refusal::malformed(&node.to_string(), expected, "a plain folder")
}

/// Converts the directory's refusal of a node command to its wire form.
pub(crate) fn node_refused(refusal: NodeRefusal) -> Refusal {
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
