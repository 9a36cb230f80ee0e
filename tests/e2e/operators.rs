//! Operator tasks: status without a leader, leadership transfer, draining and repeated bootstrap.

use quarry_client::NamespaceSpec;
use quarry_tests::{
    Signal, TestCluster, calls,
    cluster::{DIRECTORY, SHARD, create_namespace, fresh_name, steady},
    eventually, shared, tools,
    wait::TIMEOUT,
};
use std::time::Duration;

#[tokio::test]
async fn status_works_and_health_fails_without_a_leader() {
    let mut cluster = TestCluster::start().await;
    let file = cluster.cluster_file().display().to_string();
    let admin = async |verb: &str| {
        let output = tools::run("raft-admin", &[verb, "--cluster", &file, "--timeout", "10s"]).await;
        (output.succeeded(), output.stdout)
    };
    eventually(TIMEOUT, "raft-admin health is good", async || admin("health").await.0.then_some(())).await;
    // The survivor leads no group, so the cluster is left without leaders.
    let leaders = [cluster.leader(DIRECTORY, TIMEOUT).await.unwrap(), cluster.leader(SHARD, TIMEOUT).await.unwrap()];
    let (mut killed, mut left): (Vec<_>, Vec<_>) = cluster.metas().into_iter().partition(|meta| leaders.contains(meta));
    let alone = left.pop().expect("two groups have at most two leaders");
    killed.extend(left);
    // Both stop first, so that neither elects the survivor after the other's death.
    for signal in [Signal::STOP, Signal::KILL] {
        for meta in &killed {
            cluster.kill(*meta, signal).await.unwrap();
        }
    }
    let (answered, text) = admin("status").await;
    assert!(answered && text.contains(&cluster.address(alone)), "{text}");
    let status = cluster.status(alone).await.unwrap();
    assert!(status.groups.iter().all(|group| group.role != "leader"), "{:?}", status.groups);
    let (healthy, text) = admin("health").await;
    assert!(!healthy, "{text}");
    let backup = cluster.dir().join("backup").display().to_string();
    cluster.raft_admin(&["snapshot", "save", "--stale", &backup]).await.expect_success();
    assert!(tools::run("raft-admin", &["snapshot", "status", &backup]).await.succeeded());
    for meta in &killed {
        cluster.restart(*meta).unwrap();
    }
    cluster.wait_ready(TIMEOUT).await.unwrap();
    eventually(TIMEOUT, "raft-admin health is good again", async || admin("health").await.0.then_some(())).await;
}

#[tokio::test]
async fn raft_admin_transfers_leadership_and_drains_a_meta_node() {
    let cluster = TestCluster::start_with(steady).await;
    let (file, metas) = (cluster.cluster_file().display().to_string(), cluster.metas());
    let admin = async |line: &str| {
        let args: Vec<&str> = line.split(' ').chain(["--cluster", &file]).collect();
        let output = tools::run("raft-admin", &args).await;
        (output.code, output.stdout + &output.stderr)
    };
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    let to = *metas.iter().find(|meta| **meta != leader).unwrap();
    let (code, text) = admin(&format!("leader transfer --group {SHARD} --to {} --timeout 20s", to.node().0)).await;
    assert!(code == Some(0) && text.contains("now"), "{code:?} {text}");
    for unknown in ["--group 77 --to 1", "--group 0 --to 77"] {
        assert_eq!(admin(&format!("leader transfer {unknown}")).await.0, Some(3), "{unknown}");
    }
    for unknown in ["hash --group 77", "region rotate 101/77", "region rotate 77"] {
        assert_eq!(admin(unknown).await.0, Some(3), "{unknown}");
    }

    // After the drain the node leads no group, and the cluster is degraded.
    let drained = cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();
    let (code, text) = admin(&format!("drain {} --timeout 20s", drained.node().0)).await;
    assert!(code == Some(0) && text.contains("leads no group"), "{code:?} {text}");
    let status = cluster.status(drained).await.unwrap();
    assert!(status.draining && status.groups.iter().all(|group| group.role != "leader"), "{:?}", status.groups);
    let (code, text) = admin("health").await;
    assert!(code == Some(1) && text.contains("is draining"), "{code:?} {text}");
    let (code, text) = admin(&format!("leader transfer --group {SHARD} --to {}", drained.node().0)).await;
    assert!(code == Some(6) && text.contains("is draining"), "{code:?} {text}");
    assert_eq!(admin("drain 77").await.0, Some(3), "no such node");
    let (code, text) = admin(&format!("drain {} --undo", drained.node().0)).await;
    assert_eq!(code, Some(0), "{text}");
    // The other nodes learn from the node's next replies that the drain has ended.
    eventually(TIMEOUT, "leaderships that are spread", async || {
        let (code, text) = admin("leader balance --timeout 20s -o json").await;
        let report: serde_json::Value = serde_json::from_str(&text).ok()?;
        let led = |node: &serde_json::Value| node["leads"].as_array().map_or(0, Vec::len);
        let loads: Vec<usize> = report["nodes"].as_array()?.iter().map(led).collect();
        let even = loads.len() == metas.len() && loads.iter().max()? - loads.iter().min()? <= 1;
        (code == Some(0) && even).then_some(())
    })
    .await;
}

#[tokio::test]
async fn sigterm_drains_every_process_while_clients_write() {
    let mut cluster = TestCluster::start().await;
    let client = cluster.patient_client().await;
    let blocks = create_namespace(&client, 2, None).await;
    // Restart the meta nodes one at a time. Each transfers its leaderships, so writes continue.
    let (progress, mut acknowledged) = tokio::sync::watch::channel(0);
    let writer = {
        let blocks = blocks.clone();
        tokio::spawn(async move {
            let mut written = 0_u32;
            loop {
                match blocks.put(format!("key-{written}"), vec![1; 4_000]).await {
                    Ok(_) => written += 1,
                    Err(error) => return (written, error),
                }
                progress.send_replace(written);
            }
        })
    };
    for meta in cluster.metas() {
        let status = cluster.kill(meta, Signal::TERM).await.unwrap().unwrap();
        assert!(status.success(), "{meta} ended with {status}");
        let log = std::fs::read_to_string(cluster.log_file(meta)).unwrap();
        assert!(!log.contains("failed to send RaftMsg to RaftCore: WithRaftState"), "{log}");
        cluster.restart(meta).unwrap();
        cluster.wait_ready(TIMEOUT).await.unwrap();
        acknowledged.mark_unchanged();
        assert!(acknowledged.changed().await.is_ok(), "the writer failed: {:?}", writer.await);
    }
    writer.abort();
    let written = *acknowledged.borrow();
    for number in 0..written {
        assert!(blocks.get(format!("key-{number}")).await.unwrap().is_some(), "{number} of {written} is missing");
    }
    client.close().await.unwrap();
    for data in cluster.data_nodes() {
        let status = cluster.kill(data, Signal::TERM).await.unwrap().unwrap();
        assert!(status.success(), "{data} ended with {status}");
    }
    cluster.stop().await.unwrap();
}

#[tokio::test]
async fn a_second_bootstrap_changes_nothing_and_one_of_another_cluster_is_refused() {
    let cluster = shared().await;
    let client = cluster.client().await;
    let name = fresh_name("before");
    client.create_namespace(NamespaceSpec::cache(&name)).await.unwrap();
    let plan = quarry_admin::BootstrapPlan::read(&cluster.dir().join("bootstrap.toml")).unwrap();
    quarry_admin::bootstrap(&plan, cluster.trust(), Duration::from_secs(10)).await.unwrap();
    assert!(client.list_namespaces().await.unwrap().iter().any(|it| it.name == name));
    let other = quarry_admin::BootstrapPlan { cluster: quarry_wire::ids::ClusterUuid([9; 16]), ..plan };
    let refused = quarry_admin::bootstrap(&other, cluster.trust(), Duration::from_secs(10)).await;
    assert!(matches!(refused, Err(quarry_admin::CallError::Refused { .. })), "{refused:?}");
    for meta in cluster.metas() {
        assert!(calls::status(&cluster.address(meta)).await.is_ok());
    }
}
