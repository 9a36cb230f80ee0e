//! Meta nodes killed and restarted, all at once and one by one.

use crate::load::Load;
use quarry_client::NamespaceSpec;
use quarry_tests::{
    Signal, TestCluster,
    cluster::{create_namespace, fresh_name},
    wait::TIMEOUT,
};

#[tokio::test]
async fn acknowledged_writes_survive_killing_all_meta_nodes() {
    let mut cluster = TestCluster::start().await;
    let (client, blocks) = cluster.namespace().await;
    let name = fresh_name("kept");
    client.create_namespace(NamespaceSpec::cache(&name)).await.unwrap();
    for _ in 0..2 {
        let load = Load::start(&blocks);
        load.wait_for_more(100).await;
        for meta in cluster.metas() {
            cluster.kill(meta, Signal::KILL).await.unwrap();
        }
        for meta in cluster.metas() {
            cluster.restart(meta).unwrap();
        }
        cluster.wait_ready(TIMEOUT).await.unwrap();
        load.wait_for_more(50).await;
        let written = load.stop().await;
        let other = cluster.client().await;
        written.check(&other, &blocks.info().name).await;
        assert!(other.list_namespaces().await.unwrap().iter().any(|it| it.name == name));
        // The next round creates the same keys and would fail with `Exists`.
        let emptied = blocks.clone();
        written.remove_all(&emptied).await;
    }
    client.close().await.unwrap();
    cluster.assert_converged().await;
}

#[tokio::test]
async fn a_rolling_restart_of_the_meta_nodes_under_load_fails_no_operation() {
    let mut cluster = TestCluster::start_with(|spec| spec.raft.shards = 4).await;
    let client = cluster.patient_client().await;
    let blocks = create_namespace(&client, 2, None).await;
    let load = Load::start(&blocks);
    load.wait_for_more(50).await;
    for meta in cluster.metas() {
        cluster.kill(meta, Signal::TERM).await.unwrap();
        load.wait_for_more(50).await;
        cluster.restart(meta).unwrap();
        cluster.wait_ready(TIMEOUT).await.unwrap();
        load.wait_for_more(50).await;
    }
    let written = load.stop().await;
    assert_eq!(written.failed(), 0);
    written.check(&cluster.client().await, &blocks.info().name).await;
    client.close().await.unwrap();
    cluster.assert_converged().await;
}
