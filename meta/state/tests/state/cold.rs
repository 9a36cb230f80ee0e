//! The quarantine of cold victims, their selection, and seals that abandon slots.

use crate::bench::{Bench, GEN, META, SLOT, SPACE, attested, entry};
use quarry_meta_state::{
    Shard,
    shard::{
        Advance, Ages, ColdVictim, Committed, EvictRefusal, Evicted, GrantPhase, GrantRequest, Mode, Need, Pace,
        Settings, ShardCommand, ShardOutcome, Shortage, SlabUse, Version9Command, Watermarks,
    },
};
use quarry_wire::{
    grant::Grant,
    ids::{GrantId, NodeId, ShardId, SlotIndex},
    limits::QUARANTINE,
    units::{LogTime, SlotCount, SlotSize, millis},
};
use std::collections::{BTreeMap, BTreeSet};

/// The memory of one node, in slots.
const SLOTS: u64 = 256;

pub(crate) fn filled(bench: &mut Bench, name: &str, slots: u32) -> Grant {
    let grant = bench.grant(slots);
    let entries = (0..slots).map(|slot| entry(slot, &format!("{name}-{slot}"), 5, Mode::Create)).collect();
    assert!(bench.publish_with(&grant, entries, vec![attested(1)]).iter().all(Result::is_ok));
    grant
}

/// Fills all memory with slabs of two slots, and returns them oldest first.
fn full(bench: &mut Bench) -> Vec<GrantId> {
    (0..SLOTS / 2).map(|number| filled(bench, &number.to_string(), 2).id).collect()
}

fn evict(bench: &mut Bench, grant: GrantId, leased_until: Option<u64>) -> Result<Evicted, EvictRefusal> {
    let victims = vec![ColdVictim { grant, leased_until: leased_until.map(LogTime) }];
    match bench.apply(ShardCommand::Version9(Version9Command::Evict { victims })) {
        ShardOutcome::Evict(mut outcomes) => outcomes.remove(0),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn assert_free_in(bench: &mut Bench, ms: u64) {
    let quarantined = |bench: &Bench| bench.shard.space().total.quarantined_bytes;
    bench.wait(ms - 1);
    assert!(quarantined(bench) > 0, "free before {ms} ms");
    bench.wait(1);
    assert_eq!(quarantined(bench), 0, "not free after {ms} ms");
}

/// The victims at a rate in slots per second, if the leases of slabs end at these times.
fn victims(
    bench: &Bench,
    watermarks: Watermarks,
    slots_per_second: u64,
    leases: &BTreeMap<GrantId, u64>,
) -> Vec<GrantId> {
    let (shortages, at_quota, incoming) = (&BTreeSet::new(), &BTreeSet::new(), &BTreeMap::new());
    let need = Need { watermarks, shortages, wanted: None, at_quota, incoming };
    let pace = Pace { now: LogTime(bench.at), bytes_per_second: slots_per_second * u64::from(SLOT), unmet_bytes: 0 };
    let uses = |slab| {
        let end = leases.iter().find(|(grant, _)| grant.sequence == slab).map(|(_, end)| LogTime(*end));
        SlabUse { last_used: LogTime(0), leased_until: end }
    };
    bench
        .shard
        .cold_victims(need, pace, &BTreeMap::new(), &BTreeSet::new(), &mut Ages::default(), uses)
        .into_iter()
        .map(|victim| victim.grant)
        .collect()
}

#[test]
fn a_slab_without_a_recent_lease_is_free_at_once() {
    let mut bench = Bench::new(1);
    let all = bench.free_bytes();
    let (unread, read) = (filled(&mut bench, "unread", 4), filled(&mut bench, "read", 4));
    bench.wait(10_000);
    bench.tick(Some(bench.at + 10_000));
    assert_eq!(evict(&mut bench, unread.id, None), Ok(Evicted { values: 4, bytes: 4 * u64::from(SLOT) }));
    let ended = bench.at - millis(QUARANTINE);
    evict(&mut bench, read.id, Some(ended)).unwrap();
    assert_eq!((bench.free_bytes(), bench.shard.values()), (all, 0));
    bench.drain();
}

#[test]
fn a_leased_slab_is_free_one_quarantine_after_its_own_lease() {
    let mut bench = Bench::new(1);
    let (leased, overstated) = (filled(&mut bench, "a", 4), filled(&mut bench, "b", 4));
    let horizon = bench.tick(Some(bench.at + 10_000)).0;
    let until = bench.at + 3_000;
    evict(&mut bench, leased.id, Some(until)).unwrap();
    assert_free_in(&mut bench, 3_000 + millis(QUARANTINE));
    evict(&mut bench, overstated.id, Some(u64::MAX)).unwrap();
    let left = horizon + millis(QUARANTINE) - bench.at;
    assert_free_in(&mut bench, left);
}

#[test]
fn a_slab_is_quarantined_after_its_last_pin_even_in_a_restored_snapshot() {
    let mut bench = Bench::new(1);
    let (released, expired) = (filled(&mut bench, "released", 2), filled(&mut bench, "expired", 2));
    bench.wait(10_000);
    let pin = bench.pin(1, &["released-0"], 60_000);
    assert_eq!(evict(&mut bench, released.id, None), Err(EvictRefusal::Pinned { grant: released.id }));
    bench.release(1, pin);
    bench.wait(500);
    bench.shard = Shard::decode(&bench.shard.encode()).unwrap();
    evict(&mut bench, released.id, None).unwrap();
    assert_free_in(&mut bench, millis(QUARANTINE) - 500);
    bench.pin(1, &["expired-1"], 1_000);
    bench.wait(1_000);
    evict(&mut bench, expired.id, None).unwrap();
    assert_free_in(&mut bench, millis(QUARANTINE));
    bench.drain();
}

#[test]
fn a_seal_that_names_its_abandoned_slots_closes_the_grant() {
    let mut bench = Bench::new(1);
    let grant = bench.grant(6);
    for slot in [0, 2] {
        bench.commit(&grant, entry(slot, &format!("k{slot}"), 5, Mode::Create)).unwrap();
    }
    // Slot 2 has a value, slot 3 is still to be committed, and slot 99 does not exist.
    let abandoned = [1, 2, 99].map(SlotIndex).to_vec();
    let seal = ShardCommand::Version9(Version9Command::Seal { grant: grant.id, fill: SlotCount(4), abandoned });
    for _ in 0..2 {
        assert_eq!(bench.apply(seal.clone()), ShardOutcome::Seal(Ok(SlotCount(4))));
        assert_eq!(bench.shard.grant(grant.id).unwrap().phase, GrantPhase::Sealed);
    }
    assert_eq!(bench.commit(&grant, entry(3, "k3", 5, Mode::Create)), Ok(Committed::Applied));
    assert_eq!(bench.shard.grant(grant.id).unwrap().phase, GrantPhase::Closed);
    assert!(bench.commit(&grant, entry(1, "k1", 5, Mode::Create)).is_err());
    assert_eq!(bench.shard.values(), 3);
    assert_free_in(&mut bench, millis(QUARANTINE));
    bench.drain();
}

#[test]
fn cold_slabs_go_before_older_leased_ones() {
    let mut bench = Bench::new(1);
    let slabs = full(&mut bench);
    bench.tick(Some(bench.at + 10_000));
    let leases = slabs[..8].iter().map(|slab| (*slab, bench.at + 5_000)).collect();
    assert_eq!(victims(&bench, Watermarks::default(), 0, &leases), slabs[8..9], "two slots are the least headroom");
}

#[test]
fn the_default_watermarks_follow_the_rate_and_others_stay() {
    let mut bench = Bench::new(1);
    let slabs = full(&mut bench);
    let watermarks = |bench: &Bench, configured, slots: u64| {
        bench.shard.watermarks_at(configured, Pace { bytes_per_second: slots * u64::from(SLOT), ..Pace::default() })
    };
    assert_eq!(watermarks(&bench, Watermarks::default(), 0), Watermarks { low: 4, high: 6 });
    assert_eq!(watermarks(&bench, Watermarks::default(), SLOTS), Watermarks { low: 75, high: 112 });
    assert_eq!(watermarks(&bench, Watermarks::default(), 100 * SLOTS), Watermarks::default());
    assert_eq!(victims(&bench, Watermarks::default(), 100 * SLOTS, &BTreeMap::new()), slabs[..25]);
    assert_eq!(victims(&bench, Watermarks { low: 500, high: 750 }, 0, &BTreeMap::new()), slabs[..96]);
}

#[test]
fn a_busy_node_keeps_more_headroom_than_its_share_of_the_rate() {
    let mut bench = Bench::new(1);
    full(&mut bench);
    let (shortages, at_quota, incoming) = (&BTreeSet::new(), &BTreeSet::new(), &BTreeMap::new());
    let need = Need { watermarks: Watermarks::default(), shortages, wanted: None, at_quota, incoming };
    let victims = |node| {
        let rates = BTreeMap::from([(NodeId(node), 100 * SLOTS * u64::from(SLOT))]);
        let pace = Pace { now: LogTime(bench.at), ..Pace::default() };
        bench
            .shard
            .cold_victims(need, pace, &rates, &BTreeSet::new(), &mut Ages::default(), |_| SlabUse::default())
            .len()
    };
    assert_eq!((victims(1), victims(2)), (25, 1));
}

#[test]
fn a_large_slot_gets_adjacent_victims_and_the_old_slabs_between_others_stay() {
    let mut bench = Bench::new(1);
    let slabs = full(&mut bench);
    let (shortages, at_quota, incoming) = (&BTreeSet::new(), &BTreeSet::new(), &BTreeMap::new());
    let wanted = Some(SlotSize(8 * SLOT));
    let need = Need { watermarks: Watermarks::default(), shortages, wanted, at_quota, incoming };
    let place = |slab: &GrantId| bench.shard.grant(*slab).unwrap().grant.holders[0].base.0 / u64::from(2 * SLOT);
    let places: BTreeMap<_, _> = slabs.iter().map(|slab| (slab.sequence, place(slab))).collect();
    // Every other slab is old, and from the 64th place on the others are nearly as old.
    let uses = |slab| {
        let last_used = LogTime(if places[&slab] % 2 == 0 {
            2_000
        } else if places[&slab] >= 64 {
            3_000
        } else {
            4_000
        });
        SlabUse { last_used, leased_until: None }
    };
    let pace = Pace { now: LogTime(bench.at + 60_000), ..Pace::default() };
    let victims = bench.shard.cold_victims(need, pace, &BTreeMap::new(), &BTreeSet::new(), &mut Ages::default(), uses);
    let cleared = BTreeSet::from_iter(victims.iter().map(|victim| places[&victim.grant.sequence]));
    assert!((8..=16).contains(&cleared.len()) && cleared.iter().all(|place| *place >= 64), "{cleared:?}");
    victims.iter().for_each(|victim| assert!(evict(&mut bench, victim.grant, None).is_ok()));
    let request = GrantRequest { slot_size: SlotSize(8 * SLOT), ..bench.grant_request(1) };
    assert!(bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, request).is_ok());
}

#[test]
fn a_waiting_writer_gets_cold_slabs_despite_many_fragments_and_a_range_in_a_long_quarantine() {
    let mut bench = Bench::new(1);
    let mut slabs = full(&mut bench);
    slabs.sort_by_key(|slab| bench.shard.grant(*slab).unwrap().grant.holders[0].base);
    let until = bench.tick(Some(bench.at + 10_000)).0;
    slabs[..4].iter().for_each(|slab| assert!(evict(&mut bench, *slab, Some(until)).is_ok()));
    slabs[8..].iter().step_by(2).for_each(|slab| assert!(evict(&mut bench, *slab, None).is_ok()));
    let slot_size = SlotSize(8 * SLOT);
    let shortages = &BTreeSet::from([Shortage { namespace: SPACE, slot_size }]);
    let (at_quota, incoming) = (&BTreeSet::new(), &BTreeMap::new());
    let need = Need { watermarks: Watermarks::default(), shortages, wanted: Some(slot_size), at_quota, incoming };
    let pace = Pace { now: LogTime(bench.at), ..Pace::default() };
    let victims =
        bench
            .shard
            .cold_victims(need, pace, &BTreeMap::new(), &BTreeSet::new(), &mut Ages::default(), |_| SlabUse::default());
    assert!((1..=8).contains(&victims.len()), "{victims:?}");
    victims.iter().for_each(|victim| assert!(evict(&mut bench, victim.grant, None).is_ok()));
    let request = GrantRequest { slot_size, ..bench.grant_request(1) };
    assert!(bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, request).is_ok());
}

#[test]
fn many_slot_sizes_take_little_memory_in_advance() {
    let mut bench = Bench::new(1);
    let advance = |bench: &Bench| bench.shard.advance_at(Pace::default(), SlotSize(SLOT));
    for slots in 1..=8 {
        assert_eq!(advance(&bench).slab_bytes == 4 << 20, slots <= 5, "after {} sizes", slots - 1);
        let request = GrantRequest { slot_size: SlotSize(slots * SLOT), ..bench.grant_request(1) };
        let command = bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, request).unwrap();
        bench.try_grant(command).unwrap();
    }
    assert_eq!(advance(&bench), Advance { slab_bytes: 2_048, is_on_demand: true });
}

#[test]
fn slabs_grow_with_the_rate_of_the_cluster() {
    let mib = |shards, mib_per_second: u64| {
        let shard = Shard::newest(ShardId(1), Settings::new(GEN, shards));
        shard.advance_at(Pace { bytes_per_second: mib_per_second << 20, ..Pace::default() }, SlotSize(SLOT)).slab_bytes
            >> 20
    };
    assert_eq!([0, 100, 400, 1_300, 100_000].map(|rate| mib(1, rate)), [4, 4, 16, 64, 64]);
    assert_eq!(mib(8, 50), 16);
}

#[test]
fn leased_slabs_go_in_the_order_of_their_ends_and_before_values_that_await_their_first_read() {
    let mut bench = Bench::new(1);
    let slabs = full(&mut bench);
    bench.tick(Some(bench.at + 10_000));
    let (read, new) = slabs.split_at(slabs.len() - 16);
    let leases = (0..).zip(read).map(|(number, slab)| (*slab, bench.at + 5_000 - number)).collect();
    let last_leased_first: Vec<GrantId> = read.iter().rev().copied().collect();
    assert_eq!(victims(&bench, Watermarks::default(), 0, &leases), last_leased_first[..1]);
    assert_eq!(
        victims(&bench, Watermarks::default(), 2 * SLOTS, &leases),
        last_leased_first[..25],
        "up to the high watermark"
    );
    bench.wait(7_000);
    let leases = read.iter().map(|slab| (*slab, bench.at + 1_000)).collect();
    assert_eq!(victims(&bench, Watermarks::default(), 0, &leases), new[..1], "their readers have not come");
}

#[test]
fn memory_in_a_long_quarantine_is_no_headroom_until_it_is_half_of_all() {
    let mut bench = Bench::new(1);
    let slabs = full(&mut bench);
    bench.tick(Some(bench.at + 10_000));
    let delete = |bench: &mut Bench, slabs: std::ops::Range<u64>| {
        for name in slabs.flat_map(|slab| [format!("{slab}-0"), format!("{slab}-1")]) {
            bench.delete(&name).unwrap();
        }
    };
    delete(&mut bench, 0..32);
    assert_eq!(victims(&bench, Watermarks::default(), 0, &BTreeMap::new()), slabs[32..33]);
    delete(&mut bench, 32..64);
    assert_eq!(victims(&bench, Watermarks::default(), 0, &BTreeMap::new()), []);
}
