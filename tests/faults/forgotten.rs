//! A forgotten data node stops, even if most meta nodes in its cluster file no longer exist.
//! The health check names it if it is started again, and likewise a node that returns with another size of memory.

use quarry_tests::{Member, Signal, TestCluster, soon, tools, wait::TIMEOUT};

async fn exit_code(cluster: &mut TestCluster, node: Member) -> Option<i32> {
    let (member, status) = soon("the forgotten node stops", async || cluster.ended().unwrap().pop()).await;
    assert_eq!(member, node);
    status.code()
}

async fn health(cluster: &TestCluster) -> String {
    cluster.raft_admin(&["health"]).await.stdout
}

#[tokio::test]
async fn a_forgotten_data_node_stops_after_a_recovery_from_a_lost_quorum() {
    let mut cluster = TestCluster::start().await;
    cluster.assert_converged().await;
    for meta in cluster.metas() {
        cluster.kill(meta, Signal::KILL).await.unwrap();
    }
    let dir = cluster.member_dir(Member::Meta(2)).join("data");
    let recover = async |flags: &[&str]| {
        let command = ["recover", "--offline", "--dir", dir.to_str().unwrap(), "--keep-node", "2", "-o", "json"];
        tools::run("raft-admin", &[&command[..], flags].concat()).await.expect_success()
    };
    let found = recover(&["--look"]).await;
    recover(&["--confirm", found["cluster"].as_str().unwrap()]).await;
    cluster.restart(Member::Meta(2)).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();

    let node = Member::Data(101);
    cluster.raft_admin(&["node", "decommission", "101"]).await.expect_success();
    cluster.raft_admin(&["node", "forget", "101"]).await.expect_success();
    assert_eq!(exit_code(&mut cluster, node).await, Some(4));
    assert!(!health(&cluster).await.contains("retired number"), "retiring a running node is no fault");
    // The new process knows only its cluster file, and all its heartbeats are refused.
    cluster.restart(node).unwrap();
    assert_eq!(exit_code(&mut cluster, node).await, Some(4));
    assert!(health(&cluster).await.contains("tried to join under a retired number"));
}

#[tokio::test]
async fn a_resized_data_node_is_named_and_serves_again_with_its_old_size() {
    let mut cluster = TestCluster::start_small(1, 16 << 20).await;
    let node = Member::Data(101);
    let restart_with = async |cluster: &mut TestCluster, sizes: &str| {
        cluster.kill(node, Signal::TERM).await.unwrap();
        cluster.configure(node, "memory.region_bytes", sizes).unwrap();
        cluster.restart(node).unwrap();
    };
    let free_bytes = async |cluster: &TestCluster| {
        cluster.raft_admin(&["node", "list"]).await.expect_success()["data_nodes"][0]["free_bytes"].as_u64().unwrap()
    };

    restart_with(&mut cluster, r#"["32MiB"]"#).await;
    let cause = "memory.region_bytes has changed";
    soon("health names the cause", async || health(&cluster).await.find(cause)).await;
    soon("the log names it", async || std::fs::read_to_string(cluster.log_file(node)).unwrap().find(cause)).await;
    assert_eq!(free_bytes(&cluster).await, 0);

    restart_with(&mut cluster, r#"["16MiB", "16MiB"]"#).await;
    soon("both regions are free", async || (free_bytes(&cluster).await == 32 << 20).then_some(())).await;
}
