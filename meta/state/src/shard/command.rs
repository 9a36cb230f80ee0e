//! Shard commands and their outcomes; `refusal` has the errors. An entry has the same outcome on every replica.

use super::durable::{DurableCommand, DurableOutcome, HistoryCommand};
use super::{
    CommitRefusal, CopyRefusal, DeleteRefusal, DropRefusal, EvictRefusal, FeedRefusal, GrantRefusal, KeepPins, PinMiss,
    PinRefusal, PinRuns, PinnedRuns, PurgeCommand, Purged, ReSignedBatch, RenewRefusal, SealRefusal, Version9Command,
};
use crate::{
    directory::FeedSlice,
    requests::{RequestId, RequestRefusal},
};
use quarry_wire::{
    frame::{FrameHeader, FrameKind},
    grant::Grant,
    ids::{
        CertificateSerial, ExtentId, FeedNumber, Generation, GrantId, Incarnation, LendNumber, NamespaceId, NodeId,
        PinId, RegionId, SlotIndex, WriterId,
    },
    key::Key,
    signed::Signature,
    units::{LogTime, Offset, SlotCount, SlotSize},
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A command for a shard.
///
/// New variants go at the end, so that old entries keep their meaning.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ShardCommand {
    /// Applies directory changes from [`crate::Directory::feed_since`].
    ApplyFeed(FeedSlice),
    /// Grants a writer a slab on the proposed holders.
    Grant {
        /// The proposing meta node, recorded as the signer.
        meta: NodeId,
        /// The writer's request.
        asked: GrantRequest,
        /// Slab locations on distinct nodes. The grant keeps their order.
        holders: Vec<Proposed>,
    },
    /// Makes written and attested frames the current versions of their keys.
    Publish(Publish),
    /// Declares that the writer will not use slots at or above `fill`.
    Seal {
        /// The grant.
        grant: GrantId,
        /// The fill level.
        fill: SlotCount,
    },
    /// Removes keys.
    Delete {
        /// Request ID, for deduplication.
        request: RequestId,
        /// Namespace of the keys.
        namespace: NamespaceId,
        /// The keys, each removed or refused on its own.
        keys: Vec<DeleteKey>,
    },
    /// Returns an extent to the directory if it is entirely free.
    DropExtent {
        /// The extent.
        extent: ExtentId,
        /// The lending to end.
        lend: LendNumber,
    },
    /// Advances log time and optionally raises the lease horizon.
    Tick {
        /// Promise that no lease ends after this log time.
        horizon: Option<LogTime>,
    },
    /// Pins the current versions of keys in place.
    Pin(PinRequest),
    /// Extends a pin.
    Renew {
        /// Request ID, for deduplication.
        request: RequestId,
        /// The pin's owner.
        owner: WriterId,
        /// The pin.
        pin: PinId,
        /// New duration from the command's log time. Never shortens the pin.
        duration: Duration,
    },
    /// Releases a pin.
    Release {
        /// The pin's owner.
        owner: WriterId,
        /// The pin.
        pin: PinId,
    },
    /// Grants a slab that its holders fill with existing values, from their own memory or from another holder's.
    GrantMove {
        /// The proposing meta node, recorded as the signer.
        meta: NodeId,
        /// The slab.
        asked: MoveRequest,
        /// Slab locations on distinct nodes. The grant keeps their order.
        holders: Vec<Proposed>,
    },
    /// Replaces batch signatures after a data node rotates its key.
    Resign {
        /// The signing node, authenticated by the leader.
        node: NodeId,
        /// The new signatures. Batches that no longer exist are skipped.
        batches: Vec<ReSignedBatch>,
    },
    /// Evicts whole slabs. Durable values stay in their journals.
    Evict {
        /// The grants of the slabs, each evicted or refused on its own.
        victims: Vec<GrantId>,
    },
    /// Drops a copy that a reader reported, if its holder's check shows damage.
    DropCopy(CheckedCopy),
    /// Records an allocation failure, so that the directory lends the shard an extent on each node.
    Want {
        /// The nodes that lacked space. Nodes without a known region are ignored.
        nodes: Vec<NodeId>,
        /// Bytes of the slot.
        bytes: u64,
    },
    /// A command of state version 7 or later.
    Durable(DurableCommand),
    /// A command of state version 9.
    Version9(Version9Command),
    /// A command of state version 9 about the shard's history.
    History(HistoryCommand),
    /// A command of state version 9 that empties a namespace.
    Purge(PurgeCommand),
    /// Raises the shard to state version 10, which includes version 9.
    EnableVersion10,
    /// A command of state version 10 that pins the hits of a lookup.
    PinRuns(PinRuns),
    /// A command of state version 10 that renews and releases many pins.
    KeepPins(KeepPins),
    /// A command of state version 10 about the disk tier.
    Tier(super::tier::TierCommand),
    /// Raises the shard to state version 11, which includes version 10.
    EnableVersion11,
    /// Raises the shard to state version 12, which includes version 11.
    EnableVersion12,
    /// Raises the shard to state version 13, which includes version 12.
    EnableVersion13,
    /// Raises the shard to state version 14, which includes version 13.
    EnableVersion14,
}

/// The result of a [`ShardCommand`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ShardOutcome {
    /// Result of `ApplyFeed`: the position afterwards.
    Feed(Result<FeedNumber, FeedRefusal>),
    /// Result of `Grant` and `GrantMove`: the unsigned grant. A leader that did not propose it sets `meta` to itself
    /// before signing.
    Grant(Result<Grant, GrantRefusal>),
    /// Result of `Publish`: one outcome per entry, in order.
    Publish(Vec<CommitOutcome>),
    /// Result of `Seal`: the effective fill level. The first seal wins.
    Seal(Result<SlotCount, SealRefusal>),
    /// Result of `Delete`: one outcome per key, in order.
    Delete(Result<Vec<Result<Deleted, DeleteRefusal>>, RequestRefusal>),
    /// Result of `DropExtent`, which is idempotent. The extent stays in [`super::Shard::returned`] until the feed
    /// confirms the return.
    DropExtent(Result<(), DropRefusal>),
    /// Result of `Tick`.
    Tick {
        /// The effective lease horizon.
        horizon: LogTime,
    },
    /// Result of `Pin`: the pin.
    Pin(Result<Pinned, PinRefusal>),
    /// Result of `Renew`: the new term.
    Renew(Result<PinTerm, RenewRefusal>),
    /// Result of `Release`.
    Release {
        /// Whether the owner held the pin.
        held: bool,
    },
    /// Result of `Resign`.
    Resign {
        /// Number of signatures replaced.
        taken: u32,
    },
    /// Result of `Evict`: one outcome per victim, in order.
    Evict(Vec<Result<Evicted, EvictRefusal>>),
    /// Result of `DropCopy`.
    DropCopy(Result<DroppedCopy, CopyRefusal>),
    /// Result of `Want`. The demand stays recorded until the shard has space on the node.
    Want,
    /// Result of `Durable`, unless it grants a slab.
    Durable(DurableOutcome),
    /// Result of [`Version9Command::Enable`] and of each `EnableVersion`.
    Enabled,
    /// Result of `History`.
    History,
    /// Result of `Purge`.
    Purge(Result<Purged, RequestRefusal>),
    /// Result of `PinRuns`.
    PinRuns(PinnedRuns),
    /// Result of `KeepPins`.
    KeepPins {
        /// The pins that were not renewed, because the owner no longer holds them.
        ended: Vec<PinId>,
    },
    /// Result of `Tier`, unless it grants a slab.
    Tier,
}

/// The effect of evicting a slab.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Evicted {
    /// Number of values removed.
    pub values: u32,
    /// Bytes released, across all copies.
    pub bytes: u64,
}

/// A holder's report after checking one of its copies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckedCopy {
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: Key,
    /// The expected version.
    pub version: Version,
    /// The copy's region. The leader has verified that it belongs to the caller.
    pub region: RegionId,
    /// The region's incarnation.
    pub incarnation: Incarnation,
    /// Where the frame begins in the region.
    pub offset: Offset,
    /// The header of the stored frame; `None` unless the frame is complete and its payload CRC matches.
    pub found: Option<FrameHeader>,
}

/// The effect of dropping a damaged copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DroppedCopy {
    /// Remaining copies in memory. At zero a `cache` value is removed.
    pub left: u8,
}

/// A request to pin values.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PinRequest {
    /// Request ID, for deduplication.
    pub request: RequestId,
    /// The reading client.
    pub owner: WriterId,
    /// Namespace of the keys.
    pub namespace: NamespaceId,
    /// The keys, at most [`quarry_wire::limits::KEYS_PER_PIN_MAX`].
    pub keys: Vec<Key>,
    /// Duration from the command's log time; at most [`quarry_wire::limits::PIN_MAX`].
    pub duration: Duration,
}

/// The result of a [`PinRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pinned {
    /// The pin; `None` if no key had a value.
    pub pin: Option<PinId>,
    /// How long it lasts unless it is renewed or released.
    pub term: PinTerm,
    /// The pinned version of each key, in order.
    pub keys: Vec<Result<Version, PinMiss>>,
}

/// How long a pin lasts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PinTerm {
    /// The requested duration. The reader measures it from when it sent the request.
    pub duration: Duration,
    /// Expiry in log time.
    pub until: LogTime,
}

/// A writer's request for a slab.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrantRequest {
    /// Request ID, for deduplication.
    pub request: RequestId,
    /// The writing client.
    pub writer: WriterId,
    /// The target namespace.
    pub namespace: NamespaceId,
    /// Bytes per slot, a multiple of 64, frame header included.
    pub slot_size: SlotSize,
    /// Slots of the slab.
    pub slots: SlotCount,
    /// Lifetime of the grant; at most [`quarry_wire::limits::GRANT_TTL_MAX`].
    pub ttl: Duration,
}

/// A request for a slab to move or load values into. It needs no deduplication: an unused grant simply expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveRequest {
    /// Namespace of the values.
    pub namespace: NamespaceId,
    /// Bytes per slot, as for a [`GrantRequest`].
    pub slot_size: SlotSize,
    /// Slots of the slab.
    pub slots: SlotCount,
    /// Lifetime of the grant; at most [`quarry_wire::limits::GRANT_TTL_MAX`].
    pub ttl: Duration,
}

/// A slab location proposed by the leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Proposed {
    /// The containing extent.
    pub extent: ExtentId,
    /// Where slot 0 begins, counted from the start of the region.
    pub base: Offset,
}

/// Frames written under one grant, with their holders' attestations.
///
/// The leader verifies the signatures against [`super::Shard::attested_batch`] before proposing. Apply rebuilds the
/// leaves and stores them with the signature.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Publish {
    /// The grant.
    pub grant: GrantId,
    /// One entry per frame, in the leaf order of the holders' Merkle trees.
    pub entries: Vec<CommitEntry>,
    /// One per holder that confirmed.
    pub attested: Vec<Attested>,
}

/// States that a slot holds a version of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommitEntry {
    /// The slot.
    pub slot: SlotIndex,
    /// The key.
    pub key: Key,
    /// Its new version.
    pub version: Version,
    /// The frame kind.
    pub kind: FrameKind,
    /// Bytes of payload.
    pub payload_bytes: u64,
    /// CRC-32C of the payload.
    pub payload_crc: u32,
    /// The commit's precondition.
    pub mode: Mode,
}

/// The precondition of a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Mode {
    /// The key has no value.
    Create,
    /// The key has no value, or a lower version.
    Replace,
    /// The key's version equals `expected` and is lower than the new one.
    Compare {
        /// The expected version; `None` expects no value.
        expected: Option<Version>,
    },
    /// The key's current value is this frame, stored at `from`, and no pin forbids its move. Move grants accept only
    /// this mode, and other grants refuse it.
    Move {
        /// The source slot.
        from: SlotRef,
    },
}

/// Identifies one slot of a grant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct SlotRef {
    /// The grant.
    pub grant: GrantId,
    /// The slot of its slab.
    pub slot: SlotIndex,
}

/// A holder's signature over the entries of a [`Publish`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attested {
    /// The holder.
    pub node: NodeId,
    /// The entries that the signature covers.
    pub covers: Covers,
    /// Generation in which it was signed.
    pub generation: Generation,
    /// Certificate of the key that signed.
    pub serial: CertificateSerial,
    /// The signature over the batch.
    pub signature: Signature,
}

/// Which entries are the leaves of a holder's tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Covers {
    /// All, in order.
    All,
    /// Only these entries, by ascending index. The holder refused the others.
    Only(Vec<u32>),
}

/// A key to remove.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteKey {
    /// The key.
    pub key: Key,
    /// If set, the key is removed only at this version.
    pub expected: Option<Version>,
}

/// A key was removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Deleted {
    /// The removed version.
    pub version: Version,
}

/// The result of one entry of a [`Publish`].
pub type CommitOutcome = Result<Committed, CommitRefusal>;

/// A successful commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Committed {
    /// This slot became the key's current version.
    Applied,
    /// The key already had this version in another slot, so this slot is released.
    AlreadyCurrent,
}
