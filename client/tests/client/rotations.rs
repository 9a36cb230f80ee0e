//! Reads during read key rotation and after node replacement.

use crate::{
    cluster, content,
    fake_cluster::FakeCluster,
    patiently,
    reads::{READ_METHODS, ReadMethod},
};
use quarry_client::{CallError, Client, GetError, Key, Namespace, NamespaceSpec, Options};
use std::time::Duration;
use tokio::time::Instant;

const BYTES: usize = 3_000;

/// A cluster with four single-copy values.
async fn single_copy_values() -> (FakeCluster, Client, Namespace, Vec<Key>) {
    let fake = FakeCluster::start(1).await;
    let client = fake.connect(Options::default()).await;
    let mut spec = NamespaceSpec::cache("lone");
    spec.copies = 1;
    let blocks = client.create_namespace(spec).await.unwrap().cached();
    let keys: Vec<Key> = (0..4).map(|number| Key::new(format!("key-{number}")).unwrap()).collect();
    for (number, key) in (0..).zip(&keys) {
        blocks.put(key.as_bytes(), content(number, BYTES)).await.unwrap();
    }
    (fake, client, blocks, keys)
}

async fn read_all(method: ReadMethod, client: &Client, blocks: &Namespace, keys: &[Key]) {
    for (number, value) in (0..).zip(method.read(client, blocks, keys).await) {
        let value = value.unwrap_or_else(|error| panic!("{method:?}: {error}"));
        assert!(value.unwrap() == content(number, BYTES), "{method:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_read_method_survives_a_read_key_rotation() {
    let (fake, client, blocks, keys) = single_copy_values().await;
    for method in READ_METHODS {
        // After the rotation the lease is still valid but the record is stale, and the feed number is unchanged.
        read_all(method, &client, &blocks, &keys).await;
        fake.rotate(0);
        read_all(method, &client, &blocks, &keys).await;
    }
    let calls = client.stats().control_calls.get("RegionRecord").copied().unwrap_or(0);
    assert_eq!(calls, READ_METHODS.len() as u64, "each new key is fetched once");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_wait_for_a_rotation_until_their_deadline() {
    let (fake, client, blocks, keys) = single_copy_values().await;
    read_all(ReadMethod::Get, &client, &blocks, &keys).await;
    fake.rotate(0);
    fake.faults().rotating = 8;
    read_all(ReadMethod::GetMany, &client, &blocks, &keys).await;
    assert_eq!(fake.faults().rotating, 0, "the client polled until the rotation ended");

    let short = Options { timeout: Duration::from_millis(600), ..Options::default() };
    let short_client = fake.connect(short).await;
    let theirs = short_client.namespace("lone").await.unwrap().cached();
    patiently(read_all(ReadMethod::Get, &short_client, &theirs, &keys)).await;
    fake.rotate(0);
    fake.faults().rotating = u32::MAX;
    let result = theirs.get(keys[0].as_bytes()).await;
    // The deadline can fall in a call to the data node, in a call to the shard, or between them.
    let ended = |error: &GetError| match error {
        GetError::Unreachable { .. } | GetError::Deadline { .. } => true,
        GetError::Call(error) => matches!(error, CallError::Unreachable { .. } | CallError::Deadline { .. }),
        _ => false,
    };
    assert!(result.as_ref().is_err_and(ended), "{result:?}");
    short_client.close().await.unwrap();
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_fails_over_when_another_node_takes_a_holders_address() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    let keys: Vec<Key> = (0..20).map(|number| Key::new(format!("key-{number}")).unwrap()).collect();
    for (number, key) in (0..).zip(&keys) {
        blocks.put(key.as_bytes(), content(number, BYTES)).await.unwrap();
    }
    read_all(ReadMethod::Get, &client, &blocks, &keys).await;
    fake.replace(0);
    for method in READ_METHODS {
        read_all(method, &client, &blocks, &keys).await;
    }
    assert_eq!(client.stats().damaged_copies, 0, "no byte of the other node was read");

    // If the only copy is gone, the get fails without waiting for its deadline.
    let (fake, lone, blocks, keys) = single_copy_values().await;
    read_all(ReadMethod::Get, &lone, &blocks, &keys).await;
    fake.replace(0);
    let began = Instant::now();
    let result = blocks.get(keys[0].as_bytes()).await;
    assert!(matches!(result, Err(GetError::Unreachable { .. })), "{result:?}");
    assert!(began.elapsed() < Options::default().timeout, "the get waited for its deadline");
    lone.close().await.unwrap();
    client.close().await.unwrap();
}
