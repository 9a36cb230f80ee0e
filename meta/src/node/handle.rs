//! [`MetaNode`], the handle by which a process starts a meta node, waits for its faults, and shuts it down. `start.rs`
//! builds its components.

use super::probe::MetaProbe;
use crate::{
    calls::gate::Gate,
    config::{MetaConfig, ObjectsConfig, ReadsConfig, RepairConfig},
    error::MetaError,
    folder::encryption::Encryption,
    groups::Groups,
    members::{
        health::{self, Health},
        leadership::Leaderships,
    },
    service::status::StatusReporter,
};
use futures::future::{BoxFuture, select_all};
use quarry_raft::{Fault, Host};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic_health::server::HealthReporter;

/// How long connections may take to close once all calls have ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A running meta node. [`MetaNode::shutdown`] stops it gracefully. Dropping it aborts its tasks and leaves connections
/// open until the process exits.
pub struct MetaNode {
    pub(super) config: Arc<MetaConfig>,
    pub(super) host: Host,
    pub(super) groups: Arc<Groups>,
    pub(super) leaderships: Arc<Leaderships>,
    pub(super) health: Arc<Health>,
    pub(super) status: Arc<StatusReporter>,
    pub(super) encryption: Arc<Encryption>,
    pub(super) gate: Arc<Gate>,
    pub(super) address: SocketAddr,
    pub(super) advertised: String,
    pub(super) reporter: HealthReporter,
    /// The tasks that watch the health of this node. They end first at shutdown, so that they cannot undo its drain.
    pub(super) monitors: JoinSet<()>,
    pub(super) stop: CancellationToken,
    pub(super) server: JoinSet<Result<(), tonic::transport::Error>>,
    pub(super) tasks: JoinSet<()>,
}

impl std::fmt::Debug for MetaNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetaNode").field("node", &self.config.node).field("address", &self.address).finish()
    }
}

impl MetaNode {
    /// Recovers the node's groups and starts serving. A node of a new cluster then waits for the bootstrap.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn start(config: MetaConfig) -> Result<Self, MetaError> {
        Self::start_with(config, RepairConfig::default(), ObjectsConfig::default(), ReadsConfig::default()).await
    }

    /// Like [`MetaNode::start`], with settings for repair, objects and reads.
    ///
    /// # Errors
    /// [`MetaError`].
    pub fn start_with(
        config: MetaConfig,
        repair: RepairConfig,
        objects: ObjectsConfig,
        reads: ReadsConfig,
    ) -> BoxFuture<'static, Result<Self, MetaError>> {
        // An unboxed future is compiled in the caller's crate, together with every task that it spawns.
        Box::pin(Self::recover_and_serve(config, repair, objects, reads))
    }

    /// The listen address.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The `host:port` advertised to other nodes.
    #[must_use]
    pub fn advertised(&self) -> &str {
        &self.advertised
    }

    /// A handle for querying the node's health and status.
    #[must_use]
    pub fn probe(&self) -> MetaProbe {
        MetaProbe::new(
            Arc::clone(&self.config),
            self.host.clone(),
            Arc::clone(&self.groups),
            Arc::clone(&self.health),
            Arc::clone(&self.status),
            Arc::clone(&self.encryption),
        )
    }

    /// Waits for a fatal failure of the disk or of any group. The process should then exit, because the node can no
    /// longer acknowledge writes.
    pub async fn fault(&self) -> Fault {
        let shards = self.groups.shards.iter().map(|shard| shard.hosted.watch());
        let failing = std::iter::once(self.groups.directory.watch()).chain(shards).map(|mut watch| {
            Box::pin(async move {
                // A closed channel means a clean shutdown, not a fault.
                if watch.wait_for(|status| status.fault.is_some()).await.is_err() {
                    std::future::pending::<()>().await;
                }
            })
        });
        tokio::select! {
            _ = self.host.failed() => {}
            _ = select_all(failing) => {}
        }
        let shards = self.groups.shards.iter().map(|shard| shard.hosted.group.fault());
        let first = std::iter::once(self.groups.directory.group.fault()).chain(shards).flatten().next();
        first.expect("faults are permanent, and every group reports a disk fault")
    }

    /// Like [`MetaNode::fault`], but returns a message that names the data folder.
    pub async fn failed(&self) -> String {
        format!("{} (folder {})", self.fault().await, self.config.data_dir.display())
    }

    /// Shuts down gracefully: transfers leaderships, rejects new calls, finishes running calls and stops the groups.
    /// Takes at most slightly longer than [`MetaConfig::drain`].
    pub async fn shutdown(mut self) {
        let deadline = Instant::now() + self.config.drain;
        self.monitors.shutdown().await;
        health::close(&self.config, &self.health, &self.reporter).await;
        for failed in self.leaderships.drain(deadline).await {
            tracing::info!(group = %failed.group, why = failed.why, "leadership not transferred before shutdown");
        }
        self.stop.cancel();
        if !self.gate.close(deadline).await {
            tracing::warn!("calls still in progress at the drain deadline");
        }
        self.host.shutdown().await;
        self.tasks.shutdown().await;
        // The Raft links closed with the host, so only idle client connections remain.
        if timeout(CLOSE_TIMEOUT, self.server.join_next()).await.is_err() {
            self.server.shutdown().await;
        }
        tracing::info!(node = %self.config.node, "stopped");
    }
}
