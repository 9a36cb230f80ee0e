//! An engine on a link that is too slow for its budget.

use bytes::Bytes;
use quarry_client::blocks::{BlockClient, BlockKey, BlockOptions};
use quarry_tests::{
    TestCluster,
    cluster::{create_namespace, small},
    limited,
    network::{is_inside, network},
};
use std::time::Duration;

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
    network("ip link set lo mtu 1500");
    network("tc qdisc add dev lo root tbf rate 40mbit burst 128kb latency 50ms");
    let block = Bytes::from(vec![7; 256 << 10]);
    let blocks = (0..48_u8).map(|number| (BlockKey::new([number]), vec![block.clone()])).collect();
    let stored = engine.store(blocks, None).await;
    assert!(stored.ok.iter().all(|ok| *ok), "{:?}", stored.error);
}
