//! Test helpers: a fake meta node, real data nodes, and a peer on the real fabric.

use crate::{fake_objects::FakeObjects, fake_shards::FakeShards};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_datanode::{DataNode, DataNodeConfig, DataNodeError, JournalConfig, KeySource};
use quarry_fabric::{
    Access, Endpoint, EndpointConfig, FabricAddress, LocalSpan, Memory, OperationError, Provider, RemoteSpan,
};
use quarry_proto::{
    convert,
    fakes::{Control, Registry, Reply},
    multiplex::{Dispatch, Services},
    protocol::{Announce, Check},
    refusal::Refusal,
    v1::{
        self, commit_outcome::Code, control_server::ControlServer, data_node_client::DataNodeClient,
        durability_server::DurabilityServer, objects_server::ObjectsServer, registry_server::RegistryServer,
    },
};
use quarry_trust::Multiplexer;
use quarry_wire::{
    attestation::{Attestation, AttestationBatch, Placement},
    certificate::{Certificate, Role},
    frame::{FrameHeader, FrameKind},
    grant::{Class, Grant, GrantHolder, Purpose},
    ids::{
        CertificateSerial, ClusterUuid, ExtentIndex, FeedNumber, Generation, GrantId, Incarnation, LendNumber,
        NamespaceId, NodeId, Ordinal, RegionId, RegionIndex, ShardId, SlotIndex, WriterId,
    },
    key::Key,
    keyring::Keyring,
    region::RegionRecord,
    signed::{SecretKey, Signed},
    units::{Offset, SlotCount, SlotSize},
    version::{HybridClock, Version},
};
use std::{
    collections::BTreeMap,
    future::pending,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{net::TcpListener, task::JoinHandle, time::Instant};
use tonic::{
    Request, Response, Status,
    service::{Interceptor as _, interceptor::InterceptedService},
    transport::{Channel, Server, server::TcpIncoming},
};

pub(crate) const CLUSTER: ClusterUuid = ClusterUuid([0x51; 16]);
pub(crate) const REGION_BYTES: u64 = 4 << 20;
pub(crate) const EXTENT_BYTES: u64 = REGION_BYTES / 16;
pub(crate) const JOURNAL_BYTES: u64 = 16 << 20;
pub(crate) const SLOT: u32 = 8192;
pub(crate) const NAMESPACE: NamespaceId = NamespaceId(3);
pub(crate) const META: NodeId = NodeId(1);
const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Timeout of one test step, generous enough for a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of a call that cannot finish. The node replies after 95% of it, which must leave time for the reply.
pub(crate) const UNMET_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout of a read or write that must fail. Operations to a closed endpoint retry until then.
const RMA_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) type Client = DataNodeClient<InterceptedService<Channel, Announce>>;

pub(crate) fn test_deadline() -> Instant {
    Instant::now() + TIMEOUT
}

/// Polls until `condition` holds.
pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = test_deadline();
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) fn writer(number: u8) -> WriterId {
    WriterId::anonymous([number; 8])
}

fn root() -> SecretKey {
    SecretKey::from_seed(&[1; 32])
}
fn meta_key() -> SecretKey {
    SecretKey::from_seed(&[2; 32])
}
pub(crate) fn node_key(node: NodeId) -> SecretKey {
    SecretKey::from_seed(&[u8::try_from(node.0).unwrap(); 32])
}
fn certify(node: NodeId, role: Role, key: &SecretKey) -> Signed<Certificate> {
    let statement = Certificate { serial: CertificateSerial(node.0), node, role, key: key.public() };
    root().sign_as_root(CLUSTER, statement)
}

// ------------------------------------------------------------------------------------------ the fake meta node

/// How the fake meta node handles a Publish.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum PublishMode {
    #[default]
    Apply,
    /// Applies the publish but replies `Indeterminate`.
    Indeterminate,
    /// Like `Indeterminate` once, then like `Refuse`.
    IndeterminateOnce,
    /// Returns a final refusal.
    Refuse,
    /// Never replies.
    Hang,
    /// Replies `NotLeader` with this address as the hint.
    Redirect(String),
}

#[derive(Default)]
pub(crate) struct FakeMetaState {
    pub(crate) generation: u32,
    pub(crate) shards: u32,
    pub(crate) reports: Vec<v1::ReportPagesRequest>,
    /// The unacknowledged orders of shard 1.
    pub(crate) orders: Vec<v1::PageName>,
    pub(crate) policies: BTreeMap<u32, v1::ObjectPolicy>,
    /// The number of DescribeObjects calls.
    pub(crate) policy_fetches: u64,
    pub(crate) publish_mode: PublishMode,
    /// The number of calls that have arrived in [`PublishMode::Hang`].
    pub(crate) hung_publishes: u64,
    pub(crate) grants: BTreeMap<GrantId, Grant>,
    pub(crate) published: Vec<v1::PublishRequest>,
    pub(crate) outcomes: BTreeMap<(GrantId, u32), v1::CommitOutcome>,
    pub(crate) void: Vec<(RegionId, Incarnation)>,
    pub(crate) records: BTreeMap<RegionId, Signed<RegionRecord>>,
    pub(crate) heartbeats: BTreeMap<NodeId, u64>,
    pub(crate) revocations: Bytes,
    /// Published and re-signed batches, by number.
    pub(crate) batches: BTreeMap<u64, Signed<AttestationBatch>>,
    /// The number of scans that still report waiting grants. The last of them publishes `late`.
    pub(crate) awaiting: u64,
    pub(crate) late: Option<Signed<AttestationBatch>>,
    /// Incremented by each Batches call, whose grant bound is appended to `requested_up_to`.
    pub(crate) newest_grant: u64,
    pub(crate) requested_up_to: Vec<Option<u64>>,
    /// The CheckCopy requests received. Copies without an intact frame are dropped.
    pub(crate) checked: Vec<v1::CheckCopyRequest>,
    /// Fails every call as unavailable.
    pub(crate) partitioned: bool,
    /// Refuses every heartbeat as coming from a forgotten node.
    pub(crate) reports_forgotten: bool,
    pub(crate) rejects_records: bool,
    incarnations: BTreeMap<RegionId, (Incarnation, Bytes)>,
    nodes: BTreeMap<NodeId, String>,
    certificates: Vec<Signed<Certificate>>,
    feed: u64,
}

/// A fake meta node that leads every group.
#[derive(Clone)]
pub(crate) struct FakeMeta {
    pub(crate) state: Arc<Mutex<FakeMetaState>>,
    pub(crate) address: SocketAddr,
    _server: Arc<ServerTask>,
}

struct ServerTask(JoinHandle<()>);
impl Drop for ServerTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Clone)]
struct FakeMetaService(Arc<Mutex<FakeMetaState>>);

impl FakeMeta {
    pub(crate) async fn start() -> Self {
        let state = Arc::new(Mutex::new(FakeMetaState {
            generation: 1,
            shards: 1,
            certificates: vec![certify(META, Role::Meta, &meta_key())],
            ..Default::default()
        }));
        let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let service = FakeMetaService(Arc::clone(&state));
        let reached = Arc::clone(&state);
        let check = move |request: Request<()>| {
            if reached.lock().partitioned { Err(Status::unavailable("cut off")) } else { Check.call(request) }
        };
        let services = Services { control: Some(Arc::new(service.clone())), ..Services::default() };
        let multiplexer = Multiplexer::for_fake(Arc::new(Partitionable { services, state: Arc::clone(&state) }));
        let server = Server::builder()
            .add_service(InterceptedService::new(multiplexer, check.clone()))
            .add_service(InterceptedService::new(DurabilityServer::new(FakeShards(Arc::clone(&state))), check.clone()))
            .add_service(InterceptedService::new(ObjectsServer::new(FakeObjects(Arc::clone(&state))), check.clone()))
            .add_service(InterceptedService::new(ControlServer::new(service.clone()), check.clone()))
            .add_service(InterceptedService::new(RegistryServer::new(service), check))
            .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
        let server = tokio::spawn(async { server.await.unwrap() });
        Self { state, address, _server: Arc::new(ServerTask(server)) }
    }

    pub(crate) fn record(&self, node: NodeId) -> RegionRecord {
        let region = RegionId { node, index: RegionIndex(0) };
        self.state.lock().records[&region].statement.clone()
    }

    /// The keyring that a reader or shard would have.
    pub(crate) fn keyring(&self) -> Keyring {
        self.state.lock().keyring()
    }
}

impl FakeMetaState {
    fn keyring(&self) -> Keyring {
        let mut keyring = Keyring::new(CLUSTER, root().public()).unwrap();
        keyring.see_generation(Generation(self.generation));
        for certificate in &self.certificates {
            keyring.admit(certificate).unwrap();
        }
        keyring
    }
    fn feed(&self) -> FeedNumber {
        FeedNumber::new(Generation(self.generation), self.feed)
    }
    fn changes(&self) -> v1::Changes {
        v1::Changes {
            at: Some(self.feed().into()),
            certificates: self.certificates.iter().map(|signed| signed.encode().into()).collect(),
            records: self.records.values().map(|signed| signed.encode().into()).collect(),
            keyless_records: Vec::new(),
            namespaces: Vec::new(),
            deleted_namespaces: Vec::new(),
            revocations: self.revocations.clone(),
            data_nodes: self
                .nodes
                .iter()
                .map(|(node, address)| v1::DataNodeInfo {
                    node: node.0,
                    address: address.clone(),
                    alive: true,
                    ..Default::default()
                })
                .collect(),
            retired: Vec::new(),
            metas: Vec::new(),
        }
    }

    pub(crate) fn copy_nodes_from(&mut self, other: &Self) {
        self.certificates.clone_from(&other.certificates);
        self.nodes.clone_from(&other.nodes);
    }

    /// Applies each publish of a batch independently.
    fn apply_publishes(&mut self, request: v1::PublishRequest) -> Result<v1::PublishReply, Refusal> {
        if request.together.is_empty() {
            return self.apply_publish(request);
        }
        let together = request.together.into_iter().map(|publish| v1::PublishAnswer {
            answer: Some(match self.apply_publish(publish) {
                Ok(reply) => v1::publish_answer::Answer::Reply(reply),
                Err(refusal) => v1::publish_answer::Answer::Refusal(refusal.into()),
            }),
        });
        Ok(v1::PublishReply { together: together.collect(), ..Default::default() })
    }

    /// Like a shard, returns the recorded outcome if any, and otherwise commits given enough valid attestations.
    fn apply_publish(&mut self, request: v1::PublishRequest) -> Result<v1::PublishReply, Refusal> {
        let id = convert::grant_id(request.grant)?;
        let writer = convert::writer_id(&request.writer)?;
        let grant = self.grants.get(&id).cloned();
        let grant = grant.ok_or(Refusal::UnknownGrant(v1::UnknownGrant { grant: request.grant }))?;
        let keyring = self.keyring();
        for bytes in &request.attested {
            let signed = convert::signed::<AttestationBatch>(bytes)?;
            let number = self.batches.len() as u64 + 1;
            let batch = keyring.verify(signed.clone());
            let batch = batch.map_err(|error| Refusal::Untrusted(v1::Untrusted { why: error.to_string() }))?;
            self.batches.insert(number, signed);
            let holder = *grant.holder(batch.get().node).unwrap();
            let leaf = |entry: &v1::CommitEntry| {
                let slot = SlotIndex(entry.slot);
                Attestation {
                    namespace: grant.namespace,
                    key: convert::key(&entry.key).unwrap(),
                    kind: convert::frame_kind(entry.kind).unwrap(),
                    version: Version { clock: HybridClock(entry.clock), writer },
                    payload_bytes: entry.payload_bytes,
                    payload_crc: entry.payload_crc,
                    grant: id,
                    lend: holder.lend,
                    slot,
                    region: holder.region,
                    incarnation: holder.incarnation,
                    placement: Placement::Resident(grant.offset(&holder, slot).unwrap()),
                }
                .leaf()
            };
            let leaves: Vec<_> = request.entries.iter().map(leaf).collect();
            if AttestationBatch::of(holder.region.node, &leaves) != *batch.get() {
                return Err(Refusal::Untrusted(v1::Untrusted { why: "another root".to_owned() }));
            }
        }
        let fresh = if request.attested.len() >= usize::from(grant.least) {
            v1::CommitOutcome { code: Code::Committed.into(), ..Default::default() }
        } else {
            let (a, b) = (u64::from(grant.least), request.attested.len() as u64);
            v1::CommitOutcome { code: Code::NotEnoughHolders.into(), a, b, ..Default::default() }
        };
        let outcome =
            |entry: &v1::CommitEntry| self.outcomes.entry((id, entry.slot)).or_insert_with(|| fresh.clone()).clone();
        let outcomes = request.entries.iter().map(outcome).collect();
        self.published.push(request);
        Ok(v1::PublishReply { outcomes, applied_ms: 77, ..Default::default() })
    }
}

/// Applies a partition to the calls of a stream that is already open.
struct Partitionable {
    services: Services,
    state: Arc<Mutex<FakeMetaState>>,
}

#[tonic::async_trait]
impl Dispatch for Partitionable {
    async fn dispatch(&self, path: &'static str, request: Request<Bytes>) -> Result<Bytes, Status> {
        let is_partitioned = self.state.lock().partitioned;
        if is_partitioned { Err(Status::unavailable("cut off")) } else { self.services.dispatch(path, request).await }
    }
}

impl Control for FakeMetaService {
    async fn describe(&self, _: Request<v1::DescribeRequest>) -> Reply<v1::DescribeReply> {
        let state = self.0.lock();
        Ok(Response::new(v1::DescribeReply {
            cluster: Bytes::copy_from_slice(&CLUSTER.0),
            generation: state.generation,
            shards: state.shards,
            changes: Some(state.changes()),
            ..Default::default()
        }))
    }
    async fn publish(&self, request: Request<v1::PublishRequest>) -> Reply<v1::PublishReply> {
        let publish_mode = self.0.lock().publish_mode.clone();
        match publish_mode {
            PublishMode::Apply => Ok(Response::new(self.0.lock().apply_publishes(request.into_inner())?)),
            PublishMode::Indeterminate => {
                self.0.lock().apply_publishes(request.into_inner())?;
                Err(Refusal::Indeterminate(v1::Indeterminate { why: "lost".to_owned() }).into())
            }
            PublishMode::IndeterminateOnce => {
                let mut state = self.0.lock();
                state.publish_mode = PublishMode::Refuse;
                state.apply_publishes(request.into_inner())?;
                Err(Refusal::Indeterminate(v1::Indeterminate { why: "lost".to_owned() }).into())
            }
            PublishMode::Refuse => {
                Err(Refusal::Untrusted(v1::Untrusted { why: "revoked meanwhile".to_owned() }).into())
            }
            PublishMode::Hang => {
                self.0.lock().hung_publishes += 1;
                pending().await
            }
            PublishMode::Redirect(address) => {
                Err(Refusal::NotLeader(v1::NotLeader { group: 1, leader: 9, address }).into())
            }
        }
    }
}

impl Registry for FakeMetaService {
    async fn register_region(&self, request: Request<v1::RegisterRegionRequest>) -> Reply<v1::RegisterRegionReply> {
        let request = request.into_inner();
        let mut state = self.0.lock();
        let region = RegionId::from(request.region.unwrap());
        let certificate = convert::signed::<Certificate>(&request.certificate)?;
        if !state.certificates.contains(&certificate) {
            state.certificates.push(certificate);
        }
        let generation = Generation(state.generation);
        let incarnation = match state.incarnations.get(&region) {
            Some((incarnation, boot)) if *boot == request.boot => *incarnation,
            Some((incarnation, _)) if incarnation.0.generation == generation => {
                Incarnation::new(generation, incarnation.0.number + 1)
            }
            _ => Incarnation::new(generation, 1),
        };
        state.incarnations.insert(region, (incarnation, request.boot));
        state.nodes.insert(region.node, request.address);
        state.void.retain(|(other, _)| *other != region);
        state.feed += 1;
        Ok(Response::new(v1::RegisterRegionReply {
            incarnation: Some(incarnation.into()),
            cluster: Bytes::copy_from_slice(&CLUSTER.0),
            generation: state.generation,
            withholds_keys: true,
        }))
    }
    async fn record_region(&self, request: Request<v1::RecordRegionRequest>) -> Reply<v1::RecordRegionReply> {
        let mut state = self.0.lock();
        if state.rejects_records {
            return Err(Refusal::NotReady(v1::NotReady { why: "no leader".to_owned(), retry_after_ms: 1 }).into());
        }
        let signed = convert::signed::<RegionRecord>(&request.into_inner().record)?;
        let record = state.keyring().verify(signed);
        let record = record.map_err(|error| Refusal::Untrusted(v1::Untrusted { why: error.to_string() }))?;
        let region = record.get().region;
        let (current, _) = state.incarnations[&region];
        if record.get().incarnation != current {
            return Err(Refusal::StaleIncarnation(v1::StaleIncarnation {
                region: Some(region.into()),
                expected: Some(current.into()),
                found: Some(record.get().incarnation.into()),
            })
            .into());
        }
        let held = state.records.get(&region).map(|held| (held.statement.incarnation, held.statement.epoch));
        let statement = (record.get().incarnation, record.get().epoch);
        assert!(held.is_none_or(|held| held <= statement), "epochs must be monotonic: {held:?}, then {statement:?}");
        state.records.insert(region, record.signed().clone());
        state.feed += 1;
        Ok(Response::new(v1::RecordRegionReply { feed: Some(state.feed().into()) }))
    }
    async fn admit_certificate(
        &self,
        request: Request<v1::AdmitCertificateRequest>,
    ) -> Reply<v1::AdmitCertificateReply> {
        let certificate = convert::signed::<Certificate>(&request.into_inner().certificate)?;
        let mut state = self.0.lock();
        state.certificates.push(certificate);
        state.feed += 1;
        Ok(Response::new(v1::AdmitCertificateReply { feed: Some(state.feed().into()) }))
    }
    async fn batches(&self, request: Request<v1::BatchesRequest>) -> Reply<v1::BatchesReply> {
        let request = request.into_inner();
        let mut state = self.0.lock();
        let awaiting = state.awaiting;
        if request.after == 0 {
            state.awaiting = awaiting.saturating_sub(1);
        }
        let others = state.batches.range(request.after + 1..).filter(|(_, held)| held.serial.0 != request.serial);
        // One batch per page, to exercise pagination.
        let batches =
            others.take(1).map(|(number, held)| v1::NamedBatch { batch: *number, signed: held.encode().into() });
        let batches = batches.collect();
        if awaiting == 1
            && let Some(late) = state.late.take()
        {
            let number = state.batches.len() as u64 + 1;
            state.batches.insert(number, late);
        }
        state.newest_grant += 1;
        state.requested_up_to.push(request.last.map(|last| last.number));
        let newest = v1::Ordinal { generation: 1, number: state.newest_grant };
        let last = Some(request.last.unwrap_or(newest));
        Ok(Response::new(v1::BatchesReply { batches, last, awaiting }))
    }
    async fn resign(&self, request: Request<v1::ResignRequest>) -> Reply<v1::ResignReply> {
        let request = request.into_inner();
        let mut state = self.0.lock();
        let mut taken = 0;
        for named in &request.batches {
            let signed = convert::signed::<AttestationBatch>(&named.signed)?;
            state.keyring().verify(signed.clone()).expect("a node signs with a key that is known");
            let held = state.batches.insert(named.batch, signed.clone()).unwrap();
            assert_eq!(held.statement, signed.statement, "re-signing must not change the statement");
            taken += 1;
        }
        Ok(Response::new(v1::ResignReply { taken }))
    }
    async fn check_copy(&self, request: Request<v1::CheckCopyRequest>) -> Reply<v1::CheckCopyReply> {
        let request = request.into_inner();
        let dropped = request.found.is_none();
        self.0.lock().checked.push(request);
        Ok(Response::new(v1::CheckCopyReply { dropped, why: String::new() }))
    }
    async fn heartbeat(&self, request: Request<v1::HeartbeatRequest>) -> Reply<v1::HeartbeatReply> {
        let mut state = self.0.lock();
        let node = request.get_ref().node;
        *state.heartbeats.entry(NodeId(node)).or_default() += 1;
        if state.reports_forgotten {
            let reason = v1::node_refused::Reason::Retired;
            return Err(Refusal::node_refused(reason, node, format_args!("node {node} was forgotten")).into_status());
        }
        let incarnation = |(region, incarnation): &(RegionId, Incarnation)| v1::RegionLife {
            region: Some((*region).into()),
            incarnation: Some((*incarnation).into()),
        };
        Ok(Response::new(v1::HeartbeatReply {
            void: state.void.iter().map(incarnation).collect(),
            changes: Some(state.changes()),
            generation: state.generation,
            groups: Vec::new(),
            metas: Vec::new(),
            shards: state.shards,
            report_to: if state.orders.is_empty() { Vec::new() } else { vec![1] },
            spilled: Vec::new(),
            disk_usage: None,
            usual_pace: None,
            withholds_keys: true,
        }))
    }
}

// ------------------------------------------------------------------------------------------------- the cluster

/// A data node with its folder.
pub(crate) struct TestNode {
    pub(crate) id: NodeId,
    pub(crate) node: DataNode,
    pub(crate) client: Client,
    pub(crate) folder: tempfile::TempDir,
}

pub(crate) fn config(meta: &FakeMeta, id: NodeId, folder: &std::path::Path) -> DataNodeConfig {
    DataNodeConfig {
        node: id,
        listen: SocketAddr::new(LOCALHOST, 0),
        advertise: None,
        data_dir: folder.to_owned(),
        metas: vec![meta.address.to_string()],
        cluster: CLUSTER,
        root: root().public(),
        key: node_key(id),
        certificate: certify(id, Role::DataNode, &node_key(id)),
        key_source: None,
        trust: quarry_trust::Trust::off(),
        limits: quarry_trust::Limits::default(),
        labels: quarry_datanode::Labels::default(),
        region_bytes: vec![REGION_BYTES],
        populate: false,
        fabric_bind: LOCALHOST,
        rails: Vec::new(),
        disk_tier: None,
        fabric_ports: None,
        congestion_control: None,
        local_path: quarry_datanode::LocalPathConfig::default(),
        provider: None,
        heartbeat: Duration::from_millis(20),
        rotate_every: Duration::from_hours(24),
        lanes_max: 256,
        admin_address: None,
    }
}

pub(crate) async fn client(address: SocketAddr) -> Client {
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
    DataNodeClient::with_interceptor(channel.connect().await.unwrap(), Announce)
}

/// Starts data node `id` and waits until it is registered.
pub(crate) async fn node_with(
    meta: &FakeMeta,
    id: u64,
    change: impl FnOnce(&mut DataNodeConfig),
) -> Result<TestNode, DataNodeError> {
    let folder = tempfile::tempdir().unwrap();
    let mut config = config(meta, NodeId(id), folder.path());
    change(&mut config);
    node_in(config, folder).await
}

/// Starts the data node of `folder` and waits until it is registered.
pub(crate) async fn node_in(config: DataNodeConfig, folder: tempfile::TempDir) -> Result<TestNode, DataNodeError> {
    let mut journal = JournalConfig::default();
    journal.capacity_bytes = JOURNAL_BYTES;
    let node = DataNode::start_with(config, journal, quarry_datanode::OriginConfig::default(), None).await?;
    node.ready(test_deadline()).await?;
    let client = client(node.address()).await;
    Ok(TestNode { id: node.id(), node, client, folder })
}

pub(crate) async fn node(meta: &FakeMeta, id: u64) -> TestNode {
    node_with(meta, id, |_| {}).await.unwrap()
}

/// A grant of sequence `sequence` for writer `by`: `slots` slots from slot `first` of extent 0, on each of `holders`.
pub(crate) fn grant(meta: &FakeMeta, holders: &[NodeId], sequence: u64, by: u8, first: u32, slots: u32) -> Grant {
    let state = meta.state.lock();
    let generation = Generation(state.generation);
    let holder = |node: &NodeId| {
        let region = RegionId { node: *node, index: RegionIndex(0) };
        GrantHolder {
            region,
            incarnation: state.incarnations[&region].0,
            extent: ExtentIndex(0),
            lend: LendNumber::new(generation, 1),
            base: Offset(u64::from(first) * u64::from(SLOT)),
        }
    };
    Grant {
        id: GrantId { shard: ShardId(1), sequence: Ordinal { generation, number: sequence } },
        meta: META,
        purpose: Purpose::Write,
        writer: writer(by),
        namespace: NAMESPACE,
        class: Class::Cache,
        least: 1,
        slot_size: SlotSize(SLOT),
        slots: SlotCount(slots),
        ttl: Duration::from_secs(30),
        holders: holders.iter().map(holder).collect(),
    }
}

/// Signs the grant as the shard's leader and records it in the fake shard.
pub(crate) fn sign(meta: &FakeMeta, grant: &Grant) -> Bytes {
    meta.state.lock().grants.insert(grant.id, grant.clone());
    let generation = Generation(meta.state.lock().generation);
    meta_key().sign(CLUSTER, generation, CertificateSerial(META.0), grant.clone()).encode().into()
}

/// Signs the grant with the key of data node `by`, which may not issue grants.
pub(crate) fn sign_as(by: NodeId, grant: &Grant) -> Bytes {
    let claims_to_be = Grant { meta: by, ..grant.clone() };
    node_key(by).sign(CLUSTER, Generation(1), CertificateSerial(by.0), claims_to_be).encode().into()
}

/// Revokes a node's certificate.
pub(crate) fn revoke(meta: &FakeMeta, node: NodeId) {
    let list = quarry_wire::certificate::Revocations { number: 1, serials: [CertificateSerial(node.0)].into() };
    let mut state = meta.state.lock();
    state.revocations = root().sign_as_root(CLUSTER, list).encode().into();
    state.feed += 1;
}

pub(crate) async fn arm(node: &TestNode, signed: &Bytes, by: u8) -> Result<v1::ArmReply, Refusal> {
    let request =
        v1::ArmRequest { grant: signed.clone(), writer: Bytes::copy_from_slice(&writer(by).0), rails: Vec::new() };
    let reply = node.client.clone().arm(request).await;
    reply.map(Response::into_inner).map_err(|status| refusal(&status))
}

pub(crate) fn refusal(status: &Status) -> Refusal {
    Refusal::from_status(status).unwrap_or_else(|| panic!("a fault, not a refusal: {status:?}"))
}

/// The reason of a refused arm.
pub(crate) fn reason(answer: Result<v1::ArmReply, Refusal>) -> v1::arm_refused::Reason {
    match answer {
        Err(Refusal::ArmRefused(it)) => it.reason(),
        other => panic!("not an arm refusal: {other:?}"),
    }
}

/// Calls `node` with the timeout `wait`. A node that cannot finish replies after 95% of it, and a stall may delay that
/// reply beyond the rest. Such a call is repeated, so the reply that is returned has arrived in time.
async fn call_within<M: Clone, T, F: Future<Output = Reply<T>>>(
    node: &TestNode,
    message: M,
    wait: Duration,
    call: impl Fn(Client, Request<M>) -> F,
) -> Result<T, Refusal> {
    let deadline = test_deadline();
    loop {
        let mut request = Request::new(message.clone());
        request.set_timeout(wait);
        match call(node.client.clone(), request).await {
            Err(status) if status.code() == tonic::Code::Cancelled && Instant::now() < deadline => {}
            reply => return reply.map(Response::into_inner).map_err(|status| refusal(&status)),
        }
    }
}

/// Rotates the read keys of all regions.
pub(crate) async fn rotate(node: &TestNode, wait: Duration) -> Result<Vec<v1::RegionEpoch>, Refusal> {
    let message = v1::RotateRegionRequest { region: None, why: "a test".to_owned() };
    let call = |mut client: Client, request: Request<v1::RotateRegionRequest>| async move {
        client.rotate_region(request).await
    };
    Ok(call_within(node, message, wait, call).await?.regions)
}

/// An in-memory key source.
#[derive(Debug)]
pub(crate) struct Keys(pub(crate) Mutex<Result<(SecretKey, Signed<Certificate>), String>>);

impl Keys {
    /// Another key of `node`, certified under `serial`.
    pub(crate) fn another(node: NodeId, serial: u64) -> (SecretKey, Signed<Certificate>) {
        let key = SecretKey::from_seed(&[u8::try_from(serial).unwrap(); 32]);
        let statement =
            Certificate { serial: CertificateSerial(serial), node, role: Role::DataNode, key: key.public() };
        (key, root().sign_as_root(CLUSTER, statement))
    }
}

impl KeySource for Keys {
    fn read(&self) -> Result<(SecretKey, Signed<Certificate>), String> {
        self.0.lock().clone()
    }
}

/// Rotates a node's signing key.
pub(crate) async fn rotate_key(node: &TestNode, wait: Duration) -> Result<v1::RotateKeyReply, Refusal> {
    let call =
        |mut client: Client, request: Request<v1::RotateKeyRequest>| async move { client.rotate_key(request).await };
    call_within(node, v1::RotateKeyRequest { why: "a test".to_owned() }, wait, call).await
}

pub(crate) async fn report_damage(
    node: &TestNode,
    request: v1::ReportDamageRequest,
) -> Result<v1::ReportDamageReply, Refusal> {
    let mut request = Request::new(request);
    request.set_timeout(TIMEOUT);
    node.client.clone().report_damage(request).await.map(Response::into_inner).map_err(|status| refusal(&status))
}

/// A batch that `key` signs as `node` under `serial`.
pub(crate) fn batch(node: NodeId, key: &SecretKey, serial: u64) -> Signed<AttestationBatch> {
    let statement = AttestationBatch { node, leaves: 1, root: [u8::try_from(serial).unwrap(); 32] };
    key.sign(CLUSTER, Generation(1), CertificateSerial(serial), statement)
}

pub(crate) async fn status(node: &TestNode) -> v1::NodeStatusReply {
    node.client.clone().node_status(v1::NodeStatusRequest {}).await.unwrap().into_inner()
}

// ------------------------------------------------------------------------------------------------- the writer

/// A frame for `slot`.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) slot: u32,
    pub(crate) header: FrameHeader,
    pub(crate) payload: Vec<u8>,
}

pub(crate) fn frame(grant: &Grant, slot: u32, key: &str) -> Frame {
    let seed = u8::try_from(grant.id.sequence.number % 100).unwrap();
    let payload: Vec<u8> = (0..4000u32).map(|byte| (byte % 251) as u8 ^ seed).collect();
    let header = FrameHeader {
        namespace: grant.namespace,
        key: Key::new(key).unwrap(),
        version: Version { clock: HybridClock::at(1_000 + u64::from(slot)), writer: grant.writer },
        kind: FrameKind::Value,
        payload_bytes: payload.len() as u64,
        payload_crc: crc32c::crc32c(&payload),
    };
    Frame { slot, header, payload }
}

impl Frame {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.header.bytes()];
        self.header.write_to(&mut bytes);
        bytes.extend(&self.payload);
        bytes
    }
    pub(crate) fn entry(&self) -> v1::CommitEntry {
        v1::CommitEntry {
            slot: self.slot,
            key: Bytes::copy_from_slice(self.header.key.as_bytes()),
            clock: self.header.version.clock.0,
            kind: v1::FrameKind::Value.into(),
            payload_bytes: self.header.payload_bytes,
            payload_crc: self.header.payload_crc,
            mode: None,
        }
    }
}

/// A fabric endpoint that issues raw reads and writes.
pub(crate) struct Peer {
    endpoint: Endpoint,
    timeout: Duration,
}

impl Peer {
    pub(crate) fn new() -> Self {
        let provider = Provider::detect().unwrap();
        Self {
            endpoint: Endpoint::open(EndpointConfig { provider, bind: LOCALHOST, port: None, spin: Duration::ZERO })
                .unwrap(),
            timeout: TIMEOUT,
        }
    }

    /// The same endpoint with a short timeout, for operations that may fail.
    pub(crate) fn brief(&self) -> Self {
        Self { endpoint: self.endpoint.clone(), timeout: RMA_TIMEOUT }
    }

    pub(crate) async fn write(&self, to: &[u8], key: u64, address: u64, bytes: &[u8]) -> Result<(), OperationError> {
        let memory = Memory::allocate(bytes.len()).unwrap();
        memory.copy_in(0, bytes).unwrap();
        let local = Arc::new(self.endpoint.register(&memory, 0..bytes.len(), Access::Local, None).unwrap());
        let local = LocalSpan::new(&local, 0..bytes.len()).unwrap();
        let peer = self.endpoint.connect(&FabricAddress::from_bytes(to).unwrap()).unwrap();
        let remote = RemoteSpan { address, key, len: bytes.len() as u64 };
        self.endpoint.write(&peer, local, remote, Instant::now() + self.timeout).await
    }

    pub(crate) async fn read(
        &self,
        from: &[u8],
        key: u64,
        address: u64,
        length: usize,
    ) -> Result<Vec<u8>, OperationError> {
        let memory = Memory::allocate(length).unwrap();
        let local = Arc::new(self.endpoint.register(&memory, 0..length, Access::Local, None).unwrap());
        let local = LocalSpan::new(&local, 0..length).unwrap();
        let peer = self.endpoint.connect(&FabricAddress::from_bytes(from).unwrap()).unwrap();
        let remote = RemoteSpan { address, key, len: length as u64 };
        self.endpoint.read(&peer, local, remote, Instant::now() + self.timeout).await?;
        Ok(memory.copy_to_vec(0, length).unwrap())
    }

    /// Writes a frame to its slot of an armed grant.
    pub(crate) async fn put(&self, armed: &v1::ArmReply, frame: &Frame) -> Result<(), OperationError> {
        let address = armed.base + u64::from(frame.slot) * u64::from(SLOT);
        self.write(&armed.lane_address, armed.write_key, address, &frame.bytes()).await
    }

    /// Reads a slot of a grant using the region record, as a client does.
    pub(crate) async fn get(&self, record: &RegionRecord, grant: &Grant, slot: u32, length: usize) -> Vec<u8> {
        let holder = grant.holder(record.region.node).unwrap();
        let offset = grant.offset(holder, SlotIndex(slot)).unwrap().0;
        self.read(record.address.as_bytes(), record.read_key, record.base + offset, length).await.unwrap()
    }
}

/// Arms `grant` and writes `frames` on each holder.
pub(crate) async fn write(meta: &FakeMeta, holders: &[&TestNode], grant: &Grant, frames: &[&Frame]) {
    let (signed, peer) = (sign(meta, grant), Peer::new());
    for holder in holders {
        let armed = arm(holder, &signed, grant.writer.0[0]).await.unwrap();
        for frame in frames {
            peer.put(&armed, frame).await.unwrap();
        }
    }
}

pub(crate) async fn commit_as(
    node: &TestNode,
    grant: &Grant,
    by: u8,
    written: &[NodeId],
    entries: Vec<v1::CommitEntry>,
    wait: Duration,
) -> Result<Vec<v1::CommitOutcome>, Refusal> {
    let message = v1::CommitRequest {
        grant: Some(grant.id.into()),
        writer: Bytes::copy_from_slice(&writer(by).0),
        written: written.iter().map(|node| node.0).collect(),
        entries,
        patience_ms: 0,
    };
    let call = |mut client: Client, request: Request<v1::CommitRequest>| async move { client.commit(request).await };
    Ok(call_within(node, message, wait, call).await?.outcomes)
}

/// Commits frames as the grant's writer, naming all its holders.
pub(crate) async fn commit(node: &TestNode, grant: &Grant, frames: &[&Frame]) -> Result<Vec<Code>, Refusal> {
    let holders: Vec<NodeId> = grant.holders.iter().map(|holder| holder.region.node).collect();
    let entries = frames.iter().map(|frame| frame.entry()).collect();
    let by = grant.writer.0[0];
    let outcomes = commit_as(node, grant, by, &holders, entries, TIMEOUT).await?;
    Ok(outcomes.iter().map(v1::CommitOutcome::code).collect())
}
