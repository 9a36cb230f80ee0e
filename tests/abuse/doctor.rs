//! `quarry doctor` against data nodes that answer calls but move no data, in a network namespace of its own.

use quarry_local::LocalCluster;
use quarry_tests::{
    Member, TestCluster,
    cluster::small,
    network::{drop_packets, is_inside, network},
    soon, tools,
};
use serde_json::Value;
use std::fs;

/// This node has a routable address, but its fabric stays on 127.0.0.1.
const ROUTABLE: Member = Member::Data(104);

fn configure(cluster: &LocalCluster) {
    for (node, bind) in [(102, "127.0.0.2"), (103, "127.0.0.3")] {
        cluster.configure(Member::Data(node), "fabric.bind", bind).unwrap();
    }
    for (key, ip) in [("node.listen", "0.0.0.0"), ("node.advertise", "192.0.2.4")] {
        cluster.configure(ROUTABLE, key, &cluster.address(ROUTABLE).replace("127.0.0.1", ip)).unwrap();
    }
    cluster.configure(ROUTABLE, "fabric.ports", "7600-7999").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_names_each_node_that_moves_no_data_and_the_likely_cause() {
    if !is_inside().await {
        return;
    }
    network("ip address add 192.0.2.4/32 dev lo");
    let cluster = TestCluster::start_prepared(|spec| small(spec, 4, 16 << 20), configure).await;
    let advice = "set fabric.bind to an address that they reach, such as 192.0.2.4";
    for node in cluster.data_nodes() {
        assert_eq!(fs::read_to_string(cluster.log_file(node)).unwrap().contains(advice), node == ROUTABLE, "{node:?}");
    }
    let warnings = cluster.raft_admin(&["health"]).await.json()["warnings"].to_string();
    assert!(warnings.matches(advice).count() == 1 && warnings.contains("data node 104"), "{warnings}");

    drop_packets("ip daddr 127.0.0.2");
    drop_packets("ip saddr 127.0.0.3 meta length gt 1500");
    // To another host, the loopback ports of node 104 are closed.
    drop_packets("tcp dport 7600-7999");
    let file = cluster.cluster_file();
    let (file, folder) = (file.to_str().unwrap(), file.parent().unwrap().to_str().unwrap());
    let command = ["doctor", "-o", "json", "--timeout", "2s", "--cluster", file, "--data-dir", folder];
    let expected = [
        ("ok", "from 1 of 4 live data nodes", ""),
        ("fail", "data node 102", "a firewall probably drops"),
        ("fail", "data node 103", "the same MTU"),
        ("fail", "data node 104", advice),
    ];
    // On a busy machine, a healthy node can miss the short timeout.
    soon("doctor tells the four nodes apart", async || {
        let output = tools::run("quarry", &command).await;
        let report = output.json();
        let of = |check: &str| -> Vec<&Value> {
            report["findings"].as_array().unwrap().iter().filter(|it| it["check"] == check).collect()
        };
        let reads = of("fabric read");
        eprintln!("{reads:#?}");
        let is_expected = |(it, (state, found, remedy)): (&&Value, (&str, &str, &str))| {
            it["state"] == state && it["found"].to_string().contains(found) && it["remedy"].to_string().contains(remedy)
        };
        let is_complete = reads.len() == expected.len() && of("fabric.bind").len() == 1 && output.code == Some(1);
        (is_complete && reads.iter().zip(expected).all(is_expected)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_binds_to_an_address_of_another_host_names_it_and_the_setting() {
    if !is_inside().await {
        return;
    }
    let mut cluster = TestCluster::start_with(|spec| small(spec, 2, 16 << 20)).await;
    for (node, key, address) in [
        (Member::Data(101), "fabric.bind", "192.0.2.9"),
        (Member::Data(102), "node.listen", "192.0.2.9:7500"),
        (Member::Meta(1), "node.listen", "192.0.2.9:7400"),
    ] {
        cluster.configure(node, key, address).unwrap();
        cluster.restart(node).unwrap();
        soon(format!("{node} logs {key} and {address}"), async || {
            let log = fs::read_to_string(cluster.log_file(node)).unwrap();
            let is_error = |line: &str| line.contains("cannot listen") || line.contains("does not have the address");
            log.lines().any(|line| is_error(line) && line.contains(key) && line.contains(address)).then_some(())
        })
        .await;
    }
}
