//! Commit and Confirm: each entry has one outcome, regardless of the coordinator and of failures.

use crate::support::{
    FakeMeta, Frame, Peer, PublishMode, TIMEOUT, arm, commit, commit_as, frame, grant, node, revoke, sign, until,
    write, writer,
};
use bytes::Bytes;
use futures::future::join_all;
use quarry_proto::{
    convert,
    refusal::Refusal,
    v1::{self, commit_outcome::Code},
};
use quarry_wire::{attestation::AttestationBatch, grant::Grant, ids::NodeId};
use std::time::Duration;

#[tokio::test]
async fn a_commit_sent_twice_and_through_the_other_holder_has_one_outcome() {
    let meta = FakeMeta::start().await;
    let (a, b) = (node(&meta, 10).await, node(&meta, 11).await);
    let grant = Grant { least: 2, ..grant(&meta, &[a.id, b.id], 1, 7, 0, 8) };
    let frame = frame(&grant, 3, "twice");
    write(&meta, &[&a, &b], &grant, &[&frame]).await;
    for coordinator in [&a, &a, &b] {
        assert_eq!(commit(coordinator, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
    }
    let state = meta.state.lock();
    assert!(state.published.iter().all(|publish| publish.attested.len() == 2), "both holders confirmed, each time");
    assert_eq!(state.outcomes.len(), 1);
}

#[tokio::test]
async fn an_invalid_entry_does_not_fail_its_batch() {
    let meta = FakeMeta::start().await;
    let (a, b) = (node(&meta, 10).await, node(&meta, 11).await);
    let grant = grant(&meta, &[a.id, b.id], 1, 7, 0, 8);
    let frames = [frame(&grant, 0, "first"), frame(&grant, 1, "second")];
    write(&meta, &[&a, &b], &grant, &[&frames[0], &frames[1]]).await;
    let mut entries: Vec<v1::CommitEntry> = vec![frames[0].entry(), frame(&grant, 2, "never written").entry()];
    let bad = |change: &dyn Fn(&mut v1::CommitEntry)| {
        let mut entry = frames[1].entry();
        change(&mut entry);
        entry
    };
    entries.push(bad(&|entry| entry.payload_crc ^= 1));
    entries.push(bad(&|entry| entry.clock += 1));
    entries.push(bad(&|entry| entry.key = Bytes::from_static(b"other")));
    entries.push(bad(&|entry| entry.payload_bytes -= 1));
    entries.push(bad(&|entry| entry.payload_bytes = u64::MAX));
    entries.push(bad(&|entry| entry.kind = v1::FrameKind::Page.into()));
    entries.push(bad(&|entry| entry.kind = 99));
    entries.push(bad(&|entry| entry.slot = 8));
    entries.push(bad(&|entry| entry.key = Bytes::new()));
    entries.push(frames[1].entry());
    let count = entries.len();
    let outcomes = commit_as(&a, &grant, 7, &[a.id, b.id], entries, TIMEOUT).await.unwrap();
    let codes: Vec<Code> = outcomes.iter().map(v1::CommitOutcome::code).collect();
    let mut expected = vec![Code::Malformed; count];
    expected[0] = Code::Committed;
    expected[count - 1] = Code::Committed;
    assert_eq!(codes, expected);
    assert!(outcomes[1..count - 1].iter().all(|outcome| !outcome.detail.is_empty()), "each says why");
    assert_eq!(meta.state.lock().published[0].attested.len(), 2);
}

#[tokio::test]
async fn an_entry_on_one_holder_is_published_with_one_attestation() {
    let meta = FakeMeta::start().await;
    let (a, b) = (node(&meta, 10).await, node(&meta, 11).await);
    let grant = grant(&meta, &[a.id, b.id], 1, 7, 0, 8);
    let signed = sign(&meta, &grant);
    let (on_a, on_b) = (arm(&a, &signed, 7).await.unwrap(), arm(&b, &signed, 7).await.unwrap());
    let (both, only_b) = (frame(&grant, 0, "both"), frame(&grant, 1, "only b"));
    let peer = Peer::new();
    peer.put(&on_a, &both).await.unwrap();
    peer.put(&on_b, &both).await.unwrap();
    peer.put(&on_b, &only_b).await.unwrap();
    assert_eq!(commit(&a, &grant, &[&both, &only_b]).await.unwrap(), [Code::Committed; 2]);
    let mut signatures: Vec<(u32, usize)> =
        meta.state.lock().published.iter().map(|it| (it.entries[0].slot, it.attested.len())).collect();
    signatures.sort_unstable();
    assert_eq!(signatures, [(0, 2), (1, 1)]);
}

#[tokio::test]
async fn a_stopped_holder_is_excluded_from_the_commit() {
    let meta = FakeMeta::start().await;
    let (a, b) = (node(&meta, 10).await, node(&meta, 11).await);
    let grant = grant(&meta, &[a.id, b.id], 1, 7, 0, 8);
    let frame = frame(&grant, 0, "survivor");
    write(&meta, &[&a, &b], &grant, &[&frame]).await;
    drop(b);
    assert_eq!(commit(&a, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
    assert_eq!(meta.state.lock().published[0].attested.len(), 1);
}

#[tokio::test]
async fn a_revoked_holder_is_excluded_from_the_commit() {
    let meta = FakeMeta::start().await;
    let (a, b) = (node(&meta, 10).await, node(&meta, 11).await);
    let grant = grant(&meta, &[a.id, b.id], 1, 7, 0, 8);
    let frame = frame(&grant, 0, "half trusted");
    write(&meta, &[&a, &b], &grant, &[&frame]).await;
    revoke(&meta, b.id);
    let heartbeats = meta.state.lock().heartbeats[&a.id];
    until("the revocation has arrived", async || meta.state.lock().heartbeats[&a.id] >= heartbeats + 2).await;
    assert_eq!(commit(&a, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
    assert_eq!(meta.state.lock().published[0].attested.len(), 1);
}

#[tokio::test]
async fn a_non_holder_can_coordinate_a_commit() {
    let meta = FakeMeta::start().await;
    let (a, b) = (node(&meta, 10).await, node(&meta, 11).await);
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let frame = frame(&grant, 0, "elsewhere");
    write(&meta, &[&a], &grant, &[&frame]).await;
    assert_eq!(commit(&b, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
}

#[tokio::test]
async fn a_commit_unknown_to_all_holders_gets_the_recorded_outcome() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    sign(&meta, &grant);
    let frame = frame(&grant, 0, "forgotten here");
    let committed = v1::CommitOutcome { code: Code::Committed.into(), ..Default::default() };
    meta.state.lock().outcomes.insert((grant.id, 0), committed);
    assert_eq!(commit(&a, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
    let unknown = Grant { id: quarry_wire::ids::GrantId { sequence: Default::default(), ..grant.id }, ..grant };
    assert!(matches!(commit(&a, &unknown, &[&frame]).await, Err(Refusal::UnknownGrant(_))));
}

#[tokio::test]
async fn lost_publish_replies_are_indeterminate_until_a_retry_succeeds() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let frame = frame(&grant, 0, "lost and found");
    write(&meta, &[&a], &grant, &[&frame]).await;
    for publish_mode in [PublishMode::Hang, PublishMode::Indeterminate] {
        meta.state.lock().publish_mode = publish_mode.clone();
        let wait = Duration::from_millis(1500);
        let outcome = commit_as(&a, &grant, 7, &[a.id], vec![frame.entry()], wait).await;
        assert!(matches!(outcome, Err(Refusal::Indeterminate(_))), "{publish_mode:?}: {outcome:?}");
    }
    let bytes: Vec<v1::PublishRequest> = meta.state.lock().published.clone();
    assert!(bytes.windows(2).all(|two| two[0] == two[1]), "retries carry the same bytes");
    meta.state.lock().publish_mode = PublishMode::Apply;
    assert_eq!(commit(&a, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
}

#[tokio::test]
async fn a_refusal_is_definite_unless_an_attempt_before_it_may_have_taken_effect() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let frames = [frame(&grant, 0, "never logged"), frame(&grant, 1, "logged")];
    write(&meta, &[&a], &grant, &[&frames[0], &frames[1]]).await;
    let wait = Duration::from_secs(5);
    meta.state.lock().publish_mode = PublishMode::Refuse;
    let refused = commit_as(&a, &grant, 7, &[a.id], vec![frames[0].entry()], wait).await;
    assert!(matches!(refused, Err(Refusal::Untrusted(_))), "{refused:?}");
    meta.state.lock().publish_mode = PublishMode::IndeterminateOnce;
    let unknown = commit_as(&a, &grant, 7, &[a.id], vec![frames[1].entry()], wait).await;
    let Err(Refusal::Indeterminate(detail)) = unknown else { panic!("{unknown:?}") };
    assert!(detail.why.contains("revoked meanwhile"), "{detail:?}");
    meta.state.lock().publish_mode = PublishMode::Apply;
    assert_eq!(commit(&a, &grant, &[&frames[1]]).await.unwrap(), [Code::Committed]);
}

#[tokio::test]
async fn a_publish_follows_the_hint_to_the_leader() {
    let (meta, leader) = (FakeMeta::start().await, FakeMeta::start().await);
    let a = node(&meta, 10).await;
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let frame = frame(&grant, 0, "moved");
    write(&meta, &[&a], &grant, &[&frame]).await;
    {
        let mut state = leader.state.lock();
        state.grants.insert(grant.id, grant.clone());
        state.copy_nodes_from(&meta.state.lock());
    }
    meta.state.lock().publish_mode = PublishMode::Redirect(leader.address.to_string());
    assert_eq!(commit(&a, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
    assert_eq!((meta.state.lock().published.len(), leader.state.lock().published.len()), (0, 1));
}

#[tokio::test]
async fn a_large_commit_is_split_and_keeps_its_order() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let mut grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    grant.slot_size.0 = 1024;
    grant.slots.0 = 200;
    let armed = arm(&a, &sign(&meta, &grant), 7).await.unwrap();
    let peer = Peer::new();
    let mut entries = Vec::new();
    for slot in 0..200 {
        let mut frame = frame(&grant, slot, &format!("{slot:0>400}"));
        frame.payload.truncate(64);
        frame.header.payload_bytes = 64;
        frame.header.payload_crc = crc32c::crc32c(&frame.payload);
        let address = armed.base + u64::from(slot) * 1024;
        if slot % 50 != 49 {
            peer.write(&armed.lane_address, armed.write_key, address, &frame.bytes()).await.unwrap();
        }
        entries.push(frame.entry());
    }
    let outcomes = commit_as(&a, &grant, 7, &[a.id], entries, TIMEOUT).await.unwrap();
    for (slot, outcome) in outcomes.iter().enumerate() {
        let expected = if slot % 50 == 49 { Code::Malformed } else { Code::Committed };
        assert_eq!(outcome.code(), expected, "slot {slot}: {}", outcome.detail);
    }
    let state = meta.state.lock();
    assert!(state.published.len() >= 3, "{} parts", state.published.len());
    for part in &state.published {
        let bytes: usize = part.entries.iter().map(|entry| entry.key.len() + 72).sum();
        assert!(bytes <= 24 << 10);
    }
}

#[tokio::test]
async fn a_confirmation_attests_exactly_the_written_entries() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let frames = [frame(&grant, 0, "there"), frame(&grant, 1, "not there"), frame(&grant, 2, "there too")];
    write(&meta, &[&a], &grant, &[&frames[0], &frames[2]]).await;
    let request = |entries: Vec<v1::CommitEntry>| v1::ConfirmRequest {
        grant: Some(grant.id.into()),
        writer: Bytes::copy_from_slice(&writer(7).0),
        entries,
    };
    let all = frames.iter().map(Frame::entry).collect();
    let reply = a.client.clone().confirm(request(all)).await.unwrap().into_inner();
    assert_eq!(reply.refused, [1]);
    let batch = meta.keyring().verify(convert::signed::<AttestationBatch>(&reply.attested).unwrap()).unwrap();
    assert_eq!((batch.get().node, batch.get().leaves), (NodeId(10), 2));
    let good =
        a.client.clone().confirm(request(vec![frames[0].entry(), frames[2].entry()])).await.unwrap().into_inner();
    assert_eq!((good.refused.is_empty(), good.attested), (true, reply.attested), "the same entries, the same root");
    let none = a.client.clone().confirm(request(vec![frames[1].entry()])).await.unwrap().into_inner();
    assert_eq!((none.refused.len(), none.attested.is_empty()), (1, true));
}

#[tokio::test]
async fn empty_and_oversized_batches_are_refused() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let none = commit_as(&a, &grant, 7, &[a.id], vec![], TIMEOUT).await;
    assert!(matches!(none, Err(Refusal::Malformed(_))));
    let many = vec![frame(&grant, 0, "k").entry(); 4097];
    assert!(matches!(commit_as(&a, &grant, 7, &[a.id], many, TIMEOUT).await, Err(Refusal::TooLarge(_))));
    let no_holders = commit_as(&a, &grant, 7, &[], vec![frame(&grant, 0, "k").entry()], TIMEOUT).await;
    assert!(matches!(no_holders, Err(Refusal::Malformed(it)) if it.field == "written"));
}

#[tokio::test]
async fn concurrent_commits_get_their_own_outcomes() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let mut sent = Vec::new();
    for number in 0..15_u32 {
        let grant = grant(&meta, &[a.id], u64::from(number) + 1, 7, 2 * number, 2);
        let there = frame(&grant, 0, &format!("there {number}"));
        write(&meta, &[&a], &grant, &[&there]).await;
        // Every third grant is unknown to the shard, and every fifth commit names an unwritten frame.
        let frame = if number % 5 == 4 { frame(&grant, 1, "nowhere") } else { there };
        if number % 3 == 2 {
            meta.state.lock().grants.remove(&grant.id);
        }
        sent.push((number, grant, frame));
    }
    let commits = sent.iter().map(async |(number, grant, frame)| (*number, commit(&a, grant, &[frame]).await));
    for (number, outcome) in join_all(commits).await {
        match (number % 5, number % 3) {
            (4, _) => assert_eq!(outcome.unwrap(), [Code::Malformed], "{number}"),
            (_, 2) => assert!(matches!(outcome, Err(Refusal::UnknownGrant(_))), "{number}: {outcome:?}"),
            _ => assert_eq!(outcome.unwrap(), [Code::Committed], "{number}"),
        }
    }
}

#[tokio::test]
async fn batched_commits_become_indeterminate_at_their_own_deadlines() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let mut sent = Vec::new();
    for number in 0..6_u32 {
        let grant = grant(&meta, &[a.id], u64::from(number) + 1, 7, 2 * number, 2);
        let frame = frame(&grant, 0, &format!("lost {number}"));
        write(&meta, &[&a], &grant, &[&frame]).await;
        sent.push((Duration::from_millis(4_000 + 500 * u64::from(number % 3)), grant, frame));
    }
    for publish_mode in [PublishMode::Hang, PublishMode::Indeterminate] {
        meta.state.lock().publish_mode = publish_mode.clone();
        let commits = sent
            .iter()
            .map(async |(wait, grant, frame)| commit_as(&a, grant, 7, &[a.id], vec![frame.entry()], *wait).await);
        for outcome in join_all(commits).await {
            assert!(matches!(outcome, Err(Refusal::Indeterminate(_))), "{publish_mode:?}: {outcome:?}");
        }
    }
    meta.state.lock().publish_mode = PublishMode::Apply;
    for (_, grant, frame) in &sent {
        assert_eq!(commit(&a, grant, &[frame]).await.unwrap(), [Code::Committed]);
    }
}
