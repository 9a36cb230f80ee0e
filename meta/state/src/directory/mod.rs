//! The directory (Raft group 0): nodes, certificates, namespaces, regions and extent lendings.
//!
//! Decides which keys are trusted, each region's incarnation and which shard holds an extent. The service handles
//! heartbeats, failure detection, when to lend, and delivery of the [`feed`] to shards.
//!
//! Keeps *Nothing unsigned*, *Epochs are monotonic* and part of *Nothing leaks*: an extent is lent to one shard at a
//! time.

mod check;
pub mod extents;
pub mod feed;
mod index;
pub mod labels;
mod lifecycle;
pub mod members;
pub mod namespaces;
pub mod nodes;
mod objects;
pub mod regions;

use crate::{
    Feature, StateVersion,
    invariant::Violation,
    ordered::Map,
    requests::{RequestId, Requests},
    snapshot::{self, Machine, SnapshotError, StateHash},
};
use extents::{LendRefusal, Lending, ReturnRefusal};
use feed::Topic;
pub use feed::{Changes, FEED_SLICE_ENTRIES_MAX, FeedChange, FeedEntry, FeedSlice, RegionState};
use index::{FeedIndex, MemoryIndex};
pub use labels::{Labels, SharedDomain};
use lifecycle::Removals;
pub use lifecycle::{NamespaceCommand, Remains, Removal, SettingsChange};
pub use members::{MemberChange, NumberedChange};
use members::{MemberRefusal, Members};
pub use namespaces::{Namespace, Policy};
use namespaces::{NamespaceEntry, NamespaceRefusal};
pub use nodes::{Node, Standing};
use nodes::{NodeRefusal, Numbered};
use objects::OriginRecords;
use quarry_wire::{
    certificate::{Certificate, Revocations},
    ids::{
        CertificateSerial, ClusterUuid, ExtentId, FeedNumber, Generation, Incarnation, LendNumber, NamespaceId, NodeId,
        Ordinal, RegionId, RegionIndex, ShardId,
    },
    keyring::Keyring,
    limits::OUTCOME_KEPT,
    object::ObjectPolicy,
    region::RegionRecord,
    signed::{PublicKey, Signed},
    units::LogTime,
};
use regions::{RegionEntry, RegionRefusal};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io, time::Duration};

/// A command for the directory. New variants are added at the end, so that old entries keep their meaning.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DirectoryCommand {
    /// The first command of a cluster.
    InitCluster(Cluster),
    /// Starts a generation after a restore or recovery, invalidating all memory.
    RaiseGeneration {
        /// The new generation; must exceed the current one.
        generation: Generation,
    },
    /// Admits a certificate signed by the root.
    AdmitCertificate(Signed<Certificate>),
    /// Installs a revocation list signed by the root.
    Revoke(Signed<Revocations>),
    /// Records the address of a node's control service.
    AnnounceNode {
        /// The node.
        node: NodeId,
        /// `host:port`.
        address: String,
    },
    /// Registers a data node's region as empty memory.
    RegisterRegion {
        /// The node.
        node: NodeId,
        /// Index of the region on that node.
        index: RegionIndex,
        /// Its length in bytes.
        bytes: u64,
        /// Random boot ID, regenerated when the node starts or rejoins after being declared dead. A repeated ID marks a
        /// retry.
        life: u128,
    },
    /// Stores a region's fabric address, signed by its node.
    RecordRegion(Signed<RegionRecord>),
    /// Declares the given incarnations of a node's regions dead. Newer incarnations are unaffected.
    DeclareDead {
        /// The node.
        node: NodeId,
        /// The incarnations that the failure detector observed.
        judged: Vec<(RegionIndex, Incarnation)>,
    },
    /// Creates a namespace.
    CreateNamespace {
        /// Request ID, for deduplication.
        request: RequestId,
        /// Name of the namespace.
        name: String,
        /// The namespace's policy.
        policy: Policy,
    },
    /// Lends an extent to a shard.
    LendExtent {
        /// The extent.
        extent: ExtentId,
        /// The shard.
        shard: ShardId,
    },
    /// Records that a shard returned an extent.
    Returned {
        /// The extent.
        extent: ExtentId,
        /// The shard that held it.
        shard: ShardId,
        /// The lending that ended.
        lend: LendNumber,
    },
    /// Advances log time.
    Tick,
    /// Starts a membership change.
    BeginChange(MemberChange),
    /// Completes or cancels a membership change.
    EndChange {
        /// The change number.
        number: Ordinal,
        /// Cancels the change, keeping its completed steps.
        cancelled: bool,
    },
    /// Sets a data node's standing.
    SetStanding {
        /// The node.
        node: NodeId,
        /// The new standing.
        standing: Standing,
    },
    /// Removes a dead or decommissioned data node from the directory and all shards, and retires its ID.
    ForgetNode {
        /// The node.
        node: NodeId,
    },
    /// Sets the failure domains of an announced node.
    LabelNode {
        /// The node.
        node: NodeId,
        /// The new labels.
        labels: Labels,
    },
    /// Creates a namespace of objects. The leader proposes it only if every member reads state version 8.
    CreateObjectNamespace {
        /// Request ID, for deduplication.
        request: RequestId,
        /// Name of the namespace.
        name: String,
        /// The policy of its pages. Their class is always durable.
        policy: Policy,
        /// The policy of its objects. The leader validates its ranges.
        objects: ObjectPolicy,
    },
    /// Raises the directory to state version 9, after which each shard's leader raises its shard. The leader proposes
    /// it only if every member reads that version.
    EnableCold,
    /// Records the identity of a folder origin, unless it has one. The leader proposes it only in state version 9.
    IdentifyFolder {
        /// The folder's name.
        name: String,
        /// The text of its identity file.
        identity: String,
    },
    /// Changes or deletes a namespace. The leader proposes it only in state version 9.
    Namespace(NamespaceCommand),
    /// Like `EnableCold`, for state version 10, which includes version 9.
    EnableVersion10,
    /// The same for state version 11, which includes version 10.
    EnableVersion11,
}

/// The result of a [`DirectoryCommand`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DirectoryOutcome {
    /// Result of `InitCluster`. Repeating it with the same parameters succeeds.
    Init(Result<(), InitRefusal>),
    /// Result of `RaiseGeneration`.
    Generation(Result<(), GenerationRefusal>),
    /// Result of `AdmitCertificate`, `Revoke`, `AnnounceNode`, `SetStanding`, `ForgetNode` and `LabelNode`: the feed
    /// number of the change.
    Node(Result<FeedNumber, NodeRefusal>),
    /// Result of `RegisterRegion`: the region's current incarnation.
    Region(Result<Incarnation, RegionRefusal>),
    /// Result of `RecordRegion`: the number of the change.
    Record(Result<FeedNumber, RegionRefusal>),
    /// Result of `DeclareDead`: the regions whose incarnation ended.
    Dead(Result<Vec<RegionId>, RegionRefusal>),
    /// Result of `CreateNamespace`, `CreateObjectNamespace` and `Namespace`: the namespace's ID.
    Namespace(Result<NamespaceId, NamespaceRefusal>),
    /// Result of `LendExtent`: the lend number.
    Lend(Result<LendNumber, LendRefusal>),
    /// Result of `Returned`.
    Returned(Result<(), ReturnRefusal>),
    /// Result of `Tick`.
    Tick,
    /// Result of `BeginChange` and `EndChange`: the number of the change.
    Member(Result<Ordinal, MemberRefusal>),
    /// Result of `EnableCold` and `EnableVersion10`.
    Enabled,
    /// Result of `IdentifyFolder`.
    Identified,
}

/// The parameters that a cluster is created with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cluster {
    /// Random cluster ID.
    pub uuid: ClusterUuid,
    /// The first generation; at least 1.
    pub generation: Generation,
    /// Number of shards. Only a restore changes it.
    pub shards: u32,
    /// The root public key.
    pub root: PublicKey,
}

/// Maximum number of shards in a cluster.
pub const SHARDS_MAX: u32 = 4096;

/// Why a cluster was not initialised.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum InitRefusal {
    /// The cluster is already initialised with different parameters.
    #[error("the cluster {} is already initialised, with {} shards", .existing.uuid, .existing.shards)]
    AlreadyInitialised {
        /// The existing parameters.
        existing: Cluster,
    },
    /// The shard count is out of range.
    #[error("a cluster has 1 to {SHARDS_MAX} shards, not {found}")]
    Shards {
        /// The requested count.
        found: u32,
    },
    /// Generations start at 1; 0 is reserved for the root.
    #[error("the first generation is at least 1")]
    Generation,
    /// The root key is invalid.
    #[error("the root key is not usable")]
    RootKey,
}

/// Why the generation was not raised.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum GenerationRefusal {
    /// The cluster was not initialised yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// The requested generation does not exceed the current one.
    #[error("{found} is not above the current {current}")]
    NotAbove {
        /// The current generation.
        current: Generation,
        /// The requested generation.
        found: Generation,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ClusterEntry {
    /// The initial parameters.
    first: Cluster,
    generation: Generation,
    /// Feed number at which the generation began.
    changed: FeedNumber,
}

/// The state of the directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Directory {
    now: LogTime,
    /// How long outcomes are kept.
    outcome_kept: Duration,
    cluster: Option<ClusterEntry>,
    /// Number of the newest change.
    last: FeedNumber,
    certificates: BTreeMap<CertificateSerial, Numbered<Certificate>>,
    revocations: Option<Numbered<Revocations>>,
    nodes: BTreeMap<NodeId, Node>,
    /// IDs of removed meta nodes and forgotten data nodes.
    retired: BTreeMap<NodeId, FeedNumber>,
    members: Members,
    namespaces: BTreeMap<NamespaceId, NamespaceEntry>,
    /// The highest namespace ID assigned.
    namespace_last: NamespaceId,
    regions: BTreeMap<RegionId, RegionEntry>,
    extents: Map<ExtentId, Lending>,
    requests: Requests<Result<NamespaceId, NamespaceRefusal>>,
    /// Namespace IDs by name, until the namespace is gone.
    #[serde(skip)]
    names: BTreeMap<String, NamespaceId>,
    #[serde(skip)]
    index: FeedIndex,
    #[serde(skip)]
    memory: MemoryIndex,
    #[serde(skip)]
    keyring: Option<Keyring>,
    /// `None` before state version 8. Snapshots store this field separately.
    #[serde(skip)]
    object_policies: Option<BTreeMap<NamespaceId, ObjectPolicy>>,
    /// Whether the state has version 9. A snapshot's version stores this field.
    #[serde(skip)]
    has_version_9: bool,
    /// The same for version 10.
    #[serde(skip)]
    has_version_10: bool,
    /// The same for version 11.
    #[serde(skip)]
    has_version_11: bool,
    /// Empty before state version 9. Snapshots store this field separately.
    #[serde(skip)]
    origins: OriginRecords,
    /// Empty before state version 9. Snapshots store this field separately.
    #[serde(skip)]
    removals: Removals,
}

impl Default for Directory {
    fn default() -> Self {
        Self::new()
    }
}

impl snapshot::Stored for Directory {
    type Durable = ();
    type Objects = BTreeMap<NamespaceId, ObjectPolicy>;
    type Cold = (Option<Self::Objects>, OriginRecords, Removals);
    type Version10 = ();
    type Version11 = ();

    fn extensions(&self) -> (Option<&()>, Option<&Self::Objects>) {
        let durable = if self.is_objects_enabled() { Some(&()) } else { None };
        (durable, self.object_policies.as_ref())
    }

    fn extended(self, (): (), object_policies: Option<Self::Objects>) -> Self {
        Self { object_policies, ..self }
    }

    fn cold_extension(&self) -> Option<impl Serialize> {
        self.has_version_9.then_some((&self.object_policies, &self.origins, &self.removals))
    }

    fn cold_extended(self, (object_policies, origins, removals): Self::Cold) -> Self {
        Self { object_policies, origins, removals, has_version_9: true, ..self }
    }

    fn extension_10(&self) -> Option<impl Serialize> {
        self.has_version_10.then_some(())
    }

    fn extended_10(self, (): Self::Version10) -> Self {
        Self { has_version_10: true, ..self }
    }

    fn extension_11(&self) -> Option<()> {
        self.has_version_11.then_some(())
    }

    fn extended_11(self, (): ()) -> Self {
        Self { has_version_11: true, ..self }
    }
}

impl Directory {
    /// Creates an empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self {
            now: LogTime(0),
            outcome_kept: OUTCOME_KEPT,
            cluster: None,
            last: FeedNumber::new(Generation(0), 0),
            certificates: BTreeMap::new(),
            revocations: None,
            nodes: BTreeMap::new(),
            retired: BTreeMap::new(),
            members: Members::new(),
            namespaces: BTreeMap::new(),
            namespace_last: NamespaceId(0),
            regions: BTreeMap::new(),
            extents: Map::new(),
            requests: Requests::new(),
            names: BTreeMap::new(),
            index: FeedIndex::default(),
            memory: MemoryIndex::default(),
            keyring: None,
            object_policies: None,
            has_version_9: false,
            has_version_10: false,
            has_version_11: false,
            origins: OriginRecords::default(),
            removals: Removals::default(),
        }
    }

    /// Applies one command of an entry stamped `at`. An earlier stamp is clamped to the current log time.
    pub fn apply(&mut self, at: LogTime, command: DirectoryCommand) -> DirectoryOutcome {
        self.now = self.now.max(at);
        self.requests.forget(self.now, self.outcome_kept);
        match command {
            DirectoryCommand::InitCluster(cluster) => DirectoryOutcome::Init(self.init(cluster)),
            DirectoryCommand::RaiseGeneration { generation } => {
                DirectoryOutcome::Generation(self.raise_generation(generation))
            }
            DirectoryCommand::AdmitCertificate(signed) => DirectoryOutcome::Node(self.admit(&signed)),
            DirectoryCommand::Revoke(list) => DirectoryOutcome::Node(self.revoke(&list)),
            DirectoryCommand::AnnounceNode { node, address } => DirectoryOutcome::Node(self.announce(node, &address)),
            DirectoryCommand::RegisterRegion { node, index, bytes, life } => {
                DirectoryOutcome::Region(self.register_region(node, index, bytes, life))
            }
            DirectoryCommand::RecordRegion(signed) => DirectoryOutcome::Record(self.record_region(&signed)),
            DirectoryCommand::DeclareDead { node, judged } => DirectoryOutcome::Dead(self.declare_dead(node, &judged)),
            DirectoryCommand::CreateNamespace { request, name, policy } => {
                DirectoryOutcome::Namespace(self.create_namespace(request, &name, policy))
            }
            DirectoryCommand::LendExtent { extent, shard } => DirectoryOutcome::Lend(self.lend(extent, shard)),
            DirectoryCommand::Returned { extent, shard, lend } => {
                DirectoryOutcome::Returned(self.accept_return(extent, shard, lend))
            }
            DirectoryCommand::Tick => DirectoryOutcome::Tick,
            DirectoryCommand::BeginChange(change) => DirectoryOutcome::Member(self.begin_change(change)),
            DirectoryCommand::EndChange { number, cancelled } => {
                DirectoryOutcome::Member(self.end_change(number, cancelled))
            }
            DirectoryCommand::LabelNode { node, labels } => DirectoryOutcome::Node(self.label(node, labels)),
            DirectoryCommand::SetStanding { node, standing } => {
                DirectoryOutcome::Node(self.set_standing(node, standing))
            }
            DirectoryCommand::ForgetNode { node } => DirectoryOutcome::Node(self.forget_node(node)),
            DirectoryCommand::CreateObjectNamespace { request, name, policy, objects } => {
                DirectoryOutcome::Namespace(self.create_object_namespace(request, &name, policy, objects))
            }
            DirectoryCommand::EnableCold | DirectoryCommand::EnableVersion10 | DirectoryCommand::EnableVersion11 => {
                self.has_version_10 |= !matches!(command, DirectoryCommand::EnableCold);
                self.has_version_11 |= matches!(command, DirectoryCommand::EnableVersion11);
                self.origins.exempt_up_to.get_or_insert(self.namespace_last);
                self.has_version_9 = true;
                DirectoryOutcome::Enabled
            }
            DirectoryCommand::IdentifyFolder { name, identity } => {
                self.identify_folder(name, identity);
                DirectoryOutcome::Identified
            }
            DirectoryCommand::Namespace(command) => DirectoryOutcome::Namespace(self.apply_namespace(command)),
        }
    }

    /// Whether the cluster has entered `version`. To ask for a behaviour, use [`Self::supports`].
    #[must_use]
    pub const fn has_entered(&self, version: StateVersion) -> bool {
        match version {
            StateVersion::V9 => self.has_version_9,
            StateVersion::V10 => self.has_version_10,
            StateVersion::V11 => self.has_version_11,
        }
    }

    /// Whether the cluster's state version has `feature`.
    #[must_use]
    pub const fn supports(&self, feature: Feature) -> bool {
        self.has_entered(feature.since())
    }

    fn init(&mut self, cluster: Cluster) -> Result<(), InitRefusal> {
        if let Some(stored) = &self.cluster {
            let existing = stored.first;
            return if existing == cluster { Ok(()) } else { Err(InitRefusal::AlreadyInitialised { existing }) };
        }
        if cluster.shards == 0 || cluster.shards > SHARDS_MAX {
            return Err(InitRefusal::Shards { found: cluster.shards });
        }
        if cluster.generation.0 == 0 {
            return Err(InitRefusal::Generation);
        }
        let mut keyring = Keyring::new(cluster.uuid, cluster.root).map_err(|_| InitRefusal::RootKey)?;
        keyring.see_generation(cluster.generation);
        self.keyring = Some(keyring);
        let changed = FeedNumber::new(cluster.generation, 1);
        self.cluster = Some(ClusterEntry { first: cluster, generation: cluster.generation, changed });
        self.last = changed;
        self.index.insert(changed, Topic::Generation);
        Ok(())
    }

    /// Invalidates all memory and renumbers the feed, keeping its order, so that shards and clients receive everything
    /// again.
    fn raise_generation(&mut self, generation: Generation) -> Result<(), GenerationRefusal> {
        let cluster = self.cluster.as_mut().ok_or(GenerationRefusal::NotInitialised)?;
        if generation <= cluster.generation {
            return Err(GenerationRefusal::NotAbove { current: cluster.generation, found: generation });
        }
        cluster.generation = generation;
        if let Some(keyring) = &mut self.keyring {
            keyring.see_generation(generation);
        }
        self.abandon_change();
        for (extent, lending) in &self.extents.clone() {
            self.set_lending(*extent, Some(Lending { shard: None, ..*lending }));
        }
        let regions: Vec<_> = self.regions.keys().copied().collect();
        for region in regions {
            self.begin_incarnation(region, None);
        }
        let old = std::mem::take(&mut self.index);
        let begun = self.touch(Topic::Generation, None);
        for topic in old.all.values().copied() {
            self.renumber(topic, begun);
        }
        Ok(())
    }

    fn renumber(&mut self, topic: Topic, begun: FeedNumber) {
        if topic == Topic::Generation {
            if let Some(cluster) = &mut self.cluster {
                cluster.changed = begun;
            }
            return;
        }
        let changed = self.touch(topic, None);
        let gone = "the index refers only to existing items";
        match topic {
            Topic::Generation => {}
            Topic::Certificate(serial) => self.certificates.get_mut(&serial).expect(gone).changed = changed,
            Topic::Revocations => self.revocations.as_mut().expect(gone).changed = changed,
            Topic::Node(id) => self.nodes.get_mut(&id).expect(gone).changed = changed,
            Topic::Retired(id) => *self.retired.get_mut(&id).expect(gone) = changed,
            Topic::Namespace(id) => self.namespaces.get_mut(&id).expect(gone).changed = changed,
            Topic::Region(id) => self.regions.get_mut(&id).expect(gone).changed = changed,
            Topic::Record(id) => {
                self.regions.get_mut(&id).and_then(|stored| stored.record.as_mut()).expect(gone).changed = changed;
            }
            Topic::Extent(id) => self.extents.get_mut(&id).expect(gone).changed = changed,
        }
    }

    /// Log time of the last entry.
    #[must_use]
    pub const fn log_time(&self) -> LogTime {
        self.now
    }

    /// The earliest pending deadline. The leader proposes an entry at that time.
    #[must_use]
    pub fn next_deadline(&self) -> Option<LogTime> {
        self.requests.next_deadline(self.outcome_kept)
    }

    /// The cluster's initial parameters; `None` before initialisation.
    #[must_use]
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref().map(|stored| &stored.first)
    }

    /// The current generation; 0 before initialisation.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.cluster.as_ref().map_or(Generation(0), |stored| stored.generation)
    }

    /// The number of shards; 0 before initialisation.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.cluster.as_ref().map_or(0, |stored| stored.first.shards)
    }

    /// Changes the number of shards offline, directly after [`DirectoryCommand::RaiseGeneration`].
    ///
    /// # Panics
    /// If the cluster is not initialised, an extent is lent, or `shards` is not in `1..=SHARDS_MAX`.
    pub fn reshard(&mut self, shards: u32) {
        assert!((1..=SHARDS_MAX).contains(&shards), "the caller validates the shard count");
        assert!(self.extents.values().all(|lending| lending.shard.is_none()), "a new generation ends all lendings");
        self.cluster.as_mut().expect("a generation was raised").first.shards = shards;
    }

    /// Canonical bytes of the whole state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        snapshot::encode(Machine::Directory, self)
    }

    /// Streams the bytes of [`Directory::encode`] to `out`.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn encode_to(&self, out: impl io::Write) -> io::Result<()> {
        snapshot::encode_to(Machine::Directory, self, out)
    }

    /// SHA-256 over [`Directory::encode`]: equal on all replicas that applied the same entries.
    #[must_use]
    pub fn hash(&self) -> StateHash {
        snapshot::hash(Machine::Directory, self)
    }

    /// Decodes and validates the output of [`Directory::encode`].
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        Self::decode_from(bytes)
    }

    /// Like [`Directory::decode`], but reads `input` to its end.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn decode_from(input: impl io::Read) -> Result<Self, SnapshotError> {
        let mut state: Self = snapshot::decode_from(Machine::Directory, input)?;
        state.rebuild()?;
        state.check()?;
        Ok(state)
    }

    /// Rebuilds the derived indexes and the keyring.
    fn rebuild(&mut self) -> Result<(), Violation> {
        let named = self.namespaces.iter().filter(|(id, _)| !self.removals.gone.contains(id));
        self.names = named.map(|(_, stored)| (stored.namespace.name.clone(), stored.namespace.id)).collect();
        self.index = self.index_of_state();
        self.memory = self.memory_of_state();
        self.keyring = self.keyring_of_state()?;
        Ok(())
    }
}
