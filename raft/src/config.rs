//! Host configuration: data folder, timeouts, and hooks for disk and network.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quarry_encryption::KeyStore;
use tonic::transport::{Channel, Endpoint};

use crate::error::RaftError;
use crate::ids::RaftNodeId;
use crate::memory::{CACHE_BYTES_MAX, ProcessMemory, UnknownMemory};
use crate::versions::StateVersions;

/// Heartbeat interval and election timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout. A leader that has had no quorum for this long rejects proposals.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            election_min: Duration::from_millis(1_000),
            election_max: Duration::from_millis(2_000),
        }
    }
}

/// Makes file contents durable. Tests implement it to simulate a slow or failing disk.
pub trait DiskSync: Send + Sync + 'static {
    /// Returns once all writes to `file` are durable.
    ///
    /// # Errors
    /// If durability is uncertain. The caller does not retry: after a failed sync the kernel may have dropped the dirty
    /// pages.
    fn sync_data(&self, file: &File) -> io::Result<()>;
}

/// The default [`DiskSync`], which calls `fdatasync`.
#[derive(Debug, Default, Clone, Copy)]
pub struct Fdatasync;

impl DiskSync for Fdatasync {
    fn sync_data(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }
}

/// Connects to a peer at an endpoint with preset address and timeouts. This is the hook for TLS: the implementation
/// must authenticate the peer.
pub type Connect =
    Arc<dyn Fn(RaftNodeId, Endpoint) -> BoxFuture<'static, Result<Channel, tonic::transport::Error>> + Send + Sync>;

/// The configuration for [`crate::Host::open`].
#[derive(Clone)]
pub struct HostConfig {
    /// This node.
    pub node: RaftNodeId,
    /// The data folder. It is created if missing, and refused if it belongs to another node.
    pub dir: PathBuf,
    /// Heartbeats and elections.
    pub timing: Timing,
    /// A group writes a snapshot after this many entries, or after a multiple of it if its state is large.
    pub snapshot_after_entries: u64,
    /// The groups also write snapshots once their logs together have this many bytes. Large states raise this limit,
    /// and a small disk lowers it.
    pub snapshot_after_bytes: u64,
    /// Entries retained before a snapshot, so that slightly lagging followers can catch up from the log. Fewer stay if
    /// they are large.
    pub entries_kept: u64,
    /// How long a proposal may take before its outcome is declared unknown.
    pub propose_deadline: Duration,
    /// Memory that the log database may use for its cache, in bytes.
    pub log_cache_bytes: u64,
    /// The state and entry versions that this build reads and proposes. Two nodes connect only if each reads the
    /// version that the other proposes.
    pub state_versions: StateVersions,
    /// How the log is made durable.
    pub disk: Arc<dyn DiskSync>,
    /// The memory of the process.
    pub memory: Arc<dyn ProcessMemory>,
    /// How other nodes are reached.
    pub connect: Connect,
    /// The data keys that encrypt the folder. A plain folder becomes encrypted for good.
    pub keys: Option<Arc<KeyStore>>,
}

impl HostConfig {
    /// The default settings: `fdatasync`, plain HTTP/2 to `http://host:port`.
    pub fn new(node: RaftNodeId, dir: impl Into<PathBuf>) -> Self {
        Self {
            node,
            dir: dir.into(),
            timing: Timing::default(),
            snapshot_after_entries: 50_000,
            snapshot_after_bytes: 32 << 20,
            entries_kept: 1_000,
            propose_deadline: Duration::from_secs(10),
            log_cache_bytes: CACHE_BYTES_MAX,
            state_versions: StateVersions::only(1),
            disk: Arc::new(Fdatasync),
            memory: Arc::new(UnknownMemory),
            connect: Arc::new(|_, endpoint| Box::pin(async move { endpoint.connect().await })),
            keys: None,
        }
    }

    pub(crate) fn check(&self) -> Result<(), RaftError> {
        let Timing { heartbeat, election_min, election_max } = self.timing;
        let settings = |why: String| Err(RaftError::Settings { why });
        if heartbeat < Duration::from_millis(1) || heartbeat >= election_min || election_min >= election_max {
            return settings(format!(
                "need 1ms <= heartbeat < election_min < election_max, found {heartbeat:?}, {election_min:?}, {election_max:?}"
            ));
        }
        let StateVersions { reads, proposes } = self.state_versions;
        if !reads.has(proposes) {
            return settings(format!("proposed version {proposes} is not among the readable versions {reads}"));
        }
        if self.snapshot_after_entries == 0 {
            return settings("snapshot_after_entries must be at least 1, found 0".to_owned());
        }
        Ok(())
    }
}

impl std::fmt::Debug for HostConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostConfig")
            .field("node", &self.node)
            .field("dir", &self.dir)
            .field("timing", &self.timing)
            .field("snapshot_after_entries", &self.snapshot_after_entries)
            .field("entries_kept", &self.entries_kept)
            .field("propose_deadline", &self.propose_deadline)
            .finish_non_exhaustive()
    }
}
