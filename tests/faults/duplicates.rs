//! Two processes with one data node's number: the registered one keeps it while it is alive.

use quarry_admin::scrape::get;
use quarry_client::Namespace;
use quarry_local::{PanicCheck, built_binary};
use quarry_proto::v1;
use quarry_tests::{
    Member, Signal, TestCluster, calls,
    cluster::{DIRECTORY, create_namespace},
    soon,
    wait::TIMEOUT,
};
use std::{fs, process::Stdio};
use tempfile::TempDir;
use tokio::process::{Child, Command};

const FIRST: Member = Member::Data(101);

/// A process that runs on a copy of the folder of [`FIRST`], on another port.
struct Duplicate {
    process: Child,
    _panics: PanicCheck,
    folder: TempDir,
    address: String,
}

impl Duplicate {
    async fn start(cluster: &TestCluster, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir_in(cluster.dir()).unwrap();
        let copied = Command::new("cp").arg("-a").arg(cluster.member_dir(FIRST).join(".")).arg(folder.path()).status();
        assert!(copied.await.unwrap().success());
        let log = folder.path().join("duplicate.log");
        let process = Command::new(built_binary().unwrap())
            .args(["datanode", "--listen", "127.0.0.1:0", "--log-format", "json", "--config"])
            .arg(folder.path().join("config.toml"))
            .args(flags)
            .env("QUARRY_LOG", "info")
            .stdin(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let address = soon("the duplicate logs its address", async || {
            let log = fs::read_to_string(&log).unwrap();
            let line = log.lines().find(|line| line.contains("the data node serves"))?;
            Some(line.split_once("\"address\":\"")?.1.split_once('"')?.0.to_owned())
        })
        .await;
        calls::register_trust([&address], cluster.trust());
        Self { process, _panics: PanicCheck::new(folder.path()), folder, address }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("duplicate.log")).unwrap()
    }
}

async fn start_cluster(metas: u32, node_silence_ms: u64) -> TestCluster {
    let cluster = TestCluster::start_with(|spec| {
        (spec.metas, spec.data_nodes, spec.node_silence_ms) = (metas, 1, node_silence_ms);
        spec.region_bytes = vec![64 << 20; 2];
    })
    .await;
    ready(&cluster.address(FIRST)).await;
    cluster
}

/// Waits until `/readyz` of the data node at `address` has this status and text.
async fn readyz(address: &str, status: u16, text: &str) -> String {
    soon(format!("/readyz of {address} is {status} {text}"), async || {
        let admin = calls::node_status(address).await.ok()?.admin_address;
        let reply = get(&admin, "/readyz", TIMEOUT).await.ok()?;
        (reply.status == status && reply.body.contains(text)).then_some(reply.body)
    })
    .await
}

pub(crate) async fn ready(address: &str) {
    readyz(address, 200, "").await;
}

async fn refused(address: &str, incumbent: &str, evidence: &str) -> String {
    readyz(address, 503, &format!("node-101 is already in use: the process at {incumbent} {evidence}")).await
}

async fn incarnations(address: &str) -> Vec<v1::RegionLife> {
    calls::node_status(address).await.unwrap().regions
}

async fn fill(cluster: &TestCluster) -> Namespace {
    let values = create_namespace(&cluster.client().await, 1, None).await;
    for index in 0..12 {
        values.put(format!("key-{index}"), "value").await.unwrap();
    }
    values
}

async fn assert_intact(values: &Namespace) {
    for index in 0..12 {
        assert!(values.fresh().get(format!("key-{index}")).await.unwrap().is_some(), "key-{index} is lost");
    }
}

#[tokio::test]
async fn a_duplicate_is_refused_across_a_leader_change_and_a_short_freeze() {
    let mut cluster = start_cluster(3, 120_000).await;
    let first = cluster.address(FIRST);
    let (values, before) = (fill(&cluster).await, incarnations(&first).await);
    let second = Duplicate::start(&cluster, &[]).await;
    let message = refused(&second.address, &first, "is running").await;
    eprintln!("{message}");
    assert!(message.contains(&second.address));
    assert!(second.log().lines().any(|line| line.contains(&first) && line.contains(&second.address)));

    let leader = cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();
    cluster.kill(leader, Signal::KILL).await.unwrap();
    // Pausing and resuming the node changes the refusal's text, which proves that the new leader sent it.
    cluster.pause(FIRST).await.unwrap();
    refused(&second.address, &first, "accepts connections").await;
    cluster.resume(FIRST).await.unwrap();
    refused(&second.address, &first, "is running").await;
    assert_eq!(incarnations(&first).await, before);
    assert_intact(&values).await;
}

#[tokio::test]
async fn a_duplicate_that_advertises_the_same_address_is_refused() {
    let cluster = start_cluster(1, 120_000).await;
    let (first, values) = (cluster.address(FIRST), fill(&cluster).await);
    let second = Duplicate::start(&cluster, &["--advertise", &first]).await;
    refused(&second.address, &first, "is running").await;
    let named = format!("data node 101 at {first} has a duplicate that advertises {first}");
    soon("health names the duplicate", async || {
        cluster.raft_admin(&["health"]).await.stdout.contains(&named).then_some(())
    })
    .await;
    assert_intact(&values).await;
}

#[tokio::test]
async fn a_frozen_node_that_was_declared_dead_and_replaced_is_refused_when_it_returns() {
    let mut cluster = start_cluster(1, 4_000).await;
    let first = cluster.address(FIRST);
    let second = Duplicate::start(&cluster, &[]).await;
    refused(&second.address, &first, "is running").await;
    cluster.pause(FIRST).await.unwrap();
    ready(&second.address).await;
    let (values, before) = (fill(&cluster).await, incarnations(&second.address).await);
    cluster.resume(FIRST).await.unwrap();
    refused(&first, &second.address, "is running").await;
    assert_eq!(incarnations(&second.address).await, before);
    assert_intact(&values).await;
}

#[tokio::test]
async fn a_restart_after_a_kill_is_not_refused_on_the_same_or_another_address() {
    let mut cluster = start_cluster(1, 120_000).await;
    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    let killed = tokio::time::Instant::now();
    cluster.restart(FIRST).unwrap();
    ready(&cluster.address(FIRST)).await;
    eprintln!("ready on the same address after {:?}", killed.elapsed());
    // A process that misses the leader's probe of 1 s is taken for a frozen one until its next attempt.
    let log = fs::read_to_string(cluster.log_file(FIRST)).unwrap();
    assert!(log.lines().all(|line| !line.contains("already in use") || line.contains("accepts connections")), "{log}");

    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    let killed = tokio::time::Instant::now();
    let mut moved = Duplicate::start(&cluster, &[]).await;
    ready(&moved.address).await;
    eprintln!("ready on another address after {:?}", killed.elapsed());
    assert!(!moved.log().contains("already in use"), "{}", moved.log());
    assert_intact(&fill(&cluster).await).await;
    moved.process.kill().await.unwrap();
}
