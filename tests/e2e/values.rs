//! Single values: written, replaced, deleted, read back, and the limits of keys and values.

use quarry_client::{CallError, DeleteError, GetError, Options, PutError, PutMode};
use quarry_tests::{Seed, TestCluster, cluster::create_namespace, seed::pattern, shared, soon, wait::TIMEOUT};
use quarry_wire::{
    frame::header_bytes,
    limits::{EXTENT_BYTES, KEY_BYTES_MAX, extent_bytes},
};
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};

#[tokio::test]
async fn a_value_is_read_back_as_it_was_written_from_two_copies() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let raw = cluster.raw().await;
    let version = blocks.put("greeting", "hello").await.unwrap();
    let value = blocks.get("greeting").await.unwrap().unwrap();
    assert_eq!((&value.bytes[..], value.version), (&b"hello"[..], version));
    let mut nodes: Vec<u64> = Vec::new();
    for copy in raw.copies(blocks.info().id, "greeting").await {
        let record = raw.record(copy.region).await;
        let frame = raw.read(&record, copy.offset, copy.frame_bytes).await.unwrap();
        assert_eq!(frame[header_bytes("greeting".len())..], *b"hello");
        nodes.push(copy.region.node.0);
    }
    nodes.sort_unstable();
    assert_eq!(nodes, [101, 102]);
}

#[tokio::test]
async fn get_of_a_missing_key_returns_none() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    assert!(blocks.get("nothing").await.unwrap().is_none());
}

#[tokio::test]
async fn a_replaced_value_is_read_in_its_new_version() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let first = blocks.put("key", "old").await.unwrap();
    for round in 0..5_u8 {
        let second = blocks.put_with("key", vec![round; 1_000], PutMode::Replace).await.unwrap();
        assert!(second > first);
        let value = blocks.get("key").await.unwrap().unwrap();
        assert_eq!((&value.bytes[..], value.version), (&[round; 1_000][..], second), "own writes are seen at once");
    }
}

#[tokio::test]
async fn second_create_returns_the_current_version() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let first = blocks.put("key", "one").await.unwrap();
    match blocks.put("key", "two").await {
        Err(PutError::Exists { current }) => assert_eq!(current, first),
        other => panic!("{other:?}"),
    }
    assert_eq!(&blocks.get("key").await.unwrap().unwrap().bytes[..], b"one");
}

#[tokio::test]
async fn a_compare_writes_only_over_the_version_that_it_names() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let first = blocks.put_with("key", "one", PutMode::Compare(None)).await.unwrap();
    let second = blocks.put_with("key", "two", PutMode::Compare(Some(first))).await.unwrap();
    match blocks.put_with("key", "three", PutMode::Compare(Some(first))).await {
        Err(PutError::CompareFailed { current }) => assert_eq!(current, Some(second)),
        other => panic!("{other:?}"),
    }
    match blocks.put_with("absent", "three", PutMode::Compare(Some(first))).await {
        Err(PutError::CompareFailed { current }) => assert_eq!(current, None),
        other => panic!("{other:?}"),
    }
    assert_eq!(&blocks.get("key").await.unwrap().unwrap().bytes[..], b"two");
}

#[tokio::test]
async fn values_of_all_sizes_are_read_back() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut seed = Seed::draw();
    for length in [0, 1, 63, 64, 65, 4 << 10, 64 << 10, 4 << 20] {
        let bytes = seed.bytes(length);
        let key = format!("value-{length}");
        blocks.put(&key, bytes.clone()).await.unwrap();
        let value = blocks.get(&key).await.unwrap().unwrap();
        assert!(value.bytes == bytes, "{length} bytes has wrong contents");
    }
}

#[tokio::test]
async fn the_largest_value_fits_and_one_byte_more_is_refused_with_the_limit() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let largest = usize::try_from(EXTENT_BYTES).unwrap() - header_bytes("large".len());
    match blocks.put("large", vec![7; largest + 1]).await {
        Err(PutError::TooLarge { limit, found }) => {
            assert_eq!((limit, found), (largest as u64, largest as u64 + 1));
        }
        other => panic!("{other:?}"),
    }
    assert!(blocks.get("large").await.unwrap().is_none());
    let bytes = pattern(1, largest);
    blocks.put("large", bytes.clone()).await.unwrap();
    let value = blocks.get("large").await.unwrap().unwrap();
    assert!(value.bytes == bytes, "the largest value has wrong contents");
    blocks.delete("large").await.unwrap();
}

#[tokio::test]
async fn small_extents_lower_the_value_size_limit() {
    let region_bytes = 64 << 20;
    let cluster = TestCluster::start_with(|spec| spec.region_bytes = vec![region_bytes]).await;
    let (_client, blocks) = cluster.namespace().await;
    let largest = usize::try_from(extent_bytes(region_bytes)).unwrap() - header_bytes("large".len());
    match blocks.put("large", vec![7; largest * 2]).await {
        Err(PutError::TooLarge { limit, found }) => {
            // Slot sizes are rounded, so a value cannot use the whole extent.
            assert!(limit <= largest as u64 && limit > largest as u64 * 15 / 16, "{limit} of {largest}");
            assert_eq!(found, largest as u64 * 2);
            blocks.put("large", vec![7; usize::try_from(limit).unwrap()]).await.unwrap();
            let above = blocks.put("larger", vec![7; usize::try_from(limit).unwrap() + 1]).await;
            assert!(matches!(above, Err(PutError::TooLarge { .. })), "{above:?}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn keys_have_1_to_512_bytes_of_any_kind() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let longest: Vec<u8> = (0..=u8::MAX).cycle().take(KEY_BYTES_MAX).collect();
    for key in [&longest[..], &[0], &[0xff, 0xfe]] {
        blocks.put(key, "value").await.unwrap();
        assert_eq!(&blocks.get(key).await.unwrap().unwrap().bytes[..], b"value");
    }
    for (key, length) in [(vec![1; KEY_BYTES_MAX + 1], KEY_BYTES_MAX + 1), (Vec::new(), 0)] {
        assert!(matches!(blocks.put(&key, "value").await, Err(PutError::InvalidKey(error)) if error.found == length));
        assert!(matches!(blocks.get(&key).await, Err(GetError::InvalidKey(error)) if error.found == length));
        assert!(matches!(blocks.delete(&key).await, Err(DeleteError::InvalidKey(error)) if error.found == length));
    }
}

#[tokio::test]
async fn a_deleted_key_is_gone_and_can_be_created_again() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let first = blocks.put("key", "one").await.unwrap();
    assert_eq!(blocks.delete("key").await.unwrap(), Some(first));
    assert!(blocks.get("key").await.unwrap().is_none());
    assert_eq!(blocks.delete("key").await.unwrap(), None);
    let second = blocks.put("key", "two").await.unwrap();
    assert!(second > first);
    assert_eq!(&blocks.get("key").await.unwrap().unwrap().bytes[..], b"two");
}

#[tokio::test]
async fn a_plain_get_sees_every_write_that_has_returned() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let theirs = cluster.client().await.namespace(&blocks.info().name).await.unwrap();
    for value in ["one", "two"] {
        blocks.put_with("key", value, PutMode::Replace).await.unwrap();
        assert_eq!(theirs.get("key").await.unwrap().unwrap().bytes, value);
    }
    blocks.delete("key").await.unwrap();
    assert!(theirs.get("key").await.unwrap().is_none());
}

#[tokio::test]
async fn fresh_get_bypasses_the_lease_cache() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let other = cluster.client().await;
    let theirs = other.namespace(&blocks.info().name).await.unwrap().cached();
    let first = blocks.put("key", "one").await.unwrap();
    assert_eq!(theirs.get("key").await.unwrap().unwrap().version, first);
    let second = blocks.put_with("key", "two", PutMode::Replace).await.unwrap();
    // Under its lease the other client may see either version. A fresh get sees the second immediately.
    let cached = theirs.get("key").await.unwrap().unwrap();
    assert!([first, second].contains(&cached.version));
    let fresh = theirs.fresh().get("key").await.unwrap().unwrap();
    assert_eq!((&fresh.bytes[..], fresh.version), (&b"two"[..], second));
    let before = other.stats();
    let again = theirs.get("key").await.unwrap().unwrap();
    assert_eq!(again.version, second);
    let after = other.stats();
    // A limited client's read is itself a call.
    let calls = after.control_calls_total() - before.control_calls_total();
    assert_eq!(calls, u64::from(quarry_tests::limited::is_on()), "within the lease the key is not resolved");
    assert_eq!(after.cache_hits, before.cache_hits + 1);
}

#[tokio::test]
async fn closed_client_returns_closed() {
    let cluster = shared().await;
    let (client, blocks) = cluster.namespace().await;
    blocks.put("key", "value").await.unwrap();
    client.close().await.unwrap();
    assert!(matches!(blocks.get("key").await, Err(GetError::Call(CallError::Closed))));
    assert!(matches!(blocks.put("other", "value").await, Err(PutError::Call(CallError::Closed))));
}

#[tokio::test]
async fn regranting_an_idle_slab_keeps_the_lane_of_its_writer() {
    let cluster = TestCluster::start_small(1, 64 << 20).await;
    let client =
        cluster.client_with(Options { idle: Duration::from_secs(2), timeout: TIMEOUT, ..Options::default() }).await;
    let blocks = create_namespace(&client, 1, None).await;
    // Two slabs share a lane. One goes idle and another writer arms its space, while puts continue on the second.
    let raw = cluster.raw().await;
    let namespace = blocks.info().id;
    blocks.put("small", vec![1; 4 << 10]).await.unwrap();
    let unused = raw.copies(namespace, "small").await[0].offset + (8 << 10);
    let put = async |byte| blocks.put_with("large", vec![byte; 64 << 10], PutMode::Replace).await.unwrap();
    // Often enough to keep the second slab open, but not so often that its slots run out.
    let mut pace = interval(Duration::from_millis(500));
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    soon("the idle slab is sealed", async || {
        pace.tick().await;
        put(0).await;
        client.stats().control_calls.contains_key("Seal").then_some(())
    })
    .await;
    // No put runs meanwhile, or the client could take that space itself.
    let overlapping = raw.take_until(namespace, |grant| grant.span(&grant.holders[0]).contains(&unused)).await;
    raw.arm_all(&overlapping).await;
    for round in 1..4 {
        put(round).await;
        assert!(blocks.get("large").await.unwrap().unwrap().bytes == vec![round; 64 << 10]);
    }
    raw.seal(&overlapping, 0).await.unwrap();
    assert_eq!(client.stats().lost_lane_writes, 0);
    client.close().await.unwrap();
}
