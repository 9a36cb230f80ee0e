//! The commands that the directory's leader proposes, and their outcomes. The Raft log stores the commands.

use super::{
    HeadRefusal, HeadSwap, Labels, MemberChange, NamespaceCommand, Policy, Standing,
    extents::{LendRefusal, ReturnRefusal},
    members::MemberRefusal,
    namespaces::NamespaceRefusal,
    nodes::NodeRefusal,
    regions::RegionRefusal,
};
use crate::requests::RequestId;
use quarry_wire::{
    certificate::{Certificate, Revocations},
    ids::{
        ClusterUuid, ExtentId, FeedNumber, Generation, Incarnation, LendNumber, NamespaceId, NodeId, Ordinal, RegionId,
        RegionIndex, ShardId,
    },
    object::ObjectPolicy,
    region::RegionRecord,
    signed::{PublicKey, Signed},
};
use serde::{Deserialize, Serialize};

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
    EnableVersion9,
    /// Records the identity of a folder origin, unless it has one. The leader proposes it only in state version 9.
    IdentifyFolder {
        /// The folder's name.
        name: String,
        /// The text of its identity file.
        identity: String,
    },
    /// Changes or deletes a namespace. The leader proposes it only in state version 9.
    Namespace(NamespaceCommand),
    /// Like `EnableVersion9`, for state version 10, which includes version 9.
    EnableVersion10,
    /// The same for state version 11, which includes version 10.
    EnableVersion11,
    /// The same for state version 12, which includes version 11.
    EnableVersion12,
    /// Drains a serving data node until an incarnation of it ends. The leader proposes it only in state version 12.
    AnnounceStop {
        /// One of the node's regions.
        region: RegionId,
        /// The region's incarnation in the process that stops. The command does nothing if it has ended.
        incarnation: Incarnation,
    },
    /// Like `EnableVersion12`, for state version 13, which includes version 12.
    EnableVersion13,
    /// Replaces a head. The leader proposes it only in state version 13.
    SwapHead(HeadSwap),
    /// Like `EnableVersion13`, for state version 14, which includes version 13.
    EnableVersion14,
    /// Like `SwapHead`, whose write format is 0. The leader proposes it only in state version 14.
    SwapHeadInFormat {
        /// The swap.
        swap: HeadSwap,
        /// The head's [write format](super::Head::write_format) afterwards.
        write_format: u32,
    },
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
    /// Result of `EnableVersion9` and of each `EnableVersion`.
    Enabled,
    /// Result of `IdentifyFolder`.
    Identified,
    /// Result of `AnnounceStop`.
    StopAnnounced,
    /// Result of `SwapHead` and `SwapHeadInFormat`.
    Head(Result<(), HeadRefusal>),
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
