//! Edge cases of fencing: shared lanes, forced lane closure, a partitioned node and a faulty control plane.

use crate::support::{
    FakeMeta, Peer, SLOT, arm, commit, commit_as, frame, grant, node, node_with, reason, sign, status, writer,
};
use quarry_proto::{
    refusal::Refusal,
    v1::{arm_refused::Reason, commit_outcome::Code},
};
use quarry_wire::{
    grant::Grant,
    ids::{GrantId, LendNumber, ShardId},
    units::Offset,
};
use std::{collections::BTreeSet, time::Duration};

/// Timeout of a call that is expected to get no reply.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

#[tokio::test]
async fn writers_beyond_the_lane_limit_share_lanes_and_commit() {
    let meta = FakeMeta::start().await;
    let a = node_with(&meta, 10, |config| config.lanes_max = 4).await.unwrap();
    let peer = Peer::new();
    let mut lanes = BTreeSet::new();
    let mut keys = BTreeSet::new();
    for number in 0..16_u8 {
        let grant = grant(&meta, &[a.id], u64::from(number) + 1, number + 1, u32::from(number) * 2, 2);
        let armed = arm(&a, &sign(&meta, &grant), number + 1).await.unwrap();
        let frame = frame(&grant, 1, &format!("of-{number}"));
        peer.put(&armed, &frame).await.unwrap();
        assert_eq!(commit(&a, &grant, &[&frame]).await.unwrap(), [Code::Committed], "writer {number}");
        lanes.insert(armed.lane_address);
        keys.insert(armed.write_key);
    }
    assert_eq!((lanes.len(), keys.len()), (4, 16), "lanes are shared, keys are not");
    let found = status(&a).await;
    assert_eq!((found.lanes, found.claims_open), (4, 16));
}

#[tokio::test]
async fn writers_on_a_fenced_shared_lane_can_commit_completed_writes() {
    let meta = FakeMeta::start().await;
    let a = node_with(&meta, 10, |config| config.lanes_max = 1).await.unwrap();
    let (one, two) = (grant(&meta, &[a.id], 1, 7, 0, 8), grant(&meta, &[a.id], 2, 8, 8, 8));
    let (signed_one, signed_two) = (sign(&meta, &one), sign(&meta, &two));
    let (armed_one, armed_two) = (arm(&a, &signed_one, 7).await.unwrap(), arm(&a, &signed_two, 8).await.unwrap());
    assert_eq!(armed_one.lane_address, armed_two.lane_address);
    let (peer, done, late) = (Peer::new(), frame(&two, 0, "done"), frame(&two, 1, "late"));
    peer.put(&armed_two, &done).await.unwrap();
    // A third writer gets the first writer's bytes. This closes the lane that the second writer shares.
    let three = grant(&meta, &[a.id], 3, 9, 0, 8);
    let armed_three = arm(&a, &sign(&meta, &three), 9).await.unwrap();
    assert_ne!(armed_three.lane_address, armed_two.lane_address);
    assert!(Peer::new().brief().put(&armed_two, &late).await.is_err(), "a write through a closed lane");
    for _ in 0..2 {
        assert_eq!(reason(arm(&a, &signed_two, 8).await), Reason::LaneClosed);
    }
    assert_eq!(
        commit(&a, &two, &[&done, &late]).await.unwrap(),
        [Code::Committed, Code::Malformed],
        "the unwritten frame is not committed"
    );
    // The second writer continues with a new grant.
    let four = grant(&meta, &[a.id], 4, 8, 16, 8);
    let armed_four = arm(&a, &sign(&meta, &four), 8).await.unwrap();
    let after = frame(&four, 0, "after");
    Peer::new().put(&armed_four, &after).await.unwrap();
    assert_eq!(commit(&a, &four, &[&after]).await.unwrap(), [Code::Committed]);
}

#[tokio::test]
async fn a_partitioned_node_still_fences_and_commits_after_reconnecting() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let (old, new) = (grant(&meta, &[a.id], 1, 7, 0, 8), grant(&meta, &[a.id], 2, 8, 0, 4));
    let (signed_old, signed_new) = (sign(&meta, &old), sign(&meta, &new));
    let armed_old = arm(&a, &signed_old, 7).await.unwrap();
    let writer_old = Peer::new();
    let stale = frame(&old, 0, "old");
    writer_old.put(&armed_old, &stale).await.unwrap();
    meta.state.lock().partitioned = true;
    let heartbeats = meta.state.lock().heartbeats[&a.id];
    // The partition does not close existing claims.
    writer_old.put(&armed_old, &frame(&old, 1, "still")).await.unwrap();
    let armed_new = arm(&a, &signed_new, 8).await.unwrap();
    assert!(writer_old.brief().put(&armed_old, &stale).await.is_err(), "the old writer got through");
    assert_eq!(reason(arm(&a, &signed_old, 7).await), Reason::GrantClosed);
    let fresh = frame(&new, 0, "new");
    Peer::new().put(&armed_new, &fresh).await.unwrap();
    // Without the shard, a commit has no definite outcome.
    let result = commit_as(&a, &new, 8, &[a.id], vec![fresh.entry()], SHORT_TIMEOUT).await;
    let open = matches!(result, Err(Refusal::NotReady(_) | Refusal::NotLeader(_) | Refusal::Indeterminate(_)));
    assert!(open, "{result:?}");
    assert!(meta.state.lock().published.is_empty());
    assert!(meta.state.lock().heartbeats[&a.id] <= heartbeats + 1, "only a heartbeat in flight may still arrive");
    meta.state.lock().partitioned = false;
    assert_eq!(commit(&a, &new, &[&fresh]).await.unwrap(), [Code::Committed]);
    assert_eq!(commit(&a, &old, &[&stale]).await.unwrap(), [Code::NotEnoughHolders], "the slot was regranted");
}

#[tokio::test]
async fn overlapping_grants_are_armed_only_with_a_higher_token() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let first = grant(&meta, &[a.id], 5, 7, 0, 8);
    let armed = arm(&a, &sign(&meta, &first), 7).await.unwrap();
    let (peer, kept) = (Peer::new(), frame(&first, 7, "kept"));
    // All of these grants carry a valid meta node signature.
    let with = |by: u8, change: &dyn Fn(&mut Grant)| {
        let mut invalid = Grant { writer: writer(by), ..first.clone() };
        change(&mut invalid);
        let state = meta.state.lock().grants.get(&invalid.id).cloned();
        let signed = sign(&meta, &invalid);
        // The fake shard keeps the first grant with each id.
        meta.state.lock().grants.insert(invalid.id, state.unwrap_or(invalid));
        signed
    };
    let other_shard = |grant: &mut Grant| grant.id = GrantId { shard: ShardId(2), ..grant.id };
    let invalid = [
        ("the same grant to another writer", 8, with(8, &|_| {})),
        ("the same grant elsewhere", 7, with(7, &|grant| grant.holders[0].base = Offset(u64::from(SLOT) * 4))),
        ("the same grant, larger", 7, with(7, &|grant| grant.slots.0 = 16)),
        ("the same token from another shard", 8, with(8, &other_shard)),
        (
            "a lower token, over the last slot",
            8,
            with(8, &|grant| {
                grant.id.sequence.number = 4;
                grant.holders[0].base = Offset(u64::from(SLOT) * 7);
            }),
        ),
        (
            "an earlier lending, with a later number",
            8,
            with(8, &|grant| {
                grant.id.sequence.number = 9;
                grant.holders[0].lend = LendNumber::new(grant.id.sequence.generation, 0);
            }),
        ),
    ];
    for (what, by, signed) in &invalid {
        let refused = reason(arm(&a, signed, *by).await);
        assert!(matches!(refused, Reason::LowerToken | Reason::Lending), "{what}: {refused:?}");
    }
    peer.put(&armed, &kept).await.unwrap();
    let found = status(&a).await;
    assert_eq!((found.lanes, found.claims_open), (1, 1), "the first grant is unaffected");
    // A higher token on the same bytes replaces the first writer. There are never two writers at once.
    let second = with(8, &|grant| {
        grant.id = GrantId { shard: ShardId(2), ..grant.id };
        grant.id.sequence.number = 6;
    });
    arm(&a, &second, 8).await.unwrap();
    assert!(peer.brief().put(&armed, &kept).await.is_err(), "two writers on the same bytes");
    assert_eq!(status(&a).await.claims_open, 1);
}
