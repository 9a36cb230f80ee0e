//! The metadata budget among voters of different sizes, and across an upgrade.

use crate::{
    cluster::{Cluster, Node, as_updated, steady, until},
    eviction::{present, wait_for_eviction},
    fakes::{DataNode, Writer, entry},
};
use quarry_proto::v1;
use quarry_wire::ids::NodeId;

/// Commits a slab of values with long keys, which takes about 7 KiB of metadata.
async fn fill_slab(cluster: &Cluster, node: &DataNode, writer: &Writer, number: u32) -> Vec<String> {
    let grant = writer.grant(cluster).await;
    let keys: Vec<String> = (0..grant.slots.0).map(|slot| format!("{number:500}-{slot}")).collect();
    let entries: Vec<_> = (0..).zip(&keys).map(|(slot, key)| entry(slot, key)).collect();
    let publish = writer.publish(&grant, &entries, &[node.attest(&grant, &entries)]);
    cluster.call_leader(async |node: &Node| node.control().publish(publish.clone()).await).await.unwrap();
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn the_smallest_voters_budget_only_warns_until_the_upgrade_and_then_evicts_from_the_largest_cache() {
    let cluster = Cluster::with(1, |config| {
        steady(config);
        as_updated(config);
        config.metadata_budget = Some(if config.node == NodeId(3) { 60_000 } else { 1 << 30 });
    })
    .await;
    let node = DataNode::join(&cluster, 11).await;
    let modest = Writer::new(&cluster.create_namespace("modest", 1).await);
    let greedy = Writer::new(&cluster.create_namespace("greedy", 1).await);
    let kept = fill_slab(&cluster, &node, &modest, 0).await;
    let oldest = fill_slab(&cluster, &node, &greedy, 0).await;
    for number in 1..7 {
        fill_slab(&cluster, &node, &greedy, number).await;
    }
    for meta in cluster.running() {
        let status = until("a warning", async || {
            let reply = meta.admin().status(v1::StatusRequest {}).await.ok()?.into_inner();
            reply.metadata.into_iter().find(|it| it.record_bytes > it.record_bytes_max)
        })
        .await;
        assert_eq!(
            (status.smallest_voter, status.is_near, status.is_enforced, &*status.largest),
            (3, true, false, "greedy")
        );
    }
    fill_slab(&cluster, &node, &greedy, 7).await;
    assert_eq!(present(&cluster, &greedy, &oldest).await, [true; 8]);

    cluster
        .call_leader(async |node: &Node| node.admin().finish_upgrade(v1::FinishUpgradeRequest {}).await)
        .await
        .unwrap();
    wait_for_eviction(&cluster, &greedy, &oldest).await;
    assert_eq!(present(&cluster, &modest, &kept).await, [true; 8]);
    cluster.assert_equal_hashes(1).await;
}
