//! Journals on a file system in memory.

use crate::support::{FIRST, assert_values, durable, put_all, wait_until_replicated};
use quarry_client::PutError;
use quarry_tests::{
    Signal, TestCluster,
    cluster::{create_namespace, small},
    soon,
    wait::TIMEOUT,
};

#[tokio::test]
async fn a_journal_on_tmpfs_serves_what_it_holds_but_takes_durable_data_only_if_allowed() {
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let folder = format!("{:?}", memory.path().join("data"));
    let mut cluster = TestCluster::start_prepared(
        |spec| small(spec, 1, 32 << 20),
        |local| local.configure(FIRST, "node.data_dir", &folder).unwrap(),
    )
    .await;
    // A local cluster allows it by default.
    let (client, values) = durable(&cluster, 1).await;
    put_all(&values, 0..2, 1_000).await;

    cluster.configure(FIRST, "journal.allow_volatile", "false").unwrap();
    cluster.kill(FIRST, Signal::TERM).await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    wait_until_replicated(&cluster).await;
    soon("health names the cause", async || {
        cluster.raft_admin(&["health"]).await.stdout.contains("is on a file system in memory").then_some(())
    })
    .await;

    let refusal = values.put("refused", "value").await.unwrap_err();
    assert!(matches!(refusal, PutError::NoSpace { .. }), "{refusal}");
    assert!(refusal.to_string().contains("is on a file system in memory"), "{refusal}");
    assert_values(&values, 0..2, 1_000).await;
    create_namespace(&client, 1, None).await.put("cached", "value").await.unwrap();
}
