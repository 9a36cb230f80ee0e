//! Membership changes preserve acknowledged writes and do not fail concurrent writers.

use crate::{
    cluster::{Cluster, Node, identity, unique_number, until},
    fakes::{DataNode, Writer, entry},
};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, change_members_request::Kind, commit_outcome::Code, node_refused::Reason},
};
use quarry_wire::{
    certificate::Role,
    grant::Grant,
    ids::{NodeId, ShardId},
    key::Key,
    signed::Signed,
};
use std::sync::atomic::{AtomicBool, Ordering};

const SHARDS: u32 = 2;

fn request(kind: Kind, node: u64) -> v1::ChangeMembersRequest {
    v1::ChangeMembersRequest { kind: kind.into(), node, ..Default::default() }
}

fn join_request(kind: Kind, cluster: &Cluster, node: u64, old: u64) -> v1::ChangeMembersRequest {
    let address = cluster.nodes.iter().find(|it| it.id.0 == node).unwrap().address.to_string();
    v1::ChangeMembersRequest { address, old, ..request(kind, node) }
}

async fn begin(cluster: &Cluster, message: &v1::ChangeMembersRequest) -> Result<v1::Ordinal, Refusal> {
    let reply = cluster.call_leader(async |node: &Node| node.admin().change_members(message.clone()).await).await?;
    Ok(reply.number.unwrap())
}

/// Begins a valid change. The leader refuses it if a peer stalls during the checks.
async fn begin_valid(cluster: &Cluster, message: &v1::ChangeMembersRequest) -> v1::Ordinal {
    until("the peers to reply", async || match begin(cluster, message).await {
        Err(Refusal::NodeRefused(it)) if matches!(it.reason(), Reason::Silent | Reason::NoQuorum) => None,
        begun => Some(begun.unwrap()),
    })
    .await
}

/// Like [`Cluster::leader`] for the directory, in a cluster with spare nodes.
async fn directory_leader(cluster: &Cluster) -> NodeId {
    until("a leader", async || {
        let described = cluster.describe().await.groups.first()?.leader;
        cluster.running().map(|node| node.id).find(|id| id.0 == described)
    })
    .await
}

async fn status(node: &Node) -> Option<v1::StatusReply> {
    Some(node.admin().status(v1::StatusRequest {}).await.ok()?.into_inner())
}

async fn wait_for_change(cluster: &Cluster, number: v1::Ordinal) {
    until("the end of the change", async || {
        for node in cluster.running() {
            if status(node).await?.change_done.is_some_and(|it| it.number == Some(number)) {
                return Some(());
            }
        }
        None
    })
    .await;
}

/// Begins a change and waits for its end.
async fn change(cluster: &Cluster, message: v1::ChangeMembersRequest) {
    let number = begin_valid(cluster, &message).await;
    wait_for_change(cluster, number).await;
}

async fn refused(cluster: &Cluster, message: v1::ChangeMembersRequest) -> Reason {
    match begin(cluster, &message).await {
        Err(Refusal::NodeRefused(it)) => it.reason(),
        other => panic!("{other:?}"),
    }
}

/// Waits until each of these nodes reports exactly them as the voters of every group.
async fn wait_for_voters(cluster: &Cluster, voters: &[u64]) {
    until("the voters", async || {
        for node in cluster.running().filter(|node| voters.contains(&node.id.0)) {
            for group in status(node).await?.groups {
                let votes = group.members.iter().filter(|it| !group.learners.contains(it));
                if !votes.eq(voters) {
                    return None;
                }
            }
        }
        Some(())
    })
    .await;
}

/// Creates namespaces and commits keys until stopped. Every operation must succeed.
struct Workload {
    namespace: v1::Namespace,
    node: DataNode,
    writer: Writer,
    stop: AtomicBool,
}

impl Workload {
    async fn new(cluster: &Cluster) -> Self {
        let node = DataNode::join(cluster, 11).await;
        let namespace = create_namespace(cluster, "kv").await;
        let writer = Writer::new(&namespace);
        Self { namespace, node, writer, stop: AtomicBool::new(false) }
    }

    async fn work(&self, cluster: &Cluster) -> (Vec<String>, Vec<String>) {
        let (mut names, mut keys) = (Vec::new(), Vec::new());
        while !self.stop.load(Ordering::SeqCst) {
            let name = format!("ns-{}", names.len());
            assert_eq!(create_namespace(cluster, &name).await.name, name);
            names.push(name);
            for shard in (1..=SHARDS).map(ShardId) {
                let grant = self.grant(cluster, shard).await;
                let key = self.key_of(shard);
                let entries = [entry(0, &key)];
                let publish = self.writer.publish(&grant, &entries, &[self.node.attest(&grant, &entries)]);
                let outcomes = retry(async || {
                    cluster.call_leader(async |node: &Node| node.control().publish(publish.clone()).await).await
                })
                .await
                .outcomes;
                assert_eq!(outcomes.iter().map(v1::CommitOutcome::code).collect::<Vec<_>>(), [Code::Committed]);
                keys.push(key);
            }
        }
        (names, keys)
    }

    fn key_of(&self, shard: ShardId) -> String {
        let of_shard = |key: &String| Key::new(key).unwrap().shard(self.writer.namespace, SHARDS) == shard;
        std::iter::repeat_with(|| format!("key-{}", unique_number())).find(of_shard).unwrap()
    }

    async fn grant(&self, cluster: &Cluster, shard: ShardId) -> Grant {
        let described = cluster.describe().await;
        let at = described.groups.iter().find(|it| it.group == shard.0).unwrap().applied_ms;
        let message = v1::GrantRequest {
            shard: shard.0,
            request: Some(v1::RequestId { applied_ms: at, random: unique_number() }),
            writer: self.writer.id.0.to_vec().into(),
            namespace: self.writer.namespace.0,
            slot_size: 4096,
            slots: 1,
            ttl_ms: 20_000,
            avoid: Vec::new(),
            seen: described.changes.unwrap().at,
            ..Default::default()
        };
        let reply =
            retry(async || cluster.call_leader(async |node: &Node| node.grant(message.clone()).await).await).await;
        Signed::<Grant>::decode(&reply.grant).unwrap().statement
    }

    /// Asserts that every acknowledged namespace and key exists.
    async fn check(&self, cluster: &Cluster, (names, keys): (Vec<String>, Vec<String>)) {
        assert!(!names.is_empty() && !keys.is_empty(), "the workload made progress");
        cluster.assert_equal_hashes(0).await;
        let namespaces = cluster.describe().await.changes.unwrap().namespaces;
        let known: Vec<String> = namespaces.into_iter().map(|it| it.name).collect();
        assert!(names.iter().all(|name| known.contains(name)), "{names:?} are not all in {known:?}");
        for key in keys {
            let shard = Key::new(&key).unwrap().shard(self.writer.namespace, SHARDS).0;
            let message = v1::ResolveRequest { shard, ..self.writer.resolve(&[&key], 0) };
            let reply =
                cluster.call_leader(async |node: &Node| node.control().resolve(message.clone()).await).await.unwrap();
            assert_eq!(reply.items[0].copies.len(), 1, "{key} of {}", self.namespace.name);
        }
    }
}

/// Retries an idempotent call after `NoSpace`.
async fn retry<T>(call: impl AsyncFn() -> Result<T, Refusal>) -> T {
    until("a definite answer", async || match call().await {
        Ok(reply) => Some(reply),
        Err(Refusal::NoSpace(_)) => None,
        Err(refusal) => panic!("{refusal:?}"),
    })
    .await
}

async fn create_namespace(cluster: &Cluster, name: &str) -> v1::Namespace {
    let applied_ms = cluster.describe().await.groups[0].applied_ms;
    let message = v1::CreateNamespaceRequest {
        request: Some(v1::RequestId { applied_ms, random: unique_number() }),
        name: name.to_owned(),
        class: v1::Class::Cache.into(),
        copies: 1,
        ..Default::default()
    };
    let call =
        async || cluster.call_leader(async |node: &Node| node.control().create_namespace(message.clone()).await).await;
    retry(call).await.namespace.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn growing_and_shrinking_the_cluster_fails_no_write() {
    let mut cluster = Cluster::with_spares(5, SHARDS).await;
    let workload = Workload::new(&cluster).await;
    let grow_and_shrink = async {
        for node in [4, 5] {
            change(&cluster, join_request(Kind::Add, &cluster, node, 0)).await;
            change(&cluster, request(Kind::Promote, node)).await;
        }
        wait_for_voters(&cluster, &[1, 2, 3, 4, 5]).await;
        // Remove the directory's leader too, which has to transfer its leadership first.
        let leader = cluster.leader(0).await.0;
        let leave = [leader, if leader == 1 { 2 } else { 1 }];
        for node in leave {
            change(&cluster, request(Kind::Remove, node)).await;
        }
        let left: Vec<u64> = (1..=5).filter(|node| !leave.contains(node)).collect();
        wait_for_voters(&cluster, &left).await;
        workload.stop.store(true, Ordering::SeqCst);
        left
    };
    let (left, done) = tokio::join!(grow_and_shrink, workload.work(&cluster));
    let gone: Vec<NodeId> = cluster.nodes.iter().map(|it| it.id).filter(|id| !left.contains(&id.0)).collect();
    for id in &gone {
        // A removed node detects its removal and stops serving.
        let node = cluster.nodes.iter().find(|it| it.id == *id).unwrap();
        let health = tonic_health::pb::health_client::HealthClient::new(
            tonic::transport::Endpoint::from_shared(format!("http://{}", node.address)).unwrap().connect_lazy(),
        );
        until("the removed node to stop serving", async || {
            let message = tonic_health::pb::HealthCheckRequest { service: String::new() };
            let reported = health.clone().check(message).await.ok()?.into_inner().status();
            (reported == tonic_health::pb::health_check_response::ServingStatus::NotServing).then_some(())
        })
        .await;
        cluster.node(*id).kill();
    }
    cluster.nodes.retain(|node| left.contains(&node.id.0));
    workload.check(&cluster, done).await;
    for group in 0..=SHARDS {
        cluster.assert_equal_hashes(group).await;
    }
    let back = join_request(Kind::Add, &cluster, left[0], 0);
    assert_eq!(refused(&cluster, v1::ChangeMembersRequest { node: gone[0].0, ..back }).await, Reason::Retired);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_resumes_after_its_leader_is_killed() {
    let mut cluster = Cluster::with_spares(4, SHARDS).await;
    let mut killed = NodeId(0);
    for message in [join_request(Kind::Add, &cluster, 4, 0), request(Kind::Promote, 4), request(Kind::Remove, 1)] {
        let number = begin_valid(&cluster, &message).await;
        let leader = directory_leader(&cluster).await;
        cluster.node(leader).kill();
        wait_for_change(&cluster, number).await;
        cluster.restart(leader).await;
        killed = leader;
    }
    wait_for_voters(&cluster, &[2, 3, 4]).await;
    if killed == NodeId(1) {
        // The node was killed before it learned of its removal, and must not lead after the restart.
        let first = cluster.nodes.iter().find(|node| node.id == killed).unwrap();
        assert!(status(first).await.unwrap().groups.iter().all(|group| group.role != "leader"));
    }
    cluster.node(NodeId(1)).kill();
    cluster.nodes.retain(|node| node.id != NodeId(1));
    assert_eq!(create_namespace(&cluster, "after").await.name, "after");
    cluster.assert_equal_hashes(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_a_dead_node_fails_no_write() {
    let mut cluster = Cluster::with_spares(4, SHARDS).await;
    let workload = Workload::new(&cluster).await;
    let leader = directory_leader(&cluster).await.0;
    let dead = (1..=3).find(|node| *node != leader).unwrap();
    cluster.node(NodeId(dead)).kill();
    let replace = async {
        change(&cluster, join_request(Kind::Replace, &cluster, 4, dead)).await;
        let left: Vec<u64> = (1..=4).filter(|node| *node != dead).collect();
        wait_for_voters(&cluster, &left).await;
        workload.stop.store(true, Ordering::SeqCst);
    };
    let ((), done) = tokio::join!(replace, workload.work(&cluster));
    workload.check(&cluster, done).await;
    for group in 0..=SHARDS {
        cluster.assert_equal_hashes(group).await;
    }
    // The replaced node restarts with its old folder and must not disturb the cluster.
    cluster.restart(NodeId(dead)).await;
    let back = cluster.nodes.iter().find(|node| node.id.0 == dead).unwrap();
    until("the replaced node to lead no group", async || {
        status(back).await?.groups.iter().all(|group| group.role != "leader").then_some(())
    })
    .await;
    assert_eq!(create_namespace(&cluster, "after").await.name, "after");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsafe_change_is_refused_without_effect() {
    let mut cluster = Cluster::with_spares(4, SHARDS).await;
    assert_eq!(refused(&cluster, request(Kind::Promote, 4)).await, Reason::NotAMember);
    assert_eq!(refused(&cluster, request(Kind::Remove, 4)).await, Reason::NotAMember);
    assert_eq!(refused(&cluster, request(Kind::Cancel, 0)).await, Reason::NotUnderWay);
    let valid = join_request(Kind::Add, &cluster, 4, 0);
    let unreachable = v1::ChangeMembersRequest { address: "127.0.0.1:1".to_owned(), ..valid.clone() };
    assert_eq!(refused(&cluster, unreachable).await, Reason::Silent);
    let other = v1::ChangeMembersRequest {
        certificate: identity(NodeId(4), Role::DataNode).1.encode().into(),
        ..valid.clone()
    };
    assert!(matches!(begin(&cluster, &other).await, Err(Refusal::Malformed(it)) if it.field == "certificate"));
    let moved = v1::ChangeMembersRequest { node: 1, ..valid.clone() };
    assert_eq!(refused(&cluster, moved).await, Reason::AlreadyMember);
    assert_eq!(status(&cluster.nodes[0]).await.unwrap().change_under_way, None);

    let first = begin_valid(&cluster, &valid).await;
    wait_for_change(&cluster, first).await;
    assert_eq!(begin(&cluster, &valid).await.unwrap(), first, "a retry returns the same change");
    until("the learner to know its role", async || {
        (status(&cluster.nodes[3]).await?.groups[1].learners == [4]).then_some(())
    })
    .await;

    // One of three voters is down, so removing a live one would lose the quorum.
    let leader = directory_leader(&cluster).await.0;
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    cluster.node(NodeId(others[0])).kill();
    assert_eq!(refused(&cluster, request(Kind::Remove, others[1])).await, Reason::NoQuorum);
    assert_eq!(refused(&cluster, request(Kind::Remove, leader)).await, Reason::NoQuorum);
    cluster.node(NodeId(4)).kill();
    assert_eq!(refused(&cluster, request(Kind::Promote, 4)).await, Reason::Silent);
    let keyring = cluster.keyring().await;
    assert!(keyring.certificates().any(|it| it.statement.node == NodeId(4)), "its certificate was admitted");
    change(&cluster, request(Kind::Remove, 4)).await;
    change(&cluster, request(Kind::Remove, others[0])).await;
    let left: Vec<u64> = (1..=3).filter(|node| *node != others[0]).collect();
    wait_for_voters(&cluster, &left).await;
}
