//! Requests whose stamp predates a long idle period of their group.

use crate::{
    cluster::{Cluster, Node, UUID, identity, root, unique_number},
    fakes::{DataNode, Writer, entry},
};
use quarry_meta::{
    backup::{Backup, BackupWriter, Origin, PartHead},
    recovery::{self, DataNodes, NewMeta, RestorePlan},
};
use quarry_meta_state::{
    Directory, Shard,
    directory::{self, DirectoryCommand},
    shard::{Settings, ShardCommand},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    certificate::Role,
    ids::{Generation, NodeId, ShardId},
    units::LogTime,
};
use std::{fs, path::Path, time::Duration};
use tokio::time::sleep;
use tonic::{Response, Status};

/// Log time of both groups when the node starts.
const HOURS_MS: u64 = 3 * 3_600_000;
/// A stamp that a client received before the idle period.
const OLD_STAMP_MS: u64 = 5_000;

/// A backup of a directory and a shard that are hours old.
fn backup(path: &Path) -> Backup {
    let (mut directory, mut shard) = (Directory::new(), Shard::new(ShardId(1), Settings::new(Generation(1), 1)));
    let cluster = directory::Cluster { uuid: UUID, generation: Generation(1), shards: 1, root: root().public() };
    directory.apply(LogTime(HOURS_MS), DirectoryCommand::InitCluster(cluster));
    shard.apply(LogTime(HOURS_MS), ShardCommand::Tick { horizon: None });
    let mut writer = BackupWriter::create(path).unwrap();
    for (group, state, feed) in
        [(1, shard.encode(), shard.feed_position()), (0, directory.encode(), directory.feed_position())]
    {
        writer.begin(PartHead { group, term: 1, applied: 1, log_time_ms: HOURS_MS, feed });
        writer.write(&state).unwrap();
        writer.end().unwrap();
    }
    let (cluster, root, build) = (UUID.to_string(), root().public().to_string(), String::new());
    writer.finish(Origin { cluster, root, generation: 1, shards: 1, build }).unwrap();
    Backup::open(path).unwrap()
}

/// A cluster of one meta node whose groups are hours old.
async fn aged() -> Cluster {
    let mut cluster = Cluster::blank_of(1, 1, |_| {}).await;
    let node = &mut cluster.nodes[0];
    node.shut_down().await;
    let files = tempfile::tempdir().unwrap();
    let (id, address, dir) = (node.id, node.address.to_string(), node.dir.path());
    fs::remove_dir_all(dir).unwrap();
    let metas = vec![NewMeta { node: id, address, certificate: identity(id, Role::Meta).1 }];
    let (generation, revocations) = (None, None);
    let plan = RestorePlan {
        cluster: UUID,
        root: root().public(),
        shards: 1,
        metas,
        generation,
        revocations,
        data_nodes: DataNodes::Return,
    };
    recovery::restore(&backup(&files.path().join("backup")), &plan, dir, id, None).unwrap();
    cluster.restart(NodeId(1)).await;
    cluster
}

/// Sends a request with a stale stamp, then retries as clients of the first release do: after a pause, with a stamp
/// just above the floor in the refusal.
async fn send_stale_then_retry<T: std::fmt::Debug>(
    cluster: &Cluster,
    call: impl AsyncFn(&Node, Option<v1::RequestId>) -> Result<Response<T>, Status>,
) -> T {
    let old = Some(v1::RequestId { applied_ms: OLD_STAMP_MS, random: unique_number() });
    let refused = cluster.call_leader(async |node: &Node| call(node, old).await).await;
    let Err(Refusal::StaleRequest(refused)) = refused else { panic!("{refused:?}") };
    assert_eq!(refused.found_ms, OLD_STAMP_MS);
    // Let log time, and with it the retention floor, advance.
    sleep(Duration::from_millis(5)).await;
    let new = Some(v1::RequestId { applied_ms: refused.floor_ms + 1, random: unique_number() });
    cluster.call_leader(async |node: &Node| call(node, new).await).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_request_id_is_refused_once_and_the_retry_succeeds() {
    let cluster = aged().await;
    let holder = DataNode::join(&cluster, 11).await;
    let create = v1::CreateNamespaceRequest {
        name: "kv".to_owned(),
        class: v1::Class::Cache.into(),
        copies: 1,
        ..Default::default()
    };
    let created = send_stale_then_retry(&cluster, async |node: &Node, request| {
        node.control().create_namespace(v1::CreateNamespaceRequest { request, ..create.clone() }).await
    });
    let writer = Writer::new(&created.await.namespace.unwrap());

    // This first grant has a fresh stamp and waits until an extent is lent.
    let grant = writer.grant(&cluster).await;
    let another = writer.grant_request(&cluster, 1).await;
    let granted = send_stale_then_retry(&cluster, async |node: &Node, request| {
        node.grant(v1::GrantRequest { request, ..another.clone() }).await
    });
    assert!(!granted.await.grant.is_empty());
    let entries = [entry(0, "key")];
    let publish = writer.publish(&grant, &entries, &[holder.attest(&grant, &entries)]);
    cluster.call_leader(async |node: &Node| node.control().publish(publish.clone()).await).await.unwrap();

    let (owner, keys) = (writer.id.0.to_vec(), vec![b"key".to_vec().into()]);
    let pin = v1::PinRequest {
        shard: 1,
        owner: owner.into(),
        namespace: writer.namespace.0,
        keys,
        duration_ms: 10_000,
        ..Default::default()
    };
    let pinned = send_stale_then_retry(&cluster, async |node: &Node, request| {
        node.control().pin(v1::PinRequest { request, ..pin.clone() }).await
    });
    assert!(pinned.await.pin.is_some());

    let items = vec![v1::DeleteItem { key: b"key".to_vec().into(), expected: None }];
    let delete = v1::DeleteRequest { shard: 1, namespace: writer.namespace.0, items, ..Default::default() };
    let deleted = send_stale_then_retry(&cluster, async |node: &Node, request| {
        node.control().delete(v1::DeleteRequest { request, ..delete.clone() }).await
    });
    assert_eq!(deleted.await.outcomes[0].code(), v1::delete_outcome::Code::Deleted);
}
