//! Damage reports: the node verifies the copy itself (*No wrong value*).

use crate::support::{
    FakeMeta, NAMESPACE, Peer, REGION_BYTES, SLOT, arm, commit, frame, grant, node, report_damage, sign,
};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, commit_outcome::Code},
};
use quarry_wire::ids::SlotIndex;

#[tokio::test]
async fn a_node_verifies_a_damage_report_against_its_memory() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let granted = grant(&meta, &[a.id], 1, 7, 0, 8);
    let armed = arm(&a, &sign(&meta, &granted), 7).await.unwrap();
    let peer = Peer::new();
    let frames: Vec<_> = (0..3).map(|slot| frame(&granted, slot, &format!("key-{slot}"))).collect();
    for frame in &frames {
        peer.put(&armed, frame).await.unwrap();
        assert_eq!(commit(&a, &granted, &[frame]).await.unwrap(), [Code::Committed]);
    }
    let holder = granted.holders[0];
    let request = |slot: u32| v1::ReportDamageRequest {
        shard: granted.id.shard.0,
        namespace: NAMESPACE.0,
        key: format!("key-{slot}").into(),
        version: Some(frames[slot as usize].header.version.into()),
        region: 0,
        incarnation: Some(holder.incarnation.into()),
        offset: granted.offset(&holder, SlotIndex(slot)).unwrap().0,
    };
    // The copy is intact. The node reports that to the shard and returns the shard's decision.
    assert!(!report_damage(&a, request(0)).await.unwrap().dropped);
    // Flip a bit in the payload, then in the header, then store an intact frame of another key.
    let overwrite = async |slot: u32, bytes: &[u8]| {
        let address = armed.base + u64::from(slot) * u64::from(SLOT);
        peer.write(&armed.lane_address, armed.write_key, address, bytes).await.unwrap();
    };
    for at in [frames[1].bytes().len() - 1, 20] {
        let mut bytes = frames[1].bytes();
        bytes[at] ^= 1;
        overwrite(1, &bytes).await;
        assert!(report_damage(&a, request(1)).await.unwrap().dropped);
    }
    overwrite(2, &frames[0].bytes()).await;
    assert!(!report_damage(&a, request(2)).await.unwrap().dropped);

    let checked = meta.state.lock().checked.clone();
    let found: Vec<Option<bytes::Bytes>> =
        checked.iter().map(|copy| copy.found.as_ref().map(|found| found.key.clone())).collect();
    assert_eq!(found, [Some("key-0".into()), None, None, Some("key-0".into())]);
    for (copy, slot) in checked.iter().zip([0, 1, 1, 2]) {
        let request = request(slot);
        assert_eq!((copy.offset, &copy.key, copy.version.clone()), (request.offset, &request.key, request.version));
        assert_eq!(copy.region, Some(holder.region.into()));
    }
    let whole = checked[0].found.clone().unwrap();
    assert_eq!((whole.namespace, whole.payload_crc), (NAMESPACE.0, frames[0].header.payload_crc));

    // Invalid requests are refused without a call to the shard.
    let invalid = [
        v1::ReportDamageRequest { region: 1, ..request(0) },
        v1::ReportDamageRequest { offset: request(0).offset + 1, ..request(0) },
        v1::ReportDamageRequest { offset: u64::MAX - 63, ..request(0) },
        v1::ReportDamageRequest { incarnation: None, ..request(0) },
        v1::ReportDamageRequest { version: None, ..request(0) },
        v1::ReportDamageRequest { key: bytes::Bytes::new(), ..request(0) },
    ];
    for request in invalid {
        let refused = report_damage(&a, request.clone()).await;
        assert!(matches!(refused, Err(Refusal::Malformed(_))), "{request:?}: {refused:?}");
    }
    let mut past = request(0);
    past.incarnation.as_mut().unwrap().number += 1;
    assert!(matches!(report_damage(&a, past).await, Err(Refusal::NotReady(_))));
    // No frame fits at the very end of the region.
    let end = v1::ReportDamageRequest { offset: REGION_BYTES - 64, ..request(0) };
    report_damage(&a, end).await.unwrap();
    assert_eq!(meta.state.lock().checked.len(), 5);
}
