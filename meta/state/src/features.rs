//! The table from each feature to the state version that it needs.
//!
//! During a rolling update, a group keeps its old state version, so that older builds can still read its log. Code asks
//! [`Shard::supports`](crate::Shard::supports) or [`Directory::supports`](crate::Directory::supports) before it uses a
//! feature. Durable values (version 7) and objects (version 8) are not listed, because a namespace turns those on.

use crate::version::StateVersion;

/// A behaviour that older builds lack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// An evicted slab's quarantine counts from its own last lease, and default watermarks follow the rate of grants.
    ColdEviction,
    /// A writer can give up slots when it seals a grant.
    AbandonedSlots,
    /// Namespaces can be changed, cleared and deleted.
    NamespaceChanges,
    /// The directory records the identity of each folder origin.
    FolderIdentities,
    /// A small object goes to its origin in one request.
    SingleRequestUploads,
    /// A namespace can let puts replace objects.
    Overwrites,
    /// Objects can be put in parts.
    Multipart,
    /// The records of objects have fields that version 8 does not store.
    ObjectExtras,
    /// An object can be a marker, which names other objects.
    Markers,
    /// A delete can require that the object has a certain version.
    ConditionalDeletes,
    /// An object that only the origin has can be deleted.
    OriginDeletes,
    /// An object that has vanished from its origin is uploaded again.
    VanishedObjects,
    /// Pages move between journals to even them out.
    PageMoves,
    /// A shard notices when the meta nodes' folders were rolled back.
    History,
    /// One call finds and pins the blocks of a prompt, within higher limits on pins.
    Lookup,
    /// Shards index the `cache` values on the data nodes' disks.
    DiskTier,
    /// A drain also moves pinned values.
    PinnedMoves,
    /// Objects and parts keep the digests that their writers state.
    Digests,
    /// Of two attempts at one part, the later one stays.
    PartAttempts,
    /// An object's key need not be portable between kinds of origin.
    AnyObjectKey,
    /// The upload of a replaced object may finish, and its successor takes its place in the queue.
    ReplacedUploads,
    /// A marker whose upload is due keeps its objects beyond their holds.
    Keeps,
    /// A retiring node's values move from disk to disk.
    DiskMoves,
    /// A shard marks the slabs whose copies a disk has overwritten, so that writing them again spends credit.
    RewriteCredit,
    /// Leaders enforce the metadata budget, and shards charge pins and request outcomes to their namespaces.
    MetadataBudget,
    /// A slab without copies keeps only receipts of its commits.
    Receipts,
    /// A namespace whose pins hold most of the memory does not use up the limit of the others.
    PinShares,
    /// A data node can drain itself until its process ends.
    StopDrains,
}

impl Feature {
    /// The first state version with this feature.
    #[must_use]
    pub const fn since(self) -> StateVersion {
        match self {
            Self::ColdEviction
            | Self::AbandonedSlots
            | Self::NamespaceChanges
            | Self::FolderIdentities
            | Self::SingleRequestUploads
            | Self::Overwrites
            | Self::Multipart
            | Self::ObjectExtras
            | Self::Markers
            | Self::ConditionalDeletes
            | Self::OriginDeletes
            | Self::VanishedObjects
            | Self::PageMoves
            | Self::History => StateVersion::V9,
            Self::Lookup
            | Self::DiskTier
            | Self::PinnedMoves
            | Self::Digests
            | Self::PartAttempts
            | Self::AnyObjectKey
            | Self::ReplacedUploads => StateVersion::V10,
            Self::Keeps | Self::DiskMoves | Self::RewriteCredit => StateVersion::V11,
            Self::MetadataBudget | Self::Receipts | Self::PinShares | Self::StopDrains => StateVersion::V12,
        }
    }
}
