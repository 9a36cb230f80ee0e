//! Region incarnations, and node startup and shutdown.

use crate::support::{
    FakeMeta, Peer, arm, client, commit, config, frame, grant, node, reason, refusal, sign, status, test_deadline,
    until,
};
use quarry_datanode::{DataNode, DataNodeError};
use quarry_proto::{
    refusal::Refusal,
    v1::{arm_refused::Reason, commit_outcome::Code},
};
use quarry_wire::ids::{Generation, Incarnation, NodeId, RegionId, RegionIndex};

fn region(node: u64) -> RegionId {
    RegionId { node: NodeId(node), index: RegionIndex(0) }
}

#[tokio::test]
async fn a_voided_region_closes_its_endpoints_and_registers_again() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let old = grant(&meta, &[a.id], 1, 7, 0, 8);
    let armed = arm(&a, &sign(&meta, &old), 7).await.unwrap();
    let peer = Peer::new();
    let written = frame(&old, 0, "old value");
    peer.put(&armed, &written).await.unwrap();
    let before = meta.record(a.id);

    meta.state.lock().void.push((region(10), before.incarnation));
    until("the region is back", async || meta.record(a.id).incarnation > before.incarnation).await;
    a.node.ready(test_deadline()).await.unwrap();
    let after = meta.record(a.id);
    assert!(peer.brief().put(&armed, &written).await.is_err(), "an old lane took a write");
    let read = peer.brief().read(before.address.as_bytes(), before.read_key, before.base, 64).await;
    assert!(read.is_err(), "the old read key still reads at the old endpoint");
    let read = peer.brief().read(after.address.as_bytes(), before.read_key, after.base, 64).await;
    assert!(read.is_err(), "the old read key reads at the new endpoint");
    assert_eq!(reason(arm(&a, &sign(&meta, &old), 7).await), Reason::Incarnation);
    // The frame is still in memory, but the node no longer attests it.
    assert_eq!(commit(&a, &old, &[&written]).await.unwrap(), [Code::NotEnoughHolders]);

    let new = grant(&meta, &[a.id], 2, 7, 0, 8);
    let armed = arm(&a, &sign(&meta, &new), 7).await.unwrap();
    let written = frame(&new, 0, "new value");
    Peer::new().put(&armed, &written).await.unwrap();
    assert_eq!(commit(&a, &new, &[&written]).await.unwrap(), [Code::Committed]);
}

#[tokio::test]
async fn voiding_an_earlier_incarnation_has_no_effect() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let before = meta.record(a.id);
    let earlier = Incarnation::new(before.incarnation.0.generation, before.incarnation.0.number - 1);
    meta.state.lock().void.push((region(10), earlier));
    until("the first heartbeat", async || meta.state.lock().heartbeats.contains_key(&a.id)).await;
    let heartbeats = meta.state.lock().heartbeats[&a.id];
    until("three more heartbeats", async || meta.state.lock().heartbeats[&a.id] >= heartbeats + 3).await;
    assert_eq!(meta.record(a.id), before);
    assert_eq!(status(&a).await.regions.len(), 1);
}

#[tokio::test]
async fn a_new_generation_voids_all_memory() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let old = grant(&meta, &[a.id], 1, 7, 0, 8);
    let signed = sign(&meta, &old);
    arm(&a, &signed, 7).await.unwrap();
    meta.state.lock().generation = 2;
    until("the region is back", async || meta.record(a.id).incarnation.0.generation == Generation(2)).await;
    a.node.ready(test_deadline()).await.unwrap();
    assert_eq!(status(&a).await.lanes, 0);
    assert!(matches!(arm(&a, &signed, 7).await, Err(Refusal::Untrusted(_))), "a grant of the old generation");
    let new = grant(&meta, &[a.id], 1, 7, 0, 8);
    arm(&a, &sign(&meta, &new), 7).await.unwrap();
}

#[tokio::test]
async fn a_restarted_node_refuses_grants_of_its_old_incarnation() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let old = grant(&meta, &[a.id], 1, 7, 0, 8);
    let signed = sign(&meta, &old);
    let armed = arm(&a, &signed, 7).await.unwrap();
    let before = meta.record(a.id);
    let folder = a.folder;
    drop(a.node);
    assert!(Peer::new().brief().put(&armed, &frame(&old, 0, "gone")).await.is_err(), "a dropped node took a write");

    let node = DataNode::start(config(&meta, NodeId(10), folder.path())).await.unwrap();
    node.ready(test_deadline()).await.unwrap();
    assert!(meta.record(NodeId(10)).incarnation > before.incarnation);
    let request =
        quarry_proto::v1::ArmRequest { grant: signed, writer: old.writer.0.to_vec().into(), rails: Vec::new() };
    let refused = client(node.address()).await.arm(request).await.unwrap_err();
    assert!(matches!(refusal(&refused), Refusal::ArmRefused(it) if it.reason() == Reason::Incarnation));
}

#[tokio::test]
async fn a_folder_serves_one_process_and_one_node() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let second = DataNode::start(config(&meta, NodeId(10), a.folder.path())).await.err();
    assert!(matches!(second, Some(DataNodeError::Locked { .. })), "{second:?}");
    let folder = a.folder;
    a.node.shutdown().await;
    let other = DataNode::start(config(&meta, NodeId(11), folder.path())).await.err();
    assert!(matches!(other, Some(DataNodeError::Foreign { found_node: NodeId(10), .. })), "{other:?}");
    DataNode::start(config(&meta, NodeId(10), folder.path())).await.unwrap().shutdown().await;
}

#[tokio::test]
async fn a_node_is_not_ready_without_a_reachable_directory() {
    let meta = FakeMeta::start().await;
    let folder = tempfile::tempdir().unwrap();
    let mut alone = config(&meta, NodeId(10), folder.path());
    // The first address is unreachable. The second one, added below, works.
    alone.metas = vec!["127.0.0.1:1".to_owned()];
    let node = DataNode::start(alone.clone()).await.unwrap();
    let ready = node.ready(tokio::time::Instant::now() + std::time::Duration::from_millis(100)).await;
    assert!(matches!(ready, Err(DataNodeError::NotReady { ready: 0, regions: 1, .. })));
    node.shutdown().await;
    alone.metas.push(meta.address.to_string());
    let node = DataNode::start(alone).await.unwrap();
    node.ready(test_deadline()).await.unwrap();
    node.shutdown().await;
}

#[tokio::test]
async fn a_stopped_node_refuses_reads_and_writes() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let armed = arm(&a, &sign(&meta, &grant), 7).await.unwrap();
    let record = meta.record(a.id);
    a.node.shutdown().await;
    assert!(Peer::new().brief().put(&armed, &frame(&grant, 0, "late")).await.is_err());
    assert!(Peer::new().brief().read(record.address.as_bytes(), record.read_key, record.base, 64).await.is_err());
}

#[tokio::test]
async fn a_forgotten_data_node_is_not_ready() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    assert_eq!(a.node.probe().ready(), Ok(()));
    meta.state.lock().reports_forgotten = true;
    until("the node reports being forgotten", async || {
        a.node.probe().ready().is_err_and(|why| why.contains("was forgotten"))
    })
    .await;
    // Restoring an earlier backup makes the node known again.
    meta.state.lock().reports_forgotten = false;
    until("it serves again", async || a.node.probe().ready().is_ok()).await;
}

#[tokio::test]
async fn health_is_serving_once_every_region_is_registered() {
    use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", a.node.address())).unwrap();
    let health = HealthClient::new(channel.connect().await.unwrap());
    until("it serves", async || {
        let request = HealthCheckRequest { service: "quarry.v1.DataNode".to_owned() };
        health.clone().check(request).await.unwrap().into_inner().status() == ServingStatus::Serving
    })
    .await;
    let counted = status(&a).await.counters;
    assert!(counted.iter().any(|it| it.method == "/grpc.health.v1.Health/Check" && it.calls > 0));
}
