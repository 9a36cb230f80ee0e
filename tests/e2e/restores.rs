//! Calls that are in flight while the cluster is restored from a backup.

use quarry_client::Options;
use quarry_tests::{Signal, TestCluster, cluster::create_namespace, soon, tools, wait::TIMEOUT};
use std::fs;

/// How far the client's log time is ahead of the backup. The restored shard cannot catch up before the client retries.
const AHEAD_MS: u64 = 5_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_that_waits_during_a_restore_succeeds() {
    let mut cluster = TestCluster::start_small(2, 64 << 20).await;
    let options = Options { timeout: TIMEOUT, ..Options::default() };
    let client = cluster.client_with(options).await;
    let blocks = create_namespace(&client, 1, None).await;
    let [backup, plan] = ["backup", "bootstrap.toml"].map(|name| cluster.dir().join(name).display().to_string());
    let log_time = async || {
        blocks.delete("key").await.unwrap();
        let status = cluster.status(cluster.metas()[0]).await.unwrap();
        status.groups.iter().skip(1).map(|group| group.log_time_ms).max().unwrap()
    };
    cluster.raft_admin(&["snapshot", "save", &backup]).await.expect_success();
    let saved = log_time().await;
    soon("log time advances", async || (log_time().await > saved + AHEAD_MS).then_some(())).await;
    for meta in cluster.metas() {
        cluster.kill(meta, Signal::KILL).await.unwrap();
    }

    let restore = async {
        for meta in cluster.metas() {
            let (dir, node) = (cluster.member_dir(meta).join("data"), meta.node().0.to_string());
            fs::remove_dir_all(&dir).unwrap();
            let args =
                ["snapshot", "restore", &backup, "--dir", dir.to_str().unwrap(), "--node", &node, "--plan", &plan];
            tools::run("raft-admin", &args).await.expect_success();
            cluster.restart(meta).unwrap();
        }
    };
    let (put, delete, ()) = tokio::join!(blocks.put("key", "value"), blocks.delete("{key}other"), restore);
    put.unwrap();
    assert_eq!(blocks.get("key").await.unwrap().unwrap().bytes, "value");
    // A delete is not repeated, because an attempt may have been executed.
    if let Err(error) = delete {
        assert!(error.to_string().contains("the cluster was restored"), "{error}");
    }
    client.close().await.unwrap();
}
