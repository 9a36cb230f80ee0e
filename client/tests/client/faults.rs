//! Retries and failover after failed calls and fabric operations.

use crate::{
    cluster, content,
    fake_cluster::{FakeCluster, outcome},
    patiently, timeless, until,
};
use quarry_client::{
    CallError, Client, Clock, Cluster, ConnectError, HybridClock, Key, NamespaceSpec, Options, PutError, PutItem,
    PutMode, Refusal, SystemClock,
};
use quarry_proto::v1::{self, commit_outcome::Code};
use std::time::Duration;
use tokio::time::{Instant, timeout};

fn short_timeout() -> Options {
    Options { timeout: Duration::from_secs(2), ..Options::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_whose_reply_was_lost_is_sent_again_and_written_once() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    fake.faults().lose_replies = 1;
    let version = blocks.put("key", "value").await.unwrap();
    let stats = client.stats();
    assert_eq!(stats.control_calls["Commit"], 2);
    assert_eq!(stats.fabric_writes, 2, "it stayed in its slot");
    assert_eq!(blocks.get("key").await.unwrap().unwrap().version, version);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unanswered_commit_is_settled_by_resolving_the_key() {
    let (fake, client, blocks) = cluster(2, short_timeout()).await;
    // The first put opens the fabric endpoint, which must not use up the short timeout.
    patiently(blocks.put("first", "value")).await.unwrap();
    fake.faults().lose_replies = u32::MAX;
    let version = blocks.put("key", "value").await.unwrap();
    assert_eq!(patiently(blocks.get("key")).await.unwrap().unwrap().version, version);
    let writes = client.stats().fabric_writes;
    fake.faults().lose_replies = 0;
    fake.faults().lose_commits = u32::MAX;
    let lost = blocks.put_with("key", "another", PutMode::Replace).await;
    assert!(matches!(lost, Err(PutError::Indeterminate { .. })), "{lost:?}");
    assert_eq!(client.stats().fabric_writes, writes + 2, "it never left its slot");
    assert_eq!(patiently(blocks.get("key")).await.unwrap().unwrap().version, version);
    fake.faults().lose_commits = 0;
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_grant_is_success_only_if_the_own_version_is_current() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    fake.faults().outcomes.push_back(outcome(Code::UnknownGrant, None));
    let result = blocks.put("key", "value").await;
    assert!(matches!(result, Err(PutError::Indeterminate { .. })), "{result:?}");
    assert_eq!((fake.keys(), client.stats().fabric_writes), (0, 2), "nothing is rewritten");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn applied_refusals_lead_to_another_slab_with_the_same_version() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    for code in [Code::GrantExpired, Code::Sealed, Code::NotEnoughHolders] {
        fake.faults().outcomes.push_back(outcome(code, None));
        let key = format!("{code:?}");
        let version = blocks.put(&key, "value").await.unwrap();
        assert_eq!(blocks.get(&key).await.unwrap().unwrap().version, version);
    }
    assert_eq!(client.stats().fabric_writes, 3 * 2 * 2);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replace_overtakes_a_version_from_a_faster_clock() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    blocks.put("key", "one").await.unwrap();
    let ahead = HybridClock::at(SystemClock.wall_ms() + 60_000);
    fake.advance("key", ahead);
    let version = blocks.put_with("key", "two", PutMode::Replace).await.unwrap();
    assert!(version.clock > ahead);
    assert_eq!(&blocks.fresh().get("key").await.unwrap().unwrap().bytes[..], b"two");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_is_found_again_after_it_moved() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    for round in 0..4 {
        blocks.put(format!("key-{round}"), "value").await.unwrap();
        fake.transfer_leadership();
        assert!(blocks.fresh().get(format!("key-{round}")).await.unwrap().is_some());
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_cannot_be_armed_is_replaced_by_another() {
    let (fake, client, blocks) = cluster(3, Options::default()).await;
    fake.faults().no_arm.insert(11);
    blocks.put("key", "value").await.unwrap();
    assert_eq!(fake.copies("key"), 2);
    fake.faults().no_arm.extend([12, 13]);
    until("the slab is sealed", || fake.seals().1 == 0).await;
    client.close().await.unwrap();
    let other = fake.connect(short_timeout()).await;
    let result = other.namespace("kv").await.unwrap().put("other", "value").await;
    let expected = matches!(
        result,
        Err(PutError::TooFewHolders { needed: 2, .. } | PutError::NoSpace { .. } | PutError::Deadline { .. })
    );
    assert!(expected, "{result:?}");
    other.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_succeeds_with_the_minimum_number_of_copies() {
    let fake = FakeCluster::start(2).await;
    let client = fake.connect(Options::default()).await;
    let spec = NamespaceSpec { least: Some(1), ..NamespaceSpec::cache("easy") };
    let blocks = client.create_namespace(spec).await.unwrap().cached();
    fake.faults().no_arm.insert(12);
    blocks.put("key", "value").await.unwrap();
    assert_eq!(fake.copies("key"), 1);
    assert!(blocks.get("key").await.unwrap().is_some());
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lane_that_was_closed_by_force_leads_to_another_slab() {
    let (fake, client, blocks) = cluster(3, timeless()).await;
    blocks.put("{tag}one", content(1, 5000)).await.unwrap();
    fake.close_lane(0);
    let version = blocks.put("{tag}two", content(2, 5000)).await.unwrap();
    let value = blocks.get("{tag}two").await.unwrap().unwrap();
    assert!(value.version == version && value.bytes == content(2, 5000));
    assert_eq!(fake.copies("{tag}two"), 2);
    assert!(client.stats().fabric_failures > 0);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_lane_causes_no_timeout_and_does_not_mark_its_node_failed() {
    // The put would time out if it waited for an attempt timeout or for an avoided node.
    let options = Options {
        attempt_timeout: Duration::from_secs(60),
        timeout: Duration::from_secs(20),
        idle: Duration::from_secs(60),
        ..Options::default()
    };
    let (fake, client, blocks) = cluster(2, options).await;
    blocks.put("{tag}one", content(1, 5_000)).await.unwrap();
    blocks.put("{tag}large", content(2, 60_000)).await.unwrap();
    fake.close_lane(0);
    // These reads let the fabric notice the broken connection, so the next write fails to connect.
    for _ in 0..10 {
        assert!(blocks.fresh().get("{tag}one").await.unwrap().is_some());
    }
    blocks.put("{tag}two", content(3, 5_000)).await.unwrap();
    let lost = client.stats().lost_lane_writes;
    assert!(lost > 0, "it went through the lane that was closed");
    assert_eq!(fake.grants().len(), 3, "one new slab was enough");
    // The slab for large values used the same lane, so it was retired without a failed write.
    let writes = client.stats().fabric_writes;
    blocks.put("{tag}larger", content(4, 60_000)).await.unwrap();
    assert_eq!((fake.grants().len(), client.stats().fabric_writes), (4, writes + 2));
    assert_eq!((client.stats().lost_lane_writes, fake.avoiding()), (lost, 0));
    for (key, seed, length) in [("{tag}one", 1, 5_000), ("{tag}two", 3, 5_000), ("{tag}larger", 4, 60_000)] {
        assert_eq!(blocks.get(key).await.unwrap().unwrap().bytes, content(seed, length));
        assert_eq!(fake.copies(key), 2);
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_fails_over_from_a_coordinator_that_lost_the_grant() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    fake.faults().unknown_grant.insert(11);
    blocks.put("one", "value").await.unwrap();
    fake.faults().unknown_grant.insert(12);
    let writes = client.stats().fabric_writes;
    fake.faults().outcomes.clear();
    let short = fake.connect(short_timeout()).await;
    let result = short.namespace("kv").await.unwrap().put("{tag}two", "value").await;
    // The deadline can fall in any step. During a Commit it makes the outcome unknown.
    let ended = |error: &PutError| {
        matches!(error, PutError::Deadline { .. } | PutError::TooFewHolders { .. } | PutError::Indeterminate { .. })
    };
    assert!(result.as_ref().is_err_and(ended), "{result:?}");
    assert!(short.stats().fabric_writes > 2, "nothing was logged, so other slabs were tried");
    assert_eq!(client.stats().fabric_writes, writes);
    short.close().await.unwrap();
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_space_is_retried_unless_it_is_terminal() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    let refusal = |terminal| {
        Refusal::NoSpace(v1::NoSpace { resource: "memory".into(), retry_after_ms: 20, terminal, ..Default::default() })
    };
    fake.faults().refuse_grants.extend([refusal(false), refusal(false)]);
    blocks.put("one", "value").await.unwrap();
    until("the slab is sealed", || fake.seals().1 == 0).await;
    fake.faults().refuse_grants.push_back(refusal(true));
    let full = blocks.put("{tag}two", "value").await;
    assert!(matches!(full, Err(PutError::NoSpace { retry_after: None, .. })), "{full:?}");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_succeed_after_idle_hours() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    let silence = || fake.advance_log_time(Duration::from_secs(3 * 3600));
    silence();
    client.create_namespace(NamespaceSpec::cache("other")).await.unwrap();
    silence();
    blocks.put("key", "value").await.unwrap();
    silence();
    let pin = blocks.pin(&[Key::new("key").unwrap()], Duration::from_secs(60)).await.unwrap();
    silence();
    pin.renew(Duration::from_secs(90)).await.unwrap();
    silence();
    assert!(blocks.delete("key").await.unwrap().is_some());
    let calls = client.stats().control_calls;
    // One attempt with the stale ID and one with a new ID.
    assert_eq!(["Pin", "Delete"].map(|method| calls[method]), [2, 2]);
    assert_eq!(calls["KeepPins"], 1, "a renewal has no ID");
    // Many concurrent puts that all need a new slab.
    silence();
    let items = (0..300).map(|number| PutItem::create(Key::new(format!("{number}")).unwrap(), content(number, 5_000)));
    for result in blocks.put_many(items.collect()).await {
        result.unwrap();
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_command_gets_a_new_id_if_its_old_id_was_already_stale() {
    let (fake, client, blocks) = cluster(2, Options::default()).await;
    blocks.put("key", "value").await.unwrap();
    fake.advance_log_time(Duration::from_secs(3600));
    fake.faults().lose_commands = 1;
    assert!(blocks.delete("key").await.unwrap().is_some());
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn connecting_to_a_wrong_or_unreachable_cluster_fails() {
    let fake = FakeCluster::start(1).await;
    let good = fake.cluster();
    let other = Cluster { uuid: quarry_client::ClusterUuid([8; 16]), ..good.clone() };
    let refused = Client::connect(other, short_timeout()).await;
    assert!(matches!(refused, Err(ConnectError::Call(CallError::Untrusted { .. }))), "{refused:?}");
    // A socket that does not listen keeps its port from other tests, and refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let unreachable = Cluster { metas: vec![closed.local_addr().unwrap().to_string()], ..good };
    let refused = Client::connect(unreachable, short_timeout()).await;
    assert!(matches!(refused, Err(ConnectError::Call(CallError::Unreachable { .. }))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_honours_the_overall_deadline() {
    let fake = FakeCluster::start(1).await;
    // This listener accepts connections but never replies.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let unreachable = Cluster { metas: vec![silent.local_addr().unwrap().to_string()], ..fake.cluster() };
    let hour = Duration::from_secs(3600);
    let until = Some(Instant::now() + Duration::from_millis(200));
    let options = Options { timeout: hour, attempt_timeout: hour, until, ..Options::default() };
    let refused =
        timeout(Duration::from_secs(30), Client::connect(unreachable, options)).await.expect("connect returns");
    assert!(matches!(refused, Err(ConnectError::Call(CallError::Unreachable { .. }))), "{refused:?}");
}
