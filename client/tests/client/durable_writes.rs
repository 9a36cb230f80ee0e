//! Puts of durable values: options, full journals, slow disks and restores.

use crate::{content, durable_cluster, fake_cluster::outcome, until};
use quarry_client::{Key, NamespaceSpec, NodeId, Options, PutError, PutItem, PutMode, PutOptions, Refusal};
use quarry_proto::v1::{self, commit_outcome::Code};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 3600);

#[tokio::test(flavor = "multi_thread")]
async fn only_puts_with_equal_options_share_a_slab() {
    let (fake, _client, values) = durable_cluster(2, Options { idle: DAY, ..Options::default() }).await;
    let held = values.with_put_options(PutOptions::new().copies(3).ttl(30 * DAY));
    let bulk = values.with_put_options(PutOptions::new().bulk(true));
    values.put("{tag}1", "value").await.unwrap();
    held.put("{tag}2", "value").await.unwrap();
    held.fresh().put("{tag}3", "value").await.unwrap();
    bulk.reserve("{tag}4", 5).await.unwrap().put(PutMode::Create).await.unwrap();
    assert_eq!(fake.faults().journals.terms, [(0, 0, false), (3, 2_592_000_000, false), (0, 0, true)]);
    assert_eq!(fake.grants().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn options_out_of_range_or_for_a_cache_are_refused_before_any_grant() {
    let (fake, client, durable) = durable_cluster(2, Options::default()).await;
    let cache = client.create_namespace(NamespaceSpec::cache("cache")).await.unwrap();
    let none = PutOptions::new();
    for (namespace, options, name) in [
        (&durable, none.copies(0), "copies"),
        (&durable, none.copies(4), "copies"),
        (&durable, none.ttl(Duration::from_micros(999)), "hold"),
        (&durable, none.ttl(30 * DAY + Duration::from_millis(1)), "hold"),
        (&cache, none.copies(2), "copies"),
        (&cache, none.ttl(DAY), "hold"),
        (&cache, none.bulk(true), "bulk"),
    ] {
        let values = namespace.with_put_options(options);
        for error in [values.put("key", "value").await.unwrap_err(), values.reserve("key", 5).await.unwrap_err()] {
            assert!(matches!(error, PutError::InvalidOption { option, .. } if option == name), "{error}");
            // The field keeps its released value, and the message has the manual's name.
            let documented = if name == "hold" { "ttl" } else { name };
            assert!(error.to_string().starts_with(&format!("the put option {documented} needs")), "{error}");
        }
    }
    assert!(fake.grants().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_full_journal_is_passed_over_but_still_takes_cache_values() {
    let (fake, client, values) = durable_cluster(3, Options::default()).await;
    let cache = client.create_namespace(NamespaceSpec::cache("cache")).await.unwrap();
    fake.faults().journals.room.insert(11, 0);
    for (namespace, holders) in [(values, [12, 13]), (cache, [11, 12])] {
        namespace.put("key", "value").await.unwrap();
        assert_eq!(namespace.status("key").await.unwrap().unwrap().resident, holders.map(NodeId));
    }
    assert_eq!(fake.seals().0[0], 0, "the refused grant was sealed empty");
}

#[tokio::test(flavor = "multi_thread")]
async fn slabs_shrink_to_the_room_in_the_journal() {
    let (fake, _client, values) = durable_cluster(2, Options::default()).await;
    fake.faults().journals.room.insert(12, 5000);
    values.put("key", content(1, 4096)).await.unwrap();
    assert_eq!(fake.grants(), [8, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_fails_with_no_space_in_the_journal_unless_room_is_expected() {
    let (fake, _client, values) = durable_cluster(2, Options::default()).await;
    fake.faults().journals.room.insert(12, 0);
    let error = values.put("key", "value").await.unwrap_err();
    assert!(matches!(&error, PutError::NoSpace { resource, retry_after: None } if resource.contains("journal")));
    assert_eq!(fake.seals(), (vec![0], 0));
    fake.faults().journals.cleaning = true;
    let clean = async {
        until("the put retries", || fake.grants().len() > 2).await;
        fake.faults().journals.room.clear();
    };
    tokio::join!(values.put("key", "value"), clean).0.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_durable_put_polls_for_memory_sooner_than_the_shard_predicts() {
    let (fake, _client, values) = durable_cluster(2, Options::default()).await;
    let full = Refusal::NoSpace(v1::NoSpace { retry_after_ms: 30_000, ..Default::default() });
    fake.faults().refuse_grants.extend(vec![full; 12]);
    values.put("key", "value").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_outlasts_the_attempt_timeout_and_a_hanging_coordinator() {
    let options = Options { attempt_timeout: Duration::from_millis(700), ..Options::default() };
    let (fake, client, values) = durable_cluster(2, options).await;
    fake.faults().journals.sync_time = [(11, Duration::from_secs(1)), (12, DAY)].into();
    // Consecutive grants begin with different coordinators.
    tokio::try_join!(values.put("small", "value"), values.put("large", content(1, 4096))).unwrap();
    assert_eq!(client.stats().control_calls["Commit"], 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_leaves_a_slab_whose_holders_did_not_confirm() {
    let (fake, _client, values) = durable_cluster(2, Options { idle: DAY, ..Options::default() }).await;
    fake.faults().outcomes.push_back(outcome(Code::NotEnoughHolders, None));
    values.put("key", "value").await.unwrap();
    until("the first slab is sealed", || fake.seals() == (vec![1], 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_continues_after_a_restore_with_another_shard_count() {
    let (fake, _client, values) = durable_cluster(2, Options::default()).await;
    fake.faults().journals.cold = true;
    let keys: Vec<Key> = (0..24).map(|number| Key::new(format!("key-{number:02}")).unwrap()).collect();
    fake.restore(3);
    let items = keys[..12].iter().map(|key| PutItem::create(key.clone(), key.as_bytes().to_vec()));
    assert!(values.put_many(items.collect()).await.iter().all(Result::is_ok));

    let wanted: Vec<_> = keys[12..].iter().map(|key| (key.clone(), 6)).collect();
    let mut frames = values.reserve_many(&wanted).await.unwrap();
    for (index, (key, _)) in wanted.iter().enumerate() {
        frames.payload_mut(index).copy_from_slice(key.as_bytes());
    }
    fake.restore(2);
    assert!(frames.put(PutMode::Create).await.iter().all(Result::is_ok));

    fake.restore(5);
    for (key, result) in keys.iter().zip(values.get_many(&keys).await) {
        assert_eq!(result.unwrap().unwrap().bytes, key.as_bytes());
    }
    fake.restore(1);
    assert_eq!(values.exists_many(&keys).await.unwrap(), 24);
    fake.restore(4);
    assert_eq!(values.list("", None, 100).await.unwrap().entries.len(), 24);
    fake.restore(3);
    assert!(values.delete_many(&keys).await.iter().all(|result| matches!(result, Ok(Some(_)))));
}
