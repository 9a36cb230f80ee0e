//! Versions: clock skew, listing, and reclaiming the memory of replaced values.

use quarry_client::{Key, PutError, PutMode};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, commit_outcome::Code},
};
use quarry_tests::{
    TestCluster,
    calls::CallFailure,
    cluster::create_namespace,
    raw::{Framed, GrantParams},
    seed::pattern,
    shared, soon,
};
use quarry_wire::{
    ids::NodeId,
    limits::{VERSION_AHEAD_MAX, extent_bytes},
    version::HybridClock,
};
use std::{collections::BTreeSet, time::Duration};

const BOTH: [NodeId; 2] = [NodeId(101), NodeId(102)];

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap()
}

/// Covers the version checks in `meta/state/src/shard/writes/commits.rs` and `meta/src/service/control/publish.rs`. A client advances
/// its clock past the version in a refusal.
#[tokio::test]
async fn stale_and_far_future_versions_are_refused_and_small_skew_is_tolerated() {
    let cluster = shared().await;
    let (client, blocks) = cluster.namespace().await;
    let raw = cluster.raw().await;
    let params = GrantParams {
        namespace: blocks.info().id,
        slot_size: 4096,
        slots: 4,
        ttl: Duration::from_secs(20),
        avoid: Vec::new(),
    };
    let grant = raw.grant(&params).await.unwrap();
    let armed = raw.arm_all(&grant).await;
    let replace = async |frame: &Framed| {
        raw.write_frame(&grant, &armed, frame).await;
        let mode = v1::PutMode { kind: v1::put_mode::Kind::Replace.into(), expected: None };
        let entry = v1::CommitEntry { mode: Some(mode), ..frame.entry.clone() };
        raw.commit(BOTH[0], &grant, BOTH, vec![entry]).await
    };
    let current = blocks.put("key", "current").await.unwrap();
    let behind = raw.frame_at(HybridClock(current.clock.0 - 1), &grant, 0, "key", b"behind");
    let outcomes = replace(&behind).await.unwrap();
    assert_eq!((outcomes[0].code(), outcomes[0].version.clone()), (Code::StaleVersion, Some(current.into())));
    let now = current.clock.wall_ms();
    let far = HybridClock::at(now + 2 * ms(VERSION_AHEAD_MAX));
    match replace(&raw.frame_at(far, &grant, 1, "key", b"from the future")).await {
        Err(CallFailure::Refused(Refusal::VersionAhead(refusal))) => {
            assert_eq!((refusal.version_ms, refusal.limit_ms), (far.wall_ms(), ms(VERSION_AHEAD_MAX)));
            assert!(refusal.wall_ms >= now && refusal.wall_ms < far.wall_ms() - refusal.limit_ms);
        }
        other => panic!("{other:?}"),
    }
    let seen = blocks.fresh().get("key").await.unwrap().unwrap();
    assert_eq!((&seen.bytes[..], seen.version), (&b"current"[..], current));

    let ahead = raw.frame_at(HybridClock::at(now + ms(VERSION_AHEAD_MAX) / 2), &grant, 2, "key", b"ahead");
    assert_eq!(replace(&ahead).await.unwrap()[0].code(), Code::Committed);
    assert_eq!(blocks.fresh().get("key").await.unwrap().unwrap().version, ahead.version);
    // A client that has not seen the future version can still replace it.
    let other = cluster.client().await;
    let theirs = other.namespace(&blocks.info().name).await.unwrap();
    let over = theirs.put_with("key", "over it", PutMode::Replace).await.unwrap();
    assert!(over > ahead.version, "{over} is not above {}", ahead.version);
    let seen = blocks.fresh().get("key").await.unwrap().unwrap();
    assert_eq!((&seen.bytes[..], seen.version), (&b"over it"[..], over));
    assert_eq!(theirs.delete("key").await.unwrap(), Some(over));
    for client in [other, client] {
        client.close().await.unwrap();
    }
}

#[tokio::test]
async fn paged_list_returns_each_key_once_despite_concurrent_changes() {
    let cluster = shared().await;
    let (client, blocks) = cluster.namespace().await;
    let mut expected = BTreeSet::new();
    for number in 0..40 {
        let key = format!("{}/{number:02}", ["a", "b"][number % 2]);
        blocks.put(&key, pattern(number as u64, number)).await.unwrap();
        if number % 2 == 0 {
            expected.insert(Key::new(key).unwrap());
        }
    }
    let (mut listed, mut after, mut pages) = (Vec::new(), None, 0);
    loop {
        let page = blocks.list("a/", after.as_ref(), 6).await.unwrap();
        assert!(page.entries.len() <= 6);
        for entry in page.entries {
            let stat = blocks.stat(&entry.key).await.unwrap().unwrap();
            assert_eq!((entry.version, entry.payload_bytes), (stat.version, stat.payload_bytes));
            listed.push(entry.key);
        }
        pages += 1;
        let Some(last) = page.after else { break };
        // Delete the cursor key, and insert a key before the cursor and one under the other prefix.
        blocks.delete(&last).await.unwrap();
        blocks.put(format!("a/!{pages}"), "before all others").await.unwrap();
        blocks.put(format!("b/!{pages}"), "of the other prefix").await.unwrap();
        after = Some(last);
    }
    assert!(pages >= 4, "{pages} pages");
    assert!(listed.is_sorted());
    assert_eq!(listed.iter().cloned().collect::<BTreeSet<_>>(), expected);
    assert_eq!(listed.len(), expected.len(), "no key twice");
    client.close().await.unwrap();
}

/// Each value fills one grant and one extent, so freed memory never waits for a grant's expiry.
#[tokio::test]
async fn memory_of_replaced_versions_is_reclaimed() {
    const REGION: u64 = 1 << 20;
    let cluster = TestCluster::start_small(1, REGION).await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let room = REGION / extent_bytes(REGION);
    let (mut version, mut written) = (None, 0);
    while written < room + room / 4 {
        match blocks.put_with("key", pattern(written, 50_000), PutMode::Replace).await {
            Ok(next) => {
                assert!(Some(next) > version);
                version = Some(next);
                written += 1;
            }
            // All older versions are in quarantine.
            Err(PutError::NoSpace { .. } | PutError::Deadline { .. }) => {}
            Err(other) => panic!("{other}"),
        }
        assert_eq!(blocks.stat("key").await.unwrap().map(|stat| stat.version), version);
    }
    let value = blocks.get("key").await.unwrap().unwrap();
    assert!(Some(value.version) == version && value.bytes == pattern(written - 1, 50_000));
    client.close().await.unwrap();
    soon("the memory of older versions comes back", async || {
        let space = cluster.space().await;
        let one = 50_000..100_000;
        ([space.granted, space.pinned, space.resting] == [0; 3] && one.contains(&space.committed)).then_some(())
    })
    .await;
}
