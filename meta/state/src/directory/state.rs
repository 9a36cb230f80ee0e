//! [`Directory`]: the state of Raft group 0, and [`Directory::apply`], through which every replica passes each committed
//! command. This file also initialises a cluster and raises its generation.

use super::{
    Cluster, DirectoryCommand, DirectoryOutcome, GenerationRefusal, InitRefusal, Node, SHARDS_MAX,
    extents::Lending,
    feed::Topic,
    heads::Heads,
    index::{FeedIndex, MemoryIndex},
    lifecycle::Removals,
    members::Members,
    namespaces::{NamespaceEntry, NamespaceRefusal},
    nodes::Numbered,
    objects::OriginRecords,
    regions::RegionEntry,
};
use crate::{Feature, StateVersion, ordered::Map, requests::Requests};
use quarry_wire::{
    certificate::{Certificate, Revocations},
    ids::{CertificateSerial, ExtentId, FeedNumber, Generation, NamespaceId, NodeId, RegionId},
    keyring::Keyring,
    limits::OUTCOME_KEPT,
    object::ObjectPolicy,
    units::LogTime,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ClusterEntry {
    /// The initial parameters.
    pub(super) first: Cluster,
    pub(super) generation: Generation,
    /// Feed number at which the generation began.
    pub(super) changed: FeedNumber,
}

/// The state of the directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Directory {
    pub(super) now: LogTime,
    /// How long outcomes are kept.
    pub(super) outcome_kept: Duration,
    pub(super) cluster: Option<ClusterEntry>,
    /// Number of the newest change.
    pub(super) last: FeedNumber,
    pub(super) certificates: BTreeMap<CertificateSerial, Numbered<Certificate>>,
    pub(super) revocations: Option<Numbered<Revocations>>,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    /// IDs of removed meta nodes and forgotten data nodes.
    pub(super) retired: BTreeMap<NodeId, FeedNumber>,
    pub(super) members: Members,
    pub(super) namespaces: BTreeMap<NamespaceId, NamespaceEntry>,
    /// The highest namespace ID assigned.
    pub(super) namespace_last: NamespaceId,
    pub(super) regions: BTreeMap<RegionId, RegionEntry>,
    pub(super) extents: Map<ExtentId, Lending>,
    pub(super) requests: Requests<Result<NamespaceId, NamespaceRefusal>>,
    /// Namespace IDs by name, until the namespace is gone.
    #[serde(skip)]
    pub(super) names: BTreeMap<String, NamespaceId>,
    #[serde(skip)]
    pub(super) index: FeedIndex,
    #[serde(skip)]
    pub(super) memory: MemoryIndex,
    #[serde(skip)]
    pub(super) keyring: Option<Keyring>,
    /// `None` before state version 8. Snapshots store this field separately.
    #[serde(skip)]
    pub(super) object_policies: Option<BTreeMap<NamespaceId, ObjectPolicy>>,
    /// Whether the state has version 9. A snapshot's version stores this field.
    #[serde(skip)]
    pub(super) has_version_9: bool,
    /// The same for version 10.
    #[serde(skip)]
    pub(super) has_version_10: bool,
    /// The same for version 11.
    #[serde(skip)]
    pub(super) has_version_11: bool,
    /// The same for version 12.
    #[serde(skip)]
    pub(super) has_version_12: bool,
    /// The same for version 13.
    #[serde(skip)]
    pub(super) has_version_13: bool,
    /// The same for version 14.
    #[serde(skip)]
    pub(super) has_version_14: bool,
    /// Empty before state version 9. Snapshots store this field separately.
    #[serde(skip)]
    pub(super) origins: OriginRecords,
    /// Empty before state version 9. Snapshots store this field separately.
    #[serde(skip)]
    pub(super) removals: Removals,
    /// Empty before state version 13. Snapshots store this field separately.
    #[serde(skip)]
    pub(super) heads: Heads,
}

impl Default for Directory {
    fn default() -> Self {
        Self::new()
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
            requests: Requests::default(),
            names: BTreeMap::new(),
            index: FeedIndex::default(),
            memory: MemoryIndex::default(),
            keyring: None,
            object_policies: None,
            has_version_9: false,
            has_version_10: false,
            has_version_11: false,
            has_version_12: false,
            has_version_13: false,
            has_version_14: false,
            origins: OriginRecords::default(),
            removals: Removals::default(),
            heads: Heads::default(),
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
            DirectoryCommand::AnnounceStop { region, incarnation } => {
                self.announce_stop(region, incarnation);
                DirectoryOutcome::StopAnnounced
            }
            DirectoryCommand::ForgetNode { node } => DirectoryOutcome::Node(self.forget_node(node)),
            DirectoryCommand::CreateObjectNamespace { request, name, policy, objects } => {
                DirectoryOutcome::Namespace(self.create_object_namespace(request, &name, policy, objects))
            }
            DirectoryCommand::EnableVersion9 => self.enter(StateVersion::V9),
            DirectoryCommand::EnableVersion10 => self.enter(StateVersion::V10),
            DirectoryCommand::EnableVersion11 => self.enter(StateVersion::V11),
            DirectoryCommand::EnableVersion12 => self.enter(StateVersion::V12),
            DirectoryCommand::EnableVersion13 => self.enter(StateVersion::V13),
            DirectoryCommand::EnableVersion14 => self.enter(StateVersion::V14),
            DirectoryCommand::IdentifyFolder { name, identity } => {
                self.identify_folder(name, identity);
                DirectoryOutcome::Identified
            }
            DirectoryCommand::Namespace(command) => DirectoryOutcome::Namespace(self.apply_namespace(command)),
            DirectoryCommand::SwapHead(swap) => DirectoryOutcome::Head(self.swap_head(swap, 0)),
            DirectoryCommand::SwapHeadInFormat { swap, write_format } => {
                DirectoryOutcome::Head(self.swap_head(swap, write_format))
            }
        }
    }

    /// Raises the directory to `version`, which is at least 9.
    fn enter(&mut self, version: StateVersion) -> DirectoryOutcome {
        self.origins.exempt_up_to.get_or_insert(self.namespace_last);
        self.has_version_9 = true;
        self.has_version_10 |= version >= StateVersion::V10;
        self.has_version_11 |= version >= StateVersion::V11;
        self.has_version_12 |= version >= StateVersion::V12;
        self.has_version_13 |= version >= StateVersion::V13;
        self.has_version_14 |= version >= StateVersion::V14;
        DirectoryOutcome::Enabled
    }

    /// Whether the directory has entered `version`.
    #[must_use]
    pub const fn has_entered(&self, version: StateVersion) -> bool {
        match version {
            StateVersion::V6 => true,
            // Version 7 changes only shards, so the directory skips it.
            StateVersion::V7 | StateVersion::V8 => self.is_objects_enabled() || self.has_version_9,
            StateVersion::V9 => self.has_version_9,
            StateVersion::V10 => self.has_version_10,
            StateVersion::V11 => self.has_version_11,
            StateVersion::V12 => self.has_version_12,
            StateVersion::V13 => self.has_version_13,
            StateVersion::V14 => self.has_version_14,
        }
    }

    /// Whether the cluster's state version has `feature`.
    pub(crate) const fn supports(&self, feature: Feature) -> bool {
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
        let begun = self.add_to_feed(Topic::Generation, None);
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
        let changed = self.add_to_feed(topic, None);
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
}
