//! `Lookup` and `KeepPins`: find cache values for an engine, and pin the hits (`tests/models/src/lookup.rs`).
//!
//! The leader first finds the slots in its own state, and confirms afterwards that it led in that term: by the entry that
//! pins them, or else as `Resolve` does. A miss thus writes no entry. Slots that were superseded before the entry are
//! found and pinned again. Values on disk get a quarter of the time to return; the late ones miss, and keep loading.
//!
//! If the client allows it, the leader leases the hits instead, and so writes no entry (`tests/models/src/late_pin.rs`).

use super::{
    parts,
    resolve::{add_directory_changes, build_reply, readable},
};
use crate::{
    calls::{refusals, refusals::unexpected_outcome},
    config::SHARDS_MAX,
    groups::Groups,
    replica::grants::REPLANS_MAX,
    service::{
        messages::millis_u32,
        validate::{check_namespace, keys_of_shard, pin_duration},
    },
    shard::{
        HostedShard, read_leases,
        tier::{DiskWait, Repeats},
    },
};
use futures::future::{join_all, try_join_all};
use quarry_meta_state::{
    Feature, Shard,
    shard::{KeepPins, PinRuns, PinnedRuns, Resolved, ShardCommand, ShardOutcome, SlotRef, SlotRun},
};
use quarry_proto::{confirmation::Confirmation, convert, refusal::Refusal, v1};
use quarry_raft::Term;
use quarry_wire::{
    ids::{NamespaceId, Ordinal, PinId, ShardId, WriterId},
    key::Key,
    limits::{COMMAND_BYTES_MAX, KEYS_PER_CALL_MAX, LEASE_MAX, PINS_PER_CALL_MAX},
    manifest::GroupTag,
    units::LogTime,
};
use std::{mem, time::Duration};
use tokio::time::Instant;

/// Maximum runs in one command.
const RUNS_MAX: usize = 1024;
// A run encodes to at most 19 bytes, and a pin's ID to 15.
const _: () = assert!(RUNS_MAX * 19 + PINS_PER_CALL_MAX * 15 + 256 <= COMMAND_BYTES_MAX);

/// The index of a key in its request, and the slot of its value.
type Place = (usize, SlotRef);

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

/// How to find the parts of the manifests that a lookup leases.
#[derive(Clone, Copy)]
struct PartSearch {
    group: Option<GroupTag>,
    /// The time at which the last part counts as used.
    used: LogTime,
}

/// What the entries of one lookup have done.
#[derive(Default)]
struct Pinned {
    has_entry: bool,
    pins: Vec<PinId>,
    /// One per key, or none without an entry.
    values: Vec<Option<Resolved>>,
    /// The first key beyond the limits.
    refused_from: Option<usize>,
}

/// Runs the lookups of several shards side by side. The client searches for the leader of the first.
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

pub(crate) async fn lookup(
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
    let duration = (request.pin_ms > 0).then(|| pin_duration("pin_ms", request.pin_ms)).transpose()?;
    let group = group_tag(&request.group_tag)?;
    shard.catch_up(request.seen, deadline).await?;
    check_cache(groups, shard, namespace)?;
    let mut disk_wait = DiskWait::None;
    if duration.is_some() || request.lease_ms > 0 {
        // A caller without a pin is about to store, and reads only manifests.
        let is_wanted = |bytes| duration.is_some() || request.manifest_bytes == Some(bytes);
        let patience = deadline.saturating_duration_since(Instant::now()) / 4;
        let repeats = Repeats { below: request.repeats_below as usize, were_late: request.were_loading as usize };
        disk_wait = shard.load_from_disk(namespace, &keys, is_wanted, patience, repeats).await;
        if let DiskWait::Continues { loading } = disk_wait {
            return Ok(v1::LookupReply { loading: u32::try_from(loading).unwrap_or(u32::MAX), ..Default::default() });
        }
    }
    let lookup = Lookup { shard, term, namespace, keys, owner, deadline };

    let (manifests, others) = lookup.find(request.manifest_bytes);
    let slabs = |places: &[Place]| places.iter().map(|(_, place)| place.grant.sequence).collect::<Vec<Ordinal>>();
    let used = shard.hosted.log_now()?.after(Duration::from_millis(request.following.min(u16::MAX.into()).into()));
    shard.leases.touch_in_order(&slabs(&others), used);
    // A manifest is tiny, and its loss would waste all its parts.
    shard.leases.touch_in_order(&slabs(&manifests), used.after(LEASE_MAX));

    // A pin ends with its load, so it frees memory sooner than a lease. Writers and loads from disk wait for that.
    let hits_leased = request.lease_hits && disk_wait == DiskWait::None && !shard.eviction.writers_wait();
    let has_parts = hits_leased && !manifests.is_empty() && groups.shards.len() == 1;
    let search = if has_parts { Some(PartSearch { group, used }) } else { None };
    let (to_lease, pinned) = match duration {
        Some(duration) if !hits_leased && !others.is_empty() => {
            (manifests, Box::pin(lookup.pin(others, duration, release)).await?)
        }
        _ => ([manifests, others].concat(), Pinned::default()),
    };
    let lease = Duration::from_millis(if to_lease.is_empty() { 0 } else { request.lease_ms.into() });
    let mut leased = v1::ResolveReply::default();
    if !(pinned.has_entry && lease.is_zero()) {
        leased = lookup.lease(&to_lease, search, lease, confirmation).await?;
    }
    add_directory_changes(groups, &mut leased, request.seen);
    let mut reply = v1::LookupReply { hits_leased, ..lookup.reply(pinned, leased) };
    if let Some(pinned) = &mut reply.pinned {
        pinned.lease_ms = request.pin_ms;
    }
    count(shard, namespace, request.tally, reply.refused_from.is_some());
    Ok(reply)
}

impl Lookup<'_> {
    /// The values that have `manifest_bytes`, and the others.
    fn find(&self, manifest_bytes: Option<u64>) -> (Vec<Place>, Vec<Place>) {
        let (mut manifests, mut others) = (Vec::new(), Vec::new());
        self.shard.hosted.read(|state| {
            for (index, key) in self.keys.iter().enumerate() {
                let Some((place, bytes)) = state.sized_place_of(self.namespace, key) else { continue };
                if manifest_bytes == Some(bytes) { &mut manifests } else { &mut others }.push((index, place));
            }
        });
        (manifests, others)
    }

    /// Confirms the leadership, and describes the keys of `places` under a lease, unless `wanted` is zero.
    async fn lease(
        &self,
        places: &[Place],
        search: Option<PartSearch>,
        wanted: Duration,
        confirmation: Confirmation,
    ) -> Result<v1::ResolveReply, Refusal> {
        let Self { shard, namespace, ref keys, .. } = *self;
        let read = |state: &Shard, now| {
            let mut values = Vec::new();
            if !wanted.is_zero() {
                values.resize(keys.len(), None);
                for (index, _) in places {
                    values[*index] = readable(state, namespace, &keys[*index]);
                }
            }
            if let Some(PartSearch { group, used }) = search {
                let parts = parts::of_heads(state, namespace, &values, group);
                let copies = parts.iter().flatten().filter_map(|part| part.copies.first());
                shard.leases.touch_in_order(&Vec::from_iter(copies.map(|copy| copy.grant.sequence)), used);
                values.extend(parts);
            }
            build_reply(state, &shard.trees, values, Some((&shard.eviction.leased_values, now)))
        };
        let (reply, lease) = read_leases::read_leased(shard, wanted, confirmation, self.deadline, read).await?;
        if shard.hosted.leads()? != self.term {
            return Err(refusals::not_ready("the leader's term has ended", Duration::ZERO));
        }
        if search.is_some()
            && shard.hosted.read(Shard::values_on_disk) > 0
            && let Some(meters) = shard.meters(namespace)
        {
            meters.found_by_tier(reply.items.iter().skip(keys.len()).filter(|part| part.found).count(), 0, 0);
        }
        Ok(v1::ResolveReply { lease_ms: millis_u32(lease), ..reply })
    }

    /// Pins the leading `places` that the limits allow. A key that keeps changing its slot ends as a miss.
    async fn pin(
        &self,
        mut places: Vec<Place>,
        duration: Duration,
        mut release: Vec<PinId>,
    ) -> Result<Pinned, Refusal> {
        let hosted = &self.shard.hosted;
        let mut pinned = Pinned::default();
        for _ in 0..=REPLANS_MAX {
            let runs = SlotRun::join(places.iter().map(|(_, place)| *place));
            let Some(&(first, _)) = places.first() else { break };
            if release.is_empty() && hosted.read(|state| state.runs_within_limits(self.owner, &runs[..1])) == 0 {
                pinned.refused_from = Some(first);
                break;
            }
            let propose = |runs: &[SlotRun]| {
                let release = mem::take(&mut release);
                self.propose(PinRuns { owner: self.owner, duration, release, runs: runs.to_vec() })
            };
            let outcomes = try_join_all(runs.chunks(RUNS_MAX).map(propose)).await?;
            pinned.has_entry = true;
            pinned.values.resize(self.keys.len(), None);
            pinned.pins.extend(outcomes.iter().filter_map(|outcome| outcome.pin));
            places =
                hosted.read(|state| self.collect(state, &places, runs.chunks(RUNS_MAX).zip(outcomes), &mut pinned));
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

    /// Enters the pinned values into `pinned`. Returns the new places of those that had left their slots.
    fn collect<'r>(
        &self,
        state: &Shard,
        places: &[Place],
        commands: impl Iterator<Item = (&'r [SlotRun], PinnedRuns)>,
        pinned: &mut Pinned,
    ) -> Vec<Place> {
        let (mut places, mut moved) = (places.iter(), Vec::new());
        for (runs, outcome) in commands {
            let taken = runs.iter().take(outcome.runs as usize).map(|run| run.count as usize).sum();
            for &(index, place) in places.by_ref().take(taken) {
                pinned.values[index] = outcome.pin.and_then(|pin| state.pinned_at(pin, place));
                if pinned.values[index].is_none() {
                    moved.extend(state.place_of(self.namespace, &self.keys[index]).map(|place| (index, place)));
                }
            }
            if (outcome.runs as usize) < runs.len() {
                pinned.refused_from = places.next().map(|(index, _)| *index);
                break;
            }
        }
        moved
    }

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
            pinned: (!pins.is_empty()).then(|| self.shard.hosted.read(describe)),
            pins: pins.into_iter().map(Into::into).collect(),
            leased: Some(leased),
            refused_from: refused_from.map(|index| u32::try_from(index).expect("a call has few keys")),
            released: has_entry,
            ..Default::default()
        }
    }
}

pub(crate) async fn keep_pins(
    groups: &Groups,
    request: v1::KeepPinsRequest,
    deadline: Instant,
) -> Result<v1::KeepPinsReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    shard.hosted.leads()?;
    check_version(shard)?;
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
    count(shard, NamespaceId(request.namespace), request.tally, false);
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

fn check_version(shard: &HostedShard) -> Result<(), Refusal> {
    if shard.supports(Feature::Lookup) { Ok(()) } else { Err(Refusal::upgrade_unfinished()) }
}

fn check_cache(groups: &Groups, shard: &HostedShard, namespace: NamespaceId) -> Result<(), Refusal> {
    check_version(shard)?;
    match shard.hosted.read(|state| state.namespace(namespace).map(|_| state.is_durable(namespace))) {
        Some(false) => Ok(()),
        Some(true) => Err(Refusal::malformed("namespace", "one of class cache", "a durable one")),
        None => {
            groups.directory.read(|directory| check_namespace(directory, namespace))?;
            Err(refusals::not_ready(format!("{} does not know {namespace} yet", shard.id), refusals::RETRY))
        }
    }
}

/// Only the client knows whether all parts of a block were found, so it reports its hits.
fn count(shard: &HostedShard, namespace: NamespaceId, tally: Option<v1::Tally>, is_limited: bool) {
    if let Some(meters) = (tally.is_some() || is_limited).then(|| shard.meters(namespace)).flatten() {
        let v1::Tally { blocks, hits } = tally.unwrap_or_default();
        meters.looked_up(blocks.into(), hits.min(blocks).into());
        meters.limited.add(is_limited.into());
    }
}
