//! Meta nodes with skewed wall clocks (*Log time is monotonic*, *Leases hold*).

use crate::{
    cluster::{Cluster, Node, until},
    fakes::{DataNode, Writer, entry, wall_ms},
};
use quarry_meta::WallClock;
use quarry_proto::{
    refusal::Refusal,
    v1::{self, commit_outcome::Code},
};
use quarry_wire::version::HybridClock;
use std::{
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

const HOUR_MS: i64 = 3_600_000;
/// The wall clock offset of the node in the next test.
static AHEAD_MS: AtomicI64 = AtomicI64::new(0);

#[tokio::test(flavor = "multi_thread")]
async fn wall_clock_jumps_affect_only_the_version_check() {
    // A node with peers would go on believing their last readings for a moment.
    let cluster = Cluster::blank_of(1, 1, |config| {
        config.wall = WallClock::new(|| wall_ms().saturating_add_signed(AHEAD_MS.load(Ordering::SeqCst)));
    })
    .await;
    cluster.bootstrap().await;
    let node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let grant = writer.grant(&cluster).await;
    let send = async |entry: &v1::CommitEntry| {
        let entries = [entry.clone()];
        let request = writer.publish(&grant, &entries, &[node.attest(&grant, &entries)]);
        let reply = cluster.call_leader(async |node: &Node| node.control().publish(request.clone()).await).await;
        reply.map(|reply| reply.outcomes[0].code())
    };
    let resolve = writer.resolve(&["key-0"], 2_000);
    let leased = async || {
        let reply =
            cluster.call_leader(async |node: &Node| node.control().resolve(resolve.clone()).await).await.unwrap();
        (reply.items[0].found, reply.lease_ms)
    };
    let began = Instant::now();
    // Commit a new entry, because an older stamp would include time before the measurement.
    assert_eq!(send(&entry(3, "key-3")).await, Ok(Code::Committed));
    let first = cluster.request(1).await.applied_ms;
    let mut last = first;
    for (slot, ahead) in (0..).zip([0, HOUR_MS, -HOUR_MS]) {
        AHEAD_MS.store(ahead, Ordering::SeqCst);
        let commit = entry(slot, &format!("key-{slot}"));
        if ahead < 0 {
            // Every version is in the future for this leader. The refusal is definite: nothing is logged.
            let refused = send(&commit).await;
            assert!(matches!(refused, Err(Refusal::VersionAhead(_))), "{refused:?}");
            AHEAD_MS.store(0, Ordering::SeqCst);
        }
        assert_eq!(send(&commit).await, Ok(Code::Committed), "the grant did not expire when the clock jumped");
        AHEAD_MS.store(ahead, Ordering::SeqCst);
        assert_eq!(leased().await, (true, 2_000));
        // Log time never decreases or outruns real time.
        let now = cluster.request(1).await.applied_ms;
        let elapsed = began.elapsed() + Duration::from_millis(1);
        assert!(now >= last && u128::from(now - first) <= elapsed.as_millis(), "{now} after {first} in {elapsed:?}");
        last = now;
    }
    // A future version that a fast clock admitted can still be replaced after the clock is corrected, by the version
    // one tick above it.
    AHEAD_MS.store(HOUR_MS, Ordering::SeqCst);
    let far = HybridClock::at(wall_ms() + 3_000_000);
    let replace = v1::PutMode { kind: v1::put_mode::Kind::Replace.into(), expected: None };
    let future = v1::CommitEntry { clock: far.0, mode: Some(replace), ..entry(4, "key-0") };
    assert_eq!(send(&future).await, Ok(Code::Committed));
    AHEAD_MS.store(0, Ordering::SeqCst);
    let other = v1::CommitEntry { slot: 5, clock: far.0 + 5_000_000_000, ..future.clone() };
    let refused = send(&other).await;
    assert!(matches!(refused, Err(Refusal::VersionAhead(_))), "{refused:?}");
    let next = v1::CommitEntry { slot: 6, clock: far.next(wall_ms()).0, ..future };
    assert_eq!(send(&next).await, Ok(Code::Committed));
}

/// The node whose clock is half an hour behind, or 0.
static LATE_NODE: AtomicU64 = AtomicU64::new(0);

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_clock_falls_behind_refuses_no_put_and_hands_over() {
    let cluster = Cluster::with(1, |config| {
        let node = config.node.0;
        let behind_ms = move || if LATE_NODE.load(Ordering::SeqCst) == node { 1_800_000 } else { 0 };
        config.wall = WallClock::new(move || wall_ms() - behind_ms());
    })
    .await;
    let data_node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let leader = cluster.leader(1).await;
    let status = async |node: &Node| node.admin().status(v1::StatusRequest {}).await.unwrap().into_inner();
    let send = async |entry: v1::CommitEntry| {
        let (grant, entries) = (writer.grant(&cluster).await, [entry]);
        let request = writer.publish(&grant, &entries, &[data_node.attest(&grant, &entries)]);
        cluster.call_leader(async |node: &Node| node.control().publish(request.clone()).await).await
    };
    let late = cluster.nodes.iter().find(|node| node.id == leader).unwrap();
    LATE_NODE.store(leader.0, Ordering::SeqCst);
    until("the node knows that its clock is wrong", async || status(late).await.draining.then_some(())).await;
    let impairments = status(late).await.impairments;
    assert!(impairments.len() == 1 && impairments[0].contains(" s behind those of the other"), "{impairments:?}");
    until("it leads nothing", async || status(late).await.groups.iter().all(|it| it.role != "leader").then_some(()))
        .await;
    for node in cluster.nodes.iter().filter(|node| node.id != leader) {
        assert_eq!(status(node).await.impairments, Vec::<String>::new());
    }
    assert_eq!(send(entry(0, "after the transfer")).await.unwrap().outcomes[0].code(), Code::Committed);

    // The next leader's clock falls behind too, and the put comes before it has noticed.
    LATE_NODE.store(0, Ordering::SeqCst);
    until("the node accepts leaderships again", async || (!status(late).await.draining).then_some(())).await;
    LATE_NODE.store(cluster.leader(1).await.0, Ordering::SeqCst);
    assert_eq!(send(entry(0, "before the transfer")).await.unwrap().outcomes[0].code(), Code::Committed);
    let ahead = v1::CommitEntry { clock: HybridClock::at(wall_ms() + 1_800_000).0, ..entry(0, "from the future") };
    assert!(matches!(send(ahead).await, Err(Refusal::VersionAhead(_))));
}
