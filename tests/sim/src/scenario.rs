//! What a run can simulate, and the bugs that it can inject.

use quarry_datanode::journal;

/// An injected bug that the simulation must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Mutant {
    /// The log acknowledges writes before syncing them.
    AcknowledgedEarly,
    /// Leaders serve reads without confirming their leadership.
    UnconfirmedReads,
    /// Freed memory skips the quarantine after its last lease.
    NoQuarantine,
    /// A node votes with an empty folder under its old number.
    UnmarkedVoter,
    /// The second holder attests a page without waiting for its sync.
    OneFsync,
    /// Journal replay skips damaged records without reporting them.
    ReplayPastDamage,
    /// A holder forgets the older pages of a key as soon as it has journaled a newer one.
    NewerPageDisplaces,
    /// Repair commits its copy like a put, even if the value was deleted meanwhile.
    RepairResurrects,
    /// A checkpoint is newer than the journal: it claims records that are not written yet.
    CheckpointAhead,
    /// The journal keeps no free segment for cleaning.
    NoCleaningReserve,
    /// The journal may not use its reserve to rewrite pages under a new data key.
    RewriteWithoutReserve,
    /// A holder does not report a page that it has lost, so the shard keeps counting it.
    LostPageCounted,
    /// A data node joins on an empty folder although the shards list pages on its absent disk.
    EmptyFolderJoins,
    /// An uploader takes "already exists" for the success of its commit.
    TrustAny409,
    /// Block IDs lack the object's version, so the lives of a key share their staged blocks.
    UnversionedBlocks,
    /// An uploader frees the pages when it sends the commit, without a HEAD that confirms the object.
    UnpinAtCommit,
    /// A data node takes an empty mount point for the folder origin, and reports every key absent.
    UnverifiedFolder,
    /// A delete ends as soon as the origin lacks the object, although a commit may still arrive.
    NoTombstone,
    /// A data node serves a cached reply of the origin that is older than a delete.
    StaleFill,
    /// An overwrite is uploaded although a request of an earlier version may still arrive.
    NoWaitOut,
    /// Leaders give leases that eviction does not know of.
    UnrecordedLeases,
    /// Data nodes do not name their position in a shard's history.
    NoPositions,
    /// A leader takes its own silence of a data node for that of its peers.
    LeaderVotesForAll,
    /// A meta node keeps its leaderships although only its peers hear a data node.
    DeafLeaderStays,
    /// A leader without a majority keeps sending heartbeats.
    LoudLeader,
    /// A load from the disk tier does not compare the header on disk.
    UncheckedHeader,
    /// A load from the disk tier does not compare the payload's checksum.
    UncheckedPayload,
    /// The disk tier writes its last segment again after a start.
    RepeatedPositions,
    /// A load from the disk tier is committed like a put, even if the value was deleted meanwhile.
    LoadResurrects,
    /// A delete is answered from a read, which does not see a value whose disk is away.
    DeleteSkipsAbsentDisk,
    /// The disk tier writes values again without the credit of new ones.
    UnboundedRewrites,
}

impl Mutant {
    /// The cheapest scenario that reaches the bug.
    #[must_use]
    pub const fn scenario(self) -> Scenario {
        match self {
            Self::AcknowledgedEarly | Self::UnconfirmedReads | Self::UnmarkedVoter => Scenario::Cache,
            Self::TrustAny409
            | Self::UnversionedBlocks
            | Self::UnpinAtCommit
            | Self::UnverifiedFolder
            | Self::NoTombstone
            | Self::StaleFill => Scenario::Objects,
            Self::NoWaitOut => Scenario::Overwrites,
            Self::NoQuarantine | Self::UnrecordedLeases => Scenario::Eviction,
            Self::NoPositions => Scenario::Rollback,
            Self::LeaderVotesForAll | Self::DeafLeaderStays => Scenario::Grey,
            Self::LoudLeader => Scenario::Partitions,
            Self::UncheckedHeader
            | Self::UncheckedPayload
            | Self::RepeatedPositions
            | Self::LoadResurrects
            | Self::DeleteSkipsAbsentDisk
            | Self::UnboundedRewrites => Scenario::Rings,
            _ => Scenario::Journals,
        }
    }

    /// The bug, if it lies in the production code of the data node.
    pub(crate) const fn in_data_node(self) -> Option<journal::Mutant> {
        match self {
            Self::ReplayPastDamage => Some(journal::Mutant::ReplayPastDamage),
            Self::CheckpointAhead => Some(journal::Mutant::CheckpointAhead),
            Self::NoCleaningReserve => Some(journal::Mutant::NoReserve),
            Self::RewriteWithoutReserve => Some(journal::Mutant::RewriteWithoutReserve),
            Self::UncheckedHeader => Some(journal::Mutant::RingIgnoresHeader),
            Self::UncheckedPayload => Some(journal::Mutant::RingIgnoresChecksum),
            Self::RepeatedPositions => Some(journal::Mutant::RingReusesSegment),
            _ => None,
        }
    }
}

/// The workload and the components that fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Scenario {
    /// Cache values, with faults of the meta nodes.
    Cache,
    /// Durable values, with faults of the meta nodes and the data nodes.
    Durable,
    /// Durable values, with faults of the data nodes. The shards run without Raft, which is much faster.
    Journals,
    /// Objects, with faults of the origin and the uploaders. The shards run without Raft.
    Objects,
    /// Like `objects`, in a namespace with the option overwrite.
    Overwrites,
    /// Like `objects` or `overwrites`, with Raft and faults of the meta nodes.
    Uploads,
    /// Like `cache`, while slabs are evicted with a quarantine that counts from their own leases.
    Eviction,
    /// Like `journals`, and at the end the shards are rolled back to an older copy.
    Rollback,
    /// Cache values, while meta nodes cannot hear some or all data nodes.
    Grey,
    /// Cache values on five meta nodes, with arbitrary sets of cut links and crashed nodes.
    Partitions,
    /// Cache values with a disk tier, with faults of the meta nodes, the data nodes and their disks.
    Tier,
    /// Like `tier`, but the shards run without Raft.
    Rings,
}

impl Scenario {
    pub(crate) const fn metas(self) -> u64 {
        if matches!(self, Self::Partitions) { 5 } else { 3 }
    }

    pub(crate) const fn has_raft(self) -> bool {
        !matches!(self, Self::Journals | Self::Objects | Self::Overwrites | Self::Rollback | Self::Rings)
    }

    pub(crate) const fn has_tier(self) -> bool {
        matches!(self, Self::Tier | Self::Rings)
    }

    /// The command that replays a seed.
    #[must_use]
    pub fn replay_command(self, seed: u64) -> String {
        format!("cargo xtask sim --scenario {self:?} --from {seed} --seeds 1").to_lowercase()
    }
}
