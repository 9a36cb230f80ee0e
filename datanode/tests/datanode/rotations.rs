//! Read key rotation within an incarnation (*Epochs are monotonic*).

use crate::support::{
    FakeMeta, Peer, TIMEOUT, TestNode, UNMET_TIMEOUT, arm, commit, frame, grant, node, node_with, refusal, rotate,
    sign, test_deadline, until,
};
use quarry_datanode::DataNode;
use quarry_fabric::Provider;
use quarry_proto::{
    protocol::Announce,
    refusal::Refusal,
    v1,
    v1::{commit_outcome::Code, stripes_client::StripesClient},
};
use quarry_wire::{ids::RegionEpoch, region::RegionRecord};
use std::time::Duration;
use tonic::transport::Endpoint;

async fn region_record(node: &TestNode) -> v1::RegionRecordReply {
    node.client.clone().region_record(v1::RegionRecordRequest { region: 0 }).await.unwrap().into_inner()
}

/// Asserts that the old key is refused at both the old and the current address.
async fn assert_key_invalid(old: &RegionRecord, now: &RegionRecord) {
    for address in [&old.address, &now.address] {
        let read = Peer::new().brief().read(address.as_bytes(), old.read_key, old.base, 64).await;
        assert!(read.is_err(), "a key of epoch {} reads in epoch {}", old.epoch, now.epoch);
    }
}

#[tokio::test]
async fn a_rotation_invalidates_old_read_keys_without_affecting_writers() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let granted = grant(&meta, &[a.id], 1, 7, 0, 8);
    let armed = arm(&a, &sign(&meta, &granted), 7).await.unwrap();
    let (peer, first) = (Peer::new(), frame(&granted, 0, "before"));
    peer.put(&armed, &first).await.unwrap();
    let mut old = vec![meta.record(a.id)];
    for round in 2..6 {
        let answered = rotate(&a, TIMEOUT).await.unwrap();
        let now = meta.record(a.id);
        assert_eq!((answered.len(), answered[0].epoch, now.epoch), (1, round, RegionEpoch(round)));
        assert_eq!(now.incarnation, old[0].incarnation, "the incarnation is unchanged");
        for old in &old {
            assert_key_invalid(old, &now).await;
        }
        assert!(Peer::new().get(&now, &granted, 0, first.bytes().len()).await == first.bytes());
        let reply = region_record(&a).await;
        assert!(reply.record == meta.state.lock().records[&now.region].encode(), "matches the directory's record");
        old.push(now);
    }
    // The lane is a separate endpoint, so the writer is unaffected.
    let second = frame(&granted, 1, "after");
    peer.put(&armed, &second).await.unwrap();
    assert_eq!(commit(&a, &granted, &[&first, &second]).await.unwrap(), [Code::Committed; 2]);
}

#[tokio::test]
async fn stripes_share_the_read_key_and_end_with_its_epoch() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let channel = Endpoint::from_shared(format!("http://{}", a.node.address())).unwrap().connect_lazy();
    let open = async |region, stripes| {
        let mut client = StripesClient::with_interceptor(channel.clone(), Announce);
        client.open_stripes(v1::OpenStripesRequest { region, stripes, rail: 0 }).await.unwrap().into_inner().addresses
    };
    assert!(open(0, 1).await.is_empty() && open(7, 4).await.is_empty());
    let (old, stripes) = (meta.record(a.id), open(0, u32::MAX).await);
    assert_eq!(1 + stripes.len(), Provider::detect().unwrap().stripes());
    assert_eq!(open(0, u32::MAX).await, stripes);
    for address in &stripes {
        Peer::new().read(address, old.read_key, old.base, 64).await.unwrap();
    }
    rotate(&a, TIMEOUT).await.unwrap();
    let now = meta.record(a.id);
    for address in &stripes {
        Peer::new().brief().read(address, old.read_key, old.base, 64).await.unwrap_err();
    }
    for address in &open(0, u32::MAX).await {
        Peer::new().read(address, now.read_key, now.base, 64).await.unwrap();
    }
}

#[tokio::test]
async fn the_regions_of_a_node_share_an_endpoint_and_change_their_keys_together() {
    let meta = FakeMeta::start().await;
    let a = node_with(&meta, 10, |config| config.region_bytes = config.region_bytes.repeat(3)).await.unwrap();
    let records = || Vec::from_iter(meta.state.lock().records.values().map(|record| record.statement.clone()));
    for ends_incarnation in [false, true] {
        let old = records();
        if ends_incarnation {
            meta.state.lock().void.push((old[1].region, old[1].incarnation));
        } else {
            let request = v1::RotateRegionRequest { region: Some(1), why: String::new() };
            a.client.clone().rotate_region(request).await.unwrap();
        }
        until("all have new keys", async || records().iter().zip(&old).all(|(now, old)| now != old)).await;
        for (index, (now, old)) in records().iter().zip(&old).enumerate() {
            assert_eq!(now.address, records()[0].address);
            assert_eq!(now.incarnation > old.incarnation, ends_incarnation && index == 1);
            assert_key_invalid(old, now).await;
            Peer::new().read(now.address.as_bytes(), now.read_key, now.base, 64).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_rotation_without_the_directory_invalidates_the_key_and_retries() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let old = meta.record(a.id);
    meta.state.lock().rejects_records = true;
    let answer = rotate(&a, UNMET_TIMEOUT).await;
    assert!(matches!(answer, Err(Refusal::Indeterminate(_))), "{answer:?}");
    assert_eq!(meta.record(a.id), old, "nothing newer was acknowledged");
    assert_key_invalid(&old, &old).await;
    let reply = region_record(&a).await;
    assert!(reply.incarnation.is_some() && reply.record.is_empty(), "{reply:?}");

    meta.state.lock().rejects_records = false;
    until("the new record is taken", async || meta.record(a.id).epoch > old.epoch).await;
    let now = meta.record(a.id);
    Peer::new().read(now.address.as_bytes(), now.read_key, now.base, 64).await.unwrap();
    assert_key_invalid(&old, &now).await;
    // A repeated request rotates again.
    assert!(rotate(&a, TIMEOUT).await.unwrap()[0].epoch > now.epoch.0);
}

#[tokio::test]
async fn a_crash_during_a_rotation_starts_a_new_incarnation() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let old = meta.record(a.id);
    meta.state.lock().rejects_records = true;
    rotate(&a, Duration::from_secs(2)).await.unwrap_err();
    let folder = a.folder;
    drop(a.node);
    meta.state.lock().rejects_records = false;
    let node = DataNode::start(crate::support::config(&meta, a.id, folder.path())).await.unwrap();
    node.ready(test_deadline()).await.unwrap();
    let now = meta.record(a.id);
    assert!(now.incarnation > old.incarnation && now.epoch == RegionEpoch(1), "{now:?}");
    assert_key_invalid(&old, &now).await;
}

#[tokio::test]
async fn a_new_incarnation_completes_a_pending_rotation() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let old = meta.record(a.id);
    meta.state.lock().rejects_records = true;
    let (answer, ()) = tokio::join!(rotate(&a, TIMEOUT), async {
        until("the old key is dead", async || region_record(&a).await.record.is_empty()).await;
        let mut state = meta.state.lock();
        state.void.push((old.region, old.incarnation));
        state.rejects_records = false;
    });
    let now = meta.record(a.id);
    let answer = answer.unwrap();
    assert_eq!(answer[0].incarnation.map(Into::into), Some(now.incarnation));
    assert_key_invalid(&old, &now).await;
}

#[tokio::test]
async fn read_keys_rotate_on_schedule() {
    let meta = FakeMeta::start().await;
    let every = Duration::from_secs(1);
    let a = node_with(&meta, 10, |config| config.rotate_every = every).await.unwrap();
    let old = meta.record(a.id);
    until("the key was changed", async || meta.record(a.id).epoch > old.epoch).await;
    assert_key_invalid(&old, &meta.record(a.id)).await;
}

#[tokio::test]
async fn rotation_refuses_unknown_regions_and_long_reasons() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    for request in [
        v1::RotateRegionRequest { region: Some(1), why: String::new() },
        v1::RotateRegionRequest { region: None, why: "x".repeat(257) },
    ] {
        let refused = a.client.clone().rotate_region(request).await.unwrap_err();
        assert!(matches!(refusal(&refused), Refusal::Malformed(_)));
    }
    let unknown = a.client.clone().region_record(v1::RegionRecordRequest { region: 1 }).await.unwrap().into_inner();
    assert_eq!(unknown, v1::RegionRecordReply::default());
}
