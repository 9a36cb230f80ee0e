//! Large payloads are sent from the caller's memory, and large batches through stripes.

use crate::{TIMEOUT, cluster, cluster_with, content, timeless, unhedged, until};
use bytes::Bytes;
use futures::FutureExt as _;
use quarry_client::{Key, Options, PutItem};
use std::time::Duration;
use tokio::time::timeout;

const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_large_batch_needs_no_room_in_the_window_and_survives_a_closed_lane() {
    let options = Options { window_bytes: 64 * MIB, timeout: TIMEOUT, ..timeless() };
    let (fake, client, blocks) = cluster(2, options).await;
    let _window = blocks.reserve("reserved", 64 * MIB - (64 << 10)).await.unwrap();
    let buffers = client.buffers(MIB + 64).unwrap();
    let mut buffer = buffers.take(MIB + 64).await.unwrap();
    buffer.bytes().copy_from_slice(&content(1, MIB + 64));
    let source = buffer.into_bytes();
    for round in 0..3 {
        let keys: Vec<Key> = (0..9).map(|at| Key::new(format!("{{tag}}{round}-{at}")).unwrap()).collect();
        let items = keys.iter().enumerate().map(|(at, key)| PutItem::create(key.clone(), source.slice(at..at + MIB)));
        for result in blocks.put_many(items.collect()).await {
            result.unwrap();
        }
        for (at, value) in blocks.get_many(&keys).await.into_iter().enumerate() {
            assert!(value.unwrap().unwrap().bytes == source[at..at + MIB]);
        }
        if round == 1 {
            // The next round uses the slab that this one has prefetched.
            until("a third slab is granted", || fake.grants().len() >= 3).await;
            fake.close_lane(0);
        }
    }
    drop(source);
    assert_eq!(buffers.free_bytes(), buffers.capacity(), "no operation outlives its put");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_puts_release_their_payload_and_fail_no_other_put() {
    let options = Options { timeout: TIMEOUT, attempt_timeout: TIMEOUT, ..timeless() };
    let (fake, client, blocks) = cluster_with(1, options, unhedged()).await;
    let (large, cancelled) = (Bytes::from(content(1, 20 * MIB)), Bytes::from(content(2, MIB)));
    blocks.put("{tag}first", cancelled.clone()).await.unwrap();
    let mut other = Box::pin(blocks.put("{tag}other", large.clone())).fuse();
    let mut result = None;
    for number in 0..12 {
        if let Ok(ended) = timeout(Duration::from_millis(2), &mut other).await {
            result = Some(ended);
        }
        drop(blocks.put(format!("{{tag}}{number}"), cancelled.clone()).now_or_never());
        until("the payload is released", || cancelled.is_unique()).await;
    }
    match result {
        Some(result) => result.unwrap(),
        None => other.await.unwrap(),
    };
    assert!(blocks.get("{tag}other").await.unwrap().unwrap().bytes == large);
    assert_eq!(fake.avoiding(), 0, "the node does not count as failed");
    client.close().await.unwrap();
}
