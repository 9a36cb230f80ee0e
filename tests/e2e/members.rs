//! Membership changes through `raft-admin` under client load.

use quarry_local::Member;
use quarry_tests::{
    Signal, TestCluster,
    cluster::{DIRECTORY, create_namespace},
    eventually,
    wait::TIMEOUT,
};
use std::time::Duration;

/// The numbers of the members in this role.
async fn members(cluster: &TestCluster, role: &str) -> Vec<u64> {
    let listed = cluster.raft_admin(&["member", "list"]).await.expect_success();
    let rows = listed["members"].as_array().unwrap();
    rows.iter().filter(|row| row["role"] == role).map(|row| row["node"].as_u64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_adds_removes_and_replaces_meta_nodes_while_a_client_writes() {
    let mut cluster = TestCluster::start_with(|spec| spec.region_bytes = vec![256 << 20]).await;
    let client = cluster.patient_client().await;
    let blocks = create_namespace(&client, 2, None).await;
    let writer = {
        let blocks = blocks.clone();
        tokio::spawn(async move {
            let mut written = 0_u32;
            loop {
                match blocks.put(format!("key-{written}"), vec![1; 4_000]).await {
                    Ok(_) => written += 1,
                    Err(error) => return (written, error),
                }
            }
        })
    };
    let (fourth, at) = cluster.add_meta().unwrap();
    assert_eq!(fourth, Member::Meta(4));
    // Kill the directory's leader. The command must retry until a new one is elected.
    let gone = cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();
    cluster.kill(gone, Signal::KILL).await.unwrap();
    eventually(TIMEOUT, "the fourth is added", async || {
        let output = cluster.raft_admin(&["member", "add", "4", &at.to_string()]).await;
        // The new node may not be listening yet.
        assert!(output.succeeded() || output.stderr.contains("does not answer"), "{output:?}");
        output.succeeded().then_some(())
    })
    .await;
    cluster.restart(gone).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    assert_eq!(members(&cluster, "learner").await, [4]);
    let done = cluster.change_members(&["member", "promote", "4"]).await;
    assert_eq!(done["state"], "done");
    assert_eq!(members(&cluster, "voter").await, [1, 2, 3, 4]);
    // A hung member must use up only a small part of the command's timeout.
    cluster.pause(Member::Meta(2)).await.unwrap();
    let last = cluster.raft_admin(&["member", "remove", "77", "--timeout", "3s"]).await;
    assert!(last.code == Some(3) && last.stderr.contains("is not a member"), "{last:?}");
    cluster.change_members(&["member", "remove", "1", "--timeout", "3s"]).await;
    cluster.kill(Member::Meta(2), Signal::CONT).await.unwrap();
    let again = cluster.raft_admin(&["member", "remove", "1"]).await.expect_success();
    assert_eq!(again["state"], "done");
    let used = cluster.raft_admin(&["member", "add", "1", &at.to_string()]).await;
    assert!(used.code == Some(4) && used.stderr.contains("never used again"), "{used:?}");
    // Node 1 was a meta node, and `node forget` applies only to data nodes.
    assert_eq!(cluster.raft_admin(&["node", "forget", "1"]).await.code, Some(3));
    assert_eq!(members(&cluster, "voter").await, [2, 3, 4]);

    cluster.kill(Member::Meta(2), Signal::KILL).await.unwrap();
    let no_quorum = cluster.raft_admin(&["member", "remove", "3"]).await;
    assert!(no_quorum.code == Some(6) && no_quorum.stderr.contains("silent: node-2 at "), "{no_quorum:?}");
    let (_, at) = cluster.add_meta().unwrap();
    eventually(TIMEOUT, "the second is replaced", async || {
        let output = cluster.raft_admin(&["member", "replace", "2", "5", &at.to_string()]).await;
        assert!(output.succeeded() || output.stderr.contains("does not answer"), "{output:?}");
        output.succeeded().then_some(())
    })
    .await;
    assert_eq!(members(&cluster, "voter").await, [3, 4, 5]);
    // The removed node keeps running and reports its removal.
    let log = cluster.log_file(Member::Meta(1));
    eventually(TIMEOUT, "the removed node logs its removal", async || {
        std::fs::read_to_string(&log).unwrap().contains("was removed from the cluster").then_some(())
    })
    .await;
    cluster.kill(Member::Meta(1), Signal::KILL).await.unwrap();
    // The cluster file still lists nodes 1 to 3. The client has learned the new members, so it survives losing node 3.
    eventually(TIMEOUT, "the cluster is healthy", async || {
        let output = cluster.raft_admin(&["health"]).await;
        if !output.succeeded() {
            eprintln!("{output:?}");
        }
        output.succeeded().then_some(())
    })
    .await;
    cluster.kill(Member::Meta(3), Signal::KILL).await.unwrap();
    let before = blocks.put("after", "all").await;
    before.unwrap();
    assert!(!writer.is_finished(), "the writer failed: {:?}", writer.await);
    writer.abort();
    let mut count = 0;
    while blocks.get(format!("key-{count}")).await.unwrap().is_some() {
        count += 1;
    }
    assert!(count > 0, "something was written meanwhile");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_replaces_the_only_meta_node() {
    let mut cluster = TestCluster::start_small(1, 64 << 20).await;
    let (_, at) = cluster.add_meta().unwrap();
    let done = cluster.change_members(&["member", "replace", "1", "2", &at.to_string()]).await;
    assert_eq!(done["state"], "done");
    eventually(TIMEOUT, "only the second votes", async || (members(&cluster, "voter").await == [2]).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_drains_decommissions_and_forgets_a_data_node() {
    let mut cluster = TestCluster::start_small(3, 64 << 20).await;
    let client = cluster.client().await;
    let (pairs, single) = (create_namespace(&client, 2, None).await, create_namespace(&client, 1, None).await);
    for number in 0..20 {
        pairs.put(format!("pair-{number}"), "two copies").await.unwrap();
        single.put(format!("lone-{number}"), "one copy").await.unwrap();
    }
    let raw = cluster.raw().await;
    let node = raw.copies(single.info().id, "lone-0").await[0].region.node.0;
    let name = node.to_string();
    let state = async |cluster: &TestCluster| {
        let listed = cluster.raft_admin(&["node", "list"]).await.expect_success();
        let rows = listed["data_nodes"].as_array().unwrap().clone();
        rows.into_iter().find(|row| row["node"] == node).map(|row| row["state"].as_str().unwrap().to_owned())
    };
    assert_eq!(state(&cluster).await.as_deref(), Some("alive"));
    assert!(cluster.raft_admin(&["node", "decommission", &name]).await.expect_failure().contains("last copy"));
    assert_eq!(cluster.raft_admin(&["node", "drain", &name]).await.expect_success()["state"], "draining");
    assert_eq!(state(&cluster).await.as_deref(), Some("draining"));
    let fresh = cluster.client().await;
    let namespace = fresh.namespace(&single.info().name).await.unwrap();
    for number in 0..20 {
        namespace.put(format!("later-{number}"), "elsewhere").await.unwrap();
        let copies = raw.copies(single.info().id, &format!("later-{number}")).await;
        assert!(copies.iter().all(|copy| copy.region.node.0 != node), "{copies:?}");
    }
    single.get("lone-0").await.unwrap().expect("a draining node serves reads");

    for command in [&["drain", "77"][..], &["decommission", "77"], &["forget", "77"], &["rotate-key", "77"]] {
        let unknown = cluster.raft_admin(&[&["node"], command].concat()).await;
        assert!(unknown.code == Some(3) && unknown.stderr.contains("no data node"), "{command:?}: {unknown:?}");
    }
    assert!(cluster.raft_admin(&["node", "forget", &name]).await.expect_failure().contains("decommission it first"));
    let gone = cluster.raft_admin(&["node", "decommission", &name, "--yes"]).await.expect_success();
    assert_eq!(gone["last_copies"], 0, "{gone}");
    assert_eq!(state(&cluster).await.as_deref(), Some("decommissioned"));
    let back = cluster.raft_admin(&["node", "drain", &name, "--undo"]).await.expect_failure();
    assert!(back.contains("decommissioned permanently"), "{back}");
    for number in 0..20 {
        pairs.get(format!("pair-{number}")).await.unwrap().expect("the other copy stays");
        single.fresh().get(format!("lone-{number}")).await.unwrap().expect("the only copy has moved");
    }
    cluster.raft_admin(&["node", "forget", &name]).await.expect_success();
    cluster.raft_admin(&["node", "forget", &name]).await.expect_success();
    assert_eq!(state(&cluster).await, None);
    let log = cluster.log_file(Member::Data(node));
    eventually(Duration::from_secs(30), "the node logs that it was forgotten", async || {
        std::fs::read_to_string(&log).unwrap().contains("was forgotten").then_some(())
    })
    .await;
    pairs.put("after", "all").await.unwrap();
    cluster.kill(Member::Data(node), Signal::KILL).await.unwrap();
    fresh.close().await.unwrap();
    client.close().await.unwrap();
}
