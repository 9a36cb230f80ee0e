//! Sends a transfer through shared memory if its data node is on this host, and offers this client the local path.
//!
//! The path uses the addresses and keys of the reads and writes in `source.rs` and `transfer.rs`. A transfer that fails
//! on it is repeated on the fabric, so that failures are judged in one place. Only a write's timeout ends it here.

use super::{
    Direction, EndpointId, Endpoints,
    outbox::{LocalWrite, Outbox},
    rails::host::routed_address,
};
use crate::{
    config::{local_path::LocalPath, locality::Distance},
    session::{Session, paths::Traffic},
};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_fabric::{
    FabricAddress, Invitation, LocalBuffer, LocalPathClient, MappedSpan, OperationError, Pieces, RemoteSpan, Wait,
};
use quarry_proto::{rpc, v1};
use quarry_wire::{ids::NodeId, region::RegionRecord};
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::{
    sync::SetOnce,
    time::{Instant, timeout_at},
};

/// Transfers wait this long for a path that is being opened, and then use the fabric meanwhile.
const OPENING_WAIT: Duration = Duration::from_millis(10);
/// How long after an attempt the next may begin: if the path has closed since, and if it never opened.
const REOPEN_AFTER: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The local path to one data node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LocalPathProbe {
    /// The data node, which is on this host.
    pub node: NodeId,
    /// Why this client uses the fabric instead, if it does.
    pub outcome: Result<(), String>,
}

/// A client's local paths.
#[derive(Debug)]
pub(crate) struct LocalPaths {
    setting: LocalPath,
    /// The latest attempt for each node, and whether a transfer has asked for it since the last upkeep.
    attempts: Mutex<HashMap<NodeId, (Arc<Attempt>, bool)>>,
}

/// An attempt to open a path.
#[derive(Debug)]
struct Attempt {
    began: Instant,
    /// `None` if the node is on another host.
    outcome: Option<SetOnce<Result<OpenPath, String>>>,
}

#[derive(Debug)]
struct OpenPath {
    client: LocalPathClient,
    outbox: Outbox,
}

/// A path that is open, or may soon be.
#[derive(Debug)]
pub(super) struct Candidate(Arc<Attempt>);

impl Candidate {
    async fn opened(&self) -> Option<&OpenPath> {
        let Attempt { began, outcome } = &*self.0;
        timeout_at(*began + OPENING_WAIT, outcome.as_ref()?.wait()).await.ok()?.as_ref().ok()
    }
}

impl Attempt {
    fn has_failed(&self) -> bool {
        let is_unusable = |opened: &Result<OpenPath, _>| opened.as_ref().map_or(true, |path| path.client.is_closed());
        self.outcome.as_ref().is_none_or(|outcome| outcome.get().is_some_and(is_unusable))
    }

    fn is_next_due(&self) -> bool {
        let has_opened = self.outcome.as_ref().and_then(SetOnce::get).is_some_and(Result::is_ok);
        self.has_failed() && self.began.elapsed() >= if has_opened { REOPEN_AFTER } else { RETRY_AFTER }
    }
}

impl LocalPaths {
    pub(crate) fn new(setting: LocalPath) -> Self {
        Self { setting, attempts: Mutex::default() }
    }

    /// Closes the paths that no transfer has asked for since the previous call. Transfers in flight go on.
    pub(super) fn close_unused(&self) {
        self.attempts.lock().retain(|_, (_, is_used)| std::mem::take(is_used));
    }

    pub(super) fn close(&self) {
        self.attempts.lock().clear();
    }
}

impl Endpoints {
    /// The local path for a transfer of `bytes` with the endpoint of `node` at `address`, unless it must use the fabric.
    pub(super) fn local_path(&self, node: NodeId, address: &FabricAddress, bytes: u64) -> Option<Candidate> {
        if !self.local.setting.carries(bytes) || self.session.is_closing() {
            return None;
        }
        let attempt = self.attempt(node, address);
        if attempt.has_failed() { None } else { Some(Candidate(attempt)) }
    }

    /// Like [`Self::local_path`], for the node of `record`.
    pub(super) fn local_path_to(&self, record: &RegionRecord, bytes: u64) -> Option<Candidate> {
        self.local_path(record.region.node, &FabricAddress::from_bytes(record.address.as_bytes()).ok()?, bytes)
    }

    /// The bytes `remote` of the endpoint of `node` at `address`. Returns `None` if they must be read on the fabric.
    pub(super) async fn map_locally(
        &self,
        candidate: &Candidate,
        node: NodeId,
        address: &FabricAddress,
        remote: RemoteSpan,
    ) -> Option<MappedSpan> {
        if self.paths().skips(node, Traffic::Transfer(Direction::Read)) {
            return None;
        }
        candidate.opened().await?.client.map(address, remote).await
    }

    /// Reads `remote` into `local`. Returns false if the read must use the fabric after all.
    pub(super) async fn read_locally(
        &self,
        candidate: &Candidate,
        (id, address): (EndpointId, &FabricAddress),
        local: Pieces<LocalBuffer>,
        remote: RemoteSpan,
    ) -> bool {
        let Some(span) = self.map_locally(candidate, id.node, address, remote).await else { return false };
        let is_read = self.copiers.run(move || span.fill(&local).is_ok() && span.is_valid()).await;
        if is_read {
            self.record_local(id, remote.len);
        }
        is_read
    }

    /// Writes `head` and then `payload` to `remote`. Returns `None` if the write must use the fabric after all.
    pub(super) async fn write_locally(
        &self,
        candidate: &Candidate,
        (id, peer): (EndpointId, &FabricAddress),
        (head, payload): (Option<&Pieces<LocalBuffer>>, Option<&Bytes>),
        remote: RemoteSpan,
        wait: Wait,
    ) -> Option<Result<(), OperationError>> {
        let (node, traffic) = (id.node, Traffic::Transfer(Direction::Write));
        if self.paths().skips(node, traffic) {
            return Some(Err(OperationError::NotStarted));
        }
        let OpenPath { client, outbox } = candidate.opened().await?;
        let pool = payload.and_then(|payload| {
            self.readers.lock().iter().find(|pool| pool.is_shared() && pool.contains(payload)).cloned()
        });
        let write = outbox.write(client, &self.copiers, LocalWrite { peer, remote, head, payload, pool });
        let flow = self.flow(node, id.rail, Direction::Write);
        let outcome = tokio::select! {
            biased;
            outcome = wait.run(&flow.activity, write) => outcome,
            () = self.paths().until_skipped(node, traffic), if self.paths().limits().is_some() => None,
        };
        match outcome {
            Some(Ok(())) => {
                self.record_local(id, remote.len);
                Some(Ok(()))
            }
            Some(Err(error)) => {
                tracing::debug!(%node, %error, "a write left the local path");
                None
            }
            // The node may still be copying. A repetition would let the write count as finished.
            None => Some(Err(OperationError::Deadline)),
        }
    }

    pub(super) fn record_local(&self, EndpointId { node, direction, rail, .. }: EndpointId, bytes: u64) {
        self.flow(node, rail, direction).activity.record();
        self.counters.local_bytes.add(bytes);
    }

    /// Opens the path to each live data node on this host.
    pub(crate) async fn probe_local_paths(&self) -> Vec<LocalPathProbe> {
        let nodes = self.session.control.view().read().live_nodes();
        let probe = async |node| {
            let record = self.session.control.view().read().first_record(node).cloned()?;
            let attempt = self.attempt(node, &FabricAddress::from_bytes(record.address.as_bytes()).ok()?);
            let outcome = attempt.outcome.as_ref()?.wait().await.as_ref().map(drop).map_err(Clone::clone);
            Some(LocalPathProbe { node, outcome })
        };
        join_all(nodes.into_iter().map(probe)).await.into_iter().flatten().collect()
    }

    /// The latest attempt for `node`. Begins another if one is due.
    fn attempt(&self, node: NodeId, address: &FabricAddress) -> Arc<Attempt> {
        let mut attempts = self.local.attempts.lock();
        if let Some((attempt, is_used)) = attempts.get_mut(&node)
            && !attempt.is_next_due()
        {
            *is_used = true;
            return Arc::clone(attempt);
        }
        let outcome = is_on_this_host(&self.session, node, address).then_some(SetOnce::new());
        let attempt = Arc::new(Attempt { began: Instant::now(), outcome });
        attempts.insert(node, (Arc::clone(&attempt), true));
        if attempt.outcome.is_some() {
            let (session, setting, attempt) = (Arc::clone(&self.session), self.local.setting, Arc::clone(&attempt));
            self.session.tasks.spawn(async move {
                let opened = tokio::select! {
                    () = session.closing() => Err("the client is closed".to_owned()),
                    opened = open(&session, node, setting) => opened,
                };
                tracing::debug!(%node, ?opened, "opening the local path ended");
                let outcome = attempt.outcome.as_ref().expect("the node is on this host");
                outcome.set(opened).expect("only this task sets the outcome");
            });
        }
        attempt
    }
}

/// Whether the node has the client's host label, or its fabric `address` belongs to this host.
fn is_on_this_host(session: &Session, node: NodeId, address: &FabricAddress) -> bool {
    session.control.view().read().distance(node, &session.locality) == Distance::Host
        || address.ip().is_some_and(|ip| ip.is_loopback() || routed_address(ip) == Some(ip))
}

/// Asks `node` for an invitation, and connects. The error is for the user.
async fn open(session: &Session, node: NodeId, setting: LocalPath) -> Result<OpenPath, String> {
    if setting == LocalPath::Off {
        return Err("the client has turned the local path off".to_owned());
    }
    let outbox = Outbox::new().map_err(|error| format!("this process gets no sealed shared memory: {error}"))?;
    let until = Instant::now() + session.options.attempt_timeout;
    let request = v1::DescribeFabricRequest { wants_local_path: true, ..Default::default() };
    let reply = session.control.try_node(node, rpc::describe_fabric(&request), until).await;
    let offer = reply.map_err(|fault| fault.to_string())?.local_path.ok_or("the node runs an earlier release")?;
    let secret = offer.secret[..].try_into().map_err(|_| offer.refusal)?;
    let invitation = Invitation { socket: offer.socket.to_vec(), secret };
    let connected = timeout_at(until, LocalPathClient::connect(&invitation)).await;
    let client = connected.map_err(|_| "the node did not answer on its socket")?.map_err(|error| error.to_string())?;
    Ok(OpenPath { client, outbox })
}
