//! The metadata budget among voters of different sizes, and for pins and deletes.

use crate::{
    cluster::{Cluster, Node, steady, until},
    eviction::{present, wait_for_eviction},
    fakes::{DataNode, Writer, entry},
    pins,
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::ids::{NamespaceId, NodeId};

/// Commits a slab of values with long keys, which takes about 7 KiB of metadata.
async fn fill_slab(cluster: &Cluster, node: &DataNode, writer: &Writer, number: u32) -> Vec<String> {
    let request = writer.grant_request(cluster, 1).await;
    let grant = until("room in the budget", async || writer.granted(cluster, &request).await.ok()).await;
    let keys: Vec<String> = (0..grant.slots.0).map(|slot| format!("{number:500}-{slot}")).collect();
    let entries: Vec<_> = (0..).zip(&keys).map(|(slot, key)| entry(slot, key)).collect();
    let publish = writer.publish(&grant, &entries, &[node.attest(&grant, &entries)]);
    cluster.call_leader(async |node: &Node| node.control().publish(publish.clone()).await).await.unwrap();
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn the_smallest_voters_budget_evicts_from_the_largest_cache() {
    let cluster = Cluster::with(1, |config| {
        steady(config);
        config.metadata_budget = Some(if config.node == NodeId(3) { 60_000 } else { 1 << 30 });
    })
    .await;
    let node = DataNode::join(&cluster, 11).await;
    let modest = Writer::new(&cluster.create_namespace("modest", 1).await);
    let greedy = Writer::new(&cluster.create_namespace("greedy", 1).await);
    let kept = fill_slab(&cluster, &node, &modest, 0).await;
    let oldest = fill_slab(&cluster, &node, &greedy, 0).await;
    for meta in cluster.running() {
        until("the smallest budget", async || {
            let reply = meta.admin().status(v1::StatusRequest {}).await.ok()?.into_inner();
            reply.metadata.into_iter().find(|it| it.smallest_voter == 3)
        })
        .await;
    }
    for number in 1..8 {
        fill_slab(&cluster, &node, &greedy, number).await;
    }
    wait_for_eviction(&cluster, &greedy, &oldest).await;
    assert_eq!(present(&cluster, &modest, &kept).await, [true; 8]);
    cluster.assert_equal_hashes(1).await;
}

async fn delete(cluster: &Cluster, namespace: NamespaceId, keys: &[String]) -> Result<v1::DeleteReply, Refusal> {
    let items = keys.iter().map(|key| v1::DeleteItem { key: key.clone().into(), expected: None }).collect();
    let request =
        v1::DeleteRequest { shard: 1, request: Some(cluster.request(1).await), namespace: namespace.0, items };
    cluster.call_leader(async |node: &Node| node.control().delete(request.clone()).await).await
}

/// Repeats `call` until the budget refuses it, and returns what it lacks.
async fn exhaust<T>(call: impl AsyncFn() -> Result<T, Refusal>) -> String {
    for _ in 0..100 {
        match call().await {
            Ok(_) => {}
            Err(Refusal::TooManyRequests(refusal)) => return refusal.resource,
            Err(other) => panic!("{other}"),
        }
    }
    panic!("no call was refused");
}

#[tokio::test(flavor = "multi_thread")]
async fn pins_and_deletes_of_missing_keys_are_limited_but_values_can_always_be_deleted() {
    let cluster = Cluster::with(1, |config| {
        steady(config);
        config.metadata_budget = Some(100_000);
    })
    .await;
    let node = DataNode::join(&cluster, 11).await;
    let modest = Writer::new(&cluster.create_namespace("modest", 1).await);
    let greedy = Writer::new(&cluster.create_namespace("greedy", 1).await);
    let stored = fill_slab(&cluster, &node, &greedy, 0).await;

    let pin = async || pins::pin(&cluster, &pins::request(&cluster, &greedy, &[&stored[0]], 60_000).await).await;
    let lacking = exhaust(pin).await;
    assert!(lacking.contains("pins in the metadata budget"), "{lacking}");

    let missing = Vec::from_iter((0..500).map(|number| format!("missing-{number}")));
    let lacking = exhaust(async || delete(&cluster, greedy.namespace, &missing).await).await;
    assert!(lacking.contains("of outcomes"), "{lacking}");
    assert!(matches!(delete(&cluster, NamespaceId(999), &missing).await, Err(Refusal::UnknownNamespace(_))));

    delete(&cluster, modest.namespace, &missing).await.unwrap();
    for key in stored.chunks(1) {
        delete(&cluster, greedy.namespace, key).await.unwrap();
    }
    assert_eq!(present(&cluster, &greedy, &stored).await, [false; 8]);
}
