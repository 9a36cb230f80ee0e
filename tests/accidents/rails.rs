//! A data node with three rails, one of which is half broken, or loses its address.
//!
//! Node and clients share the addresses, so all packets pass loopback. Those towards the node have its ports.

use crate::health_says;
use quarry_client::{Client, Cluster, Key, Namespace, Options, PutItem};
use quarry_fabric::FabricAddress;
use quarry_proto::v1;
use quarry_tests::{
    Member, Signal, TestCluster, calls,
    cluster::{create_namespace, small},
    network::{drop_packets, is_inside, network, unblock},
    seed::pattern,
    soon,
    tools::run,
    wait::TIMEOUT,
};
use quarry_wire::ids::{RegionId, RegionIndex};
use std::{net::IpAddr, time::Duration};

const NODE: Member = Member::Data(101);
const PORTS: &str = "7600-7999";

fn ip(rail: u8) -> IpAddr {
    IpAddr::from([10, 10, rail, 1])
}

async fn cluster(prefix_bits: u8) -> (TestCluster, String) {
    network("ip link set lo mtu 9000");
    for rail in 0..3 {
        network(&format!("ip link add rail{rail} up type veth peer name far{rail}"));
        network(&format!("ip link set far{rail} up"));
        network(&format!("ip address add {}/{prefix_bits} dev rail{rail}", ip(rail)));
    }
    let settings = [("fabric.rails", r#"["rail0", "rail1", "rail2"]"#), ("fabric.ports", PORTS)];
    let cluster = TestCluster::start_configured(&settings, |spec| small(spec, 1, 1 << 30)).await;
    let name = create_namespace(&cluster.client().await, 1, None).await.info().name.clone();
    (cluster, name)
}

/// Puts and gets 6 MiB, which is enough for all rails.
async fn round_trip(values: &Namespace) {
    let keys = Vec::from_iter((0..6).map(|number| Key::new(format!("key-{number}")).unwrap()));
    let value = pattern(quarry_tests::seed::random(), 1 << 20);
    for result in values.put_many(keys.iter().map(|key| PutItem::replace(key.clone(), value.clone())).collect()).await {
        result.unwrap();
    }
    for got in values.get_many(&keys).await {
        assert!(got.unwrap().unwrap().bytes == value);
    }
}

async fn status(cluster: &TestCluster) -> v1::NodeStatusReply {
    calls::node_status(&cluster.address(NODE)).await.unwrap()
}

async fn reported_rails(cluster: &TestCluster) -> Vec<bool> {
    status(cluster).await.rails.iter().map(|rail| rail.fails_clients).collect()
}

/// What `quarry doctor` finds of the rails.
async fn doctor(cluster: &TestCluster) -> String {
    let (file, folder) = (cluster.cluster_file(), cluster.dir().to_str().unwrap());
    let command = ["doctor", "--timeout", "2s", "--cluster", file.to_str().unwrap(), "--data-dir", folder];
    run("quarry", &command).await.stdout.lines().filter(|line| line.contains("fabric rails")).collect()
}

/// Breaks rail 1 with `fault`. No call may fail, and the client and the doctor must blame that rail for `cause`.
async fn survive(fault: impl FnOnce(), cause: &str, mend: impl FnOnce()) {
    let (cluster, name) = cluster(24).await;
    // A put that waited for the broken rail to time out would not end.
    let options = Options { attempt_timeout: 2 * TIMEOUT, timeout: TIMEOUT, ..Options::default() };
    let client = cluster.client_with(options).await;
    let values = client.namespace(&name).await.unwrap();
    round_trip(&values).await;
    fault();
    soon("the client reports the rail", async || {
        round_trip(&values).await;
        (reported_rails(&cluster).await == [false, true, false]).then_some(())
    })
    .await;
    health_says(&cluster, "rail 1 of data node 101 (rail1").await;
    let finding = format!("rail 1 of data node 101 at {}: {cause}", ip(1));
    soon(&finding, async || doctor(&cluster).await.contains(&finding).then_some(())).await;
    mend();
    soon("the client has taken the rail back", async || (reported_rails(&cluster).await == [false; 3]).then_some(()))
        .await;
    soon("the doctor is content", async || doctor(&cluster).await.contains("through 3 rails").then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rail_that_drops_large_frames_towards_the_node_is_left_out() {
    if is_inside().await {
        let fault = || drop_packets(&format!("ip daddr {} tcp dport {PORTS} meta length gt 1500", ip(1)));
        survive(fault, "a write failed", unblock).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rail_that_drops_large_frames_from_the_node_is_left_out() {
    if is_inside().await {
        let fault = || drop_packets(&format!("ip saddr {} tcp sport {PORTS} meta length gt 1500", ip(1)));
        survive(fault, "a read failed", unblock).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rail_that_crawls_is_left_out() {
    if is_inside().await {
        let fault = || {
            network("tc qdisc add dev lo root handle 1: htb");
            network("tc class add dev lo parent 1: classid 1:1 htb rate 10mbit");
            network(&format!("tc filter add dev lo parent 1: protocol ip u32 match ip dst {} flowid 1:1", ip(1)));
        };
        survive(fault, "it is far slower", || network("tc qdisc del dev lo root")).await;
    }
}

/// Writes and reads as a client that knows only the region's record. Returns the address in that record.
async fn use_without_rails(cluster: &TestCluster, values: &Namespace) -> IpAddr {
    let raw = cluster.raw().await;
    let record = raw.record(RegionId { node: NODE.node(), index: RegionIndex(0) }).await;
    let granted = raw.take(values.info().id, 4096, TIMEOUT).await.unwrap();
    raw.write(&raw.arm(NODE.node(), &granted).await.unwrap(), 0, b"bytes").await.unwrap();
    assert_eq!(raw.read(&record, granted.grant.holders[0].base.0, 5).await.unwrap(), b"bytes");
    FabricAddress::from_bytes(record.address.as_bytes()).unwrap().ip().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rail_without_an_address_costs_only_itself_and_returns_with_any() {
    if !is_inside().await {
        return;
    }
    let (mut cluster, name) = cluster(24).await;
    network("ip address flush dev rail0");
    health_says(&cluster, "rail 0 of data node 101 (rail0").await;
    cluster.raft_admin(&["region", "rotate", "101", "--why", "test"]).await.expect_success();
    let builder = Client::builder(Cluster::from_file(cluster.cluster_file()).unwrap());
    let options = Options { timeout: TIMEOUT, ..Options::default() };
    let client = builder.options(options).rails(["rail0", "rail1", "rail2"]).connect().await.unwrap();
    let values = client.namespace(&name).await.unwrap();
    round_trip(&values).await;
    assert_eq!(use_without_rails(&cluster, &values).await, ip(1));

    let all_work_at = async |cluster: &TestCluster, address: IpAddr| {
        let probes = client.probe_rails(Duration::from_secs(5)).await.unwrap();
        let works = probes.iter().filter(|probe| probe.outcome.is_ok()).count() == 3;
        let is_there = probes.iter().any(|probe| probe.address == address.to_string());
        (works && is_there && status(cluster).await.missing_rails.is_empty()).then_some(())
    };
    network(&format!("ip address add {}/24 dev rail0", ip(7)));
    soon("the rail is back with another address", async || all_work_at(&cluster, ip(7)).await).await;
    round_trip(&values).await;

    network("ip address flush dev rail0");
    cluster.kill(NODE, Signal::TERM).await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    health_says(&cluster, "the rail rail0 of data node 101 has no address").await;
    round_trip(&values).await;
    assert_eq!(use_without_rails(&cluster, &values).await, ip(1));
    network(&format!("ip address add {}/24 dev rail0", ip(0)));
    soon("the node has taken the rail", async || all_work_at(&cluster, ip(0)).await).await;
    round_trip(&values).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_lacks_the_first_rail_does_not_report_it() {
    if !is_inside().await {
        return;
    }
    let (cluster, name) = cluster(24).await;
    round_trip(&cluster.patient_client().await.namespace(&name).await.unwrap()).await;
    drop_packets(&format!("ip daddr {} ip saddr {}", ip(0), ip(1)));
    let options = Options { fabric_bind: Some(ip(1)), timeout: TIMEOUT, ..Options::default() };
    let client = cluster.client_with(options).await;
    let values = client.namespace(&name).await.unwrap();
    // This read starts on rail 0, and ends only once the client has judged it.
    values.get("key-0").await.unwrap().unwrap();
    // Each lookup of the rails carries the client's report.
    client.probe_rails(Duration::from_secs(1)).await.unwrap();
    assert_eq!(reported_rails(&cluster).await, [false; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_rails_in_one_subnet_get_a_warning_until_each_has_its_route() {
    if !is_inside().await {
        return;
    }
    let (cluster, _) = cluster(16).await;
    health_says(&cluster, "the TCP rail rail1 (10.10.1.1) sends through rail0").await;
    assert!(std::fs::read_to_string(cluster.log_file(NODE)).unwrap().contains("ip rule add from 10.10.1.1"));
    soon("the doctor warns", async || doctor(&cluster).await.contains("on this host, the TCP rail").then_some(()))
        .await;
    for rail in ["rail1 (", "rail2 ("] {
        let names_it = async || Some(status(&cluster).await.rail_warning).filter(|warning| warning.contains(rail));
        let warning = soon(format!("the warning names {rail}"), names_it).await;
        warning.split('`').nth(1).unwrap().split("; ").for_each(network);
    }
    soon("the warning has ended", async || status(&cluster).await.rail_warning.is_empty().then_some(())).await;
}
