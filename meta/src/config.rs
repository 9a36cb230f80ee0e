//! Configuration of a meta node.

use crate::{clock::WallClock, error::MetaError};
use quarry_encryption::MasterKeySource;
pub use quarry_meta_state::shard::Watermarks;
pub use quarry_raft::Timing;
use quarry_raft::{ProcessMemory, UnknownMemory};
use quarry_trust::{Limits, Trust};
use quarry_wire::{
    certificate::{Certificate, Role},
    ids::{ClusterUuid, NodeId},
    keyring::Keyring,
    signed::{PublicKey, SecretKey, Signed},
};
use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

/// Maximum number of shards. Each shard is a Raft group on every meta node.
pub const SHARDS_MAX: u32 = 256;

/// Settings of one meta node. [`MetaConfig::new`] supplies the defaults.
#[derive(Clone, Debug)]
pub struct MetaConfig {
    /// This node's id. It must never be reused, by another node or with an empty data folder.
    pub node: NodeId,
    /// Listen address of the gRPC server; port 0 selects a free port.
    pub listen: SocketAddr,
    /// The `host:port` advertised to other nodes. Defaults to the listen address.
    pub advertise: Option<String>,
    /// The data folder.
    pub data_dir: PathBuf,
    /// The cluster's UUID.
    pub cluster: ClusterUuid,
    /// The cluster's root public key.
    pub root: PublicKey,
    /// The key with which this node signs grants.
    pub key: SecretKey,
    /// The certificate of that key.
    pub certificate: Signed<Certificate>,
    /// TLS credentials and peer authentication.
    pub trust: Trust,
    /// Resource limits for clients of the gRPC server.
    pub limits: Limits,
    /// Number of shards. It is the same on every node and set at bootstrap or restore.
    pub shards: u32,
    /// Raft heartbeat interval and election timeouts.
    pub timing: Timing,
    /// A group writes a snapshot after this many entries.
    pub snapshot_after_entries: u64,
    /// Log entries retained after a snapshot, for slightly lagging followers.
    pub entries_kept: u64,
    /// The memory of the process, which sizes the log's cache and decides how a snapshot is loaded.
    pub memory: Arc<dyn ProcessMemory>,
    /// Interval between leadership transfers for balancing. `None` disables balancing.
    pub balance_every: Option<Duration>,
    /// A data node that most meta nodes have not heard for this long is declared dead.
    pub node_silence: Duration,
    /// Eviction watermarks, in thousandths of a shard's memory on a data node. `low: 0` disables eviction.
    pub eviction: Watermarks,
    /// The bytes of metadata that this node can hold; `None` for no limit. The smallest budget among the voters counts.
    pub metadata_budget: Option<u64>,
    /// Whether a reboot or the removal of a container would take the folder. New durable data needs a majority of voters
    /// whose folders last.
    pub is_volatile: bool,
    /// Interval between compaction rounds of a shard. A round moves at most 16 MiB of slots.
    pub compact_every: Duration,
    /// Timeout of calls that specify none.
    pub call_deadline: Duration,
    /// Time allowed at shutdown to transfer leaderships and finish calls.
    pub drain: Duration,
    /// The wall clock.
    pub wall: WallClock,
    /// The `host:port` of this process's metrics endpoint, if any. `Status` reports it.
    pub admin_address: Option<String>,
    /// Where the master keys come from. With a source, the data folder becomes encrypted for good.
    pub master_keys: Option<Arc<dyn MasterKeySource>>,
}

impl MetaConfig {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(
        node: NodeId,
        data_dir: PathBuf,
        cluster: ClusterUuid,
        root: PublicKey,
        key: SecretKey,
        certificate: Signed<Certificate>,
        trust: Trust,
    ) -> Self {
        Self {
            node,
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise: None,
            data_dir,
            cluster,
            root,
            key,
            certificate,
            trust,
            limits: Limits::default(),
            shards: 1,
            timing: Timing::default(),
            snapshot_after_entries: 50_000,
            entries_kept: 1_000,
            memory: Arc::new(UnknownMemory),
            balance_every: Some(Duration::from_secs(1)),
            node_silence: Duration::from_secs(10),
            eviction: Watermarks::default(),
            metadata_budget: None,
            is_volatile: false,
            compact_every: Duration::from_secs(1),
            call_deadline: Duration::from_secs(10),
            drain: Duration::from_secs(10),
            wall: WallClock::system(),
            admin_address: None,
            master_keys: None,
        }
    }

    /// Validates the settings and returns a keyring with the root key and this node's certificate.
    pub(crate) fn check(&self) -> Result<Keyring, MetaError> {
        let settings = |why: String| MetaError::Settings { why };
        if self.node.0 == 0 {
            return Err(settings("node must be 1 or more, 0 stands for no node".to_owned()));
        }
        self.limits.check().map_err(|error| settings(error.to_string()))?;
        if self.shards == 0 || self.shards > SHARDS_MAX {
            return Err(settings(format!("shards must be 1 to {SHARDS_MAX}, found {}", self.shards)));
        }
        if self.node_silence <= self.timing.heartbeat {
            return Err(settings(format!(
                "node_silence must be longer than a heartbeat ({:?}), found {:?}",
                self.timing.heartbeat, self.node_silence
            )));
        }
        let Watermarks { low, high } = self.eviction;
        let most = Watermarks::most(self.shards);
        if low > most.low {
            return Err(settings(format!(
                "eviction.low must be at most {} with {} shards, found {low}",
                most.low, self.shards
            )));
        }
        if low > 0 && (high > most.high || high <= low) {
            return Err(settings(format!(
                "eviction.high must be above eviction.low ({low}) and at most {} with {} shards, found {high}",
                most.high, self.shards
            )));
        }
        let statement = &self.certificate.statement;
        if statement.node != self.node || statement.role != Role::Meta || statement.key != self.key.public() {
            return Err(settings(format!(
                "certificate must be of {} as meta for the key {}, found {} as {} for {}",
                self.node,
                self.key.public(),
                statement.node,
                statement.role,
                statement.key
            )));
        }
        if let Some(identity) = self.trust.identity()
            && identity.node_as(Role::Meta) != Some(self.node)
        {
            return Err(settings(format!("the credentials must be those of {} as meta, found {identity}", self.node)));
        }
        let mut keyring = Keyring::new(self.cluster, self.root).map_err(|source| MetaError::Trust { source })?;
        keyring.admit(&self.certificate).map_err(|source| MetaError::Trust { source })?;
        Ok(keyring)
    }
}

/// Settings for restoring missing copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RepairConfig {
    /// How long repair waits for a holder to return with its pages, after it was declared dead or restarted.
    pub holder_grace: Duration,
    /// The copy rate of each shard that this node leads. 0 disables repair.
    pub bytes_per_second: u64,
    /// Whether that rate is for four data nodes per shard, and grows with more.
    pub follows_nodes: bool,
    /// Whether `cache` values also regain their copies, after the durable ones.
    pub cache: bool,
}

impl Default for RepairConfig {
    fn default() -> Self {
        Self { holder_grace: Duration::from_secs(60), bytes_per_second: 100 << 20, follows_nodes: true, cache: true }
    }
}

impl RepairConfig {
    /// By how much a shard multiplies its rate and its number of jobs.
    pub(crate) fn scale(&self, data_nodes: usize, shards: usize) -> usize {
        if self.follows_nodes { (data_nodes / (4 * shards)).max(1) } else { 1 }
    }
}

/// Settings for reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ReadsConfig {
    /// Whether a leader answers alone during its leader lease. Otherwise a majority confirms every resolve.
    pub leader_lease: bool,
}

impl Default for ReadsConfig {
    fn default() -> Self {
        Self { leader_lease: true }
    }
}

/// Settings for objects and their uploads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ObjectsConfig {
    /// The share of a journal, from 1 to 100, that may hold pages which await an upload.
    pub unuploaded_percent: u8,
    /// How long the origin accepts a commit or a delete, by its own clock.
    pub request_ttl: Duration,
    /// How far the clocks of an origin's servers may differ. A delete waits this long for an unanswered request.
    pub clock_margin: Duration,
    /// Whether to upload to stores that ignore `If-None-Match`, without a check or a warning.
    pub allow_overwrites: bool,
}

impl Default for ObjectsConfig {
    fn default() -> Self {
        Self {
            unuploaded_percent: 80,
            request_ttl: Duration::from_secs(60),
            clock_margin: Duration::from_secs(1800),
            allow_overwrites: false,
        }
    }
}

impl ObjectsConfig {
    pub(crate) fn check(&self) -> Result<(), MetaError> {
        const HOUR: Duration = Duration::from_secs(3600);
        let Self { unuploaded_percent, request_ttl, clock_margin, .. } = *self;
        let why = if !(1..=100).contains(&unuploaded_percent) {
            format!("objects.unuploaded_share must be 1 to 100, found {unuploaded_percent}")
        } else if !(Duration::from_secs(2)..=HOUR).contains(&request_ttl) {
            // Origins report their time in whole seconds.
            format!("objects.request_ttl must be 2s to 1h, found {request_ttl:?}")
        } else if clock_margin > 24 * HOUR {
            format!("objects.clock_margin must be at most 24h, found {clock_margin:?}")
        } else {
            return Ok(());
        };
        Err(MetaError::Settings { why })
    }
}
