//! Repair planning, surplus copies and evacuation.

use super::fixture::{Cluster, PLAIN, node_set, page};
use crate::bench::{TTL, key};
use quarry_meta_state::{
    directory::{Labels, Standing},
    shard::durable::{DurableCommand, RepairLimits, Verdict},
};
use quarry_wire::ids::NodeId;

fn targets(cluster: &Cluster, limits: &RepairLimits) -> Vec<u64> {
    cluster.shard.plan_repairs(limits).iter().map(|repair| repair.target.0).collect()
}

/// Carries out one plan, and returns its targets.
fn repair(cluster: &mut Cluster) -> Vec<u64> {
    let plan = cluster.shard.plan_repairs(&cluster.repair_limits());
    for repair in &plan {
        let copy = cluster.renamed(&repair.page);
        assert_eq!(cluster.offer(repair.target.0, &copy), Verdict::Keep);
    }
    plan.iter().map(|repair| repair.target.0).collect()
}

#[test]
fn a_holder_that_returns_within_its_grace_receives_only_the_pages_that_it_lost() {
    let mut cluster = Cluster::new(3, 2);
    let (kept, lost) = (cluster.put("kept", 1, &[1, 2]), cluster.put("lost", 1, &[1, 2]));
    let limits = RepairLimits { in_grace: node_set(&[1]), ..cluster.repair_limits() };
    cluster.kill(1);
    assert_eq!(cluster.shard.plan_repairs(&limits), []);
    cluster.restart(1);
    cluster.inventory(1, &[&kept]);
    let plan = cluster.shard.plan_repairs(&RepairLimits { avoid: node_set(&[3]), ..limits });
    assert_eq!(plan.into_iter().map(|it| (it.source.0, it.page, it.target.0)).collect::<Vec<_>>(), [(2, lost, 1)]);
}

#[test]
fn a_second_death_ends_the_grace() {
    let mut cluster = Cluster::new(4, 3);
    cluster.put("a", 1, &[1, 2, 3]);
    let limits = RepairLimits { in_grace: node_set(&[1, 2]), ..cluster.repair_limits() };
    cluster.kill(1);
    assert!(targets(&cluster, &limits).is_empty());
    cluster.kill(2);
    assert_eq!(targets(&cluster, &limits), [4]);
}

#[test]
fn a_last_copy_does_not_wait_for_a_slow_recovery() {
    let mut cluster = Cluster::new(4, 3);
    cluster.put("a", 1, &[1, 2, 3]);
    let limits = RepairLimits { in_extended_grace: node_set(&[1, 2]), ..cluster.repair_limits() };
    cluster.restart(1);
    assert!(targets(&cluster, &limits).is_empty());
    cluster.restart(2);
    assert_eq!(targets(&cluster, &limits), [4]);
}

#[test]
fn the_value_with_the_fewest_copies_is_repaired_first() {
    let mut cluster = Cluster::new(4, 3);
    cluster.put("a", 1, &[1, 2, 3]);
    cluster.put("z", 1, &[1, 2]);
    cluster.kill(1);
    let plan = cluster.shard.plan_repairs(&RepairLimits { pages_max: 1, ..cluster.repair_limits() });
    assert_eq!(plan.into_iter().map(|it| it.page.name.key).collect::<Vec<_>>(), [key("z")]);
    assert_eq!([(); 3].map(|()| repair(&mut cluster).len()), [2, 1, 0]);
    assert_eq!(cluster.shard.census().under_replicated, 0);
}

#[test]
fn repair_prefers_another_zone_while_that_has_room() {
    let mut cluster = Cluster::new(4, 2);
    for (node, zone) in [(2, "east"), (3, "east"), (4, "west")] {
        cluster.set_standing(node, Standing::Serving, Labels { host: node.to_string(), zone: zone.into() });
        cluster.put(&node.to_string(), 1, &[1, 2]);
    }
    cluster.kill(1);
    let mut limits = cluster.repair_limits();
    limits.room.insert(NodeId(4), 2_500);
    assert_eq!(targets(&cluster, &limits), [4, 4, 3]);
    cluster.restart(3);
    assert_eq!(targets(&cluster, &limits), [4, 4], "a recovering node is no target");
}

#[test]
fn repair_waits_for_a_third_holder_until_the_grant_expires() {
    let mut cluster = Cluster::new(3, 3);
    let grant = cluster.grant_on(&[1, 2, 3], 1, PLAIN).unwrap();
    cluster.attest(&grant, &page(&grant, 0, "a", 1), &[1, 2]).unwrap();
    assert!(repair(&mut cluster).is_empty());
    cluster.wait(TTL);
    assert_eq!(repair(&mut cluster), [3]);
}

#[test]
fn a_repair_that_ends_after_a_delete_is_forgotten() {
    let mut cluster = Cluster::new(3, 3);
    let page = cluster.put("a", 1, &[1, 2]);
    let copy = cluster.renamed(&page);
    cluster.delete("a").unwrap();
    assert_eq!((cluster.offer(3, &copy), cluster.current("a")), (Verdict::Forget, None));
}

#[test]
fn a_replaced_holder_keeps_its_page_only_if_the_value_lacks_a_confirmed_copy() {
    let mut cluster = Cluster::new(3, 2);
    let (surplus, needed) = (cluster.put("a", 1, &[1, 2]), cluster.put("b", 1, &[1, 2]));
    cluster.kill(1);
    assert_eq!(repair(&mut cluster), [3, 3]);
    cluster.restart(1);
    assert_eq!(cluster.offer(1, &surplus), Verdict::Forget);
    cluster.restart(2);
    assert_eq!(cluster.offer(1, &needed), Verdict::Keep);
    assert_eq!(cluster.offer(1, &surplus), Verdict::Forget, "an order is never taken back");
}

#[test]
fn evacuation_copies_a_drained_node_s_pages_before_it_leaves() {
    let mut cluster = Cluster::new(2, 1);
    let page = cluster.put("a", 1, &[1]);
    cluster.evacuate(1);
    assert_eq!((cluster.offer(1, &page), cluster.shard.pages_on(NodeId(1)).last), (Verdict::Keep, 1));
    assert_eq!(repair(&mut cluster), [2]);
    assert_eq!(cluster.shard.pages_on(NodeId(1)).needed, 0);
    cluster.set_standing(1, Standing::Decommissioned, Labels::default());
    cluster.kill(1);
    assert_eq!((cluster.locate("a").journaled.len(), cluster.shard.census().down.len()), (1, 0));
}

#[test]
fn a_serving_node_is_not_evacuated() {
    let mut cluster = Cluster::new(2, 1);
    cluster.put("a", 1, &[1]);
    cluster.evacuate(1);
    cluster.set_standing(1, Standing::Serving, Labels::default());
    assert!(repair(&mut cluster).is_empty());
    cluster.command(DurableCommand::Evacuate { node: NodeId(1) });
    assert!(repair(&mut cluster).is_empty());
}

#[test]
fn a_missing_copy_has_a_target_only_on_another_node_with_room() {
    let mut cluster = Cluster::new(3, 2);
    cluster.put("a", 1, &[1, 2]);
    cluster.kill(1);
    let mut limits = cluster.repair_limits();
    assert!(cluster.shard.has_repair_target(&limits));
    limits.room.insert(NodeId(3), 100);
    assert!(!cluster.shard.has_repair_target(&limits));
}
