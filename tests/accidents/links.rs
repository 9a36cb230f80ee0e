//! Links that are too slow for a budget, a lease or a timeout.

use bytes::Bytes;
use futures::future::join_all;
use quarry_client::{
    Client, Cluster, GetError, Key, LocalPath, NamespaceSpec, Options, PutError, PutItem,
    blocks::{BlockClient, BlockKey, BlockOptions},
    weights::{Layout, Rewind, Slice, Tensor},
};
use quarry_tests::{
    TestCluster,
    cluster::{create_namespace, small},
    limited,
    network::{is_inside, network},
    seed::pattern,
};
use std::time::Duration;

/// Limits the loopback interface, which all processes share, to 4.8 MiB/s.
fn slow_down() {
    network("ip link set lo mtu 1500");
    network("tc qdisc add dev lo root tbf rate 40mbit burst 128kb latency 50ms");
}

/// The bytes that have crossed it, including headers and acknowledgements.
fn sent_bytes() -> usize {
    let devices = std::fs::read_to_string("/proc/net/dev").unwrap();
    let counters = devices.lines().find_map(|line| line.trim().strip_prefix("lo:")).unwrap();
    counters.split_whitespace().next().unwrap().parse().unwrap()
}

/// A client whose leases and timeout are far shorter than its transfers.
async fn hasty(cluster: Cluster) -> Client {
    let options = Options { timeout: Duration::from_secs(3), lease: Duration::from_millis(500), ..Options::default() };
    Client::builder(cluster).options(options).local_path(LocalPath::Off).connect().await.unwrap()
}

#[tokio::test]
async fn the_store_that_finds_a_link_congested_still_stores_its_blocks() {
    if !is_inside().await {
        return;
    }
    let cluster = TestCluster::start_with(|spec| small(spec, 1, 256 << 20)).await;
    let name = create_namespace(&cluster.client().await, 1, None).await.info().name.clone();
    let mut options = BlockOptions::new(&name);
    options.budget = Duration::from_secs(2);
    let engine = BlockClient::connect(limited::cluster_for(&cluster, &[&name]), options).await.unwrap();

    // The link needs 2.5 s for these 12 MiB, which are one slice.
    slow_down();
    let block = Bytes::from(vec![7; 256 << 10]);
    let blocks = (0..48_u8).map(|number| (BlockKey::new([number]), vec![block.clone()])).collect();
    let stored = engine.store(blocks, None).await;
    assert!(stored.ok.iter().all(|ok| *ok), "{:?}", stored.error);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weights_outlast_leases_and_timeouts_and_send_each_byte_about_once() {
    const BYTES: usize = 4 << 20;
    const READERS: usize = 6;
    if !is_inside().await {
        return;
    }
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 2, 256 << 20);
        spec.plaintext = false;
    })
    .await;
    let spec = NamespaceSpec { copies: 2, quota_bytes: Some(1 << 30), ..NamespaceSpec::cache("models") };
    let unlimited = || Cluster::from_file(cluster.cluster_file()).unwrap();
    hasty(unlimited()).await.create_memory_namespace(spec).await.unwrap();
    let open = async |number: usize| {
        let cluster = if number.is_multiple_of(2) { unlimited() } else { limited::limited_to(&cluster, &["models"]) };
        hasty(cluster).await.weights("models", "policy").await.unwrap()
    };
    let handles = join_all((0..READERS).map(open)).await;
    let sources = [(Slice::whole(Tensor::new("w", "U8", [BYTES])), pattern(1, BYTES))];
    let layout = Layout::plan(&[vec![sources[0].0.clone()]]).unwrap();

    slow_down();
    let before = sent_bytes();
    let attempt = handles[0].begin(1, Rewind::Refuse).await.unwrap();
    handles[0].write(attempt, &layout, 0, &sources).await.unwrap();
    let version = handles[0].commit(attempt, &layout).await.unwrap().id;
    join_all(handles.iter().map(async |weights| {
        let mut targets = [(sources[0].0.clone(), vec![0; BYTES])];
        weights.open(version).await.unwrap().read_into(&mut targets).await.unwrap();
        assert!(targets[0].1 == sources[0].1);
    }))
    .await;
    // Headers and acknowledgements take about a tenth.
    let (sent, payload) = (sent_bytes() - before, (2 + READERS) * BYTES);
    assert!(sent < payload * 5 / 4, "{sent} bytes were sent for {payload}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_that_outlasts_its_timeout_keeps_what_has_arrived_and_blames_no_node() {
    if !is_inside().await {
        return;
    }
    let cluster = TestCluster::start_small(1, 256 << 20).await;
    let fast = create_namespace(&cluster.client().await, 1, None).await;
    let values =
        hasty(limited::cluster_for(&cluster, &[&fast.info().name])).await.namespace(&fast.info().name).await.unwrap();
    // The link needs 7 s for these 32 MiB.
    let (keys, value) =
        (Vec::from_iter((0..32_u8).map(|it| Key::new([it]).unwrap())), Bytes::from(pattern(1, 1 << 20)));
    let items = || Vec::from_iter(keys.iter().map(|key| PutItem::replace(key.clone(), value.clone())));
    assert!(fast.put_many(items()).await.iter().all(Result::is_ok));

    slow_down();
    let (read, late): (Vec<_>, Vec<_>) = values.get_many(&keys).await.into_iter().partition(Result::is_ok);
    assert!(!read.is_empty() && read.into_iter().all(|it| it.unwrap().unwrap().bytes == value));
    assert!(!late.is_empty() && late.iter().all(|it| matches!(it, Err(GetError::Deadline { .. }))), "{late:?}");

    let (stored, late): (Vec<_>, Vec<_>) = values.put_many(items()).await.into_iter().partition(Result::is_ok);
    let is_timeout = |it: &Result<_, _>| matches!(it, Err(PutError::Deadline { .. } | PutError::Indeterminate { .. }));
    assert!(!stored.is_empty() && !late.is_empty() && late.iter().all(is_timeout), "{late:?}");
}
