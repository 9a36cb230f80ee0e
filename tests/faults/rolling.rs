//! Checks which values survive a rolling restart of data nodes without drains, as in docs/reference/drains.md.

use crate::duplicates::ready;
use quarry_client::PutItem;
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::{create_namespace, small},
    seed::pattern,
    soon,
};
use quarry_wire::key::Key;

const VALUES: usize = 60;

struct Cache {
    cluster: TestCluster,
    namespace: String,
}

fn keys(set: &str) -> Vec<Key> {
    (0..VALUES).map(|index| Key::new(format!("{set}-{index}")).unwrap()).collect()
}

impl Cache {
    async fn without_repair(data_nodes: u32) -> Self {
        let cluster =
            TestCluster::start_configured(&[("repair.cache", "false")], |spec| small(spec, data_nodes, 1 << 30)).await;
        let namespace = create_namespace(&cluster.client().await, 2, None).await.info().name.clone();
        Self { cluster, namespace }
    }

    /// Writes with several clients: each gets its own slab, so the values spread over the nodes.
    async fn write(&self, set: &str) {
        for keys in keys(set).chunks(10) {
            let client = self.cluster.client().await;
            let items = keys.iter().map(|key| PutItem::replace(key.clone(), vec![7; 1_000])).collect();
            for result in client.namespace(&self.namespace).await.unwrap().put_many(items).await {
                result.unwrap();
            }
            client.close().await.unwrap();
        }
    }

    async fn readable(&self, set: &str) -> usize {
        let client = self.cluster.client().await;
        let values = client.namespace(&self.namespace).await.unwrap().fresh();
        let count = soon("every get is a hit or a miss", async || {
            let results = values.get_many(&keys(set)).await;
            results.into_iter().map(|result| Some(usize::from(result.ok()?.is_some()))).sum::<Option<usize>>()
        })
        .await;
        eprintln!("{} data nodes, {set}: {count} of {VALUES}", self.cluster.data_nodes().len());
        count
    }

    /// The values that are short of copies, as an operator sees them.
    async fn short_values(&self) -> u64 {
        let status = self.cluster.raft_admin(&["status"]).await.expect_success();
        status["metas"][0]["space"].as_array().unwrap().iter().map(|row| row["short_values"].as_u64().unwrap()).sum()
    }

    async fn restart(&mut self, node: u64) {
        let node = Member::Data(node);
        self.cluster.kill(node, Signal::TERM).await.unwrap();
        self.cluster.restart(node).unwrap();
        ready(&self.cluster.address(node)).await;
    }
}

#[tokio::test]
async fn a_rolling_restart_that_waits_for_the_copies_keeps_every_value() {
    // Three shards start with one extent per node, so the copies also need borrowed memory.
    let cluster = TestCluster::start_with(|spec| {
        (spec.metas, spec.raft.shards, spec.region_bytes) = (1, 3, vec![64 << 20]);
    })
    .await;
    let (client, values) = cluster.namespace().await;
    let mut cache = Cache { cluster, namespace: values.info().name.clone() };
    let payloads: Vec<_> = (0..VALUES)
        .map(|index| pattern(index as u64, [0, 1_000, 1_000, 70_000, 300_000, 1_500_000][index % 6]))
        .collect();
    let mut versions = Vec::new();
    for (key, payload) in keys("kept").iter().zip(&payloads) {
        versions.push(values.put(key.as_bytes(), payload.clone()).await.unwrap());
    }
    client.close().await.unwrap();

    for node in [101, 102] {
        cache.restart(node).await;
        // The shards apply the restart before they answer a client that has seen it.
        let client = cache.cluster.client().await;
        let page = client.namespace(&cache.namespace).await.unwrap().list("", None, 100).await.unwrap();
        assert_eq!(page.entries.len(), VALUES);
        soon("no value is short of copies", async || (cache.short_values().await == 0).then_some(())).await;
    }

    let client = cache.cluster.client().await;
    let results = client.namespace(&cache.namespace).await.unwrap().get_many(&keys("kept")).await;
    for ((result, payload), version) in results.into_iter().zip(payloads).zip(versions) {
        let value = result.unwrap().expect("the value survived both restarts");
        assert!(value.bytes == payload && value.version == version);
    }
}

#[tokio::test]
async fn without_repair_two_nodes_keep_only_values_written_between_their_restarts() {
    let mut cache = Cache::without_repair(2).await;
    cache.write("read").await;
    cache.write("rewritten").await;
    cache.restart(101).await;
    soon("all values are short", async || (cache.short_values().await == 2 * VALUES as u64).then_some(())).await;
    assert_eq!(cache.readable("read").await, VALUES);
    cache.write("rewritten").await;
    cache.restart(102).await;
    assert_eq!(cache.readable("read").await, 0, "a read does not restore the second copy");
    assert_eq!(cache.readable("rewritten").await, VALUES);
}
