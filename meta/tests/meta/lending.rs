//! Extent lending with eight shards: memory follows demand, and every node accounts for every byte.

use crate::{
    cluster::{Cluster, Node, steady, until},
    fakes::{DataNode, Writer},
};
use futures::future::join_all;
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{grant::Grant, signed::Signed};
use std::{cell::Cell, time::Duration};

/// The extent size of a fake data node.
const EXTENT: u32 = 1 << 20;
const EXTENTS: usize = 16;
const SHARDS: u32 = 8;

/// Requests a slab that fills a whole extent.
async fn granted(cluster: &Cluster, writer: &Writer, shard: u32) -> Result<Grant, Refusal> {
    let mut request = writer.grant_request(cluster, shard).await;
    (request.slot_size, request.slots) = (EXTENT, 1);
    let reply = cluster.call_leader(async |node: &Node| node.grant(request.clone()).await).await?;
    Ok(Signed::<Grant>::decode(&reply.grant).unwrap().statement)
}

/// Releases an unused slab.
async fn release(cluster: &Cluster, writer: &Writer, grant: &Grant) {
    let request = v1::SealRequest {
        grant: Some(grant.id.into()),
        fill: 0,
        writer: writer.id.0.to_vec().into(),
        abandoned: Vec::new(),
    };
    cluster.call_leader(async |node: &Node| node.control().seal(request.clone()).await).await.unwrap();
}

/// Waits until every node accounts for all bytes of every region. Returns each shard's extent count.
async fn extent_counts(cluster: &Cluster) -> Vec<u64> {
    until("every byte to be accounted for on every node", async || {
        let mut extents = Vec::new();
        for node in cluster.running() {
            let space = node.admin().status(v1::StatusRequest {}).await.ok()?.into_inner().space;
            let held = |it: &v1::SpaceStatus| {
                it.free_bytes + it.granted_bytes + it.committed_bytes + it.pinned_bytes + it.resting_bytes
            };
            for whole in space.iter().filter(|it| it.shard == 0) {
                let sum: u64 = space.iter().filter(|it| it.region == whole.region).map(held).sum();
                if sum != whole.total_bytes {
                    return None;
                }
            }
            let of =
                |shard: u32| space.iter().filter(|it| it.shard == shard).map(held).sum::<u64>() / u64::from(EXTENT);
            extents = (1..=SHARDS).map(of).collect();
        }
        Some(extents)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn extents_follow_demand_and_no_memory_leaks() {
    let cluster = Cluster::with(SHARDS, |config| {
        steady(config);
        config.node_silence = Duration::from_millis(1_500);
    })
    .await;
    let mut node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    assert_eq!(extent_counts(&cluster).await, [0; SHARDS as usize], "nothing is lent ahead of need");
    // One shard takes all memory, without retries.
    let mut slabs = Vec::new();
    for _ in 0..EXTENTS {
        slabs.push(granted(&cluster, &writer, 3).await.unwrap());
    }
    assert_eq!(extent_counts(&cluster).await[2], EXTENTS as u64);
    // Another shard is refused, but not terminally: the first shard's grants may end.
    match granted(&cluster, &writer, 5).await.unwrap_err() {
        Refusal::NoSpace(shortage) => assert!(!shortage.terminal, "{shortage:?}"),
        other => panic!("{other}"),
    }
    for slab in &slabs {
        release(&cluster, &writer, slab).await;
    }
    until("an idle extent for the shard that wants one", async || granted(&cluster, &writer, 5).await.ok()).await;
    let extents = extent_counts(&cluster).await;
    assert!(extents[4] >= 1 && extents.iter().sum::<u64>() <= EXTENTS as u64, "{extents:?}");
    // A dead node's extents return to the directory and are lent again in its next incarnation.
    node.stop_heartbeats();
    until("the node to be declared dead", async || {
        let status = cluster.nodes[0].admin().status(v1::StatusRequest {}).await.ok()?.into_inner();
        status.data_nodes.iter().all(|it| !it.alive).then_some(())
    })
    .await;
    until("the memory of a dead node to be unlent", async || {
        (extent_counts(&cluster).await == [0; SHARDS as usize]).then_some(())
    })
    .await;
    node.register(&cluster, 77).await;
    node.start_heartbeats(&cluster);
    node.record(&cluster).await.unwrap();
    granted(&cluster, &writer, 7).await.unwrap();
    extent_counts(&cluster).await;
    for group in 0..=SHARDS {
        cluster.assert_equal_hashes(group).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_grant_is_refused_for_good_while_a_region_registers_again() {
    let cluster = Cluster::with(1, steady).await;
    let mut node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let is_over = Cell::new(false);
    let ask = async || {
        while !is_over.get() {
            let reply = granted(&cluster, &writer, 1).await;
            assert!(!matches!(&reply, Err(Refusal::NoSpace(it)) if it.terminal), "{reply:?}");
        }
    };
    let restart = async {
        for boot in 1..=30 {
            node.stop_heartbeats();
            node.register(&cluster, boot).await;
            node.start_heartbeats(&cluster);
            node.record(&cluster).await.unwrap();
        }
        is_over.set(true);
    };
    tokio::join!(join_all((0..2 * EXTENTS).map(|_| ask())), restart);
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_are_placed_in_different_zones_when_possible() {
    let cluster = Cluster::new().await;
    for (id, zone) in [(11, "east"), (12, "east"), (13, "west")] {
        // Leaked so that its heartbeats continue until the test ends.
        Box::leak(Box::new(DataNode::join_in(&cluster, id, zone).await));
    }
    let writer = Writer::new(&cluster.create_namespace("kv", 2).await);
    let zones = async || {
        let grant = writer.grant(&cluster).await;
        let mut nodes: Vec<u64> = grant.holders.iter().map(|holder| holder.region.node.0).collect();
        nodes.sort_unstable();
        nodes
    };
    until("the shard to know all zones", async || (zones().await.contains(&13)).then_some(())).await;
    for _ in 0..6 {
        assert!(zones().await.contains(&13), "two copies in one zone");
    }
    // Without a second zone, the planner falls back to two hosts in one zone.
    let mut request = writer.grant_request(&cluster, 1).await;
    request.avoid = vec![13];
    let grant = writer.granted(&cluster, &request).await.unwrap();
    assert_eq!(grant.holders.len(), 2);
}
