//! Bootstrap, configuration checks, and the registration and liveness of data nodes.

use crate::{
    cluster::{Cluster, Node, config, identity, refusal, unique_number, until},
    fakes::{DataNode, Writer, entry},
};
use quarry_meta::{MetaError, MetaNode};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, control_client::ControlClient},
};
use quarry_wire::{certificate::Role, ids::NodeId};
use std::{net::SocketAddr, time::Duration};
use tonic::transport::Endpoint;

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_is_validated_and_idempotent() {
    let cluster = Cluster::blank(1, |_| {}).await;
    let refused = refusal(cluster.nodes[0].control().describe(v1::DescribeRequest { seen: None }).await);
    assert!(matches!(refused, Refusal::NotReady(_)), "{refused:?}");
    let call = async |request: &v1::BootstrapRequest| {
        cluster.call_leader(async |node: &Node| node.admin().bootstrap(request.clone()).await).await
    };
    let valid = cluster.bootstrap_request();
    let mut invalid = valid.clone();
    invalid.cluster = vec![0; 16].into();
    assert!(matches!(call(&invalid).await, Err(Refusal::WrongCluster(_))));
    let invalid = v1::BootstrapRequest { shards: 2, ..valid.clone() };
    assert!(matches!(call(&invalid).await, Err(Refusal::Malformed(it)) if it.field == "shards"));
    let mut invalid = valid.clone();
    invalid.metas[1].certificate = identity(NodeId(invalid.metas[1].node), Role::DataNode).1.encode().into();
    assert!(matches!(call(&invalid).await, Err(Refusal::Malformed(_))));
    let mut invalid = valid.clone();
    invalid.metas.swap(1, 2);
    (invalid.metas[1].address, invalid.metas[2].address) =
        (invalid.metas[2].address.clone(), invalid.metas[1].address.clone());
    let refused = refusal(cluster.nodes[0].admin().bootstrap(invalid).await);
    assert!(matches!(&refused, Refusal::Malformed(it) if it.field == "metas.node"), "{refused:?}");

    call(&valid).await.unwrap();
    call(&valid).await.expect("the call is idempotent");
    let fewer = v1::BootstrapRequest { metas: valid.metas[..2].to_vec(), ..valid.clone() };
    assert!(matches!(call(&fewer).await, Err(Refusal::AlreadyBootstrapped(_) | Refusal::Malformed(_))));
    cluster.assert_equal_hashes(0).await;

    let created = cluster.create_namespace("kv", 2).await;
    assert_eq!((created.copies, created.least), (2, 2));
    let request = v1::CreateNamespaceRequest {
        request: Some(cluster.request(0).await),
        name: "kv".into(),
        class: v1::Class::Cache.into(),
        copies: 1,
        least: 0,
        quota_bytes: 0,
    };
    let again = cluster.call_leader(async |node: &Node| node.control().create_namespace(request.clone()).await).await;
    assert_eq!(again, Err(Refusal::NamespaceExists(v1::NamespaceExists { id: created.id, name: "kv".into() })));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shard_count_is_fixed_at_bootstrap() {
    let mut cluster = Cluster::with(2, |_| {}).await;
    let id = NodeId(1);
    for configured in [1, 8] {
        cluster.node(id).shut_down().await;
        cluster.restart_as(id, configured).await;
        let message = v1::DescribeRequest { seen: None };
        let described = cluster.node(id).control().describe(message).await.unwrap().into_inner();
        assert_eq!((described.shards, described.groups.len()), (2, 3), "configured for {configured}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_namespace_is_refused_with_the_valid_range() {
    let cluster = Cluster::new().await;
    let refused = async |invalid: fn(&mut v1::CreateNamespaceRequest)| {
        let mut request = v1::CreateNamespaceRequest {
            request: Some(cluster.request(0).await),
            name: "kv".into(),
            class: v1::Class::Cache.into(),
            copies: 1,
            least: 0,
            quota_bytes: 0,
        };
        invalid(&mut request);
        let refused =
            cluster.call_leader(async |node: &Node| node.control().create_namespace(request.clone()).await).await;
        refused.unwrap_err().to_string()
    };
    let letters = "1 to 64 of ASCII letters, digits, '-', '_' and '.'";
    assert_eq!(refused(|it| it.name = "a b".into()).await, format!("name must be {letters}, found \"a b\""));
    assert_eq!(refused(|it| it.name.clear()).await, format!("name must be {letters}, found \"\""));
    assert_eq!(refused(|it| it.copies = 0).await, "copies must be 1 to 3, found 0");
    assert_eq!(refused(|it| it.copies = 4).await, "copies must be 1 to 3, found 4");
    assert_eq!(
        refused(|it| it.quota_bytes = 4096).await,
        "quota_bytes must be 0, or at least 4224: each of 1 shards allows an even share of it, found 4096"
    );
    assert_eq!(refused(|it| it.least = 2).await, "least must be 1 to 1, the copies of the namespace, found 2");
    assert!(cluster.describe().await.changes.unwrap().namespaces.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bootstrap_with_an_unreachable_node_has_no_effect() {
    let mut cluster = Cluster::blank(1, |_| {}).await;
    cluster.nodes[2].kill();
    let refused = refusal(cluster.nodes[0].admin().bootstrap(cluster.bootstrap_request()).await);
    assert!(matches!(refused, Refusal::NotReady(_)), "{refused:?}");
    let status = cluster.nodes[0].admin().status(v1::StatusRequest {}).await.unwrap().into_inner();
    assert!(status.cluster.is_empty() && status.groups.iter().all(|group| group.members.is_empty()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_without_a_protocol_version_is_refused() {
    let cluster = Cluster::blank(1, |_| {}).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.nodes[0].address)).unwrap();
    let mut control = ControlClient::new(endpoint.connect().await.unwrap());
    let refused = refusal(control.describe(v1::DescribeRequest { seen: None }).await);
    assert!(matches!(refused, Refusal::UnsupportedProtocol(it) if it.found == 0), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_last_copy_is_decommissioned_only_by_force() {
    let cluster = Cluster::with(1, |_| {}).await;
    let node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let (grant, entries) = (writer.grant(&cluster).await, [entry(0, "a")]);
    let request = writer.publish(&grant, &entries, &[node.attest(&grant, &entries)]);
    let published =
        cluster.call_leader(async |meta: &Node| meta.control().publish(request.clone()).await).await.unwrap();
    assert_eq!(published.outcomes[0].code(), v1::commit_outcome::Code::Committed);
    let message =
        v1::SetStandingRequest { node: 11, standing: v1::Standing::Decommissioned.into(), ..Default::default() };
    let set = async |message: v1::SetStandingRequest| {
        cluster.call_leader(async |meta: &Node| meta.admin().set_standing(message).await).await
    };
    let refused = set(message).await.unwrap_err();
    let last = v1::node_refused::Reason::LastCopies;
    assert!(matches!(&refused, Refusal::NodeRefused(it) if it.reason() == last), "{refused:?}");
    let dry_run = set(v1::SetStandingRequest { look_only: true, ..message }).await.unwrap();
    assert_eq!((dry_run.copies, dry_run.last_copies), (1, 1), "nothing was changed");
    let forced = set(v1::SetStandingRequest { force: true, ..message }).await.unwrap();
    assert_eq!((forced.copies, forced.last_copies), (1, 1));
    set(message).await.expect("the call is idempotent");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_data_node_is_declared_dead_and_rejoins_as_a_new_incarnation() {
    let cluster = Cluster::with(1, |config| config.node_silence = Duration::from_millis(1_500)).await;
    let (mut node, other) = (DataNode::join(&cluster, 11).await, DataNode::join(&cluster, 12).await);
    let first = node.incarnation;
    let boot = unique_number().into();
    let alive = async |id: NodeId| {
        let status = cluster.nodes[0].admin().status(v1::StatusRequest {}).await.ok()?.into_inner();
        status.data_nodes.into_iter().find(|it| it.node == id.0).map(|it| it.alive)
    };
    until("both to be known", async || (alive(node.id).await? && alive(other.id).await?).then_some(())).await;
    node.stop_heartbeats();
    until("the silent one to be dead", async || (!alive(node.id).await?).then_some(())).await;
    assert_eq!(alive(other.id).await, Some(true), "the other node still sends heartbeats");

    let reply = until("a heartbeat reply that voids the region", async || {
        let reply = cluster.nodes[0].registry().heartbeat(node.heartbeat()).await.ok()?.into_inner();
        (!reply.void.is_empty()).then_some(reply)
    })
    .await;
    assert_eq!(reply.void[0].region, Some(node.region().into()));
    let stale = node.record(&cluster).await;
    assert!(matches!(stale, Err(Refusal::StaleIncarnation(_))), "{stale:?}");
    node.register(&cluster, boot).await;
    assert!(node.incarnation > first);
    let second = node.incarnation;
    node.start_heartbeats(&cluster);
    node.register(&cluster, boot).await;
    assert_eq!(node.incarnation, second, "a repeated registration raises nothing");
    node.record(&cluster).await.unwrap();
    until("it to be alive again", async || alive(node.id).await?.then_some(())).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 2).await);
    let grant = until("a grant that uses it", async || {
        let grant = writer.grant(&cluster).await;
        grant.holder(node.id).is_some().then_some(grant)
    });
    assert_eq!(grant.await.holder(node.id).unwrap().incarnation, second);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_misses_one_data_node_drains_independently_of_an_operator() {
    let cluster = Cluster::with(1, |config| config.node_silence = Duration::from_secs(2)).await;
    let (mut missed, _heard) = (DataNode::join(&cluster, 11).await, DataNode::join(&cluster, 12).await);
    let leader = cluster.leader(0).await;
    let deaf = cluster.nodes.iter().find(|node| node.id == leader).unwrap();
    let status = async || deaf.admin().status(v1::StatusRequest {}).await.unwrap().into_inner();
    let drain = async |undo| drop(deaf.admin().drain(v1::DrainRequest { undo }).await.unwrap());
    missed.stop_heartbeats();
    missed.start_heartbeats_to(cluster.nodes.iter().filter(|node| node.id != leader));
    until("the deaf node to lead nothing, past its timeout", async || {
        let status = status().await;
        let follows = status.groups.iter().all(|group| ![0, leader.0].contains(&group.leader));
        (follows && status.unheard == [11] && status.data_nodes[0].silent_ms > 2_500).then_some(())
    })
    .await;
    drain(true).await;
    assert!(status().await.draining, "an operator cannot undo deafness");

    drain(false).await;
    missed.start_heartbeats_to([deaf]);
    until("the node to hear again", async || status().await.unheard.is_empty().then_some(())).await;
    let healed = status().await;
    assert!(healed.draining, "the operator's drain stays");
    assert!(healed.data_nodes.iter().all(|node| node.alive), "{:?}", healed.data_nodes);
    drain(true).await;
    until("the drain to end", async || (!status().await.draining).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deregistration_ends_only_the_incarnations_that_it_names() {
    let cluster = Cluster::new().await;
    let mut node = DataNode::join(&cluster, 11).await;
    let deregister = async |regions: Vec<v1::RegionLife>| {
        let request = v1::DeregisterRequest { node: 11, regions };
        cluster.call_leader(async |meta: &Node| meta.registry().deregister(request.clone()).await).await
    };
    let of_last_process = node.heartbeat().regions;
    node.register(&cluster, unique_number().into()).await;
    deregister(of_last_process).await.unwrap();
    node.record(&cluster).await.expect("the new incarnation is up");

    let of_another =
        v1::RegionLife { region: Some(v1::RegionId { node: 12, index: 0 }), ..node.heartbeat().regions[0] };
    assert!(matches!(deregister(vec![of_another]).await, Err(Refusal::Malformed(_))));
    deregister(node.heartbeat().regions).await.unwrap();
    assert!(matches!(node.record(&cluster).await, Err(Refusal::StaleIncarnation(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_without_its_nodes_certificate_is_not_registered() {
    let cluster = Cluster::new().await;
    let node = DataNode::join(&cluster, 11).await;
    let call = async |request: &v1::RegisterRegionRequest| {
        cluster.call_leader(async |node: &Node| node.registry().register_region(request.clone()).await).await
    };
    let valid = node.registration(1);
    let of_another = v1::RegisterRegionRequest {
        certificate: identity(NodeId(12), Role::DataNode).1.encode().into(),
        ..valid.clone()
    };
    assert!(matches!(call(&of_another).await, Err(Refusal::Untrusted(_))));
    let wrong_role =
        v1::RegisterRegionRequest { certificate: identity(NodeId(11), Role::Meta).1.encode().into(), ..valid.clone() };
    assert!(matches!(call(&wrong_role).await, Err(Refusal::Untrusted(_))));
    let mut forged = identity(NodeId(11), Role::DataNode).1;
    forged.signature.0[0] ^= 1;
    let forged = v1::RegisterRegionRequest { certificate: forged.encode().into(), ..valid.clone() };
    assert!(matches!(call(&forged).await, Err(Refusal::Untrusted(_))));
    let longer = v1::RegisterRegionRequest { length: 32 << 20, ..valid };
    assert!(matches!(call(&longer).await, Err(Refusal::Malformed(it)) if it.field == "length"));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_settings_and_foreign_folders_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let valid = config(NodeId(1), &dir, any, 1);
    let mut invalid = valid.clone();
    invalid.shards = 0;
    assert!(matches!(MetaNode::start(invalid).await, Err(MetaError::Settings { .. })));
    let mut invalid = valid.clone();
    invalid.certificate = identity(NodeId(2), Role::Meta).1;
    assert!(matches!(MetaNode::start(invalid).await, Err(MetaError::Settings { .. })));
    let mut invalid = valid.clone();
    invalid.certificate.signature.0[0] ^= 1;
    assert!(matches!(MetaNode::start(invalid).await, Err(MetaError::Trust { .. })));
    let node = MetaNode::start(valid).await.unwrap();
    let second = MetaNode::start(config(NodeId(1), &dir, any, 1)).await;
    assert!(matches!(second, Err(MetaError::Raft(_))), "the folder is locked: {second:?}");
    node.shutdown().await;
    let other = MetaNode::start(config(NodeId(2), &dir, any, 1)).await;
    assert!(matches!(other, Err(MetaError::WrongFolder { .. })), "{other:?}");
}
