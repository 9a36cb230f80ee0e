//! Slab sealing, cancellation and client shutdown.

use crate::{TIMEOUT, cluster, content, patiently, timeless, until};
use futures::FutureExt as _;
use quarry_client::{CallError, GetError, Key, Options, PutError, PutItem};
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[tokio::test(flavor = "multi_thread")]
async fn closing_seals_every_slab_at_its_fill_mark_and_ends_all_work() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    for number in 0..5 {
        blocks.put(format!("{{tag}}{number}"), content(number, 1000)).await.unwrap();
    }
    let other = client.clone();
    client.close().await.unwrap();
    let (marks, open) = fake.seals();
    assert_eq!((marks.iter().sum::<u32>(), open), (5, 0));
    assert_eq!(other.background_tasks(), 0);
    assert!(matches!(blocks.put("late", "x").await, Err(PutError::Call(CallError::Closed))));
    assert!(matches!(blocks.get("late").await, Err(GetError::Call(CallError::Closed))));
}

#[tokio::test(flavor = "multi_thread")]
async fn dropping_the_last_clone_ends_all_work_too() {
    let (fake, client, blocks) = cluster(2, timeless()).await;
    blocks.put("key", "value").await.unwrap();
    assert!(client.background_tasks() > 0, "the slab has a keeper");
    drop(client);
    assert!(fake.seals().1 > 0, "a namespace is a clone too");
    blocks.put("{key}2", "value").await.unwrap();
    drop(blocks);
    until("all slabs are sealed", || fake.seals().1 == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_slab_is_sealed_and_the_next_put_opens_another() {
    let (fake, client, blocks) = cluster(2, Options { idle: Duration::from_millis(50), ..Options::default() }).await;
    blocks.put("{tag}1", "value").await.unwrap();
    // After a stall, a slab may have gone idle before its first write.
    until("the slab is sealed", || matches!(fake.seals(), (marks, 0) if marks.iter().sum::<u32>() == 1)).await;
    until("its keeper is gone", || client.background_tasks() == 0).await;
    let before = fake.grants().len();
    blocks.put("{tag}2", "value").await.unwrap();
    assert!(fake.grants().len() > before);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn slabs_grow_with_use_and_are_prefetched() {
    let (fake, client, blocks) = cluster(2, timeless()).await;
    for number in 0..40 {
        blocks.put(format!("{{tag}}{number}"), "value").await.unwrap();
    }
    // With two shards, the first slab has half of the 16 initial slots. Growth is capped at the slots used so far.
    until("slabs have grown", || fake.grants().last() > Some(&16)).await;
    let grants = fake.grants();
    assert_eq!(grants[..2], [8, 8]);
    assert!(grants.is_sorted() && grants.last() <= Some(&40), "{grants:?}");
    client.close().await.unwrap();
    assert_eq!(fake.seals().1, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_starts_close_to_grant_expiry() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    fake.faults().ttl = Some(Duration::from_millis(400));
    blocks.put("{tag}1", "value").await.unwrap();
    until("the slab is sealed before its end", || fake.seals().1 == 0).await;
    let before = fake.grants().len();
    blocks.put("{tag}2", "value").await.unwrap();
    assert!(fake.grants().len() > before);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_put_is_atomic_and_frees_its_window_space() {
    let (_fake, client, blocks) = cluster(2, Options::default()).await;
    let bytes = content(7, 300_000);
    for number in 0..60_u64 {
        let put = blocks.put(format!("{{tag}}{number}"), bytes.clone());
        // Cancel the put at a different point each time.
        tokio::select! {
            _ = put => {}
            () = sleep(Duration::from_micros(number * 150)) => {}
        }
    }
    let keys: Vec<Key> = (0..60).map(|number| Key::new(format!("{{tag}}{number}")).unwrap()).collect();
    for value in blocks.fresh().get_many(&keys).await {
        assert!(value.unwrap().is_none_or(|value| value.bytes == bytes));
    }
    // Needs nearly the whole window.
    let large = vec![PutItem::create(Key::new("large").unwrap(), content(1, 60 << 20))];
    blocks.put_many(large).await.pop().unwrap().unwrap();
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_gets_leave_nothing_behind() {
    let (_fake, client, blocks) = cluster(2, Options::default()).await;
    let bytes = content(3, 2 << 20);
    blocks.put("key", bytes.clone()).await.unwrap();
    for number in 0..30_u64 {
        let get = blocks.get("key");
        tokio::select! {
            value = get => assert!(value.unwrap().unwrap().bytes == bytes),
            () = sleep(Duration::from_micros(number * 100)) => {}
        }
    }
    assert!(blocks.get("key").await.unwrap().unwrap().bytes == bytes);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_to_an_unresponsive_cluster_end_by_their_deadline() {
    let short = Options { timeout: Duration::from_millis(1500), ..Options::default() };
    let (fake, client, blocks) = cluster(2, short).await;
    patiently(blocks.put("{tag}1", "value")).await.unwrap();
    fake.faults().silent = true;
    let began = Instant::now();
    assert!(blocks.put("{tag}2", "value").await.is_err());
    assert!(blocks.fresh().get("{tag}1").await.is_err());
    assert!(blocks.delete("{tag}1").await.is_err());
    assert!(began.elapsed() < TIMEOUT, "{:?}", began.elapsed());
    let closing = client.close();
    assert!(tokio::time::timeout(TIMEOUT, closing).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_that_was_never_polled_does_nothing() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    drop(blocks.put("key", "value"));
    let mut polled_once = Box::pin(blocks.put("key", "value"));
    assert!((&mut polled_once).now_or_never().is_none());
    drop(polled_once);
    client.close().await.unwrap();
    assert_eq!(fake.keys(), 0);
}
