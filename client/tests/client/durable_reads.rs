//! Reads of durable values from journals, their states, and pins.

use crate::{
    content, durable_cluster,
    fake_cluster::{FakeCluster, journals::PageFault},
    patiently, timeless, until,
};
use quarry_client::{
    Availability, Client, GetError, Key, Namespace, NamespaceSpec, NodeId, Options, PinError, PutMode,
};
use quarry_proto::v1::located::State;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);
const MINUTE: Duration = Duration::from_secs(60);

/// The value of "key". It takes several parts of a stream.
fn value() -> Vec<u8> {
    content(1, 100_000)
}

/// A cluster that has "key" only in the journals of nodes 11 and 12.
async fn cold_cluster(options: Options) -> (FakeCluster, Client, Namespace) {
    let (fake, _, values) = durable_cluster(2, Options::default()).await;
    values.put("key", value()).await.unwrap();
    fake.faults().journals.cold = true;
    let client = fake.connect(options).await;
    let values = client.namespace(&values.info().name).await.unwrap();
    (fake, client, values)
}

#[tokio::test(flavor = "multi_thread")]
async fn values_outside_memory_are_located_in_one_call_and_streamed_from_all_holders() {
    let (fake, client, values) = cold_cluster(Options::default()).await;
    let lengths = [0, 1, 65_536, 300_000].repeat(5);
    let keys: Vec<Key> = (0..=lengths.len()).map(|number| Key::new(format!("{{tag}}{number}")).unwrap()).collect();
    for (key, length) in keys.iter().zip(&lengths) {
        values.put(key, content(7, *length)).await.unwrap();
    }
    let mut results = values.get_many(&keys).await;
    assert_eq!(results.pop().unwrap().unwrap(), None);
    for (result, length) in results.into_iter().zip(lengths) {
        assert!(result.unwrap().unwrap().bytes == content(7, length));
    }
    assert_eq!((client.stats().control_calls["Locate"], client.stats().fabric_reads), (1, 0));
    assert_eq!(fake.faults().journals.reads.iter().filter(|node| **node == 11).count(), 10);
    fake.faults().journals.cold = false;
    values.cached().get(&keys[1]).await.unwrap().unwrap();
    assert_eq!(client.stats().cache_hits, 0, "a location without copies is not cached");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_durable_get_sees_the_replace_and_the_delete_of_another_client_unless_it_is_cached() {
    let (fake, _client, values) = durable_cluster(2, Options::default()).await;
    let other = fake.connect(timeless()).await;
    let theirs = other.namespace(&values.info().name).await.unwrap();
    let get = async |handle: &Namespace| handle.get("key").await.unwrap().map(|value| value.bytes);
    values.put("key", "one").await.unwrap();
    assert_eq!(get(&theirs).await.unwrap(), "one");
    values.put_with("key", "two", PutMode::Replace).await.unwrap();
    assert_eq!(get(&theirs.cached()).await.unwrap(), "one");
    assert_eq!(get(&theirs).await.unwrap(), "two");
    values.delete("key").await.unwrap();
    assert_eq!(get(&theirs).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_is_streamed_into_a_buffer_if_it_fits() {
    let (_fake, client, values) = cold_cluster(Options::default()).await;
    let buffers = client.buffers(1 << 20).unwrap();
    let (mut buffer, got) = values.get_into("key", buffers.take(200_000).await.unwrap()).await;
    assert!(buffer.bytes()[..got.unwrap().unwrap().len] == value());
    let (_, got) = values.get_into("key", buffers.take(99_999).await.unwrap()).await;
    assert!(matches!(got, Err(GetError::BufferTooSmall { needed: 100_000, found: 99_999 })), "{got:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_or_altered_page_is_never_returned() {
    use PageFault::{Flipped, Long, OtherContent, OtherSigner, OtherVersion, Short, UncertifiedKey, Unsigned};
    let (fake, _client, values) = cold_cluster(Options::default()).await;
    for fault in [Flipped, Short, Long, Unsigned, UncertifiedKey, OtherSigner, OtherVersion, OtherContent] {
        fake.faults().journals.page_faults = [(11, fault), (12, fault)].into();
        let error = values.get("key").await.err();
        assert!(matches!(error, Some(GetError::Corrupt { .. })), "{fault:?}: {error:?}");
        for node in [11, 12] {
            fake.faults().journals.page_faults = [(node, fault)].into();
            assert!(values.get("key").await.unwrap().unwrap().bytes == value(), "{fault:?} at {node}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_holder_gets_only_its_share_of_the_deadline_and_is_then_tried_last() {
    let options = Options { timeout: Duration::from_secs(4), attempt_timeout: HOUR, ..Options::default() };
    let (fake, _client, values) = cold_cluster(options).await;
    fake.faults().journals.page_faults.insert(11, PageFault::Stalled);
    for _ in 0..6 {
        assert!(values.get("key").await.unwrap().unwrap().bytes == value());
    }
    assert_eq!(fake.faults().journals.reads.iter().filter(|node| **node == 11).count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_stream_is_continued_and_the_checksum_covers_all_its_pieces() {
    let (fake, _client, values) = cold_cluster(Options::default()).await;
    fake.faults().journals.page_faults = [(11, PageFault::Broken), (12, PageFault::Broken)].into();
    assert!(values.get("key").await.unwrap().unwrap().bytes == value());
    assert_eq!(fake.faults().journals.reads.len(), value().len().div_ceil(64 << 10));

    fake.faults().journals.page_faults = [11, 12].map(|node| (node, PageFault::BrokenAndFlipped)).into();
    let deadline = tokio::time::Instant::now() + Duration::from_millis(500);
    assert!(quarry_client::with_deadline(deadline, values.get("key")).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_page_is_located_again_until_the_shard_reports_a_replace_or_a_delete() {
    let (fake, _client, values) = cold_cluster(Options::default()).await;
    for replacement in [Some("new"), None] {
        fake.faults().journals.page_faults = [(11, PageFault::Missing), (12, PageFault::Missing)].into();
        fake.faults().journals.reads.clear();
        let change = async {
            until("a second round begins", || fake.faults().journals.reads.len() > 2).await;
            match replacement {
                Some(bytes) => assert!(values.put_with("key", bytes, PutMode::Replace).await.is_ok()),
                None => assert!(values.delete("key").await.is_ok()),
            }
            fake.faults().journals.page_faults.remove(&12);
        };
        let (result, ()) = tokio::join!(values.get("key"), change);
        assert_eq!(result.unwrap().map(|value| value.bytes), replacement.map(Into::into));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_waits_for_a_holder_until_its_deadline() {
    let (fake, client, values) = cold_cluster(Options { timeout: Duration::from_secs(2), ..Options::default() }).await;
    fake.faults().journals.state = Some(State::Waiting);
    let error = values.get("key").await.unwrap_err();
    assert!(matches!(&error, GetError::Waiting { holders } if *holders == [NodeId(11), NodeId(12)]), "{error:?}");
    let before = client.stats().control_calls["Locate"];
    let recover = async {
        until("the get polls", || client.stats().control_calls["Locate"] > before + 1).await;
        fake.faults().journals.state = None;
    };
    assert!(tokio::join!(patiently(values.get("key")), recover).0.unwrap().unwrap().bytes == value());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_value_fails_at_once_and_still_exists() {
    let (fake, client, values) = cold_cluster(Options::default()).await;
    fake.faults().journals.state = Some(State::Lost);
    let stat = values.stat("key").await.unwrap().unwrap();
    assert_eq!((stat.payload_bytes, stat.copies.len()), (100_000, 0));
    assert!(matches!(values.get("key").await, Err(GetError::Lost { version }) if version == stat.version));
    assert_eq!(client.stats().control_calls["Locate"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_tells_all_states_apart_in_both_classes() {
    let (fake, client, values) = cold_cluster(Options::default()).await;
    for (state, availability, available) in [
        (State::Present, Availability::Present, vec![true; 2]),
        (State::Loading, Availability::Loading, vec![true; 2]),
        (State::Waiting, Availability::Waiting, vec![false; 2]),
        (State::Lost, Availability::Lost, Vec::new()),
    ] {
        fake.faults().journals.state = Some(state);
        let status = values.status("key").await.unwrap().unwrap();
        assert_eq!((status.availability, status.payload_crc), (availability, crc32c::crc32c(&value())));
        assert_eq!(status.journaled.iter().map(|copy| copy.available).collect::<Vec<_>>(), available);
    }
    assert_eq!(values.status("other").await.unwrap(), None);
    fake.faults().journals.cold = false;
    let cache = client.create_namespace(NamespaceSpec::cache("cache")).await.unwrap().cached();
    cache.put("key", "value").await.unwrap();
    let status = cache.status("key").await.unwrap().unwrap();
    assert_eq!((status.availability, status.resident.len(), status.journaled.len()), (Availability::Present, 2, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_or_unverifiable_copies_in_memory_fall_back_to_the_journal() {
    let (fake, _client, values) = durable_cluster(2, Options::default()).await;
    values.put("damaged", value()).await.unwrap();
    // This changes only the headers, so the pages stay intact.
    values.put("another", value()).await.unwrap();
    fake.overwrite("damaged", "another");
    fake.faults().forge_batches = true;
    values.put("unverifiable", value()).await.unwrap();
    for key in ["damaged", "unverifiable"] {
        assert!(values.get(key).await.unwrap().unwrap().bytes == value());
    }
    assert_eq!(fake.faults().journals.reads.len(), 2);
    until("the damage is reported", || !fake.reports().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_reads_its_own_version_from_the_journal_or_fails() {
    let (fake, _client, values) = cold_cluster(Options::default()).await;
    let keys = [Key::new("key").unwrap()];
    assert!(matches!(values.pin(&keys, MINUTE).await, Err(PinError::NotResident { key }) if key == keys[0]));
    fake.faults().journals.cold = false;
    let pin = values.pin(&keys, MINUTE).await.unwrap();
    values.put("yek", value()).await.unwrap();
    fake.overwrite("key", "yek");
    assert!(pin.get("key").await.unwrap().unwrap().bytes == value());
    values.put_with("key", "new", PutMode::Replace).await.unwrap();
    assert!(matches!(pin.get("key").await, Err(GetError::Corrupt { .. })));
    values.delete("key").await.unwrap();
    assert!(matches!(pin.get("key").await, Err(GetError::Corrupt { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_memory_falls_back_to_the_journal() {
    let (fake, _client, values) = durable_cluster(2, Options::default()).await;
    values.put("key", value()).await.unwrap();
    fake.close_reader(0);
    fake.close_reader(1);
    assert!(values.get("key").await.unwrap().unwrap().bytes == value());
}
