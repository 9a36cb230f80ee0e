//! Journals and meta folders on a file system in memory.

use crate::support::{FIRST, assert_values, durable, put_all, wait_until_replicated};
use quarry_client::PutError;
use quarry_tests::{
    Member, Signal, TestCluster,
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
        cluster
            .raft_admin(&["health"])
            .await
            .stdout
            .contains("is in memory or in a container's own layer")
            .then_some(())
    })
    .await;

    let refusal = values.put("refused", "value").await.unwrap_err();
    assert!(matches!(refusal, PutError::NoSpace { .. }), "{refusal}");
    assert!(refusal.to_string().contains("is in memory or in a container's own layer"), "{refusal}");
    assert_values(&values, 0..2, 1_000).await;
    create_namespace(&client, 1, None).await.put("cached", "value").await.unwrap();
}

#[tokio::test]
async fn a_meta_folder_on_tmpfs_serves_what_it_holds_but_takes_durable_data_only_if_allowed() {
    const META: Member = Member::Meta(1);
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let folder = format!("{:?}", memory.path().join("data"));
    let mut cluster = TestCluster::start_prepared(
        |spec| small(spec, 1, 32 << 20),
        |local| local.configure(META, "node.data_dir", &folder).unwrap(),
    )
    .await;
    let (client, values) = durable(&cluster, 1).await;
    put_all(&values, 0..2, 1_000).await;

    cluster.configure(META, "metadata.allow_volatile", "false").unwrap();
    cluster.kill(META, Signal::TERM).await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    let health = cluster.raft_admin(&["health"]).await.stdout;
    assert!(health.contains("the folder of meta node 1 is in memory"), "{health}");

    // The first client still has a grant.
    let writer = cluster.client().await.namespace(&values.info().name).await.unwrap();
    let refusal = writer.put("refused", "value").await.unwrap_err();
    assert!(matches!(refusal, PutError::NoSpace { .. }), "{refusal}");
    assert!(refusal.to_string().contains("set metadata.allow_volatile"), "{refusal}");
    assert_values(&values, 0..2, 1_000).await;
    create_namespace(&client, 1, None).await.put("cached", "value").await.unwrap();
}
