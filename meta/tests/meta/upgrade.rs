//! Folders whose groups are below the baseline state version.

use crate::cluster::{Cluster, Node, UUID, identity, refusal, root, until};
use quarry_meta::recovery::{DataNodes, Survivor};
use quarry_meta_state::{
    Directory, RequestId, Shard, StateVersion,
    directory::{self, DirectoryCommand, Policy},
    shard::{Settings, ShardCommand, Version9Command, durable::DurableCommand},
};
use quarry_proto::{cause::Cause, v1};
use quarry_raft::{GroupId, LogIndex, LogPosition, Offline, RaftNodeId, Seed, SnapshotWriter, Term};
use quarry_wire::{
    certificate::Role,
    grant::Class,
    ids::{Generation, NodeId, ShardId},
    owner::{META_MAGIC, Owner},
    units::LogTime,
};
use std::{fs, io};

pub(crate) const REQUEST: RequestId = RequestId { at: LogTime(0), random: 1 };

struct Encoded(Vec<u8>);

impl SnapshotWriter for Encoded {
    fn write_to(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&self.0)
    }
}

/// Stopped meta nodes with one shard, whose groups began at the oldest state version and have applied these commands.
async fn stopped(count: u64, of_directory: Vec<DirectoryCommand>, of_shard: Vec<ShardCommand>) -> Cluster {
    let mut cluster = Cluster::blank_of(count, 1, |_| {}).await;
    let mut directory = Directory::new();
    let first = directory::Cluster { uuid: UUID, generation: Generation(1), shards: 1, root: root().public() };
    directory.apply(LogTime(0), DirectoryCommand::InitCluster(first));
    for node in &cluster.nodes {
        directory.apply(LogTime(0), DirectoryCommand::AdmitCertificate(identity(node.id, Role::Meta).1));
        directory
            .apply(LogTime(0), DirectoryCommand::AnnounceNode { node: node.id, address: node.address.to_string() });
    }
    for command in of_directory {
        directory.apply(LogTime(0), command);
    }
    let mut shard = Shard::new(ShardId(1), Settings::new(Generation(1), 1));
    for command in of_shard {
        shard.apply(LogTime(0), command);
    }

    let members = cluster.nodes.iter().map(|node| (RaftNodeId(node.id.0), node.address.to_string())).collect();
    for node in &mut cluster.nodes {
        node.shut_down().await;
        let dir = node.dir.path();
        fs::remove_dir_all(dir.join("raft")).unwrap();
        let last = LogPosition { term: Term(1), index: LogIndex(1) };
        let seed = |(group, state)| Seed { group: GroupId(group), last, state: Box::new(Encoded(state)) };
        let seeds = [(0, directory.encode()), (1, shard.encode())].map(seed).into();
        quarry_raft::create_folder(&dir.join("raft"), RaftNodeId(node.id.0), 1, &members, seeds, None).unwrap();
        let owner = Owner { storage_version: StateVersion::OLDEST.storage_version(), cluster: UUID, node: node.id };
        fs::write(dir.join("node"), owner.encode(META_MAGIC)).unwrap();
    }
    cluster
}

/// Like [`stopped`], and starts the nodes.
pub(crate) async fn start_from(count: u64, directory: Vec<DirectoryCommand>, shard: Vec<ShardCommand>) -> Cluster {
    let mut cluster = stopped(count, directory, shard).await;
    for id in 1..=count {
        cluster.restart(NodeId(id)).await;
    }
    cluster
}

fn is_marked(node: &Node) -> bool {
    let owner = Owner::decode(META_MAGIC, &fs::read(node.dir.path().join("node")).unwrap()).unwrap();
    owner.storage_version >= StateVersion::BASELINE.storage_version()
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_raise_their_groups_unasked_and_need_only_a_majority() {
    let durable = Policy::new(Class::Durable, 1);
    let create = DirectoryCommand::CreateNamespace { request: REQUEST, name: "kept".to_owned(), policy: durable };
    let starts = [
        (DirectoryCommand::Tick, ShardCommand::Tick { horizon: None }),
        (DirectoryCommand::Tick, ShardCommand::Durable(DurableCommand::Enable)),
        (DirectoryCommand::EnableVersion10, ShardCommand::Version9(Version9Command::Enable)),
        (DirectoryCommand::EnableVersion11, ShardCommand::EnableVersion11),
        (DirectoryCommand::EnableVersion12, ShardCommand::EnableVersion12),
    ];
    let has_newer = StateVersion::BASELINE < StateVersion::NEWEST;
    let raise = async |(directory, shard)| {
        let mut cluster = stopped(3, vec![create.clone(), directory], vec![shard]).await;
        cluster.restart(NodeId(1)).await;
        assert!(is_marked(&cluster.nodes[0]), "the folder is marked before any group has a leader");
        for id in [2, 3].map(NodeId) {
            cluster.restart(id).await;
            until("a catalog, and that only a newer version waits for the administrator", async || {
                let status =
                    cluster.nodes[usize::try_from(id.0).unwrap() - 1].admin().status(v1::StatusRequest {}).await;
                status
                    .ok()
                    .filter(|it| it.get_ref().upgrade_unfinished == has_newer && !it.get_ref().durable.is_empty())
            })
            .await;
        }
        for group in [0, 1] {
            cluster.assert_equal_hashes(group).await;
        }
        assert_eq!(cluster.describe().await.changes.unwrap().namespaces[0].name, "kept");
        let finish = async |node: &Node| node.admin().finish_upgrade(v1::FinishUpgradeRequest {}).await;
        assert_eq!(cluster.call_leader(finish).await.unwrap().state_version, u32::from(StateVersion::NEWEST.number()));
    };
    futures::future::join_all(starts.map(raise)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_raises_all_groups_offline() {
    let cluster = stopped(1, Vec::new(), Vec::new()).await;
    let node = &cluster.nodes[0];
    Survivor::open(node.dir.path(), node.id, None).unwrap().recover(None, DataNodes::Return).unwrap();

    assert!(is_marked(node));
    let offline = Offline::open(&node.dir.path().join("raft"), None).unwrap();
    let state = |group| offline.state(GroupId(group)).unwrap().unwrap().1;
    assert!(Directory::decode_from(state(0)).unwrap().has_entered(StateVersion::BASELINE));
    assert!(Shard::decode_from(state(1)).unwrap().has_entered(StateVersion::BASELINE));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_finished_upgrade_allows_a_head_that_older_clients_cannot_change() {
    let policy = Policy::new(Class::Durable, 1);
    let create = DirectoryCommand::CreateNamespace { request: REQUEST, name: "models".to_owned(), policy };
    let cluster = start_from(1, vec![create], Vec::new()).await;
    let namespace = cluster.describe().await.changes.unwrap().namespaces[0].id;
    let swap = async |expected, write_format| {
        let request = v1::SwapHeadRequest { namespace, name: "m".into(), expected, content: "a".into(), write_format };
        cluster.nodes[0].heads().swap_head(request).await
    };
    let has_write_formats = async || {
        let list =
            async |node: &Node| node.heads().list_readers(v1::ListReadersRequest { namespace, name: "m".into() }).await;
        cluster.call_leader(list).await.unwrap().has_write_formats
    };
    assert!(!has_write_formats().await);
    let plain = swap(0, 0).await.unwrap().into_inner().revision;
    assert_eq!(Cause::of(&refusal(swap(plain, 1).await)), Cause::StateVersion);

    let finish = async |node: &Node| node.admin().finish_upgrade(v1::FinishUpgradeRequest {}).await;
    cluster.call_leader(finish).await.unwrap();
    assert!(has_write_formats().await);
    let raised = swap(plain, 1).await.unwrap().into_inner().revision;
    let refused = refusal(swap(raised, 0).await).to_string();
    assert!(refused.contains("the model \"m\"") && refused.ends_with("update this client"), "{refused}");
}
