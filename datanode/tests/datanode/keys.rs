//! Rotation of a node's signing key (*Nothing unsigned*).

use crate::support::{
    FakeMeta, Keys, Peer, TIMEOUT, UNMET_TIMEOUT, arm, batch, commit, frame, grant, node, node_key, node_with, revoke,
    rotate_key, sign, until,
};
use parking_lot::Mutex;
use quarry_proto::{refusal::Refusal, v1::commit_outcome::Code};
use quarry_wire::ids::{CertificateSerial, NodeId};
use std::sync::Arc;

const SERIAL: u64 = 99;

#[tokio::test]
async fn key_rotation_re_signs_exactly_the_nodes_own_batches() {
    let meta = FakeMeta::start().await;
    let keys = Arc::new(Keys(Mutex::new(Ok(Keys::another(NodeId(10), SERIAL)))));
    let a = node_with(&meta, 10, |config| config.key_source = Some(keys)).await.unwrap();
    let b = node(&meta, 11).await;
    let granted = grant(&meta, &[a.id], 1, 7, 0, 8);
    let armed = arm(&a, &sign(&meta, &granted), 7).await.unwrap();
    let peer = Peer::new();
    for slot in 0..3 {
        let frame = frame(&granted, slot, &format!("key-{slot}"));
        peer.put(&armed, &frame).await.unwrap();
        assert_eq!(commit(&a, &granted, &[&frame]).await.unwrap(), [Code::Committed]);
    }
    let before = meta.record(a.id);
    let mut forged = batch(a.id, &node_key(b.id), 10);
    forged.statement.root = [1; 32];
    let theirs = batch(b.id, &node_key(b.id), 11);
    {
        let mut state = meta.state.lock();
        assert_eq!(state.batches.len(), 3);
        state.batches.insert(4, forged.clone());
        state.batches.insert(5, theirs.clone());
        // This batch is signed before the rotation and published after the first scan.
        state.late = Some(batch(a.id, &node_key(a.id), 10));
        state.awaiting = 2;
    }
    let reply = rotate_key(&a, TIMEOUT).await.unwrap();
    assert_eq!((reply.serial, reply.resigned, reply.regions.len()), (SERIAL, 4, 1));
    let now = meta.record(a.id);
    assert!(now.epoch > before.epoch && now.read_key != before.read_key);
    {
        let state = meta.state.lock();
        assert_eq!((&state.batches[&4], &state.batches[&5]), (&forged, &theirs));
        for number in [1, 2, 3, 6] {
            assert_eq!(state.batches[&number].serial, CertificateSerial(SERIAL), "batch {number}");
        }
        assert_eq!(state.records[&before.region].serial, CertificateSerial(SERIAL));
    }

    // The node keeps working after the old key is revoked.
    revoke(&meta, a.id);
    let frame = frame(&granted, 3, "key-3");
    peer.put(&armed, &frame).await.unwrap();
    assert_eq!(commit(&a, &granted, &[&frame]).await.unwrap(), [Code::Committed]);
    assert_eq!(meta.state.lock().batches[&7].serial, CertificateSerial(SERIAL));
    // A repeated request only rotates the read key.
    let again = rotate_key(&a, TIMEOUT).await.unwrap();
    assert_eq!((reply.is_new, again.is_new, again.resigned), (Some(true), Some(false), 0));
}

#[tokio::test]
async fn key_rotation_waits_for_batches_that_may_still_be_published() {
    let meta = FakeMeta::start().await;
    let keys = Arc::new(Keys(Mutex::new(Ok(Keys::another(NodeId(10), SERIAL)))));
    let a = node_with(&meta, 10, |config| config.key_source = Some(keys)).await.unwrap();
    meta.state.lock().awaiting = u64::MAX;
    let answer = rotate_key(&a, UNMET_TIMEOUT).await;
    assert!(matches!(answer, Err(Refusal::Indeterminate(_))), "{answer:?}");
    let polls = {
        let mut state = meta.state.lock();
        state.awaiting = 0;
        state.requested_up_to.len()
    };
    let resumed = rotate_key(&a, TIMEOUT).await.unwrap();
    assert_eq!((resumed.serial, resumed.is_new), (SERIAL, Some(true)));
    // Retries keep the first bound, because the old key signed nothing for later grants.
    let up_to = meta.state.lock().requested_up_to.clone();
    assert!(up_to.len() > polls);
    assert_eq!(up_to[0], None);
    assert!(up_to[1..].iter().all(|last| *last == Some(1)), "{up_to:?}");
}

#[tokio::test]
async fn key_rotations_run_one_at_a_time() {
    let meta = FakeMeta::start().await;
    let keys = Arc::new(Keys(Mutex::new(Ok(Keys::another(NodeId(10), SERIAL)))));
    let a = node_with(&meta, 10, |config| config.key_source = Some(Arc::clone(&keys) as _)).await.unwrap();
    meta.state.lock().awaiting = u64::MAX;
    let first = rotate_key(&a, TIMEOUT);
    let second = async {
        until("the first rotation polls the shard", async || !meta.state.lock().requested_up_to.is_empty()).await;
        *keys.0.lock() = Ok(Keys::another(a.id, 98));
        let answer = rotate_key(&a, UNMET_TIMEOUT).await;
        assert!(matches!(answer, Err(Refusal::Indeterminate(_))), "{answer:?}");
        assert!(meta.keyring().certificates().all(|it| it.statement.serial != CertificateSerial(98)));
        meta.state.lock().awaiting = 0;
    };
    let (first, ()) = tokio::join!(first, second);
    assert_eq!(first.unwrap().serial, SERIAL);
    assert_eq!(rotate_key(&a, TIMEOUT).await.unwrap().serial, 98);
}

#[tokio::test]
async fn key_rotation_refuses_a_key_not_certified_for_this_node() {
    let meta = FakeMeta::start().await;
    let keys = Arc::new(Keys(Mutex::new(Err("there is no such file".to_owned()))));
    let a = node_with(&meta, 10, |config| config.key_source = Some(Arc::clone(&keys) as _)).await.unwrap();
    let certificates = meta.keyring().certificates().count();
    let (key, _) = Keys::another(a.id, 50);
    let (_, of_another_key) = Keys::another(a.id, 51);
    for held in
        [Err("there is no such file".to_owned()), Ok(Keys::another(NodeId(11), SERIAL)), Ok((key, of_another_key))]
    {
        *keys.0.lock() = held;
        let answer = rotate_key(&a, TIMEOUT).await;
        assert!(matches!(answer, Err(Refusal::Untrusted(_))), "{answer:?}");
    }
    let b = node(&meta, 11).await;
    let answer = rotate_key(&b, TIMEOUT).await;
    assert!(matches!(answer, Err(Refusal::Untrusted(_))), "it has no key file: {answer:?}");
    assert_eq!(meta.keyring().certificates().count(), certificates + 1, "only node 11's certificate is new");
    assert_eq!(meta.state.lock().records.values().next().unwrap().serial, CertificateSerial(10));
}
