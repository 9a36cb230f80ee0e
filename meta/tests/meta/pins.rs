//! The `Pin` and `KeepPins` calls.

use crate::{
    cluster::{Cluster, Node, unique_number},
    fakes::{DataNode, Writer, entry, proven_copies},
};
use bytes::Bytes;
use quarry_proto::{
    refusal::Refusal,
    v1::{self, delete_outcome},
};
use quarry_wire::ids::NodeId;

fn names(keys: &[&str]) -> Vec<Bytes> {
    keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect()
}

pub(crate) async fn request(cluster: &Cluster, writer: &Writer, keys: &[&str], duration_ms: u32) -> v1::PinRequest {
    v1::PinRequest {
        shard: 1,
        request: Some(cluster.request(1).await),
        owner: writer.id.0.to_vec().into(),
        namespace: writer.namespace.0,
        keys: names(keys),
        duration_ms,
        seen: cluster.describe().await.changes.unwrap().at,
    }
}

pub(crate) async fn pin(cluster: &Cluster, request: &v1::PinRequest) -> Result<v1::PinReply, Refusal> {
    cluster.call_leader(async |node: &Node| node.control().pin(request.clone()).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_survives_a_delete_and_a_failover() {
    let mut cluster = Cluster::new().await;
    let node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let grant = writer.grant(&cluster).await;
    let entries: Vec<_> = (0..3).map(|slot| entry(slot, &format!("key-{slot}"))).collect();
    let publish = writer.publish(&grant, &entries, &[node.attest(&grant, &entries)]);
    cluster.call_leader(async |node: &Node| node.control().publish(publish.clone()).await).await.unwrap();

    let names = ["key-0", "nothing", "key-2"];
    let pin_request = request(&cluster, &writer, &names, 60_000).await;
    let first = pin(&cluster, &pin_request).await.unwrap();
    let values = first.values.clone().unwrap();
    assert_eq!((values.lease_ms, first.until_ms), (60_000, values.applied_ms + 60_000));
    let delete = v1::DeleteRequest {
        shard: 1,
        request: Some(cluster.request(1).await),
        namespace: writer.namespace.0,
        items: vec![v1::DeleteItem { key: b"key-0".to_vec().into(), expected: None }],
    };
    let deleted = cluster.call_leader(async |node: &Node| node.control().delete(delete.clone()).await).await.unwrap();
    assert_eq!(deleted.outcomes[0].code(), delete_outcome::Code::Deleted);
    let leader = cluster.leader(1).await;
    cluster.node(leader).kill();

    let again = pin(&cluster, &pin_request).await.unwrap();
    assert_eq!((again.pin, again.until_ms), (first.pin, first.until_ms), "the same request has the same pin");
    let values = again.values.unwrap();
    assert_eq!(values.items.iter().map(|it| it.found).collect::<Vec<_>>(), [true, false, true]);
    let keyring = cluster.keyring().await;
    for index in [0, 2] {
        let holders = proven_copies(&keyring, &values, index, names[index], writer.namespace);
        assert_eq!(holders, [NodeId(11)]);
    }

    let pins = Vec::from_iter(first.pin);
    let keep = async |owner: [u8; 16], renew: &[v1::Ordinal], release: &[v1::Ordinal]| {
        let (owner, renew, release) = (owner.to_vec().into(), renew.to_vec(), release.to_vec());
        let request = v1::KeepPinsRequest { shard: 1, owner, pin_ms: 120_000, renew, release, ..Default::default() };
        cluster.call_leader(async |node: &Node| node.control().keep_pins(request.clone()).await).await.unwrap().ended
    };
    assert_eq!(keep([9; 16], &pins, &pins).await, pins, "another owner can neither renew nor release it");
    assert_eq!(keep(writer.id.0, &pins, &[]).await, []);
    assert_eq!(keep(writer.id.0, &pins, &pins).await, pins);
    // The request ID is remembered, but its pin has been released.
    assert!(matches!(pin(&cluster, &pin_request).await, Err(Refusal::UnknownPin(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_pin_requests_are_refused() {
    let cluster = Cluster::new().await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let good = request(&cluster, &writer, &["key"], 1_000).await;
    let nothing = pin(&cluster, &good).await.unwrap();
    assert_eq!((nothing.pin, nothing.values.unwrap().items[0].found), (None, false));
    let new_id = || Some(v1::RequestId { random: unique_number(), ..good.request.unwrap() });
    let bad = [
        v1::PinRequest { duration_ms: 0, request: new_id(), ..good.clone() },
        v1::PinRequest { duration_ms: 600_001, request: new_id(), ..good.clone() },
        v1::PinRequest { keys: Vec::new(), request: new_id(), ..good.clone() },
        v1::PinRequest { keys: names(&["key"; 513]), request: new_id(), ..good.clone() },
        v1::PinRequest { keys: names(&["k".repeat(512).as_str(); 33]), request: new_id(), ..good.clone() },
        v1::PinRequest { keys: names(&[""]), request: new_id(), ..good.clone() },
        v1::PinRequest { owner: vec![1; 15].into(), request: new_id(), ..good.clone() },
        v1::PinRequest { request: None, ..good.clone() },
        v1::PinRequest { shard: 7, request: new_id(), ..good.clone() },
    ];
    for request in bad {
        let refused = pin(&cluster, &request).await;
        assert!(matches!(refused, Err(Refusal::Malformed(_) | Refusal::TooLarge(_))), "{refused:?}");
    }
    let unknown = v1::PinRequest { namespace: 77, request: new_id(), ..good };
    assert!(matches!(pin(&cluster, &unknown).await, Err(Refusal::UnknownNamespace(_))));
}
