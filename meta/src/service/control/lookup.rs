//! Answers `LookupShards` and `KeepPins` on a shard's leader. The block client makes these calls to find
//! which blocks of a prompt the cache has, and to keep the hits in memory until the engine has loaded them.
//!
//! A lookup has four steps:
//!
//! 1. It waits for values on disk, for a quarter of its time. The late ones count as misses, and keep loading. But if
//!    the client has offered to ask again for that many, the call ends here, and replies only with their number.
//! 2. It finds the values' slots in the local replica, and touches their slabs.
//! 3. It pins the hits by a log entry. If a value has left its slot before that entry, it finds and pins it again.
//! 4. It leases the block manifests.
//!
//! If the client allows it, the leader leases all hits instead, and `runs.rs` replaces steps 2 to 4 by one pass.
//!
//! Step 2 could read a deposed leader's state, so the leader confirms afterwards that it led in that term. The entry of
//! step 3 proves that. Otherwise step 4 confirms it as `Resolve` does, so that a miss writes no entry.
//!
//! `lookup.rs` and `late_pin.rs` in `tests/models/src` model this protocol.

use super::{
    resolve::{add_directory_changes, build_reply, readable},
    runs::{Packed, RunSearch},
};
use crate::{
    calls::refusals::{self, unexpected_outcome},
    config::SHARDS_MAX,
    groups::Groups,
    replica::grants::REPLANS_MAX,
    service::{
        messages::millis_u32,
        validate::{check_namespace, keys_of_shard, pin_duration},
    },
    shard::{
        HostedShard,
        read_leases::{self, Leased},
        tier::{DiskWait, Repeats},
    },
};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use quarry_meta_state::{
    Shard,
    shard::{KeepPins, PinRuns, PinnedRuns, Resolved, ShardCommand, ShardOutcome, SlotRef, SlotRun, metadata::Part},
};
use quarry_proto::{confirmation::Confirmation, convert, refusal::Refusal, v1};
use quarry_raft::Term;
use quarry_wire::{
    ids::{NamespaceId, Ordinal, PinId, ShardId, WriterId},
    key::Key,
    limits::{COMMAND_BYTES_MAX, KEYS_PER_CALL_MAX, LEASE_MAX, PINS_PER_CALL_MAX},
    manifest::GroupTag,
};
use std::{iter, mem, num::NonZeroUsize, time::Duration};
use tokio::time::Instant;

/// The maximum number of runs in one command. A run is a range of adjacent slots of one slab.
const RUNS_MAX: usize = 1024;
// A run encodes to at most 19 bytes, and a pin's ID to 15.
const _: () = assert!(RUNS_MAX * 19 + PINS_PER_CALL_MAX * 15 + 256 <= COMMAND_BYTES_MAX);

/// A requested key whose value is in memory.
#[derive(Clone, Copy)]
struct Hit {
    /// The position of the key in the request.
    key_index: usize,
    slot: SlotRef,
}

/// The hits of one lookup. Each list is in the order of the request.
#[derive(Default)]
struct Hits {
    /// The values that have the length of a block manifest. They are leased, and never pinned.
    manifests: Vec<Hit>,
    /// All other values, which are whole blocks or block parts.
    blocks: Vec<Hit>,
}

/// A checked request.
struct Lookup<'a> {
    shard: &'a HostedShard,
    /// The term in which the slots are found.
    term: Term,
    namespace: NamespaceId,
    keys: Vec<Key>,
    owner: WriterId,
    deadline: Instant,
}

/// The result of pinning the hits of one lookup. The default means that nothing was proposed.
#[derive(Default)]
struct Pinned {
    /// Whether a log entry was applied. It has confirmed the leadership, and released the client's earlier pins.
    has_entry: bool,
    pins: Vec<PinId>,
    /// The pinned value of each requested key. The list is empty unless an entry was applied.
    values: Vec<Option<Resolved>>,
    /// The index of the first key that the limits on pins have excluded.
    refused_from: Option<usize>,
}

/// Runs the lookups of several shards concurrently. The client sends the call to the first shard's leader, so only that
/// shard's refusal fails the call. Any other shard that refuses gets an empty item, and the client asks it separately.
pub(crate) async fn lookup_shards(
    groups: &Groups,
    requests: Vec<v1::LookupRequest>,
    confirmation: Confirmation,
    deadline: Instant,
) -> Result<v1::LookupShardsReply, Refusal> {
    if requests.len() > SHARDS_MAX as usize {
        return Err(refusals::too_large("items", SHARDS_MAX as usize, requests.len()));
    }
    let keys = requests.iter().map(|request| request.keys.len()).sum();
    if keys > KEYS_PER_CALL_MAX {
        return Err(refusals::too_large("keys", KEYS_PER_CALL_MAX, keys));
    }
    if !requests.is_sorted_by(|one, next| one.shard < next.shard) {
        return Err(Refusal::malformed("items", "ascending shards", "another order"));
    }
    if let Some(first) = requests.first() {
        // A later refusal would leave the pins of the other shards to expire.
        groups.shard(ShardId(first.shard))?.hosted.leads()?;
    }
    let replies = join_all(requests.into_iter().map(|request| lookup(groups, request, confirmation, deadline))).await;
    if let Some(Err(refusal)) = replies.first() {
        return Err(refusal.clone());
    }
    let items = replies.into_iter().map(|reply| v1::lookup_shards_reply::Item { reply: reply.ok() }).collect();
    Ok(v1::LookupShardsReply { items })
}

/// Runs the lookup of one shard.
async fn lookup(
    groups: &Groups,
    request: v1::LookupRequest,
    confirmation: Confirmation,
    deadline: Instant,
) -> Result<v1::LookupReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    let term = shard.hosted.leads()?;
    let namespace = NamespaceId(request.namespace);
    let keys = keys_of_shard(groups, shard, namespace, &request.keys)?;
    let owner = convert::writer_id(&request.owner)?;
    let release = pin_ids("release", &request.release)?;
    let pin_for = if request.pin_ms > 0 { Some(pin_duration("pin_ms", request.pin_ms)?) } else { None };
    let group = group_tag(&request.group_tag)?;
    shard.catch_up(request.seen, deadline).await?;
    check_cache(groups, shard, namespace)?;

    let mut disk_wait = DiskWait::None;
    if pin_for.is_some() || request.lease_ms > 0 {
        // A client that will load the blocks always asks for a pin. It asks only for a lease before it stores or
        // touches blocks. It then reads only manifests, so the other values can stay on disk.
        let is_wanted = |bytes| pin_for.is_some() || request.manifest_bytes == Some(bytes);
        let disk_timeout = deadline.saturating_duration_since(Instant::now()) / 4;
        // The client asks again if some values are late, but fewer than `repeats_below`. Its next call passes their
        // number back as `were_loading`, for the metrics.
        let were_late = NonZeroUsize::new(request.were_loading as usize);
        let repeats = Repeats { below: request.repeats_below as usize, were_late };
        disk_wait = shard.load_from_disk(namespace, &keys, is_wanted, disk_timeout, repeats).await;
        if let DiskWait::Continues { loading } = disk_wait {
            // The client will ask again, so nothing is pinned or leased yet.
            return Ok(v1::LookupReply { loading: u32::try_from(loading).unwrap_or(u32::MAX), ..Default::default() });
        }
    }
    let lookup = Lookup { shard, term, namespace, keys, owner, deadline };

    // A block is useless without those before it, so the end of a prompt must be evicted first. The last slab gets
    // `used` as its time of use, and each earlier one a millisecond more. A long prompt continues in further calls. So
    // `used` lies a millisecond in the future for each of their keys, which ranks these slabs above theirs.
    let following_keys = request.following.min(u16::MAX.into());
    let used = shard.hosted.log_now()?.after(Duration::from_millis(following_keys.into()));
    // The client releases a pin right after its block load, so a pin frees memory sooner than a lease. The leader
    // therefore pins while writers or loads from disk need memory.
    let may_lease = request.lease_hits && disk_wait == DiskWait::None && !shard.eviction.writers_wait();
    let wanted_lease = Duration::from_millis(request.lease_ms.into());
    if may_lease && !wanted_lease.is_zero() {
        // A part has a key of its own, which may hash to any shard. Only a sole shard is sure to know all parts.
        let has_all_parts = groups.shards.len() == 1;
        let manifest_bytes = request.manifest_bytes;
        let search = RunSearch { namespace, keys: &lookup.keys, manifest_bytes, group, has_all_parts, used };
        let (runs, mut leased) = lookup.lease_runs(&search, wanted_lease, confirmation).await?;
        add_directory_changes(groups, &mut leased, request.seen);
        record_metrics(shard, namespace, request.tally, false);
        return Ok(v1::LookupReply { runs, leased: Some(leased), ..Default::default() });
    }

    let Hits { manifests, blocks } = lookup.find(request.manifest_bytes);
    shard.leases.touch_in_order(&slabs_of(&blocks), used);
    // Manifests count as used later still: they are tiny, and the loss of one would waste all its parts.
    shard.leases.touch_in_order(&slabs_of(&manifests), used.after(LEASE_MAX));

    let (to_lease, pinned) = match pin_for {
        Some(duration) if !blocks.is_empty() => (manifests, Box::pin(lookup.pin(blocks, duration, release)).await?),
        _ => ([manifests, blocks].concat(), Pinned::default()),
    };
    let lease = if to_lease.is_empty() { Duration::ZERO } else { wanted_lease };
    let mut leased = if pinned.has_entry && lease.is_zero() {
        // The entry has confirmed the leadership, and no value needs a lease.
        v1::ResolveReply::default()
    } else {
        lookup.lease(&to_lease, lease, confirmation).await?
    };
    add_directory_changes(groups, &mut leased, request.seen);
    let mut reply = lookup.reply(pinned, leased);
    if let Some(pinned) = &mut reply.pinned {
        pinned.lease_ms = request.pin_ms;
    }
    record_metrics(shard, namespace, request.tally, reply.refused_from.is_some());
    Ok(reply)
}

/// The slab of each hit, named by the sequence of its grant.
fn slabs_of(hits: &[Hit]) -> Vec<Ordinal> {
    hits.iter().map(|hit| hit.slot.grant.sequence).collect()
}

impl Lookup<'_> {
    /// Confirms the leadership, and leases all hits for up to `wanted`. Returns their runs, and the terms of the lease.
    async fn lease_runs(
        &self,
        search: &RunSearch<'_>,
        wanted: Duration,
        confirmation: Confirmation,
    ) -> Result<(Bytes, v1::ResolveReply), Refusal> {
        let Self { shard, namespace, ref keys, .. } = *self;
        // A lease may need an entry that raises the horizon, so a miss asks for none.
        let has_hit = shard.hosted.read(|state| keys.iter().any(|key| state.place_of(namespace, key).is_some()));
        let wanted = if has_hit { wanted } else { Duration::ZERO };
        let read = |state: &Shard, now| {
            let (packed, leased) =
                if has_hit { search.run(shard, state, now) } else { (Packed::default(), Leased::default()) };
            ((packed, state.log_time().0), leased)
        };
        let ((packed, applied_ms), lease) =
            read_leases::read_leased(shard, wanted, confirmation, self.deadline, read).await?;
        self.check_term()?;
        self.count_added_parts(packed.parts);
        Ok((packed.bytes, v1::ResolveReply { lease_ms: millis_u32(lease), applied_ms, ..Default::default() }))
    }

    fn check_term(&self) -> Result<(), Refusal> {
        if self.shard.hosted.leads()? != self.term {
            return Err(refusals::not_ready("the leader's term has ended", Duration::ZERO));
        }
        Ok(())
    }

    /// Counts the parts that were found in memory for the disk tier's metrics, which step 1 does for the requested keys.
    fn count_added_parts(&self, parts: usize) {
        if parts > 0
            && self.shard.hosted.read(Shard::values_on_disk) > 0
            && let Some(meters) = self.shard.meters(self.namespace)
        {
            meters.found_by_tier(parts, 0, 0);
        }
    }

    /// Finds the keys in the local replica. A shard never sees a value's bytes, so it knows a manifest by its length.
    fn find(&self, manifest_bytes: Option<u64>) -> Hits {
        let mut hits = Hits::default();
        self.shard.hosted.read(|state| {
            for (key_index, key) in self.keys.iter().enumerate() {
                let Some((slot, bytes)) = state.sized_place_of(self.namespace, key) else { continue };
                let hit = Hit { key_index, slot };
                if manifest_bytes == Some(bytes) {
                    hits.manifests.push(hit);
                } else {
                    hits.blocks.push(hit);
                }
            }
        });
        hits
    }

    /// Confirms the leadership, and describes `hits` under a lease of up to `wanted`. If `wanted` is zero, it only
    /// confirms.
    async fn lease(
        &self,
        hits: &[Hit],
        wanted: Duration,
        confirmation: Confirmation,
    ) -> Result<v1::ResolveReply, Refusal> {
        let Self { shard, namespace, ref keys, .. } = *self;
        let read = |state: &Shard, now| {
            let mut values = Vec::new();
            if !wanted.is_zero() {
                values.resize(keys.len(), None);
                for hit in hits {
                    values[hit.key_index] = readable(state, namespace, &keys[hit.key_index]);
                }
            }
            build_reply(state, &shard.trees, values, Some((&shard.eviction.leased_values, now)))
        };
        let (reply, lease) = read_leases::read_leased(shard, wanted, confirmation, self.deadline, read).await?;
        self.check_term()?;
        Ok(v1::ResolveReply { lease_ms: millis_u32(lease), ..reply })
    }

    /// Pins the leading `hits` that the limits allow. A key that keeps changing its slot ends as a miss.
    async fn pin(&self, mut hits: Vec<Hit>, duration: Duration, mut release: Vec<PinId>) -> Result<Pinned, Refusal> {
        let hosted = &self.shard.hosted;
        let mut pinned = Pinned::default();
        if self.shard.admission.check_room(self.namespace, Part::Pins).is_err() {
            pinned.refused_from = hits.first().map(|hit| hit.key_index);
            return Ok(pinned);
        }
        for _ in 0..=REPLANS_MAX {
            let runs = SlotRun::join(hits.iter().map(|hit| hit.slot));
            let Some(first) = hits.first() else { break };
            // An entry that can neither release nor pin anything is not worth writing.
            if release.is_empty() && hosted.read(|state| state.runs_within_limits(self.owner, &runs[..1])) == 0 {
                pinned.refused_from = Some(first.key_index);
                break;
            }
            // Only the first command of the first round releases the earlier pins.
            let releases = iter::once(mem::take(&mut release)).chain(iter::repeat(Vec::new()));
            let propose = |(runs, release): (&[SlotRun], Vec<PinId>)| {
                self.propose(PinRuns { owner: self.owner, duration, release, runs: runs.to_vec() })
            };
            let outcomes = try_join_all(runs.chunks(RUNS_MAX).zip(releases).map(propose)).await?;
            pinned.has_entry = true;
            pinned.values.resize(self.keys.len(), None);
            pinned.pins.extend(outcomes.iter().filter_map(|outcome| outcome.pin));
            let commands = runs.chunks(RUNS_MAX).zip(outcomes);
            hits = hosted.read(|state| self.record_outcomes(state, &hits, commands, &mut pinned));
        }
        Ok(pinned)
    }

    async fn propose(&self, command: PinRuns) -> Result<PinnedRuns, Refusal> {
        // A pin that its client never learns of expires, so the call is safe to repeat.
        let done = self.shard.hosted.propose_in(self.term, ShardCommand::PinRuns(command), self.deadline).await;
        match done.map_err(refusals::not_proposed)?.outcome {
            ShardOutcome::PinRuns(outcome) => Ok(outcome),
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Enters the values that `commands` have pinned into `pinned`. Returns the hits that had left their slots before
    /// the entry, with their new slots.
    fn record_outcomes<'r>(
        &self,
        state: &Shard,
        hits: &[Hit],
        commands: impl Iterator<Item = (&'r [SlotRun], PinnedRuns)>,
        pinned: &mut Pinned,
    ) -> Vec<Hit> {
        let mut hits = hits.iter();
        let mut moved = Vec::new();
        for (runs, outcome) in commands {
            // The shard has accepted the first `outcome.runs` runs, which have one slot for each hit.
            let accepted = runs.iter().take(outcome.runs as usize).map(|run| run.count as usize).sum();
            for &Hit { key_index, slot } in hits.by_ref().take(accepted) {
                pinned.values[key_index] = outcome.pin.and_then(|pin| state.pinned_at(pin, slot));
                if pinned.values[key_index].is_none()
                    && let Some(slot) = state.place_of(self.namespace, &self.keys[key_index])
                {
                    moved.push(Hit { key_index, slot });
                }
            }
            if (outcome.runs as usize) < runs.len() {
                pinned.refused_from = hits.next().map(|hit| hit.key_index);
                break;
            }
        }
        moved
    }

    /// Describes the pinned values, and joins them with the leased ones.
    fn reply(&self, pinned: Pinned, leased: v1::ResolveReply) -> v1::LookupReply {
        let Pinned { has_entry, pins, values, refused_from } = pinned;
        let describe = |state: &Shard| {
            let usage = Some((&self.shard.eviction.leased_values, state.log_time()));
            v1::ResolveReply {
                revocations: leased.revocations,
                ..build_reply(state, &self.shard.trees, values, usage).0
            }
        };
        v1::LookupReply {
            pinned: if pins.is_empty() { None } else { Some(self.shard.hosted.read(describe)) },
            pins: pins.into_iter().map(Into::into).collect(),
            leased: Some(leased),
            refused_from: refused_from.map(|index| u32::try_from(index).expect("a call has few keys")),
            released: has_entry,
            ..Default::default()
        }
    }
}

/// Renews and releases a client's pins in one log entry. The reply names the pins that had ended before their renewal.
pub(crate) async fn keep_pins(
    groups: &Groups,
    request: v1::KeepPinsRequest,
    deadline: Instant,
) -> Result<v1::KeepPinsReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    let command = KeepPins {
        owner: convert::writer_id(&request.owner)?,
        duration: pin_duration("pin_ms", request.pin_ms)?,
        renew: pin_ids("renew", &request.renew)?,
        release: pin_ids("release", &request.release)?,
    };
    let mut reply = v1::KeepPinsReply::default();
    if !(command.renew.is_empty() && command.release.is_empty()) {
        match shard.hosted.propose(ShardCommand::KeepPins(command), deadline).await?.outcome {
            ShardOutcome::KeepPins { ended } => reply.ended = ended.into_iter().map(Into::into).collect(),
            other => return Err(unexpected_outcome(&other)),
        }
    }
    record_metrics(shard, NamespaceId(request.namespace), request.tally, false);
    Ok(reply)
}

fn pin_ids(field: &str, ids: &[v1::Ordinal]) -> Result<Vec<PinId>, Refusal> {
    if ids.len() > PINS_PER_CALL_MAX {
        return Err(refusals::too_large(field, PINS_PER_CALL_MAX, ids.len()));
    }
    Ok(ids.iter().map(|id| (*id).into()).collect())
}

fn group_tag(bytes: &[u8]) -> Result<Option<GroupTag>, Refusal> {
    if bytes.is_empty() {
        return Ok(None);
    }
    bytes.try_into().map(Some).map_err(|_| Refusal::malformed("group_tag", "0 or 6 bytes", bytes.len()))
}

/// Checks that `namespace` is of the class `cache`.
fn check_cache(groups: &Groups, shard: &HostedShard, namespace: NamespaceId) -> Result<(), Refusal> {
    match shard.hosted.read(|state| state.namespace(namespace).map(|_| state.is_durable(namespace))) {
        Some(false) => Ok(()),
        Some(true) => Err(Refusal::malformed("namespace", "one of class cache", "a durable one")),
        None => {
            groups.directory.read(|directory| check_namespace(directory, namespace))?;
            Err(refusals::not_ready(format!("{} does not know {namespace} yet", shard.id), refusals::RETRY))
        }
    }
}

/// Adds the client's `tally` to the namespace's metrics: only the client knows whether all parts of a block were found.
/// `is_limited` says that the limits on pins have cut this lookup short.
fn record_metrics(shard: &HostedShard, namespace: NamespaceId, tally: Option<v1::Tally>, is_limited: bool) {
    if tally.is_none() && !is_limited {
        return;
    }
    if let Some(meters) = shard.meters(namespace) {
        let v1::Tally { blocks, hits } = tally.unwrap_or_default();
        meters.looked_up(blocks.into(), hits.min(blocks).into());
        meters.limited.add(is_limited.into());
    }
}
