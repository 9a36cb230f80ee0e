//! Lost and corrupted replies: retries are idempotent, and clients never return a wrong value.

use crate::mutants::mutants;
use bytes::Bytes;
use quarry_client::{Client, Cluster, GetError, Namespace, ObjectError, ObjectsSpec, Options, PutItem};
use quarry_proto::v1::{self, commit_outcome::Code};
use quarry_tests::{
    Seed, TestCluster,
    calls::{self, CallFailure, CallResult},
    cluster::{SHARD, Space, create_namespace},
    raw::RawWriter,
    relay::{Delivery, Relays},
    rounds::rounds,
    seed::pattern,
    soon,
    wait::{eventually, patiently},
};
use quarry_wire::{ids::NodeId, key::Key};
use std::{
    os::unix::fs::FileExt as _,
    panic,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

const BYTES: usize = 3_000;
/// Covers the expiry and quarantine of a grant whose reply was lost.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts one meta node and two data nodes, each behind a relay.
pub(crate) async fn relayed() -> (TestCluster, Relays) {
    let mut relays = Relays::reserve(3).await;
    let small = |spec: &mut quarry_tests::LocalSpec| {
        spec.metas = 1;
        // The relays have no credentials.
        spec.plaintext = true;
        // Dropped connections must not get a data node declared dead.
        spec.node_silence_ms = 60_000;
    };
    let cluster = TestCluster::start_prepared(small, |local| relays.start(local)).await;
    (cluster, relays)
}

async fn client(relays: &Relays, timeout: Duration) -> Client {
    let cluster = Cluster::from_file(relays.cluster_file()).unwrap();
    let grant_ttl = Duration::from_secs(8);
    patiently(Client::connect(cluster, Options { timeout, grant_ttl, ..Options::default() })).await.unwrap()
}

/// Drops the first `times` replies to `method`. Returns a counter of all its replies, and the first dropped one.
fn lose(relays: &Relays, method: &'static str, times: usize) -> (Arc<AtomicUsize>, Arc<Mutex<Option<Bytes>>>) {
    let (lost, first) = (Arc::new(AtomicUsize::new(0)), Arc::<Mutex<Option<Bytes>>>::default());
    let (count, keep) = (Arc::clone(&lost), Arc::clone(&first));
    relays.set_filter(move |it, reply| {
        if it != method || count.fetch_add(1, Ordering::SeqCst) >= times {
            return Delivery::Passed;
        }
        keep.lock().unwrap().get_or_insert_with(|| reply.clone());
        Delivery::Lost
    });
    (lost, first)
}

/// Repeats `call` until a reply arrives.
async fn retry_until_reply<T>(mut call: impl AsyncFnMut() -> CallResult<T>) -> T {
    soon("the call is answered", async || match call().await {
        Ok(reply) => Some(reply),
        Err(CallFailure::Fault(_)) => None,
        Err(CallFailure::Refused(refusal)) => panic!("refused: {refusal:?}"),
    })
    .await
}

/// Waits until no memory is granted or in quarantine.
async fn settled(cluster: &TestCluster) -> Space {
    eventually(RECLAIM_TIMEOUT, "all memory is free or holds a value", async || {
        let space = cluster.space().await;
        (space.granted == 0 && space.resting == 0).then_some(space)
    })
    .await
}

/// The shard deduplicates Grant by request id and Commit by (grant, slot). The data node returns the claim's existing
/// key for a repeated Arm.
#[tokio::test]
async fn retry_after_a_lost_reply_gets_the_same_outcome() {
    let (cluster, relays) = relayed().await;
    let blocks = create_namespace(&cluster.client().await, 2, None).await;
    let mut raw = RawWriter::connect(&relays.cluster_file()).await;
    let meta = raw.metas()[0].clone();
    // `seen` makes the shard wait for the new namespace, which it could otherwise refuse as unknown.
    let (request_id, seen) = raw.request_and_seen().await;
    let request = v1::GrantRequest {
        shard: SHARD,
        request: Some(request_id),
        writer: calls::id_bytes(raw.id.0),
        namespace: blocks.info().id.0,
        slot_size: 4096,
        slots: 4,
        ttl_ms: 20_000,
        avoid: Vec::new(),
        seen,
        ..Default::default()
    };
    let (lost, first) = lose(&relays, "GrantWith", 2);
    let reply = retry_until_reply(async || calls::grant(calls::connect(&meta).await?, request.clone()).await).await;
    assert!(lost.load(Ordering::SeqCst) >= 3);
    let kept = first.lock().unwrap().take().unwrap();
    let kept = <v1::GrantReply as prost::Message>::decode(kept).unwrap();
    let decode =
        |bytes: &[u8]| quarry_wire::signed::Signed::<quarry_wire::grant::Grant>::decode(bytes).unwrap().statement;
    let (grant, before) = (decode(&reply.grant), decode(&kept.grant));
    assert_eq!((grant.id, &grant.holders), (before.id, &before.holders), "one request, one grant");
    let granted = quarry_tests::raw::Granted { grant, bytes: reply.grant };

    let mut armed = std::collections::BTreeMap::new();
    for holder in &granted.grant.holders {
        let node = holder.region.node;
        let (lost, first) = lose(&relays, "Arm", 2);
        let reply = retry_until_reply(async || raw.arm(node, &granted).await).await;
        assert!(lost.load(Ordering::SeqCst) >= 3);
        let kept = first.lock().unwrap().take().unwrap();
        let kept = <v1::ArmReply as prost::Message>::decode(kept).unwrap();
        assert_eq!((reply.key, reply.base), (kept.write_key, kept.base), "one claim, one key");
        armed.insert(node, reply);
    }
    let holders: Vec<NodeId> = armed.keys().copied().collect();
    let mut committed = 0;
    // Publish is the call from the coordinating data node to the leader.
    for (slot, method) in ["Commit", "Confirm", "Publish"].into_iter().enumerate() {
        let slot = u32::try_from(slot).unwrap();
        let frame = raw.frame(&granted, slot, &format!("lost-{method}"), &pattern(slot.into(), BYTES));
        raw.write_frame(&granted, &armed, &frame).await;
        let (lost, _) = lose(&relays, method, 2);
        let entries = vec![frame.entry.clone()];
        // Retry on any error, because a coordinator that loses a reply reports an unknown outcome.
        let outcome = soon("the commit has an outcome", async || {
            match raw.commit(holders[0], &granted, holders.clone(), entries.clone()).await {
                Ok(outcomes) => Some(outcomes[0].clone()),
                Err(_) => None,
            }
        })
        .await;
        assert!(lost.load(Ordering::SeqCst) >= 1, "a reply of {method} was lost");
        relays.clear_filter();
        // A holder whose Confirm reply is lost is excluded, so the commit may fail. That outcome is final too.
        let expected = if method == "Confirm" { outcome.code() } else { Code::Committed };
        assert!(matches!(expected, Code::Committed | Code::NotEnoughHolders), "{method}: {outcome:?}");
        assert_eq!(outcome.code(), expected, "{method}: {outcome:?}");
        let again = raw.commit(holders[1], &granted, holders.clone(), entries).await.unwrap();
        assert_eq!(again[0].code(), expected, "{method}, through the other holder: {again:?}");
        let value = blocks.get(format!("lost-{method}")).await.unwrap();
        assert_eq!(value.is_some(), expected == Code::Committed, "{method}");
        committed += u64::from(value.is_some());
        if let Some(value) = value {
            assert!(value.version == frame.version && value.bytes == pattern(slot.into(), BYTES));
        }
    }
    let (lost, _) = lose(&relays, "Seal", 2);
    let seal = v1::SealRequest {
        grant: Some(granted.grant.id.into()),
        fill: 3,
        writer: calls::id_bytes(raw.id.0),
        abandoned: Vec::new(),
    };
    retry_until_reply(async || calls::reply(calls::control(&meta).await?.seal(seal.clone())).await).await;
    assert!(lost.load(Ordering::SeqCst) >= 3);
    for holder in holders {
        raw.close(holder, &granted).await.unwrap();
    }
    // Only the committed slots remain, on two nodes. No duplicate grant holds memory.
    assert_eq!(settled(&cluster).await.committed, 2 * committed * 4096);
}

/// With the client's own retries, every put succeeds under its first version and no memory leaks.
#[tokio::test]
async fn puts_with_lost_replies_apply_once_and_leak_no_memory() {
    let (cluster, relays) = relayed().await;
    let direct = cluster.client().await;
    let blocks = create_namespace(&direct, 2, None).await;
    let before = settled(&cluster).await;
    let client = client(&relays, Duration::from_secs(30)).await;
    let theirs = client.namespace(&blocks.info().name).await.unwrap();
    let mut number = 0;
    for round in 0..rounds(2) {
        for method in ["GrantWith", "Arm", "Commit", "Confirm", "Publish", "Resolve"] {
            let (lost, _) = lose(&relays, method, 2);
            let keys: Vec<Key> = (0..8).map(|it| Key::new(format!("{method}-{round}-{it}")).unwrap()).collect();
            let items = keys.iter().map(|key| PutItem::create(key.clone(), pattern(number, BYTES))).collect();
            let versions: Vec<_> = theirs
                .put_many(items)
                .await
                .into_iter()
                .map(|it| it.unwrap_or_else(|error| panic!("{method}: {error}")))
                .collect();
            for (key, version) in keys.iter().zip(versions) {
                let value = theirs.fresh().get(key).await.unwrap().unwrap_or_else(|| panic!("{key:?} is lost"));
                assert!(value.version == version && value.bytes == pattern(number, BYTES), "{method}: {key:?}");
            }
            eprintln!("{method}: {} replies, of which the first two were lost", lost.load(Ordering::SeqCst));
            number += 1;
        }
    }
    // Close the client while it has an open slab.
    let (lost, _) = lose(&relays, "Seal", 2);
    theirs.put("last", pattern(0, BYTES)).await.unwrap();
    client.close().await.unwrap();
    assert!(lost.load(Ordering::SeqCst) >= 1, "a client that closes seals what it has");
    relays.clear_filter();
    let mut after = settled(&cluster).await;
    assert_eq!(after.free + after.committed, before.free + before.committed, "memory is lost: {before:?}, {after:?}");
    // Each put uses one slot per copy, and a slot is at most twice the payload.
    assert!(after.committed <= 2 * (number * 8 + 1) * 2 * BYTES as u64, "more is committed than was put: {after:?}");
    let keys: Vec<Key> = blocks.list("", None, 4096).await.unwrap().entries.into_iter().map(|it| it.key).collect();
    assert_eq!(keys.len() as u64, number * 8 + 1);
    for result in blocks.delete_many(&keys).await {
        assert!(result.unwrap().is_some());
    }
    after = settled(&cluster).await;
    assert_eq!((after.committed, after.free), (0, before.free + before.committed), "all memory is reclaimed");
}

/// Collects panics outside test code, which detached client tasks would otherwise hide.
pub(crate) fn watch_panics() -> Arc<Mutex<Vec<String>>> {
    let seen = Arc::<Mutex<Vec<String>>>::default();
    let (kept, usual) = (Arc::clone(&seen), panic::take_hook());
    panic::set_hook(Box::new(move |info| {
        if info.location().is_some_and(|at| !at.file().contains("tests/")) {
            kept.lock().unwrap().push(info.to_string());
        }
        usual(info);
    }));
    seen
}

/// Replaces the first non-empty reply to `method` with a random mutant. The returned cell then holds the mutant's
/// description.
fn change(relays: &Relays, method: &'static str, seed: &Arc<Mutex<Seed>>) -> Arc<Mutex<Option<String>>> {
    let done = Arc::<Mutex<Option<String>>>::default();
    let (note, seed) = (Arc::clone(&done), Arc::clone(seed));
    relays.set_filter(move |it, reply| {
        let mut note = note.lock().unwrap();
        if it != method || note.is_some() || reply.is_empty() {
            return Delivery::Passed;
        }
        let mutant = mutants(reply, 1, &mut seed.lock().unwrap()).remove(0);
        *note = Some(mutant.what);
        Delivery::Changed(mutant.bytes)
    });
    done
}

async fn check_put(blocks: &Namespace, theirs: &Namespace, number: u64, what: &str) {
    let key = format!("put-{number}");
    let put = theirs.put(&key, pattern(number, BYTES)).await;
    // Replies are not signed, so a committed put may report an error. An acknowledged put must still be stored.
    match blocks.fresh().get(&key).await {
        Ok(Some(value)) => assert!(value.bytes == pattern(number, BYTES), "{what}: another value was written"),
        Ok(None) => assert!(put.is_err(), "{what}: acknowledged and lost"),
        // The address in an Arm reply is not signed. A wrong one can redirect the write only within the same grant.
        Err(GetError::Corrupt { .. }) if what.starts_with("Arm") => {}
        Err(other) => panic!("{what}: {other}"),
    }
}

/// For each mutated reply, the client retries, returns a typed error or returns the right value. Without the signature
/// and CRC checks (`read/check.rs`, `read/resolve/proof.rs`), a mutated Resolve reply would yield another value.
#[tokio::test]
async fn mutated_replies_never_yield_a_wrong_value() {
    let panics = watch_panics();
    let (cluster, relays) = relayed().await;
    let blocks = create_namespace(&cluster.client().await, 2, None).await;
    for name in ["one", "two"] {
        blocks.put(name, name.repeat(700)).await.unwrap();
    }
    let seed = Arc::new(Mutex::new(Seed::draw()));
    let brief = Duration::from_secs(4);
    let mut number = 0;
    for (method, times) in
        [("Resolve", 150), ("GrantWith", 20), ("Arm", 12), ("Commit", 50), ("Confirm", 30), ("Publish", 30)]
    {
        let (mut right, mut failed, mut changed) = (0, 0, 0);
        let mut theirs = client(&relays, brief).await.namespace(&blocks.info().name).await.unwrap();
        for time in 0..rounds(times) {
            if time % 10 == 0 || matches!(method, "GrantWith" | "Arm") {
                // A new client has no slab, region record or cached verification.
                relays.clear_filter();
                theirs = client(&relays, brief).await.namespace(&blocks.info().name).await.unwrap();
            }
            let done = change(&relays, method, &seed);
            let what = || format!("{method}, {:?}", done.lock().unwrap());
            if method == "Resolve" {
                let name = ["one", "two"][time % 2];
                match theirs.fresh().get(name).await {
                    Ok(Some(value)) => {
                        assert!(value.bytes == name.repeat(700), "{}: a wrong value was returned", what());
                        right += 1;
                    }
                    // Misses are not signed, so a mutant can cause one.
                    Ok(None) | Err(_) => failed += 1,
                }
            } else {
                check_put(&blocks, &theirs, number, &what()).await;
                number += 1;
            }
            changed += usize::from(done.lock().unwrap().is_some());
            relays.clear_filter();
            if time % 10 == 9 {
                let value = patiently(theirs.fresh().get("one")).await.unwrap().unwrap();
                assert!(value.bytes == "one".repeat(700), "{} spoiled the client", what());
            }
        }
        assert!(changed > 0, "no reply of {method} was changed");
        eprintln!("{method}: {changed} replies changed; gets {right} right, {failed} refused or missed");
    }
    assert!(panics.lock().unwrap().is_empty(), "{panics:?}");
}

/// Region records are signed, so the client rejects a mutated record in a Describe reply (*Nothing unsigned*).
#[tokio::test]
async fn mutated_describe_reply_never_yields_a_wrong_value() {
    let panics = watch_panics();
    let (cluster, relays) = relayed().await;
    let blocks = create_namespace(&cluster.client().await, 2, None).await;
    blocks.put("one", "one".repeat(700)).await.unwrap();
    let seed = Arc::new(Mutex::new(Seed::draw()));
    let (mut right, mut failed, mut changed) = (0, 0, 0);
    for _ in 0..rounds(80) {
        let done = change(&relays, "Describe", &seed);
        let file = Cluster::from_file(relays.cluster_file()).unwrap();
        let options = Options { timeout: Duration::from_secs(2), ..Options::default() };
        let found = async {
            let client = Client::connect(file, options).await.ok()?;
            client.namespace(&blocks.info().name).await.ok()?.get("one").await.ok()?
        };
        match found.await {
            Some(value) => {
                assert!(value.bytes == "one".repeat(700), "{:?}: a wrong value was returned", done.lock().unwrap());
                right += 1;
            }
            None => failed += 1,
        }
        // The client may time out before the first reply.
        changed += usize::from(done.lock().unwrap().is_some());
    }
    assert!(changed >= rounds(40), "only {changed} replies to Describe were changed");
    eprintln!("{right} read right, {failed} did not read");
    relays.clear_filter();
    let client = client(&relays, Duration::from_secs(10)).await;
    assert!(client.namespace(&blocks.info().name).await.unwrap().get("one").await.unwrap().is_some());
    assert!(panics.lock().unwrap().is_empty(), "{panics:?}");
}

/// The page is stored, but the reply says otherwise. Meanwhile the file gets other bytes with the same CRC-32C, and
/// keeps its modification time, as after a write through `mmap`.
#[tokio::test]
async fn a_retried_page_counts_as_stored_only_if_its_source_still_has_those_bytes() {
    let (_cluster, relays) = relayed().await;
    let client = client(&relays, RECLAIM_TIMEOUT).await;
    let objects = client.create_objects(ObjectsSpec::new("saved")).await.unwrap();
    let sealed = |text: &[u8]| [text, &crc32c::crc32c(text).to_le_bytes()].concat();
    for (key, later) in [("same", sealed(b"old")), ("changed", sealed(b"new"))] {
        let file = Arc::new(tempfile::tempfile().unwrap());
        file.write_all_at(&sealed(b"old"), 0).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        let commits = Arc::new(AtomicUsize::new(0));
        let (source, count) = (Arc::clone(&file), Arc::clone(&commits));
        relays.set_filter(move |method, _| {
            if method != "Commit" || count.fetch_add(1, Ordering::SeqCst) > 0 {
                return Delivery::Passed;
            }
            source.write_all_at(&later, 0).unwrap();
            source.set_modified(modified).unwrap();
            let outcomes = vec![v1::CommitOutcome { code: Code::GrantExpired.into(), ..Default::default() }];
            Delivery::Changed(prost::Message::encode_to_vec(&v1::CommitReply { outcomes, applied_ms: 0 }).into())
        });
        let result = objects.put_file(key, &file, 0..7).await;
        assert!(commits.load(Ordering::SeqCst) >= 2);
        let stored = objects.get(key).await.unwrap();
        if key == "same" {
            assert_eq!((result.unwrap().length, stored), (7, Some(sealed(b"old").into())));
        } else {
            assert!(matches!(result, Err(ObjectError::Source(_))) && stored.is_none(), "{result:?}");
        }
    }
}
