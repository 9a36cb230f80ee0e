//! The handle through which a program starts, watches and stops a data node. `start` builds the node's components.

use super::stop_drain;
use crate::{
    DataNodeConfig, DataNodeError, durable::folder::OpenFolder, journal::JournalConfig, memory::store::Store,
    node::heartbeat::Heartbeats, origins::OriginConfig, service::probe::DataProbe,
};
use futures::future::BoxFuture;
use quarry_encryption::MasterKeySource;
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// How long shutdown waits for calls in flight, and then again for background tasks.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// Minimum time that a report must stand before [`DataNode::forgotten`] returns it.
const FORGOTTEN_GRACE: Duration = Duration::from_secs(5);

/// A running data node. Dropping it ends every incarnation immediately, like a crash, and then blocks for up to 5 s
/// while the journal closes.
pub struct DataNode {
    pub(super) id: NodeId,
    pub(super) heartbeat: Duration,
    pub(super) heartbeats: Arc<Heartbeats>,
    pub(super) store: Arc<Store>,
    pub(super) probe: DataProbe,
    pub(super) address: SocketAddr,
    pub(super) stop: CancellationToken,
    pub(super) tasks: TaskTracker,
    /// Tells the server to finish the calls in flight and exit.
    pub(super) drain: CancellationToken,
    pub(super) server: JoinHandle<()>,
    /// Holds the folder lock. `None` after a shutdown.
    pub(super) folder: Option<OpenFolder>,
}

impl DataNode {
    /// Starts a data node. The gRPC server accepts calls on return. The regions register with the directory in the
    /// background and retry indefinitely (see [`DataNode::ready`]).
    ///
    /// # Errors
    /// [`DataNodeError`]: a setting, the certificate, the data folder, memory, the fabric or the address is not usable.
    pub async fn start(config: DataNodeConfig) -> Result<Self, DataNodeError> {
        Self::start_with(config, JournalConfig::default(), OriginConfig::default(), None).await
    }

    /// Like [`DataNode::start`], with settings for the journal, which is replayed on return, and for origins. With
    /// `master_keys`, the node encrypts its folder.
    ///
    /// # Errors
    /// As for [`DataNode::start`], or a key is missing or wrong, or the journal has no room for its encrypted records.
    pub fn start_with(
        config: DataNodeConfig,
        journal: JournalConfig,
        origins: OriginConfig,
        master_keys: Option<Arc<dyn MasterKeySource>>,
    ) -> BoxFuture<'static, Result<Self, DataNodeError>> {
        // An unboxed future is compiled in the caller's crate, together with every task that it spawns.
        Box::pin(Self::recover_and_serve(config, journal, origins, master_keys))
    }

    /// The listen address of the gRPC server.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns a handle for status queries.
    #[must_use]
    pub fn probe(&self) -> DataProbe {
        self.probe.clone()
    }

    /// Waits until the directory has a record of every region.
    ///
    /// # Errors
    /// [`DataNodeError::NotReady`] if `deadline` passes first.
    pub async fn ready(&self, deadline: Instant) -> Result<(), DataNodeError> {
        let regions = self.store.regions().len();
        let mut registration = self.store.registration().subscribe();
        let all = registration.wait_for(|registration| registration.recorded.len() == regions);
        if let Ok(Ok(_)) = timeout_at(deadline, all).await {
            return Ok(());
        }
        let registration = self.store.registration().borrow().clone();
        Err(DataNodeError::NotReady { ready: registration.recorded.len(), regions, last: registration.last })
    }

    /// Waits until the cluster has retired this node's number, and returns the reason. The node is then unusable
    /// and should be stopped. A grace period lets other meta nodes contradict the report first.
    pub async fn forgotten(&self) -> String {
        const SENDER_ALIVE: &str = "the node keeps the sending half";
        let mut registration = self.store.registration().subscribe();
        loop {
            let status =
                registration.wait_for(|registration| registration.forgotten().is_some()).await.expect(SENDER_ALIVE);
            let why = status.forgotten().expect("checked by wait_for").to_owned();
            drop(status);
            let retracted = registration.wait_for(|registration| registration.forgotten().is_none());
            if timeout(FORGOTTEN_GRACE.max(self.heartbeat * 3), retracted).await.is_err() {
                return why;
            }
        }
    }

    /// Has the cluster move the `cache` values that no disk keeps to other nodes, and waits for that until `limit` has
    /// passed. The node gets no new values any more, so [`DataNode::shutdown`] must follow. Safe to cancel.
    pub async fn drain_before_stop(&self, limit: Duration) {
        let stop = v1::AnnounceStopRequest { node: self.id.0, regions: self.heartbeats.incarnations() };
        if limit.is_zero() || stop.regions.is_empty() {
            return;
        }
        let began = Instant::now();
        // The disk goes first: it takes no room from the other nodes, and the leaders do not write to a drained node.
        self.write_to_disk().await;
        let limit = limit.saturating_sub(began.elapsed());
        Box::pin(stop_drain::run(self.heartbeats.cluster.metas(), &stop, limit)).await;
    }

    /// Refuses new grants, lets the disk tier write what is only in memory, waits up to 5 s for calls in flight,
    /// deregisters, and closes every endpoint and the journal.
    pub async fn shutdown(mut self) {
        self.store.begin_stop();
        self.write_to_disk().await;
        self.drain.cancel();
        if timeout(DRAIN_MAX, &mut self.server).await.is_err() {
            tracing::warn!("calls still in flight at shutdown");
            self.server.abort();
        }
        self.stop.cancel();
        self.tasks.close();
        if timeout(DRAIN_MAX, self.tasks.wait()).await.is_err() {
            tracing::warn!("background tasks still running at shutdown");
        }
        self.heartbeats.deregister().await;
        self.store.close();
        let folder = self.folder.take();
        if let Err(error) = tokio::task::spawn_blocking(move || drop(folder)).await {
            tracing::warn!(%error, "the journal was not closed");
        }
        tracing::info!(node = %self.id, "data node stopped");
    }

    /// With a disk tier, refuses new grants and waits while the values that are only in memory are written.
    async fn write_to_disk(&self) {
        if let Some(tier) = &self.heartbeats.tier {
            self.store.begin_stop();
            tier.write_before_stop().await;
        }
    }
}

impl Drop for DataNode {
    fn drop(&mut self) {
        self.store.begin_stop();
        self.stop.cancel();
        // The server exits on its own. It accepts no new connections, and calls on open ones find no claims.
        self.drain.cancel();
        self.store.close();
    }
}
