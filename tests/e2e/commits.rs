//! Commits at the protocol level: repeated, sent through another holder, beyond the fill level, expired and forged.

use bytes::Bytes;
use quarry_client::Namespace;
use quarry_proto::{
    refusal::Refusal,
    v1::{self, commit_outcome::Code},
};
use quarry_tests::{
    calls::{self, CallFailure, id_bytes, refusal},
    raw::{Armed, Framed, GrantParams, Granted, RawWriter},
    seed::pattern,
    shared, soon,
};
use quarry_wire::ids::{NodeId, WriterId};
use std::time::Duration;

const ONE: NodeId = NodeId(101);
const OTHER: NodeId = NodeId(102);
const BOTH: [NodeId; 2] = [ONE, OTHER];

fn params(blocks: &Namespace) -> GrantParams {
    GrantParams {
        namespace: blocks.info().id,
        slot_size: 4096,
        slots: 8,
        ttl: Duration::from_secs(20),
        avoid: Vec::new(),
    }
}

async fn granted(raw: &RawWriter, blocks: &Namespace) -> Granted {
    raw.grant(&params(blocks)).await.unwrap()
}

#[tokio::test]
async fn a_commit_sent_twice_and_through_the_other_holder_has_one_outcome() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut raw = cluster.raw().await;
    let grant = granted(&raw, &blocks).await;
    let armed = raw.arm_all(&grant).await;
    assert_eq!(armed.keys().copied().collect::<Vec<_>>(), BOTH);
    let frame = raw.frame(&grant, 0, "key", b"written by hand");
    raw.write_frame(&grant, &armed, &frame).await;
    for via in [ONE, ONE, OTHER, OTHER] {
        let outcomes = raw.commit(via, &grant, BOTH, vec![frame.entry.clone()]).await.unwrap();
        assert_eq!(outcomes.len(), 1);
        assert_eq!(outcomes[0].code(), Code::Committed, "through {via}: {:?}", outcomes[0]);
    }
    let value = blocks.get("key").await.unwrap().unwrap();
    assert_eq!((&value.bytes[..], value.version), (&b"written by hand"[..], frame.version));
    // Repeating the commit after a delete does not restore the value.
    assert_eq!(blocks.delete("key").await.unwrap(), Some(frame.version));
    let outcomes = raw.commit(ONE, &grant, BOTH, vec![frame.entry.clone()]).await.unwrap();
    assert_eq!(outcomes[0].code(), Code::Committed);
    assert!(blocks.fresh().get("key").await.unwrap().is_none());
}

#[tokio::test]
async fn two_commits_of_one_batch_at_once_have_one_outcome() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut raw = cluster.raw().await;
    let grant = granted(&raw, &blocks).await;
    let armed = raw.arm_all(&grant).await;
    let mut entries = Vec::new();
    for slot in 0..8 {
        let frame = raw.frame(&grant, slot, &format!("key-{slot}"), &pattern(u64::from(slot), 1000));
        raw.write_frame(&grant, &armed, &frame).await;
        entries.push(frame.entry);
    }
    let (one, other) =
        tokio::join!(raw.commit(ONE, &grant, BOTH, entries.clone()), raw.commit(OTHER, &grant, BOTH, entries.clone()));
    for outcomes in [one.unwrap(), other.unwrap()] {
        assert!(outcomes.iter().all(|outcome| outcome.code() == Code::Committed), "{outcomes:?}");
    }
    for slot in 0..8_u32 {
        let value = blocks.get(format!("key-{slot}")).await.unwrap().unwrap();
        assert!(value.bytes == pattern(u64::from(slot), 1000));
    }
}

#[tokio::test]
async fn a_bad_entry_is_refused_alone() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut raw = cluster.raw().await;
    let grant = granted(&raw, &blocks).await;
    let armed = raw.arm_all(&grant).await;
    let mut entries = Vec::new();
    for slot in 0..5 {
        let frame = raw.frame(&grant, slot, &format!("key-{slot}"), b"payload");
        raw.write_frame(&grant, &armed, &frame).await;
        entries.push(frame.entry);
    }
    // A wrong CRC, a slot out of range and an empty key.
    entries[1].payload_crc ^= 1;
    entries[2].slot = 8;
    entries[3].key = Bytes::new();
    let outcomes = raw.commit(ONE, &grant, BOTH, entries).await.unwrap();
    let codes: Vec<Code> = outcomes.iter().map(v1::CommitOutcome::code).collect();
    assert_eq!(codes[0], Code::Committed, "{outcomes:?}");
    assert_eq!(codes[4], Code::Committed, "{outcomes:?}");
    for place in 1..4 {
        assert!(matches!(codes[place], Code::Malformed | Code::NotEnoughHolders), "{:?}", outcomes[place]);
        assert!(blocks.get(format!("key-{place}")).await.unwrap().is_none());
    }
    assert!(blocks.get("key-0").await.unwrap().is_some() && blocks.get("key-4").await.unwrap().is_some());
}

#[tokio::test]
async fn unarmed_or_unwritten_slots_cannot_be_committed() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut raw = cluster.raw().await;
    let grant = granted(&raw, &blocks).await;
    let frame = raw.frame(&grant, 0, "key", b"never written");
    // The grant is not armed, so no holder attests the entry.
    let unarmed = raw.commit(ONE, &grant, BOTH, vec![frame.entry.clone()]).await;
    match unarmed {
        Ok(outcomes) => assert_ne!(outcomes[0].code(), Code::Committed, "{outcomes:?}"),
        Err(CallFailure::Refused(Refusal::UnknownGrant(_))) => {}
        other => panic!("{other:?}"),
    }
    assert!(blocks.get("key").await.unwrap().is_none());
    // The grant is armed, but the slot is empty.
    let grant = granted(&raw, &blocks).await;
    let armed = raw.arm_all(&grant).await;
    let frame = raw.frame(&grant, 0, "key", b"never written");
    let outcomes = raw.commit(ONE, &grant, BOTH, vec![frame.entry.clone()]).await.unwrap();
    assert_ne!(outcomes[0].code(), Code::Committed, "{outcomes:?}");
    assert!(blocks.get("key").await.unwrap().is_none());
    // The commit lists both holders, but only one has the frame. One attestation is not enough.
    let frame = raw.frame(&grant, 1, "key", b"written once");
    raw.write(&armed[&ONE], 4096, &frame.bytes).await.unwrap();
    let outcomes = raw.commit(ONE, &grant, BOTH, vec![frame.entry.clone()]).await.unwrap();
    assert_eq!(outcomes[0].code(), Code::NotEnoughHolders, "{outcomes:?}");
    assert_eq!((outcomes[0].a, outcomes[0].b), (2, 1));
    assert!(blocks.get("key").await.unwrap().is_none());
}

#[tokio::test]
async fn foreign_and_forged_grants_are_refused() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut raw = cluster.raw().await;
    let grant = granted(&raw, &blocks).await;
    let armed = raw.arm_all(&grant).await;
    let frame = raw.frame(&grant, 0, "key", b"mine");
    raw.write_frame(&grant, &armed, &frame).await;
    let thief = cluster.raw().await;
    assert!(matches!(refusal(thief.arm(ONE, &grant).await), Refusal::ArmRefused(it)
        if it.reason() == v1::arm_refused::Reason::Writer));
    assert!(matches!(refusal(thief.commit(ONE, &grant, BOTH, vec![frame.entry.clone()]).await), Refusal::Untrusted(_)));
    assert!(matches!(refusal(thief.seal(&grant, 0).await), Refusal::Untrusted(_)));
    assert!(matches!(refusal(thief.close(ONE, &grant).await), Refusal::Untrusted(_)));
    // Reuse one connection, because hundreds of handshakes would outlast the grant.
    let node = calls::data_node(raw.address(ONE)).await.unwrap();
    let arm = async |grant: Bytes| {
        let request = v1::ArmRequest { grant, writer: id_bytes(raw.id.0), rails: Vec::new() };
        calls::reply(node.clone().arm(request)).await
    };
    // Changing any byte invalidates the leader's signature.
    for at in 0..grant.bytes.len() {
        let mut forged = grant.bytes.to_vec();
        forged[at] ^= 1 << (at % 8);
        let result = arm(forged.into()).await;
        assert!(
            matches!(&result, Err(CallFailure::Refused(Refusal::Untrusted(_) | Refusal::Malformed(_)))),
            "byte {at}: {result:?}"
        );
    }
    // Truncated and extended grants are malformed.
    let longer = Bytes::from([&grant.bytes[..], &[0]].concat());
    for forged in (0..grant.bytes.len()).map(|end| grant.bytes.slice(..end)).chain([longer]) {
        let result = arm(forged).await;
        assert!(matches!(&result, Err(CallFailure::Refused(Refusal::Malformed(_)))), "{result:?}");
    }
    let outcomes = raw.commit(ONE, &grant, BOTH, vec![frame.entry]).await.unwrap();
    assert_eq!(outcomes[0].code(), Code::Committed);
    raw.id = WriterId::owned_by([9; 8], raw.id.owner());
    assert!(matches!(refusal(raw.arm(ONE, &grant).await), Refusal::ArmRefused(_)));
}

#[tokio::test]
async fn sealed_grant_commits_only_slots_below_the_fill_mark() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut raw = cluster.raw().await;
    let grant = granted(&raw, &blocks).await;
    let armed = raw.arm_all(&grant).await;
    let (below, beyond) = (raw.frame(&grant, 1, "below", b"1"), raw.frame(&grant, 2, "beyond", b"2"));
    raw.write_frame(&grant, &armed, &below).await;
    raw.write_frame(&grant, &armed, &beyond).await;
    raw.seal(&grant, 2).await.unwrap();
    let entries = vec![below.entry, beyond.entry];
    let outcomes = raw.commit(OTHER, &grant, BOTH, entries).await.unwrap();
    assert_eq!(outcomes[0].code(), Code::Committed, "{outcomes:?}");
    assert_eq!((outcomes[1].code(), outcomes[1].a), (Code::Sealed, 2), "{outcomes:?}");
    assert!(blocks.get("below").await.unwrap().is_some());
    assert!(blocks.get("beyond").await.unwrap().is_none());
}

/// Returns the grant, its slab at [`ONE`] and both frames, or `None` if the grant expired before the commit.
async fn write_two_and_commit_one(raw: &mut RawWriter, params: &GrantParams) -> Option<(Granted, Armed, [Framed; 2])> {
    let grant = raw.grant(params).await.unwrap();
    let armed = raw.arm_all(&grant).await;
    let frames = [raw.frame(&grant, 0, "early", b"1"), raw.frame(&grant, 1, "late", b"2")];
    for slab in armed.values() {
        raw.write(slab, 0, &frames[0].bytes).await.ok()?;
        raw.write(slab, 4096, &frames[1].bytes).await.ok()?;
    }
    let outcomes = raw.commit(ONE, &grant, BOTH, vec![frames[0].entry.clone()]).await.unwrap();
    if outcomes[0].code() == Code::Committed { Some((grant, armed[&ONE].clone(), frames)) } else { None }
}

#[tokio::test]
async fn expired_grant_refuses_new_commits_and_remembers_old_outcomes() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut raw = cluster.raw().await;
    let mut params = GrantParams { ttl: Duration::from_millis(1_500), ..params(&blocks) };
    let (grant, armed, [early, late]) = loop {
        if let Some(written) = write_two_and_commit_one(&mut raw, &params).await {
            break written;
        }
        // A busy machine needs a longer TTL.
        assert!(params.ttl < Duration::from_secs(12), "no commit succeeded within its grant");
        params.ttl *= 2;
    };

    // Grants expire in log time, which advances with the next stamped entry.
    let raw = &raw;
    let commit_outcome =
        async |frame: &Framed| raw.commit(ONE, &grant, BOTH, vec![frame.entry.clone()]).await.unwrap()[0].clone();
    soon("the grant's writing time is over at the node", async || {
        raw.write(&armed, 4096, &late.bytes).await.is_err().then_some(())
    })
    .await;
    let outcome = soon("the grant has ended", async || {
        let outcome = commit_outcome(&late).await;
        (outcome.code() != Code::Committed).then_some(outcome)
    })
    .await;
    assert_eq!(outcome.code(), Code::GrantExpired, "{outcome:?}");
    assert!(outcome.b >= outcome.a, "{outcome:?}");
    assert_eq!(commit_outcome(&early).await.code(), Code::Committed);
    assert!(blocks.get("late").await.unwrap().is_none());
}
