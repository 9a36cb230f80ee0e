//! Endpoints close while they are busy or have unread events. rxm crashes then, unless it has a shared receive queue.

use crate::support::{CLIENT_IP, NODE, NODE_IPS, cluster, endpoints, options, pattern, pinned_mib, shell};
use futures::future::join_all;
use quarry_client::Options;
use quarry_fabric::{Access, ClientEndpoint, Endpoint, LocalBuffer, Memory};
use quarry_tests::{Member, cluster::create_namespace, rounds::rounds, soon, wait::TIMEOUT};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

const BLOCK: usize = 64 << 10;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn either_side_closes_under_load_and_releases_its_memory() {
    let before = pinned_mib(std::process::id());
    let (ours, theirs) = (Memory::allocate(BLOCK).unwrap(), Memory::allocate(BLOCK).unwrap());
    for round in 0..rounds(4) {
        let target = Endpoint::open(endpoints(NODE_IPS[0])).unwrap();
        let writable = target.register(&theirs, 0..BLOCK, Access::RemoteWrite, None).unwrap();
        let (address, remote) = (target.address(), writable.remote_span(0..BLOCK).unwrap());
        let client = ClientEndpoint::new(endpoints(CLIENT_IP));
        client.keep_registered(&ours);
        let write = |within| client.write(&address, LocalBuffer::new(&ours, 0..BLOCK), remote, Instant::now() + within);
        // In half of the rounds, the close meets a handshake.
        let is_connected = round % 4 < 2;
        if is_connected {
            write(TIMEOUT).await.unwrap();
        }
        let load = join_all((0..8).map(|_| async { while write(Duration::from_millis(300)).await.is_ok() {} }));
        let close = async {
            if is_connected {
                soon("writes are in flight", async || (client.in_flight() > 0).then_some(())).await;
            }
            if round.is_multiple_of(2) { target.close() } else { client.close() }
        };
        tokio::time::timeout(TIMEOUT, async { tokio::join!(load, close) }).await.expect("the close ends the load");
    }
    soon("the memory is unpinned", async || (pinned_mib(std::process::id()) <= before).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn endpoints_of_the_bundled_library_pin_little_and_nothing_while_they_are_idle() {
    let pinned = || pinned_mib(std::process::id());
    let (ours, theirs) = (Memory::allocate(BLOCK).unwrap(), Memory::allocate(BLOCK).unwrap());
    let target = Endpoint::open(endpoints(NODE_IPS[0])).unwrap();
    let writable = target.register(&theirs, 0..BLOCK, Access::RemoteWrite, None).unwrap();
    let (address, remote) = (target.address(), writable.remote_span(0..BLOCK).unwrap());
    let (before, domains) = (pinned(), Arc::default());
    let clients = [(); 4].map(|()| ClientEndpoint::new(endpoints(CLIENT_IP)).sharing(&domains));
    clients.iter().for_each(|client| client.keep_registered(&ours));
    for opened in 1..=2 {
        for client in &clients {
            client.write(&address, LocalBuffer::new(&ours, 0..BLOCK), remote, Instant::now() + TIMEOUT).await.unwrap();
            assert_eq!(client.times_opened(), opened);
        }
        assert!((6..=10).contains(&(pinned() - before)), "four endpoints pin {} MiB", pinned() - before);
        clients.iter().chain(&clients).for_each(ClientEndpoint::close_if_unused);
        assert!(pinned() - before <= 2, "{} MiB are still pinned", pinned() - before);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_data_node_with_a_starved_poller_outlives_its_writers() {
    let mut cluster = cluster(1, |_| {}).await;
    let node = cluster.pid(Member::Data(NODE.0)).unwrap();
    let starve = format!("cd /proc/{node}/task; chrt --idle --pid 0 $(grep -lx fabric-poller */comm | cut -d/ -f1)");
    shell(&cluster.cluster_file(), &starve).await.expect_success();
    let idle = pinned_mib(node);
    let lanes_close = async || soon("the lanes are closed", async || (pinned_mib(node) <= idle).then_some(())).await;
    for _ in 0..rounds(1) {
        let options = Options { idle: Duration::from_millis(100), ..options() };
        let client = cluster.client_with(options).await;
        let namespace = create_namespace(&client, 1, None).await;
        // The second put finds the connection of a closed lane.
        namespace.put("first", pattern(1, BLOCK)).await.unwrap();
        lanes_close().await;
        namespace.put("second", pattern(2, BLOCK)).await.unwrap();
        client.close().await.unwrap();
        lanes_close().await;
    }
    assert_eq!(cluster.kill(Member::Data(NODE.0), quarry_tests::Signal::TERM).await.unwrap().unwrap().code(), Some(0));
}
