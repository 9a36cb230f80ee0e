//! The host of all groups on one node. They share one log, one committer thread and one link per peer.
//!
//! A meta node opens one [`Host`] on its folder, mounts its gRPC service, and starts each Raft group on it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use openraft::{Config, Raft, SnapshotPolicy};
use quarry_encryption::{DataKeyId, KeyStore};
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use crate::compaction::compactor::{CompactedGroup, Compactor};
use crate::compaction::space::DiskSpace;
use crate::config::HostConfig;
use crate::error::{IoContext, RaftError};
use crate::folder::mark::{FolderId, MarkStatus, Roster};
use crate::group::handler::{GroupHandler, LeaderContact};
use crate::group::replica::{Cell, Replica, blocking};
use crate::group::{Group, Node};
use crate::ids::{GroupId, RaftNodeId};
use crate::machine::{MAX_COMMAND_BYTES, Machine};
use crate::store::Store;
use crate::store::log::GroupLog;
use crate::store::snapshot::Snapshots;
use crate::transport::cutoff::Cutoff;
use crate::transport::link::Links;
use crate::transport::network::Network;
use crate::transport::service::{GroupRegistry, PeerService, RaftService};
use crate::transport::{MESSAGE_BYTES_MAX, MESSAGE_BYTES_TARGET, PeerHandler, snapshots};

/// Maximum entries in one append to a follower.
const APPEND_ENTRIES_MAX: u32 = 64;
// A message may exceed its target size by one append.
const _: () =
    assert!(APPEND_ENTRIES_MAX as usize * (MAX_COMMAND_BYTES + 1024) + MESSAGE_BYTES_TARGET <= MESSAGE_BYTES_MAX);
/// How long a snapshot may take to send and install.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(600);

/// A running group, and the state that its handle shares with its peer handler.
type Started = (Node, (LeaderContact, Arc<AtomicBool>));

/// Runs this node's replicas of all groups. Cheap to clone.
#[derive(Clone)]
pub struct Host {
    inner: Arc<Inner>,
}

struct Inner {
    config: HostConfig,
    store: Arc<Store>,
    links: Arc<Links>,
    registry: Arc<GroupRegistry>,
    service: PeerService,
    compactor: Arc<Compactor>,
    snapshot_permits: Arc<Semaphore>,
    /// Serializes group starts and the shutdown.
    starting: tokio::sync::Mutex<()>,
    closed: AtomicBool,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host").field("config", &self.inner.config).finish_non_exhaustive()
    }
}

impl Host {
    /// Opens or creates the node's folder.
    ///
    /// # Errors
    /// [`RaftError::Locked`], [`RaftError::WrongNode`], [`RaftError::WrongVersion`], [`RaftError::Settings`],
    /// [`RaftError::Encrypted`], [`RaftError::Keys`], [`RaftError::Storage`].
    pub async fn open(config: HostConfig) -> Result<Self, RaftError> {
        config.check()?;
        let opening = config.clone();
        let store = tokio::task::spawn_blocking(move || Store::open(&opening))
            .await
            .map_err(std::io::Error::other)
            .context(|| "open the log".to_owned())??;
        let registry = GroupRegistry::new(config.node, store.generation(), config.state_versions);
        let connect = Arc::clone(&config.connect);
        let mark = Arc::clone(&registry.mark);
        let links = Links::new(config.node, connect, store.generation(), mark, registry.state.clone());
        let host = Self::of(config, Arc::new(store), links, registry);
        // A simulated host runs no compactor, because the real disk's free space would make it nondeterministic.
        tokio::spawn(Arc::clone(&host.inner.compactor).run(host.inner.registry.closed()));
        Ok(host)
    }

    /// Creates a host on a simulated disk and network. The folder holds no log. Give each run of a node its own folder,
    /// with a copy of the previous run's files.
    ///
    /// # Errors
    /// [`RaftError::Settings`].
    #[cfg(feature = "sim")]
    pub fn simulated(config: HostConfig, disk: &crate::sim::Disk, net: &crate::sim::Net) -> Result<Self, RaftError> {
        config.check()?;
        let store = Arc::new(Store::simulated(&config, disk));
        let registry = GroupRegistry::new(config.node, store.generation(), config.state_versions);
        let links = Links::simulated(Arc::clone(&config.connect), net.clone(), Arc::clone(&registry));
        net.join(Arc::clone(&registry));
        Ok(Self::of(config, store, links, registry))
    }

    fn of(config: HostConfig, store: Arc<Store>, links: Arc<Links>, registry: Arc<GroupRegistry>) -> Self {
        let service = PeerService::new(Arc::clone(&registry));
        tokio::spawn(run_ticker(config.timing.heartbeat, Arc::clone(&registry)));
        tokio::spawn(stop_on_disk_fault(store.committer().watch_failed(), Arc::clone(&registry), Arc::clone(&links)));
        let inner = Inner {
            compactor: Compactor::new(&config),
            config,
            store,
            links,
            registry,
            service,
            snapshot_permits: Arc::new(Semaphore::new(snapshots::TRANSFERS_MAX)),
            starting: tokio::sync::Mutex::new(()),
            closed: AtomicBool::new(false),
        };
        Self { inner: Arc::new(inner) }
    }

    /// This node.
    pub fn node(&self) -> RaftNodeId {
        self.inner.config.node
    }

    /// The generation of this node's groups. It starts at 1 and grows with each restore or recovery. Nodes of different
    /// generations refuse each other; an uninitialized node adopts its first caller's.
    pub fn generation(&self) -> u32 {
        self.inner.store.generation().get()
    }

    /// Raises the state version that this node proposes to at least `version`, until the host shuts down. Links with
    /// peers that do not read it are closed and then refused.
    ///
    /// # Panics
    /// If [`HostConfig::state_versions`] does not read `version`.
    pub fn raise_proposed_version(&self, version: u32) {
        self.inner.registry.state.raise(version);
    }

    /// Makes this host refuse all peers until its folder is marked. Call it before the first group starts. A new folder
    /// takes `new_id`, which must be random; a folder that holds a log is marked at once.
    ///
    /// # Errors
    /// [`RaftError::Storage`].
    pub async fn require_mark(&self, new_id: FolderId) -> Result<(), RaftError> {
        let inner = Arc::clone(&self.inner);
        blocking(move || {
            inner.registry.mark.require(&inner.config.dir, inner.config.node, new_id, inner.store.holds_log()?)
        })
        .await
        .context(|| format!("open the mark of {}", self.inner.config.dir.display()))
    }

    /// Whether this node may vote and acknowledge entries.
    pub fn mark_status(&self) -> MarkStatus {
        self.inner.registry.mark.status()
    }

    /// Marks this node's folder with the founders' roster, which its links then send to the other founders. The caller
    /// must ensure that all folders in `founders` were unmarked at the same time. A marked folder keeps its roster.
    ///
    /// # Errors
    /// [`RaftError::NotAMember`] if the roster does not name this folder; [`RaftError::Storage`].
    pub async fn mark(&self, founders: Roster) -> Result<(), RaftError> {
        let mark = Arc::clone(&self.inner.registry.mark);
        let members = founders.keys().copied().collect();
        let marked = blocking(move || mark.offer(&founders)).await.context(|| "write the mark".to_owned())?;
        if marked { Ok(()) } else { Err(RaftError::NotAMember { node: self.node(), members }) }
    }

    /// Marks the folder of a node that is about to join. The caller must ensure that `folder` was created before `node`
    /// first became a member: a later folder could be the empty replacement of a lost one.
    ///
    /// # Errors
    /// [`RaftError::Membership`] if the node does not reply within three seconds, or has another folder.
    pub async fn invite(&self, node: RaftNodeId, addr: &str, folder: FolderId) -> Result<(), RaftError> {
        let invited = self.inner.links.invite(node, addr, folder).await;
        invited.map_err(|error| RaftError::Membership { why: format!("node {node} at {addr}: {error}") })
    }

    /// Starts a group with an empty machine and recovers it: the newest snapshot is restored and the log is applied up
    /// to the last entry that was known to be committed, before this returns. A group that was never formed waits for
    /// [`Group::initialize`] here or on another member.
    ///
    /// # Errors
    /// [`RaftError::AlreadyStarted`], [`RaftError::Storage`], [`RaftError::ShuttingDown`], [`RaftError::Failed`] when
    /// the data on disk is inconsistent.
    pub async fn start_group<M: Machine>(&self, id: GroupId, machine: M) -> Result<Group<M>, RaftError> {
        let cell = Cell::new(machine);
        let (raft, contact) = self.start_boxed(id, &cell).await?;
        Ok(Group::new(id, &self.inner.config, raft, cell, Arc::clone(&self.inner.store), contact))
    }

    /// Boxed, because an `async fn` and all that it spawns would be compiled again in each crate that awaits it.
    fn start_boxed<'a>(&'a self, id: GroupId, cell: &'a Arc<Cell>) -> BoxFuture<'a, Result<Started, RaftError>> {
        Box::pin(self.start(id, cell))
    }

    async fn start(&self, id: GroupId, cell: &Arc<Cell>) -> Result<Started, RaftError> {
        let inner = &self.inner;
        let _guard = inner.starting.lock().await;
        if inner.closed.load(Ordering::SeqCst) {
            return Err(RaftError::ShuttingDown);
        }
        self.check_disk()?;
        if inner.registry.contains(id) {
            return Err(RaftError::AlreadyStarted { group: id });
        }
        let dir = inner.store.snapshot_dir(id);
        let keys = inner.store.data_keys();
        let snapshots = blocking(move || Snapshots::open(dir, id, keys))
            .await
            .context(|| format!("open the snapshots of group {id}"))?;
        let log = GroupLog::open(&inner.store, id).context(|| format!("open the log of group {id}"))?;
        let (_, purged, last) = log.summary();
        snapshots
            .check_covers(purged.as_ref(), last.as_ref())
            .context(|| format!("find the snapshot of group {id}"))?;
        let cutoff = Cutoff::default();
        let network = Network {
            group: id,
            links: Arc::clone(&inner.links),
            timing: inner.config.timing,
            snapshot_permits: Arc::clone(&inner.snapshot_permits),
            snapshots: Arc::clone(&snapshots),
            cutoff: cutoff.clone(),
        };
        let replica = Replica::new(Arc::clone(cell), Arc::clone(&snapshots), Arc::clone(&inner.config.memory));
        let raft = Raft::new(inner.config.node.0, Arc::new(self.settings(id)?), network, log, replica)
            .await
            .map_err(|fatal| RaftError::Failed { why: fatal.to_string() })?;
        // The core replies only after it has loaded the recovered state and published its first status.
        raft.is_initialized().await.map_err(|fatal| RaftError::Failed { why: fatal.to_string() })?;
        inner.compactor.add(CompactedGroup {
            raft: raft.clone(),
            cell: Arc::clone(cell),
            snapshots: Arc::clone(&snapshots),
            cutoff,
        });
        let leader_contact = LeaderContact::new();
        let may_campaign = Arc::new(AtomicBool::new(true));
        let handler = GroupHandler {
            raft: raft.clone(),
            cell: Arc::clone(cell),
            snapshots,
            leader_contact: leader_contact.clone(),
            group: id,
            timing: inner.config.timing,
            may_campaign: Arc::clone(&may_campaign),
            last_campaign: parking_lot::Mutex::new(None),
        };
        let added = inner.registry.add(id, Arc::new(handler));
        assert!(added, "groups are started one after the other");
        if let Err(fault) = self.check_disk() {
            // The fault handler may have run before this group was registered.
            stop(inner.registry.close()).await;
            return Err(fault);
        }
        Ok((raft, (leader_contact, may_campaign)))
    }

    /// The data keys; `None` without encryption.
    pub fn keys(&self) -> Option<&Arc<KeyStore>> {
        self.inner.config.keys.as_ref()
    }

    /// Rewrites what is plain or under older data keys, and destroys those keys unless they are in `kept`. A key that
    /// is still in use stays until a later call. Call it after all groups have started.
    ///
    /// # Errors
    /// [`RaftError::Storage`], [`RaftError::Keys`]. No needed key is lost, and a later call continues.
    pub async fn retire_keys(&self, kept: Vec<DataKeyId>) -> Result<(), RaftError> {
        let inner = Arc::clone(&self.inner);
        let retire = move || {
            let running = |group| match inner.registry.get(group) {
                // A group that is stopping may still write a snapshot.
                None if *inner.registry.closed().borrow() => Err(std::io::Error::other("the groups have stopped")),
                handler => Ok(handler.map(|handler| handler.snapshots())),
            };
            Ok(inner.store.retire_keys(&running, &kept))
        };
        blocking(retire).await.context(|| "rewrite the folder".to_owned())?
    }

    /// The peer handler of a group.
    #[cfg(test)]
    pub(crate) fn handler(&self, group: GroupId) -> Option<Arc<dyn PeerHandler>> {
        self.inner.registry.get(group)
    }

    fn check_disk(&self) -> Result<(), RaftError> {
        self.fault().map_or(Ok(()), |why| Err(RaftError::Failed { why }))
    }

    fn settings(&self, id: GroupId) -> Result<Config, RaftError> {
        let config = &self.inner.config;
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let settings = Config {
            cluster_name: format!("quarry-{id}"),
            heartbeat_interval: millis(config.timing.heartbeat),
            // `run_ticker` sends the heartbeats of all groups together.
            enable_tick: false,
            enable_heartbeat: false,
            election_timeout_min: millis(config.timing.election_min),
            election_timeout_max: millis(config.timing.election_max),
            install_snapshot_timeout: millis(SNAPSHOT_DEADLINE),
            max_payload_entries: APPEND_ENTRIES_MAX.into(),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_after_entries),
            max_in_snapshot_log_to_keep: config.entries_kept,
            replication_lag_threshold: config.snapshot_after_entries.saturating_add(config.entries_kept),
            // A restarted leader must be re-elected: its state machine may lag behind writes it acknowledged.
            enable_leader_restore: Some(false),
            // A node that comes back from a partition must not unseat a healthy leader.
            enable_pre_vote: Some(true),
            // A leader without a majority falls silent for this long. The followers that still hear it would otherwise
            // refuse their votes to a connected majority (*A majority serves*).
            quorum_loss_probe_interval: Some(millis(2 * config.timing.election_max)),
            // A read under the leader lease neither waits for the core task nor queues behind writes.
            enable_local_lease_read: Some(true),
            ..Config::default()
        };
        #[cfg(feature = "sim")]
        let settings = crate::sim::with_injected_bug(settings);
        settings.validate().map_err(|error| RaftError::Settings { why: error.to_string() })
    }

    /// The service for the node's gRPC server. The server must accept with `TCP_NODELAY` (tonic's
    /// `TcpIncoming::with_nodelay`), or every reply waits 40 ms for a delayed acknowledgement.
    pub fn service(&self) -> RaftService {
        RaftService::new(self.inner.service.clone())
    }

    /// Sets the draining flag, which every reply to a peer carries: this node accepts no leadership. Acting on it is up
    /// to the application; see [`Host::draining_peers`] and [`Group::allow_campaign`].
    pub fn set_draining(&self, draining: bool) {
        self.inner.registry.set_draining(draining);
    }

    /// The value last passed to [`Host::set_draining`].
    pub fn is_draining(&self) -> bool {
        self.inner.registry.is_draining()
    }

    /// The peers whose last reply had the draining flag set.
    pub fn draining_peers(&self) -> BTreeSet<RaftNodeId> {
        self.inner.links.draining()
    }

    /// The disk failure, if any. It stops all groups, because a node that cannot persist must neither lead nor vote.
    /// The process should exit.
    pub fn fault(&self) -> Option<String> {
        self.inner.store.committer().failed()
    }

    /// For how long the log's current write or sync has been running. Zero if there is none.
    pub fn disk_wait(&self) -> Duration {
        self.inner.store.committer().disk_wait()
    }

    /// The room on the folder's disk, as measured within the last second or so.
    pub fn disk_space(&self) -> DiskSpace {
        self.inner.compactor.space()
    }

    /// Waits for a [`Host::fault`]. Never returns while the disk works.
    pub async fn failed(&self) -> String {
        let mut watch = self.inner.store.committer().watch_failed();
        match watch.wait_for(Option::is_some).await.map(|why| why.clone()) {
            Ok(Some(why)) => why,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// Stops all groups and links, syncs the log and unlocks the folder. Group handles then return `ShuttingDown`.
    pub async fn shutdown(&self) {
        self.inner.closed.store(true, Ordering::SeqCst);
        let _guard = self.inner.starting.lock().await;
        stop(self.inner.registry.close()).await;
        self.inner.links.close();
        let store = Arc::clone(&self.inner.store);
        let closed = blocking(move || {
            store.close();
            Ok(())
        });
        if let Err(error) = closed.await {
            tracing::error!(%error, "the log was not closed cleanly");
        }
    }
}

/// Ticks all groups together until the host closes, so that links can batch the heartbeats to each peer.
async fn run_ticker(every: Duration, registry: Arc<GroupRegistry>) {
    let mut closed = registry.closed();
    loop {
        tokio::select! {
            () = sleep(every) => {}
            _ = closed.wait_for(|closed| *closed) => return,
        }
        for group in registry.all() {
            group.tick();
        }
    }
}

/// Stops all groups when the disk fails: groups without a write in flight would not notice and would keep leading. The
/// task does not keep the host alive.
async fn stop_on_disk_fault(
    mut fault: watch::Receiver<Option<String>>,
    registry: Arc<GroupRegistry>,
    links: Arc<Links>,
) {
    if fault.wait_for(Option::is_some).await.is_ok() {
        let groups = registry.close();
        links.close();
        stop(groups).await;
    }
}

async fn stop(groups: Vec<Arc<dyn PeerHandler>>) {
    join_all(groups.iter().map(|group| group.stop())).await;
}
