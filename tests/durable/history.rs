//! Meta folders that were rolled back, and a new cluster over old journals (*Lost history is noticed*).

use crate::{
    restores::{path, restore, wait_for_orphans},
    support::{Setup, assert_values, durable, key, kill_all, put_all, wait_for_census},
};
use quarry_client::{Client, Namespace, NamespaceSpec, Options};
use quarry_tests::{Member, Signal, TestCluster, soon, tools, wait::TIMEOUT};
use std::{fs, path::Path, process::Command, time::Duration};

const BYTES: usize = 20_000;
const META: Member = Member::Meta(1);

/// Replaces the folder `to` with a copy of `from`.
fn copy_folder(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).unwrap();
    }
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Waits until the file of positions in every data node's folder satisfies `holds`.
async fn wait_for_positions(cluster: &TestCluster, holds: impl Fn(&[u8]) -> bool) {
    let is_stored = |node| fs::read(cluster.member_dir(node).join("data/history")).is_ok_and(|bytes| holds(&bytes));
    soon("the positions are stored", async || cluster.data_nodes().into_iter().all(is_stored).then_some(())).await;
}

async fn wait_for_halt(cluster: &TestCluster) {
    soon("health reports the rollback", async || {
        let health = cluster.raft_admin(&["health"]).await;
        let is_named = health.stdout.contains("were rolled back") && health.stdout.contains("refused in 1 shard");
        is_named.then_some(())
    })
    .await;
}

fn mentions(bytes: &[u8], name: &str) -> bool {
    bytes.windows(name.len()).any(|it| it == name.as_bytes())
}

async fn create(client: &Client, name: &str) -> Namespace {
    client.create_namespace(NamespaceSpec::durable(name)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_meta_folders_halt_the_shard_and_cost_no_value() {
    let mut cluster = Setup::default().start().await;
    let (client, values) = durable(&cluster, 2).await;
    let name = values.info().name.clone();
    put_all(&values, 0..4, BYTES).await;
    let (folder, old) = (cluster.member_dir(META).join("data"), cluster.dir().join("old"));
    cluster.kill(META, Signal::KILL).await.unwrap();
    copy_folder(&folder, &old);
    cluster.start(TIMEOUT).await.unwrap();
    put_all(&values, 4..8, BYTES).await;
    put_all(&create(&client, "newer").await, 8..10, BYTES).await;
    wait_for_positions(&cluster, |bytes| mentions(bytes, "newer")).await;

    // The data nodes keep running.
    cluster.kill(META, Signal::KILL).await.unwrap();
    copy_folder(&old, &folder);
    cluster.restart(META).unwrap();
    wait_for_halt(&cluster).await;
    soon("a get is refused with the reason", async || {
        let options = Options { timeout: Duration::from_millis(500), ..Options::default() };
        let file = quarry_client::Cluster::from_file(cluster.cluster_file()).unwrap();
        let client = Client::connect(file, options).await.ok()?;
        let halted = client.namespace(&name).await.ok()?;
        halted.get(key(4)).await.unwrap_err().to_string().contains("rolled back").then_some(())
    })
    .await;

    let backup = path(&cluster, "backup");
    cluster.raft_admin(&["snapshot", "save", &backup]).await.expect_success();
    restore(&mut cluster, &[&backup]).await;
    wait_for_orphans(&cluster, 6).await;
    let refused = cluster.raft_admin(&["orphan", "adopt", "--all"]).await;
    assert!(!refused.succeeded() && refused.stdout.contains("written to the namespace newer"), "{refused:?}");
    let client = cluster.client().await;
    let renamed = create(&client, "renamed").await;
    let adopted = cluster.raft_admin(&["orphan", "adopt", "-n", "newer", "--all", "--into", "renamed"]).await;
    assert!(adopted.succeeded(), "{adopted:?}");
    assert_values(&client.namespace(&name).await.unwrap(), 0..8, BYTES).await;
    assert_values(&renamed, 8..10, BYTES).await;
    wait_for_census(&cluster, "no trace is left", |it| it.witnesses.is_empty() && it.orphans + it.lost == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_current_meta_folder_undoes_a_rollback() {
    let mut cluster = Setup::default().start().await;
    let (client, values) = durable(&cluster, 2).await;
    let name = values.info().name.clone();
    // A folder from before the shard's first branch would count as another cluster's, and halt nothing.
    put_all(&values, 0..2, BYTES).await;
    let folder = cluster.member_dir(META).join("data");
    let (old, current) = (cluster.dir().join("old"), cluster.dir().join("current"));
    cluster.kill(META, Signal::KILL).await.unwrap();
    copy_folder(&folder, &old);
    cluster.start(TIMEOUT).await.unwrap();
    put_all(&values, 2..4, BYTES).await;
    put_all(&create(&client, "newer").await, 4..6, BYTES).await;
    wait_for_positions(&cluster, |bytes| mentions(bytes, "newer")).await;

    cluster.kill(META, Signal::KILL).await.unwrap();
    copy_folder(&folder, &current);
    copy_folder(&old, &folder);
    cluster.restart(META).unwrap();
    wait_for_halt(&cluster).await;

    kill_all(&mut cluster).await;
    copy_folder(&current, &folder);
    cluster.start(TIMEOUT).await.unwrap();
    let client = cluster.client().await;
    assert_values(&client.namespace(&name).await.unwrap(), 0..4, BYTES).await;
    assert_values(&client.namespace("newer").await.unwrap(), 4..6, BYTES).await;
    wait_for_census(&cluster, "no trace is left", |it| it.witnesses.is_empty() && it.orphans + it.lost == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_adopts_old_pages_by_the_name_of_their_namespace() {
    let mut cluster = Setup::default().start().await;
    let client = cluster.client().await;
    for name in ["alpha", "beta"] {
        let namespace = create(&client, name).await;
        for key in ["shared", name] {
            namespace.put(key, name).await.unwrap();
        }
    }
    wait_for_positions(&cluster, |bytes| mentions(bytes, "beta")).await;
    kill_all(&mut cluster).await;
    fs::remove_dir_all(cluster.member_dir(META).join("data")).unwrap();
    cluster.restart(META).unwrap();
    let bootstrap =
        ["bootstrap", "--plan", &path(&cluster, "bootstrap.toml"), "--credentials", &path(&cluster, "client.pem")];
    tools::run("raft-admin", &bootstrap).await.expect_success();
    cluster.start(TIMEOUT).await.unwrap();

    let client = cluster.client().await;
    let namespaces = [create(&client, "beta").await, create(&client, "alpha").await];
    wait_for_orphans(&cluster, 4).await;
    let adopted = cluster.raft_admin(&["orphan", "adopt", "--all"]).await;
    assert!(adopted.succeeded(), "{adopted:?}");
    for namespace in namespaces {
        let name = namespace.info().name.as_str();
        for key in ["shared", name] {
            assert_eq!(namespace.get(key).await.unwrap().unwrap().bytes, name);
        }
        assert_eq!(namespace.list("", None, 10).await.unwrap().entries.len(), 2);
    }
    wait_for_orphans(&cluster, 0).await;
}
