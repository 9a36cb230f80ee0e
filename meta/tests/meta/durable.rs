//! The leader's side of durable values, against fake journals that store nothing.

use crate::{
    cluster::{Cluster, Node, UUID, identity, unique_number, until},
    fakes::{DataNode, REGION_BYTES, Writer, attestation, entry, proven_copies, serve},
    moves::Holder,
};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_proto::{
    convert,
    fakes::{Journal, Reply},
    refusal::Refusal,
    v1::{
        self, data_node_server::DataNodeServer, journal_server::JournalServer, journal_status::State,
        report_pages_reply::Verdict, report_pages_request::Inventory,
    },
};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch},
    certificate::Role,
    grant::Grant,
    ids::{CertificateSerial, Generation, NodeId},
    page::Page,
};
use std::sync::Arc;
use tokio::task::JoinSet;
use tonic::{Request, Response, service::Routes};

/// A `Journal` service that records its calls.
struct FakeJournal {
    id: NodeId,
    /// Loads hang while a test holds this lock.
    disk: tokio::sync::Mutex<()>,
    loaded: Mutex<Vec<v1::Page>>,
    /// Repaired pages under their new names.
    repaired: Mutex<Vec<v1::Page>>,
}

impl Journal for FakeJournal {
    async fn load_pages(&self, request: Request<v1::LoadPagesRequest>) -> Reply<v1::MoveCopiesReply> {
        let v1::LoadPagesRequest { grant, pages } = request.into_inner();
        self.loaded.lock().extend(pages.clone());
        let _disk = self.disk.lock().await;
        let grant = convert::signed::<Grant>(&grant)?.statement;
        let leaf = |(slot, page)| {
            let Page { name, content } = Page::try_from(page).unwrap();
            let placed = attestation(&grant, self.id, &entry(slot, "any"));
            Attestation { key: name.key, version: name.version, payload_crc: content.payload_crc, ..placed }.leaf()
        };
        let batch = AttestationBatch::of(self.id, &(0..).zip(pages).map(leaf).collect::<Vec<_>>());
        let signed = identity(self.id, Role::DataNode).0.sign(UUID, Generation(1), CertificateSerial(self.id.0), batch);
        Ok(Response::new(v1::MoveCopiesReply { attested: signed.encode().into(), refused: Vec::new() }))
    }
    async fn repair_pages(&self, request: Request<v1::RepairPagesRequest>) -> Reply<v1::RepairPagesReply> {
        let v1::RepairPagesRequest { grant, sources, .. } = request.into_inner();
        for (slot, page) in (0..).zip(sources.into_iter().filter_map(|source| source.page)) {
            self.repaired
                .lock()
                .push(v1::Page { name: page.name.map(|name| v1::PageName { grant, slot, ..name }), ..page });
        }
        Ok(Response::new(v1::RepairPagesReply::default()))
    }
}

/// A fake data node with a journal.
pub(crate) struct Journaled {
    pub(crate) node: DataNode,
    holder: Holder,
    journal: Arc<FakeJournal>,
    _server: JoinSet<()>,
}

impl Journaled {
    /// Joins the cluster and finishes an empty inventory.
    async fn join(cluster: &Cluster, id: u64) -> Self {
        Self::join_with(cluster, id, REGION_BYTES, Routes::default()).await
    }

    /// Like [`Journaled::join`], with this much memory and further services.
    pub(crate) async fn join_with(cluster: &Cluster, id: u64, region_bytes: u64, services: Routes) -> Self {
        let holder = Holder::new(NodeId(id));
        let (disk, loaded, repaired) = Default::default();
        let journal = Arc::new(FakeJournal { id: NodeId(id), disk, loaded, repaired });
        let services = services
            .add_service(DataNodeServer::new(holder.clone()))
            .add_service(JournalServer::from_arc(Arc::clone(&journal)));
        let mut server = JoinSet::new();
        let address = serve(services, &mut server).await;
        let mut joined = Self {
            node: DataNode::join_sized(cluster, id, address, region_bytes).await,
            holder,
            journal,
            _server: server,
        };
        joined.set_status(cluster, writable(1 << 30)).await;
        joined.finish_inventory(cluster).await;
        joined
    }

    /// Reports an empty journal.
    pub(crate) async fn finish_inventory(&self, cluster: &Cluster) {
        for step in [Inventory::Begin, Inventory::End] {
            assert!(!self.report(cluster, |it| it.set_inventory(step)).await.unwrap().stale);
        }
    }

    pub(crate) async fn set_status(&mut self, cluster: &Cluster, status: v1::JournalStatus) {
        self.node.stop_heartbeats();
        self.node.journal = Some(status.clone());
        *self.holder.journal.lock() = Some(status);
        self.node.start_heartbeats(cluster);
        until("the journal status", async || {
            let nodes = meta_status(cluster).await.data_nodes;
            nodes.into_iter().find(|it| it.node == self.node.id.0 && it.journal == self.node.journal)
        })
        .await;
    }

    async fn report(
        &self,
        cluster: &Cluster,
        fill: impl FnOnce(&mut v1::ReportPagesRequest),
    ) -> Result<v1::ReportPagesReply, Refusal> {
        let mut request = v1::ReportPagesRequest {
            shard: 1,
            node: self.node.id.0,
            incarnation: Some(self.node.incarnation.into()),
            seen: cluster.describe().await.changes.unwrap().at,
            sequence: unique_number(),
            ..Default::default()
        };
        fill(&mut request);
        cluster.call_leader(async |node: &Node| node.durability().report_pages(request.clone()).await).await
    }

    /// Commits `key` in a bulk grant.
    async fn publish(&self, cluster: &Cluster, writer: &Writer, grant: &Grant, key: &str) {
        self.commit(cluster, writer, grant, entry(0, key)).await;
    }

    pub(crate) async fn commit(&self, cluster: &Cluster, writer: &Writer, grant: &Grant, entry: v1::CommitEntry) {
        let entries = [entry];
        let request = writer.publish(grant, &entries, &[self.node.attest(grant, &entries)]);
        let reply = cluster.call_leader(async |node: &Node| node.control().publish(request.clone()).await).await;
        assert_eq!(reply.unwrap().outcomes[0].code(), v1::commit_outcome::Code::Committed);
    }

    async fn put(&self, cluster: &Cluster, writer: &Writer, key: &str) {
        self.publish(cluster, writer, &bulk_grant(cluster, writer, 4096).await, key).await;
    }
}

pub(crate) fn writable(free_bytes: u64) -> v1::JournalStatus {
    v1::JournalStatus { state: State::Writable.into(), capacity_bytes: 1 << 30, free_bytes, ..Default::default() }
}

async fn meta_status(cluster: &Cluster) -> v1::StatusReply {
    cluster.call_leader(async |node: &Node| node.admin().status(v1::StatusRequest {}).await).await.unwrap()
}

/// One meta node, and a writer of a namespace with one copy.
async fn start(class: v1::Class) -> (Cluster, Writer) {
    let cluster = Cluster::blank_of(1, 1, |_| {}).await;
    cluster.bootstrap().await;
    let (request, name) = (Some(cluster.request(0).await), "values".to_owned());
    let request = v1::CreateNamespaceRequest { request, name, class: class.into(), copies: 1, ..Default::default() };
    let reply = cluster.call_leader(async |node: &Node| node.control().create_namespace(request.clone()).await).await;
    (cluster, Writer::new(&reply.unwrap().namespace.unwrap()))
}

/// Requests a bulk slab of one slot.
async fn try_grant(
    cluster: &Cluster,
    writer: &Writer,
    slot_size: u32,
    copies: u32,
    hold_ms: u64,
) -> Result<Grant, Refusal> {
    let grant = Some(v1::GrantRequest { slots: 1, slot_size, ..writer.grant_request(cluster, 1).await });
    let request = v1::GrantWithRequest { grant, copies, hold_ms, bulk: true, waited_ms: None };
    let reply = cluster.call_leader(async |node: &Node| node.durability().grant_with(request.clone()).await).await?;
    Ok(convert::signed::<Grant>(&reply.grant)?.statement)
}

async fn bulk_grant(cluster: &Cluster, writer: &Writer, slot_size: u32) -> Grant {
    until("a grant", async || try_grant(cluster, writer, slot_size, 0, 0).await.ok()).await
}

async fn resolve(cluster: &Cluster, writer: &Writer, key: &str, lease_ms: u32) -> v1::ResolveReply {
    let request = writer.resolve(&[key], lease_ms);
    cluster.call_leader(async |node: &Node| node.control().resolve(request.clone()).await).await.unwrap()
}

async fn locate(cluster: &Cluster, writer: &Writer, key: &str) -> v1::Located {
    let keys = vec![key.to_owned().into()];
    let request = v1::LocateRequest { shard: 1, namespace: writer.namespace.0, keys, seen: None };
    cluster
        .call_leader(async |node: &Node| node.durability().locate(request.clone()).await)
        .await
        .unwrap()
        .items
        .remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_options_and_admin_calls_leave_a_cache_cluster_without_a_catalog() {
    let (cluster, writer) = start(v1::Class::Cache).await;
    for (copies, hold_ms, field) in [(0, 0, "options"), (4, 0, "copies"), (257, 0, "copies"), (0, u64::MAX, "hold_ms")]
    {
        let refusal = try_grant(&cluster, &writer, 4096, copies, hold_ms).await.unwrap_err();
        assert!(matches!(&refusal, Refusal::Malformed(it) if it.field == field), "{refusal}");
    }
    let mut meta = cluster.nodes[0].durability();
    meta.evacuate(v1::EvacuateRequest { shard: 1, node: 101 }).await.unwrap();
    meta.list_orphans(v1::ListOrphansRequest { shard: 1, after: None }).await.unwrap();
    meta.decide_orphans(v1::DecideOrphansRequest { shard: 1, decision: 1, orphans: Vec::new() }).await.unwrap();
    assert_eq!(meta_status(&cluster).await.durable, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_share_one_load_and_do_not_wait_for_a_hanging_holder() {
    let (cluster, writer) = start(v1::Class::Durable).await;
    let node = Journaled::join(&cluster, 101).await;
    node.put(&cluster, &writer, "a").await;
    let disk = node.journal.disk.lock().await;
    assert!(resolve(&cluster, &writer, "a", 0).await.items[0].found);
    assert_eq!(locate(&cluster, &writer, "a").await.state(), v1::located::State::Present, "no lease, no load");
    for reply in join_all((0..8).map(|_| resolve(&cluster, &writer, "a", 2000))).await {
        assert!(reply.items[0].found && reply.items[0].copies.is_empty());
    }
    assert_eq!(locate(&cluster, &writer, "a").await.state(), v1::located::State::Loading);
    drop(disk);
    until("the load", async || locate(&cluster, &writer, "a").await.resident.pop()).await;
    let reply = resolve(&cluster, &writer, "a", 2000).await;
    assert_eq!(proven_copies(&cluster.keyring().await, &reply, 0, "a", writer.namespace), [node.node.id]);
    assert_eq!(node.journal.loaded.lock().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_loads_a_value_and_still_finds_it_while_its_holder_recovers() {
    let (cluster, writer) = start(v1::Class::Durable).await;
    let mut node = Journaled::join(&cluster, 101).await;
    node.put(&cluster, &writer, "a").await;
    let pin = async || {
        let request = v1::PinRequest {
            shard: 1,
            request: Some(cluster.request(1).await),
            owner: writer.id.0.to_vec().into(),
            namespace: writer.namespace.0,
            keys: vec!["a".into(), "absent".into()],
            duration_ms: 60_000,
            seen: cluster.describe().await.changes.unwrap().at,
        };
        let reply = cluster.call_leader(async |node: &Node| node.control().pin(request.clone()).await).await.unwrap();
        reply.values.unwrap().items.iter().map(|item| (item.found, item.copies.len())).collect::<Vec<_>>()
    };
    assert_eq!(pin().await, [(true, 1), (false, 0)]);
    node.node.register(&cluster, unique_number().into()).await;
    assert_eq!(pin().await, [(true, 0), (false, 0)]);
    assert_eq!(locate(&cluster, &writer, "a").await.state(), v1::located::State::Waiting);
    assert_eq!(meta_status(&cluster).await.durable[0].waiting, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_journal_accepts_a_put_after_a_delete_without_another_heartbeat() {
    let (cluster, writer) = start(v1::Class::Durable).await;
    let mut node = Journaled::join(&cluster, 101).await;
    node.put(&cluster, &writer, "a").await;
    node.set_status(&cluster, writable(0)).await;
    let is_terminal = async || match try_grant(&cluster, &writer, 4096, 0, 0).await {
        Err(Refusal::NoSpace(it)) if it.resource.starts_with("journals") => it.terminal,
        other => panic!("{other:?}"),
    };
    until("a terminal refusal", async || is_terminal().await.then_some(())).await;

    let items = vec![v1::DeleteItem { key: "a".into(), expected: None }];
    let delete =
        v1::DeleteRequest { shard: 1, request: Some(cluster.request(1).await), namespace: writer.namespace.0, items };
    cluster.call_leader(async |node: &Node| node.control().delete(delete.clone()).await).await.unwrap();
    assert!(!is_terminal().await, "an order is pending");
    let heartbeat = cluster.nodes[0].registry().heartbeat(node.node.heartbeat()).await.unwrap().into_inner();
    assert_eq!((heartbeat.shards, heartbeat.report_to), (1, vec![1]));

    let orders = node.report(&cluster, |_| {}).await.unwrap().orders;
    let oversized = node.report(&cluster, |it| it.forgotten = vec![orders[0].clone(); 400]).await;
    assert!(matches!(oversized, Err(Refusal::TooLarge(_))));
    assert!(node.report(&cluster, |it| it.sequence = 0).await.unwrap().stale);
    assert_eq!(node.report(&cluster, |it| it.forgotten = orders).await.unwrap().orders, []);
    // Heartbeats still report a full journal.
    *node.holder.journal.lock() = Some(writable(8192));
    bulk_grant(&cluster, &writer, 4096).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_that_outnumber_the_slabs_are_never_told_to_wait_for_a_grant_to_expire() {
    let (cluster, writer) = start(v1::Class::Durable).await;
    let node = Journaled::join(&cluster, 101).await;
    let extent = 1 << 20;
    let open = join_all((0..16).map(|_| bulk_grant(&cluster, &writer, extent))).await;
    let refusal = try_grant(&cluster, &writer, extent, 0, 0).await.unwrap_err();
    assert!(matches!(&refusal, Refusal::NoSpace(it) if !it.terminal && it.retry_after_ms < 100), "{refusal}");
    let waiting = join_all((0..16).map(async |key| {
        node.publish(&cluster, &writer, &bulk_grant(&cluster, &writer, extent).await, &key.to_string()).await;
    }));
    tokio::join!(waiting, node.publish(&cluster, &writer, &open[0], "first"));
    assert_eq!(meta_status(&cluster).await.durable[0].values, 17);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_decommissioned_only_after_its_grants_have_ended_and_repair_has_emptied_it() {
    let (cluster, writer) = start(v1::Class::Durable).await;
    let old = Journaled::join(&cluster, 101).await;
    let set = async |standing: v1::Standing| {
        let request = v1::SetStandingRequest { node: 101, standing: standing.into(), ..Default::default() };
        cluster.call_leader(async |node: &Node| node.admin().set_standing(request).await).await
    };
    let evacuate = async || {
        let request = v1::EvacuateRequest { shard: 1, node: 101 };
        cluster.call_leader(async |node: &Node| node.durability().evacuate(request).await).await.unwrap()
    };
    let grant = bulk_grant(&cluster, &writer, 4096).await;
    set(v1::Standing::Draining).await.unwrap();
    assert!(set(v1::Standing::Decommissioned).await.unwrap_err().to_string().contains("can still write"));
    old.publish(&cluster, &writer, &grant, "a").await;
    assert!(set(v1::Standing::Decommissioned).await.unwrap_err().to_string().contains("evacuate it"));
    let progress = evacuate().await;
    assert!(progress.needed == 1 && progress.blocked.contains("add a node"), "{progress:?}");

    let new = Journaled::join(&cluster, 102).await;
    let page = until("a repair", async || new.journal.repaired.lock().pop()).await;
    assert_eq!(new.report(&cluster, |it| it.offered = vec![page]).await.unwrap().verdicts, [i32::from(Verdict::Keep)]);
    assert_eq!(evacuate().await.needed, 0);
    set(v1::Standing::Decommissioned).await.unwrap();
    assert!(locate(&cluster, &writer, "a").await.journaled.iter().any(|copy| copy.node == 102 && copy.available));
}

/// Otherwise a put or a move could reach the node between the count of its copies and its decommissioning.
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_is_decommissioned_only_once_it_can_receive_no_page() {
    let (cluster, writer) = start(v1::Class::Durable).await;
    Journaled::join(&cluster, 101).await.put(&cluster, &writer, "a").await;
    let _empty = Journaled::join(&cluster, 102).await;
    let set = async |standing: v1::Standing| {
        let request = v1::SetStandingRequest { node: 102, standing: standing.into(), ..Default::default() };
        cluster.call_leader(async |node: &Node| node.admin().set_standing(request).await).await
    };
    assert!(set(v1::Standing::Decommissioned).await.unwrap_err().to_string().contains("can still receive"));
    set(v1::Standing::Draining).await.unwrap();
    assert!(set(v1::Standing::Decommissioned).await.unwrap_err().to_string().contains("can still receive"));

    let request = v1::EvacuateRequest { shard: 1, node: 102 };
    cluster.call_leader(async |node: &Node| node.durability().evacuate(request).await).await.unwrap();
    set(v1::Standing::Decommissioned).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn durable_grants_need_a_majority_of_voters_whose_folders_last() {
    let mut cluster = Cluster::with(1, |config| config.is_volatile = config.node == NodeId(1)).await;
    let (request, name, class) = (Some(cluster.request(0).await), "values".to_owned(), v1::Class::Durable.into());
    let request = v1::CreateNamespaceRequest { request, name, class, copies: 1, ..Default::default() };
    let reply = cluster.call_leader(async |node: &Node| node.control().create_namespace(request.clone()).await).await;
    let writer = Writer::new(&reply.unwrap().namespace.unwrap());
    let _node = Journaled::join(&cluster, 101).await;
    bulk_grant(&cluster, &writer, 4096).await;

    cluster.restart_all_with(|config| config.is_volatile = config.node != NodeId(3)).await;
    until("a refusal that names the cause", async || match try_grant(&cluster, &writer, 4096, 0, 0).await {
        Err(Refusal::NoSpace(it)) if it.terminal && it.resource.contains("metadata.allow_volatile") => Some(()),
        _ => None,
    })
    .await;
}

/// An upgrade to state version 12 starts to enforce the budget in the same way.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_starts_far_over_its_metadata_budget_refuses_puts_but_keeps_every_durable_value() {
    let (mut cluster, writer) = start(v1::Class::Durable).await;
    let node = Journaled::join(&cluster, 101).await;
    let keys: Vec<String> = (0..24).map(|number| format!("{number:500}")).collect();
    for key in &keys {
        node.put(&cluster, &writer, key).await;
    }
    let loaded = keys[0].as_str();
    until("a copy in memory", async || resolve(&cluster, &writer, loaded, 100).await.items[0].copies.pop()).await;

    cluster.restart_all_with(|config| config.metadata_budget = Some(4_000)).await;
    let is_evicted = async || locate(&cluster, &writer, loaded).await.resident.is_empty().then_some(());
    until("the eviction of the copy in memory", is_evicted).await;
    let status = meta_status(&cluster).await;
    assert!(status.metadata[0].record_bytes > 4 * status.metadata[0].record_bytes_max, "{:?}", status.metadata);
    until("the refusal of a put", async || match try_grant(&cluster, &writer, 4096, 0, 0).await.unwrap_err() {
        Refusal::NoSpace(it) if it.terminal && it.resource.starts_with("the metadata budget") => Some(()),
        _ => None,
    })
    .await;
    for key in &keys {
        assert!(resolve(&cluster, &writer, key, 100).await.items[0].found);
        assert!(locate(&cluster, &writer, key).await.journaled.iter().any(|copy| copy.node == 101 && copy.available));
    }
    assert_eq!(node.report(&cluster, |_| {}).await.unwrap().orders, [], "the journal must forget nothing");

    let items = vec![v1::DeleteItem { key: keys[1].clone().into(), expected: None }];
    let delete =
        v1::DeleteRequest { shard: 1, request: Some(cluster.request(1).await), namespace: writer.namespace.0, items };
    cluster.call_leader(async |node: &Node| node.control().delete(delete.clone()).await).await.unwrap();
    assert_eq!(meta_status(&cluster).await.durable[0].values, 23, "a delete still makes room");
}
