//! The behaviours of `apply` that depend on the state version, and the version that each needs.
//!
//! Leaders serve only from [`StateVersion::BASELINE`] on, but a log may begin earlier. Its entries must apply as they did
//! then: otherwise a replay would accept what was once refused, and replicas with different snapshots would diverge.
//! Durable values (version 7) and objects (version 8) are not listed, because a namespace turns those on.

use crate::version::StateVersion;

/// A behaviour that earlier state versions lack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Feature {
    /// An evicted slab's quarantine counts from its own last lease, and default watermarks follow the rate of grants.
    ColdEviction,
    /// Namespaces can be changed, cleared and deleted.
    NamespaceChanges,
    /// The directory records the identity of each folder origin.
    FolderIdentities,
    /// Objects can be put in parts.
    Multipart,
    /// The records of objects have fields that version 8 does not store.
    ObjectExtras,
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
    /// The upload of a replaced object may finish, and its successor takes its place in the queue.
    ReplacedUploads,
    /// A marker whose upload is due keeps its objects beyond their holds.
    Keeps,
    /// A shard marks the slabs whose copies a disk has overwritten, so that writing them again spends credit.
    RewriteCredit,
    /// Shards charge pins and request outcomes to their namespaces.
    MetadataBudget,
    /// A slab without copies keeps only receipts of its commits.
    Receipts,
    /// A namespace whose pins hold most of the memory does not use up the limit of the others.
    PinShares,
    /// An object whose upload is due outlives its hold.
    DueUploadsStay,
    /// A manifest can get an MD5 after its publish.
    ComputedMd5,
    /// The directory stores heads.
    Heads,
    /// A head can refuse the swaps of older clients.
    WriteFormats,
}

impl Feature {
    /// The first state version with this feature.
    pub(crate) const fn since(self) -> StateVersion {
        match self {
            Self::ColdEviction
            | Self::NamespaceChanges
            | Self::FolderIdentities
            | Self::Multipart
            | Self::ObjectExtras
            | Self::VanishedObjects
            | Self::PageMoves
            | Self::History => StateVersion::V9,
            Self::Lookup
            | Self::DiskTier
            | Self::PinnedMoves
            | Self::Digests
            | Self::PartAttempts
            | Self::ReplacedUploads => StateVersion::V10,
            Self::Keeps | Self::RewriteCredit => StateVersion::V11,
            Self::MetadataBudget | Self::Receipts | Self::PinShares => StateVersion::V12,
            Self::DueUploadsStay | Self::ComputedMd5 | Self::Heads => StateVersion::V13,
            Self::WriteFormats => StateVersion::V14,
        }
    }
}
