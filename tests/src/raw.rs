//! A low-level client that exposes each protocol step (grant, arm, `fi_write`, commit, resolve, `fi_read`), so that
//! tests can skip, repeat or forge it.

pub use crate::raw_messages::{Armed, Framed, GrantParams, Granted};
use crate::{
    calls::{self, CallFailure, CallResult, at_leader, id_bytes},
    cluster::SHARD,
    raw_messages::Messages,
    seed,
    wait::soon,
};
use bytes::Bytes;
use quarry_fabric::{
    ClientEndpoint, EndpointConfig, FabricAddress, LocalBuffer, Memory, OperationError, Provider, RemoteSpan,
};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    frame,
    grant::Grant,
    ids::{GrantId, Incarnation, NamespaceId, NodeId, RegionId, SlotIndex, WriterId},
    limits::GRANT_TTL_MAX,
    region::RegionRecord,
    signed::Signed,
    version::HybridClock,
};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Timeout of a fabric operation that is expected to succeed.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// A client that performs one protocol step per call.
pub struct RawWriter {
    /// The writer id sent in requests.
    pub id: WriterId,
    metas: Vec<String>,
    nodes: BTreeMap<NodeId, String>,
    writes: ClientEndpoint,
    reads: ClientEndpoint,
    clock: HybridClock,
}

/// Creates a fabric endpoint on loopback.
///
/// # Panics
/// If this host has no provider.
#[must_use]
pub fn endpoint() -> ClientEndpoint {
    let provider = Provider::detect().expect("this host has a libfabric provider");
    ClientEndpoint::new(EndpointConfig {
        provider,
        bind: IpAddr::V4(Ipv4Addr::LOCALHOST),
        port: None,
        spin: Duration::ZERO,
    })
}

/// The wall clock, for versions.
#[expect(clippy::disallowed_methods, reason = "the only wall clock read in the harness")]
fn wall_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    u64::try_from(since.expect("it is after 1970").as_millis()).expect("milliseconds since 1970 fit in 64 bits")
}

impl RawWriter {
    /// Connects with a new writer id.
    ///
    /// # Panics
    /// If no meta node responds.
    pub async fn connect(cluster_file: &Path) -> Self {
        let file = quarry_client::Cluster::from_file(cluster_file).expect("the cluster file is valid");
        let trust = file.trust().expect("the credentials are readable");
        calls::register_trust(file.metas.clone(), &trust);
        let id = trust.writer(seed::random().to_le_bytes());
        let (writes, reads) = (endpoint(), endpoint());
        let mut raw =
            Self { id, metas: file.metas, nodes: BTreeMap::new(), writes, reads, clock: HybridClock::default() };
        let known = raw.describe().await.changes.unwrap_or_default().data_nodes;
        calls::register_trust(known.iter().map(|it| it.address.clone()), &trust);
        raw.nodes = known.into_iter().map(|it| (NodeId(it.node), it.address)).collect();
        raw
    }

    const fn messages(&self) -> Messages {
        Messages { writer: self.id, shard: SHARD }
    }

    /// Transfers through endpoints of `config` instead of TCP on loopback.
    #[must_use]
    pub fn with_endpoints(self, config: &EndpointConfig) -> Self {
        Self { writes: ClientEndpoint::new(config.clone()), reads: ClientEndpoint::new(config.clone()), ..self }
    }

    /// Returns the newest cluster description of the meta nodes that respond. A single one may lag.
    ///
    /// # Panics
    /// If no meta node responds.
    pub async fn describe(&self) -> v1::DescribeReply {
        let mut replies = Vec::new();
        for meta in &self.metas {
            replies.extend(calls::describe(meta).await.ok());
        }
        let position = |reply: &v1::DescribeReply| reply.changes.as_ref()?.at.map(|at| (at.generation, at.number));
        replies.into_iter().max_by_key(position).expect("a meta node answers")
    }

    /// host:port of a data node.
    ///
    /// # Panics
    /// If it was not known when this writer connected.
    #[must_use]
    pub fn address(&self, node: NodeId) -> &str {
        &self.nodes[&node]
    }

    /// host:port of the meta nodes.
    #[must_use]
    pub fn metas(&self) -> &[String] {
        &self.metas
    }

    /// Stops calling a paused meta node, because every call to it would time out.
    pub fn exclude_meta(&mut self, meta: &str) {
        self.metas.retain(|known| known != meta);
    }

    /// Waits until `region` has a record and returns the newest one.
    pub async fn record(&self, region: RegionId) -> RegionRecord {
        soon("the region is recorded", async || {
            let changes = self.describe().await.changes?;
            let records = changes
                .records
                .iter()
                .map(|bytes| Signed::<RegionRecord>::decode(bytes).expect("the region record decodes").statement);
            records.filter(|record| record.region == region).max_by_key(|it| (it.incarnation, it.epoch))
        })
        .await
    }

    /// Returns a new request id for the shard.
    pub async fn request(&self) -> v1::RequestId {
        self.request_and_seen().await.0
    }

    /// Returns a new request id and the directory feed position that the shard must have reached.
    pub async fn request_and_seen(&self) -> (v1::RequestId, Option<v1::Ordinal>) {
        let (seen, applied_ms) = self.messages().position(&self.describe().await);
        (v1::RequestId { applied_ms, random: seed::random() }, seen)
    }

    /// Requests a grant.
    ///
    /// # Errors
    /// If the shard's leader refuses the request.
    pub async fn grant(&self, params: &GrantParams) -> CallResult<Granted> {
        let (request, seen) = self.request_and_seen().await;
        let request = self.messages().grant(params, request, seen);
        let reply = calls::grant_at_leader(&self.metas, &request).await?;
        let grant = Signed::<Grant>::decode(&reply.grant).expect("the grant decodes").statement;
        Ok(Granted { grant, bytes: reply.grant })
    }

    /// Requests a grant in the shard's queue, and returns whether it has to wait. An issued grant stays unused.
    ///
    /// # Errors
    /// If the shard's leader refuses the request.
    pub async fn must_wait(&self, params: &GrantParams) -> CallResult<bool> {
        let (request, seen) = self.request_and_seen().await;
        let request = v1::GrantRequest { needed_slots: params.slots, ..self.messages().grant(params, request, seen) };
        Ok(calls::grant_in_queue(&self.metas, request).await?.queued.is_some())
    }

    /// Requests one slot of `largest` bytes, falling back to smaller sizes. A single slot is granted wherever it fits.
    /// Multi-slot slabs shrink as memory fills, so exhausting memory with them would take thousands of grants.
    ///
    /// # Errors
    /// The leader's refusal, which is `NoSpace` if even the smallest size does not fit.
    pub async fn take(&self, namespace: NamespaceId, largest: u32, ttl: Duration) -> CallResult<Granted> {
        let params = |slot_size| GrantParams { namespace, slot_size, slots: 1, ttl, avoid: Vec::new() };
        for slot_size in [largest, 1 << 20, 64 << 10] {
            match self.grant(&params(slot_size)).await {
                Err(CallFailure::Refused(Refusal::NoSpace(_))) => {}
                result => return result,
            }
        }
        self.grant(&params(4096)).await
    }

    /// Returns a grant of which `is_wanted` holds. The planner reuses the space of recently ended grants last, so this
    /// takes all other space first, and returns it afterwards. The cluster must not evict, or each refusal waits for that.
    ///
    /// # Panics
    /// If no such grant comes in time.
    pub async fn take_until(&self, namespace: NamespaceId, is_wanted: impl Fn(&Grant) -> bool) -> Granted {
        let mut others = Vec::new();
        let wanted = soon("the space is granted again", async || {
            loop {
                match self.take(namespace, 4 << 20, GRANT_TTL_MAX).await {
                    Ok(granted) if is_wanted(&granted.grant) => return Some(granted),
                    Ok(other) => others.push(other),
                    Err(CallFailure::Refused(Refusal::NoSpace(_))) => return None,
                    Err(failure) => panic!("{failure:?}"),
                }
            }
        })
        .await;
        for other in &others {
            self.seal(other, 0).await.expect("an open grant can be sealed");
        }
        wanted
    }

    /// Arms a grant at a holder.
    ///
    /// # Errors
    /// If the holder refuses the request.
    pub async fn arm(&self, node: NodeId, granted: &Granted) -> CallResult<Armed> {
        self.arm_on(node, granted, Vec::new()).await
    }

    /// Like [`Self::arm`], on one of `rails`.
    ///
    /// # Errors
    /// If the holder refuses the request.
    pub async fn arm_on(&self, node: NodeId, granted: &Granted, rails: Vec<u32>) -> CallResult<Armed> {
        let request = v1::ArmRequest { rails, ..self.messages().arm(granted) };
        let reply = calls::reply(calls::data_node(self.address(node)).await?.arm(request)).await?;
        Ok(reply.try_into().expect("a lane has an address"))
    }

    /// Arms a grant at all its holders.
    ///
    /// # Panics
    /// If a holder refuses.
    pub async fn arm_all(&self, granted: &Granted) -> BTreeMap<NodeId, Armed> {
        let mut armed = BTreeMap::new();
        for holder in &granted.grant.holders {
            let node = holder.region.node;
            armed.insert(node, self.arm(node, granted).await.expect("a new grant can be armed"));
        }
        armed
    }

    /// Writes `bytes` at `offset` from slot 0.
    ///
    /// # Errors
    /// If the fabric operation fails.
    pub async fn write(&self, armed: &Armed, offset: u64, bytes: &[u8]) -> Result<(), OperationError> {
        self.write_to(&armed.lane, armed.key, armed.base + offset, bytes, OPERATION_TIMEOUT).await
    }

    /// Writes `bytes` to any address under any key.
    ///
    /// # Errors
    /// If the fabric operation fails.
    pub async fn write_to(
        &self,
        peer: &FabricAddress,
        key: u64,
        address: u64,
        bytes: &[u8],
        within: Duration,
    ) -> Result<(), OperationError> {
        let local = local(bytes)?;
        let remote = RemoteSpan { address, key, len: bytes.len() as u64 };
        self.writes.write(peer, local, remote, Instant::now() + within).await
    }

    /// Reads from any address under any key.
    ///
    /// # Errors
    /// If the fabric operation fails.
    pub async fn read_from(
        &self,
        peer: &FabricAddress,
        key: u64,
        address: u64,
        length: usize,
    ) -> Result<Vec<u8>, OperationError> {
        let memory = Memory::allocate(length)?;
        let remote = RemoteSpan { address, key, len: length as u64 };
        self.reads.read(peer, LocalBuffer::new(&memory, 0..length), remote, Instant::now() + OPERATION_TIMEOUT).await?;
        Ok(memory.copy_to_vec(0, length)?)
    }

    /// Reads a span of a region by its record.
    ///
    /// # Errors
    /// If the fabric operation fails.
    pub async fn read(&self, record: &RegionRecord, offset: u64, length: usize) -> Result<Vec<u8>, OperationError> {
        self.read_from(&reader(record), record.read_key, record.base + offset, length).await
    }

    /// Builds the frame of a value for `slot`, with a new version.
    ///
    /// # Panics
    /// If the key is invalid.
    pub fn frame(&mut self, granted: &Granted, slot: u32, key: &str, payload: &[u8]) -> Framed {
        self.clock = self.clock.next(wall_ms());
        self.frame_at(self.clock, granted, slot, key, payload)
    }

    /// Like [`RawWriter::frame`], with the version taken from `clock`.
    ///
    /// # Panics
    /// If the key is invalid.
    #[must_use]
    pub fn frame_at(&self, clock: HybridClock, granted: &Granted, slot: u32, key: &str, payload: &[u8]) -> Framed {
        self.messages().frame(clock, &granted.grant, slot, key, payload)
    }

    /// Writes a frame to all holders.
    ///
    /// # Panics
    /// If one of the writes fails.
    pub async fn write_frame(&self, granted: &Granted, armed: &BTreeMap<NodeId, Armed>, frame: &Framed) {
        let offset = u64::from(frame.entry.slot) * u64::from(granted.grant.slot_size.0);
        for armed in armed.values() {
            self.write(armed, offset, &frame.bytes).await.expect("an armed slab can be written");
        }
    }

    /// Commits through one holder.
    ///
    /// # Errors
    /// If the holder or the shard's leader refuses the whole request.
    pub async fn commit(
        &self,
        via: NodeId,
        granted: &Granted,
        written: impl IntoIterator<Item = NodeId>,
        entries: Vec<v1::CommitEntry>,
    ) -> CallResult<Vec<v1::CommitOutcome>> {
        let request = self.messages().commit(&granted.grant, written, entries);
        let reply = calls::reply(calls::data_node(self.address(via)).await?.commit(request)).await?;
        Ok(reply.outcomes)
    }

    /// Reports a damaged copy to its holder.
    ///
    /// # Errors
    /// If the holder refuses the request.
    pub async fn report_damage(
        &self,
        node: NodeId,
        request: v1::ReportDamageRequest,
    ) -> CallResult<v1::ReportDamageReply> {
        calls::reply(calls::data_node(self.address(node)).await?.report_damage(request)).await
    }

    /// Closes the grant's claim at a holder.
    ///
    /// # Errors
    /// If the holder refuses the request.
    pub async fn close(&self, node: NodeId, granted: &Granted) -> CallResult<v1::CloseReply> {
        let request =
            v1::CloseRequest { grant: Some(granted.grant.id.into()), writer: id_bytes(self.id.0), drained: false };
        calls::reply(calls::data_node(self.address(node)).await?.close(request)).await
    }

    /// Seals the grant from slot `fill` on.
    ///
    /// # Errors
    /// If the shard's leader refuses the request.
    pub async fn seal(&self, granted: &Granted, fill: u32) -> CallResult<v1::SealReply> {
        self.seal_id(granted.grant.id, fill).await
    }

    /// Seals a grant by its id.
    ///
    /// # Errors
    /// If the shard's leader refuses the request.
    pub async fn seal_id(&self, grant: GrantId, fill: u32) -> CallResult<v1::SealReply> {
        let request =
            v1::SealRequest { grant: Some(grant.into()), fill, writer: id_bytes(self.id.0), abandoned: Vec::new() };
        at_leader(&self.metas, |mut control| {
            let request = request.clone();
            async move { calls::reply(control.seal(request)).await }
        })
        .await
    }

    /// Deletes keys unconditionally.
    ///
    /// # Errors
    /// If the shard's leader refuses the request.
    pub async fn delete(&self, namespace: NamespaceId, keys: &[&str]) -> CallResult<v1::DeleteReply> {
        let request = self.messages().delete(namespace, &key_bytes(keys), self.request().await);
        at_leader(&self.metas, |mut control| {
            let request = request.clone();
            async move { calls::reply(control.delete(request)).await }
        })
        .await
    }

    /// Resolves the locations of keys.
    ///
    /// # Errors
    /// If the shard's leader refuses the request.
    pub async fn resolve(&self, namespace: NamespaceId, keys: &[&str]) -> CallResult<v1::ResolveReply> {
        let (_, seen) = self.request_and_seen().await;
        let request = self.messages().resolve(namespace, key_bytes(keys), Duration::from_secs(1), seen);
        at_leader(&self.metas, |mut control| {
            let request = request.clone();
            async move { calls::reply(control.resolve(request)).await }
        })
        .await
    }

    /// Returns the location of each copy of `key`.
    ///
    /// # Panics
    /// If the shard's leader refuses.
    pub async fn copies(&self, namespace: NamespaceId, key: &str) -> Vec<CopyLocation> {
        let reply = self.resolve(namespace, &[key]).await.expect("a resolve of a known namespace is answered");
        let item = reply.items.first().expect("one answer per key");
        let placed = item.copies.iter().map(|copy| {
            let batch = &reply.batches[copy.batch as usize];
            let region: RegionId = batch.region.expect("a batch names its region").into();
            let offset = batch.base + u64::from(copy.slot) * u64::from(batch.slot_size);
            let frame_bytes = frame::header_bytes(key.len()) as u64 + item.payload_bytes;
            CopyLocation {
                region,
                offset,
                frame_bytes: usize::try_from(frame_bytes).expect("a frame fits in memory"),
                slot: SlotIndex(copy.slot),
                incarnation: batch.incarnation.expect("a batch names its incarnation").into(),
                grant: convert::grant_id(batch.grant).expect("a batch names its grant"),
            }
        });
        placed.collect()
    }
}

/// The location of one copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyLocation {
    /// The region that holds the copy.
    pub region: RegionId,
    /// The incarnation of the region.
    pub incarnation: Incarnation,
    /// Offset of the frame in the region.
    pub offset: u64,
    /// Length of header and payload.
    pub frame_bytes: usize,
    /// The slot within the slab.
    pub slot: SlotIndex,
    /// The grant that the copy was written under.
    pub grant: GrantId,
}

/// The endpoint that serves reads of a region.
///
/// # Panics
/// If the record's address is invalid.
#[must_use]
pub fn reader(record: &RegionRecord) -> FabricAddress {
    FabricAddress::from_bytes(record.address.as_bytes()).expect("a record names an address")
}

fn key_bytes(keys: &[&str]) -> Vec<Bytes> {
    keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect()
}

fn local(bytes: &[u8]) -> Result<LocalBuffer, OperationError> {
    let memory: Arc<Memory> = Memory::allocate(bytes.len())?;
    memory.copy_in(0, bytes)?;
    Ok(LocalBuffer::new(&memory, 0..bytes.len()))
}
