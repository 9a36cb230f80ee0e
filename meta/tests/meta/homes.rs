//! Home sets: which data nodes get a writer's slabs.

use crate::{
    cluster::{Cluster, steady, until},
    fakes::{DataNode, Writer},
};
use quarry_proto::v1;

/// The holders of six consecutive slabs of one slot, with `slabs` side by side.
async fn holders(cluster: &Cluster, writer: &Writer, slabs: u32) -> Vec<u64> {
    let mut holders = Vec::new();
    for turn in 0..6 {
        let request = v1::GrantRequest { slots: 1, slabs, turn, ..writer.grant_request(cluster, 1).await };
        holders.push(writer.granted(cluster, &request).await.unwrap().holders[0].region.node.0);
    }
    holders
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_on_distinct_addresses_take_turns_for_dealt_writes_and_single_slabs() {
    let cluster = Cluster::with(1, steady).await;
    let mut nodes = Vec::new();
    for id in 11..14 {
        nodes.push(DataNode::join_at(&cluster, id, format!("127.0.0.{id}:{}", 10_000 + id)).await);
    }
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let cycle = [11, 12, 13, 11, 12, 13, 11, 12];
    let take_turns = async |slabs| {
        let holders = holders(&cluster, &writer, slabs).await;
        cycle.windows(6).any(|turns| *turns == holders[..]).then_some(())
    };
    // The leader may not have seen all nodes and their extents yet.
    until("the slabs of a dealt write take turns", async || take_turns(3).await).await;
    until("single slabs take turns", async || take_turns(0).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_gets_its_first_holder_on_its_host_if_it_asks_and_can_reach_that_node() {
    let cluster = Cluster::with(1, steady).await;
    let mut nodes = Vec::new();
    for id in 11..14 {
        nodes.push(DataNode::join(&cluster, id).await);
    }
    let writer = Writer::new(&cluster.create_namespace("kv", 2).await);
    let holders = async |host: &str, avoid: &[u64]| {
        let mut holders = Vec::new();
        for _ in 0..4 {
            let request = writer.grant_request(&cluster, 1).await;
            let request =
                v1::GrantRequest { slots: 1, host: host.to_owned(), on_host: true, avoid: avoid.to_vec(), ..request };
            let grant = writer.granted(&cluster, &request).await.unwrap();
            holders.extend(grant.holders.iter().map(|holder| holder.region.node.0));
        }
        holders
    };
    // The leader may not have seen all nodes and their extents yet.
    until("the host has each first copy, and the others take turns", async || {
        let holders = holders("host-12", &[]).await;
        [12, 11, 12, 13, 12, 11, 12, 13, 12, 11].windows(8).any(|turns| *turns == holders[..]).then_some(())
    })
    .await;
    assert!(!holders("host-12", &[12]).await.contains(&12));
    assert_eq!(holders("a host without a node", &[]).await.len(), 8);
}
