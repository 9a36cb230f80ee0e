//! Checks the table in docs/operations.md of the values that survive a rolling restart of data nodes.

use crate::duplicates::ready;
use quarry_client::PutItem;
use quarry_tests::{Member, Signal, TestCluster, cluster::create_namespace, soon};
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
    async fn start(data_nodes: u32) -> Self {
        let cluster = TestCluster::start_small(data_nodes, 1 << 30).await;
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

    async fn restart(&mut self, node: u64) {
        let node = Member::Data(node);
        self.cluster.kill(node, Signal::TERM).await.unwrap();
        self.cluster.restart(node).unwrap();
        ready(&self.cluster.address(node)).await;
    }
}

#[tokio::test]
async fn two_nodes_keep_only_values_written_between_their_restarts() {
    let mut cache = Cache::start(2).await;
    cache.write("read").await;
    cache.write("rewritten").await;
    cache.restart(101).await;
    assert_eq!(cache.readable("read").await, VALUES);
    cache.write("rewritten").await;
    cache.restart(102).await;
    assert_eq!(cache.readable("read").await, 0, "a read does not restore the second copy");
    assert_eq!(cache.readable("rewritten").await, VALUES);
}

#[tokio::test]
async fn draining_the_nodes_that_are_still_to_restart_keeps_all_later_writes() {
    let mut cache = Cache::start(4).await;
    cache.write("before").await;
    cache.restart(101).await;
    assert_eq!(cache.readable("before").await, VALUES);
    let undrained = ["undrained-1", "undrained-2", "undrained-3"];
    for set in undrained {
        cache.write(set).await;
    }
    // With only 101 and 102 in use, every new value has a copy on the restarted node.
    for node in ["103", "104"] {
        cache.cluster.raft_admin(&["node", "drain", node]).await.expect_success();
    }
    cache.write("drained").await;
    cache.restart(102).await;
    for node in [103, 104] {
        cache.readable("before").await;
        cache.restart(node).await;
        let listed = cache.cluster.raft_admin(&["node", "list"]).await.expect_success();
        let row = listed["data_nodes"].as_array().unwrap().iter().find(|row| row["node"] == node).unwrap();
        assert_eq!(row["state"], "draining", "a drain outlasts the restart");
        cache.cluster.raft_admin(&["node", "drain", &node.to_string(), "--undo"]).await.expect_success();
    }
    assert_eq!(cache.readable("before").await, 0);
    assert_eq!(cache.readable("drained").await, VALUES);
    // Printed only: the share depends on the placement.
    for set in undrained {
        cache.readable(set).await;
    }
}
