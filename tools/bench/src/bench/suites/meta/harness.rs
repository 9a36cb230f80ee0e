//! The harness of the control plane benchmarks: a dedicated cluster and raw gRPC writers.
//!
//! A writer follows the client's steps (grant, arm, write, commit) without its caches and retries. It does not verify
//! signatures, so it is not suitable for real data.

use crate::bench::{
    bench_cluster::{BenchCluster, ClusterEnv},
    error::BenchError,
};
use crate::{
    cluster::FIRST_SHARD,
    raw::{Armed, GrantParams, Granted, Messages, milliseconds},
};
use bytes::Bytes;
use quarry_fabric::{
    ClientEndpoint, EndpointConfig, FabricError, LocalBuffer, Memory, OperationError, Provider, RemoteSpan,
};
use quarry_proto::{
    protocol::Announce,
    refusal::Refusal,
    v1::{self, control_client::ControlClient, data_node_client::DataNodeClient},
};
use quarry_tools_common::member::Member;
use quarry_trust::{Expect, Trust};
use quarry_wire::{
    frame,
    grant::Grant,
    ids::{NamespaceId, NodeId, ShardId},
    key::Key,
    limits::MESSAGE_BYTES_MAX,
    signed::Signed,
    version::HybridClock,
};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};
use tokio::time::Instant;
use tonic::{
    Request, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of each call and fabric write.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Memory per data node, large enough for full-size extents.
const REGION_BYTES: u64 = 1 << 30;
/// Payload bytes per slot. The size does not affect the control plane.
pub(in crate::bench) const PAYLOAD_BYTES: usize = 64;
/// The default key length.
pub(in crate::bench) const KEY_BYTES: usize = 24;
/// Length of the shard tag and writer prefix that precede a key's counter.
const KEY_PREFIX_BYTES: usize = 14;

type Link = InterceptedService<Channel, Announce>;

/// A failed raw call.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HarnessError {
    #[error("connecting to {address}: {source}")]
    Connect { address: String, source: tonic::transport::Error },
    #[error("{call}: {source}")]
    Call { call: &'static str, source: Status },
    #[error("the fabric: {0}")]
    Fabric(#[from] FabricError),
    #[error("writing a slab: {0}")]
    Write(#[from] OperationError),
    #[error("{node} is not a data node of this cluster")]
    UnknownNode { node: NodeId },
    #[error("{what}: expected {expected}, found {found}")]
    Unexpected { what: &'static str, expected: String, found: String },
}

impl HarnessError {
    pub(in crate::bench) fn unexpected(what: &'static str, expected: impl ToString, found: impl ToString) -> Self {
        Self::Unexpected { what, expected: expected.to_string(), found: found.to_string() }
    }
    pub(in crate::bench) fn call(call: &'static str) -> impl FnOnce(Status) -> Self {
        move |source| Self::Call { call, source }
    }
}

/// The settings of one writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::bench) struct WriterSpec {
    pub(in crate::bench) shard: u32,
    pub(in crate::bench) copies: u8,
    pub(in crate::bench) key_bytes: usize,
}

impl WriterSpec {
    /// Uses the first shard and the default key length.
    pub(in crate::bench) const fn with_copies(copies: u8) -> Self {
        Self { shard: FIRST_SHARD, copies, key_bytes: KEY_BYTES }
    }
}

/// A running cluster with the addresses and namespaces that raw writers need.
pub(in crate::bench) struct Harness {
    pub(in crate::bench) cluster: BenchCluster,
    shards: u32,
    nodes: BTreeMap<NodeId, String>,
    /// Namespace ids by number of copies.
    namespaces: BTreeMap<u8, u32>,
    provider: Provider,
}

impl Harness {
    /// Starts three meta nodes and two data nodes with one shard, and creates namespaces with one and two copies.
    pub(in crate::bench) async fn start(env: &ClusterEnv) -> Result<Self, BenchError> {
        Self::start_with(env, 1).await
    }

    /// Like [`Self::start`], with `shards` shards.
    pub(in crate::bench) async fn start_with(env: &ClusterEnv, shards: u32) -> Result<Self, BenchError> {
        let cluster = BenchCluster::start_with(env, 2, REGION_BYTES, Some(shards)).await?;
        let handle = cluster.handle();
        let nodes: BTreeMap<NodeId, String> =
            handle.data_nodes().into_iter().map(|member| (member.node(), handle.address(member))).collect();
        let client = cluster.client().await?;
        let mut namespaces = BTreeMap::new();
        for copies in [1, 2] {
            let namespace = cluster.namespace(&client, &format!("meta-{copies}"), copies).await?;
            namespaces.insert(copies, namespace.info().id.0);
        }
        client.close().await?;
        let provider = Provider::detect().map_err(HarnessError::from)?;
        Ok(Self { cluster, shards, nodes, namespaces, provider })
    }

    /// The address of the leader of `shard`.
    pub(in crate::bench) async fn leader(&self, shard: u32) -> Result<String, BenchError> {
        let cluster = self.cluster.handle();
        Ok(cluster.address(cluster.leader(shard, READY_TIMEOUT).await?))
    }

    /// Connects a new writer to the first shard.
    pub(in crate::bench) async fn writer(&self, copies: u8) -> Result<Writer, BenchError> {
        self.writer_at(&self.leader(FIRST_SHARD).await?, WriterSpec::with_copies(copies)).await
    }

    /// Connects a new writer to `leader` and to all data nodes.
    pub(in crate::bench) async fn writer_at(&self, leader: &str, spec: WriterSpec) -> Result<Writer, BenchError> {
        let WriterSpec { shard, copies, key_bytes } = spec;
        let trust = self.cluster.handle().trust();
        let mut control = ControlClient::with_interceptor(channel(trust, Expect::META, leader).await?, Announce)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let mut nodes = BTreeMap::new();
        for (node, address) in &self.nodes {
            let client = DataNodeClient::with_interceptor(channel(trust, Expect::DATA_NODE, address).await?, Announce)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX);
            nodes.insert(*node, client);
        }
        let description = control.describe(v1::DescribeRequest { seen: None }).await;
        let messages = Messages { writer: trust.writer(random().to_le_bytes()), shard };
        let (seen, applied_ms) = messages.position(description.map_err(HarnessError::call("Describe"))?.get_ref());
        let namespace = self.namespaces.get(&copies).copied().map(NamespaceId);
        let namespace = namespace
            .ok_or_else(|| HarnessError::unexpected("namespace", format!("one of {copies} copies"), "none"))?;
        let provider = self.provider.clone();
        let tag = tag_of(namespace, shard, self.shards);
        Ok(Writer { control, nodes, provider, messages, tag, key_bytes, namespace, seen, applied_ms, count: 0 })
    }

    /// The role and pid of every process. With several shards every meta node leads some, so all share one role.
    pub(in crate::bench) async fn processes(&self) -> Result<Vec<(&'static str, u32)>, BenchError> {
        let cluster = self.cluster.handle();
        let leader = cluster.leader(FIRST_SHARD, READY_TIMEOUT).await?;
        let role = |member: Member| match member {
            Member::Meta(_) if self.shards > 1 => "metas",
            Member::Meta(_) if member == leader => "leader",
            Member::Meta(_) => "followers",
            Member::Data(_) => "datanodes",
        };
        let members = cluster.members().into_iter();
        Ok(members.filter_map(|member| Some((role(member), cluster.pid(member)?))).collect())
    }

    pub(in crate::bench) async fn stop(self) -> Result<(), BenchError> {
        self.cluster.stop().await
    }
}

async fn channel(trust: &Trust, expect: Expect, address: &str) -> Result<Channel, HarnessError> {
    let connect_error = |source| HarnessError::Connect { address: address.to_owned(), source };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(connect_error)?;
    let endpoint = endpoint.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT);
    endpoint.connect_with_connector(trust.connector(expect)).await.map_err(connect_error)
}

/// Finds a routing tag, a key prefix in braces, whose keys all belong to `shard`.
fn tag_of(namespace: NamespaceId, shard: u32, shards: u32) -> String {
    let tags = (0..=u16::MAX).map(|number| format!("{{{number:04x}}}"));
    let belongs = |tag: &String| {
        let key = Key::new(tag).expect("the key is short");
        key.shard(namespace, shards) == ShardId(shard)
    };
    tags.into_iter().find(belongs).expect("65,536 tags cover every shard")
}

fn random() -> u64 {
    let mut bits = [0; 8];
    let mut filled = 0;
    while filled < bits.len() {
        filled += rustix::rand::getrandom(&mut bits[filled..], rustix::rand::GetRandomFlags::empty()).unwrap_or(0);
    }
    u64::from_le_bytes(bits)
}

/// A grant that was armed and written in full.
pub(in crate::bench) struct Written {
    grant: Grant,
    entries: Vec<v1::CommitEntry>,
}

/// A sequential writer with its own connections.
pub(in crate::bench) struct Writer {
    pub(in crate::bench) control: ControlClient<Link>,
    nodes: BTreeMap<NodeId, DataNodeClient<Link>>,
    provider: Provider,
    messages: Messages,
    /// The key prefix that routes to the shard.
    tag: String,
    key_bytes: usize,
    namespace: NamespaceId,
    /// The position in the directory's feed that the shard must have reached.
    seen: Option<v1::Ordinal>,
    /// The shard's last reported log time. Request IDs carry it, and the shard refuses those below its floor as stale.
    applied_ms: u64,
    /// The number of keys generated so far.
    count: u64,
}

impl Writer {
    pub(in crate::bench) fn id(&self) -> [u8; 16] {
        self.messages.writer.0
    }

    fn request_id(&self) -> v1::RequestId {
        v1::RequestId { applied_ms: self.applied_ms, random: random() }
    }

    /// If `status` refuses a request as stale, moves `applied_ms` past the shard's floor and returns true. An idle
    /// shard can refuse even the log time that it last reported.
    fn restamp(&mut self, status: &Status) -> bool {
        let Some(Refusal::StaleRequest(stale)) = Refusal::from_status(status) else { return false };
        self.applied_ms = stale.floor_ms + 1;
        true
    }

    /// Requests a grant.
    pub(in crate::bench) async fn grant(&mut self, slots: u32, ttl: Duration) -> Result<Granted, HarnessError> {
        let slot_size = frame::slot_size(self.key_bytes, PAYLOAD_BYTES as u64).expect("a small frame fits in a slot");
        let params = GrantParams { namespace: self.namespace, slot_size: slot_size.0, slots, ttl, avoid: Vec::new() };
        let reply = loop {
            let request = self.messages.grant(&params, self.request_id(), self.seen);
            match self.control.grant(with_deadline(request)).await {
                Err(status) if self.restamp(&status) => {}
                reply => break reply.map_err(HarnessError::call("Grant"))?.into_inner(),
            }
        };
        self.applied_ms = reply.applied_ms;
        let decoded = Signed::<Grant>::decode(&reply.grant);
        let grant = decoded.map_err(|why| HarnessError::unexpected("grant", "a signed grant", why))?.statement;
        Ok(Granted { grant, bytes: reply.grant })
    }

    /// Obtains a slab of `slots` slots and fills it with new keys on every holder.
    pub(in crate::bench) async fn write(&mut self, slots: u32, ttl: Duration) -> Result<Written, HarnessError> {
        let granted = self.grant(slots, ttl).await?;
        let grant = &granted.grant;
        if grant.slots.0 < slots {
            return Err(HarnessError::unexpected("slots of a slab", slots, grant.slots.0));
        }
        let (bytes, entries) = self.frames(grant);
        let memory = Memory::allocate(bytes.len())?;
        memory.copy_in(0, &bytes)?;
        for holder in &grant.holders {
            let node = holder.region.node;
            let request = self.messages.arm(&granted);
            let armed =
                self.node(node)?.arm(with_deadline(request)).await.map_err(HarnessError::call("Arm"))?.into_inner();
            let Armed { lane, key, base } = armed.try_into()?;
            let local = LocalBuffer::new(&memory, 0..bytes.len());
            let remote = RemoteSpan { address: base, key, len: bytes.len() as u64 };
            // Use a temporary endpoint so that none is open while commits are measured.
            let bind = IpAddr::V4(Ipv4Addr::LOCALHOST);
            let config = EndpointConfig { provider: self.provider.clone(), bind, port: None, spin: Duration::ZERO };
            let endpoint = ClientEndpoint::new(config);
            let written = endpoint.write(&lane, local, remote, Instant::now() + CALL_TIMEOUT).await;
            endpoint.close();
            written?;
        }
        Ok(Written { grant: granted.grant, entries })
    }

    /// Builds the frames of a whole slab and their commit entries.
    fn frames(&mut self, grant: &Grant) -> (Vec<u8>, Vec<v1::CommitEntry>) {
        let slot = grant.slot_size.0 as usize;
        let mut bytes = vec![0; slot * grant.slots.0 as usize];
        let mut entries = Vec::with_capacity(grant.slots.0 as usize);
        for (number, frame) in (0..grant.slots.0).zip(bytes.chunks_exact_mut(slot)) {
            self.count += 1;
            let width = self.key_bytes - KEY_PREFIX_BYTES;
            let name = format!("{}{}{:0width$x}", self.tag, hex::encode(&self.messages.writer.0[..4]), self.count);
            let framed = self.messages.frame(HybridClock(self.count), grant, number, &name, &[7; PAYLOAD_BYTES]);
            frame[..framed.bytes.len()].copy_from_slice(&framed.bytes);
            entries.push(framed.entry);
        }
        (bytes, entries)
    }

    /// Commits through the first holder and checks that every entry succeeded.
    pub(in crate::bench) async fn commit(&mut self, request: v1::CommitRequest) -> Result<(), HarnessError> {
        let node = NodeId(request.written.first().copied().unwrap_or_default());
        let count = request.entries.len();
        let reply =
            self.node(node)?.commit(with_deadline(request)).await.map_err(HarnessError::call("Commit"))?.into_inner();
        if reply.outcomes.len() != count {
            return Err(HarnessError::unexpected("outcomes of a commit", count, reply.outcomes.len()));
        }
        match reply.outcomes.into_iter().find(|outcome| outcome.code() != v1::commit_outcome::Code::Committed) {
            None => Ok(()),
            Some(other) => Err(HarnessError::unexpected("outcome of a commit", "committed", format!("{other:?}"))),
        }
    }

    /// Splits a written slab into commit requests of `batch` slots.
    pub(in crate::bench) fn commits(&self, written: &Written, batch: usize) -> Vec<v1::CommitRequest> {
        let holders = written.grant.holders.iter().map(|holder| holder.region.node);
        let request =
            |entries: &[v1::CommitEntry]| self.messages.commit(&written.grant, holders.clone(), entries.to_vec());
        written.entries.chunks(batch).map(request).collect()
    }

    /// Resolves `keys` and checks that all are found. A zero `lease` requests none.
    pub(in crate::bench) async fn resolve(
        &mut self,
        keys: Vec<Bytes>,
        lease: Duration,
    ) -> Result<v1::ResolveReply, HarnessError> {
        let count = keys.len();
        let request = self.messages.resolve(self.namespace, keys, lease, self.seen);
        let reply =
            self.control.resolve(with_deadline(request)).await.map_err(HarnessError::call("Resolve"))?.into_inner();
        let found = reply.items.iter().filter(|item| item.found).count();
        let leased = lease.is_zero() || reply.lease_ms > 0;
        if found == count && leased {
            return Ok(reply);
        }
        let found = format!("{found} with {} ms of lease", reply.lease_ms);
        Err(HarnessError::unexpected("keys resolved", format!("{count} under a lease of {lease:?}"), found))
    }

    /// Checks that all `keys` exist.
    pub(in crate::bench) async fn exists(&mut self, keys: Vec<Bytes>) -> Result<(), HarnessError> {
        let count = keys.len();
        let request =
            v1::ExistsRequest { shard: self.messages.shard, namespace: self.namespace.0, keys, seen: self.seen };
        let reply =
            self.control.exists(with_deadline(request)).await.map_err(HarnessError::call("Exists"))?.into_inner();
        let found: usize = reply.present.iter().map(|byte| byte.count_ones() as usize).sum();
        if found == count { Ok(()) } else { Err(HarnessError::unexpected("keys that exist", count, found)) }
    }

    /// Pins `keys` and releases the pin.
    pub(in crate::bench) async fn pin(&mut self, keys: Vec<Bytes>, duration: Duration) -> Result<(), HarnessError> {
        let owner = self.messages.writer_bytes();
        let request = v1::PinRequest {
            shard: self.messages.shard,
            request: None,
            owner: owner.clone(),
            namespace: self.namespace.0,
            keys,
            duration_ms: milliseconds(duration),
            seen: self.seen,
        };
        let reply = loop {
            let request = v1::PinRequest { request: Some(self.request_id()), ..request.clone() };
            match self.control.pin(with_deadline(request)).await {
                Err(status) if self.restamp(&status) => {}
                reply => break reply.map_err(HarnessError::call("Pin"))?.into_inner(),
            }
        };
        let pin = Some(reply.pin.ok_or_else(|| HarnessError::unexpected("a pin", "its number", "none"))?);
        let release = v1::ReleasePinRequest { shard: self.messages.shard, owner, pin };
        let reply = self.control.release_pin(with_deadline(release)).await.map_err(HarnessError::call("ReleasePin"))?;
        let reply = reply.into_inner();
        self.applied_ms = self.applied_ms.max(reply.applied_ms);
        if reply.held { Ok(()) } else { Err(HarnessError::unexpected("the pin", "held until it was released", "gone")) }
    }

    /// Deletes `keys` to free their space for the next round.
    pub(in crate::bench) async fn delete(&mut self, keys: &[Bytes]) -> Result<(), HarnessError> {
        for keys in keys.chunks(quarry_wire::limits::KEYS_PER_CALL_MAX) {
            let reply = loop {
                let request = self.messages.delete(self.namespace, keys, self.request_id());
                match self.control.delete(with_deadline(request)).await {
                    Err(status) if self.restamp(&status) => {}
                    reply => break reply.map_err(HarnessError::call("Delete"))?.into_inner(),
                }
            };
            self.applied_ms = reply.applied_ms;
        }
        Ok(())
    }

    /// Makes the cheapest call that the leader serves.
    pub(in crate::bench) async fn bare_call(&mut self) -> Result<(), HarnessError> {
        let request = v1::DescribeRequest { seen: self.seen };
        self.control.describe(with_deadline(request)).await.map_err(HarnessError::call("Describe"))?;
        Ok(())
    }

    fn node(&mut self, node: NodeId) -> Result<&mut DataNodeClient<Link>, HarnessError> {
        self.nodes.get_mut(&node).ok_or(HarnessError::UnknownNode { node })
    }
}

/// Sets a request timeout, as the real client does.
fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}
