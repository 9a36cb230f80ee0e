//! Keeps memory free on every data node by evicting the least recently used cache slabs.
//!
//! Each shard has one task, active only on its leader. The task runs when the shard changes or a grant reports a
//! shortage. [`Shard::cold_victims`] selects the slabs, and the state machine validates them. Leases are not
//! replicated: a new leader treats every slab as leased until the horizon that it inherits.
//!
//! Eviction is deferred while memory is available without it: unlent extents, or extents that other shards can return
//! or compact ([`lending::expected_extents`]). The wait is bounded, so that a stalled donor cannot block another shard,
//! and a shard that already evicts does not stop its writers for a donor.
//! Proactive eviction skips a shard without writes (unless it is the only shard) and quotas that were not exhausted
//! recently.
//!
//! A slab counts as used when a value is committed to it, and when `Resolve`, `Pin` or `LookupShards` finds one. `Exists`,
//! `List` and stale reads do not count.
//!
//! Before a slab that is not cold is evicted, its recently leased values move to another slab, provided that they are
//! at most half of its values and no writer is waiting for memory.

use crate::{
    calls::refusals,
    config::Watermarks,
    copies::moves::MovePlanner,
    groups::Groups,
    lending,
    shard::{HostedShard, VICTIMS_MAX, eviction::Shortages, recent::RecentLeases},
};
use quarry_meta_state::{
    Shard,
    lending::IncomingExtent,
    shard::{Ages, Need, Pace, REACTION, Shortage, SlabUse, SlotRef, Victim},
};
use quarry_raft::Term;
use quarry_wire::{
    ids::{GrantId, NamespaceId, NodeId},
    limits::{COMMAND_BYTES_MAX, LEASE_MAX, QUARANTINE},
    units::{LogTime, SlotSize},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Minimum pause between two scans of a shard, unless a writer reports a shortage.
const PAUSE: Duration = Duration::from_millis(20);
/// A scan can take milliseconds, so the pause is also at least this multiple of the scan time.
const PAUSE_FACTOR: u32 = 20;
/// The pause before a shortage is served, as a multiple of the scan time.
const SHORTAGE_PAUSE_FACTOR: u32 = 2;
/// A longer scan counts as this long. A new leader's first one visits every slab, and says nothing about the next.
const SCAN_TIME_MAX: Duration = Duration::from_millis(25);
/// Maximum slots evicted by one command, so that it applies within a few milliseconds.
const SLOTS_MAX: u32 = 16_384;
/// A value that was leased within this time is likely to be read again.
const RECENT_LEASE_WINDOW: Duration = Duration::from_secs(2 * LEASE_MAX.as_secs());
/// Size and time limits for moving leased values ahead of an eviction.
const MOVE_BYTES_MAX: u64 = 4 << 20;
const MOVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shortage is remembered. Meanwhile eviction keeps a contiguous range of that slot size, or a part of that
/// quota, free.
const SHORTAGE_TTL: Duration = Duration::from_secs(60);
/// How long to wait for another shard's extent that is empty or only quarantined.
const RETURN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for an extent that another shard has to compact first.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(5);

// A donor returns an empty extent only after its leases and quarantine have ended.
const _: () = assert!(RETURN_TIMEOUT.as_secs() > LEASE_MAX.as_secs() + QUARANTINE.as_secs());
// A victim encodes to less than 32 bytes.
const _: () = assert!(VICTIMS_MAX * 32 <= COMMAND_BYTES_MAX / 2);

/// Per data node: when this shard began to wait for an extent, and how many extents it had then.
#[derive(Default)]
struct ReclaimWaits(BTreeMap<NodeId, (Instant, u32)>);

impl ReclaimWaits {
    /// Ends the waits once the shortage is over. A wait that timed out is kept, so that it does not restart until an
    /// extent arrives or [`SHORTAGE_TTL`] passes.
    fn end(&mut self, now: Instant) {
        self.0.retain(|_, (since, _)| *since + RETURN_TIMEOUT <= now && now < *since + SHORTAGE_TTL);
    }

    /// Returns the size of each incoming extent whose wait has not timed out, by node.
    fn pending(&mut self, incoming: &BTreeMap<NodeId, (IncomingExtent, u32)>, now: Instant) -> BTreeMap<NodeId, u64> {
        self.0.retain(|node, _| incoming.contains_key(node));
        let waiting = incoming.iter().filter_map(|(node, (arrival, extents))| {
            let (since, known_extents) = self.0.entry(*node).or_insert((now, *extents));
            if *known_extents != *extents {
                (*since, *known_extents) = (now, *extents);
            }
            let (bytes, timeout) = match *arrival {
                IncomingExtent::Reclaimable(bytes) => (bytes, RETURN_TIMEOUT),
                IncomingExtent::Compacted(bytes) => (bytes, COMPACTION_TIMEOUT),
            };
            (now < *since + timeout).then_some((*node, bytes))
        });
        waiting.collect()
    }
}

/// Recent shortages with their expiry times.
#[derive(Default)]
struct RecentShortages {
    /// The largest slot size that could not be allocated.
    wanted: Option<(SlotSize, Instant)>,
    /// Namespaces that exhausted their quota.
    at_quota: BTreeMap<NamespaceId, Instant>,
}

impl RecentShortages {
    fn record(&mut self, shortages: &Shortages, now: Instant) {
        let until = now + SHORTAGE_TTL;
        self.wanted = self.wanted.filter(|(_, until)| now < *until);
        self.at_quota.retain(|_, until| now < *until);
        self.at_quota.extend(shortages.quota.iter().map(|shortage| (shortage.namespace, until)));
        if let Some(size) = shortages.memory.iter().map(|shortage| shortage.slot_size).max() {
            let largest = self.wanted.map_or(size, |(wanted, _)| wanted.max(size));
            self.wanted = Some((largest, until));
        }
    }
}

/// Evicts slabs in the shards that this node leads.
pub(crate) struct Evictor {
    watermarks: Watermarks,
    groups: Arc<Groups>,
    shard_index: usize,
    /// Moves the values of the same shard.
    move_planner: Arc<MovePlanner>,
}

impl Evictor {
    pub(crate) const fn new(
        watermarks: Watermarks,
        groups: Arc<Groups>,
        shard_index: usize,
        move_planner: Arc<MovePlanner>,
    ) -> Self {
        Self { watermarks, groups, shard_index, move_planner }
    }

    /// Runs eviction for one shard while this node leads it. Returns when the group stops.
    pub(crate) async fn run(self) {
        let shard = &self.groups.shards[self.shard_index];
        let mut watch = shard.hosted.watch();
        let mut ages: Option<(Term, Ages)> = None;
        let mut recent = RecentShortages::default();
        let mut waits = ReclaimWaits::default();
        loop {
            tokio::select! {
                () = shard.eviction.reported() => {}
                changed = watch.changed() => if changed.is_err() { return },
            }
            let Ok(term) = shard.hosted.leads() else {
                // The writers retry at the new leader.
                shard.eviction.take_shortages();
                ages = None;
                continue;
            };
            shard.settle_leases(term).await;
            ages.take_if(|(known, _)| *known != term);
            let (_, ages) = ages.get_or_insert_with(|| (term, Ages::new(shard.leases.inherited())));
            let reported = shard.eviction.take_shortages();
            recent.record(&reported, Instant::now());
            let shortages = &reported.memory | &reported.quota;
            let scan_time = self.make_room(shard, &shortages, &recent, &mut waits, ages).await.min(SCAN_TIME_MAX);
            let shortest = scan_time * SHORTAGE_PAUSE_FACTOR;
            sleep(shortest).await;
            if timeout(PAUSE.max(scan_time * PAUSE_FACTOR) - shortest, shard.eviction.reported()).await.is_ok() {
                // This wait has consumed a report's wake-up, so it is repeated for the top of the loop.
                shard.eviction.request_round();
            }
        }
    }

    /// Evicts slabs if free memory is low. Returns the time spent selecting them.
    async fn make_room(
        &self,
        shard: &HostedShard,
        shortages: &BTreeSet<Shortage>,
        recent: &RecentShortages,
        waits: &mut ReclaimWaits,
        ages: &mut Ages,
    ) -> Duration {
        let watermarks = self.watermarks;
        let lendable = self.groups.lendable();
        let began = Instant::now();
        // Selection may visit many slabs, so it uses a copy and does not block applies.
        let state: Shard = shard.hosted.frozen();
        shard.leases.prune(&state);
        shard.eviction.leased_values.fit(state.values());
        let wanted = recent.wanted.map(|(size, _)| size);
        let at_quota = recent.at_quota.keys().copied().collect();
        let Ok(now) = shard.hosted.log_now() else { return Duration::ZERO };
        let pace = shard.eviction.take_pace(now);
        let mut select_victims = |incoming: &BTreeMap<NodeId, u64>| {
            victims(shard, &state, pace, Need { watermarks, shortages, wanted, at_quota: &at_quota, incoming }, ages)
        };
        let mut victims = select_victims(&lendable);
        if victims.is_empty() {
            waits.end(began);
            return began.elapsed();
        }
        let mut expected = lending::expected_extents(&self.groups, shard.id);
        if state.is_evicting() {
            // The shard's own cold slabs are free sooner than a donor's extent.
            expected.clear();
        }
        let mut incoming = waits.pending(&expected, began);
        if !incoming.is_empty() {
            for (node, largest) in &*lendable {
                let most = incoming.entry(*node).or_default();
                *most = (*most).max(*largest);
            }
            victims = select_victims(&incoming);
        }
        // A slab that is about to be spilled stays a little longer, and the disk tier is told to hurry.
        victims.retain(|victim| {
            !shard.tier.grace.lock().postpone_eviction(state.spill_planner(), victim.grant.sequence, pace.now)
        });
        // Home sets use the age of each node's victims. Speculative ones, and those evicted for a quota, say nothing
        // about a node's memory.
        let wanted_slabs = victims.iter().filter(|victim| !state.is_speculative(victim.grant.sequence));
        let slabs = wanted_slabs.filter_map(|victim| Some((state.grant_of(victim.grant)?, victim.last_used)));
        let for_memory = slabs.filter(|(grant, _)| !recent.at_quota.contains_key(&grant.namespace));
        for (grant, _) in for_memory.clone() {
            shard.eviction.pin_limit.record_shortage(grant.namespace);
        }
        let uses = for_memory.flat_map(|(grant, used)| grant.holders.iter().map(move |it| (it.region.node, used)));
        shard.homes.record_victims(uses);
        // While the copy exists, apply must copy whatever it changes.
        drop(state);
        let scan_time = began.elapsed();
        if shortages.is_empty() && !victims.is_empty() {
            self.move_leased_values(shard, &victims).await;
        }
        for batch in batches(&victims) {
            if !shard.evict(batch).await {
                sleep(refusals::RETRY).await;
                break;
            }
        }
        scan_time
    }

    /// Moves recently leased values out of the victims.
    async fn move_leased_values(&self, shard: &HostedShard, victims: &[Victim]) {
        let Ok(now) = shard.hosted.log_now() else { return };
        let values = shard.hosted.read(|state| recently_leased(state, &shard.eviction.leased_values, victims, now));
        if values.is_empty() {
            return;
        }
        let until = Instant::now() + MOVE_TIMEOUT;
        match self.move_planner.move_values(values, &BTreeSet::new(), MOVE_BYTES_MAX, until).await {
            Ok(moved) => {
                tracing::debug!(shard = shard.id.0, values = moved.values, "leased values moved before eviction")
            }
            Err(refusal) => tracing::debug!(shard = shard.id.0, %refusal, "leased values not moved before eviction"),
        }
    }
}

/// The recently leased values of each victim, if they are at most half of its values. Moving a slab that is read as a
/// whole gains nothing, and neither does moving out of a cold one: the old slots would wait for the horizon.
fn recently_leased(state: &Shard, values: &RecentLeases, victims: &[Victim], now: LogTime) -> Vec<SlotRef> {
    let is_cold = |victim: &Victim| victim.wait <= REACTION;
    let recent = victims.iter().filter(|victim| victim.last_used.after(RECENT_LEASE_WINDOW) > now && !is_cold(victim));
    let leased = recent.map(|victim| {
        let all = state.places_in(victim.grant);
        let is_leased = |place: &SlotRef| values.was_leased(place.grant, place.slot, now, RECENT_LEASE_WINDOW);
        let leased: Vec<SlotRef> = all.iter().copied().filter(is_leased).collect();
        if leased.len() * 2 <= all.len() { leased } else { Vec::new() }
    });
    leased.flatten().collect()
}

/// The slabs to evict, in order.
fn victims(shard: &HostedShard, state: &Shard, pace: Pace, need: Need<'_>, ages: &mut Ages) -> Vec<Victim> {
    let awaited = shard.tier.awaited_slabs(Instant::now());
    if need.watermarks.low == 0 {
        Vec::new()
    } else {
        state.cold_victims(need, pace, &shard.homes.rates(), &shard.reclaim.draining(), ages, |slab| {
            if awaited.contains(&slab) {
                // This only ranks the slab. Its quarantine counts from its real leases.
                SlabUse { last_used: pace.now, leased_until: Some(pace.now.after(LEASE_MAX)) }
            } else {
                shard.leases.of(slab)
            }
        })
    }
}

/// Splits the victims into commands of bounded size and apply time.
fn batches(victims: &[Victim]) -> Vec<Vec<GrantId>> {
    let mut batches: Vec<Vec<GrantId>> = Vec::new();
    let mut slots: u32 = 0;
    for victim in victims {
        slots = slots.saturating_add(victim.slots);
        match batches.last_mut().filter(|batch| slots <= SLOTS_MAX && batch.len() < VICTIMS_MAX) {
            Some(batch) => batch.push(victim.grant),
            None => {
                slots = victim.slots;
                batches.push(vec![victim.grant]);
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::ids::{Generation, Ordinal, ShardId};

    fn slab(number: u64) -> Ordinal {
        Ordinal { generation: Generation(1), number }
    }

    fn victim(number: u64, slots: u32) -> Victim {
        Victim {
            grant: GrantId { shard: ShardId(1), sequence: slab(number) },
            last_used: LogTime(0),
            wait: Duration::ZERO,
            slots,
            bytes: 1,
        }
    }

    #[test]
    fn a_reclaim_wait_times_out_and_restarts_when_an_extent_arrives() {
        let (node, other, began) = (NodeId(1), NodeId(2), Instant::now());
        let arrival = |incoming: IncomingExtent, extents: u32| BTreeMap::from([(node, (incoming, extents))]);
        let (reclaimable, moved) =
            (arrival(IncomingExtent::Reclaimable(64), 2), arrival(IncomingExtent::Compacted(64), 2));
        let (waiting, timed_out) = (BTreeMap::from([(node, 64)]), BTreeMap::new());
        let instant = Duration::from_millis(1);
        let mut waits = ReclaimWaits::default();
        assert_eq!(waits.pending(&reclaimable, began), waiting);
        assert_eq!(waits.pending(&reclaimable, began + RETURN_TIMEOUT - instant), waiting);
        assert_eq!(waits.pending(&moved, began + COMPACTION_TIMEOUT), timed_out, "the wait for compaction timed out");
        assert_eq!(waits.pending(&reclaimable, began + RETURN_TIMEOUT), timed_out, "the wait for a return timed out");
        // A changed extent count restarts a wait that had timed out.
        let more = arrival(IncomingExtent::Reclaimable(64), 3);
        let arrived = began + RETURN_TIMEOUT * 2;
        assert_eq!(waits.pending(&more, arrived), waiting);
        // The shortage ends before the timeout, so the next one starts a new wait.
        waits.end(arrived + instant);
        let again = arrived + RETURN_TIMEOUT;
        assert_eq!(waits.pending(&more, again), waiting);
        assert_eq!(waits.pending(&more, again + RETURN_TIMEOUT), timed_out);
        // A wait that timed out does not restart for a while.
        waits.end(again + RETURN_TIMEOUT);
        assert_eq!(waits.pending(&more, again + RETURN_TIMEOUT + instant), timed_out);
        waits.end(again + SHORTAGE_TTL);
        assert_eq!(waits.pending(&more, again + SHORTAGE_TTL), waiting);
        let elsewhere = BTreeMap::from([(other, (IncomingExtent::Reclaimable(32), 0))]);
        assert_eq!(waits.pending(&elsewhere, again + SHORTAGE_TTL), BTreeMap::from([(other, 32)]));
    }

    #[test]
    fn victims_are_split_into_bounded_commands() {
        assert!(batches(&[]).is_empty());
        let small: Vec<Victim> = (0..600).map(|number| victim(number, 1)).collect();
        assert_eq!(batches(&small).iter().map(Vec::len).collect::<Vec<_>>(), [256, 256, 88]);
        let large: Vec<Victim> = (0..9).map(|number| victim(number, 8_192)).collect();
        assert_eq!(batches(&large).iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 2, 2, 1]);
        assert_eq!(batches(&[victim(1, u32::MAX), victim(2, 1)]).len(), 2);
        let named: Vec<GrantId> = batches(&small).concat();
        assert!(named.iter().zip(&small).all(|(named, victim)| *named == victim.grant), "the order is preserved");
    }
}
