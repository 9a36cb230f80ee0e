//! Large batches are read through several endpoints of a region.

use quarry_client::{Client, Cluster, Key, LocalPath, PutItem};
use quarry_fabric::Provider;
use quarry_tests::{TestCluster, cluster::create_namespace, seed::pattern, soon};
use std::fs;

fn pollers() -> usize {
    let names = fs::read_dir("/proc/self/task").unwrap().flatten().map(|task| fs::read(task.path().join("comm")));
    names.flatten().filter(|name| name == b"fabric-poller\n").count()
}

#[tokio::test]
async fn large_batches_use_every_stripe_and_survive_rotations() {
    let cluster = TestCluster::start_small(1, 128 << 20).await;
    let builder = Client::builder(Cluster::from_file(cluster.cluster_file()).unwrap()).local_path(LocalPath::Off);
    let (client, stripes) = (builder.connect().await.unwrap(), Provider::detect().unwrap().stripes());
    let blocks = create_namespace(&client, 1, None).await;
    let keys: Vec<Key> = (0..24).map(|number| Key::new(format!("key-{number}")).unwrap()).collect();
    let contents: Vec<Vec<u8>> = (0..24).map(|number| pattern(number, 512 << 10)).collect();
    let items = keys.iter().zip(&contents).map(|(key, bytes)| PutItem::create(key.clone(), bytes.clone()));
    assert!(blocks.put_many(items.collect()).await.iter().all(Result::is_ok));
    let read = async |count: usize| {
        for (got, expected) in blocks.get_many(&keys[..count]).await.into_iter().zip(&contents) {
            assert!(got.unwrap().unwrap().bytes == *expected);
        }
        client.stats().control_calls.get("OpenStripes").copied().unwrap_or(0)
    };
    assert_eq!(read(4).await, 0, "a small batch needs no stripes");
    for epoch in 1..=4 {
        let is_striped = |lookups| stripes == 1 || lookups >= epoch && pollers() == stripes;
        soon("the stripes are in use", async || is_striped(read(keys.len()).await).then_some(())).await;
        assert!(read(keys.len()).await <= epoch, "one lookup per epoch");
        cluster.raft_admin(&["region", "rotate", "101", "--why", "test"]).await.expect_success();
    }
    client.close().await.unwrap();
}
