//! Corrupt data, invalid signatures and expired leases.

use crate::{cluster, content, fake_cluster::FakeCluster, patiently, reads::JumpingClock, timeless};
use quarry_client::{CallError, Clock, GetError, Key, NamespaceSpec, Options, PutError, PutItem};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_get_fails_over_from_a_damaged_copy() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    for number in 0..40_u64 {
        blocks.put(format!("key-{number}"), content(number, 3000)).await.unwrap();
        fake.damage(&format!("key-{number}"), usize::try_from(number % 2).unwrap());
    }
    for number in 0..40 {
        let value = blocks.get(format!("key-{number}")).await.unwrap().unwrap();
        assert!(value.bytes == content(number, 3000));
    }
    assert!(client.stats().damaged_copies > 0);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_whose_copies_are_all_damaged_is_an_error() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    blocks.put("key", content(1, 3000)).await.unwrap();
    fake.damage("key", 0);
    fake.damage("key", 1);
    let result = blocks.get("key").await;
    assert!(matches!(result, Err(GetError::Corrupt { .. })), "{result:?}");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_fails_over_from_an_unreachable_holder() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    for number in 0..40 {
        blocks.put(format!("key-{number}"), content(number, 3000)).await.unwrap();
    }
    fake.close_reader(0);
    for number in 0..40 {
        let value = blocks.get(format!("key-{number}")).await.unwrap().unwrap();
        assert!(value.bytes == content(number, 3000));
    }
    let short =
        Options { timeout: Duration::from_secs(2), attempt_timeout: Duration::from_millis(200), ..Options::default() };
    let other = fake.connect(short).await;
    let theirs = other.namespace("kv").await.unwrap().cached();
    fake.close_reader(1);
    let result = theirs.get("key-1").await;
    assert!(matches!(result, Err(GetError::Unreachable { .. } | GetError::Deadline { .. })), "{result:?}");
    other.close().await.unwrap();
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_holder_costs_one_timeout_per_batch() {
    const BYTES: usize = 700 << 10;
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    let keys: Vec<Key> = (0..64).map(|number| Key::new(format!("key-{number}")).unwrap()).collect();
    let items = keys.iter().zip(0..).map(|(key, number)| PutItem::create(key.clone(), content(number, BYTES)));
    for result in blocks.put_many(items.collect()).await {
        result.unwrap();
    }
    // Once the paths have proved fast, each value takes one operation.
    assert!(blocks.get_many(&keys).await.iter().all(Result::is_ok));
    let earlier = client.hedge_stats().wins;
    fake.close_reader(0);
    for (value, number) in blocks.get_many(&keys).await.into_iter().zip(0..) {
        assert!(value.unwrap().unwrap().bytes == content(number, BYTES));
    }
    let waits = client.stats().fabric_failures + client.hedge_stats().wins - earlier;
    assert!((1..=8).contains(&waits), "{waits}: only the first concurrent reads fail or lose to a hedge");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_and_batches_from_uncertified_keys_are_rejected() {
    let short = Options { timeout: Duration::from_secs(3), ..Options::default() };
    let (fake, client, blocks) = cluster(2, short).await;
    fake.faults().forge_grants = true;
    let result = blocks.put("key", "value").await;
    assert!(matches!(result, Err(PutError::Call(CallError::Untrusted { .. }))), "{result:?}");
    assert_eq!(client.stats().fabric_writes, 0);
    fake.faults().forge_grants = false;
    fake.faults().forge_batches = true;
    patiently(blocks.put("key", "value")).await.unwrap();
    let result = blocks.get("key").await;
    assert!(matches!(result, Err(GetError::Call(CallError::Untrusted { .. }))), "{result:?}");
    assert_eq!(client.stats().fabric_reads, 0);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_expires_during_suspend() {
    let clock = Arc::new(JumpingClock::default());
    let fake = FakeCluster::start(2).await;
    let client = fake.connect(Options { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..Options::default() }).await;
    let blocks = client.create_namespace(NamespaceSpec::cache("kv")).await.unwrap().cached();
    blocks.put("key", "value").await.unwrap();
    let resolves = || client.stats().control_calls.get("Resolve").copied().unwrap_or(0);
    blocks.get("key").await.unwrap().unwrap();
    blocks.get("key").await.unwrap().unwrap();
    assert_eq!(resolves(), 1);
    clock.ahead_ms.store(6_000, Ordering::Relaxed);
    blocks.get("key").await.unwrap().unwrap();
    assert_eq!(resolves(), 2);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_lease_nothing_is_read() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    blocks.put("key", "value").await.unwrap();
    fake.faults().lease_ms = Some(0);
    let result = blocks.get("key").await;
    assert!(matches!(result, Err(GetError::Deadline { .. })), "{result:?}");
    assert_eq!(client.stats().fabric_reads, 0);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_revocation_number_invalidates_cached_descriptors() {
    let (fake, client, _) = cluster(2, timeless()).await;
    let mut spec = NamespaceSpec::cache("lone");
    spec.copies = 1;
    let lone = client.create_namespace(spec).await.unwrap().cached();
    for number in 0..3 {
        lone.put(format!("key-{number}"), content(number, 3000)).await.unwrap();
    }
    lone.get("key-0").await.unwrap().unwrap();
    // Revoke the only holder. Resolve replies carry just the number of the new list.
    fake.revoke(4, &[0]);
    fake.faults().revocations = 4;
    lone.get("key-0").await.unwrap().unwrap();
    let untrusted = |result: Result<Option<_>, GetError>| {
        assert!(matches!(result, Err(GetError::Call(CallError::Untrusted { .. }))), "{result:?}");
    };
    untrusted(lone.get("key-1").await);
    let reads = client.stats().fabric_reads;
    untrusted(lone.get("key-0").await);
    assert_eq!(client.stats().fabric_reads, reads, "no read uses a revoked attestation");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reply_is_rejected_until_its_revocation_list_is_available() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    blocks.put("key", "value").await.unwrap();
    fake.faults().revocations = 7;
    let result = blocks.get("key").await;
    assert!(matches!(result, Err(GetError::Call(CallError::Untrusted { .. }))), "{result:?}");
    assert_eq!(client.stats().fabric_reads, 0);
    // Once the list is available, copies of holders that it does not revoke are readable again.
    fake.revoke(7, &[1]);
    assert!(blocks.get("key").await.unwrap().unwrap().bytes == b"value"[..]);
    client.close().await.unwrap();
}
