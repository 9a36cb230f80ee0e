//! Leaders killed under load.

use crate::load::Load;
use quarry_client::NamespaceSpec;
use quarry_tests::{
    Signal, TestCluster,
    cluster::{DIRECTORY, SHARD, fresh_name},
    wait::TIMEOUT,
};

#[tokio::test]
async fn acknowledged_commits_survive_three_leader_kills() {
    let mut cluster = TestCluster::start().await;
    let (client, blocks) = cluster.namespace().await;
    let load = Load::start(&blocks);
    load.wait_for_more(50).await;
    let mut names = Vec::new();
    for round in 0..3 {
        let group = if round == 1 { DIRECTORY } else { SHARD };
        let leader = cluster.leader(group, TIMEOUT).await.unwrap();
        cluster.kill(leader, Signal::KILL).await.unwrap();
        load.wait_for_more(50).await;
        let next = cluster.leader(group, TIMEOUT).await.unwrap();
        assert_ne!(next, leader);
        let name = fresh_name("round");
        client.create_namespace(NamespaceSpec::cache(&name)).await.unwrap();
        names.push(name);
        cluster.restart(leader).unwrap();
        cluster.wait_ready(TIMEOUT).await.unwrap();
        load.wait_for_more(50).await;
    }
    let written = load.stop().await;
    assert!(written.count() >= 300);
    let other = cluster.client().await;
    written.check(&other, &blocks.info().name).await;
    let known = other.list_namespaces().await.unwrap();
    assert!(names.iter().all(|name| known.iter().any(|it| it.name == *name)));
    client.close().await.unwrap();
    cluster.assert_converged().await;
}

#[tokio::test]
async fn resumed_leader_acknowledges_no_stale_write() {
    let mut cluster = TestCluster::start().await;
    let (client, blocks) = cluster.namespace().await;
    let load = Load::start(&blocks);
    load.wait_for_more(30).await;
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    cluster.pause(leader).await.unwrap();
    load.wait_for_more(30).await;
    cluster.resume(leader).await.unwrap();
    load.wait_for_more(30).await;
    let written = load.stop().await;
    cluster.wait_ready(TIMEOUT).await.unwrap();
    written.check(&cluster.client().await, &blocks.info().name).await;
    client.close().await.unwrap();
    cluster.assert_converged().await;
}
