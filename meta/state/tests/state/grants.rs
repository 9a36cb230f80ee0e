//! Grants, seals, planning, the feed's effect on space.

use crate::bench::{
    Bench, EXTENTS, GEN, META, REGION_BYTES, SLOT, SPACE, TTL, attested, entry, extent, lend, lent, region,
    region_change, writer,
};
use quarry_meta_state::{
    Entry, EntryError, SNAPSHOT_SINCE, Shard, SnapshotError, StateVersion,
    directory::{FeedChange, Labels, Policy, SharedDomain, Standing},
    shard::{
        CommitRefusal, Committed, DropRefusal, GrantPhase, GrantRefusal, Mode, Proposed, SealRefusal, ShardCommand,
        ShardOutcome,
        plan::{Bounds, Preference},
    },
};
use quarry_wire::{
    grant::{Class, Grant},
    ids::{GrantId, NamespaceId, NodeId, Ordinal},
    limits::{COMMAND_BYTES_MAX, EXTENT_BYTES, GRANT_TTL_MAX, QUARANTINE, SLOTS_PER_SLAB_MAX},
    units::{LogTime, Offset, SlotCount, SlotSize, millis},
};
use std::{collections::BTreeSet, time::Duration};

const EXTENT: u64 = REGION_BYTES / EXTENTS as u64;

fn place(node: u64, index: u32, base: u64) -> Proposed {
    Proposed { extent: extent(node, index), base: Offset(base) }
}

#[test]
fn invalid_slab_locations_are_refused() {
    let mut bench = Bench::with(2, Policy { least: 1, ..Policy::new(Class::Cache, 2) }, 1);
    let try_request = |bench: &mut Bench, holders: Vec<Proposed>| {
        let requested = bench.grant_request(4);
        bench.try_grant(ShardCommand::Grant { meta: META, asked: requested, holders })
    };
    let bytes = 4 * u64::from(SLOT);
    assert_eq!(try_request(&mut bench, vec![]), Err(GrantRefusal::Holders { least: 1, most: 2, found: 0 }));
    let three = vec![place(1, 0, 0); 3];
    assert_eq!(try_request(&mut bench, three), Err(GrantRefusal::Holders { least: 1, most: 2, found: 3 }));
    let same = vec![place(1, 0, 0), place(1, 1, EXTENT)];
    assert_eq!(try_request(&mut bench, same), Err(GrantRefusal::SameNode { node: NodeId(1) }));
    let unknown = place(9, 0, 0);
    assert_eq!(try_request(&mut bench, vec![unknown]), Err(GrantRefusal::NotLent { extent: unknown.extent }));
    for base in [EXTENT - 64, EXTENT, 32, u64::MAX - 63] {
        let outside = GrantRefusal::OutsideExtent { extent: extent(1, 0), base: Offset(base), bytes };
        assert_eq!(try_request(&mut bench, vec![place(1, 0, base)]), Err(outside));
    }
    try_request(&mut bench, vec![place(1, 0, 0)]).unwrap();
    let taken = GrantRefusal::NotFree { extent: extent(1, 0), base: Offset(bytes - 64) };
    assert_eq!(try_request(&mut bench, vec![place(1, 0, bytes - 64)]), Err(taken));
    try_request(&mut bench, vec![place(1, 0, bytes)]).unwrap();
    bench.apply_feed(vec![region_change(2, 2, false)]);
    assert_eq!(try_request(&mut bench, vec![place(2, 0, 0)]), Err(GrantRefusal::RegionDown { region: region(2) }));
    bench.drain();
}

#[test]
fn invalid_grant_parameters_are_refused() {
    let mut bench = Bench::new(1);
    let mut try_request = |change: &dyn Fn(&mut quarry_meta_state::shard::GrantRequest)| {
        let mut requested = bench.grant_request(4);
        change(&mut requested);
        let planned = bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, requested.clone());
        let applied =
            bench.try_grant(ShardCommand::Grant { meta: META, asked: requested, holders: vec![place(1, 0, 0)] });
        assert_eq!(planned.unwrap_err(), applied.unwrap_err(), "planner and apply agree");
        let mut requested = bench.grant_request(4);
        change(&mut requested);
        bench
            .try_grant(ShardCommand::Grant { meta: META, asked: requested, holders: vec![place(1, 0, 0)] })
            .unwrap_err()
    };
    for size in [0, 64, SLOT + 1, 1 << 30] {
        let refused = GrantRefusal::SlotSize { least: 128, most: EXTENT_BYTES, found: SlotSize(size) };
        assert_eq!(try_request(&|requested| requested.slot_size = SlotSize(size)), refused);
    }
    for slots in [0, SLOTS_PER_SLAB_MAX + 1] {
        let refused = GrantRefusal::Slots { most: SLOTS_PER_SLAB_MAX, found: SlotCount(slots) };
        assert_eq!(try_request(&|requested| requested.slots = SlotCount(slots)), refused);
    }
    for found in [Duration::ZERO, GRANT_TTL_MAX + Duration::from_millis(1), Duration::from_micros(1_500)] {
        assert_eq!(try_request(&|requested| requested.ttl = found), GrantRefusal::Ttl { most: GRANT_TTL_MAX, found });
    }
    let refused = try_request(&|requested| requested.namespace = NamespaceId(9));
    assert!(matches!(refused, GrantRefusal::UnknownNamespace { namespace: NamespaceId(9), .. }));
}

#[test]
fn a_repeated_grant_request_gets_the_same_grant() {
    let mut bench = Bench::new(2);
    let requested = bench.grant_request(4);
    let avoid = BTreeSet::new();
    let first = bench.shard.planner(LogTime(bench.at), &avoid).grant(META, requested.clone()).unwrap();
    let grant = bench.try_grant(first.clone()).unwrap();
    assert_eq!(bench.try_grant(first), Ok(grant.clone()));
    // Another leader plans the same request again.
    let again = bench.shard.planner(LogTime(bench.at), &avoid).grant(NodeId(101), requested).unwrap();
    assert_eq!(bench.try_grant(again), Ok(grant.clone()));
    assert_eq!(bench.shard.space().total.granted_slots, 8);
    assert_eq!(bench.shard.grants_of(writer(1)).map(|view| view.grant.id).collect::<Vec<_>>(), [grant.id]);
}

#[test]
fn a_grant_closes_unsealed_with_the_commit_of_its_last_slot() {
    let mut bench = Bench::new(1);
    let grant = bench.grant(2);
    assert_eq!(bench.commit(&grant, entry(0, "a", 5, Mode::Create)), Ok(Committed::Applied));
    assert_eq!(bench.shard.grant(grant.id).unwrap().phase, GrantPhase::Open);
    assert_eq!(bench.commit(&grant, entry(1, "b", 5, Mode::Create)), Ok(Committed::Applied));
    assert_eq!(bench.shard.grant(grant.id).unwrap().phase, GrantPhase::Closed);
}

#[test]
fn the_tail_of_a_sealed_grant_is_free_once_all_below_the_fill_level_is_committed() {
    let mut bench = Bench::new(1);
    let all = bench.free_bytes();
    let grant = bench.grant(4);
    bench.seal(&grant, 2);
    assert_eq!(bench.shard.space().total.granted_slots, 4, "the writer may still write below the fill level");
    assert_eq!(bench.commit(&grant, entry(0, "a", 5, Mode::Create)), Ok(Committed::Applied));
    assert_eq!(bench.commit(&grant, entry(1, "b", 5, Mode::Create)), Ok(Committed::Applied));
    assert_eq!(bench.free_bytes(), all - 2 * u64::from(SLOT));
    assert_eq!(bench.shard.grant(grant.id).unwrap().phase, GrantPhase::Closed);
    assert_eq!(bench.shard.grants_of(writer(1)).count(), 0);
    // A second seal returns the first fill level.
    let again = bench.apply(ShardCommand::Seal { grant: grant.id, fill: SlotCount(4) });
    assert_eq!(again, ShardOutcome::Seal(Ok(SlotCount(2))));
    bench.drain();
}

#[test]
fn a_publish_beyond_the_fill_mark_is_refused() {
    let mut bench = Bench::new(1);
    let grant = bench.grant(4);
    bench.seal(&grant, 2);
    let sealed = Err(CommitRefusal::Sealed { fill: SlotCount(2) });
    assert_eq!(bench.commit(&grant, entry(2, "a", 5, Mode::Create)), sealed);
    bench.wait(TTL);
    assert_eq!(bench.commit(&grant, entry(2, "a", 5, Mode::Create)), sealed, "the first outcome stays");
    bench.drain();
}

#[test]
fn an_invalid_seal_is_refused() {
    let mut bench = Bench::new(1);
    let grant = bench.grant(4);
    let beyond = SealRefusal::BeyondSlab { slots: SlotCount(4), found: SlotCount(5) };
    let seal = |grant, fill| ShardCommand::Seal { grant, fill: SlotCount(fill) };
    assert_eq!(bench.apply(seal(grant.id, 5)), ShardOutcome::Seal(Err(beyond)));
    let unknown_grant = GrantId { sequence: Ordinal { generation: GEN, number: 9 }, ..grant.id };
    let unknown = SealRefusal::UnknownGrant { grant: unknown_grant };
    assert_eq!(bench.apply(seal(unknown_grant, 0)), ShardOutcome::Seal(Err(unknown)));
}

#[test]
fn uncommitted_slots_are_quarantined_after_grant_expiry() {
    let mut bench = Bench::new(1);
    let all = bench.free_bytes();
    bench.grant(4);
    bench.wait(TTL);
    assert_eq!(bench.shard.space().total.quarantined_bytes, 4 * u64::from(SLOT));
    bench.wait(millis(QUARANTINE) - 1);
    assert_ne!(bench.free_bytes(), all);
    bench.wait(1);
    assert_eq!(bench.free_bytes(), all);
}

#[test]
fn a_refused_slot_stays_quarantined_while_its_grant_is_open() {
    let mut bench = Bench::new(1);
    let grant = bench.grant(2);
    let refused = Err(CommitRefusal::NotEnoughHolders { needed: 1, attested: 0 });
    assert_eq!(bench.publish_with(&grant, vec![entry(0, "a", 5, Mode::Create)], vec![]), [refused]);
    let space = bench.shard.space().total;
    assert_eq!((space.granted_slots, space.quarantined_bytes), (1, u64::from(SLOT)));
    bench.wait(TTL - 1);
    assert_eq!(bench.shard.space().total.quarantined_bytes, u64::from(SLOT), "the healthy writer keeps its lane");
    bench.drain();
}

#[test]
fn grants_planned_for_one_entry_do_not_overlap() {
    let mut bench = Bench::new(2);
    let requested: Vec<_> = (0..8).map(|_| bench.grant_request(8)).collect();
    let avoid = BTreeSet::new();
    let mut planner = bench.shard.planner(LogTime(bench.at), &avoid);
    let commands: Vec<_> = requested.into_iter().map(|requested| planner.grant(META, requested).unwrap()).collect();
    for command in commands {
        assert_eq!(bench.try_grant(command).unwrap().holders.len(), 2);
    }
}

#[test]
fn avoided_nodes_are_skipped_and_reported_as_too_few_nodes() {
    let mut bench = Bench::with(3, Policy::new(Class::Cache, 2), 1);
    let avoid = BTreeSet::from([NodeId(2)]);
    for _ in 0..8 {
        let requested = bench.grant_request(1);
        let command = bench.shard.planner(LogTime(bench.at), &avoid).grant(META, requested).unwrap();
        let grant = bench.try_grant(command).unwrap();
        assert_eq!(grant.holder(NodeId(2)), None);
    }
    let avoid = BTreeSet::from([NodeId(2), NodeId(1)]);
    let requested = bench.grant_request(1);
    let refused = bench.shard.planner(LogTime(bench.at), &avoid).grant(META, requested).unwrap_err();
    assert_eq!(refused, GrantRefusal::TooFewNodes { needed: 2, found: 1, silent: 2 });
    // A cluster that never had a second node reports `NoSpace` instead.
    let mut small = Bench::with(1, Policy::new(Class::Cache, 2), 1);
    let refused = small.plan(1).unwrap_err();
    assert!(matches!(refused, GrantRefusal::NoSpace { needed: 2, found: 1, .. }), "{refused}");
}

#[test]
fn a_dead_node_is_reported_only_if_too_few_nodes_are_live() {
    let mut bench = Bench::with(3, Policy { least: 2, ..Policy::new(Class::Cache, 2) }, 1);
    bench.apply_feed(vec![region_change(3, 1, false)]);
    while let Ok(command) = bench.plan(16) {
        bench.try_grant(command).unwrap();
    }
    let refused = bench.plan(1).unwrap_err();
    assert!(matches!(refused, GrantRefusal::NoSpace { needed: 2, found: 0, retry_after: Some(_) }), "{refused}");
    let requested = bench.grant_request(1);
    let avoid = BTreeSet::from([NodeId(1), NodeId(3)]);
    let refused = bench.shard.planner(LogTime(bench.at), &avoid).grant(META, requested).unwrap_err();
    assert_eq!(refused, GrantRefusal::TooFewNodes { needed: 2, found: 0, silent: 2 }, "one is left of three");
    bench.apply_feed(vec![FeedChange::Retired(NodeId(3))]);
    assert!(matches!(bench.plan(1).unwrap_err(), GrantRefusal::NoSpace { .. }));
    let requested = bench.grant_request(1);
    let refused = bench.shard.planner(LogTime(bench.at), &avoid).grant(META, requested).unwrap_err();
    assert!(
        matches!(refused, GrantRefusal::NoSpace { found: 0, .. }),
        "a forgotten node does not count as unreachable: {refused}"
    );
}

#[test]
fn drained_nodes_are_reported_as_too_few_nodes() {
    let mut bench = Bench::with(2, Policy { least: 2, ..Policy::new(Class::Cache, 2) }, 1);
    let set_standing =
        |node, standing| FeedChange::Standing { node: NodeId(node), standing, labels: Labels::default() };
    bench.apply_feed(vec![set_standing(1, Standing::Draining)]);
    assert_eq!(bench.plan(1).unwrap_err(), GrantRefusal::TooFewNodes { needed: 2, found: 1, silent: 0 });
    assert_eq!(bench.shard.drained().collect::<Vec<_>>(), [NodeId(1)]);
    bench.apply_feed(vec![set_standing(2, Standing::Draining)]);
    assert_eq!(bench.plan(1).unwrap_err(), GrantRefusal::TooFewNodes { needed: 2, found: 0, silent: 0 });
    bench.apply_feed(vec![set_standing(1, Standing::Serving), set_standing(2, Standing::Serving)]);
    assert!(bench.plan(1).is_ok());
}

#[test]
fn without_eviction_only_open_grants_make_a_refusal_retryable() {
    let bounds = Bounds { eviction_disabled: true, ..Bounds::default() };
    let quota = 32 * u64::from(SLOT);
    for quota_bytes in [None, Some(quota)] {
        let mut bench = Bench::with(1, Policy { quota_bytes, ..Policy::new(Class::Cache, 1) }, 1);
        let mut filled = 0;
        let mut fill = |bench: &mut Bench, grant: &Grant| {
            for slot in 0..grant.slots.0 {
                bench.commit(grant, entry(slot, &format!("k{filled}"), 5, Mode::Create)).unwrap();
                filled += 1;
            }
        };
        let mut last: Option<Grant> = None;
        while let Ok(command) = bench.plan(4) {
            let grant = bench.try_grant(command).unwrap();
            if let Some(before) = last.replace(grant) {
                fill(&mut bench, &before);
            }
        }
        let last = last.unwrap();
        let comes_back = |refused: GrantRefusal| match refused {
            GrantRefusal::NoSpace { retry_after, .. } => retry_after.is_some(),
            GrantRefusal::Quota { comes_back, .. } => comes_back,
            other => panic!("{other}"),
        };
        let refused = |bench: &mut Bench| {
            let requested = bench.grant_request(1);
            bench.shard.planner_within(LogTime(bench.at), &bounds).grant(META, requested).unwrap_err()
        };
        assert!(comes_back(refused(&mut bench)), "the last grant is open");
        fill(&mut bench, &last);
        assert!(!comes_back(refused(&mut bench)), "all is committed");
        assert!(comes_back(bench.plan(1).unwrap_err()), "slabs are evictable");
    }
}

#[test]
fn a_warm_range_is_allocated_last() {
    let mut bench = Bench::new(1);
    let first = bench.grant(8);
    bench.seal(&first, 0);
    let mut spans = vec![first.span(&first.holders[0])];
    // Fill the rest of the region. No slab may overlap the warm range.
    let pieces = u64::from(EXTENTS) * (EXTENT / (8 * u64::from(SLOT))) - 1;
    for _ in 0..pieces {
        let grant = bench.grant(8);
        let span = grant.span(&grant.holders[0]);
        assert!(spans.iter().all(|other| span.end <= other.start || other.end <= span.start), "{span:?}");
        spans.push(span);
    }
    let last = bench.grant(8);
    assert_eq!(last.span(&last.holders[0]), spans[0], "the warm range is the last resort");
}

#[test]
fn a_full_shard_shrinks_slabs_then_returns_a_retry_delay() {
    let mut bench = Bench::new(1);
    let per_extent = u32::try_from(EXTENT / u64::from(SLOT)).unwrap();
    assert_eq!(bench.grant(4 * per_extent).slots, SlotCount(per_extent), "a slab lies in one extent");
    for _ in 1..EXTENTS {
        bench.grant(per_extent);
    }
    let refused = bench.plan(1).unwrap_err();
    let retry_after = Some(Duration::from_millis(TTL) + QUARANTINE);
    assert_eq!(refused, GrantRefusal::NoSpace { needed: 1, found: 0, retry_after });
    bench.wait(TTL);
    let refused = bench.plan(1).unwrap_err();
    assert_eq!(refused, GrantRefusal::NoSpace { needed: 1, found: 0, retry_after: Some(QUARANTINE) });
    bench.wait(millis(QUARANTINE));
    bench.grant(1);
    // No extent is ever large enough for this, so waiting does not help.
    let mut requested = bench.grant_request(1);
    requested.slot_size = SlotSize(1 << 20);
    let refused = bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, requested).unwrap_err();
    assert_eq!(refused, GrantRefusal::SlotSize { least: 128, most: EXTENT, found: SlotSize(1 << 20) });
}

#[test]
fn a_namespace_stays_within_its_quota_whatever_the_leader_proposes() {
    let quota = 32 * u64::from(SLOT);
    let policy = Policy { quota_bytes: Some(quota), ..Policy::new(Class::Cache, 2) };
    let mut bench = Bench::with(2, policy, 1);
    let grant = bench.grant(9);
    assert_eq!(grant.slots, SlotCount(2), "with two copies an eighth of the quota");
    for _ in 0..14 {
        assert_eq!(bench.grant(2).slots, SlotCount(1), "an eighth of the quota is granted and not used");
    }
    bench.seal(&grant, 0);
    bench.grant(2);
    bench.grant(2);
    let requested = bench.grant_request(1);
    let holders = vec![place(1, 9, 9 * EXTENT), place(2, 9, 9 * EXTENT)];
    let refused = bench.try_grant(ShardCommand::Grant { meta: META, asked: requested, holders }).unwrap_err();
    let requested = 2 * u64::from(SLOT);
    assert_eq!(refused, GrantRefusal::Quota { limit: quota, used: quota, asked: requested, comes_back: true });
}

#[test]
fn an_extent_is_dropped_only_when_entirely_free() {
    let mut bench = Bench::new(1);
    let grant = bench.grant(1);
    let used = quarry_wire::ids::ExtentId { region: region(1), index: grant.holders[0].extent };
    let drop = |extent, number| ShardCommand::DropExtent { extent, lend: lend(number) };
    let in_use = DropRefusal::InUse { extent: used, free: EXTENT - u64::from(SLOT), bytes: EXTENT };
    assert_eq!(bench.apply(drop(used, 1)), ShardOutcome::DropExtent(Err(in_use)));
    bench.wait(TTL);
    assert_eq!(bench.apply(drop(used, 1)), ShardOutcome::DropExtent(Err(in_use)));
    bench.wait(millis(QUARANTINE));
    let not_held = DropRefusal::NotHeld { extent: used, held: Some(lend(1)), found: lend(2) };
    assert_eq!(bench.apply(drop(used, 2)), ShardOutcome::DropExtent(Err(not_held)));
    assert_eq!(bench.apply(drop(used, 1)), ShardOutcome::DropExtent(Ok(())));
    assert_eq!(bench.apply(drop(used, 1)), ShardOutcome::DropExtent(Ok(())), "again");
    assert_eq!(bench.shard.returned().collect::<Vec<_>>(), [(used, lend(1))]);
    // A replay of the old lending is ignored, but a new lending restores the extent.
    bench.apply_feed(vec![lent(1, used.index.0, 1, 1)]);
    assert_eq!(bench.shard.space().total.extents, u64::from(EXTENTS) - 1);
    bench.apply_feed(vec![lent(1, used.index.0, 1, 2)]);
    assert_eq!(bench.shard.space().total.extents, u64::from(EXTENTS));
    assert_eq!(bench.shard.returned().count(), 0);
    bench.drain();
}

#[test]
fn an_earlier_stamp_does_not_rewind_log_time() {
    let mut bench = Bench::new(1);
    bench.wait(500);
    let now = bench.shard.log_time();
    bench.at -= 300;
    bench.tick(None);
    assert_eq!(bench.shard.log_time(), now);
}

#[test]
fn an_entry_round_trips_and_invalid_entries_are_rejected() {
    let mut bench = Bench::new(1);
    let entry = Entry { at: LogTime(7), commands: vec![bench.plan(4).unwrap(), ShardCommand::Tick { horizon: None }] };
    let bytes = entry.encode().unwrap();
    assert_eq!(Entry::decode(&bytes), Ok(entry));
    let decode = Entry::<ShardCommand>::decode;
    assert_eq!(decode(&[]), Err(EntryError::Empty));
    assert_eq!(decode(&[9]), Err(EntryError::Format { expected: 1, found: 9 }));
    assert!(matches!(decode(&bytes[..bytes.len() - 1]), Err(EntryError::Body { .. })));
    assert!(matches!(decode(&[&bytes[..], &[0]].concat()), Err(EntryError::Body { .. })));
    let publish = quarry_meta_state::shard::Publish {
        grant: GrantId::default(),
        entries: (0..1_000).map(|slot| crate::bench::entry(slot, &"k".repeat(100), 1, Mode::Create)).collect(),
        attested: vec![attested(1)],
    };
    let large = Entry { at: LogTime(7), commands: vec![ShardCommand::Publish(publish)] };
    assert!(matches!(large.encode(), Err(EntryError::TooLarge { limit: COMMAND_BYTES_MAX, .. })));
}

#[test]
fn a_snapshot_with_a_wrong_header_or_body_is_rejected() {
    let bench = Bench::new(1);
    let bytes = bench.shard.encode();
    let again = Shard::decode(&bytes).unwrap();
    assert_eq!((again.hash(), &again), (bench.shard.hash(), &bench.shard));
    assert_eq!(Shard::decode(b"QRY"), Err(SnapshotError::NoSnapshot));
    assert_eq!(Shard::decode(&[b"XXXX", &bytes[4..]].concat()), Err(SnapshotError::NoSnapshot));
    let of_version = |other: u16| Shard::decode(&[&bytes[..4], &other.to_le_bytes(), &bytes[6..]].concat());
    let newest = StateVersion::NEWEST.number();
    for other in [SNAPSHOT_SINCE - 1, newest + 1] {
        let refused = SnapshotError::Version { since: SNAPSHOT_SINCE, newest, found: other };
        assert_eq!(of_version(other), Err(refused));
    }
    let directory = quarry_meta_state::Directory::newest().encode();
    assert_eq!(Shard::decode(&directory), Err(SnapshotError::Machine { expected: 1, found: 0 }));
    assert!(matches!(Shard::decode(&bytes[..bytes.len() - 1]), Err(SnapshotError::Body { .. })));
    assert_eq!(bench.shard.namespace(SPACE).unwrap().name, "blocks");
}

fn labelled(node: u64, host: &str, zone: &str) -> FeedChange {
    let labels = Labels { host: host.into(), zone: zone.into() };
    FeedChange::Standing { node: NodeId(node), standing: Standing::Serving, labels }
}

fn holders(bench: &mut Bench) -> (Vec<u64>, SharedDomain) {
    let grant = bench.grant(1);
    let shared = bench.shard.shared_domain(&grant);
    let mut nodes: Vec<u64> = grant.holders.iter().map(|holder| holder.region.node.0).collect();
    nodes.sort_unstable();
    (nodes, shared)
}

#[test]
fn holders_are_spread_across_zones_then_hosts() {
    let policy = Policy { least: 1, ..Policy::new(Class::Cache, 2) };
    let mut bench = Bench::with(4, policy, 1);
    bench.apply_feed(vec![
        labelled(1, "a", "east"),
        labelled(2, "a", "east"),
        labelled(3, "b", "east"),
        labelled(4, "c", "west"),
    ]);
    for _ in 0..20 {
        let (nodes, shared) = holders(&mut bench);
        assert!(nodes.contains(&4) && shared == SharedDomain::Nothing, "{nodes:?}");
    }
    // With the other zone down, copies spread across hosts.
    bench.apply_feed(vec![region_change(4, 2, false)]);
    for _ in 0..20 {
        let (nodes, shared) = holders(&mut bench);
        assert!(nodes.contains(&3) && shared == SharedDomain::Zone, "{nodes:?}");
    }
    bench.apply_feed(vec![region_change(3, 2, false)]);
    assert_eq!(
        holders(&mut bench),
        (vec![1, 2], SharedDomain::Host),
        "two copies on one host are better than one copy"
    );
    let again = Shard::decode(&bench.shard.encode()).unwrap();
    assert_eq!(again.hash(), bench.shard.hash());
}

#[test]
fn three_copies_are_spread_and_unlabelled_nodes_share_no_domain() {
    let policy = Policy { least: 1, ..Policy::new(Class::Cache, 3) };
    let mut bench = Bench::with(4, policy, 1);
    bench.apply_feed(vec![labelled(1, "a", "east"), labelled(2, "a", "east"), labelled(3, "b", "east")]);
    for _ in 0..20 {
        let (nodes, shared) = holders(&mut bench);
        assert!(nodes.contains(&4) && nodes.contains(&3) && shared == SharedDomain::Zone, "{nodes:?}");
    }
    bench.apply_feed(vec![labelled(1, "", ""), labelled(2, "", ""), labelled(3, "", "")]);
    assert_eq!(holders(&mut bench).1, SharedDomain::Nothing);
}

#[test]
fn the_slab_cap_keeps_as_many_bytes_free_as_are_unused() {
    let mut bench = Bench::new(1);
    let whole = u32::try_from(EXTENT / u64::from(SLOT)).unwrap();
    let mut slots = Vec::new();
    for _ in 0..17 {
        let requested = bench.grant_request(whole);
        let bounds = Bounds { cap_slab_size: true, ..Bounds::default() };
        let command = bench.shard.planner_within(LogTime(bench.at), &bounds).grant(META, requested).unwrap();
        slots.push(bench.try_grant(command).unwrap().slots.0);
    }
    // The cap allows eight of the sixteen extents, and single slots after that.
    assert_eq!((&slots[..8], &slots[8..]), (&[whole; 8][..], &[1; 9][..]));
    assert_eq!(bench.grant(whole).slots, SlotCount(whole), "an uncapped slab has the requested size");
    let mut requested = bench.grant_request(1);
    requested.slot_size = SlotSize(u32::try_from(EXTENT).unwrap());
    let bounds = Bounds { cap_slab_size: true, ..Bounds::default() };
    let one = bench.shard.planner_within(LogTime(bench.at), &bounds).grant(META, requested).unwrap();
    assert_eq!(bench.try_grant(one).unwrap().slots, SlotCount(1), "a single slot is exempt from the cap");
    bench.drain();
}

#[test]
fn a_slab_shrinks_to_fit_its_preferred_node_until_that_is_full() {
    let mut bench = Bench::with(2, Policy::new(Class::Cache, 1), 1);
    let whole = u32::try_from(EXTENT / u64::from(SLOT)).unwrap();
    let mut grant = |slots, needed: u32| {
        let requested = bench.grant_request(slots);
        let bounds = Bounds { cap_slab_size: true, ..Bounds::default() };
        let mut planner = bench.shard.planner_within(LogTime(bench.at), &bounds);
        planner.prefer(Preference { nodes: vec![NodeId(2), NodeId(1)], needed_bytes: (needed * SLOT).into() });
        let command = planner.grant(META, requested).unwrap();
        let grant = bench.try_grant(command).unwrap();
        (grant.holders[0].region.node.0, grant.slots.0)
    };
    for _ in 0..EXTENTS - 1 {
        assert_eq!(grant(whole, whole), (2, whole), "the cap does not apply to needed slots");
    }
    assert_eq!([(); 6].map(|()| grant(whole, whole)), [(2, 8), (2, 4), (2, 2), (2, 1), (2, 1), (1, whole)]);
}

#[test]
fn the_slab_cap_applies_on_every_holder() {
    let parts = |avoid: &[u64]| Bounds {
        cap_slab_size: true,
        avoid: avoid.iter().copied().map(NodeId).collect(),
        ..Bounds::default()
    };
    let whole = u32::try_from(EXTENT / u64::from(SLOT)).unwrap();
    for copies in [1, 2] {
        let policy = Policy { least: 1, ..Policy::new(Class::Cache, copies) };
        let mut bench = Bench::with(2, policy, 2);
        let granted = |bench: &mut Bench, bounds: &Bounds| {
            let requested = bench.grant_request(whole);
            let command = bench.shard.planner_within(LogTime(bench.at), bounds).grant(META, requested).unwrap();
            bench.try_grant(command).unwrap()
        };
        // Leave node 2 with three free extents; the others are granted but unused.
        for _ in 0..EXTENTS - 3 {
            granted(&mut bench, &Bounds { cap_slab_size: false, ..parts(&[1]) });
        }
        let free = |bench: &Bench| bench.shard.space().regions[&region(2)].free_bytes;
        let mut at_both = false;
        for number in 0..12 {
            let before = free(&bench);
            let grant = granted(&mut bench, &parts(&[]));
            let taken = before - free(&bench);
            assert!(taken <= u64::from(SLOT), "{copies} copies, slab {number}: {taken} of {before} bytes");
            at_both |= grant.holders.len() == 2;
        }
        assert_eq!(at_both, copies == 2);
    }
}
