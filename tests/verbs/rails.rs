//! A data node and a client with two cards each, joined by links that can fail. Needs `tools/dev/softroce-vm --rails 2`.

use crate::{
    fences::{granted_again, slot},
    support::{MIB, NODE, endpoints, options, pattern, pinned_mib, shell},
};
use quarry_client::{Client, ClientBuilder, Cluster, Key, Namespace, PutItem};
use quarry_fabric::{FabricAddress, OperationError};
use quarry_proto::v1::{self, fabric_client::FabricClient};
use quarry_tests::{
    TestCluster, calls,
    cluster::{create_namespace, small},
    raw::RawWriter,
    soon,
    wait::TIMEOUT,
};
use std::{fs, net::Ipv4Addr, time::Duration};
use tokio::time::{Instant, sleep};

const IGNORED_BYTES: u64 = MIB as u64 / 2;

async fn cluster(region_bytes: u64) -> TestCluster {
    let rails = [("fabric.rails", r#"["verbs:node0", "verbs:198.51.100.17", "tcp:127.0.0.2"]"#)];
    TestCluster::start_configured(&rails, |spec| small(spec, 1, region_bytes)).await
}

fn builder(cluster: &TestCluster) -> ClientBuilder {
    Client::builder(Cluster::from_file(cluster.cluster_file()).unwrap()).options(options())
}

/// A writer on the client's card of `rail`.
async fn raw(cluster: &TestCluster, rail: u8) -> RawWriter {
    cluster.raw().await.with_endpoints(&endpoints(Ipv4Addr::new(198, 51, 100, 16 * rail + 2).into()))
}

async fn set_link(rail: u8, state: &str) {
    let output = shell("".as_ref(), &format!("/vm/set-rail {rail} {state}")).await;
    assert!(output.succeeded(), "{output:?}");
}

/// The bytes that each link has carried towards the node, and from it.
fn traffic() -> [u64; 4] {
    let read = |file| fs::read_to_string(format!("/sys/class/net/{file}_bytes")).unwrap().trim().parse().unwrap();
    ["node0/statistics/rx", "node0/statistics/tx", "node1/statistics/rx", "node1/statistics/tx"].map(read)
}

/// Puts and gets 4 MiB. Returns which of the counters of [`traffic`] saw a part of them.
async fn round_trip(namespace: &Namespace, seed: u8) -> [bool; 4] {
    let before = traffic();
    let keys = Vec::from_iter((0..8).map(|number| Key::new(format!("key-{number}")).unwrap()));
    let value = pattern(seed, MIB / 2);
    for result in
        namespace.put_many(keys.iter().map(|key| PutItem::replace(key.clone(), value.clone())).collect()).await
    {
        result.unwrap();
    }
    for got in namespace.get_many(&keys).await {
        assert!(got.unwrap().unwrap().bytes == value);
    }
    let after = traffic();
    [0, 1, 2, 3].map(|counter| after[counter] - before[counter] > IGNORED_BYTES)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn transfers_use_both_cards_and_no_call_fails_when_one_loses_its_link() {
    let cluster = cluster(64 << 20).await;
    let client = builder(&cluster).rails(["client0", "client1"]).connect().await.unwrap();
    let namespace = create_namespace(&client, 1, None).await;
    let (before, pool) = (pinned_mib(std::process::id()), client.buffers(16 * MIB).unwrap());
    pool.pin().await.unwrap();
    assert!(pinned_mib(std::process::id()) >= before + 32, "each card pins the pool before any transfer");
    let uses = async |expected| (round_trip(&namespace, 1).await == expected).then_some(());
    soon("both links carry puts and gets", async || uses([true; 4]).await).await;

    // The link that the region record names goes down while a call is moving bytes.
    let fail = async {
        let before = traffic()[0];
        let deadline = Instant::now() + TIMEOUT;
        // `soon` polls too seldom to cut the link within a transfer.
        while traffic()[0] < before + IGNORED_BYTES / 4 {
            assert!(Instant::now() < deadline, "the first rail carries nothing");
            sleep(Duration::from_millis(1)).await;
        }
        set_link(0, "down").await;
    };
    let load = async {
        for seed in 2..5 {
            round_trip(&namespace, seed).await;
        }
    };
    tokio::join!(fail, load);
    assert_eq!(round_trip(&namespace, 5).await, [false, false, true, true]);
    let names_it = async || cluster.raft_admin(&["health"]).await.stdout.contains("rail 0 of data node 101 (node0");
    soon("health names the rail", async || names_it().await.then_some(())).await;
    set_link(0, "up").await;
    soon("both links are used again", async || uses([true; 4]).await).await;

    // The counters would also show what this client's connections still send.
    client.close().await.unwrap();
    let without_card = builder(&cluster).rails(["tcp:lo"]).connect().await.unwrap();
    let over_tcp = without_card.namespace(&namespace.info().name).await.unwrap();
    assert_eq!(round_trip(&over_tcp, 6).await, [false; 4]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_fence_and_a_rotation_reach_every_rail() {
    let cluster = cluster(16 << 20).await;
    let namespace = create_namespace(&cluster.client().await, 1, None).await.info().id;
    let (new, old) = (raw(&cluster, 0).await, raw(&cluster, 1).await);
    let first = old.grant(&slot(namespace)).await.unwrap();
    let (armed, base) = (old.arm_on(NODE, &first, vec![1]).await.unwrap(), first.grant.holders[0].base.0);
    old.write(&armed, 0, &[1; 64]).await.unwrap();
    old.seal(&first, 0).await.unwrap();
    let second = granted_again(&new, namespace, base).await;
    let reader_on_rail_1 = async || {
        let mut fabric = FabricClient::new(calls::connect(old.address(NODE)).await.unwrap());
        calls::reply(fabric.describe_fabric(v1::DescribeFabricRequest::default())).await.unwrap().rails[1].readers.pop()
    };
    let read = async |it: &v1::RailReader| {
        old.read_from(&FabricAddress::from_bytes(&it.address).unwrap(), it.read_key, it.base + base, 4096).await
    };

    set_link(1, "down").await;
    let regrant = async {
        new.write(&new.arm(NODE, &second).await.unwrap(), 0, &[3; 4096]).await.unwrap();
        set_link(1, "up").await;
    };
    let (late, ()) = tokio::join!(old.write(&armed, 0, &[2; 4096]), regrant);
    assert!(late.is_err(), "the stalled write was accepted");
    let reader = soon("rail 1 has a reader", reader_on_rail_1).await;
    assert!(soon("rail 1 works", async || read(&reader).await.ok()).await == [3; 4096], "late bytes landed");

    cluster.raft_admin(&["region", "rotate", "101", "--why", "test"]).await.expect_success();
    let refused = read(&reader).await;
    assert!(matches!(refused, Err(OperationError::Failed { .. } | OperationError::NotStarted)), "{refused:?}");
    let next = soon("rail 1 has a new reader", reader_on_rail_1).await;
    assert!(next.epoch > reader.epoch);
    soon("the new key works", async || read(&next).await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn qualify_passes_between_two_cards() {
    let script = "cd /tmp; quarry qualify --provider verbs --listen 198.51.100.17:7000 2>waiting &
        until grep -q waiting waiting; do kill -0 $!; sleep 0.1; done
        quarry qualify --provider verbs --bind 198.51.100.18 --duration 1ms 198.51.100.17:7000; wait $!";
    let output = shell("".as_ref(), script).await;
    assert!(output.succeeded() && output.stdout.contains("ok    fence"), "{output:?}");
    assert!(
        output.stdout.contains("port 1: active") && output.stdout.contains("RoCE on client1, MTU 9000"),
        "{output:?}"
    );
}
