//! The local path on a real cluster. `tools/test --long local` runs the other suites on it.

use quarry_client::{Client, Cluster, LocalPath, Namespace, with_deadline};
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::{create_namespace, small},
    limited,
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use std::{cell::Cell, time::Duration};
use tokio::time::Instant;

const NODE: Member = Member::Data(101);
const LARGE: usize = 3 << 20;

async fn connect(cluster: Cluster, local_path: LocalPath) -> (Client, Result<(), String>) {
    let client = Client::builder(cluster).local_path(local_path).connect().await.unwrap();
    let [probe] = &client.probe_local_paths().await.unwrap()[..] else { panic!("the cluster has one data node") };
    (client.clone(), probe.outcome.clone())
}

/// Puts a value of `bytes` and reads it back. Returns how many times its size took the local path.
async fn round_trip(client: &Client, values: &Namespace, seed: u64, bytes: usize) -> u64 {
    let (before, key, contents) = (client.local_bytes(), format!("key-{seed}"), pattern(seed, bytes));
    values.put(key.as_str(), contents.clone()).await.unwrap();
    assert!(values.get(key.as_str()).await.unwrap().unwrap().bytes == contents);
    (client.local_bytes() - before) / bytes as u64
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transfers_of_unlimited_clients_take_the_pipes_and_outlast_faults() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 1, 256 << 20);
        spec.plaintext = false;
    });
    let mut cluster = cluster.await;
    let file = Cluster::from_file(cluster.cluster_file()).unwrap();
    let (client, outcome) = connect(file.clone(), LocalPath::Auto).await;
    assert_eq!(outcome, Ok(()));
    let values = create_namespace(&client, 1, None).await;
    let name = values.info().name.clone();
    assert_eq!(round_trip(&client, &values, 1, LARGE).await, 2);
    assert_eq!(round_trip(&client, &values, 2, 4096).await, 0);

    let of_limited = limited::limited_to(&cluster, &[&name]);
    let others = [(file, LocalPath::Off, "turned the local path off"), (of_limited, LocalPath::Always, "is limited")];
    for (seed, (file, local_path, why)) in (3..).zip(others) {
        let (other, outcome) = connect(file, local_path).await;
        assert!(outcome.as_ref().unwrap_err().contains(why), "{outcome:?}");
        assert_eq!(round_trip(&other, &other.namespace(&name).await.unwrap(), seed, LARGE).await, 0);
    }

    let seeds = Cell::new(10);
    let is_local = async || {
        let seed = seeds.replace(seeds.get() + 1);
        (round_trip(&client, &values, seed, LARGE / 16).await == 2).then_some(())
    };
    // The cached descriptor meets a new read key.
    cluster.raft_admin(&["region", "rotate", "101", "--why", "test"]).await.expect_success();
    assert!(values.get("key-1").await.unwrap().unwrap().bytes == pattern(1, LARGE));
    soon("the path opens again after a rotation", is_local).await;

    cluster.pause(NODE).await.unwrap();
    let deadline = Instant::now() + Duration::from_millis(300);
    with_deadline(deadline, values.get("key-1")).await.unwrap_err();
    cluster.kill(NODE, Signal::CONT).await.unwrap();
    soon("the path opens again after a timeout", is_local).await;

    cluster.kill(NODE, Signal::KILL).await.unwrap();
    cluster.restart(NODE).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    soon("the path opens again after a restart", is_local).await;
}
