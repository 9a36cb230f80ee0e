//! Home sets: which data nodes get a writer's slabs.

use crate::{
    cluster::{Cluster, steady, until},
    fakes::{DataNode, Writer},
};
use quarry_proto::v1;
use std::collections::BTreeSet;

/// The holders of eight consecutive slabs of one slot, with `slabs` side by side.
async fn holders(cluster: &Cluster, writer: &Writer, host: &str, slabs: u32) -> BTreeSet<u64> {
    let mut holders = BTreeSet::new();
    for turn in 0..8 {
        let request = writer.grant_request(cluster, 1).await;
        let request = v1::GrantRequest { slots: 1, host: host.to_owned(), slabs, turn, ..request };
        holders.insert(writer.granted(cluster, &request).await.unwrap().holders[0].region.node.0);
    }
    holders
}

#[tokio::test(flavor = "multi_thread")]
async fn the_writers_of_a_host_take_turns_on_the_same_eight_nodes() {
    let cluster = Cluster::with(1, steady).await;
    let mut nodes = Vec::new();
    for id in 11..21 {
        nodes.push(DataNode::join_at(&cluster, id, format!("127.0.0.{id}:{}", 10_000 + id)).await);
    }
    let namespace = cluster.create_namespace("kv", 1).await;
    let (dealing, other) = (Writer::new(&namespace), Writer::new(&namespace));
    // The leader may not have seen all nodes and their extents yet. Random placement would pass once in 100,000 tries.
    until("both writers use one home set", async || {
        let home = holders(&cluster, &dealing, "gpu-1", 8).await;
        (home.len() == 8 && holders(&cluster, &other, "gpu-1", 0).await == home).then_some(())
    })
    .await;
}
