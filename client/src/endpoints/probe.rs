//! Probes the path to a data node: a call for its region record, and then a one-sided read.
//!
//! Neither would do alone. A firewall may pass only gRPC, and an RDMA card serves reads for a frozen process. The read
//! uses an endpoint of its own, so that it neither queues behind transfers nor ends them. Its bytes are discarded.
//!
//! A client without read keys has a range served instead. For a diagnosis it also reads the node's probe target, if it
//! needs the fabric for its writes.
//!
//! `monitor.rs` probes the suspects, and `Client::probe_paths` all nodes. See `docs/internals/slow-nodes.md` for all
//! rules about slow and failed nodes.

use super::{Endpoints, ServedRegion, provider::NotReady, rails::RailKey};
use crate::session::{Session, retry::Fault};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use quarry_fabric::{ClientEndpoint, FabricAddress, FabricError, LocalBuffer, Memory, OperationError, RemoteSpan};
use quarry_proto::{
    rpc::{self, Reply as _},
    v1,
};
use quarry_wire::{ids::NodeId, region::RegionRecord};
use std::{collections::BTreeMap, future::pending, pin::pin, sync::Arc, time::Duration};
use tokio::time::Instant;

/// More than the largest Ethernet packet, so that a wrong MTU fails the probe. Every region is larger.
pub(super) const PROBE_BYTES: u16 = 16 << 10;
const NO_ANSWER: &str = "no answer in time";

/// The result of probing one data node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PathProbe {
    /// The data node.
    pub node: NodeId,
    /// Its gRPC address.
    pub address: String,
    /// How long the probe took, including new connections.
    pub outcome: Result<Duration, PathError>,
}

impl PathProbe {
    /// How many nodes [`Client::probe_paths`](crate::Client::probe_paths) probes at once.
    pub const CONCURRENT_MAX: usize = 16;
}

/// Why the probe of a data node failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the error messages document the fields")]
pub enum PathError {
    /// The node does not answer gRPC calls from this host.
    #[error("it does not answer calls: {why}")]
    NoReply { why: String },
    /// The node answers calls, but this host cannot read its memory.
    #[error("it answers calls, but a read from its fabric address {fabric} failed: {why}")]
    NoData { fabric: String, why: String },
    /// The probe says nothing about the path: this host has a fault, or the node has no region to read now.
    #[error("it could not be probed: {why}")]
    NotProbed { why: String },
}

impl From<FabricError> for PathError {
    fn from(error: FabricError) -> Self {
        Self::NotProbed { why: error.to_string() }
    }
}

/// Probes every live data node for `limit`, after loading libfabric until `loaded_by`.
pub(crate) async fn probe_all(
    session: &Session,
    endpoints: &Endpoints,
    limit: Duration,
    loaded_by: Instant,
) -> Vec<PathProbe> {
    let loaded = if session.uses_fabric() { endpoints.ready(loaded_by).await } else { Ok(()) };
    let ready = &loaded.map_err(|error| match error {
        NotReady::Fabric(error) => PathError::from(error),
        NotReady::TimedOut => PathError::NotProbed { why: format!("timed out {}", NotReady::TIMEOUT_REASON) },
    });
    let probe = |node: NodeId| async move {
        let address = session.control.view().read().node(node).unwrap_or_default().to_owned();
        // A slow lookup is no fault of the path. The probe reports one that fails.
        drop(session.control.trust().names().resolve(&address).await);
        let began = Instant::now();
        let outcome = match ready {
            Ok(()) => {
                let prober = Prober::new(session, endpoints);
                let attempt = || prober.probe(node, Instant::now() + limit, limit / 4, pending());
                let outcome = match attempt().await {
                    // The second attempt has another rail, or the new read key.
                    Err(PathError::NotProbed { .. }) => attempt().await,
                    outcome => outcome,
                };
                if outcome.is_ok() && session.is_served() && session.uses_fabric() {
                    prober.read_probe_target(node, Instant::now() + limit).await
                } else {
                    outcome
                }
            }
            Err(error) => Err(error.clone()),
        };
        PathProbe { node, address, outcome: outcome.map(|()| began.elapsed()) }
    };
    let nodes = session.control.view().read().live_nodes();
    stream::iter(nodes).map(probe).buffered(PathProbe::CONCURRENT_MAX).collect().await
}

/// Runs probes, at most one per node at a time.
pub(crate) struct Prober<'a> {
    session: &'a Session,
    pub(super) endpoints: &'a Endpoints,
    /// The endpoint and the buffer of each node whose last probe passed.
    idle: Mutex<BTreeMap<NodeId, Connection>>,
}

struct Connection {
    rail: u32,
    endpoint: ClientEndpoint,
    buffer: Arc<Memory>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.endpoint.close();
    }
}

impl<'a> Prober<'a> {
    pub(crate) fn new(session: &'a Session, endpoints: &'a Endpoints) -> Self {
        Self { session, endpoints, idle: Mutex::default() }
    }

    /// Probes `node` until `deadline`, or until `timed_out` completes.
    ///
    /// A rotated read key also fails a read, so the record is then fetched again, for at most `recheck`.
    pub(crate) async fn probe(
        &self,
        node: NodeId,
        deadline: Instant,
        recheck: Duration,
        timed_out: impl Future<Output = ()>,
    ) -> Result<(), PathError> {
        let mut timed_out = pin!(timed_out);
        let record = tokio::select! {
            biased;
            record = self.record(node, deadline) => record?,
            () = &mut timed_out => return Err(PathError::NoReply { why: NO_ANSWER.to_owned() }),
        };
        if self.session.is_served() {
            return self.read_served(&record, deadline, timed_out).await;
        }
        let rails = &self.endpoints.rails;
        if rails.is_unprepared(&record, true) {
            rails.prepare(&record, true, deadline).await;
        }
        let key = rails.for_read(&record, 0).pop().unwrap_or_else(|| RailKey::of_record(&record));
        let address = FabricAddress::from_bytes(&key.address)?;
        let why = tokio::select! {
            biased;
            read = self.read(node, &key, deadline) => match read {
                Ok(()) => return Ok(()),
                Err(OperationError::Invalid(error)) => return Err(error.into()),
                Err(error) => error.to_string(),
            },
            () = &mut timed_out => NO_ANSWER.to_owned(),
        };
        // The read has failed. That counts against the path only if neither its rail nor a new read key explains it.
        if rails.judge(node, key.rail).await {
            return Err(PathError::NotProbed {
                why: format!("its rail at {address} has failed, and the others take over"),
            });
        }
        match self.record(node, Instant::now() + recheck).await {
            Ok(newer) if newer != record => Err(PathError::NotProbed { why: "its read key has changed".to_owned() }),
            Err(error @ PathError::NotProbed { .. }) => Err(error),
            Ok(_) | Err(_) => Err(PathError::NoData { fabric: address.to_string(), why }),
        }
    }

    /// Has the first bytes of the region served, because only a large reply shows a wrong MTU. A client that knows no
    /// namespace can read nothing, and passes.
    async fn read_served(
        &self,
        &RegionRecord { region, incarnation, .. }: &RegionRecord,
        deadline: Instant,
        timed_out: impl Future<Output = ()>,
    ) -> Result<(), PathError> {
        let control = &self.session.control;
        let began = Instant::now();
        let Some(namespace) = control.view().read().namespaces().next().map(|it| it.id) else { return Ok(()) };
        let request = ServedRegion { namespace, region, incarnation }.request(&(0..PROBE_BYTES.into()));
        let request = rpc::read_frames(&request).into_encoded();
        let why = tokio::select! {
            biased;
            reply = control.send_to_node(region.node, &request, deadline, false) => match reply {
                Ok(_) | Err(Fault::Refused(_)) => return Ok(()),
                Err(fault) => fault.to_string(),
            },
            () = timed_out => NO_ANSWER.to_owned(),
        };
        if control.paths.has_completed_since(region.node, began) {
            return Err(PathError::NotProbed { why: "its link is congested".to_owned() });
        }
        Err(PathError::NoReply { why: format!("small replies arrive, but a large one does not: {why}") })
    }

    /// Tests the fabric without a read key.
    async fn read_probe_target(&self, node: NodeId, deadline: Instant) -> Result<(), PathError> {
        let record = self.record(node, deadline).await?;
        let key = self.endpoints.rails.probe_target(&record, deadline).await;
        let key = key.ok_or_else(|| PathError::NotProbed { why: "it has opened no probe target".to_owned() })?;
        let fabric = FabricAddress::from_bytes(&key.address)?.to_string();
        self.read(node, &key, deadline).await.map_err(|error| match error {
            OperationError::Invalid(error) => error.into(),
            error => PathError::NoData { fabric, why: error.to_string() },
        })
    }

    /// The current record of the node's first region.
    async fn record(&self, node: NodeId, deadline: Instant) -> Result<RegionRecord, PathError> {
        let control = &self.session.control;
        let not_probed = |why: String| PathError::NotProbed { why };
        let request = rpc::region_record(&v1::RegionRecordRequest { region: 0 }).into_encoded();
        let call = || control.send_to_node(node, &request, deadline, false);
        let mut reply = call().await;
        if matches!(reply, Err(Fault::Transport(_))) {
            // One broken connection proves nothing.
            reply = call().await;
        }
        match reply.and_then(|body| v1::RegionRecordReply::from_bytes(body).map_err(|status| Fault::of(&status))) {
            Ok(reply) => {
                if !control.view().write().add_record(&reply).map_err(|it| not_probed(it.to_string()))? {
                    return Err(not_probed("it has no current read key".to_owned()));
                }
            }
            // A refusal is a reply. An administrator gets one, and has the record from the directory.
            Err(Fault::Refused(_)) => {}
            Err(Fault::Untrusted(why)) => return Err(not_probed(why)),
            Err(fault @ (Fault::Transport(_) | Fault::TimedOut)) => {
                return Err(PathError::NoReply { why: fault.to_string() });
            }
        }
        let record = control.view().read().first_record(node).cloned();
        record.ok_or_else(|| not_probed("its region record is not known".to_owned()))
    }

    /// Reads the first bytes of the region. The connection is kept only after a success.
    async fn read(&self, node: NodeId, key: &RailKey, deadline: Instant) -> Result<(), OperationError> {
        let address = &FabricAddress::from_bytes(&key.address)?;
        if !self.endpoints.is_ready() {
            return Err(FabricError::Closed { what: "fabric" }.into());
        }
        let remote = RemoteSpan { address: key.base, key: key.key, len: PROBE_BYTES.into() };
        let mut kept = self.idle.lock().remove(&node).filter(|connection| connection.rail == key.rail);
        loop {
            let is_new = kept.is_none();
            let connection = match kept.take() {
                Some(connection) => connection,
                None => Connection {
                    endpoint: self.endpoints.separate_endpoint(node, key, address)?,
                    rail: key.rail,
                    buffer: Memory::allocate(PROBE_BYTES.into())?,
                },
            };
            let local = LocalBuffer::new(&connection.buffer, 0..PROBE_BYTES.into());
            match connection.endpoint.read(address, local, remote, deadline).await {
                Ok(()) => {
                    self.idle.lock().insert(node, connection);
                    return Ok(());
                }
                // A rotation or a restart may have ended the kept connection.
                Err(OperationError::Failed { .. }) if !is_new => {}
                Err(error) => return Err(error),
            }
        }
    }
}
