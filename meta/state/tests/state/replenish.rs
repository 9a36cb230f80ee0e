//! Planning new copies of cache values.

use crate::bench::{
    Bench, EXTENTS, META, REGION_BYTES, SLOT, SPACE, TTL, attested, entry, extent, lend, lent, region_change, version,
};
use quarry_meta_state::{
    directory::{FeedChange, Labels, Policy, Standing},
    shard::{
        Mode, Need, ShardCommand, Watermarks,
        replenish::{Backlog, Job, Limits, Step},
    },
};
use quarry_wire::{
    grant::Class,
    ids::NodeId,
    limits::QUARANTINE,
    units::{LogTime, SlotSize, millis},
};
use std::collections::{BTreeMap, BTreeSet};

fn limits() -> Limits {
    let mut limits = Limits::default();
    limits.job_bytes = u64::MAX;
    limits
}

/// Commits each value in its own slab.
fn fill(bench: &mut Bench, values: usize) {
    for index in 0..values {
        let grant = bench.grant(1);
        bench.commit(&grant, entry(0, &format!("key-{index}"), 5, Mode::Create)).unwrap();
    }
}

/// Values of two copies, of which node 2 lost its own in a restart.
fn after_restart(values: usize, quota_bytes: Option<u64>) -> Bench {
    let mut bench = Bench::with(2, Policy { quota_bytes, ..Policy::new(Class::Cache, 2) }, 1);
    fill(&mut bench, values);
    assert_eq!((bench.shard.copy_losses(), bench.shard.short_values()), (0, 0));
    bench.apply_feed(vec![region_change(2, 2, true)]);
    assert!(bench.shard.copy_losses() > 0 && bench.shard.short_values() == values);
    bench
}

fn plan(bench: &Bench, backlog: &mut Backlog, limits: &Limits) -> Option<Step> {
    bench.shard.plan_replenish(META, LogTime(bench.at), backlog, limits)
}

fn next_job(bench: &Bench, backlog: &mut Backlog, limits: &Limits) -> Option<Job> {
    let Step::Copy(job) = plan(bench, backlog, limits)? else { panic!("expected no borrowing") };
    Some(*job)
}

fn assert_no_eviction(bench: &Bench) {
    let (shortages, at_quota, incoming) = (&BTreeSet::new(), &BTreeSet::from([SPACE]), &BTreeMap::new());
    let need = Need { watermarks: Watermarks::default(), shortages, wanted: None, at_quota, incoming };
    assert_eq!(bench.victims(need, |_| 0), []);
}

/// Runs jobs until none is possible, and returns their number.
fn run(bench: &mut Bench, backlog: &mut Backlog) -> usize {
    let mut jobs = 0;
    while let Some(job) = next_job(bench, backlog, &limits()) {
        let grant = bench.try_grant(job.plan.command).unwrap();
        assert_no_eviction(bench);
        bench.plan(1).expect("a writer finds room during the job");
        let holders = grant.holders.iter().map(|holder| attested(holder.region.node.0)).collect();
        assert!(bench.publish_with(&grant, job.plan.entries, holders).iter().all(Result::is_ok));
        assert_no_eviction(bench);
        jobs += 1;
    }
    jobs
}

#[test]
fn values_of_many_slabs_regain_their_copy_in_one_job() {
    let mut bench = after_restart(10, None);
    let (mut backlog, losses) = (bench.shard.replenish_backlog(), bench.shard.copy_losses());
    let stale = next_job(&bench, &mut backlog, &limits()).unwrap();
    backlog.put_back(&stale);
    assert_eq!(run(&mut bench, &mut backlog), 1);
    assert!(backlog.is_empty() && !backlog.has_skipped());
    assert_eq!((bench.shard.short_values(), bench.shard.copy_losses()), (0, losses));
    bench.apply_feed(vec![region_change(1, 2, true)]);
    assert_eq!((bench.shard.values(), bench.current("key-3")), (10, Some(version(5))));
    bench.drain();
}

#[test]
fn a_full_cache_is_restored_from_one_scan_without_eviction() {
    // Eviction starts above 224 of the 256 slots.
    let mut bench = after_restart(224, None);
    let mut backlog = bench.shard.replenish_backlog();
    while run(&mut bench, &mut backlog) > 0 {
        bench.wait(millis(QUARANTINE));
    }
    assert_eq!((bench.shard.values(), bench.shard.short_values()), (224, 0));
}

#[test]
fn new_copies_stop_below_the_quota() {
    let mut bench = after_restart(16, Some(32 * u64::from(SLOT)));
    let mut backlog = bench.shard.replenish_backlog();
    run(&mut bench, &mut backlog);
    assert_eq!(bench.shard.space().total.committed_slots, 27, "one more job would reach into the last eighth");
    assert!(!backlog.is_empty() && !backlog.has_skipped());
}

#[test]
fn the_new_holder_is_a_usable_node_in_another_zone_if_possible() {
    let mut bench = after_restart(1, None);
    let standing = |node, standing, zone: &str| {
        let labels = Labels { host: String::new(), zone: zone.to_owned() };
        FeedChange::Standing { node: NodeId(node), standing, labels }
    };
    bench.apply_feed(vec![region_change(3, 1, true), lent(3, 0, 1, 1)]);
    bench.apply_feed([(1, "a"), (2, "a"), (3, "b")].map(|(node, zone)| standing(node, Standing::Serving, zone)).into());
    let target = |bench: &Bench, silent: &[u64]| {
        let mut limits = limits();
        limits.avoid = silent.iter().copied().map(NodeId).collect();
        next_job(bench, &mut bench.shard.replenish_backlog(), &limits).map(|job| job.target.0)
    };
    assert_eq!(target(&bench, &[]), Some(3));
    assert_eq!(target(&bench, &[3]), Some(2));
    assert_eq!(target(&bench, &[1]), None, "the source is unusable");
    bench.apply_feed(vec![standing(3, Standing::Draining, "b")]);
    assert_eq!((target(&bench, &[]), target(&bench, &[2])), (Some(2), None));
}

#[test]
fn a_value_waits_while_its_grant_awaits_the_copy() {
    let mut bench = Bench::new(2);
    let grant = bench.grant(1);
    bench.publish_with(&grant, vec![entry(0, "late", 5, Mode::Create)], vec![attested(1)])[0].unwrap();
    assert!(bench.shard.replenish_backlog().is_empty() && bench.shard.copy_losses() == 0);
    bench.wait(TTL);
    assert!(!bench.shard.replenish_backlog().is_empty() && bench.shard.copy_losses() > 0);
}

#[test]
fn pinned_and_deleted_values_are_skipped() {
    let mut bench = after_restart(3, None);
    let mut backlog = bench.shard.replenish_backlog();
    bench.pin(1, &["key-0"], TTL);
    bench.delete("key-1").unwrap();
    assert_eq!(run(&mut bench, &mut backlog), 1);
    assert!(backlog.is_empty() && backlog.has_skipped());
    assert_eq!((bench.shard.values(), bench.shard.short_values()), (2, 1));
}

#[test]
fn a_shard_borrows_only_from_a_node_that_can_spare_an_extent() {
    let mut bench = after_restart(1, None);
    for index in 0..EXTENTS {
        bench.apply(ShardCommand::DropExtent { extent: extent(2, index), lend: lend(1) });
    }
    let (mut backlog, mut limits) = (bench.shard.replenish_backlog(), limits());
    limits.lendable.insert(NodeId(2), REGION_BYTES / u64::from(EXTENTS));
    assert_eq!(plan(&bench, &mut backlog, &limits), None);
    limits.borrowable.insert(NodeId(2));
    let borrow = Step::Borrow { nodes: BTreeSet::from([NodeId(2)]), slot_size: SlotSize(SLOT) };
    assert_eq!(plan(&bench, &mut backlog, &limits), Some(borrow));
    bench.apply_feed(vec![lent(2, 0, 1, 2)]);
    assert!(next_job(&bench, &mut backlog, &limits).is_some());
}
