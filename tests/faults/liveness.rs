//! A leader that cannot hear the data nodes loses no value, and a data node that stops in order is not waited for.

use quarry_client::{Client, Namespace};
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::{DIRECTORY, SHARD, create_namespace, small},
    relay::Relays,
    soon,
    wait::TIMEOUT,
};

const SILENCE_MS: u64 = 5_000;
const VALUES: usize = 20;

/// Returns a namespace with one copy and its values, whose slabs are still open.
async fn fill(cluster: &TestCluster) -> (Client, Namespace) {
    let client = cluster.patient_client().await;
    let values = create_namespace(&client, 1, None).await;
    put(&values, "before").await;
    (client, values)
}

async fn put(values: &Namespace, set: &str) {
    for index in 0..VALUES {
        values.put(format!("{set}-{index}"), "value").await.unwrap();
    }
}

async fn hits(values: &Namespace, set: &str) -> usize {
    let mut hits = 0;
    for index in 0..VALUES {
        hits += usize::from(values.get(format!("{set}-{index}")).await.unwrap().is_some());
    }
    hits
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_hear_the_data_nodes_hands_over_and_loses_no_value() {
    let mut relays = Relays::reserve(5).await;
    let cluster = TestCluster::start_prepared(
        |spec| (spec.plaintext, spec.heartbeat_ms, spec.node_silence_ms) = (true, 200, SILENCE_MS),
        |cluster| relays.start(cluster),
    )
    .await;
    let (_client, values) = fill(&cluster).await;
    let deaf = cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();
    let transfer = ["leader", "transfer", "--group", "1", "--to", &deaf.node().0.to_string()];
    soon("one node leads both groups", async || cluster.raft_admin(&transfer).await.succeeded().then_some(())).await;

    // Only the data nodes use the relays.
    relays.cut(&cluster.address(deaf));
    put(&values, "during").await;
    soon("the deaf node's timeout has passed, and others lead", async || {
        let status = cluster.status(deaf).await.ok()?;
        let is_led_by_peer = |group: u32| ![0, status.node].contains(&status.groups[group as usize].leader);
        let has_timed_out = status.data_nodes.iter().all(|node| node.silent_ms > SILENCE_MS + 1_000);
        (has_timed_out && is_led_by_peer(DIRECTORY) && is_led_by_peer(SHARD)).then_some(())
    })
    .await;
    let named = format!("{} at {} cannot hear 2 data nodes (101, 102)", deaf.node(), cluster.address(deaf));
    soon("health names it", async || cluster.raft_admin(&["health"]).await.stdout.contains(&named).then_some(())).await;
    assert_eq!([hits(&values.fresh(), "before").await, hits(&values.fresh(), "during").await], [VALUES; 2]);
}

#[tokio::test]
async fn a_data_node_that_stops_in_order_is_dead_at_once_and_can_return() {
    // The liveness timeout is far longer than any wait of this test.
    let mut cluster = TestCluster::start_with(|spec| small(spec, 2, 64 << 20)).await;
    let (_client, values) = fill(&cluster).await;
    assert_eq!(hits(&values, "before").await, VALUES);
    let holder = cluster.raw().await.copies(values.info().id, "before-19").await[0].region.node.0;
    cluster.kill(Member::Data(holder), Signal::TERM).await.unwrap();
    let named = format!("data node {holder} at {} was stopped", cluster.address(Member::Data(holder)));
    soon("health names it", async || cluster.raft_admin(&["health"]).await.stdout.contains(&named).then_some(())).await;
    let began = tokio::time::Instant::now();
    assert!(hits(&values, "before").await < VALUES, "its values are misses, also through cached descriptors");
    let reading = began.elapsed();
    put(&values, "after").await;
    eprintln!("after the stop, the gets took {reading:?}, and with the puts {:?}", began.elapsed());

    cluster.start(TIMEOUT).await.unwrap();
    let status = cluster.status(Member::Meta(1)).await.unwrap();
    assert!(status.data_nodes.iter().all(|node| node.alive && !node.stopped), "{:?}", status.data_nodes);
    assert_eq!(hits(&values, "after").await, VALUES);
}
