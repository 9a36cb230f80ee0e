//! What `health`, `doctor`, `/readyz` and metrics report about bad credentials, too few nodes and replicas that differ.

use quarry_admin::{
    BootstrapPlan,
    scrape::{Scrape, get},
};
use quarry_client::{Clock as _, SystemClock};
use quarry_keys::{
    credentials::{Validity, write},
    identity::Root,
};
use quarry_local::LocalCluster;
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::{DIRECTORY, SHARD, create_namespace},
    soon, tools,
    wait::TIMEOUT,
};
use quarry_trust::Identity;
use quarry_wire::certificate::Role;
use serde_json::{Value, json};
use std::{fs, path::Path, time::Duration};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Long enough for a node on a busy machine to load the certificate before it expires.
const BRIEF: Duration = Duration::from_secs(5);

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Gives a running node a certificate that lasts for `span`, and waits until its metrics show that expiry.
async fn renew(cluster: &TestCluster, member: Member, admin: &str, span: Duration) {
    let root = Root::read(&cluster.dir().join("root.key")).unwrap();
    let role = if matches!(member, Member::Meta(_)) { Role::Meta } else { Role::DataNode };
    let identity = Identity::node(root.cluster, role, member.node()).unwrap();
    let issue = || {
        let validity = Validity::lasting(SystemClock.wall_ms(), span);
        write(&cluster.member_dir(member).join("tls.pem"), &root, &identity, &[], validity).unwrap();
        validity.to_ms
    };
    let mut expiry_ms = issue();
    soon("the node loads the certificate", async || {
        let expected = Duration::from_millis(expiry_ms).as_secs_f64();
        let is_loaded = (metric(admin, "quarry_tls_certificate_expiry_time_seconds").await - expected).abs() < 1.0;
        // The node rejects a certificate that has expired before it is read.
        if !is_loaded && SystemClock.wall_ms() > expiry_ms {
            expiry_ms = issue();
        }
        is_loaded.then_some(())
    })
    .await;
}

async fn admin_port(cluster: &TestCluster, member: Member) -> String {
    soon("the admin port", async || Some(LocalCluster::status(cluster).await.get(&member)?.admin_address()?.to_owned()))
        .await
}

async fn metric(admin: &str, name: &str) -> f64 {
    Scrape::of(admin, TIMEOUT).await.unwrap().first(name, &[]).unwrap()
}

async fn wait_readyz(admin: &str, status: u16, words: &str) {
    soon(format!("/readyz is {status} with {words:?}"), async || {
        get(admin, "/readyz", TIMEOUT).await.ok().filter(|page| page.status == status && page.body.contains(words))
    })
    .await;
}

/// Waits until `raft-admin health` exits with `code` and prints all `words`.
async fn wait_health(cluster: &TestCluster, code: i32, words: &[&str]) -> Value {
    soon(format!("health exits with {code} and prints {words:?}"), async || {
        let output = cluster.raft_admin(&["health"]).await;
        eprint!("{}", output.stdout);
        if output.code == Some(code) && words.iter().all(|word| output.stdout.contains(word)) {
            Some(output.json())
        } else {
            None
        }
    })
    .await
}

async fn doctor(cluster: &TestCluster) -> String {
    let file = cluster.cluster_file();
    tools::run("quarry", &["doctor", "--cluster", text(&file), "--data-dir", text(cluster.dir())]).await.stdout
}

/// Writes two copies over new connections.
async fn put_as_new_client(cluster: &TestCluster) {
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 2, Some(2)).await;
    blocks.put("key", "value").await.unwrap();
    client.close().await.unwrap();
}

#[tokio::test]
async fn a_node_rejects_the_credentials_of_another_node_and_keeps_serving() {
    let cluster = TestCluster::start().await;
    let file = |member| cluster.member_dir(member).join("tls.pem");
    for (member, other, found) in
        [(Member::Data(101), Member::Data(102), "/datanode/102"), (Member::Meta(1), Member::Meta(2), "/meta/2")]
    {
        let admin = admin_port(&cluster, member).await;
        fs::copy(file(other), file(member)).unwrap();
        wait_health(&cluster, 1, &["keeps its old credentials", &cluster.address(member), found]).await;
        assert_eq!(metric(&admin, "quarry_tls_credentials_rejected").await, 1.0);
        wait_readyz(&admin, 200, "").await;
        put_as_new_client(&cluster).await;
        renew(&cluster, member, &admin, 15 * DAY).await;
        assert_eq!(wait_health(&cluster, 0, &[]).await["expiring"], json!([]));
        assert_eq!(metric(&admin, "quarry_tls_credentials_rejected").await, 0.0);
    }
}

#[tokio::test]
async fn a_data_node_certificate_is_reported_before_and_after_its_expiry() {
    let cluster = TestCluster::start().await;
    put_as_new_client(&cluster).await;
    let member = Member::Data(101);
    let admin = admin_port(&cluster, member).await;
    renew(&cluster, member, &admin, 13 * DAY).await;
    let warning = format!("the certificate of data node 101 at {} expires at", cluster.address(member));
    wait_health(&cluster, 0, &[&warning]).await;
    let report = doctor(&cluster).await;
    assert!(report.contains(&warning), "{report}");

    renew(&cluster, member, &admin, BRIEF).await;
    wait_readyz(&admin, 503, "has expired").await;
    wait_health(&cluster, 6, &["data node 101 cannot be called", "has expired", "1 can be called"]).await;

    renew(&cluster, member, &admin, 15 * DAY).await;
    wait_readyz(&admin, 200, "").await;
    wait_health(&cluster, 0, &[]).await;
    put_as_new_client(&cluster).await;
}

#[tokio::test]
async fn a_leader_whose_certificate_expires_leads_nothing_until_it_is_renewed() {
    let cluster = TestCluster::start().await;
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    let admin = admin_port(&cluster, leader).await;
    renew(&cluster, leader, &admin, 13 * DAY).await;
    wait_health(&cluster, 0, &[&format!("the certificate of meta node {} at", leader.node().0)]).await;

    renew(&cluster, leader, &admin, BRIEF).await;
    wait_readyz(&admin, 503, "has expired").await;
    // Degraded and not unavailable: the other nodes lead all groups.
    wait_health(&cluster, 1, &[&cluster.address(leader), "has expired"]).await;
    put_as_new_client(&cluster).await;

    renew(&cluster, leader, &admin, 15 * DAY).await;
    wait_readyz(&admin, 200, "").await;
    wait_health(&cluster, 0, &[]).await;
    assert!(!cluster.status(leader).await.unwrap().draining);
}

#[tokio::test]
async fn one_or_two_voters_or_no_data_node_degrade_a_cluster() {
    for (metas, data_nodes, problem) in [
        (1, 1, "with 1 voter the cluster tolerates no meta node failure"),
        (2, 1, "with 2 voters the cluster tolerates no meta node failure"),
        (3, 0, "no data node is in use"),
    ] {
        let cluster = TestCluster::start_with(|spec| (spec.metas, spec.data_nodes) = (metas, data_nodes)).await;
        wait_health(&cluster, 1, &[problem]).await;
    }
}

#[tokio::test]
async fn doctor_does_not_call_a_node_without_a_majority_the_leader() {
    let mut cluster = TestCluster::start().await;
    let leader = cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();
    for meta in cluster.metas().into_iter().filter(|meta| *meta != leader) {
        cluster.kill(meta, Signal::KILL).await.unwrap();
    }
    let report = doctor(&cluster).await;
    assert!(!report.contains("leads the directory"), "{report}");
    assert!(report.contains("no majority confirms it") || report.contains("knows no leader"), "{report}");
}

#[tokio::test]
async fn health_names_the_meta_node_whose_replica_differs() {
    let mut cluster = TestCluster::start().await;
    wait_health(&cluster, 0, &[r#""unchecked":[]"#]).await;
    // Node 3 is restored with a plan that spells its address differently, so its directory differs at the same index.
    let [backup, plan, other] = ["backup", "bootstrap.toml", "other.toml"].map(|name| cluster.dir().join(name));
    cluster.raft_admin(&["snapshot", "save", text(&backup)]).await.expect_success();
    let mut changed = BootstrapPlan::read(&plan).unwrap();
    changed.metas[2].address = changed.metas[2].address.replace("127.0.0.1", "localhost");
    changed.write(&other).unwrap();
    for (meta, plan) in cluster.metas().into_iter().zip([&plan, &plan, &other]) {
        cluster.kill(meta, Signal::KILL).await.unwrap();
        let (dir, node) = (cluster.member_dir(meta).join("data"), meta.node().0.to_string());
        fs::remove_dir_all(&dir).unwrap();
        let words = ["snapshot", "restore", text(&backup), "--dir", text(&dir), "--node", &node, "--plan", text(plan)];
        tools::run("raft-admin", &words).await.expect_success();
    }
    for meta in cluster.metas() {
        cluster.restart(meta).unwrap();
    }
    wait_health(&cluster, 1, &["the replicas of group 0 differ", "meta nodes {3}"]).await;
    assert_eq!(cluster.raft_admin(&["hash"]).await.code, Some(1));
}

#[tokio::test]
async fn a_drained_data_node_is_listed_and_the_cluster_stays_healthy() {
    let cluster = TestCluster::start().await;
    cluster.raft_admin(&["node", "drain", "101"]).await.expect_success();
    let health = wait_health(&cluster, 0, &["raft-admin node drain --undo 101"]).await;
    assert_eq!(health["problems"], json!([]));
    cluster.raft_admin(&["node", "drain", "--undo", "101"]).await.expect_success();
    wait_health(&cluster, 0, &[r#""warnings":[]"#]).await;
}

#[tokio::test]
async fn tables_call_freed_memory_quarantined_and_json_keeps_its_key() {
    let cluster = TestCluster::start().await;
    put_as_new_client(&cluster).await;
    let file = cluster.cluster_file();
    for mut words in [vec!["status"], vec!["node", "list"]] {
        words.extend(["--cluster", text(&file)]);
        let shown = tools::run("raft-admin", &words).await.stdout;
        assert!(shown.contains("quarantined") && !shown.contains("resting"), "{shown}");
    }
    assert!(cluster.raft_admin(&["node", "list"]).await.json()["data_nodes"][0]["resting_bytes"].is_u64());
}
