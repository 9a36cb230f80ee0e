//! Faults of a host are reported at once and by name: its limit of locked memory, and settings that differ.

use crate::support::{
    AT_ONCE, CLIENT_IP, LONG_TIMEOUT, NODE, NODE_IPS, cluster, endpoints, options, pinned_mib, shell, with_lock_limit,
};
use futures::future::join_all;
use quarry_client::{FabricError, GetError, PutError};
use quarry_fabric::{Access, ClientEndpoint, Endpoint, LocalBuffer, Memory};
use quarry_local::LocalCluster;
use quarry_tests::{
    LocalSpec, Member,
    cluster::{create_namespace, spec},
    wait::TIMEOUT,
};
use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, sync::Arc};
use tokio::time::Instant;

const BUFFER_SIZE: &str = "FI_OFI_RXM_BUFFER_SIZE";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_client_that_cannot_lock_its_memory_names_the_limit_and_no_node() {
    let cluster = cluster(1, |_| {}).await;
    let namespace = create_namespace(&cluster.client_with(options()).await, 1, None).await;
    namespace.put("stored", "value").await.unwrap();
    // The limits stop the endpoint, the window of 128 MiB, and the buffers of the first operation.
    for (mib, command) in [(8, "put key /etc/passwd"), (64, "get stored"), (130, "put key /etc/passwd")] {
        let (name, began) = (&namespace.info().name, Instant::now());
        let script = format!("{} quarry {command} --namespace {name} --timeout {LONG_TIMEOUT}", with_lock_limit(mib));
        let error = shell(&cluster.cluster_file(), &script).await.expect_failure();
        assert!(error.contains("ulimit -l") && !error.contains("holder"), "{mib} MiB: {error}");
        assert!(began.elapsed() < AT_ONCE, "{mib} MiB");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn a_data_node_checks_its_lock_limit_and_address_at_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let unstarted = LocalSpec { region_bytes: vec![256 << 20], provider: Some("verbs".to_owned()), ..spec() };
    let unstarted = LocalCluster::create(&folder.path().join("cluster"), unstarted).unwrap();
    let start =
        format!("quarry datanode --config {}/config.toml", unstarted.member_dir(Member::Data(NODE.0)).display());
    let limited = format!("{} {start} --set fabric.bind={}", with_lock_limit(264), NODE_IPS[0]);
    for (script, cause) in [(limited, "ulimit -l"), (start, "no RDMA NIC of this host has the address 127.0.0.1")] {
        let error = shell(&unstarted.cluster_file(), &script).await.expect_failure();
        assert!(error.contains(cause), "{error}");
    }

    // This limit holds the region, its reader and one lane. Two writers then share that lane.
    let wrapper = folder.path().join("quarry");
    fs::write(&wrapper, format!("#!/bin/sh\nexec {} '{}' \"$@\"\n", with_lock_limit(110), spec().binary.display()))
        .unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let cluster = cluster(1, |spec| spec.binary = wrapper).await;
    let (first, second) = (cluster.client_with(options()).await, cluster.client_with(options()).await);
    let (first, second) = (create_namespace(&first, 1, None).await, create_namespace(&second, 1, None).await);
    tokio::try_join!(first.put("key", "value"), second.put("key", "value")).unwrap();
    let log = fs::read_to_string(cluster.log_file(Member::Data(NODE.0))).unwrap();
    assert!(log.contains("the limit of locked memory restricts") && !log.contains("cannot be opened"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn small_buffers_are_an_option_and_a_client_without_them_is_told() {
    let cluster = cluster(1, |spec| spec.environment.push((BUFFER_SIZE.to_owned(), "256".to_owned()))).await;
    assert!(pinned_mib(cluster.pid(Member::Data(NODE.0)).unwrap()) <= 64 + 1);
    let client = cluster.client_with(options()).await;
    let namespace = create_namespace(&client, 1, None).await;
    let script = format!("echo value | {BUFFER_SIZE}=256 quarry put stored --namespace {}", namespace.info().name);
    shell(&cluster.cluster_file(), &script).await.expect_success();

    let differs = FabricError::SettingDiffers { variable: BUFFER_SIZE, ours: "16384".into(), theirs: "256".into() };
    let put = namespace.put("key", "value").await;
    assert!(matches!(&put, Err(PutError::Fabric(error)) if *error == differs), "{put:?}");
    let got = namespace.get("stored").await;
    assert!(matches!(&got, Err(GetError::Fabric(error)) if *error == differs), "{got:?}");
}

/// `FI_UNIVERSE_SIZE` is 64. The test runs itself again with small buffers, because libfabric reads their size once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an RDMA card: run tools/test-verbs"]
async fn an_endpoint_serves_more_peers_than_the_universe_size() {
    if std::env::var_os(BUFFER_SIZE).is_none() {
        let (suite, test) = (std::env::current_exe().unwrap(), "an_endpoint_serves_more_peers_than_the_universe_size");
        let output = shell(Path::new(""), &format!("{BUFFER_SIZE}=256 '{}' --ignored {test}", suite.display())).await;
        return assert!(output.stdout.contains("ok. 1 passed"), "{output:?}");
    }
    let (target, theirs) = (Endpoint::open(endpoints(NODE_IPS[0])).unwrap(), Memory::allocate(100).unwrap());
    let bytes: Vec<u8> = (1..=100).collect();
    theirs.copy_in(0, &bytes).unwrap();
    let readable = target.register(&theirs, 0..100, Access::RemoteRead, None).unwrap();
    let (config, domains, ours) = (endpoints(CLIENT_IP), Arc::default(), Memory::allocate(100).unwrap());
    let clients: Vec<_> = (0..100).map(|_| ClientEndpoint::new(config.clone()).sharing(&domains)).collect();
    let (address, deadline) = (target.address(), Instant::now() + TIMEOUT);
    let reads = clients.iter().enumerate().map(|(at, client)| {
        client.read(&address, LocalBuffer::new(&ours, at..at + 1), readable.remote_span(at..at + 1).unwrap(), deadline)
    });
    join_all(reads).await.into_iter().for_each(Result::unwrap);
    assert_eq!(ours.copy_to_vec(0, 100).unwrap(), bytes);
}
