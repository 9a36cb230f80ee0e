//! What `index.rs` needs only for meta nodes of older releases.
//!
//! A cluster below state version 10 lacks the call `Lookup`, and gets `Pin` and `Resolve` instead. A leader of release
//! 0.3.0 leases hits, but describes them one by one instead of in runs. The client proves those at once.

use super::{BlockError, keeper::PIN_TTL, key::Group};
use crate::{
    GetError, Key, Namespace, Pin,
    read::resolve::{self, ResolveOptions, cache::Resolved},
};
use quarry_proto::{confirmation::Confirmation, v1};
use quarry_wire::manifest::{MANIFEST_BYTES, Manifest};
use tokio::time::Instant;

/// Finds `keys` without `Lookup`. Returns one value per key, and their pin, which is empty unless `should_pin`.
pub(super) async fn find(
    namespace: &Namespace,
    keys: &[Key],
    should_pin: bool,
    deadline: Instant,
) -> Result<(Vec<Resolved>, Pin), BlockError> {
    if should_pin {
        let pin = namespace.pin(keys, PIN_TTL).await?;
        return Ok((keys.iter().map(|key| Ok(pin.location(key))).collect(), pin));
    }
    let session = &namespace.shared().session;
    let options = ResolveOptions { lease: session.options.lease, confirmation: Confirmation::LeaderLease };
    let values = resolve::all(session, namespace.info().id, keys, options, deadline).await;
    let is_unanswered = |error: &&GetError| matches!(error, GetError::Deadline { .. } | GetError::Call(_));
    if let Some(error) = values.iter().filter_map(|value| value.as_ref().err()).find(is_unanswered) {
        return Err(error.clone().into());
    }
    Ok((values, Pin::described(namespace.shared(), namespace.info().id, Vec::new())))
}

/// The keys of all `items`: the heads, and after them the block parts that the leader has added. The reply omits the
/// keys of those, so they are computed from each head's key and version.
///
/// The items are not verified yet. `search.rs` therefore derives each manifest again from its verified descriptor.
pub(super) fn with_part_keys(mut heads: Vec<Key>, items: &[v1::Resolved], group: Option<Group>) -> Vec<Key> {
    let derive = |(head, item): (&Key, &v1::Resolved)| {
        let version = item.version.clone()?.try_into().ok()?;
        Manifest::derive(head, version, group.map(Group::tag), item.payload_crc)
    };
    let manifests = heads.iter().zip(items).filter(|(_, item)| item.payload_bytes == MANIFEST_BYTES).filter_map(derive);
    let parts = Vec::from_iter(manifests.flat_map(Manifest::part_keys).take(items.len().saturating_sub(heads.len())));
    heads.extend(parts);
    heads
}
