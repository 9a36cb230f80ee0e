//! Eviction: victim selection, validation and reuse of the freed memory.

use crate::bench::{
    Bench, EXTENTS, GEN, META, REGION_BYTES, SLOT, SPACE, TTL, attested, entry, evict_leased, key, writer,
};
use quarry_meta_state::{
    directory::{FeedChange, Labels, NamespaceClass, Policy, Standing},
    shard::{
        CommitRefusal, Committed, EvictRefusal, Evicted, GrantRefusal, GrantRequest, Mode, Need, ShardCommand,
        ShardOutcome, Shortage, Victim, Watermarks, plan::Bounds,
    },
};
use quarry_wire::{
    grant::{Class, Grant},
    ids::{GrantId, NamespaceId, NodeId, Ordinal},
    limits::QUARANTINE,
    units::{LogTime, SlotCount, SlotSize, millis},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

const EXTENT: u64 = REGION_BYTES / EXTENTS as u64;
/// An operator's watermarks, which do not follow the rate of grants.
const WATERMARKS: Watermarks = Watermarks { low: 125, high: 189 };
const NO_SHORTAGE: BTreeSet<Shortage> = BTreeSet::new();

fn evict(bench: &mut Bench, victims: &[GrantId]) -> Vec<Result<Evicted, EvictRefusal>> {
    match bench.apply(evict_leased(victims.to_vec())) {
        ShardOutcome::Evict(outcomes) => outcomes,
        other => panic!("{other:?}"),
    }
}

/// A slab of `slots` slots, all of them committed, under the keys `name0`, `name1` and so on.
fn filled(bench: &mut Bench, name: &str, slots: u32) -> Grant {
    let grant = bench.grant(slots);
    fill(bench, &grant, name);
    grant
}

fn fill(bench: &mut Bench, grant: &Grant, name: &str) {
    let entries = (0..grant.slots.0).map(|slot| entry(slot, &format!("{name}{slot}"), 5, Mode::Replace)).collect();
    let nodes = grant.holders.iter().map(|holder| attested(holder.region.node.0)).collect();
    let outcomes = bench.publish_with(grant, entries, nodes);
    assert!(outcomes.iter().all(|outcome| *outcome == Ok(Committed::Applied)), "{outcomes:?}");
}

fn victims(bench: &Bench, shortages: &BTreeSet<Shortage>, leased: &BTreeMap<Ordinal, u64>) -> Vec<Victim> {
    let last = |slab| leased.get(&slab).copied().unwrap_or(0);
    let need = Need {
        watermarks: WATERMARKS,
        shortages,
        wanted: None,
        at_quota: &BTreeSet::new(),
        incoming: &BTreeMap::new(),
    };
    bench.victims(need, last)
}

#[test]
fn a_slab_leased_up_to_the_horizon_is_quarantined_past_it() {
    let mut bench = Bench::new(2);
    let all = bench.free_bytes();
    let grant = filled(&mut bench, "k", 4);
    let horizon = bench.tick(Some(bench.at + 9_000));
    let bytes = 8 * u64::from(SLOT);
    assert_eq!(evict(&mut bench, &[grant.id]), [Ok(Evicted { values: 4, bytes })]);
    assert_eq!(bench.shard.values(), 0);
    let space = bench.shard.space().total;
    assert_eq!((space.quarantined_bytes, space.committed_slots), (bytes, 0));
    bench.wait(horizon.0 + millis(QUARANTINE) - bench.at - 1);
    assert_eq!(bench.free_bytes(), all - bytes);
    bench.wait(1);
    assert_eq!(bench.free_bytes(), all);
    bench.drain();
}

#[test]
fn an_evicted_key_keeps_its_commit_outcome_and_can_be_recreated() {
    let mut bench = Bench::new(1);
    let grant = filled(&mut bench, "k", 1);
    evict(&mut bench, &[grant.id]).remove(0).unwrap();
    assert_eq!(bench.current("k0"), None);
    let again = entry(0, "k0", 5, Mode::Replace);
    assert_eq!(bench.commit(&grant, again.clone()), Ok(Committed::Applied), "the outcome that was recorded");
    assert_eq!(bench.current("k0"), None, "the retry has no effect");
    let other = bench.grant(1);
    assert_eq!(bench.commit(&other, entry(0, "k0", 3, Mode::Create)), Ok(Committed::Applied));
    bench.wait(200_000);
    let unknown = Err(CommitRefusal::UnknownGrant { grant: grant.id });
    assert_eq!(bench.commit(&grant, again), unknown, "the outcome has expired");
    bench.drain();
}

#[test]
fn an_invalid_victim_is_refused_and_changes_nothing() {
    let mut bench = Bench::new(1);
    let open = bench.grant(2);
    bench.commit(&open, entry(0, "open", 5, Mode::Create)).unwrap();
    let sealed = bench.grant(2);
    bench.seal(&sealed, 1);
    let pinned = filled(&mut bench, "pinned", 2);
    let pin = bench.pin(1, &["pinned1"], 500_000);
    let empty = filled(&mut bench, "empty", 1);
    bench.delete("empty0").unwrap();
    let unknown = GrantId { sequence: Ordinal { generation: GEN, number: 99 }, ..open.id };
    let named = [open.id, sealed.id, pinned.id, empty.id, unknown];
    let refused = [
        EvictRefusal::StillGranted { grant: open.id },
        EvictRefusal::StillGranted { grant: sealed.id },
        EvictRefusal::Pinned { grant: pinned.id },
        EvictRefusal::Empty { grant: empty.id },
        EvictRefusal::UnknownSlab { grant: unknown },
    ];
    let mut without_victims = bench.shard.clone();
    without_victims.apply(LogTime(bench.at), evict_leased(Vec::new()));
    assert_eq!(evict(&mut bench, &named), refused.map(Err));
    assert_eq!(bench.shard.hash(), without_victims.hash(), "only the command was counted");
    assert_eq!(victims(&bench, &NO_SHORTAGE, &BTreeMap::new()), []);
    // The pin protects the slab even after its value is deleted.
    bench.delete("pinned1").unwrap();
    assert_eq!(evict(&mut bench, &[pinned.id]), [Err(EvictRefusal::Pinned { grant: pinned.id })]);
    bench.release(1, pin);
    evict(&mut bench, &[pinned.id]).remove(0).unwrap();
    assert_eq!(bench.current("pinned0"), None);
    bench.drain();
}

#[test]
fn lru_slabs_are_evicted_up_to_the_high_water_mark() {
    let mut bench = Bench::new(1);
    let slots = u32::try_from(EXTENT / u64::from(SLOT)).unwrap();
    // All but two of sixteen extents are full: exactly the low watermark.
    let mut slabs: Vec<Grant> = Vec::new();
    for number in 0..14 {
        bench.wait(1);
        slabs.push(filled(&mut bench, &format!("{number}-"), slots));
    }
    let ids = |victims: Vec<Victim>| victims.into_iter().map(|victim| victim.grant).collect::<Vec<_>>();
    assert_eq!(victims(&bench, &NO_SHORTAGE, &BTreeMap::new()), [], "at the watermark");
    filled(&mut bench, "last", 1);
    // The high watermark is 18.9% of sixteen extents, which takes two more slabs.
    assert_eq!(ids(victims(&bench, &NO_SHORTAGE, &BTreeMap::new())), [slabs[0].id, slabs[1].id], "the oldest");
    let leased = BTreeMap::from([(slabs[0].id.sequence, bench.at + 7), (slabs[2].id.sequence, bench.at + 1)]);
    let chosen = victims(&bench, &NO_SHORTAGE, &leased);
    assert_eq!(chosen[0].bytes, EXTENT);
    assert_eq!(ids(chosen), [slabs[1].id, slabs[3].id], "leases count as use");
    // When all slabs were leased, the oldest lease is evicted first.
    let leased: BTreeMap<Ordinal, u64> =
        (1..).zip(slabs.iter().rev()).map(|(after, slab)| (slab.id.sequence, bench.at + after)).collect();
    let chosen = ids(victims(&bench, &NO_SHORTAGE, &leased));
    assert_eq!(chosen, [slabs[12].id, slabs[11].id], "but the newest eighth awaits its readers");
    evict(&mut bench, &[slabs[0].id]).remove(0).unwrap();
    let chosen = ids(victims(&bench, &NO_SHORTAGE, &BTreeMap::new()));
    assert_eq!(chosen, [slabs[1].id, slabs[2].id], "memory in a long quarantine is no headroom");
    bench.drain();
}

/// Models a client's slabs of one slot size: it prefetches when a slab is half used and quadruples each request.
struct SlabPool {
    size: SlotSize,
    slabs: VecDeque<(Grant, u32)>,
    next_slots: u32,
}

impl SlabPool {
    fn put(&mut self, bench: &mut Bench, name: &str) {
        let bounds = Bounds { cap_slab_size: true, ..Bounds::default() };
        let left = |slabs: &VecDeque<(Grant, u32)>| slabs.iter().map(|(slab, used)| slab.slots.0 - used).sum::<u32>();
        while left(&self.slabs) <= self.slabs.front().map_or(0, |(slab, _)| slab.slots.0 / 2) {
            let requested = GrantRequest { slot_size: self.size, ..bench.grant_request(self.next_slots) };
            let command = bench.shard.planner_within(LogTime(bench.at), &bounds).grant(META, requested).unwrap();
            self.slabs.push_back((bench.try_grant(command).unwrap(), 0));
            self.next_slots = (self.next_slots * 4).min(1024);
        }
        let (slab, used) = self.slabs.front_mut().unwrap();
        let nodes = slab.holders.iter().map(|holder| attested(holder.region.node.0)).collect();
        let outcomes = bench.publish_with(slab, vec![entry(*used, name, 5, Mode::Replace)], nodes);
        assert_eq!(outcomes, [Ok(Committed::Applied)]);
        *used += 1;
        if *used == slab.slots.0 {
            self.slabs.pop_front();
        }
    }
}

#[test]
fn growing_slab_requests_cause_no_eviction_below_two_thirds_full() {
    let mut bench = Bench::with(2, Policy::new(Class::Cache, 1), 1);
    let pool = |number: u32| SlabPool { size: SlotSize(1_152 + 128 * number), slabs: VecDeque::new(), next_slots: 4 };
    let mut pools: Vec<SlabPool> = (0..16).map(pool).collect();
    let (mut held, mut number) = (0, 0);
    while held < 2 * REGION_BYTES * 2 / 3 {
        let pool = &mut pools[number % 16];
        pool.put(&mut bench, &format!("value-{number}"));
        held += u64::from(pool.size.0);
        number += 1;
        assert_eq!(victims(&bench, &NO_SHORTAGE, &BTreeMap::new()), [], "after {number} values, {held} bytes");
    }
}

#[test]
fn only_slabs_on_the_short_node_are_evicted() {
    let mut bench = Bench::with(2, Policy::new(Class::Cache, 1), 1);
    let mut on: BTreeMap<NodeId, Vec<GrantId>> = BTreeMap::new();
    let only = |bench: &mut Bench, node: u64, name: &str, slots: u32| {
        let requested = bench.grant_request(slots);
        let avoid = BTreeSet::from([NodeId(3 - node)]);
        let planned = bench.shard.planner(LogTime(bench.at), &avoid).grant(META, requested);
        let command = planned.unwrap();
        let grant = bench.try_grant(command).unwrap();
        fill(bench, &grant, name);
        grant
    };
    for number in 0..15 {
        // The slabs on node 2 are older.
        for node in [2, 1] {
            if node == 1 || number < 8 {
                let grant = only(&mut bench, node, &format!("{node}-{number}-"), 16);
                on.entry(NodeId(node)).or_default().push(grant.id);
            }
        }
    }
    let chosen: Vec<_> =
        victims(&bench, &NO_SHORTAGE, &BTreeMap::new()).into_iter().map(|victim| victim.grant).collect();
    assert_eq!(chosen, on[&NodeId(1)][..3], "15 of 16 extents are full there, at most 13 may be");
    bench.drain();
}

#[test]
fn fragmentation_evicts_the_lru_contiguous_range() {
    let mut bench = Bench::new(1);
    let quarter = u32::try_from(EXTENT / u64::from(SLOT)).unwrap() / 4;
    let mut slabs = Vec::new();
    while let Ok(command) = bench.plan(quarter) {
        bench.wait(1);
        let grant = bench.try_grant(command).unwrap();
        fill(&mut bench, &grant, &format!("{}-", slabs.len()));
        slabs.push(grant);
    }
    assert_eq!(slabs.len(), 64);
    // Evict a quarter of every extent but the last: about a quarter is free, but no half extent is contiguous.
    let holes: Vec<GrantId> = slabs.iter().step_by(4).take(15).map(|slab| slab.id).collect();
    evict(&mut bench, &holes).into_iter().for_each(|outcome| assert!(outcome.is_ok()));
    bench.wait(20_000);
    let large = SlotSize(u32::try_from(EXTENT / 2).unwrap());
    let try_request = |bench: &mut Bench| {
        let mut requested = bench.grant_request(1);
        requested.slot_size = large;
        bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, requested)
    };
    let retry_after = Some(QUARANTINE);
    assert_eq!(
        try_request(&mut bench),
        Err(GrantRefusal::NoSpace { needed: 1, found: 0, retry_after }),
        "the refusal is retryable"
    );
    assert_eq!(victims(&bench, &NO_SHORTAGE, &BTreeMap::new()), [], "free memory is above the watermark");
    let shortages = BTreeSet::from([Shortage { namespace: SPACE, slot_size: large }]);
    // The slab next to the hole in the seventh extent is the least recently used.
    let leased: BTreeMap<Ordinal, u64> =
        (slabs.iter().enumerate()).filter(|(at, _)| *at != 25).map(|(_, slab)| (slab.id.sequence, bench.at)).collect();
    let chosen = victims(&bench, &shortages, &leased);
    assert_eq!(chosen.iter().map(|victim| victim.grant).collect::<Vec<_>>(), [slabs[25].id]);
    assert_eq!(bench.shard.places_in(slabs[25].id).len(), quarter as usize);
    evict(&mut bench, &[slabs[25].id]).remove(0).unwrap();
    assert_eq!(victims(&bench, &shortages, &leased), [], "the range is already in quarantine");
    bench.wait(millis(QUARANTINE));
    let command = try_request(&mut bench).unwrap();
    bench.try_grant(command).unwrap();
    bench.drain();
}

#[test]
fn a_cache_namespace_at_its_quota_evicts_its_own_oldest_slabs() {
    let quota = 64 * u64::from(SLOT);
    let mut bench = Bench::with(2, Policy { quota_bytes: Some(quota), ..Policy::new(Class::Cache, 1) }, 1);
    let slabs: Vec<Grant> = (0..7).map(|number| filled(&mut bench, &format!("{number}-"), 64)).collect();
    assert!(slabs.iter().all(|slab| slab.slots == SlotCount(8)), "an eighth of the quota at most");
    filled(&mut bench, "more", 5);
    assert_eq!(filled(&mut bench, "rest", 9).slots, SlotCount(3), "as many as are left");
    let one = u64::from(SLOT);
    let refused = GrantRefusal::Quota { limit: quota, used: quota, asked: one, comes_back: true };
    assert_eq!(bench.plan(1), Err(refused));
    assert_eq!(victims(&bench, &NO_SHORTAGE, &BTreeMap::new()), [], "the nodes have enough memory");
    let shortages = BTreeSet::from([Shortage { namespace: SPACE, slot_size: SlotSize(SLOT) }]);
    let leased = BTreeMap::from([(slabs[0].id.sequence, bench.at + 1)]);
    let ids = |victims: Vec<Victim>| victims.into_iter().map(|victim| victim.grant).collect::<Vec<_>>();
    // Twelve slots are three sixteenths, the high watermark.
    assert_eq!(ids(victims(&bench, &shortages, &leased)), [slabs[1].id, slabs[2].id]);
    evict(&mut bench, &[slabs[1].id, slabs[2].id]).into_iter().for_each(|outcome| assert!(outcome.is_ok()));
    assert_eq!(victims(&bench, &shortages, &leased), []);
    assert_eq!(bench.grant(4).slots, SlotCount(4), "quarantined memory does not count against the quota");
    bench.drain();
}

#[test]
fn the_class_memory_is_never_evicted_and_its_full_quota_is_final() {
    let quota = 16 * u64::from(SLOT);
    let policy = Policy { class: NamespaceClass::Memory, quota_bytes: Some(quota), ..Policy::new(Class::Cache, 1) };
    let mut bench = Bench::with(1, policy, 1);
    let slabs: Vec<Grant> = (0..8).map(|number| filled(&mut bench, &format!("{number}-"), 2)).collect();
    let refused = GrantRefusal::Quota { limit: quota, used: quota, asked: SLOT.into(), comes_back: false };
    assert_eq!(bench.plan(1), Err(refused));

    let shortages = &BTreeSet::from([Shortage { namespace: SPACE, slot_size: SlotSize(SLOT) }]);
    let (at_quota, incoming) = (&BTreeSet::from([SPACE]), &BTreeMap::new());
    let need = Need { watermarks: Watermarks::most(1), shortages, wanted: None, at_quota, incoming };
    assert_eq!(bench.victims(need, |_| 0), []);
    assert!(matches!(evict(&mut bench, &[slabs[0].id])[..], [Err(EvictRefusal::NotCache { .. })]));
}

#[test]
fn only_a_namespace_recently_at_its_quota_keeps_headroom() {
    let quota = 64 * u64::from(SLOT);
    let mut bench = Bench::with(2, Policy { quota_bytes: Some(quota), ..Policy::new(Class::Cache, 1) }, 1);
    let slabs: Vec<Grant> = (0..7).map(|number| filled(&mut bench, &format!("{number}-"), 8)).collect();
    let ahead = |bench: &Bench, at_quota: &[NamespaceId]| {
        let (at_quota, incoming) = (at_quota.iter().copied().collect(), BTreeMap::new());
        let need = Need {
            watermarks: WATERMARKS,
            shortages: &NO_SHORTAGE,
            wanted: None,
            at_quota: &at_quota,
            incoming: &incoming,
        };
        bench.victims(need, |_| 0).into_iter().map(|victim| victim.grant).collect::<Vec<_>>()
    };
    assert_eq!(ahead(&bench, &[SPACE]), [], "an eighth is left: the low watermark");
    filled(&mut bench, "more", 1);
    assert_eq!(ahead(&bench, &[]), [], "no headroom is kept before the quota is hit");
    assert_eq!(
        ahead(&bench, &[SPACE, NamespaceId(99)]),
        [slabs[0].id],
        "seven slots are left, below the watermark of eight"
    );
    bench.drain();
}

#[test]
fn a_value_filling_its_quota_is_evicted_only_for_one_that_fits() {
    let quota = 16 * u64::from(SLOT);
    let mut bench = Bench::with(2, Policy { quota_bytes: Some(quota), ..Policy::new(Class::Cache, 1) }, 1);
    let large = SlotSize(15 * SLOT);
    let command = {
        let requested = GrantRequest { slot_size: large, ..bench.grant_request(1) };
        bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, requested).unwrap()
    };
    let grant = bench.try_grant(command).unwrap();
    fill(&mut bench, &grant, "large");
    bench.seal(&grant, 1);
    let (at_quota, incoming) = (BTreeSet::from([SPACE]), BTreeMap::new());
    let need = Need {
        watermarks: WATERMARKS,
        shortages: &NO_SHORTAGE,
        wanted: None,
        at_quota: &at_quota,
        incoming: &incoming,
    };
    assert_eq!(bench.victims(need, |_| 0), [], "the slab is too large to evict for headroom");
    let never = BTreeSet::from([Shortage { namespace: SPACE, slot_size: SlotSize(17 * SLOT) }]);
    assert_eq!(bench.victims(Need { shortages: &never, ..need }, |_| 0), []);
    let again = BTreeSet::from([Shortage { namespace: SPACE, slot_size: large }]);
    let chosen = bench.victims(Need { shortages: &again, ..need }, |_| 0);
    assert_eq!(chosen.into_iter().map(|victim| victim.grant).collect::<Vec<_>>(), [grant.id]);
    bench.drain();
}

#[test]
fn a_value_whose_copies_exceed_the_quota_is_refused_permanently() {
    let quota = 3 * u64::from(SLOT);
    let mut bench = Bench::with(2, Policy { quota_bytes: Some(quota), least: 1, ..Policy::new(Class::Cache, 2) }, 1);
    filled(&mut bench, "k", 1);
    let size = SlotSize(2 * SLOT);
    let requested = GrantRequest { slot_size: size, ..bench.grant_request(1) };
    let refused = bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, requested).unwrap_err();
    let (used, requested) = (2 * u64::from(SLOT), 4 * u64::from(SLOT));
    assert_eq!(refused, GrantRefusal::Quota { limit: quota, used, asked: requested, comes_back: false });
    assert_eq!(
        bench.shard.lacks_quota(Shortage { namespace: SPACE, slot_size: size }),
        None,
        "the request triggers no eviction"
    );
    bench.drain();
}

#[test]
fn a_slab_gets_as_many_slots_as_fit_contiguously() {
    // Four slots fit in an extent. Repeatedly halving the requested 15 would yield only three.
    let mut bench = Bench::new(1);
    let size = SlotSize(u32::try_from(EXTENT / 4).unwrap() - 64);
    let mut slots = 0;
    for _ in 0..EXTENTS {
        let mut requested = bench.grant_request(15);
        requested.slot_size = size;
        let command = bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, requested).unwrap();
        slots += bench.try_grant(command).unwrap().slots.0;
    }
    assert_eq!(slots, 4 * EXTENTS);
    bench.drain();
}

/// Puts, replaces and deletes small and large values for 10,000 rounds in an undersized cluster. A writer that finds no
/// space waits for eviction.
#[test]
fn mixed_size_churn_always_finds_space_and_leaks_nothing() {
    let mut bench = Bench::with(3, Policy { least: 1, ..Policy::new(Class::Cache, 2) }, 1);
    let all = bench.shard.space().total;
    let mut random = Random(0x5eed);
    let mut leased: BTreeMap<Ordinal, u64> = BTreeMap::new();
    let (mut evicted, mut waits, mut longest) = (0, 0, 0);
    for round in 0..10_000u64 {
        bench.at += random.below(300);
        let large = random.below(4) == 0;
        // Small slots have 256 B to 2 KiB; large ones take an eighth to a quarter of an extent.
        let size = if large { EXTENT / 8 + random.below(EXTENT / 8) } else { 256 + random.below(1_800) };
        let size = SlotSize(u32::try_from(size.next_multiple_of(64)).unwrap());
        let slots = if large { 1 } else { 1 + u32::try_from(random.below(8)).unwrap() };
        let mut waited = 0;
        let grant = loop {
            let mut requested = bench.grant_request(slots);
            (requested.slot_size, requested.writer) = (size, writer(u8::try_from(random.below(5)).unwrap()));
            let planned = bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, requested);
            let shortages = match planned {
                Ok(command) => break apply_grant(&mut bench, command),
                Err(GrantRefusal::NoSpace { retry_after, .. }) => {
                    let after = retry_after.expect("memory is always evictable or in quarantine");
                    bench.at += millis(after.max(Duration::from_millis(1)));
                    bench.shard.apply(LogTime(bench.at), ShardCommand::Tick { horizon: None });
                    BTreeSet::from([Shortage { namespace: SPACE, slot_size: size }])
                }
                Err(other) => panic!("{other}"),
            };
            waited += 1;
            waits += 1;
            assert!(waited < 100, "round {round}: no room for {size:?} in {:?}", bench.shard.space().total);
            evicted += run_eviction(&mut bench, &shortages, &leased);
        };
        longest = longest.max(waited);
        // One writer in ten crashes and abandons its grant.
        let commit = random.below(10) > 0;
        let committed_slots = if commit { grant.slots.0 } else { 0 };
        for slot in 0..committed_slots {
            let name = format!("k{}", random.below(20_000));
            let mut entry = entry(slot, &name, round + 1, Mode::Replace);
            entry.payload_bytes = u64::from(size.0) - 192;
            let nodes = grant.holders.iter().map(|holder| attested(holder.region.node.0)).collect();
            let publish = quarry_meta_state::shard::Publish { grant: grant.id, entries: vec![entry], attested: nodes };
            bench.shard.apply(LogTime(bench.at), ShardCommand::Publish(publish));
        }
        let read = key(&format!("k{}", random.below(20_000)));
        if let Some(found) = bench.shard.resolve(SPACE, &read) {
            leased.insert(found.copies[0].grant.sequence, bench.at);
            let horizon = Some(LogTime(bench.at + 10_000));
            bench.shard.apply(LogTime(bench.at), ShardCommand::Tick { horizon });
        }
        if random.below(3) == 0 {
            let keys = vec![quarry_meta_state::shard::DeleteKey { key: read, expected: None }];
            let request = bench.request();
            bench.shard.apply(LogTime(bench.at), ShardCommand::Delete { request, namespace: SPACE, keys });
        }
        evicted += run_eviction(&mut bench, &NO_SHORTAGE, &leased);
        if round % 500 == 0 {
            bench.shard.check().unwrap();
        }
    }
    assert!(evicted > 500 && waits > 0, "{evicted} slabs evicted, {waits} waits, at most {longest} in a row");
    bench.wait(TTL);
    bench.wait(200_000);
    let keys: Vec<String> = bench.shard.list(SPACE, b"", None).map(|listed| listed.key.to_string()).collect();
    assert!(!keys.is_empty());
    bench.drain();
    assert_eq!(all.free_bytes, all.bytes, "all memory was free at the start");
}

fn apply_grant(bench: &mut Bench, command: ShardCommand) -> Grant {
    match bench.shard.apply(LogTime(bench.at), command) {
        ShardOutcome::Grant(Ok(grant)) => grant,
        other => panic!("{other:?}"),
    }
}

/// Runs one eviction round as the leader would. Returns the number of slabs evicted.
fn run_eviction(bench: &mut Bench, shortages: &BTreeSet<Shortage>, leased: &BTreeMap<Ordinal, u64>) -> usize {
    let victims: Vec<GrantId> = victims(bench, shortages, leased).into_iter().map(|victim| victim.grant).collect();
    if victims.is_empty() {
        return 0;
    }
    match bench.shard.apply(LogTime(bench.at), evict_leased(victims)) {
        ShardOutcome::Evict(outcomes) => outcomes.iter().filter(|outcome| outcome.is_ok()).count(),
        other => panic!("{other:?}"),
    }
}

/// A deterministic SplitMix64 generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

#[test]
fn a_drained_node_triggers_no_eviction() {
    let mut bench = Bench::new(1);
    while let Ok(command) = bench.plan(16) {
        let grant = bench.try_grant(command).unwrap();
        fill(&mut bench, &grant, &format!("{}-", grant.id.sequence.number));
    }
    let shortages = BTreeSet::from([Shortage { namespace: SPACE, slot_size: SlotSize(SLOT) }]);
    assert!(!victims(&bench, &NO_SHORTAGE, &BTreeMap::new()).is_empty());
    let (node, labels) = (NodeId(1), Labels::default());
    bench.apply_feed(vec![FeedChange::Standing { node, standing: Standing::Draining, labels: labels.clone() }]);
    assert_eq!(victims(&bench, &NO_SHORTAGE, &BTreeMap::new()), []);
    assert_eq!(victims(&bench, &shortages, &BTreeMap::new()), [], "a drained node gets no grants");
    bench.apply_feed(vec![FeedChange::Standing { node, standing: Standing::Serving, labels }]);
    assert!(!victims(&bench, &shortages, &BTreeMap::new()).is_empty());
}

#[test]
fn fragments_are_no_headroom_while_a_writer_finds_no_slot() {
    let mut bench = Bench::new(1);
    // Two slots of 3/8 of an extent leave a quarter of each extent free.
    let size = SlotSize(u32::try_from(EXTENT / 8 * 3).unwrap());
    let mut grants = 0;
    loop {
        let requested = GrantRequest { slot_size: size, ..bench.grant_request(2) };
        let planned = bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, requested);
        let Ok(command) = planned else { break };
        let grant = bench.try_grant(command).unwrap();
        fill(&mut bench, &grant, &format!("g{grants}-"));
        bench.seal(&grant, grant.slots.0);
        grants += 1;
    }
    let none = BTreeMap::new();
    let need = Need {
        watermarks: WATERMARKS,
        shortages: &NO_SHORTAGE,
        wanted: None,
        at_quota: &BTreeSet::new(),
        incoming: &none,
    };
    let all = |wanted| bench.victims(Need { wanted, ..need }, |_| 0);
    assert_eq!(all(None), [], "a quarter of the memory is free");
    assert_eq!(all(Some(SlotSize(64))), [], "small slots fit in the fragments");
    assert_eq!(all(Some(size)), [], "no writer waits");
    let shortages = &BTreeSet::from([Shortage { namespace: SPACE, slot_size: size }]);
    let need = Need { shortages, wanted: Some(size), ..need };
    let victims = bench.victims(need, |_| 0);
    let lendable = BTreeMap::from([(NodeId(1), EXTENT)]);
    let evicted = bench.victims(Need { incoming: &lendable, ..need }, |_| 0);
    assert_eq!(evicted, [], "an incoming extent makes eviction unnecessary");
    let freed: u64 = victims.iter().map(|victim| victim.bytes).sum();
    let lent = REGION_BYTES;
    let high = lent / 1000 * u64::from(WATERMARKS.high);
    assert!(freed >= high.min(16 * u64::from(size.0)) && freed < lent / 2, "{freed} of {lent}");
}
