//! Restore from a backup, and recovery from one node after loss of quorum.

use crate::{
    cluster::{Cluster, Node, TIMEOUT, UUID, identity, root, until},
    fakes::{DataNode, Writer, entry},
};
use futures::StreamExt as _;
use quarry_meta::{
    MetaConfig, MetaError, MetaNode,
    backup::{Backup, BackupWriter, Origin, PartHead},
    recovery::{self, DataNodes, NewMeta, RecoveryError, RestorePlan, Survivor},
};
use quarry_proto::{
    convert::required,
    v1::{self, save_group_request::Destination},
};
use quarry_raft::{LogIndex, RaftError};
use quarry_wire::{
    certificate::{Revocations, Role},
    ids::{CertificateSerial, Generation, NodeId, ShardId},
    key::Key,
    signed::Signed,
};
use std::{fs, path::Path};
use tokio::time::Instant;

const SECOND: Generation = Generation(2);

/// A cluster of two shards with a namespace, two data nodes and a value.
pub(crate) async fn with_a_value(tune: fn(&mut MetaConfig)) -> (Cluster, v1::Namespace, [DataNode; 2], Writer) {
    let cluster = Cluster::with(2, tune).await;
    let nodes = [DataNode::join(&cluster, 11).await, DataNode::join(&cluster, 12).await];
    let namespace = cluster.create_namespace("kv", 2).await;
    let writer = Writer::new(&namespace);
    put(&cluster, &nodes, &writer, "before").await;
    (cluster, namespace, nodes, writer)
}

/// A key of the first shard.
fn key_of(writer: &Writer, name: &str) -> String {
    let mut keys = (0..).map(|tag| format!("{name}{{{tag}}}"));
    keys.find(|key| Key::new(key).unwrap().shard(writer.namespace, 2) == ShardId(1)).unwrap()
}

async fn put(cluster: &Cluster, nodes: &[DataNode; 2], writer: &Writer, name: &str) {
    let grant = writer.grant(cluster).await;
    let entries = [entry(0, &key_of(writer, name))];
    let attested: Vec<_> = nodes.iter().map(|node| node.attest(&grant, &entries)).collect();
    let request = writer.publish(&grant, &entries, &attested);
    let published =
        cluster.call_leader(async |node: &Node| node.control().publish(request.clone()).await).await.unwrap();
    assert_eq!(published.outcomes[0].code(), v1::commit_outcome::Code::Committed);
}

async fn exists(cluster: &Cluster, writer: &Writer, name: &str) -> bool {
    let request = writer.resolve(&[&key_of(writer, name)], 0);
    let reply = cluster.call_leader(async |node: &Node| node.control().resolve(request.clone()).await).await.unwrap();
    reply.items[0].found
}

async fn save(cluster: &Cluster, path: &Path) {
    save_into(cluster, BackupWriter::create(path).unwrap(), Destination::Unspecified).await;
}

/// Saves all groups, the directory last.
pub(crate) async fn save_into(cluster: &Cluster, mut writer: BackupWriter, destination: Destination) {
    let mut origin = None;
    for group in [1, 2, 0] {
        let request = v1::SaveGroupRequest { group, stale: false, destination: destination.into() };
        let mut parts = cluster.call_leader(async |node: &Node| node.admin().save_group(request).await).await.unwrap();
        let mut bytes = 0;
        while let Some(part) = parts.next().await.map(Result::unwrap) {
            if let Some(head) = part.head {
                let (term, applied, log_time_ms) = (head.term, head.applied, head.log_time_ms);
                let feed = required("feed", head.feed).unwrap().into();
                writer.begin(PartHead { group, term, applied, log_time_ms, feed });
                bytes = head.length;
                origin = Some(Origin {
                    cluster: UUID.to_string(),
                    root: root().public().to_string(),
                    generation: head.generation,
                    shards: head.shards,
                    build: head.build,
                });
            }
            bytes -= part.chunk.len() as u64;
            writer.write(&part.chunk).unwrap();
        }
        assert_eq!(bytes, 0);
        writer.end().unwrap();
    }
    writer.finish(origin.unwrap()).unwrap();
}

fn plan_of(node: &Node) -> [NewMeta; 1] {
    let (id, address) = (node.id, node.address.to_string());
    [NewMeta { node: id, address, certificate: identity(id, Role::Meta).1 }]
}

pub(crate) fn plan(cluster: &Cluster, metas: &[u64]) -> RestorePlan {
    RestorePlan {
        data_nodes: DataNodes::Return,
        cluster: UUID,
        root: root().public(),
        shards: 2,
        metas: cluster.nodes.iter().filter(|node| metas.contains(&node.id.0)).flat_map(plan_of).collect(),
        generation: None,
        revocations: None,
    }
}

/// Opens the folder of a killed node, waiting for its threads to release the lock.
async fn survivor(dir: &Path, node: NodeId) -> Survivor {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match Survivor::open(dir, node, None) {
            Ok(survivor) => return survivor,
            Err(RecoveryError::Raft(RaftError::Locked { .. })) if Instant::now() < deadline => {}
            Err(error) => panic!("{error}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

async fn in_generation(cluster: &Cluster, nodes: &[u64], expected: Generation) {
    until("the new generation", async || {
        for node in cluster.running().filter(|node| nodes.contains(&node.id.0)) {
            let described = node.control().describe(v1::DescribeRequest { seen: None }).await.ok()?.into_inner();
            assert_eq!((described.generation, described.metas.len()), (expected.0, nodes.len()));
        }
        Some(())
    })
    .await;
}

/// The retired node ids that this node reports.
async fn retired(cluster: &Cluster, node: u64) -> Vec<u64> {
    let node = cluster.nodes.iter().find(|it| it.id == NodeId(node)).unwrap();
    node.admin().status(v1::StatusRequest {}).await.unwrap().into_inner().retired
}

#[test]
fn a_folder_is_vacant_if_absent_or_empty_except_for_lost_and_found() {
    let dir = tempfile::tempdir().unwrap();
    let found = dir.path().join("lost+found");
    assert!(recovery::is_vacant(&found).unwrap() && recovery::is_vacant(dir.path()).unwrap());
    fs::write(&found, "").unwrap();
    assert!(!recovery::is_vacant(dir.path()).unwrap(), "a regular file of that name is user data");
    assert!(recovery::is_vacant(&found).is_err());
    fs::remove_file(&found).unwrap();
    fs::create_dir(&found).unwrap();
    assert!(recovery::is_vacant(dir.path()).unwrap());
    fs::write(dir.path().join(".hidden"), "").unwrap();
    assert!(!recovery::is_vacant(dir.path()).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_the_directory_drops_values_and_excludes_old_nodes() {
    let (mut cluster, namespace, mut nodes, writer) = with_a_value(|_| {}).await;
    let files = tempfile::tempdir().unwrap();
    let path = files.path().join("backup");
    save(&cluster, &path).await;
    let lost = cluster.create_namespace("later", 2).await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    let backup = Backup::open(&path).unwrap();
    assert_eq!(backup.manifest().groups.iter().map(|part| part.group).collect::<Vec<_>>(), [1, 2, 0]);
    // Node 3 keeps its old folder and membership. A list newer than the backup revokes its certificate.
    let list = Revocations { number: 4, serials: [CertificateSerial(3)].into() };
    let planned = RestorePlan { revocations: Some(root().sign_as_root(UUID, list.clone())), ..plan(&cluster, &[1, 2]) };
    let unplanned = recovery::restore(&backup, &planned, &files.path().join("other"), NodeId(9), None).unwrap_err();
    assert_eq!(unplanned.to_string(), "the plan has no node-9, it has node-1, node-2");
    for id in [1, 2] {
        let dir = cluster.node(NodeId(id)).dir.path().to_owned();
        drop(survivor(&dir, NodeId(id)).await);
        let refused = recovery::restore(&backup, &planned, &dir, NodeId(id), None).unwrap_err();
        assert!(matches!(refused, RecoveryError::NotEmpty { .. }), "{refused}");
        fs::remove_dir_all(&dir).unwrap();
        let other = RestorePlan { shards: 3, ..planned.clone() };
        let refused = recovery::restore(&backup, &other, &dir, NodeId(id), None).unwrap_err();
        assert!(matches!(refused, RecoveryError::OtherCluster { what: "the number of shards", .. }), "{refused}");
        for (twice, found) in [(planned.metas[0].node, "127.0.0.1:9"), (NodeId(9), &*planned.metas[0].address)] {
            let again = NewMeta { node: twice, address: found.to_owned(), ..planned.metas[1].clone() };
            let other = RestorePlan { metas: [&planned.metas[..], &[again]].concat(), ..planned.clone() };
            let refused = recovery::restore(&backup, &other, &dir, NodeId(id), None).unwrap_err();
            assert!(matches!(refused, RecoveryError::PlannedTwice { .. }), "{refused}");
        }
        // A newly formatted disk has this folder.
        fs::create_dir_all(dir.join("lost+found")).unwrap();
        let report = recovery::restore(&backup, &planned, &dir, NodeId(id), None).unwrap();
        assert_eq!((report.generation, report.shards, report.namespaces, report.metas.len()), (SECOND, 2, 1, 2));
    }
    for id in [3, 1, 2] {
        cluster.restart(NodeId(id)).await;
    }
    in_generation(&cluster, &[1, 2], SECOND).await;
    // Node 3 reports its old generation, and neither leads nor follows the restored nodes.
    let mut third = cluster.nodes.pop().unwrap();
    let status = third.admin().status(v1::StatusRequest {}).await.unwrap().into_inner();
    assert!(status.generation == 1 && status.groups.iter().all(|group| group.role != "leader"), "{status:?}");
    cluster.leader(0).await;
    assert_eq!(retired(&cluster, 1).await, [3], "node 3 is not in the plan");
    assert!(!exists(&cluster, &writer, "before").await, "old values are invalidated");
    let again = cluster.create_namespace("later", 2).await;
    assert!(again.id > lost.id && again.id > 1 << 16, "namespace ids are not reused: {} was {}", again.id, lost.id);
    let changes = cluster.describe().await.changes.unwrap();
    let known = &changes.namespaces;
    assert!(known.iter().any(|it| it.name == "kv" && it.id == namespace.id), "{known:?}");
    assert_eq!(Signed::<Revocations>::decode(&changes.revocations).unwrap().statement, list, "as the plan says");
    // A backup of the restored cluster records node 3 as retired, so a plan cannot name it.
    let later = files.path().join("later");
    save(&cluster, &later).await;
    let again = RestorePlan { metas: [&planned.metas[..], &plan_of(&third)].concat(), ..planned.clone() };
    let used = recovery::restore(&Backup::open(&later).unwrap(), &again, &files.path().join("other"), NodeId(1), None);
    assert!(matches!(used, Err(RecoveryError::PlannedRetired { node: NodeId(3) })), "{used:?}");

    for (index, node) in nodes.iter_mut().enumerate() {
        node.stop_heartbeats();
        node.register(&cluster, 1_000 + index as u128).await;
        assert_eq!(node.incarnation.0.generation, SECOND);
        node.record(&cluster).await.unwrap();
        node.start_heartbeats(&cluster);
    }
    put(&cluster, &nodes, &writer, "after").await;
    assert!(exists(&cluster, &writer, "after").await);
    for group in 0..=2 {
        cluster.assert_equal_hashes(group).await;
    }
    third.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn one_survivor_recovers_the_cluster_in_the_next_generation() {
    let (mut cluster, _, mut nodes, writer) = with_a_value(|_| {}).await;
    let dir = cluster.node(NodeId(1)).dir.path().to_owned();
    let running = Survivor::open(&dir, NodeId(1), None).unwrap_err();
    assert!(matches!(running, RecoveryError::Raft(RaftError::Locked { .. })), "{running}");
    // Wait for full replication, so that any node can be the survivor.
    for group in 0..=2 {
        cluster.assert_equal_hashes(group).await;
    }
    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster.nodes.truncate(1);
    let left = survivor(&dir, NodeId(1)).await;
    assert_eq!((left.node(), left.cluster(), left.generation()), (NodeId(1), UUID, Some(Generation(1))));
    let groups = left.groups().unwrap();
    assert_eq!(groups.len(), 3);
    assert!(groups.iter().all(|group| group.members.len() == 3 && group.last.is_some() && group.vote.is_some()));
    drop(left);
    let other = Survivor::open(&dir, NodeId(2), None).unwrap_err();
    assert!(matches!(other, RecoveryError::OtherNode { found: NodeId(1), .. }), "{other}");
    let mut kinds = Vec::new();
    recovery::dump(&dir, None, 0, LogIndex(0), LogIndex(u64::MAX), |line| {
        kinds.push((line.kind, line.summary));
        Ok(())
    })
    .unwrap();
    let none = |_| Ok(());
    assert_eq!(recovery::dump(&dir, None, 0, LogIndex(0), LogIndex(3), none).unwrap(), None, "the log is not purged");
    assert_eq!(kinds[0].0, "members");
    assert!(kinds.iter().any(|(_, summary)| summary.contains("CreateNamespace x1")), "{kinds:?}");

    // A recovery interrupted while staging: the node refuses to start, and a second recovery starts over.
    fs::create_dir_all(dir.join("raft.next/log")).unwrap();
    let config = crate::cluster::config(NodeId(1), &cluster.nodes[0].dir, cluster.nodes[0].address, 2);
    assert!(matches!(MetaNode::start(config.clone()).await, Err(MetaError::InterruptedRecovery { .. })));
    let too_low = survivor(&dir, NodeId(1)).await.recover(Some(Generation(1)), DataNodes::Return).unwrap_err();
    assert!(matches!(too_low, RecoveryError::Generation { current: Generation(1), .. }), "{too_low}");
    let report = survivor(&dir, NodeId(1)).await.recover(None, DataNodes::Return).unwrap();
    assert_eq!((report.generation, report.namespaces, report.metas.len()), (SECOND, 1, 1));
    assert!(report.kept.unwrap().join("FORMAT").exists(), "the old folder is kept");
    // A recovery interrupted between its two renames.
    fs::rename(dir.join("raft"), dir.join("raft.next")).unwrap();
    assert!(matches!(MetaNode::start(config).await, Err(MetaError::InterruptedRecovery { .. })));
    let halfway = survivor(&dir, NodeId(1)).await;
    assert_eq!((halfway.generation(), halfway.groups().unwrap().len()), (None, 0));
    assert_eq!(halfway.recover(None, DataNodes::Return).unwrap().generation, SECOND);
    let cut = recovery::dump(&dir, None, 0, LogIndex(0), LogIndex(u64::MAX), none).unwrap();
    assert!(cut.is_some_and(|cut| cut.0 + 1 > kinds.len() as u64), "the old entries are purged: {cut:?}");

    cluster.restart(NodeId(1)).await;
    in_generation(&cluster, &[1], SECOND).await;
    assert_eq!(retired(&cluster, 1).await, [2, 3], "the lost nodes are retired");
    assert!(!exists(&cluster, &writer, "before").await, "old values are invalidated");
    for (index, node) in nodes.iter_mut().enumerate() {
        node.stop_heartbeats();
        node.register(&cluster, 1_000 + index as u128).await;
        node.record(&cluster).await.unwrap();
        node.start_heartbeats(&cluster);
    }
    put(&cluster, &nodes, &writer, "after").await;
    assert!(exists(&cluster, &writer, "after").await);
}
