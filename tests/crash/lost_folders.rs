//! Meta nodes that restart with an empty folder, with a folder of an old generation, or after their removal. They must
//! not vote, and every report must give the reason.

use quarry_admin::scrape::get;
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::{DIRECTORY, SHARD, create_namespace},
    soon,
    tools::run,
    wait::TIMEOUT,
};
use std::fs;

const METAS: [Member; 3] = [Member::Meta(1), Member::Meta(2), Member::Meta(3)];
const ADVICE: &str = "raft-admin member replace 3 NEW";

/// Kills a node and moves its data folder away, as if its disk were not mounted.
async fn unmount(cluster: &mut TestCluster, node: Member) {
    cluster.kill(node, Signal::KILL).await.unwrap();
    let dir = cluster.member_dir(node);
    fs::rename(dir.join("data"), dir.join("unmounted")).unwrap();
}

/// Waits until `/readyz` and the log of a node contain `text`. The node must not report ready meanwhile.
async fn reports(cluster: &TestCluster, node: Member, text: &str) {
    soon(format!("{node} reports {text:?}"), async || {
        let page = get(&cluster.status(node).await.ok()?.admin_address, "/readyz", TIMEOUT).await.ok()?;
        assert_eq!(page.status, 503, "{}", page.body);
        (page.body.contains(text) && fs::read_to_string(cluster.log_file(node)).unwrap().contains(text)).then_some(())
    })
    .await;
}

async fn becomes_healthy(cluster: &TestCluster) {
    soon("the cluster is healthy", async || cluster.raft_admin(&["health"]).await.succeeded().then_some(())).await;
}

/// Starts one more meta node and returns its address once it listens.
async fn spare(cluster: &mut TestCluster) -> String {
    let (node, address) = cluster.add_meta().unwrap();
    let address = address.to_string();
    quarry_tests::calls::register_trust([address.clone()], cluster.trust());
    reports(cluster, node, "raft-admin member add").await;
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_an_empty_folder_does_not_vote_and_can_be_replaced() {
    let mut cluster = TestCluster::start().await;
    let [intact, lagging, emptied] = METAS;
    cluster.kill(lagging, Signal::TERM).await.unwrap();
    let name = create_namespace(&cluster.client().await, 2, None).await.info().name.clone();
    cluster.kill(intact, Signal::KILL).await.unwrap();
    unmount(&mut cluster, emptied).await;
    cluster.restart(lagging).unwrap();
    cluster.restart(emptied).unwrap();

    // The advice appears when the lagging node has requested a vote.
    reports(&cluster, emptied, ADVICE).await;
    let health = cluster.raft_admin(&["health"]).await;
    assert!(health.code == Some(6) && health.stdout.contains(ADVICE), "{health:?}");
    assert!(!health.stdout.contains("bootstrap"), "{health:?}");

    cluster.restart(intact).unwrap();
    cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();
    // The new leader applies the namespace only after it has committed an entry of its own.
    let client = cluster.client().await;
    soon("the acknowledged namespace is found", async || client.namespace(&name).await.ok()).await;
    let address = spare(&mut cluster).await;
    cluster.change_members(&["member", "replace", "3", "4", &address]).await;
    let health = cluster.raft_admin(&["health"]).await;
    assert!(!health.succeeded() && health.stdout.contains("node-3 runs under a retired number"), "{health:?}");
    cluster.kill(emptied, Signal::KILL).await.unwrap();
    becomes_healthy(&cluster).await;
    soon("replicas agree", async || cluster.raft_admin(&["hash"]).await.succeeded().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_node_votes_again_only_with_its_original_folder() {
    let mut cluster = TestCluster::start().await;
    let (_client, blocks) = cluster.namespace().await;
    let emptied = METAS[2];
    cluster.raft_admin(&["leader", "transfer", "--group", &SHARD.to_string(), "--to", "3"]).await.expect_success();
    unmount(&mut cluster, emptied).await;
    cluster.restart(emptied).unwrap();
    blocks.put("at once", "value").await.unwrap();
    reports(&cluster, emptied, ADVICE).await;
    let file = cluster.cluster_file();
    let doctor = run("quarry", &["doctor", "--cluster", file.to_str().unwrap()]).await;
    assert!(doctor.stdout.contains(ADVICE) && !doctor.stdout.contains("bootstrap"), "{doctor:?}");

    // These commands take a node that misses a short probe for silent, and then lack the advice.
    for command in [&["hash"][..], &["member", "list"], &["leader", "transfer", "--group", "0", "--to", "3"]] {
        soon(format!("{command:?} gives the advice"), async || {
            let output = cluster.raft_admin(command).await;
            (output.stdout.contains(ADVICE) || output.stderr.contains(ADVICE)).then_some(())
        })
        .await;
    }

    let mut plan = quarry_admin::BootstrapPlan::read(&cluster.dir().join("bootstrap.toml")).unwrap();
    plan.metas.reverse();
    quarry_admin::bootstrap(&plan, cluster.trust(), TIMEOUT).await.unwrap();
    for command in [&["member", "add", "3", &cluster.address(emptied)][..], &["member", "promote", "3"]] {
        let output = soon(format!("the leader reaches the node for {command:?}"), async || {
            let output = cluster.raft_admin(command).await;
            (output.succeeded() || !output.stderr.contains("does not answer")).then_some(output)
        })
        .await;
        assert!(output.code == Some(4) && output.stderr.contains(ADVICE), "{output:?}");
    }
    let removal = cluster.raft_admin(&["member", "remove", "1"]).await.expect_failure();
    assert!(removal.contains("node-3"), "nodes 2 and 3 are no majority: {removal}");
    let groups = cluster.status(emptied).await.unwrap().groups;
    assert!(groups.iter().all(|group| group.term == 0 && group.last_log == 0), "{groups:?}");
    blocks.put("later", "value").await.unwrap();

    cluster.kill(emptied, Signal::TERM).await.unwrap();
    let dir = cluster.member_dir(emptied);
    fs::remove_dir_all(dir.join("data")).unwrap();
    fs::rename(dir.join("unmounted"), dir.join("data")).unwrap();
    cluster.restart(emptied).unwrap();
    becomes_healthy(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unmarked_folders_are_marked_only_if_they_hold_a_log() {
    let mut cluster = TestCluster::start().await;
    cluster.assert_converged().await;
    unmount(&mut cluster, METAS[2]).await;
    for &node in &METAS[..2] {
        cluster.kill(node, Signal::KILL).await.unwrap();
        fs::remove_file(cluster.member_dir(node).join("data/raft/MARK")).unwrap();
    }
    for node in METAS {
        cluster.restart(node).unwrap();
    }
    reports(&cluster, METAS[2], ADVICE).await;
    let (_client, blocks) = cluster.namespace().await;
    blocks.put("key", "value").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_removed_while_it_was_down_never_reports_ready() {
    let mut cluster = TestCluster::start_with(|spec| spec.raft.balance = false).await;
    let removed = METAS[2];
    cluster.kill(removed, Signal::TERM).await.unwrap();
    cluster.change_members(&["member", "remove", "3"]).await;
    cluster.restart(removed).unwrap();
    reports(&cluster, removed, "was removed from the cluster").await;

    for &node in &METAS[..2] {
        cluster.kill(node, Signal::KILL).await.unwrap();
    }
    let health = cluster.raft_admin(&["health"]).await;
    assert!(health.code == Some(6) && health.stdout.contains("was removed"), "{health:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_of_the_old_generation_serves_nothing_after_a_recovery() {
    let mut cluster = TestCluster::start().await;
    cluster.assert_converged().await;
    let uuid = hex::encode(cluster.status(METAS[0]).await.unwrap().cluster);
    for node in METAS {
        cluster.kill(node, Signal::KILL).await.unwrap();
    }
    let dir = cluster.member_dir(METAS[2]).join("data");
    let recover = ["recover", "--offline", "--dir", dir.to_str().unwrap(), "--keep-node", "3", "--confirm", &uuid];
    run("raft-admin", &recover).await.expect_success();
    cluster.restart(METAS[2]).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    for &old in &METAS[..2] {
        cluster.restart(old).unwrap();
        reports(&cluster, old, "was removed from the cluster").await;
        let refused =
            quarry_admin::stamp(cluster.trust(), &cluster.address(old), DIRECTORY, TIMEOUT).await.unwrap_err();
        assert!(refused.to_string().contains("the cluster of generation 2"), "{refused}");
    }
    let name = create_namespace(&cluster.client().await, 1, None).await.info().name.clone();
    for &old in &METAS[..2] {
        cluster.kill(old, Signal::KILL).await.unwrap();
    }
    cluster.client().await.namespace(&name).await.expect("the namespace was acknowledged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_a_restore_degrades_the_cluster() {
    let mut cluster = TestCluster::start().await;
    let [backup, plan] = ["backup", "bootstrap.toml"].map(|name| cluster.dir().join(name).display().to_string());
    cluster.raft_admin(&["snapshot", "save", &backup]).await.expect_success();
    let restore = async |cluster: &mut TestCluster, node: Member| {
        unmount(cluster, node).await;
        let (dir, number) = (cluster.member_dir(node).join("data"), node.node().0.to_string());
        let command =
            ["snapshot", "restore", &backup, "--dir", dir.to_str().unwrap(), "--node", &number, "--plan", &plan];
        run("raft-admin", &command).await.expect_success();
        cluster.restart(node).unwrap();
    };
    let missed = METAS[0];
    cluster.kill(missed, Signal::KILL).await.unwrap();
    restore(&mut cluster, METAS[1]).await;
    restore(&mut cluster, METAS[2]).await;
    cluster.wait_ready(TIMEOUT).await.unwrap();
    cluster.restart(missed).unwrap();
    let advice = "node-1 is of generation 1, the cluster of generation 2";
    reports(&cluster, missed, advice).await;
    let health = cluster.raft_admin(&["health"]).await;
    assert!(!health.succeeded() && health.stdout.contains(advice), "{health:?}");
    restore(&mut cluster, missed).await;
    becomes_healthy(&cluster).await;
}
