//! Finds values at the shard leaders by `LookupShards`, which also counts them as used.
//!
//! Leased hits arrive in runs, which `unpack.rs` takes over unproven.
//!
//! Lookups, stores and touches call [`Index::find`]. It builds the requests for each shard, sends them through
//! `leaders.rs`, verifies the other replies, and hands their pins to `keeper.rs`, which renews them.
//!
//! A request also carries a *piggyback*: the releases of earlier pins, and counts of hits for the metrics. That saves
//! them a call of their own.

use super::{
    keeper::{Keeper, Kept, PIN_MS, Piggyback, ShardPins},
    leaders::{self, Answer},
    unpack::{AddedParts, PackedReply, unpack},
};
use crate::{
    CallError, Key, Namespace, Pin,
    blocks::{BlockError, values::key::Group},
    namespace::pins::{self, Described},
    read::resolve::{self, cache::Resolved, signatures::Checks},
    session::{Session, calls},
};
use bytes::Bytes;
use quarry_proto::v1;
use quarry_wire::{
    ids::{PinId, ShardId},
    limits::{KEYS_PER_CALL_MAX, PINS_PER_CALL_MAX},
    manifest::MANIFEST_BYTES,
    units::millis,
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The lease of a hit that is not pinned.
const HIT_LEASE_MS: u32 = 2_000;
pub(crate) const HIT_LEASE: Duration = Duration::from_millis(HIT_LEASE_MS as u64);

/// A leader ranks a call's values a millisecond higher for each key that follows. The next piece of a job is sent later,
/// which would outrank them if it has few keys. So this many are added.
const NEXT_PIECE_KEYS: usize = 1_000;

/// What a call does with the values that it finds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Leases manifests, and pins the other values.
    PinHeads,
    /// Pins all values.
    PinParts,
    /// Like `PinHeads`, but the leader may lease all values, and add the parts of manifests.
    LeaseHeads,
    /// Like `PinParts`, but the leader may lease them.
    LeaseParts,
    /// Leases them for a caller that reads only manifests.
    Inspect,
    /// Only counts them as used.
    Touch,
}

impl Access {
    const fn finds_hits(self) -> bool {
        !matches!(self, Self::Inspect | Self::Touch)
    }

    const fn leases_hits(self) -> bool {
        matches!(self, Self::LeaseHeads | Self::LeaseParts)
    }

    /// The group whose manifests the leader derives. A request names only one, so those of others need a second call.
    fn group(self, keys: &[Key]) -> Option<Group> {
        if self == Self::LeaseHeads { keys.first().map(Group::of) } else { None }
    }
}

/// The values that a call has found.
pub(crate) struct Found {
    /// The proven values, one per key. A value in the runs of `kept` is absent here.
    pub(crate) values: Vec<Resolved>,
    pub(crate) kept: Arc<Kept>,
    pub(crate) added: AddedParts,
    /// The index of the first key that exists, but that its shard refused to pin because too much is pinned already.
    pub(crate) refused_from: Option<usize>,
}

/// The keys of one request.
struct Batch<'a> {
    shard: ShardId,
    /// Their indices among all keys.
    indices: &'a [usize],
    /// The keys of this shard in later requests, and those of later pieces.
    following: usize,
    piggyback: Piggyback<'a>,
}

pub(crate) struct Index {
    pub(crate) namespace: Namespace,
    keeper: Arc<Keeper>,
}

impl Index {
    pub(crate) fn new(namespace: Namespace) -> Self {
        let keeper = Keeper::start(&namespace.shared().session, namespace.info().id);
        Self { namespace, keeper }
    }

    fn session(&self) -> &Session {
        &self.namespace.shared().session
    }

    /// Reports a lookup's result for the cluster's metrics.
    pub(crate) fn count(&self, blocks: usize, hits: usize) {
        self.keeper.count(blocks, hits);
    }

    /// Finds `keys`, and starts again if a restore changes the number of shards meanwhile.
    ///
    /// About `later` values of the same prompt follow in further pieces. Eviction takes those first.
    pub(crate) async fn find(&self, keys: &[Key], later: usize, access: Access) -> Result<Found, BlockError> {
        let session = self.session();
        let deadline = session.deadline()?;
        loop {
            let shards = session.control.shards();
            let found = calls::call(session, "lookup", Box::pin(self.look_up(keys, later, access, deadline))).await;
            if session.control.shards() == shards {
                return Ok(found?);
            }
        }
    }

    async fn look_up(&self, keys: &[Key], later: usize, access: Access, deadline: Instant) -> Result<Found, CallError> {
        let session = self.session();
        let namespace = self.namespace.info().id;
        let by_shard = resolve::by_shard(&session.control, namespace, keys);
        let later = if later > 0 { later + NEXT_PIECE_KEYS } else { 0 };
        let mut batches = Vec::new();
        for (&shard, all) in &by_shard {
            for (number, indices) in (1..).zip(all.chunks(KEYS_PER_CALL_MAX)) {
                let following = all.len().saturating_sub(number * KEYS_PER_CALL_MAX) + later;
                // Only a log entry carries releases. A call that is unlikely to write one would just delay them.
                let releases =
                    if matches!(access, Access::PinHeads | Access::PinParts) { PINS_PER_CALL_MAX } else { 0 };
                batches.push(Batch { shard, indices, following, piggyback: self.keeper.piggyback(shard, releases) });
            }
        }
        let requests = batches.iter().map(|batch| self.request(batch, keys, access, deadline)).collect();
        let answers = leaders::send(session, requests, deadline).await;
        self.accept(keys, access, batches.into_iter().zip(answers).collect(), deadline).await
    }

    fn request(&self, batch: &Batch<'_>, keys: &[Key], access: Access, deadline: Instant) -> v1::LookupRequest {
        let session = self.session();
        let lease = match access {
            Access::Touch => Duration::ZERO,
            Access::LeaseHeads | Access::LeaseParts => HIT_LEASE,
            Access::PinHeads | Access::PinParts | Access::Inspect => session.options.lease,
        };
        v1::LookupRequest {
            shard: batch.shard.0,
            namespace: self.namespace.info().id.0,
            keys: resolve::encode_keys(batch.indices.iter().map(|index| &keys[*index])),
            owner: session.writer_bytes.clone(),
            pin_ms: if access.finds_hits() { PIN_MS } else { 0 },
            lease_ms: u32::try_from(millis(lease)).unwrap_or(0),
            manifest_bytes: if matches!(access, Access::PinParts | Access::LeaseParts) {
                None
            } else {
                Some(MANIFEST_BYTES)
            },
            following: u32::try_from(batch.following).unwrap_or(u32::MAX),
            release: batch.piggyback.releases.iter().map(|pin| (*pin).into()).collect(),
            tally: batch.piggyback.tally,
            seen: session.control.view().read().seen(),
            // The client repeats the request if some values, but fewer than this, are still loading from disk.
            repeats_below: if leaders::may_repeat(session, deadline) { u32::MAX } else { 0 },
            were_loading: 0,
            lease_hits: access.leases_hits(),
            accepts_runs: access.leases_hits(),
            group_tag: access.group(keys).map(|group| Bytes::copy_from_slice(&group.tag())).unwrap_or_default(),
        }
    }

    /// Takes over the pins and leases of the answers, and verifies the descriptors that are not in runs.
    async fn accept(
        &self,
        keys: &[Key],
        access: Access,
        answers: Vec<(Batch<'_>, Result<Answer, CallError>)>,
        deadline: Instant,
    ) -> Result<Found, CallError> {
        let session = self.session();
        let namespace = self.namespace.info().id;
        // The replies with values that are leased only to be inspected, such as manifests. No hit keeps them.
        let mut other_leases = Vec::new();
        let mut packed = Vec::new();
        let mut parts = Vec::new();
        let mut pin_ids = Vec::new();
        let mut failure = None;
        let mut refused_from = None;
        for (Batch { shard, indices, mut piggyback, .. }, answer) in answers {
            let Answer { sent, reply } = match answer {
                Ok(answer) => answer,
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            // The keeper sends again what is left in `piggyback`, so remove what the leader has accepted.
            piggyback.tally = None;
            if reply.released {
                piggyback.releases.clear();
            }
            let refused = reply.refused_from.and_then(|at| indices.get(at as usize).copied());
            refused_from = refused_from.into_iter().chain(refused).min();
            if let Some(pinned) = reply.pinned {
                let keys = indices.iter().map(|index| keys[*index].clone()).collect();
                parts.push(Described { shard, sent, ms: PIN_MS, keys, reply: pinned });
                pin_ids.push(ShardPins { shard, pins: reply.pins.into_iter().map(PinId::from).collect() });
            }
            let mut leased = reply.leased.unwrap_or_default();
            session.control.record_reply(shard.0, leased.applied_ms, leased.changes.take());
            if !reply.runs.is_empty() && access.leases_hits() {
                let lease = sent..pins::end(sent, leased.lease_ms.min(HIT_LEASE_MS));
                packed.push(PackedReply { indices, bytes: reply.runs, lease, revocations: leased.revocations });
            } else if !leased.items.is_empty() {
                other_leases.push((indices, sent, leased));
            }
        }

        let mut pin = Pin::described(self.namespace.shared(), namespace, parts);
        let mut added = AddedParts::default();
        match unpack(&session.control, namespace, keys, access.group(keys), packed, deadline).await {
            Ok(unpacked) => (pin.runs, added) = unpacked,
            Err(error) => failure = failure.or(Some(error)),
        }
        // From here on, an error releases the pins.
        let kept = self.keeper.keep(pin, pin_ids);
        if let Some(error) = failure {
            return Err(error);
        }
        kept.verify(deadline).await?;
        let mut values: Vec<Resolved> = keys.iter().map(|key| kept.resolved(key)).collect();
        for (indices, sent, reply) in other_leases {
            let keys: Vec<&Key> = indices.iter().map(|index| &keys[*index]).collect();
            let lease = Duration::from_millis(reply.lease_ms.into()).min(session.options.lease);
            // The lease ends one percent early here, to allow for clock drift.
            let times = (sent, sent + lease - lease / 100);
            let leased =
                resolve::verify_reply(session, namespace, &keys, &reply, times, Checks::OneCopy, deadline).await?;
            for (index, value) in indices.iter().zip(leased).filter(|(_, value)| !matches!(value, Ok(None))) {
                values[*index] = value;
            }
        }
        Ok(Found { values, kept, added, refused_from })
    }
}
