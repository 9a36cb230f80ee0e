//! An in-process fake cluster with fault injection. It uses real gRPC, fabric endpoints and signatures, but no Raft. It
//! never reuses memory.

#[path = "fake_journals.rs"]
pub(crate) mod journals;

use bytes::Bytes;
use parking_lot::Mutex;
use quarry_client::{Client, Cluster, Options};
use quarry_fabric::{Access, Endpoint, EndpointConfig, FabricAddress, Memory, Provider, Registration};
use quarry_proto::{
    confirmation::Confirmation,
    convert,
    fakes::{Control, DataNode, Reply},
    multiplex::Services,
    protocol::Check,
    refusal::Refusal,
    v1::{
        self, commit_outcome::Code, control_server::ControlServer, data_node_server::DataNodeServer, delete_outcome,
        durability_server::DurabilityServer, journal_server::JournalServer,
    },
};
use quarry_trust::Multiplexer;
use quarry_wire::{
    attestation::{Attestation, AttestationBatch, Placement},
    certificate::{Certificate, Revocations, Role},
    frame::{FrameHeader, FrameKind, header_bytes},
    grant::{Class, Grant, GrantHolder, Purpose},
    ids::{
        CertificateSerial, ClusterUuid, ExtentIndex, FeedNumber, Generation, GrantId, Incarnation, LendNumber,
        NamespaceId, NodeId, Ordinal, RegionEpoch, RegionId, RegionIndex, ShardId, SlotIndex, WriterId,
    },
    key::Key,
    limits::OUTCOME_KEPT,
    merkle::{self, Hash},
    region::{FabricName, RegionRecord},
    signed::SecretKey,
    units::{Offset, SlotCount, SlotSize, millis},
    version::{HybridClock, Version},
};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, transport::Server};

const CLUSTER: ClusterUuid = ClusterUuid([7; 16]);
const GENERATION: Generation = Generation(1);
const META: NodeId = NodeId(1);
const REGION_BYTES: u64 = 512 << 20;
/// Attestations per signed batch.
const BATCH: usize = 64;
/// An encoded signed batch and its leaves.
type Signed = (Bytes, Vec<Hash>);
const SLAB_BYTES_MAX: u64 = 64 << 20;

/// The faults to inject.
#[derive(Default)]
pub(crate) struct Faults {
    /// Commits whose reply is lost after they were applied.
    pub(crate) lose_replies: u32,
    /// Commits that are lost before they are applied.
    pub(crate) lose_commits: u32,
    /// Forced outcomes for the next commit entries.
    pub(crate) outcomes: VecDeque<v1::CommitOutcome>,
    /// Nodes that refuse to arm.
    pub(crate) no_arm: BTreeSet<u64>,
    /// Nodes whose Commit answers that the grant is unknown.
    pub(crate) unknown_grant: BTreeSet<u64>,
    /// Refusals for the next grants.
    pub(crate) refuse_grants: VecDeque<Refusal>,
    /// Commands that are lost before they reach a meta node.
    pub(crate) lose_commands: u32,
    /// Overrides the requested lease.
    pub(crate) lease_ms: Option<u32>,
    /// Grants are signed with an uncertified key.
    pub(crate) forge_grants: bool,
    /// Batches are signed with an uncertified key.
    pub(crate) forge_batches: bool,
    /// Calls other than `Describe` hang.
    pub(crate) silent: bool,
    /// `Exists` and `List` replies are truncated.
    pub(crate) truncate_replies: bool,
    /// Counts down with each `RegionRecord` call. Replies report a rotation in progress until it reaches zero.
    pub(crate) rotating: u32,
    /// The revocation list number in resolve replies. Only `Describe` returns the list itself.
    pub(crate) revocations: u64,
    /// Refusals for the next pins.
    pub(crate) refuse_pins: VecDeque<Refusal>,
    /// Caps the duration of new pins.
    pub(crate) pin_ms_max: Option<u32>,
    /// Overrides the requested grant TTL.
    pub(crate) ttl: Option<Duration>,
    pub(crate) journals: journals::Journals,
}

struct Holder {
    id: NodeId,
    key: SecretKey,
    provider: Provider,
    memory: Arc<Memory>,
    read_epoch: Mutex<ReadEpoch>,
    lane: Mutex<Endpoint>,
    /// Write regions and their lanes, by grant.
    armed: Mutex<HashMap<u64, (FabricAddress, Registration)>>,
    address: SocketAddr,
}

/// A holder's read endpoint and region record for the current epoch.
struct ReadEpoch {
    epoch: u64,
    reader: Endpoint,
    _readable: Registration,
    record: Bytes,
}

impl ReadEpoch {
    /// Registers `memory` for `epoch` and signs the record with `key`.
    fn open(
        id: NodeId,
        key: &SecretKey,
        memory: &Arc<Memory>,
        epoch: u64,
        provider: &Provider,
        port: Option<u16>,
    ) -> Self {
        let reader = endpoint(provider, port);
        let read_key = Some(id.0 << 32 | epoch);
        let readable = reader.register(memory, 0..memory.len(), Access::RemoteRead, read_key).unwrap();
        let record = RegionRecord {
            region: region_of(id),
            incarnation: incarnation(),
            epoch: RegionEpoch(epoch),
            length: REGION_BYTES,
            base: readable.base(),
            read_key: readable.key(),
            provider: provider.name().to_owned(),
            address: FabricName::new(reader.address().as_bytes()).unwrap(),
        };
        let record = key.sign(CLUSTER, GENERATION, serial(id), record).encode().into();
        Self { epoch, reader, _readable: readable, record }
    }
}

struct IssuedGrant {
    grant: Grant,
    recorded: BTreeMap<u32, (Key, Version, v1::CommitOutcome)>,
    sealed: Option<u32>,
}

#[derive(Clone)]
struct Stored {
    version: Version,
    entry: v1::CommitEntry,
    grant: Grant,
    /// Per holder: signed batch, leaf, path.
    copies: Vec<(NodeId, Bytes, u32, Vec<Hash>)>,
}

#[derive(Default)]
struct State {
    namespaces: Vec<v1::Namespace>,
    grants: BTreeMap<u64, IssuedGrant>,
    next_offset: u64,
    keys: BTreeMap<(u32, Key), Stored>,
    /// The key count of each unreleased pin. Pins never expire here.
    pins: BTreeMap<u64, usize>,
    pin_last: u64,
    now_ms: u64,
    /// Grant requests that listed nodes to avoid.
    avoiding: usize,
    /// The newest revocation list.
    revocations: Bytes,
    /// Damage reports, each with the index of the holder that received it.
    reports: Vec<(usize, v1::ReportDamageRequest)>,
}

pub(crate) struct ClusterState {
    root: SecretKey,
    meta_key: SecretKey,
    holders: Vec<Holder>,
    metas: Vec<SocketAddr>,
    /// The index of the leading meta server.
    leader: Mutex<usize>,
    /// The generation and its shard count.
    layout: Mutex<(Generation, u32)>,
    state: Mutex<State>,
    pub(crate) faults: Mutex<Faults>,
    /// What each resolve accepted.
    pub(crate) confirmations: Mutex<Vec<Confirmation>>,
    /// `RegionRecord` calls wait while a test holds this.
    pub(crate) record_gate: tokio::sync::Mutex<()>,
}

/// A running fake cluster. Dropping it stops the servers.
pub(crate) struct FakeCluster {
    pub(crate) cluster: Arc<ClusterState>,
    servers: Vec<JoinHandle<()>>,
}

impl Drop for FakeCluster {
    fn drop(&mut self) {
        for server in &self.servers {
            server.abort();
        }
        for holder in &self.cluster.holders {
            holder.lane.lock().close();
            holder.read_epoch.lock().reader.close();
        }
    }
}

/// `QUARRY_TEST_PROVIDER=fake` selects the in-memory network of cards.
fn provider() -> Provider {
    std::env::var("QUARRY_TEST_PROVIDER").map_or_else(|_| Provider::detect(), |name| Provider::named(&name)).unwrap()
}

fn endpoint(provider: &Provider, port: Option<u16>) -> Endpoint {
    let config = EndpointConfig {
        provider: provider.clone(),
        bind: IpAddr::V4(Ipv4Addr::LOCALHOST),
        port,
        spin: Duration::ZERO,
    };
    Endpoint::open(config).unwrap()
}

impl FakeCluster {
    /// Starts `nodes` data nodes and two meta servers, of which the second leads.
    pub(crate) async fn start(nodes: u64) -> Self {
        Self::start_on(&vec![1; usize::try_from(nodes).unwrap()]).await
    }

    /// Like [`Self::start`], with one data node on the address 127.0.0.N for each N in `hosts`.
    pub(crate) async fn start_on(hosts: &[u8]) -> Self {
        Self::start_with(hosts, &provider()).await
    }

    /// Like [`Self::start`], on the in-memory fabric.
    pub(crate) async fn start_in_memory(nodes: usize) -> Self {
        Self::start_with(&vec![1; nodes], &Provider::named("fake").unwrap()).await
    }

    async fn start_with(hosts: &[u8], provider: &Provider) -> Self {
        let root = SecretKey::from_seed(&[1; 32]);
        let mut holders = Vec::new();
        let mut listeners = Vec::new();
        for (number, host) in (0..).zip(hosts) {
            let id = NodeId(11 + number);
            let listener = TcpListener::bind((Ipv4Addr::new(127, 0, 0, *host), 0)).await.unwrap();
            let key = SecretKey::from_seed(&[u8::try_from(id.0).unwrap(); 32]);
            let memory = Memory::allocate(usize::try_from(REGION_BYTES).unwrap()).unwrap();
            let read_epoch = Mutex::new(ReadEpoch::open(id, &key, &memory, 1, provider, None));
            let address = listener.local_addr().unwrap();
            listeners.push(listener);
            let (lane, armed) = (Mutex::new(endpoint(provider, None)), Mutex::default());
            holders.push(Holder { id, key, provider: provider.clone(), memory, read_epoch, lane, armed, address });
        }
        let meta_listeners =
            [TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap()];
        let cluster = Arc::new(ClusterState {
            root,
            meta_key: SecretKey::from_seed(&[2; 32]),
            holders,
            metas: meta_listeners.iter().map(|listener| listener.local_addr().unwrap()).collect(),
            leader: Mutex::new(1),
            layout: Mutex::new((GENERATION, 2)),
            state: Mutex::new(State { next_offset: 4096, ..State::default() }),
            faults: Mutex::default(),
            confirmations: Mutex::default(),
            record_gate: tokio::sync::Mutex::default(),
        });
        let mut servers = Vec::new();
        for (index, listener) in meta_listeners.into_iter().enumerate() {
            let durable = DurabilityServer::new(MetaServer { index, cluster: Arc::clone(&cluster) });
            let service = ControlServer::with_interceptor(MetaServer { index, cluster: Arc::clone(&cluster) }, Check);
            let meta = Arc::new(MetaServer { index, cluster: Arc::clone(&cluster) });
            let services =
                Services { control: Some(Arc::clone(&meta) as _), durability: Some(meta), ..Services::default() };
            servers.push(tokio::spawn(async move {
                Server::builder()
                    .add_service(Multiplexer::for_fake(Arc::new(services)))
                    .add_service(service)
                    .add_service(durable)
                    .serve_with_incoming(TcpListenerStream::new(listener))
                    .await
                    .unwrap();
            }));
        }
        for (index, listener) in listeners.into_iter().enumerate() {
            let durable = JournalServer::new(NodeServer { index, cluster: Arc::clone(&cluster) });
            let service = DataNodeServer::with_interceptor(NodeServer { index, cluster: Arc::clone(&cluster) }, Check);
            let node = Arc::new(NodeServer { index, cluster: Arc::clone(&cluster) });
            let services = Services { data_node: Some(node), ..Services::default() };
            servers.push(tokio::spawn(async move {
                Server::builder()
                    .add_service(Multiplexer::for_fake(Arc::new(services)))
                    .add_service(service)
                    .add_service(durable)
                    .serve_with_incoming(TcpListenerStream::new(listener))
                    .await
                    .unwrap();
            }));
        }
        Self { cluster, servers }
    }

    pub(crate) fn cluster(&self) -> Cluster {
        let metas = self.cluster.metas.iter().map(ToString::to_string).collect();
        Cluster::new(CLUSTER, self.cluster.root.public(), metas).unwrap().without_tls()
    }

    pub(crate) async fn connect(&self, options: Options) -> Client {
        // A short timeout in `options` is meant for later calls.
        let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
        quarry_client::with_deadline(deadline, Client::connect(self.cluster(), options)).await.unwrap()
    }

    pub(crate) fn faults(&self) -> parking_lot::MutexGuard<'_, Faults> {
        self.cluster.faults.lock()
    }

    /// Transfers leadership to the other meta server.
    pub(crate) fn transfer_leadership(&self) {
        let mut leader = self.cluster.leader.lock();
        *leader = 1 - *leader;
    }

    /// Enters a new generation with `shards` shards and closes all lanes. Only journals stay readable.
    pub(crate) fn restore(&self, shards: u32) {
        let generation = Generation(self.cluster.generation().0 + 1);
        *self.cluster.layout.lock() = (generation, shards);
        (0..self.cluster.holders.len()).for_each(|holder| self.close_lane(holder));
    }

    /// The fill levels of sealed grants, and the number of open grants. A fully committed grant counts as closed.
    pub(crate) fn seals(&self) -> (Vec<u32>, usize) {
        let state = self.cluster.state.lock();
        let marks: Vec<u32> = state.grants.values().filter_map(|issued| issued.sealed).collect();
        let is_open =
            |issued: &&IssuedGrant| issued.sealed.is_none() && issued.recorded.len() < issued.grant.slots.0 as usize;
        let open = state.grants.values().filter(is_open).count();
        (marks, open)
    }

    /// The first holder of each issued grant, in order.
    pub(crate) fn first_holders(&self) -> Vec<u64> {
        self.cluster.state.lock().grants.values().map(|issued| issued.grant.holders[0].region.node.0).collect()
    }

    /// The slot count of each issued grant, in order.
    pub(crate) fn grants(&self) -> Vec<u32> {
        self.cluster.state.lock().grants.values().map(|issued| issued.grant.slots.0).collect()
    }

    /// The number of grant requests that listed nodes to avoid.
    pub(crate) fn avoiding(&self) -> usize {
        self.cluster.state.lock().avoiding
    }

    /// The number of copies of a key's value.
    pub(crate) fn copies(&self, key: &str) -> usize {
        let state = self.cluster.state.lock();
        let found = state.keys.iter().find(|((_, known), _)| known.as_bytes() == key.as_bytes());
        found.map_or(0, |(_, stored)| stored.copies.len())
    }

    /// The key count of each unreleased pin.
    pub(crate) fn pins(&self) -> Vec<usize> {
        self.cluster.state.lock().pins.values().copied().collect()
    }

    /// Expires all pins.
    pub(crate) fn expire_pins(&self) {
        self.cluster.state.lock().pins.clear();
    }

    /// Advances log time, as an idle period does.
    pub(crate) fn advance_log_time(&self, span: Duration) {
        self.cluster.state.lock().now_ms += millis(span);
    }

    /// The number of stored keys.
    pub(crate) fn keys(&self) -> usize {
        self.cluster.state.lock().keys.len()
    }

    /// Sets the current version of a key far ahead, as another writer would.
    pub(crate) fn advance(&self, key: &str, clock: HybridClock) {
        let mut state = self.cluster.state.lock();
        let found = state.keys.iter_mut().find(|((_, known), _)| known.as_bytes() == key.as_bytes());
        found.unwrap().1.version = Version { clock, writer: WriterId([9; 16]) };
    }

    /// Flips a bit of the payload of a key's copy on holder number `holder`.
    pub(crate) fn damage(&self, key: &str, holder: usize) {
        let state = self.cluster.state.lock();
        let (name, stored) = state.keys.iter().find(|((_, known), _)| known.as_bytes() == key.as_bytes()).unwrap();
        let holder = &self.cluster.holders[holder];
        let base = stored.grant.holder(holder.id).unwrap().base.0;
        let at = base + u64::from(stored.entry.slot) * u64::from(stored.grant.slot_size.0);
        let at = usize::try_from(at).unwrap() + header_bytes(name.1.as_bytes().len());
        let byte = holder.memory.copy_to_vec(at, 1).unwrap()[0];
        holder.memory.copy_in(at, &[byte ^ 4]).unwrap();
    }

    /// Overwrites the frame of `key` with that of `other` on all holders. Both must have the same length.
    pub(crate) fn overwrite(&self, key: &str, other: &str) {
        let state = self.cluster.state.lock();
        let find = |name: &str| state.keys.iter().find(|((_, known), _)| known.as_bytes() == name.as_bytes()).unwrap();
        let ((_, name), stored) = find(key);
        let (_, source) = find(other);
        let bytes = header_bytes(name.as_bytes().len()) + usize::try_from(stored.entry.payload_bytes).unwrap();
        for holder in &self.cluster.holders {
            let position = |stored: &Stored| {
                let base = stored.grant.holder(holder.id).unwrap().base.0;
                usize::try_from(base + u64::from(stored.entry.slot) * u64::from(stored.grant.slot_size.0)).unwrap()
            };
            let frame = holder.memory.copy_to_vec(position(source), bytes).unwrap();
            holder.memory.copy_in(position(stored), &frame).unwrap();
        }
    }

    /// The holder index and key of each damage report.
    pub(crate) fn reports(&self) -> Vec<(usize, Bytes)> {
        self.cluster.state.lock().reports.iter().map(|(holder, request)| (*holder, request.key.clone())).collect()
    }

    /// Force-closes a holder's lane, which fences earlier writers. Later grants use a new lane.
    pub(crate) fn close_lane(&self, holder: usize) {
        let holder = &self.cluster.holders[holder];
        let mut lane = holder.lane.lock();
        lane.close();
        *lane = endpoint(&holder.provider, None);
    }

    /// Stops serving reads on a holder.
    pub(crate) fn close_reader(&self, holder: usize) {
        self.cluster.holders[holder].read_epoch.lock().reader.close();
    }

    /// Rotates a holder's read key without notifying clients.
    pub(crate) fn rotate(&self, holder: usize) {
        let holder = &self.cluster.holders[holder];
        let mut read_epoch = holder.read_epoch.lock();
        let (epoch, port) = (read_epoch.epoch + 1, read_epoch.reader.address().port());
        read_epoch.reader.close();
        *read_epoch = ReadEpoch::open(holder.id, &holder.key, &holder.memory, epoch, &holder.provider, port);
    }

    /// Publishes revocation list `number`, which revokes the certificates of `holders`.
    pub(crate) fn revoke(&self, number: u64, holders: &[usize]) {
        let serials = holders.iter().map(|holder| serial(self.cluster.holders[*holder].id)).collect();
        let list = self.cluster.root.sign_as_root(CLUSTER, Revocations { number, serials });
        self.cluster.state.lock().revocations = list.encode().into();
    }

    /// Replaces a holder with another node at the same address, with different keys and records.
    pub(crate) fn replace(&self, holder: usize) {
        let holder = &self.cluster.holders[holder];
        let mut read_epoch = holder.read_epoch.lock();
        let port = read_epoch.reader.address().port();
        read_epoch.reader.close();
        let (other, key) = (NodeId(77), SecretKey::from_seed(&[77; 32]));
        let memory = Memory::allocate(usize::try_from(REGION_BYTES).unwrap()).unwrap();
        *read_epoch = ReadEpoch::open(other, &key, &memory, 9, &holder.provider, port);
    }
}

fn region_of(node: NodeId) -> RegionId {
    RegionId { node, index: RegionIndex(0) }
}
fn incarnation() -> Incarnation {
    Incarnation::new(GENERATION, 1)
}
fn lend() -> LendNumber {
    LendNumber::new(GENERATION, 1)
}
fn serial(node: NodeId) -> CertificateSerial {
    CertificateSerial(node.0)
}

impl ClusterState {
    fn generation(&self) -> Generation {
        self.layout.lock().0
    }
    fn shards(&self) -> u32 {
        self.layout.lock().1
    }

    fn key_of_shard(&self, found: u32, namespace: u32, key: &[u8]) -> Result<Key, Refusal> {
        let key = convert::key(key)?;
        let expected = key.shard(NamespaceId(namespace), self.shards()).0;
        if expected == found { Ok(key) } else { Err(Refusal::WrongShard(v1::WrongShard { expected, found })) }
    }

    /// Hangs forever if the `silent` fault is set.
    async fn hang_if_silent(&self) {
        if self.faults.lock().silent {
            std::future::pending::<()>().await;
        }
    }

    fn changes(&self) -> v1::Changes {
        let certificate = |node, role, key: &SecretKey| {
            let statement = Certificate { serial: serial(node), node, role, key: key.public() };
            Bytes::from(self.root.sign_as_root(CLUSTER, statement).encode())
        };
        let mut certificates = vec![certificate(META, Role::Meta, &self.meta_key)];
        certificates.extend(self.holders.iter().map(|holder| certificate(holder.id, Role::DataNode, &holder.key)));
        let info = |holder: &Holder| v1::DataNodeInfo {
            node: holder.id.0,
            address: holder.address.to_string(),
            alive: true,
            revoked: false,
            host: format!("host-{}", holder.id.0),
            zone: format!("zone-{}", holder.id.0 / 2),
        };
        let (namespaces, revocations) = {
            let state = self.state.lock();
            (state.namespaces.clone(), state.revocations.clone())
        };
        v1::Changes {
            at: Some(FeedNumber::new(self.generation(), 1).into()),
            certificates,
            records: self.holders.iter().map(|holder| holder.read_epoch.lock().record.clone()).collect(),
            namespaces,
            revocations,
            data_nodes: self.holders.iter().map(info).collect(),
            retired: Vec::new(),
            deleted_namespaces: Vec::new(),
            metas: Vec::new(),
            keyless_records: Vec::new(),
        }
    }

    /// Validates a request ID like a real meta node. Each command advances log time.
    fn admit(&self, state: &mut State, request: Option<v1::RequestId>) -> Result<(), Refusal> {
        state.now_ms += 1;
        let found_ms = request.expect("every command has a request ID").applied_ms;
        if found_ms > state.now_ms {
            return Err(Refusal::malformed("request.applied_ms", state.now_ms, found_ms));
        }
        if found_ms + millis(OUTCOME_KEPT) > state.now_ms {
            return Ok(());
        }
        Err(Refusal::StaleRequest(v1::StaleRequest { floor_ms: state.now_ms - 1, found_ms }))
    }

    fn holder(&self, node: u64) -> Option<&Holder> {
        self.holders.iter().find(|holder| holder.id.0 == node)
    }

    fn grant(&self, request: &v1::GrantRequest) -> Result<v1::GrantReply, Refusal> {
        if let Some(refusal) = self.faults.lock().refuse_grants.pop_front() {
            return Err(refusal);
        }
        let mut state = self.state.lock();
        self.admit(&mut state, request.request)?;
        state.avoiding += usize::from(!request.avoid.is_empty());
        let namespace = state.namespaces.iter().find(|namespace| namespace.id == request.namespace).cloned();
        let namespace = namespace.ok_or_else(|| {
            Refusal::UnknownNamespace(v1::UnknownNamespace { id: request.namespace, name: String::new() })
        })?;
        let fitting = u32::try_from(SLAB_BYTES_MAX / u64::from(request.slot_size)).unwrap();
        let slots = request.slots.min(fitting);
        let base = state.next_offset;
        state.next_offset += (u64::from(slots) * u64::from(request.slot_size)).next_multiple_of(4096);
        assert!(state.next_offset <= REGION_BYTES, "the fake cluster is out of memory");
        let first = if request.slabs > 1 { request.turn as usize % self.holders.len() } else { 0 };
        let chosen: Vec<&Holder> = self.holders[first..]
            .iter()
            .chain(&self.holders[..first])
            .filter(|holder| !request.avoid.contains(&holder.id.0))
            .take(namespace.copies as usize)
            .collect();
        if chosen.len() < namespace.least as usize {
            return Err(Refusal::NoSpace(v1::NoSpace {
                resource: "nodes".to_owned(),
                terminal: true,
                ..Default::default()
            }));
        }
        let number = state.grants.len() as u64 + 1;
        let (forged, ttl) = {
            let faults = self.faults.lock();
            (faults.forge_grants, faults.ttl)
        };
        let grant = Grant {
            id: GrantId { shard: ShardId(request.shard), sequence: Ordinal { generation: self.generation(), number } },
            meta: META,
            purpose: Purpose::Write,
            writer: convert::writer_id(&request.writer)?,
            namespace: NamespaceId(request.namespace),
            class: convert::class(namespace.class)?,
            least: u8::try_from(namespace.least).unwrap(),
            slot_size: SlotSize(request.slot_size),
            slots: SlotCount(slots),
            ttl: ttl.unwrap_or_else(|| Duration::from_millis(request.ttl_ms.into())),
            holders: chosen
                .into_iter()
                .map(|holder| GrantHolder {
                    region: region_of(holder.id),
                    incarnation: incarnation(),
                    extent: ExtentIndex(0),
                    lend: lend(),
                    base: Offset(base),
                })
                .collect(),
        };
        let issued = IssuedGrant { grant: grant.clone(), recorded: BTreeMap::new(), sealed: None };
        state.grants.insert(number, issued);
        let key = if forged { SecretKey::from_seed(&[99; 32]) } else { self.meta_key.clone() };
        let signed = key.sign(CLUSTER, self.generation(), serial(META), grant).encode();
        let applied_ms = state.now_ms;
        drop(state);
        let is_behind = request.seen.is_some_and(|seen| seen.generation < self.generation().0);
        let changes = if is_behind { Some(self.changes()) } else { None };
        Ok(v1::GrantReply { grant: signed.into(), applied_ms, changes, on_demand: false, queued: None })
    }

    /// Performs the steps of the coordinator, the confirming holders and the shard.
    fn commit(&self, request: &v1::CommitRequest) -> Result<v1::CommitReply, Refusal> {
        let writer = convert::writer_id(&request.writer)?;
        let number = convert::grant_id(request.grant)?.sequence.number;
        let mut state = self.state.lock();
        state.now_ms += 1;
        let State { grants, keys, .. } = &mut *state;
        let issued = grants.get_mut(&number).expect("clients name grants that they got");
        let grant = issued.grant.clone();
        // Each holder checks the frame headers and signs the entries in batches.
        let mut signed: Vec<(NodeId, Vec<Signed>)> = Vec::new();
        for node in &request.written {
            let holder = self.holder(*node).expect("clients name holders that they wrote to");
            let mut leaves = Vec::new();
            for entry in &request.entries {
                let base = grant.holder(holder.id).unwrap().base.0;
                let offset = base + u64::from(entry.slot) * u64::from(grant.slot_size.0);
                let key = self.key_of_shard(grant.id.shard.0, grant.namespace.0, &entry.key)?;
                let at = usize::try_from(offset).unwrap();
                let head = holder.memory.copy_to_vec(at, header_bytes(entry.key.len())).unwrap();
                let header = FrameHeader::read_from(&head).expect("a committed slot holds a frame");
                let version = Version { clock: HybridClock(entry.clock), writer };
                assert_eq!((&header.key, header.version), (&key, version), "the frame matches its commit entry");
                leaves.push(
                    Attestation {
                        namespace: grant.namespace,
                        key,
                        kind: FrameKind::Value,
                        version,
                        payload_bytes: entry.payload_bytes,
                        payload_crc: entry.payload_crc,
                        grant: grant.id,
                        lend: lend(),
                        slot: SlotIndex(entry.slot),
                        region: region_of(holder.id),
                        incarnation: incarnation(),
                        placement: Placement::Resident(Offset(offset)),
                    }
                    .leaf(),
                );
            }
            let key = if self.faults.lock().forge_batches { &self.root } else { &holder.key };
            let batches = leaves.chunks(BATCH).map(|leaves| {
                let batch = AttestationBatch::of(holder.id, leaves);
                (key.sign(CLUSTER, GENERATION, serial(holder.id), batch).encode().into(), leaves.to_vec())
            });
            signed.push((holder.id, batches.collect()));
        }
        let mut outcomes = Vec::new();
        for (position, entry) in request.entries.iter().enumerate() {
            let key = convert::key(&entry.key)?;
            let version = Version { clock: HybridClock(entry.clock), writer };
            if let Some((recorded_key, recorded, outcome)) = issued.recorded.get(&entry.slot) {
                assert_eq!((recorded_key, *recorded), (&key, version), "a slot is committed with one value only");
                outcomes.push(outcome.clone());
                continue;
            }
            let name = (grant.namespace.0, key.clone());
            let outcome = match self.faults.lock().outcomes.pop_front() {
                Some(outcome) => outcome,
                None => apply_mode(entry, version, keys.get(&name)),
            };
            if outcome.code() == Code::Committed {
                let copies = signed
                    .iter()
                    .map(|(node, batches)| {
                        let (bytes, leaves) = &batches[position / BATCH];
                        let leaf = position % BATCH;
                        (*node, bytes.clone(), u32::try_from(leaf).unwrap(), merkle::path(leaves, leaf))
                    })
                    .collect();
                keys.insert(name, Stored { version, entry: entry.clone(), grant: grant.clone(), copies });
            }
            issued.recorded.insert(entry.slot, (key, version, outcome.clone()));
            outcomes.push(outcome);
        }
        Ok(v1::CommitReply { outcomes, applied_ms: state.now_ms })
    }

    fn resolve(&self, request: &v1::ResolveRequest) -> Result<v1::ResolveReply, Refusal> {
        let state = self.state.lock();
        let mut reply = {
            let faults = self.faults.lock();
            v1::ResolveReply {
                lease_ms: faults.lease_ms.unwrap_or(request.lease_ms),
                applied_ms: state.now_ms,
                revocations: faults.revocations,
                ..Default::default()
            }
        };
        let mut hashes: Vec<u8> = Vec::new();
        for key in &request.keys {
            let Some(stored) =
                state.keys.get(&(request.namespace, self.key_of_shard(request.shard, request.namespace, key)?))
            else {
                reply.items.push(v1::Resolved::default());
                continue;
            };
            let mut item = v1::Resolved {
                found: true,
                version: Some(stored.version.into()),
                kind: 0,
                payload_bytes: stored.entry.payload_bytes,
                payload_crc: stored.entry.payload_crc,
                copies: Vec::new(),
            };
            for (node, signed, leaf, path) in &stored.copies {
                if self.faults.lock().journals.cold {
                    continue;
                }
                let first = hashes.len() / 32;
                hashes.extend(path.iter().flatten());
                item.copies.push(v1::Copy {
                    batch: u32::try_from(reply.batches.len()).unwrap(),
                    leaf: *leaf,
                    slot: stored.entry.slot,
                    path: (first..first + path.len()).map(|index| u32::try_from(index).unwrap()).collect(),
                    journaled: false,
                });
                reply.batches.push(v1::ResolvedBatch {
                    signed: signed.clone(),
                    grant: Some(stored.grant.id.into()),
                    lend: Some(lend().into()),
                    region: Some(region_of(*node).into()),
                    incarnation: Some(incarnation().into()),
                    base: stored.grant.holder(*node).unwrap().base.0,
                    slot_size: stored.grant.slot_size.0,
                });
            }
            reply.items.push(item);
        }
        reply.hashes = hashes.into();
        Ok(reply)
    }

    fn pin(&self, request: &v1::PinRequest) -> Result<v1::PinReply, Refusal> {
        if let Some(refusal) = self.faults.lock().refuse_pins.pop_front() {
            return Err(refusal);
        }
        self.admit(&mut self.state.lock(), request.request)?;
        let lease_ms = request.duration_ms.min(self.faults.lock().pin_ms_max.unwrap_or(u32::MAX));
        let (shard, namespace, keys) = (request.shard, request.namespace, request.keys.clone());
        let values = self.resolve(&v1::ResolveRequest { shard, namespace, keys, lease_ms, ..Default::default() })?;
        let mut state = self.state.lock();
        let kept = values.items.iter().filter(|item| item.found).count();
        let pin = if kept > 0 {
            state.pin_last += 1;
            let number = state.pin_last;
            state.pins.insert(number, kept);
            Some(v1::Ordinal { generation: GENERATION.0, number })
        } else {
            None
        };
        Ok(v1::PinReply { pin, values: Some(values), until_ms: 0 })
    }

    fn exists(&self, request: &v1::ExistsRequest) -> Result<v1::ExistsReply, Refusal> {
        let state = self.state.lock();
        let mut present = vec![0; request.keys.len().div_ceil(8)];
        for (index, key) in request.keys.iter().enumerate() {
            let existing = state
                .keys
                .contains_key(&(request.namespace, self.key_of_shard(request.shard, request.namespace, key)?));
            present[index / 8] |= u8::from(existing) << (index % 8);
        }
        if self.faults.lock().truncate_replies {
            present.pop();
        }
        Ok(v1::ExistsReply { present: present.into(), applied_ms: state.now_ms })
    }

    fn list(&self, request: &v1::ListRequest) -> v1::ListReply {
        let state = self.state.lock();
        let of_shard = |key: &Key| key.shard(NamespaceId(request.namespace), self.shards()).0 == request.shard;
        let mut found = state.keys.iter().filter(|((namespace, key), _)| {
            let bytes = key.as_bytes();
            *namespace == request.namespace
                && of_shard(key)
                && bytes.starts_with(&request.prefix)
                && bytes > &request.after[..]
        });
        let listed = |((_, key), stored): (&(u32, Key), &Stored)| v1::Listed {
            key: key.as_bytes().to_vec().into(),
            version: Some(stored.version.into()),
            payload_bytes: stored.entry.payload_bytes,
            payload_crc: stored.entry.payload_crc,
            copies: u32::try_from(stored.copies.len()).unwrap(),
        };
        let short = self.faults.lock().truncate_replies;
        let limit = if short { 0 } else { request.limit as usize };
        let entries: Vec<v1::Listed> = found.by_ref().take(limit).map(listed).collect();
        v1::ListReply { entries, more: found.next().is_some(), applied_ms: state.now_ms }
    }

    fn delete(&self, request: &v1::DeleteRequest) -> Result<v1::DeleteReply, Refusal> {
        let mut state = self.state.lock();
        self.admit(&mut state, request.request)?;
        for item in &request.items {
            self.key_of_shard(request.shard, request.namespace, &item.key)?;
        }
        let mut outcomes = Vec::new();
        for item in &request.items {
            let name = (request.namespace, convert::key(&item.key)?);
            let expected = item.expected.clone().map(Version::try_from).transpose()?;
            let current = state.keys.get(&name).map(|stored| stored.version);
            let code = match current {
                None => delete_outcome::Code::NotFound,
                Some(current) if expected.is_some_and(|expected| expected != current) => {
                    delete_outcome::Code::CompareFailed
                }
                Some(_) => {
                    state.keys.remove(&name);
                    delete_outcome::Code::Deleted
                }
            };
            outcomes.push(v1::DeleteOutcome { code: code.into(), version: current.map(Into::into) });
        }
        Ok(v1::DeleteReply { outcomes, applied_ms: state.now_ms })
    }
}

pub(crate) fn outcome(code: Code, version: Option<Version>) -> v1::CommitOutcome {
    v1::CommitOutcome { code: code.into(), version: version.map(Into::into), ..Default::default() }
}

fn apply_mode(entry: &v1::CommitEntry, version: Version, stored: Option<&Stored>) -> v1::CommitOutcome {
    use v1::put_mode::Kind;
    let current = stored.map(|stored| stored.version);
    let mode = entry.mode.clone().unwrap_or_default();
    let expected = mode.expected.clone().map(|version| Version::try_from(version).unwrap());
    match (mode.kind(), current) {
        (_, Some(current)) if current == version => outcome(Code::Committed, None),
        (Kind::Create, Some(current)) => outcome(Code::Exists, Some(current)),
        (Kind::Compare, current) if current != expected => outcome(Code::CompareFailed, current),
        (Kind::Replace | Kind::Compare, Some(current)) if current > version => {
            outcome(Code::StaleVersion, Some(current))
        }
        _ => outcome(Code::Committed, None),
    }
}

struct MetaServer {
    index: usize,
    cluster: Arc<ClusterState>,
}

impl MetaServer {
    async fn check_leader(&self, group: u32) -> Result<(), Status> {
        self.cluster.hang_if_silent().await;
        {
            let mut faults = self.cluster.faults.lock();
            if faults.lose_commands > 0 {
                faults.lose_commands -= 1;
                return Err(Status::unavailable("injected request loss"));
            }
        }
        if group > self.cluster.shards() {
            return Err(Refusal::malformed("shard", "an existing shard", group).into());
        }
        let leader = *self.cluster.leader.lock();
        if leader == self.index {
            return Ok(());
        }
        let address = self.cluster.metas[leader].to_string();
        Err(Refusal::NotLeader(v1::NotLeader { group, leader: leader as u64 + 1, address }).into())
    }
}

impl Control for MetaServer {
    async fn describe(&self, _: Request<v1::DescribeRequest>) -> Reply<v1::DescribeReply> {
        Ok(Response::new(v1::DescribeReply {
            cluster: CLUSTER.0.to_vec().into(),
            generation: self.cluster.generation().0,
            shards: self.cluster.shards(),
            groups: Vec::new(),
            changes: Some(self.cluster.changes()),
            metas: Vec::new(),
        }))
    }

    async fn create_namespace(&self, request: Request<v1::CreateNamespaceRequest>) -> Reply<v1::CreateNamespaceReply> {
        self.check_leader(0).await?;
        let request = request.into_inner();
        let mut state = self.cluster.state.lock();
        self.cluster.admit(&mut state, request.request)?;
        if let Some(existing) = state.namespaces.iter().find(|namespace| namespace.name == request.name) {
            let refusal = v1::NamespaceExists { id: existing.id, name: existing.name.clone() };
            return Err(Refusal::NamespaceExists(refusal).into());
        }
        let least = if request.least == 0 { request.copies.min(2) } else { request.least };
        let id = u32::try_from(state.namespaces.len()).unwrap() + 1;
        let (class, copies, quota_bytes) = (request.class, request.copies, request.quota_bytes);
        let created = v1::Namespace { id, name: request.name, class, copies, least, quota_bytes, is_memory: false };
        state.namespaces.push(created.clone());
        Ok(Response::new(v1::CreateNamespaceReply { namespace: Some(created), applied_ms: state.now_ms }))
    }

    async fn seal(&self, request: Request<v1::SealRequest>) -> Reply<v1::SealReply> {
        let request = request.into_inner();
        let grant = convert::grant_id(request.grant)?;
        self.check_leader(grant.shard.0).await?;
        let mut state = self.cluster.state.lock();
        state.grants.get_mut(&grant.sequence.number).unwrap().sealed.get_or_insert(request.fill);
        Ok(Response::new(v1::SealReply { applied_ms: state.now_ms }))
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Reply<v1::DeleteReply> {
        self.check_leader(request.get_ref().shard).await?;
        Ok(Response::new(self.cluster.delete(request.get_ref())?))
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> Reply<v1::ResolveReply> {
        self.check_leader(request.get_ref().shard).await?;
        self.cluster.confirmations.lock().push(Confirmation::of(request.metadata()));
        Ok(Response::new(self.cluster.resolve(request.get_ref())?))
    }

    async fn pin(&self, request: Request<v1::PinRequest>) -> Reply<v1::PinReply> {
        self.check_leader(request.get_ref().shard).await?;
        Ok(Response::new(self.cluster.pin(request.get_ref())?))
    }

    async fn keep_pins(&self, request: Request<v1::KeepPinsRequest>) -> Reply<v1::KeepPinsReply> {
        let v1::KeepPinsRequest { shard, pin_ms, mut renew, release, .. } = request.into_inner();
        assert!(pin_ms > 0, "a shard refuses this duration");
        self.check_leader(shard).await?;
        let mut state = self.cluster.state.lock();
        for pin in release {
            state.pins.remove(&pin.number);
        }
        renew.retain(|pin| !state.pins.contains_key(&pin.number));
        Ok(Response::new(v1::KeepPinsReply { ended: renew }))
    }

    async fn exists(&self, request: Request<v1::ExistsRequest>) -> Reply<v1::ExistsReply> {
        self.check_leader(request.get_ref().shard).await?;
        Ok(Response::new(self.cluster.exists(request.get_ref())?))
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Reply<v1::ListReply> {
        self.check_leader(request.get_ref().shard).await?;
        Ok(Response::new(self.cluster.list(request.get_ref())))
    }
}

struct NodeServer {
    index: usize,
    cluster: Arc<ClusterState>,
}

impl NodeServer {
    fn holder(&self) -> &Holder {
        &self.cluster.holders[self.index]
    }
}

impl DataNode for NodeServer {
    async fn arm(&self, request: Request<v1::ArmRequest>) -> Reply<v1::ArmReply> {
        self.cluster.hang_if_silent().await;
        let holder = self.holder();
        if self.cluster.faults.lock().no_arm.contains(&holder.id.0) {
            return Err(Refusal::NotReady(v1::NotReady { why: "no lanes".to_owned(), retry_after_ms: 0 }).into());
        }
        let grant = convert::signed::<Grant>(&request.get_ref().grant)?.statement;
        if grant.class == Class::Durable {
            self.cluster.faults.lock().journals.reserve(holder.id, &grant)?;
        }
        let span = grant.span(grant.holder(holder.id).expect("the grant lists this holder"));
        let span = usize::try_from(span.start).unwrap()..usize::try_from(span.end).unwrap();
        let lane = holder.lane.lock();
        let number = grant.id.sequence.number;
        let mut armed = holder.armed.lock();
        // A repeated Arm returns the same reply until the lane is closed.
        let (address, region) = armed.entry(number).or_insert_with(|| {
            let key = Some(0xbeef_0000 + number);
            (lane.address(), lane.register(&holder.memory, span, Access::RemoteWrite, key).unwrap())
        });
        if *address != lane.address() {
            let reason = v1::arm_refused::Reason::LaneClosed.into();
            let refusal =
                v1::ArmRefused { reason, expected: "an open lane".to_owned(), found: "a closed one".to_owned() };
            return Err(Refusal::ArmRefused(refusal).into());
        }
        Ok(Response::new(v1::ArmReply {
            lane_address: Bytes::copy_from_slice(address.as_bytes()),
            write_key: region.key(),
            base: region.base(),
            provider: self.holder().provider.name().to_owned(),
            ..Default::default()
        }))
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Reply<v1::CommitReply> {
        self.cluster.hang_if_silent().await;
        let request = request.into_inner();
        let lost = {
            let mut faults = self.cluster.faults.lock();
            if faults.unknown_grant.contains(&self.holder().id.0) {
                return Err(Refusal::UnknownGrant(v1::UnknownGrant { grant: request.grant }).into());
            }
            if faults.lose_commits > 0 {
                faults.lose_commits -= 1;
                return Err(Status::unavailable("injected request loss"));
            }
            let lost = faults.lose_replies > 0;
            faults.lose_replies = faults.lose_replies.saturating_sub(1);
            lost
        };
        let sync_time = self.cluster.faults.lock().journals.sync_time.get(&self.holder().id.0).copied();
        // Give concurrent puts time to queue for the next Commit. Tests on the in-memory fabric stop the clock.
        if self.holder().provider.name() != "fake" {
            tokio::time::sleep(sync_time.unwrap_or(Duration::from_millis(2))).await;
        }
        let reply = self.cluster.commit(&request)?;
        if lost {
            return Err(Status::unavailable("injected reply loss"));
        }
        Ok(Response::new(reply))
    }

    async fn close(&self, request: Request<v1::CloseRequest>) -> Reply<v1::CloseReply> {
        self.cluster.hang_if_silent().await;
        let grant = convert::grant_id(request.into_inner().grant)?;
        self.holder().armed.lock().remove(&grant.sequence.number);
        Ok(Response::new(v1::CloseReply {}))
    }

    async fn region_record(&self, _: Request<v1::RegionRecordRequest>) -> Reply<v1::RegionRecordReply> {
        self.cluster.hang_if_silent().await;
        drop(self.cluster.record_gate.lock().await);
        let rotating = {
            let mut faults = self.cluster.faults.lock();
            faults.rotating = faults.rotating.saturating_sub(1);
            faults.rotating > 0
        };
        let record = if rotating { Bytes::new() } else { self.holder().read_epoch.lock().record.clone() };
        Ok(Response::new(v1::RegionRecordReply {
            incarnation: Some(incarnation().into()),
            record,
            keyless_record: None,
        }))
    }

    async fn report_damage(&self, request: Request<v1::ReportDamageRequest>) -> Reply<v1::ReportDamageReply> {
        self.cluster.hang_if_silent().await;
        let mut state = self.cluster.state.lock();
        state.reports.push((self.index, request.into_inner()));
        Ok(Response::new(v1::ReportDamageReply { dropped: true }))
    }
}
