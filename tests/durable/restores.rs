//! Durable values after the meta nodes are restored from a backup or recovered from one survivor.

use crate::support::{Setup, assert_values, crash, delete_all, durable, key, kill_all, put_all, wait_for_pages};
use quarry_client::{GetError, PutMode};
use quarry_tests::{
    Member, Signal, TestCluster, soon,
    tools::{self, CommandOutput},
    wait::TIMEOUT,
};
use serde_json::Value;
use std::{collections::BTreeSet, fs};

const BYTES: usize = 20_000;

/// The path of a file in the cluster's folder.
pub(crate) fn path(cluster: &TestCluster, name: &str) -> String {
    cluster.dir().join(name).display().to_string()
}

fn data_dir(cluster: &TestCluster, meta: Member) -> String {
    cluster.member_dir(meta).join("data").display().to_string()
}

async fn save(cluster: &TestCluster, name: &str) -> String {
    let backup = path(cluster, name);
    cluster.raft_admin(&["snapshot", "save", &backup]).await.expect_success();
    backup
}

async fn restore_folder(cluster: &TestCluster, meta: Member, dir: &str, args: &[&str]) -> CommandOutput {
    let (node, plan) = (meta.node().0.to_string(), path(cluster, "bootstrap.toml"));
    tools::run("raft-admin", &[&["snapshot", "restore", "--dir", dir, "--node", &node, "--plan", &plan], args].concat())
        .await
}

/// Replaces the folders of all meta nodes, and starts every stopped process. `args` names the backup.
pub(crate) async fn restore(cluster: &mut TestCluster, args: &[&str]) {
    for meta in cluster.metas() {
        if cluster.is_running(meta) {
            cluster.kill(meta, Signal::KILL).await.unwrap();
        }
        let dir = data_dir(cluster, meta);
        fs::remove_dir_all(&dir).unwrap();
        restore_folder(cluster, meta, &dir, args).await.expect_success();
    }
    for member in cluster.members() {
        if !cluster.is_running(member) {
            cluster.restart(member).unwrap();
        }
    }
    cluster.wait_ready(TIMEOUT).await.unwrap();
}

/// Waits until the cluster has `count` orphans with two holders each, and returns their keys.
pub(crate) async fn wait_for_orphans(cluster: &TestCluster, count: usize) -> Vec<String> {
    soon(format!("{count} orphans are listed"), async || {
        let listed = cluster.raft_admin(&["orphan", "list"]).await;
        if !listed.succeeded() {
            return None;
        }
        let rows: Vec<Value> = listed.stdout.lines().map(|row| row.parse().unwrap()).collect();
        let is_complete = rows.len() == count && rows.iter().all(|row| row["nodes"].as_array().unwrap().len() == 2);
        let keys: BTreeSet<String> = rows.iter().map(|row| row["key"].as_str().unwrap().to_owned()).collect();
        if is_complete { Some(keys.into_iter().collect()) } else { None }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_keeps_the_backups_values_and_lists_later_ones_as_orphans() {
    let mut cluster = Setup::default().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..8, BYTES).await;
    let backup = save(&cluster, "backup").await;
    delete_all(&values, [0]).await;
    values.put_with(key(1), "replaced", PutMode::Replace).await.unwrap();
    put_all(&values, 8..10, BYTES).await;
    wait_for_pages(&cluster, 2 * 9).await;

    restore(&mut cluster, &[&backup]).await;
    assert_eq!(wait_for_orphans(&cluster, 3).await, ["key-1", "key-8", "key-9"]);
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    let values = values.fresh();
    assert_values(&values, 2..8, BYTES).await;
    assert!(values.get(key(8)).await.unwrap().is_none());
    // The backup lists versions that the journals have forgotten since.
    for number in [0, 1] {
        let found = values.get(key(number)).await;
        assert!(matches!(found, Err(GetError::Lost { .. })), "{found:?}");
    }

    let name = &values.info().name;
    cluster.raft_admin(&["orphan", "discard", "-n", name, "key-9", "--yes"]).await.expect_success();
    cluster.raft_admin(&["orphan", "adopt", "--all"]).await.expect_success();
    delete_all(&values, [0]).await;
    wait_for_pages(&cluster, 2 * 8).await;
    crash(&mut cluster).await;
    assert_values(&values, 2..9, BYTES).await;
    assert_eq!(values.get(key(1)).await.unwrap().unwrap().bytes, "replaced");
    for number in [0, 9] {
        assert!(values.get(key(number)).await.unwrap().is_none());
    }
    wait_for_orphans(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_survive_restores_over_more_and_fewer_shards() {
    let mut cluster = Setup { change: |spec| spec.metas = 3, ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 2).await;
    for (first, shards) in [(0, 3), (20, 2)] {
        put_all(&values, first..first + 15, BYTES).await;
        let backup = save(&cluster, &format!("backup-{first}")).await;
        put_all(&values, first + 15..first + 20, BYTES).await;

        restore(&mut cluster, &[&backup, "--shards", &shards.to_string()]).await;
        wait_for_orphans(&cluster, 5).await;
        cluster.raft_admin(&["orphan", "adopt", "--all"]).await.expect_success();
        assert_values(&values, 0..first + 20, BYTES).await;
        assert_eq!(cluster.assert_converged().await.len(), 1 + shards);
    }
    // The plan still has one shard, and only the option changes the count.
    let (backup, dir) = (path(&cluster, "backup-20"), path(&cluster, "refused"));
    let refused = restore_folder(&cluster, Member::Meta(1), &dir, &[&backup]).await.expect_failure();
    assert!(refused.contains("--shards"), "{refused}");
    delete_all(&values, 0..40).await;
    wait_for_pages(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_written_between_two_restores_of_one_backup_become_orphans() {
    let mut cluster = Setup::default().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    let backup = save(&cluster, "backup").await;
    restore(&mut cluster, &[&backup]).await;
    put_all(&values, 0..4, BYTES).await;

    kill_all(&mut cluster).await;
    restore(&mut cluster, &[&backup]).await;
    let client = cluster.client().await;
    let values = client.namespace(&values.info().name).await.unwrap();
    // The crash makes the nodes offer all pages again.
    put_all(&values, 4..8, BYTES).await;
    crash(&mut cluster).await;
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    wait_for_orphans(&cluster, 4).await;
    cluster.raft_admin(&["orphan", "adopt", "--all"]).await.expect_success();
    assert_values(&values, 0..8, BYTES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_restores_of_one_backup_give_no_number_out_twice() {
    let mut cluster = Setup { change: |spec| spec.metas = 3, ..Setup::default() }.start().await;
    let backup = save(&cluster, "backup").await;
    let mut earlier = Vec::new();
    // The data nodes run through the second restore, and restart in the third.
    for restarts in [false, false, true] {
        if restarts {
            kill_all(&mut cluster).await;
        }
        restore(&mut cluster, &[&backup]).await;
        let (client, values) = durable(&cluster, 2).await;
        values.put("key", "ours").await.unwrap();
        earlier.push((client, values));
    }
    let ids = BTreeSet::from_iter(earlier.iter().map(|(_, values)| values.info().id));
    assert_eq!(ids.len(), 3);
    let refusal = earlier[1].1.put_with("key", "theirs", PutMode::Replace).await.unwrap_err();
    assert!(format!("{refusal:?}").contains("UnknownNamespace"), "{refusal:?}");

    crash(&mut cluster).await;
    assert_eq!(earlier[2].1.get("key").await.unwrap().unwrap().bytes, "ours");
    cluster.assert_converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_a_namespace_that_the_backup_lacks_stay_until_a_newer_backup_is_restored() {
    let mut cluster = Setup::default().start().await;
    let version_6 = save(&cluster, "version-6").await;
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..4, BYTES).await;
    let newer = save(&cluster, "newer").await;

    restore(&mut cluster, &[&version_6]).await;
    wait_for_orphans(&cluster, 4).await;
    cluster.raft_admin(&["orphan", "adopt", "--all"]).await.expect_failure();
    restore(&mut cluster, &[&newer]).await;
    assert_values(&values, 0..4, BYTES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_from_a_lagging_survivor_keeps_every_value() {
    let mut cluster = Setup { change: |spec| spec.metas = 3, ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..8, BYTES).await;
    cluster.assert_converged().await;
    let survivor = Member::Meta(3);
    cluster.kill(survivor, Signal::TERM).await.unwrap();
    put_all(&values, 8..12, BYTES).await;
    for lost in [1, 2].map(Member::Meta) {
        cluster.kill(lost, Signal::KILL).await.unwrap();
    }

    let dir = data_dir(&cluster, survivor);
    let recover = async |args: &[&str]| {
        let command = ["recover", "--offline", "--dir", &dir, "--keep-node", "3", "-o", "json"];
        tools::run("raft-admin", &[&command, args].concat()).await.expect_success()
    };
    let found = recover(&["--look"]).await;
    recover(&["--confirm", found["cluster"].as_str().unwrap()]).await;
    cluster.restart(survivor).unwrap();
    wait_for_orphans(&cluster, 4).await;
    cluster.raft_admin(&["orphan", "adopt", "--all"]).await.expect_success();
    put_all(&values, 12..16, BYTES).await;
    assert_values(&values, 0..16, BYTES).await;
}

#[tokio::test]
async fn a_new_bootstrap_over_existing_journals_keeps_their_pages_for_a_restore() {
    let mut cluster = Setup { data_nodes: 3, ..Setup::default() }.start().await;
    cluster.raft_admin(&["node", "drain", "103"]).await.expect_success();
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..10, BYTES).await;
    let backup = save(&cluster, "backup").await;
    kill_all(&mut cluster).await;
    fs::remove_dir_all(data_dir(&cluster, Member::Meta(1))).unwrap();

    // The new cluster reuses the old grant IDs before the holders return.
    cluster.restart(Member::Meta(1)).unwrap();
    cluster.restart(Member::Data(103)).unwrap();
    let bootstrap =
        ["bootstrap", "--plan", &path(&cluster, "bootstrap.toml"), "--credentials", &path(&cluster, "client.pem")];
    tools::run("raft-admin", &bootstrap).await.expect_success();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    let (_new_client, new) = durable(&cluster, 1).await;
    put_all(&new, 100..101, BYTES).await;
    cluster.start(TIMEOUT).await.unwrap();
    wait_for_orphans(&cluster, 10).await;

    restore(&mut cluster, &[&backup]).await;
    assert_values(&cluster.client().await.namespace(&values.info().name).await.unwrap(), 0..10, BYTES).await;
}

#[tokio::test]
async fn a_node_that_has_not_reported_since_a_restore_is_retired_only_by_force() {
    let mut cluster = Setup::default().start().await;
    durable(&cluster, 2).await;
    let backup = save(&cluster, "backup").await;
    kill_all(&mut cluster).await;
    let (meta, dir) = (Member::Meta(1), data_dir(&cluster, Member::Meta(1)));
    fs::remove_dir_all(&dir).unwrap();
    restore_folder(&cluster, meta, &dir, &[&backup, "--data-nodes-lost", "--generation", "2"]).await.expect_success();
    cluster.restart(meta).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    for command in [&["node", "forget", "101"][..], &["node", "decommission", "101", "--yes"]] {
        let refusal = cluster.raft_admin(command).await.expect_failure();
        assert!(refusal.contains("has not reported its journal"), "{refusal}");
    }
    cluster.raft_admin(&["node", "forget", "101", "--force"]).await.expect_success();
}

#[tokio::test]
async fn the_only_node_that_has_returned_since_a_restore_is_forgotten_last() {
    let mut cluster = Setup::default().start().await;
    let backup = save(&cluster, "backup").await;
    kill_all(&mut cluster).await;
    let (meta, dir) = (Member::Meta(1), data_dir(&cluster, Member::Meta(1)));
    fs::remove_dir_all(&dir).unwrap();
    restore_folder(&cluster, meta, &dir, &[&backup]).await.expect_success();
    [meta, Member::Data(101)].into_iter().for_each(|member| cluster.restart(member).unwrap());
    cluster.wait_ready(TIMEOUT).await.unwrap();
    let refusal = cluster.raft_admin(&["node", "forget", "101", "--force"]).await.expect_failure();
    assert!(refusal.contains("first start or forget node-102"), "{refusal}");
    cluster.raft_admin(&["node", "forget", "102", "--force"]).await.expect_success();
}
