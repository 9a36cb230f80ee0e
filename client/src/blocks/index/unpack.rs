//! Takes over the replies that describe leased hits in runs. Nothing is proven here: a block load proves what it reads.
//!
//! A reply names its values by position. The leader of a sole shard adds the parts of each manifest that it can derive,
//! so the client derives the same manifests to learn the keys of those positions.
//!
//! A derived manifest needs no proof of its head. The signed key of each part contains a hash of the head's key and
//! version, and a block load checks that the parts fill its buffers.

use crate::{
    CallError, Key, blocks::values::key::Group, error::untrusted, read::resolve::runs::LeasedRuns,
    session::control::Control,
};
use bytes::Bytes;
use quarry_wire::{
    ids::NamespaceId,
    manifest::{MANIFEST_BYTES, Manifest},
    runs::Runs,
};
use std::{ops::Range, time::Duration};
use tokio::time::Instant;

/// The reply of one shard.
pub(crate) struct PackedReply<'a> {
    /// The indices of the request's keys among all keys.
    pub(crate) indices: &'a [usize],
    pub(crate) bytes: Bytes,
    /// From the request to the end of the lease, on the boot clock.
    pub(crate) lease: Range<Duration>,
    /// The number of the leader's revocation list.
    pub(crate) revocations: u64,
}

/// The block parts that a leader has added to the requested heads.
#[derive(Default)]
pub(crate) struct AddedParts {
    /// By head, its derived manifest and the position of its first part.
    manifests: Vec<Option<(Manifest, usize)>>,
    /// By position, the keys of the heads and then those of the parts.
    keys: Vec<Key>,
}

impl AddedParts {
    fn derive(heads: &[Key], group: Option<Group>, reply: &Runs) -> Result<Self, CallError> {
        let mut derived = vec![None; heads.len()];
        for value in reply.runs.iter().flat_map(|run| &run.values).filter(|it| it.payload_bytes == MANIFEST_BYTES) {
            if let Some(head) = heads.get(value.position) {
                derived[value.position] =
                    Manifest::derive(head, value.version, group.map(Group::tag), value.payload_crc);
            }
        }
        let parts: usize = derived.iter().flatten().map(|manifest| manifest.parts()).sum();
        check_positions(reply, heads.len() + parts)?;

        let mut added = Self { manifests: Vec::with_capacity(heads.len()), keys: Vec::with_capacity(reply.positions) };
        added.keys.extend_from_slice(heads);
        for manifest in derived {
            added.manifests.push(manifest.map(|manifest| (manifest, added.keys.len())));
            added.keys.extend(manifest.into_iter().flat_map(Manifest::part_keys));
        }
        Ok(added)
    }

    /// The manifest of the head at this position, if its parts were added.
    pub(crate) fn manifest(&self, head: usize) -> Option<Manifest> {
        self.manifests.get(head)?.map(|(manifest, _)| manifest)
    }

    /// The position of the first part of `manifest` and the keys of all, if they were added for this head.
    pub(crate) fn parts(&self, head: usize, manifest: Manifest) -> Option<(usize, &[Key])> {
        let (_, first) = self.manifests.get(head)?.filter(|(derived, _)| *derived == manifest)?;
        Some((first, &self.keys[first..first + manifest.parts()]))
    }
}

/// Joins the `replies` to a lookup of `keys`. In the result, a key's position is its index in `keys`.
pub(crate) async fn unpack(
    control: &Control,
    namespace: NamespaceId,
    keys: &[Key],
    group: Option<Group>,
    replies: Vec<PackedReply<'_>>,
    deadline: Instant,
) -> Result<(LeasedRuns, AddedParts), CallError> {
    let mut leased = LeasedRuns::default();
    let mut added = AddedParts::default();
    for PackedReply { indices, bytes, lease, revocations } in replies {
        let mut reply = Runs::decode(&bytes).map_err(|error| untrusted(&error.to_string()))?;
        control.ensure_revocations(revocations, deadline).await?;
        if has_unknown_signer(control, &reply) {
            control.view().write().forget_seen();
            control.describe(deadline).await?;
        }

        let has_parts = indices.len() == keys.len() && reply.positions > keys.len();
        let keys = if has_parts {
            added = AddedParts::derive(keys, group, &reply)?;
            &added.keys[..]
        } else {
            check_positions(&reply, indices.len())?;
            for value in reply.runs.iter_mut().flat_map(|run| &mut run.values) {
                value.position = indices[value.position];
            }
            keys
        };
        let view = control.view().read();
        for run in reply.runs {
            leased.push(&view, namespace, keys, run, lease.clone());
        }
    }
    Ok((leased, added))
}

/// Whether the age of the client's view could be why it does not trust a holder.
fn has_unknown_signer(control: &Control, reply: &Runs) -> bool {
    let view = control.view().read();
    let mut holders = reply.runs.iter().flat_map(|run| &run.holders);
    holders.any(|holder| view.check_signer(&holder.batch).is_err_and(|error| error.may_need_refresh()))
}

fn check_positions(reply: &Runs, expected: usize) -> Result<(), CallError> {
    if reply.positions == expected {
        return Ok(());
    }
    Err(untrusted(&format!("expected {expected} results, found {}", reply.positions)))
}
