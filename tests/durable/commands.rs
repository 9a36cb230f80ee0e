//! The administration commands on a cluster with durable values.

use crate::support::{
    FIRST, SECOND, Setup, assert_values, durable, journal, journal_dir, key, kill_all, put_all, wait_for_census,
    wait_for_pages,
};
use quarry_tests::{Member, Signal, TestCluster, tools, wait::TIMEOUT};
use serde_json::Value;
use std::{fs, path::Path};

const BYTES: usize = 4096;

/// Writes ten values and closes the client, which ends its grants. Returns the name of the namespace.
async fn write_ten(cluster: &TestCluster, copies: u8) -> String {
    let (client, namespace) = durable(cluster, copies).await;
    put_all(&namespace, 0..10, BYTES).await;
    client.close().await.unwrap();
    namespace.info().name.clone()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test]
async fn decommissioning_moves_the_only_copies_and_resumes_after_an_obstacle() {
    let cluster = Setup::without_deaths().start().await;
    cluster.raft_admin(&["node", "drain", "102"]).await.expect_success();
    let name = write_ten(&cluster, 1).await;

    let refusal = cluster.raft_admin(&["node", "decommission", "101", "--yes"]).await.expect_failure();
    assert!(refusal.contains("cannot be emptied: 10 durable values") && refusal.contains("stays drained"), "{refusal}");

    cluster.raft_admin(&["node", "drain", "102", "--undo"]).await.expect_success();
    let done = cluster.raft_admin(&["node", "decommission", "101"]).await.expect_success();
    assert_eq!((&done["state"], &done["last_copies"]), (&"decommissioned".into(), &0.into()));
    assert_eq!(journal(&cluster, SECOND).await.pages, 10);
    cluster.raft_admin(&["node", "forget", "101"]).await.expect_success();
    assert_values(&cluster.client().await.namespace(&name).await.unwrap(), 0..10, BYTES).await;

    let status = cluster.raft_admin(&["status"]).await.expect_success();
    assert_eq!(status["durable"][0]["values"], 10);
    assert_eq!(status["metas"][0]["data_nodes"][0]["journal"]["state"], "writable");
    assert!(status["metas"][0]["space"].as_array().unwrap().iter().all(|row| row["node"] != 101), "{status}");
}

#[tokio::test]
async fn forgetting_the_last_holder_needs_force_and_health_reports_the_loss() {
    let mut cluster = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    write_ten(&cluster, 1).await;
    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    wait_for_census(&cluster, "the values wait", |it| it.waiting == 10).await;
    assert!(cluster.raft_admin(&["health"]).await.stdout.contains("10 durable values waiting"));

    let refusal = cluster.raft_admin(&["node", "forget", "101"]).await.expect_failure();
    assert!(refusal.contains("10 durable values") && refusal.contains("--force"), "{refusal}");
    cluster.raft_admin(&["node", "forget", "101", "--force"]).await.expect_success();
    wait_for_census(&cluster, "the values are lost", |it| it.lost == 10).await;
    assert!(cluster.raft_admin(&["health"]).await.stdout.contains("10 durable values lost"));
}

#[tokio::test]
async fn inspection_lists_pages_and_fails_on_damage_and_on_other_folders() {
    let mut cluster = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    write_ten(&cluster, 1).await;
    cluster.stop().await.unwrap();
    let dir = journal_dir(&cluster, FIRST);
    let inspect = async |dir: &Path, flags: &[&str]| {
        tools::run("quarry", &[&["inspect", "journal", text(dir)], flags].concat()).await
    };
    assert!(inspect(dir.parent().unwrap(), &[]).await.stdout.contains("10 pages"));
    for other in [cluster.member_dir(Member::Meta(1)).join("data"), dir.join("missing")] {
        assert_eq!(inspect(&other, &[]).await.code, Some(3));
    }

    let report = inspect(&dir, &["--pages", "-o", "json"]).await.expect_success();
    let page = report["pages"].as_array().unwrap().iter().find(|it| it["key"] == "key-3").unwrap();
    let file = dir.join(page["file"].as_str().unwrap());
    let mut bytes = fs::read(&file).unwrap();
    bytes[usize::try_from(page["payload_offset"].as_u64().unwrap()).unwrap()] ^= 1;
    fs::write(&file, bytes).unwrap();
    let damaged = inspect(&dir, &[]).await;
    assert_eq!(damaged.code, Some(1));
    assert!(damaged.stdout.contains("key-3") && !damaged.stdout.contains("key-4"), "{damaged:?}");
}

#[tokio::test]
async fn values_written_after_a_backup_are_adopted_or_discarded_after_its_restore() {
    let mut cluster = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let (client, namespace) = durable(&cluster, 1).await;
    let (backup, plan) = (cluster.dir().join("backup"), cluster.dir().join("bootstrap.toml"));
    cluster.raft_admin(&["snapshot", "save", text(&backup)]).await.expect_success();
    put_all(&namespace, 0..100, BYTES).await;
    client.close().await.unwrap();
    kill_all(&mut cluster).await;
    let dir = cluster.member_dir(Member::Meta(1)).join("data");
    fs::remove_dir_all(&dir).unwrap();
    let restore = ["snapshot", "restore", text(&backup), "--dir", text(&dir), "--node", "1", "--plan", text(&plan)];
    tools::run("raft-admin", &restore).await.expect_success();
    cluster.start(TIMEOUT).await.unwrap();
    wait_for_census(&cluster, "the values are orphans", |it| it.orphans == 100).await;

    let name = namespace.info().name.as_str();
    let orphan = async |words: &[&str]| cluster.raft_admin(&[&["orphan"], words].concat()).await;
    assert!(orphan(&["discard", "--all"]).await.expect_failure().contains("nothing was changed"));
    for verb in ["decommission", "forget"] {
        assert!(cluster.raft_admin(&["node", verb, "101"]).await.expect_failure().contains("100 orphans"));
    }
    let listed: Value = orphan(&["list", "-n", name, "key-0"]).await.expect_success();
    let discard = ["discard", "-n", name, "key-0", "--version", listed["version"].as_str().unwrap(), "--yes"];
    assert_eq!(orphan(&discard).await.expect_success()["state"], "discarded");
    assert_eq!(orphan(&discard).await.code, Some(3));
    let adopted = orphan(&["adopt", "--all"]).await;
    assert!(adopted.succeeded() && adopted.stdout.lines().count() == 99, "{adopted:?}");

    let client = cluster.client().await;
    let namespace = client.namespace(name).await.unwrap();
    assert_values(&namespace, 1..100, BYTES).await;
    assert!(namespace.get(&key(0)).await.unwrap().is_none());
    wait_for_pages(&cluster, 99).await;
}
