//! Pinning, renewal, expiry and release.

use crate::{cluster, content, fake_cluster::FakeCluster, reads::JumpingClock, unhedged, until};
use quarry_client::{
    CallError, Client, Clock, GetError, Key, Namespace, NamespaceSpec, Options, PinError, PutItem, PutMode, Refusal,
};
use quarry_proto::v1;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

const MINUTE: Duration = Duration::from_secs(60);

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn calls(client: &Client, method: &str) -> u64 {
    client.stats().control_calls.get(method).copied().unwrap_or(0)
}

/// A cluster whose client's clock can be set ahead.
async fn cluster_with_clock() -> (FakeCluster, Client, Namespace, Arc<JumpingClock>) {
    let (fake, clock) = (FakeCluster::start(2).await, Arc::new(JumpingClock::default()));
    let client = fake.connect(Options { clock: Arc::clone(&clock) as Arc<dyn Clock>, ..Options::default() }).await;
    let blocks = client.create_namespace(unhedged()).await.unwrap().cached();
    (fake, client, blocks, clock)
}

#[tokio::test(flavor = "multi_thread")]
async fn pinned_values_stay_readable_after_replace_and_delete() {
    for length in [3_000, 300_000] {
        let (fake, client, blocks) = cluster(2, Options::default()).await;
        let names = [key("replaced"), key("deleted"), key("absent"), key("kept")];
        let mut versions = Vec::new();
        for (seed, name) in [(1, &names[0]), (2, &names[1]), (4, &names[3])] {
            versions.push(blocks.put(name, content(seed, length)).await.unwrap());
        }
        let pin = blocks.pin(&names, MINUTE).await.unwrap();
        assert_eq!(fake.pins().iter().sum::<usize>(), 3);
        assert!(pin.remaining() > MINUTE / 2 && pin.remaining() < MINUTE);
        blocks.put_with(&names[0], content(9, length), PutMode::Replace).await.unwrap();
        blocks.delete(&names[1]).await.unwrap();
        blocks.put(&names[2], "later").await.unwrap();
        assert!(
            blocks.get(&names[0]).await.unwrap().unwrap().bytes == content(9, length),
            "a plain get sees the new value"
        );
        let resolves = calls(&client, "Resolve");
        let buffers = client.buffers(4 << 20).unwrap();
        let all = pin.get_many(&names).await;
        let items = names.iter().map(|name| (name.clone(), buffers.try_take(1 << 19).unwrap())).collect();
        let into = pin.get_into_many(items).await;
        for (place, (value, (mut buffer, got))) in all.into_iter().zip(into).enumerate() {
            let (value, got) = (value.unwrap(), got.unwrap());
            let one = pin.get(&names[place]).await.unwrap();
            let (_, other) = pin.get_into(&names[place], buffers.try_take(1 << 19).unwrap()).await;
            assert_eq!((&one, other.unwrap()), (&value, got));
            let expected = [Some((1, versions[0])), Some((2, versions[1])), None, Some((4, versions[2]))][place];
            assert_eq!(pin.version(&names[place]), expected.map(|(_, version)| version));
            assert_eq!(pin.payload_bytes(&names[place]), expected.map(|_| length as u64));
            match expected {
                None => assert!(value.is_none() && got.is_none()),
                Some((seed, version)) => {
                    let value = value.unwrap();
                    assert!(value.bytes == content(seed, length) && value.version == version);
                    assert_eq!(got.unwrap().version, version);
                    assert!(buffer.bytes()[..length] == content(seed, length));
                }
            }
        }
        assert_eq!(calls(&client, "Resolve"), resolves, "pinned reads do not resolve");
        assert!(pin.get("never named").await.unwrap().is_none());
        pin.release().await.unwrap();
        assert!(fake.pins().is_empty());
        client.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_and_partly_refused_pins_are_released() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    // The keys span both shards and exceed the limit of one pin request.
    let keys: Vec<Key> = (0..1_400).map(|number| key(&format!("key-{number}"))).collect();
    let puts = blocks.put_many(keys.iter().map(|key| PutItem::create(key.clone(), "x")).collect()).await;
    assert!(puts.iter().all(Result::is_ok));
    let pin = blocks.pin(&keys, MINUTE).await.unwrap();
    assert!(fake.pins().len() >= 3, "{:?}", fake.pins());
    assert_eq!(fake.pins().iter().sum::<usize>(), keys.len());
    assert!(pin.get_many(&keys).await.iter().all(|value| matches!(value, Ok(Some(_)))));
    drop(pin);
    until("the dropped pin is released", || fake.pins().is_empty()).await;
    fake.faults().refuse_pins.push_back(Refusal::Malformed(v1::Malformed::default()));
    let refused = blocks.pin(&keys, MINUTE).await;
    assert!(matches!(refused, Err(PinError::Call(_))), "{refused:?}");
    until("the other parts are released", || fake.pins().is_empty()).await;
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_expires_unless_it_is_renewed() {
    let (_fake, client, blocks, clock) = cluster_with_clock().await;
    blocks.put("key", content(1, 3_000)).await.unwrap();
    let pin = blocks.pin(&[key("key")], MINUTE).await.unwrap();
    clock.ahead_ms.fetch_add(50_000, Ordering::SeqCst);
    pin.get("key").await.unwrap().unwrap();
    pin.renew(MINUTE).await.unwrap();
    clock.ahead_ms.fetch_add(50_000, Ordering::SeqCst);
    pin.get("key").await.unwrap().unwrap();
    pin.renew(Duration::from_millis(1)).await.unwrap();
    clock.ahead_ms.fetch_add(5_000, Ordering::SeqCst);
    pin.get("key").await.unwrap().expect("renewal never shortens a pin");
    clock.ahead_ms.fetch_add(5_000, Ordering::SeqCst);
    assert_eq!(pin.remaining(), Duration::ZERO);
    let reads = client.stats().fabric_reads;
    assert!(matches!(pin.get("key").await, Err(GetError::PinOver)));
    let buffers = client.buffers(1 << 16).unwrap();
    let (_, into) = pin.get_into("key", buffers.try_take(1 << 14).unwrap()).await;
    assert!(matches!(into, Err(GetError::PinOver)), "{into:?}");
    assert_eq!(client.stats().fabric_reads, reads);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn data_that_arrives_after_pin_expiry_is_rejected() {
    let (_fake, client, blocks, clock) = cluster_with_clock().await;
    blocks.put("key", content(1, 3_000)).await.unwrap();
    let pin = blocks.pin(&[key("key")], Duration::from_secs(5)).await.unwrap();
    pin.get("key").await.unwrap().unwrap();
    // A pinned get reads the clock four times before its verification. Jump six seconds at that.
    clock.readings.store(5, Ordering::SeqCst);
    let reads = client.stats().fabric_reads;
    assert!(matches!(pin.get("key").await, Err(GetError::PinOver)));
    assert_eq!((client.stats().fabric_reads, clock.readings.load(Ordering::SeqCst)), (reads + 1, 0));
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pins_and_renewals_start_when_their_request_is_sent() {
    let (_fake, client, blocks, clock) = cluster_with_clock().await;
    blocks.put("key", content(1, 3_000)).await.unwrap();
    let five = Duration::from_secs(5);
    // The first clock reading precedes the request. The second is six seconds later.
    clock.readings.store(2, Ordering::SeqCst);
    let pin = blocks.pin(&[key("key")], five).await.unwrap();
    assert_eq!(pin.remaining(), Duration::ZERO);
    assert!(matches!(pin.get("key").await, Err(GetError::PinOver)));
    clock.readings.store(2, Ordering::SeqCst);
    pin.renew(five).await.unwrap();
    assert_eq!(pin.remaining(), Duration::ZERO);
    assert!(matches!(pin.get("key").await, Err(GetError::PinOver)));
    pin.renew(five).await.unwrap();
    pin.get("key").await.unwrap().unwrap();
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_lasts_no_longer_than_the_shard_granted() {
    let (fake, client, blocks, clock) = cluster_with_clock().await;
    blocks.put("key", content(1, 3_000)).await.unwrap();
    fake.faults().pin_ms_max = Some(10_000);
    let pin = blocks.pin(&[key("key")], MINUTE).await.unwrap();
    clock.ahead_ms.fetch_add(5_000, Ordering::SeqCst);
    pin.get("key").await.unwrap().unwrap();
    clock.ahead_ms.fetch_add(5_000, Ordering::SeqCst);
    assert!(matches!(pin.get("key").await, Err(GetError::PinOver)));
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pin_errors_report_limits_invalid_durations_and_expiry() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    blocks.put("key", "value").await.unwrap();
    let names = [key("key")];
    let limited = v1::TooManyRequests {
        resource: "pins of one client in a shard".to_owned(),
        limit: 7,
        found: 8,
        retry_after_ms: 90_000,
    };
    fake.faults().refuse_pins.push_back(Refusal::TooManyRequests(limited));
    match blocks.pin(&names, MINUTE).await {
        Err(PinError::TooMany { resource, limit, retry_after }) => {
            assert_eq!((&resource[..], limit, retry_after), ("pins of one client in a shard", 7, MINUTE * 3 / 2));
        }
        other => panic!("{other:?}"),
    }
    for duration in [Duration::ZERO, Duration::from_micros(999), MINUTE * 10 + Duration::from_millis(1)] {
        let refused = blocks.pin(&names, duration).await;
        assert!(matches!(refused, Err(PinError::Duration { found, .. }) if found == duration), "{refused:?}");
    }
    let pin = blocks.pin(&names, MINUTE).await.unwrap();
    assert!(matches!(pin.renew(Duration::ZERO).await, Err(PinError::Duration { .. })));
    fake.expire_pins();
    assert!(matches!(pin.renew(MINUTE).await, Err(PinError::Over)));
    pin.release().await.expect("releasing an expired pin succeeds");
    let nothing = blocks.pin(&[key("absent")], MINUTE).await.unwrap();
    assert!(nothing.get("absent").await.unwrap().is_none() && fake.pins().is_empty());
    nothing.renew(MINUTE).await.unwrap();
    nothing.release().await.unwrap();
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_get_fails_over_from_a_damaged_copy() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    blocks.put("key", content(1, 3_000)).await.unwrap();
    let pin = blocks.pin(&[key("key")], MINUTE).await.unwrap();
    for holder in 0..2 {
        fake.damage("key", holder);
        let read = pin.get("key").await;
        if holder == 0 {
            assert!(read.unwrap().unwrap().bytes == content(1, 3_000));
        } else {
            assert!(matches!(read, Err(GetError::Corrupt { .. })), "{read:?}");
        }
    }
    assert!(client.stats().damaged_copies > 0);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_invalidates_only_the_pinned_copies_of_revoked_holders() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    let mut spec = NamespaceSpec::cache("lone");
    spec.copies = 1;
    let lone = client.create_namespace(spec).await.unwrap().cached();
    lone.put("key", content(1, 3_000)).await.unwrap();
    let pin = lone.pin(&[key("key")], MINUTE).await.unwrap();
    pin.get("key").await.unwrap().unwrap();
    // The client learns of a new list only through its number in an unrelated reply.
    let revoke = async |number, holder| {
        fake.revoke(number, &[holder]);
        fake.faults().revocations = number;
        assert!(blocks.get("absent").await.unwrap().is_none());
    };
    revoke(4, 1).await;
    assert!(pin.get("key").await.unwrap().unwrap().bytes == content(1, 3_000), "its holder is not revoked");
    revoke(5, 0).await;
    let reads = client.stats().fabric_reads;
    let result = pin.get("key").await;
    assert!(matches!(result, Err(GetError::Call(CallError::Untrusted { .. }))), "{result:?}");
    assert_eq!(client.stats().fabric_reads, reads, "no read uses a revoked attestation");
    client.close().await.unwrap();
}
