//! The recovery procedures of docs/operate: restoring a backup, recovering from one meta node, and comparing
//! state hashes.

use crate::load::Load;
use quarry_admin::BootstrapPlan;
use quarry_client::Namespace;
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::{DIRECTORY, steady},
    soon,
    tools::{self, CommandOutput},
    wait::TIMEOUT,
};
use serde_json::Value;
use std::{fs, path::PathBuf};

async fn raft_admin(args: &[&str]) -> CommandOutput {
    tools::run("raft-admin", args).await
}

/// Runs `raft-admin`, asserts success and returns its JSON output.
async fn admin_json(args: &[&str]) -> Value {
    raft_admin(&[args, &["-o", "json"]].concat()).await.expect_success()
}

fn text(path: &std::path::Path) -> &str {
    path.to_str().unwrap()
}

fn data(cluster: &TestCluster, meta: Member) -> PathBuf {
    cluster.member_dir(meta).join("data")
}

/// Asserts that `lost` disappears and that the client can write and read `key`.
async fn assert_client_recovers(blocks: &Namespace, lost: &str, key: &str) {
    soon("the old value is absent", async || matches!(blocks.get(lost).await, Ok(None)).then_some(())).await;
    soon("a put", async || blocks.put(key, "again").await.ok()).await;
    assert_eq!(&blocks.get(key).await.unwrap().unwrap().bytes[..], b"again");
}

async fn generation_of(cluster: &TestCluster, meta: Member) -> u32 {
    soon("its status", async || cluster.status(meta).await.ok()).await.generation
}

#[tokio::test]
async fn restore_keeps_namespaces_and_rejects_old_nodes() {
    let mut cluster = TestCluster::start().await;
    let (client, blocks) = cluster.namespace().await;
    blocks.put("before", "value").await.unwrap();
    let (file, settings) = (cluster.dir().join("backup"), cluster.cluster_file());
    let saved = admin_json(&["snapshot", "save", text(&file), "--cluster", text(&settings)]).await;
    let verified = admin_json(&["snapshot", "status", text(&file)]).await;
    assert_eq!(saved["manifest"], verified["manifest"]);
    assert_eq!(saved["manifest"]["generation"], 1);
    let again = raft_admin(&["snapshot", "save", text(&file), "--cluster", text(&settings)]).await;
    assert_eq!(again.code, Some(4), "a backup never replaces a file");

    for meta in cluster.metas() {
        cluster.kill(meta, Signal::KILL).await.unwrap();
    }
    // Restore two meta nodes. The third keeps its folder from the old generation.
    let old = cluster.metas()[2];
    let planned = cluster.dir().join("restored.toml");
    let mut plan = BootstrapPlan::read(&cluster.dir().join("bootstrap.toml")).unwrap();
    plan.metas.retain(|meta| meta.node != old.node().0);
    plan.write(&planned).unwrap();
    for meta in &cluster.metas()[..2] {
        let (dir, node) = (data(&cluster, *meta), meta.node().0.to_string());
        let restore =
            ["snapshot", "restore", text(&file), "--dir", text(&dir), "--node", &node, "--plan", text(&planned)];
        let refused = raft_admin(&restore).await;
        assert_eq!(refused.code, Some(4), "a folder that is not empty is not touched");
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(admin_json(&restore).await["generation"], 2);
        cluster.restart(*meta).unwrap();
    }
    cluster.wait_ready(TIMEOUT).await.unwrap();
    cluster.restart(old).unwrap();
    assert_eq!(generation_of(&cluster, old).await, 1);

    // Both an existing client and a new one work.
    assert_client_recovers(&blocks, "before", "after").await;
    client.close().await.unwrap();
    let other = cluster.client().await;
    let known = other.namespace(&blocks.info().name).await.unwrap();
    assert_eq!(known.info().id, blocks.info().id, "namespaces keep their numbers");
    assert_eq!(&known.get("after").await.unwrap().unwrap().bytes[..], b"again");
    // A restarted data node works too.
    let data_node = cluster.data_nodes()[0];
    cluster.kill(data_node, Signal::KILL).await.unwrap();
    cluster.restart(data_node).unwrap();
    assert_client_recovers(&known, "before", "later").await;
    other.close().await.unwrap();
    let status = cluster.status(old).await.unwrap();
    assert!(status.generation == 1 && status.groups.iter().all(|group| group.role != "leader"), "{status:?}");
    // The plan omits the old node, so its number is retired. Peers reject it as removed or for its generation.
    let log = cluster.log_file(old);
    soon("the old node logs why its peers reject it", async || {
        let logged = fs::read_to_string(&log).unwrap();
        let reasons = ["was removed from the cluster", "the peer is of generation 2, this node of 1"];
        reasons.iter().any(|why| logged.contains(why)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn recovered_meta_node_serves_alone() {
    let mut cluster = TestCluster::start().await;
    let (client, blocks) = cluster.namespace().await;
    blocks.put("before", "value").await.unwrap();
    // Ensures that the surviving node has every entry.
    cluster.assert_converged().await;
    let metas = cluster.metas();
    for meta in &metas {
        cluster.kill(*meta, Signal::KILL).await.unwrap();
    }
    let survivor = metas[1];
    for lost in [metas[0], metas[2]] {
        fs::remove_dir_all(data(&cluster, lost)).unwrap();
    }
    let (dir, node) = (data(&cluster, survivor), survivor.node().0.to_string());
    let lines = raft_admin(&["log", "dump", "--dir", text(&dir), "--group", "0"]).await;
    assert!(lines.succeeded() && lines.stdout.contains("CreateNamespace x1"), "{lines:?}");

    let recover = ["recover", "--offline", "--dir", text(&dir), "--keep-node", &node];
    let inspected = admin_json(&[&recover[..], &["--look"]].concat()).await;
    assert!(
        inspected["generation"] == 1 && inspected["groups"][0]["members"].as_array().unwrap().len() == 3,
        "{inspected}"
    );
    let unconfirmed = raft_admin(&[&recover[..], &["--confirm", "yes"]].concat()).await;
    assert_eq!(unconfirmed.code, Some(2));
    let cluster_id = inspected["cluster"].as_str().unwrap();
    let recovered = admin_json(&[&recover[..], &["--confirm", cluster_id]].concat()).await;
    assert_eq!((&recovered["generation"], recovered["metas"].as_array().unwrap().len()), (&2.into(), 1));
    cluster.restart(survivor).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    let busy = raft_admin(&recover).await;
    assert!(
        busy.stderr.contains("is in use by another process"),
        "the folder of a node that runs is not touched: {busy:?}"
    );
    assert_eq!(generation_of(&cluster, survivor).await, 2);
    // The lost nodes are no longer members, `hash` does not wait for them, and their numbers are retired.
    let members = cluster.raft_admin(&["member", "list"]).await.expect_success();
    assert_eq!((members["members"].as_array().unwrap().len(), &members["retired"]), (1, &serde_json::json!([1, 3])));
    let hashed = cluster.raft_admin(&["hash"]).await.expect_success();
    assert_eq!(hashed["missing"], serde_json::json!([]));
    assert_client_recovers(&blocks, "before", "after").await;
    client.close().await.unwrap();
}

#[tokio::test]
async fn hash_and_perf_checks_work_under_load() {
    let cluster = TestCluster::start_with(steady).await;
    let (client, blocks) = cluster.namespace().await;
    let load = Load::start(&blocks);
    load.wait_for_more(50).await;
    // Exit code 6 asks for another try: the replicas were not seen at one index.
    let hashed = soon("the replicas are compared", async || {
        let output = cluster.raft_admin(&["hash"]).await;
        if output.code != Some(6) { Some(output.expect_success()) } else { None }
    })
    .await;
    let groups = hashed["groups"].as_array().unwrap();
    assert!(groups.len() >= 2 && groups.iter().all(|it| it["verdict"] == "same"), "{hashed}");
    load.wait_for_more(50).await;
    let dir = cluster.dir().to_owned();
    let measured =
        cluster.raft_admin(&["check", "perf", "--span", "200ms", "--dir", text(&dir)]).await.expect_success();
    assert!(
        measured["commits"]["count"].as_u64() > Some(0) && measured["disk"]["count"].as_u64() > Some(0),
        "{measured}"
    );
    load.stop().await;
    client.close().await.unwrap();
    assert!(cluster.leader(DIRECTORY, TIMEOUT).await.is_ok());
}
