//! Tests that the leader's work follows what happens, and not the size of the cluster (decision 0073).
//!
//! They count the steps in ordered maps, which hold everything that grows, and compare a cluster with one that has
//! sixteen times its memory. A walk over all extents, slabs or values would cost sixteen times as much there.

use crate::{
    ordered::STEPS,
    rig::{Cost, Rig, Shape},
};
use quarry_wire::ids::NodeId;

const SMALL: Shape = Shape {
    nodes: 3,
    regions: 1,
    region_bytes: 16 << 30,
    copies: 2,
    block_bytes: 8 << 20,
    bytes_per_second: 256 << 20,
};

fn full(shape: Shape) -> Rig {
    let mut rig = Rig::new(shape, || STEPS.get());
    rig.store_until_evicted(500);
    rig
}

/// The steps of one full entry of victims. A larger cluster evicts more at once, and less often.
const EVICTION_STEPS: u64 = 256 * 20;

/// Each event with its work, and the steps of a full entry that only the larger cluster may have.
type Events<'a> = [(&'a str, fn(&mut Rig), u64)];

fn compare(large: Shape, events: &Events<'_>) {
    let mut rigs = [SMALL, large].map(full);
    for (name, work, entry) in events {
        let [small, large]: [Cost; 2] = rigs.each_mut().map(|rig| rig.measure(work));
        assert!(small.total > 0, "{name} is not counted");
        // The allowance is for the few steps per region, of which a cluster has 256 times fewer than extents.
        let is_bounded = |small: u64, large: u64| large <= small * 2 + 400;
        assert!(is_bounded(small.total, large.total), "{name}: {small:?} and {large:?}");
        assert!(is_bounded(small.longest, large.longest.saturating_sub(*entry)), "{name}: {small:?} and {large:?}");
    }
    for rig in rigs {
        assert_eq!(rig.failed_grants, 0, "the evictor fell behind");
        rig.shard.check().unwrap();
    }
}

#[test]
fn larger_nodes_make_no_call_or_round_costlier() {
    compare(
        Shape { regions: 16, ..SMALL },
        &[
            ("stores and evictions", |rig| (0..200).for_each(|_| rig.store()), EVICTION_STEPS),
            ("a failed grant", Rig::fail_grant, 0),
            ("an idle round", Rig::idle, 0),
            ("a scrape", Rig::scrape, 0),
            ("a client's first view", Rig::greet_client, 0),
            ("a change of the directory", Rig::follow_directory, 0),
        ],
    );
}

#[test]
fn a_node_comes_and_goes_at_the_same_cost_among_many() {
    compare(
        Shape { nodes: 48, ..SMALL },
        &[
            ("a join", |rig| rig.join(NodeId(100)), 0),
            ("a restart", |rig| rig.start(NodeId(1)), 0),
            ("a death", |rig| rig.kill(NodeId(2)), 0),
        ],
    );
}

#[test]
fn a_death_discards_its_regions_in_several_entries() {
    let shape = Shape { nodes: 2, regions: 8, region_bytes: 1 << 30, block_bytes: 128 << 10, ..SMALL };
    let Cost { total, longest } = full(shape).measure(|rig| rig.kill(NodeId(1)));
    assert!(longest * 6 < total, "{longest} of {total}");
}

#[test]
fn a_new_leader_chooses_the_victims_that_the_old_one_would() {
    let mut rigs = [SMALL; 2].map(full);
    for _ in 0..50 {
        rigs.iter_mut().for_each(Rig::store);
        rigs[0].evict();
        rigs[1].change_leader();
    }
    assert_eq!(rigs[0].shard.hash(), rigs[1].shard.hash());
}
