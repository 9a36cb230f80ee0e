//! Reads into caller-owned buffers, and properties that all read methods share.

use crate::{cluster, cluster_with, content, fake_cluster::FakeCluster, unhedged, until};
use futures::future::{FutureExt as _, join_all};
use quarry_client::{Buffer, Clock, GetError, Got, Key, Namespace, NamespaceSpec, Options, PutItem, SystemClock};
use quarry_proto::confirmation::Confirmation;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{task::yield_now, time::Instant};

/// Sizes below and above the threshold for direct reads.
const SMALL: usize = 3_000;
const LARGE: usize = 300_000;

/// The read methods, which must all give the same guarantees.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadMethod {
    Get,
    GetMany,
    GetInto,
    GetIntoMany,
}
pub(crate) const READ_METHODS: [ReadMethod; 4] =
    [ReadMethod::Get, ReadMethod::GetMany, ReadMethod::GetInto, ReadMethod::GetIntoMany];

impl ReadMethod {
    pub(crate) async fn read(
        self,
        client: &quarry_client::Client,
        blocks: &Namespace,
        keys: &[Key],
    ) -> Vec<Result<Option<Vec<u8>>, GetError>> {
        let buffers = client.buffers(keys.len() * (1 << 20)).unwrap();
        let buffer = || buffers.try_take(1 << 20).unwrap();
        let cut = |(mut buffer, result): (Buffer, Result<Option<Got>, GetError>)| {
            Ok(result?.map(|got| buffer.bytes()[..got.len].to_vec()))
        };
        match self {
            Self::Get => {
                let mut results = Vec::new();
                for key in keys {
                    results.push(blocks.get(key.as_bytes()).await.map(|value| value.map(|value| value.bytes.to_vec())));
                }
                results
            }
            Self::GetMany => {
                let values = blocks.get_many(keys).await.into_iter();
                values.map(|result| result.map(|value| value.map(|value| value.bytes.to_vec()))).collect()
            }
            Self::GetInto => {
                let mut results = Vec::new();
                for key in keys {
                    results.push(cut(blocks.get_into(key.as_bytes(), buffer()).await));
                }
                results
            }
            Self::GetIntoMany => {
                let items = keys.iter().map(|key| (key.clone(), buffer())).collect();
                blocks.get_into_many(items).await.into_iter().map(cut).collect()
            }
        }
    }
}

/// Writes `count` values of `length` bytes to adjacent slots.
async fn put(blocks: &Namespace, count: u64, length: usize) -> Vec<Key> {
    let keys: Vec<Key> = (0..count).map(|number| Key::new(format!("{{tag}}{number:03}")).unwrap()).collect();
    let items = keys.iter().zip(0..).map(|(key, seed)| PutItem::create(key.clone(), content(seed, length)));
    assert!(blocks.put_many(items.collect()).await.iter().all(Result::is_ok));
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn get_into_reads_values_of_every_size() {
    let (_fake, client, blocks) = cluster(2, Options::default()).await;
    let buffers = client.buffers(32 << 20).unwrap();
    for (seed, size) in [0, 1, 63, 4096, 65_536, 1 << 20, (3 << 20) + 17].into_iter().enumerate() {
        let key = format!("{}-{size}", "k".repeat(1 + seed * 60));
        let version = blocks.put(&key, content(seed as u64, size)).await.unwrap();
        let buffer = buffers.take(size.max(1)).await.unwrap();
        let (mut buffer, result) = blocks.get_into(&key, buffer).await;
        assert_eq!(result.unwrap(), Some(Got { len: size, version }));
        assert!(buffer.bytes()[..size] == content(seed as u64, size), "{size} bytes came back changed");
    }
    let (_, absent) = blocks.get_into("absent", buffers.take(1).await.unwrap()).await;
    assert_eq!(absent.unwrap(), None);
    let (_, invalid) = blocks.get_into("", buffers.take(1).await.unwrap()).await;
    assert!(matches!(invalid, Err(GetError::InvalidKey(_))));
    assert_eq!(buffers.free_bytes(), buffers.capacity());
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn many_values_are_read_in_order_and_neighbours_together() {
    let (_fake, client, blocks) = cluster_with(2, Options::default(), unhedged()).await;
    let keys = put(&blocks, 100, SMALL).await;
    for method in [ReadMethod::GetMany, ReadMethod::GetIntoMany] {
        let before = client.stats();
        for (value, seed) in method.read(&client, &blocks, &keys).await.into_iter().zip(0..) {
            assert!(value.unwrap().unwrap() == content(seed, SMALL));
        }
        let reads = client.stats().fabric_reads - before.fabric_reads;
        assert!(reads <= 14, "{method:?}: {reads} reads for 100 neighbours");
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_buffer_fails_with_the_required_length() {
    let (_fake, client, blocks) = cluster(2, Options::default()).await;
    let buffers = client.buffers(1 << 20).unwrap();
    blocks.put("key", content(1, 1000)).await.unwrap();
    let reads = client.stats().fabric_reads;
    let (mut buffer, result) = blocks.get_into("key", buffers.take(999).await.unwrap()).await;
    assert!(matches!(result, Err(GetError::BufferTooSmall { needed: 1000, found: 999 })), "{result:?}");
    assert_eq!((client.stats().fabric_reads, buffer.bytes().len()), (reads, 999), "nothing was read");
    let (mut buffer, result) = blocks.get_into("key", buffers.take(1000).await.unwrap()).await;
    assert!(result.unwrap().is_some() && buffer.bytes() == content(1, 1000));
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_read_method_fails_over_from_a_damaged_copy() {
    // With this many threads, others than the call's own sum the large values.
    for length in [SMALL, LARGE] {
        let (fake, client, blocks) = cluster(2, Options::default()).await;
        let keys = put(&blocks, 12, length).await;
        for (number, key) in keys.iter().enumerate() {
            fake.damage(&key.to_string(), number % 2);
        }
        for method in READ_METHODS {
            for (value, seed) in method.read(&client, &blocks, &keys).await.into_iter().zip(0..) {
                assert!(value.unwrap().unwrap() == content(seed, length), "{method:?} of {length} bytes");
            }
        }
        assert!(client.stats().damaged_copies > 0);
        fake.damage(&keys[3].to_string(), 0);
        for method in READ_METHODS {
            let values = method.read(&client, &blocks, &keys).await;
            assert!(matches!(values[3], Err(GetError::Corrupt { .. })), "{method:?}: {:?}", values[3]);
            assert_eq!(values.iter().filter(|value| value.is_ok()).count(), 11);
        }
        client.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_read_method_rejects_a_valid_frame_of_another_key() {
    for length in [SMALL, LARGE] {
        let (fake, client, blocks) = cluster(2, Options::default()).await;
        let keys = put(&blocks, 3, length).await;
        fake.overwrite(&keys[0].to_string(), &keys[1].to_string());
        for method in READ_METHODS {
            let values = method.read(&client, &blocks, &keys).await;
            assert!(matches!(values[0], Err(GetError::Corrupt { .. })), "{method:?}: {:?}", values[0]);
            assert!(values[1].as_ref().unwrap().as_deref() == Some(&content(1, length)[..]));
        }
        client.close().await.unwrap();
    }
}

/// A clock that jumps six seconds ahead when `readings` counts down from one to zero. Otherwise each reading advances
/// it by a microsecond, so a stall ends no lease or pin.
#[derive(Debug, Default)]
pub(crate) struct JumpingClock {
    pub(crate) readings: AtomicU64,
    pub(crate) ahead_ms: AtomicU64,
    ticks: AtomicU64,
}

impl Clock for JumpingClock {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms()
    }
    fn boot(&self) -> Duration {
        let last =
            self.readings.try_update(Ordering::SeqCst, Ordering::SeqCst, |readings| readings.checked_sub(1)) == Ok(1);
        if last {
            self.ahead_ms.fetch_add(6_000, Ordering::SeqCst);
        }
        let ticks = Duration::from_micros(self.ticks.fetch_add(1, Ordering::SeqCst));
        ticks + Duration::from_millis(self.ahead_ms.load(Ordering::SeqCst))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_expiry_at_any_step_of_a_read_forces_a_new_resolve() {
    for length in [SMALL, LARGE] {
        let clock = Arc::new(JumpingClock::default());
        let fake = FakeCluster::start(2).await;
        let client = fake.connect(Options { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..Options::default() }).await;
        let blocks = client.create_namespace(unhedged()).await.unwrap().cached();
        let keys = put(&blocks, 1, length).await;
        let resolves = || client.stats().control_calls.get("Resolve").copied().unwrap_or(0);
        for method in READ_METHODS {
            // A get reads the clock four times: at cache lookup, planning, fetching and verification.
            for readings in 1..=4 {
                method.read(&client, &blocks, &keys).await[0].as_ref().unwrap();
                let before = resolves();
                clock.readings.store(readings, Ordering::SeqCst);
                let values = method.read(&client, &blocks, &keys).await;
                assert!(values[0].as_ref().unwrap().as_deref() == Some(&content(0, length)[..]));
                assert_eq!(resolves() - before, 1, "{method:?} of {length} bytes, at clock reading {readings}");
                assert_eq!(clock.readings.load(Ordering::SeqCst), 0);
            }
        }
        fake.faults().lease_ms = Some(0);
        let reads = client.stats().fabric_reads;
        for method in READ_METHODS {
            let values = method.read(&client, &blocks.fresh(), &keys).await;
            assert!(matches!(values[0], Err(GetError::Deadline { .. })), "{method:?}: {:?}", values[0]);
        }
        assert_eq!(client.stats().fabric_reads, reads, "without a lease nothing is read");
        client.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_starts_when_its_request_is_sent() {
    let clock = Arc::new(JumpingClock::default());
    let fake = FakeCluster::start(2).await;
    let client = fake.connect(Options { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..Options::default() }).await;
    let blocks = client.create_namespace(NamespaceSpec::cache("kv")).await.unwrap().cached();
    let keys = put(&blocks, 1, SMALL).await;
    let resolves = || client.stats().control_calls.get("Resolve").copied().unwrap_or(0);
    for method in READ_METHODS {
        let before = resolves();
        // The first clock reading precedes the request. At the second, after the reply, the lease has expired.
        clock.readings.store(2, Ordering::SeqCst);
        let values = method.read(&client, &blocks.fresh(), &keys).await;
        assert!(values[0].as_ref().unwrap().as_deref() == Some(&content(0, SMALL)[..]));
        assert_eq!(resolves() - before, 2, "{method:?}");
    }
    client.close().await.unwrap();
}

/// A clock that advances by ten milliseconds on each reading.
#[derive(Debug, Default)]
struct TickingClock(AtomicU64);

impl Clock for TickingClock {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms()
    }
    fn boot(&self) -> Duration {
        Duration::from_millis(10 * self.0.fetch_add(1, Ordering::SeqCst))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_outlasts_its_lease_completes_under_new_leases() {
    for length in [SMALL, LARGE] {
        let fake = FakeCluster::start(2).await;
        let clock: Arc<dyn Clock> = Arc::<TickingClock>::default();
        let client = fake.connect(Options { clock, ..Options::default() }).await;
        let blocks = client.create_namespace(NamespaceSpec::cache("kv")).await.unwrap().cached();
        let keys = put(&blocks, 120, length).await;
        // The lease lasts about 40 clock readings, and each value and each operation takes one.
        fake.faults().lease_ms = Some(400);
        let resolves = || client.stats().control_calls.get("Resolve").copied().unwrap_or(0);
        for method in [ReadMethod::GetMany, ReadMethod::GetIntoMany] {
            let before = resolves();
            for (value, seed) in method.read(&client, &blocks.fresh(), &keys).await.into_iter().zip(0..) {
                assert!(value.unwrap().unwrap() == content(seed, length), "{method:?} of {length} bytes: {seed}");
            }
            assert!(resolves() - before > 2, "{method:?} of {length} bytes: more than two leases were needed");
        }
        client.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_too_short_for_any_read_fails_after_two_resolves() {
    let fake = FakeCluster::start(2).await;
    let clock: Arc<dyn Clock> = Arc::<TickingClock>::default();
    let client = fake.connect(Options { clock, ..Options::default() }).await;
    let blocks = client.create_namespace(NamespaceSpec::cache("kv")).await.unwrap().cached();
    let keys = put(&blocks, 20, SMALL).await;
    fake.faults().lease_ms = Some(10);
    let before = client.stats().control_calls.get("Resolve").copied().unwrap_or(0);
    for value in ReadMethod::GetMany.read(&client, &blocks.fresh(), &keys).await {
        assert!(matches!(value, Err(GetError::Deadline { .. })), "{value:?}");
    }
    assert_eq!(client.stats().control_calls["Resolve"] - before, 2);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_reads_leave_no_memory_in_use() {
    let (_fake, client, blocks) = cluster(2, Options::default()).await;
    let keys = put(&blocks, 8, LARGE).await;
    blocks.get_many(&keys).await;
    let buffers = client.buffers(8 << 20).unwrap();
    for polls in 0..20 {
        let items = keys.iter().map(|key| (key.clone(), buffers.try_take(LARGE).unwrap())).collect();
        let mut read = Box::pin(blocks.get_into_many(items));
        for _ in 0..polls {
            if (&mut read).now_or_never().is_some() {
                break;
            }
        }
        drop(read);
        until("all buffers are free", || buffers.free_bytes() == buffers.capacity()).await;
    }
    for value in blocks.get_many(&keys).await {
        assert!(value.unwrap().is_some());
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_gets_share_resolves() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    let keys = put(&blocks, 64, SMALL).await;
    let reader = fake.connect(Options::default()).await;
    let theirs = reader.namespace("kv").await.unwrap().cached();
    let resolves = || reader.stats().control_calls.get("Resolve").copied().unwrap_or(0);
    let gets = keys.iter().map(|key| theirs.get(key.as_bytes()));
    for (value, seed) in join_all(gets).await.into_iter().zip(0..) {
        assert!(value.unwrap().unwrap().bytes == content(seed, SMALL));
    }
    assert!(resolves() <= 2, "{} calls for 64 gets", resolves());
    let before = resolves();
    let fresh = theirs.fresh();
    for value in join_all((0..50).map(|_| fresh.get(keys[0].as_bytes()))).await {
        assert!(value.unwrap().is_some());
    }
    assert!(resolves() - before <= 2, "{} calls for 50 gets of one key", resolves() - before);
    reader.close().await.unwrap();
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_a_get_does_not_fail_others_that_share_its_resolve() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    let keys = put(&blocks, 3, SMALL).await;
    fake.faults().silent = true;
    let reads = keys.iter().map(|key| Box::pin(blocks.get(key.as_bytes())));
    let mut reads: Vec<_> = reads.collect();
    let calls = || client.stats().control_calls.get("Resolve").copied().unwrap_or(0);
    let deadline = Instant::now() + Duration::from_secs(10);
    while calls() == 0 {
        assert!((&mut reads[0]).now_or_never().is_none() && Instant::now() < deadline);
        yield_now().await;
    }
    for read in &mut reads[1..] {
        assert!(read.now_or_never().is_none());
    }
    drop(reads.remove(0));
    fake.faults().silent = false;
    for (value, seed) in join_all(reads).await.into_iter().zip(1..) {
        assert!(value.unwrap().unwrap().bytes == content(seed, SMALL));
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_does_not_wait_for_the_resolve_of_a_later_one() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    let keys = put(&blocks, 1, SMALL).await;
    fake.faults().silent = true;
    let mut first = Box::pin(blocks.get(keys[0].as_bytes()));
    let deadline = Instant::now() + Duration::from_secs(10);
    while !client.stats().control_calls.contains_key("Resolve") {
        assert!((&mut first).now_or_never().is_none() && Instant::now() < deadline);
        yield_now().await;
    }
    // This get queues behind the first one, and then stalls because it is not polled.
    let mut later = Box::pin(blocks.get(keys[0].as_bytes()));
    for _ in 0..10 {
        assert!((&mut later).now_or_never().is_none());
    }
    fake.faults().silent = false;
    assert!(first.await.unwrap().unwrap().bytes == content(0, SMALL));
    drop(later);
    client.close().await.unwrap();
}

#[tokio::test]
async fn only_a_resolve_without_a_fresh_get_accepts_the_leader_lease() {
    let (fake, client, blocks) = cluster(2, Options { cache_entries: 0, ..Options::default() }).await;
    let (keys, fresh) = (put(&blocks, 1, SMALL).await, blocks.fresh());
    for handles in [vec![&blocks], vec![&fresh], vec![&blocks, &fresh]] {
        fake.cluster.confirmations.lock().clear();
        let results = join_all(handles.iter().map(|handle| handle.get_many(&keys))).await;
        assert!(results.iter().flatten().all(|result| matches!(result, Ok(Some(_)))));
        let is_fresh = handles.iter().any(|handle| std::ptr::eq(*handle, &raw const fresh));
        let expected = if is_fresh { Confirmation::Majority } else { Confirmation::LeaderLease };
        assert_eq!(*fake.cluster.confirmations.lock(), [expected]);
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn values_that_outgrow_every_pool_stay_intact_while_they_are_held() {
    let (_fake, client, blocks) = cluster(2, Options { window_bytes: 64 << 20, ..Options::default() }).await;
    let keys = put(&blocks, 2, 4 << 20).await;
    let expected = [0, 1].map(|seed| content(seed, 4 << 20));
    // Four pools hold 64 of these values.
    let many: Vec<Key> = keys.iter().cycle().take(70).cloned().collect();
    for _ in 0..2 {
        for (value, expected) in blocks.get_many(&many).await.into_iter().zip(expected.iter().cycle()) {
            assert!(value.unwrap().unwrap().bytes == *expected);
        }
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_values_outlive_a_full_pool_and_their_client() {
    const BYTES: usize = 200_000;
    let (_fake, client, blocks) = cluster(2, Options::default()).await;
    let keys = put(&blocks, 10, BYTES).await;
    // The copy pool holds 167 of these values.
    let mut held = Vec::new();
    for _ in 0..18 {
        held.extend(blocks.get_many(&keys).await);
    }
    client.close().await.unwrap();
    drop(blocks);
    let expected: Vec<_> = (0..10).map(|seed| content(seed, BYTES)).collect();
    for (value, expected) in held.into_iter().zip(expected.iter().cycle()) {
        assert!(value.unwrap().unwrap().bytes == *expected);
    }
}
