//! `Pin`: keeps values in place during long reads. `KeepPins`, in `lookup.rs`, renews and releases pins.
//!
//! The reply describes the values as `Resolve` does. It may be built from a later state, because pinned values do not
//! move. A request ID makes the call idempotent.
//!
//! A call whose keys are all absent writes no entry.
//!
//! Durable values are loaded first. One that still has no copy in memory is not pinned, and is found without copies.
//! A `cache` value that does not return from disk within a quarter of the time is absent.

use super::resolve::{add_directory_changes, build_reply};
use crate::{
    calls::refusals::{self, unexpected_outcome},
    groups::Groups,
    replica::{grants::request_refused, hosted::Hosted, proposer::AppliedCommand},
    service::{
        messages::millis_u32,
        validate::{check_readable, key_of_shard, pin_duration, request_id},
    },
    shard::{HostedShard, admission::Growth, loads::Demand, tier::Repeats},
};
use quarry_meta_state::{
    Shard,
    shard::{
        PinMiss, PinRefusal, PinRequest, PinTerm, Pinned, Resolved, ShardCommand, ShardOutcome, durable::Availability,
    },
};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    ids::{NamespaceId, PinId, ShardId},
    key::Key,
    limits::{KEYS_PER_PIN_MAX, PIN_KEY_BYTES_MAX},
    units::{LogTime, millis},
    version::Version,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How long a pin waits for loads and for the memory that they need.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn pin(groups: &Groups, request: v1::PinRequest, deadline: Instant) -> Result<v1::PinReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    let owner = convert::writer_id(&request.owner)?;
    let namespace = NamespaceId(request.namespace);
    shard.check_history(namespace)?;
    if request.keys.len() > KEYS_PER_PIN_MAX {
        return Err(refusals::too_large("keys", KEYS_PER_PIN_MAX, request.keys.len()));
    }
    let keys: Result<Vec<Key>, Refusal> =
        request.keys.iter().map(|key| key_of_shard(groups, shard.id, namespace, key)).collect();
    let keys = keys?;
    let bytes = keys.iter().map(|key| key.as_bytes().len()).sum();
    if bytes > PIN_KEY_BYTES_MAX {
        return Err(refusals::too_large("the keys of a pin", PIN_KEY_BYTES_MAX, bytes));
    }
    shard.catch_up(request.seen, deadline).await?;
    let duration = pin_duration("duration_ms", request.duration_ms)?;
    let command =
        PinRequest { request: request_id(request.request, 0)?, owner, namespace, keys: keys.clone(), duration };
    if !shard.hosted.read(|state| state.has_outcome(command.request)) {
        shard.admission.admit(namespace, Growth::Pin { keys: keys.len() }, deadline).await?;
    }
    if shard.hosted.read(|state| state.is_durable(namespace)) {
        load(shard, namespace, &keys, deadline).await?;
    }
    let disk_timeout = deadline.saturating_duration_since(Instant::now()) / 4;
    shard.load_from_disk(namespace, &keys, |_| true, disk_timeout, Repeats::default()).await;
    let done = match confirm_miss(&shard.hosted, &command, deadline).await? {
        Some(missed) => missed,
        None => {
            let _admitted = shard.hosted.read(|state| shard.eviction.pin_limit.admit(state, &command))?;
            shard.hosted.propose(ShardCommand::Pin(command), deadline).await?
        }
    };
    let pinned = match done.outcome {
        ShardOutcome::Pin(Ok(pinned)) => pinned,
        ShardOutcome::Pin(Err(refusal)) => return Err(pin_refused(refusal, done.at)),
        other => return Err(unexpected_outcome(&other)),
    };
    for outcome in &pinned.keys {
        if let Err(PinMiss::WrongShard { expected, found }) = outcome {
            return Err(Refusal::WrongShard(v1::WrongShard { expected: expected.0, found: found.0 }));
        }
    }
    if pinned.pin.is_none() {
        groups.directory.read(|directory| check_readable(directory, namespace, &keys))?;
    }
    let values = shard.hosted.read(|state| {
        let kept = match pinned.pin {
            Some(pin) => state.pinned(owner, pin).ok_or_else(|| unknown(pin))?,
            None => Vec::new(),
        };
        let usage = Some((&shard.eviction.leased_values, done.at));
        let (reply, leased) = build_reply(state, &shard.trees, in_order(state, namespace, &keys, &pinned, kept), usage);
        shard.leases.touch(&leased.slabs, done.at);
        Ok(reply)
    });
    let mut values: v1::ResolveReply = values?;
    shard.count_lookup(namespace, &values);
    values.lease_ms = millis_u32(pinned.term.duration);
    values.applied_ms = done.at.0;
    add_directory_changes(groups, &mut values, request.seen);
    let pin = pinned.pin.map(Into::into);
    let until_ms = pinned.term.until.0;
    Ok(v1::PinReply { pin, values: Some(values), until_ms })
}

/// The outcome that `command` would have, if none of its keys exists and a majority confirms that.
async fn confirm_miss(
    replica: &Hosted<Shard>,
    command: &PinRequest,
    deadline: Instant,
) -> Result<Option<AppliedCommand<ShardOutcome>>, Refusal> {
    let PinRequest { request, namespace, ref keys, duration, .. } = *command;
    let is_miss = |state: &Shard| !state.has_outcome(request) && !keys.iter().any(|key| state.has(namespace, key));
    if keys.is_empty() || !replica.read(is_miss) {
        return Ok(None);
    }
    let missed = |state: &Shard, now: LogTime| {
        if !is_miss(state) {
            return None;
        }
        // This is the pin's period, not a Raft term.
        let term = PinTerm { duration, until: now.after(duration) };
        let pinned = Pinned { pin: None, term, keys: vec![Err(PinMiss::NotFound); keys.len()] };
        Some(AppliedCommand { at: state.log_time(), outcome: ShardOutcome::Pin(Ok(pinned)) })
    };
    replica.read_linearized(deadline, missed).await
}

/// Loads the values that have a confirmed page but no copy in memory, as far as memory allows.
///
/// # Errors
/// [`Refusal`] if a later attempt can load more of them.
async fn load(shard: &HostedShard, namespace: NamespaceId, keys: &[Key], deadline: Instant) -> Result<(), Refusal> {
    let now = Instant::now();
    let until = now + LOAD_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
    let unloaded = |state: &Shard| -> Vec<Key> {
        let is_loadable = |key: &&Key| {
            let located = state.locate(namespace, key, &BTreeSet::new());
            located.is_some_and(|it| it.availability == Availability::Present && it.resident.is_empty())
        };
        keys.iter().filter(is_loadable).cloned().collect()
    };
    loop {
        shard.loads.load(Demand::Pin, namespace, shard.hosted.read(unloaded), until).await;
        let left = shard.hosted.read(unloaded);
        if left.is_empty() {
            return Ok(());
        }
        if until <= Instant::now() + refusals::RETRY {
            // If the metadata budget has refused the loads, that is the cause.
            shard.admission.admit_load(namespace)?;
            let is_delayed = left.iter().any(|key| shard.loads.is_loading(namespace, key))
                || shard.hosted.read(|state| state.room().values().any(|room| room.quarantined > 0));
            let why = format!("{} values to pin are loading or waiting for memory", left.len());
            return if is_delayed { Err(refusals::not_ready(why, refusals::RETRY)) } else { Ok(()) };
        }
        sleep(refusals::RETRY).await;
    }
}

/// The pinned values in request order. A `cache` value that has lost all its copies is `None`.
fn in_order(
    state: &Shard,
    namespace: NamespaceId,
    keys: &[Key],
    pinned: &Pinned,
    kept: Vec<Resolved>,
) -> Vec<Option<Resolved>> {
    let kept: BTreeMap<(Key, Version), Resolved> = (kept.into_iter())
        .filter(|value| !value.copies.is_empty())
        .map(|value| ((value.key.clone(), value.version), value))
        .collect();
    let value = |(name, outcome): (&Key, &Result<Version, PinMiss>)| {
        if let Ok(version) = outcome
            && let Some(value) = kept.get(&(name.clone(), *version))
        {
            return Some(value.clone());
        }
        if !state.is_durable(namespace) || *outcome == Err(PinMiss::NotFound) {
            return None;
        }
        // This durable value had no copy in memory. Any copy that it has gained since is not pinned.
        Some(Resolved { copies: Vec::new(), ..state.resolve(namespace, name)? })
    };
    keys.iter().zip(&pinned.keys).map(value).collect()
}

fn unknown(pin: PinId) -> Refusal {
    Refusal::UnknownPin(v1::UnknownPin { pin: Some(pin.into()) })
}

fn duration_refused(most: Duration, found: Duration) -> Refusal {
    Refusal::malformed("duration_ms", format_args!("1 to {}", millis(most)), millis(found))
}

/// Converts a refusal to its wire form. `at` is the stamp of the refused entry.
fn pin_refused(refusal: PinRefusal, at: LogTime) -> Refusal {
    let too_many = |resource: &str, limit: u32, retry_after: Duration| {
        Refusal::TooManyRequests(v1::TooManyRequests {
            resource: resource.to_owned(),
            limit: limit.into(),
            found: u64::from(limit) + 1,
            retry_after_ms: millis(retry_after),
        })
    };
    match refusal {
        PinRefusal::Request(refusal) => request_refused(refusal, at),
        PinRefusal::Duration { most, found } => duration_refused(most, found),
        PinRefusal::Keys { most, found } => Refusal::malformed("keys", format_args!("1 to {most} keys"), found),
        PinRefusal::OwnersPins { limit, retry_after } => too_many("pins of one client in a shard", limit, retry_after),
        PinRefusal::ShardsPins { limit, retry_after } => too_many("pins of a shard", limit, retry_after),
    }
}
