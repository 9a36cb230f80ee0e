//! Finds values at the shard leaders by `Lookup`, which also counts them as used.
//!
//! A cluster below state version 10 lacks that call, and gets `Pin` and `Resolve` instead.

use super::{
    BlockError,
    keeper::{Keeper, Kept, PIN_MS, PIN_TTL},
    layout::MANIFEST_BYTES,
};
use crate::{
    CallError, GetError, Key, Namespace, Pin, Refusal,
    namespace::pins::Described,
    read::resolve::{self, ResolveOptions, cache::Resolved},
    session::{Session, calls},
};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_proto::{cause::Cause, confirmation::Confirmation, rpc, v1};
use quarry_wire::{
    ids::{PinId, ShardId},
    limits::{KEYS_PER_CALL_MAX, PINS_PER_CALL_MAX},
    units::millis,
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long a client assumes that the cluster still lacks `Lookup`.
const OLD_CLUSTER_FOR: Duration = Duration::from_secs(30);

/// What a call does with the values that it finds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Leases manifests, and pins the other values.
    PinHeads,
    PinParts,
    Lease,
    /// Only counts them as used.
    Touch,
}

/// The values that a call has found.
pub(super) struct Found {
    /// One per key.
    pub(super) values: Vec<Resolved>,
    pub(super) pin: Arc<Kept>,
    /// The first key that exists, but was beyond the limits of pins.
    pub(super) refused_from: Option<usize>,
}

/// The keys of one call, by their indices, and its reply.
struct Answer<'a> {
    shard: ShardId,
    indices: &'a [usize],
    /// When the request was sent, on the boot clock.
    sent: Duration,
    reply: v1::LookupReply,
}

pub(super) struct Index {
    pub(super) namespace: Namespace,
    keeper: Arc<Keeper>,
    /// When the cluster last refused `Lookup`.
    refused_at: Mutex<Option<Instant>>,
}

impl Index {
    pub(super) fn new(namespace: Namespace) -> Self {
        let keeper = Keeper::start(&namespace.shared().session, namespace.info().id);
        Self { namespace, keeper, refused_at: Mutex::default() }
    }

    fn session(&self) -> &Session {
        &self.namespace.shared().session
    }

    pub(super) fn is_old_cluster(&self) -> bool {
        self.refused_at.lock().is_some_and(|at| at.elapsed() < OLD_CLUSTER_FOR)
    }

    /// Reports a lookup's result for the cluster's metrics.
    pub(super) fn count(&self, blocks: usize, hits: usize) {
        if !self.is_old_cluster() {
            self.keeper.count(blocks, hits);
        }
    }

    pub(super) async fn find(&self, keys: &[Key], access: Access) -> Result<Found, BlockError> {
        let session = self.session();
        let deadline = session.deadline()?;
        while !self.is_old_cluster() {
            let shards = session.control.shards();
            match calls::call(session, "lookup", Box::pin(self.look_up(keys, access, deadline))).await {
                Err(CallError::Refused(refusal)) if Cause::of(&refusal) == Cause::StateVersion => {
                    *self.refused_at.lock() = Some(Instant::now());
                }
                found if session.control.shards() == shards => return Ok(found?),
                _ => {}
            }
        }
        Box::pin(self.find_in_old_cluster(keys, access, deadline)).await
    }

    async fn look_up(&self, keys: &[Key], access: Access, deadline: Instant) -> Result<Found, CallError> {
        let (session, namespace) = (self.session(), self.namespace.info().id);
        let by_shard = resolve::by_shard(&session.control, namespace, keys);
        let mut calls = Vec::new();
        for (shard, all) in &by_shard {
            for (number, indices) in (1..).zip(all.chunks(KEYS_PER_CALL_MAX)) {
                let following = all.len().saturating_sub(number * KEYS_PER_CALL_MAX);
                calls.push(self.call(*shard, keys, indices, following, access, deadline));
            }
        }
        let (mut leases, mut parts, mut ids) = (Vec::new(), Vec::new(), Vec::new());
        let (mut failure, mut refused_from) = (None, None);
        for answer in join_all(calls).await {
            let Ok(Answer { shard, indices, sent, reply }) = answer.map_err(|error| failure = Some(error)) else {
                continue;
            };
            let refused = reply.refused_from.and_then(|at| indices.get(at as usize).copied());
            refused_from = refused_from.into_iter().chain(refused).min();
            leases.extend(reply.leased.filter(|it| !it.items.is_empty()).map(|leased| (indices, sent, leased)));
            if let Some(pinned) = reply.pinned {
                let keys = indices.iter().map(|index| keys[*index].clone()).collect();
                parts.push(Described { shard, sent, ms: PIN_MS, keys, reply: pinned });
                ids.push((shard, reply.pins.into_iter().map(PinId::from).collect()));
            }
        }
        // From here on, an error releases the pins.
        let pin = self.keeper.keep(Pin::described(self.namespace.shared(), namespace, parts), ids);
        failure.map_or(Ok(()), Err)?;
        pin.verify(deadline).await?;
        let mut values: Vec<Resolved> = keys.iter().map(|key| Ok(pin.location(key))).collect();
        for (indices, sent, reply) in leases {
            let keys: Vec<&Key> = indices.iter().map(|index| &keys[*index]).collect();
            let lease = Duration::from_millis(reply.lease_ms.into()).min(session.options.lease);
            let times = (sent, sent + lease - lease / 100);
            let leased = resolve::verify_reply(&session.control, namespace, &keys, &reply, times, deadline).await?;
            for (index, value) in indices.iter().zip(leased).filter(|(_, value)| !matches!(value, Ok(None))) {
                values[*index] = value;
            }
        }
        Ok(Found { values, pin, refused_from })
    }

    async fn call<'a>(
        &self,
        shard: ShardId,
        keys: &[Key],
        indices: &'a [usize],
        following: usize,
        access: Access,
        deadline: Instant,
    ) -> Result<Answer<'a>, CallError> {
        let session = self.session();
        let pins = matches!(access, Access::PinHeads | Access::PinParts);
        let mut cargo = self.keeper.cargo(shard, if pins { PINS_PER_CALL_MAX } else { 0 });
        let lease = if access == Access::Touch { 0 } else { millis(session.options.lease) };
        let mut request = v1::LookupRequest {
            shard: shard.0,
            namespace: self.namespace.info().id.0,
            keys: resolve::encode_keys(indices.iter().map(|index| &keys[*index])),
            owner: session.writer_bytes.clone(),
            pin_ms: if pins { PIN_MS } else { 0 },
            lease_ms: u32::try_from(lease).unwrap_or(0),
            manifest_bytes: (access != Access::PinParts).then_some(MANIFEST_BYTES),
            following: u32::try_from(following).unwrap_or(u32::MAX),
            release: cargo.releases.iter().map(|pin| (*pin).into()).collect(),
            tally: cargo.tally,
            seen: session.control.view().read().seen(),
            repeats_below: u32::MAX,
            were_loading: 0,
        };
        // One call waits only briefly for values on disk. A long budget waits for as long as their number falls.
        let (sent, mut reply) = loop {
            if deadline < Instant::now() + session.options.attempt_timeout {
                request.repeats_below = 0;
            }
            let call = rpc::lookup(&request).accepting(Confirmation::LeaderLease);
            // Read the clock before the first attempt, so that `sent` precedes whichever attempt executes.
            let sent = session.options.clock.boot();
            let reply =
                session.control.call_leader(shard.0, call.if_unknown(Refusal::upgrade_unfinished), deadline).await?;
            if !(1..request.repeats_below).contains(&reply.loading) {
                break (sent, reply);
            }
            (request.repeats_below, request.were_loading) = (reply.loading, reply.loading);
        };
        cargo.tally = None;
        cargo.releases.retain(|_| !reply.released);
        if let Some(leased) = &mut reply.leased {
            session.control.record_reply(shard.0, leased.applied_ms, leased.changes.take());
        }
        Ok(Answer { shard, indices, sent, reply })
    }

    async fn find_in_old_cluster(&self, keys: &[Key], access: Access, deadline: Instant) -> Result<Found, BlockError> {
        let (session, namespace) = (self.session(), self.namespace.info().id);
        if matches!(access, Access::PinHeads | Access::PinParts) {
            let pin = self.keeper.keep(self.namespace.pin(keys, PIN_TTL).await?, Vec::new());
            return Ok(Found {
                values: keys.iter().map(|key| Ok(pin.location(key))).collect(),
                pin,
                refused_from: None,
            });
        }
        let options = ResolveOptions { lease: session.options.lease, confirmation: Confirmation::LeaderLease };
        let values = resolve::all(session, namespace, keys, options, deadline).await;
        let is_unanswered = |error: &&GetError| matches!(error, GetError::Deadline { .. } | GetError::Call(_));
        if let Some(error) = values.iter().filter_map(|value| value.as_ref().err()).find(is_unanswered) {
            return Err(error.clone().into());
        }
        let pin = self.keeper.keep(Pin::described(self.namespace.shared(), namespace, Vec::new()), Vec::new());
        Ok(Found { values, pin, refused_from: None })
    }
}
