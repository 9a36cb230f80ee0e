//! Nodes with host names, while name servers fail.

use quarry_client::{Client, Cluster, Namespace, Options};
use quarry_local::LocalCluster;
use quarry_tests::{
    Member, TestCluster,
    cluster::{create_namespace, fresh_name, small},
    network::{drop_packets, is_inside, network},
    tools::run,
    wait::TIMEOUT,
};
use std::{fs, time::Duration};
use tokio::net::UdpSocket;

const SERVERS: [&str; 2] = ["127.0.0.53", "127.0.0.54"];
const META: Member = Member::Meta(1);

/// Answers that every name is 127.0.0.1, and has no other record.
async fn serve_names(socket: UdpSocket) {
    let mut query = [0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut query).await.unwrap();
        let mut reply = query[..length].to_vec();
        reply[2..4].copy_from_slice(&[0x81, 0x80]);
        if reply.ends_with(&[0, 1, 0, 1]) {
            reply[7] = 1;
            // The name of the question, type A, class IN, a lifetime of zero, and four bytes.
            reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1]);
        }
        socket.send_to(&reply, client).await.unwrap();
    }
}

fn named(cluster: &LocalCluster, member: Member) -> String {
    cluster.address(member).replace("127.0.0.1", &format!("{member}.example"))
}

async fn round_trip(values: &Namespace) {
    let key = fresh_name("key");
    values.put(&key, "value").await.unwrap();
    assert_eq!(values.get(&key).await.unwrap().unwrap().bytes, "value");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_name_server_only_delays_and_a_known_address_outlasts_all() {
    if !is_inside().await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let servers = SERVERS.map(|ip| format!("nameserver {ip}\n")).concat();
    for (name, text) in [("resolv.conf", servers.as_str()), ("nsswitch.conf", "hosts: files dns\n")] {
        fs::write(folder.path().join(name), text).unwrap();
        network(&format!("mount --bind {} /etc/{name}", folder.path().join(name).display()));
    }
    for ip in SERVERS {
        tokio::spawn(serve_names(UdpSocket::bind((ip, 53)).await.unwrap()));
    }
    let advertise = |cluster: &LocalCluster| {
        for node in cluster.data_nodes() {
            cluster.configure(node, "node.advertise", &named(cluster, node)).unwrap();
        }
    };
    let mut cluster = TestCluster::start_prepared(|spec| small(spec, 2, 16 << 20), advertise).await;
    let file = cluster.cluster_file().with_file_name("named.toml");
    let text = fs::read_to_string(cluster.cluster_file()).unwrap();
    fs::write(&file, text.replace(&cluster.address(META), &named(&cluster, META))).unwrap();
    let connect =
        |timeout| Client::connect(Cluster::from_file(&file).unwrap(), Options { timeout, ..Options::default() });

    // Each lookup now takes 5 s, which is longer than an attempt and than the timeout of raft-admin.
    drop_packets(&format!("ip daddr {}", SERVERS[0]));
    let health = ["health", "-o", "json", "--cluster", file.to_str().unwrap()];
    let doctor = ["doctor", "--cluster", file.to_str().unwrap()];
    let (client, health, doctor) = tokio::join!(connect(TIMEOUT), run("raft-admin", &health), run("quarry", &doctor));
    assert!(doctor.stdout.contains("16 KiB from 2 of 2 live data nodes"), "{}", doctor.stdout);
    let (client, health) = (client.unwrap(), health.json());
    let [problem] = &health["problems"].as_array().unwrap()[..] else { panic!("{health}") };
    assert!(problem.as_str().unwrap().starts_with("with 1 voter"), "{health}");
    assert_eq!(health["unchecked"].as_array().unwrap().len(), 0, "{health}");
    let values = create_namespace(&client, 2, Some(2)).await;
    // The command looks up a meta node and then the data nodes, with its default timeout.
    let file_name = file.to_str().unwrap();
    let put = ["put", "--cluster", file_name, "-n", &values.info().name, "file", file_name];
    let ((), put) = tokio::join!(round_trip(&values), run("quarry", &put));
    assert!(put.succeeded(), "{}", put.stderr);

    drop_packets(&format!("ip daddr {}", SERVERS[1]));
    // The client must dial this node again.
    let node = cluster.data_nodes()[0];
    cluster.restart(node).unwrap();
    quarry_tests::soon("the restarted node is written", async || {
        let values = create_namespace(&client, 1, None).await;
        values.put("key", "value").await.unwrap();
        (values.stat("key").await.unwrap()?.copies[0].node == node.node()).then_some(())
    })
    .await;
    let unknown = Client::connect(Cluster::from_file(cluster.cluster_file()).unwrap(), Options::default());
    let values = unknown.await.unwrap().namespace(&values.info().name).await.unwrap();
    let error = values.put("unknown holders", "value").await.unwrap_err().to_string();
    assert!(error.contains("DNS does not resolve data-10"), "{error}");
    let error = connect(Duration::from_secs(1)).await.unwrap_err().to_string();
    assert!(error.contains("DNS does not resolve meta-1.example"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_advertised_name_that_does_not_resolve_degrades_the_cluster() {
    if !is_inside().await {
        return;
    }
    let mut cluster = TestCluster::start().await;
    let node = Member::Data(101);
    cluster.configure(node, "node.advertise", "data.invalid:7500").unwrap();
    cluster.restart(node).unwrap();
    let health = quarry_tests::soon("health names the setting", async || {
        let output = cluster.raft_admin(&["health"]).await;
        output.stdout.contains("node.advertise").then_some(output)
    })
    .await;
    let problem = "data node 101 cannot be called: DNS does not resolve data.invalid";
    assert!(health.code == Some(1) && health.stdout.contains(problem), "{health:?}");
}
