//! Reasons for a shard to refuse all or part of a command. Like other outcomes, they are equal on every replica.

use crate::requests::RequestRefusal;
use quarry_wire::{
    grant::Class,
    ids::{ExtentId, FeedNumber, GrantId, LendNumber, NamespaceId, NodeId, PinId, RegionId, ShardId, SlotIndex},
    units::{LogTime, Offset, SlotCount, SlotSize},
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Why a slab was not evicted. The slab is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum EvictRefusal {
    /// The slab never existed or was already removed.
    #[error("grant {grant} has no slab: it never existed or was already removed")]
    UnknownSlab {
        /// The requested grant.
        grant: GrantId,
    },
    /// The slab's class forbids eviction.
    #[error("the slab of the grant {grant} is of class {class:?}, in a namespace that is not evicted")]
    NotCache {
        /// The requested grant.
        grant: GrantId,
        /// The slab's class.
        class: Class,
    },
    /// The writer can still commit to the slab.
    #[error("the grant {grant} is still open: its slab can be evicted once it is closed or expired")]
    StillGranted {
        /// The requested grant.
        grant: GrantId,
    },
    /// A value in the slab is pinned.
    #[error("the slab of grant {grant} has a pinned value: it can be evicted once its pins end")]
    Pinned {
        /// The requested grant.
        grant: GrantId,
    },
    /// The slab holds no copies.
    #[error("the slab of grant {grant} is empty")]
    Empty {
        /// The requested grant.
        grant: GrantId,
    },
}

/// Why a reported copy was not dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum CopyRefusal {
    /// The key has no value, or one of another version.
    #[error("this is not the key's current version")]
    NotCurrent,
    /// The value has no copy at the reported location.
    #[error("the value has no copy at this offset in this incarnation of the region")]
    NotThere,
    /// The copy is damaged, but the value is pinned.
    #[error("the copy is damaged, and stays until the pins on its value have ended")]
    Pinned,
    /// The stored frame matches the committed one.
    #[error("the frame is the one that was committed")]
    Intact,
}

/// Why a key was not pinned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum PinMiss {
    /// The key has no value.
    #[error("the key has no value")]
    NotFound,
    /// The key belongs to another shard.
    #[error("the key belongs to {expected}, this is {found}")]
    WrongShard {
        /// The key's shard.
        expected: ShardId,
        /// This shard.
        found: ShardId,
    },
    /// The durable value must be loaded first.
    #[error("the value has no copy in memory")]
    NotResident,
}

/// Why a pin was refused. Refusals change nothing and are not recorded, so a retry may succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum PinRefusal {
    /// The request ID was rejected.
    #[error(transparent)]
    Request(#[from] RequestRefusal),
    /// The duration is invalid.
    #[error("a pin lasts from 1 ms to {most:?}, not {found:?}: renew it")]
    Duration {
        /// Maximum duration.
        most: Duration,
        /// Requested duration.
        found: Duration,
    },
    /// The key count is out of range.
    #[error("a pin has 1 to {most} keys, not {found}: split the keys over several pins")]
    Keys {
        /// Maximum number of keys.
        most: u32,
        /// Requested number of keys.
        found: u32,
    },
    /// The owner has reached its pin limit in this shard.
    #[error("the client holds {limit} pins in this shard, which is the limit: release some, the next one ends in {} ms", .retry_after.as_millis())]
    OwnersPins {
        /// Maximum number of pins.
        limit: u32,
        /// Time until the next of these pins expires, unless renewed.
        retry_after: Duration,
    },
    /// The shard has reached its pin limit.
    #[error("the shard holds {limit} pins, which is the limit: the next one ends in {} ms", .retry_after.as_millis())]
    ShardsPins {
        /// Maximum number of pins.
        limit: u32,
        /// Time until the next of these pins expires, unless renewed.
        retry_after: Duration,
    },
}

/// Why a pin was not renewed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum RenewRefusal {
    /// The request ID was rejected.
    #[error(transparent)]
    Request(#[from] RequestRefusal),
    /// The duration is invalid.
    #[error("a pin lasts from 1 ms to {most:?}, not {found:?}: renew it again later")]
    Duration {
        /// Maximum duration.
        most: Duration,
        /// Requested duration.
        found: Duration,
    },
    /// The owner has no such pin: it expired, was released or never existed.
    #[error("the client holds no pin {pin}: it expired, was released or never existed")]
    UnknownPin {
        /// The requested pin.
        pin: PinId,
    },
}

/// Why a commit was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum CommitRefusal {
    /// A `Create` found an existing value.
    #[error("the key already has version {current}")]
    Exists {
        /// The current version.
        current: Version,
    },
    /// The key has a later version.
    #[error("the key already has the later version {current}: merge its clock and write again")]
    StaleVersion {
        /// The current version.
        current: Version,
    },
    /// A `Compare` found a different version.
    #[error("the key does not have the expected version but {current:?}")]
    CompareFailed {
        /// The current version, if the key has a value.
        current: Option<Version>,
    },
    /// The grant has expired.
    #[error("the grant expired at {expired_at}, log time is {at}: write again under a new grant")]
    GrantExpired {
        /// When it expired.
        expired_at: LogTime,
        /// Log time of the refusal.
        at: LogTime,
    },
    /// The grant was sealed below this slot.
    #[error("the grant was sealed at {fill:?}: write again under a new grant")]
    Sealed {
        /// The fill level.
        fill: SlotCount,
    },
    /// Too few holders have a valid attestation for the frame.
    #[error("{attested} holders have the frame, {needed} are needed: write again")]
    NotEnoughHolders {
        /// Attestations required.
        needed: u8,
        /// Valid attestations received.
        attested: u8,
    },
    /// The grant was never issued, or its outcomes are no longer retained.
    #[error("the grant {grant} is not known: it was never issued, or its outcomes have expired")]
    UnknownGrant {
        /// The requested grant.
        grant: GrantId,
    },
    /// The slab has no such slot.
    #[error("{slot} is beyond the slab's {slots:?}")]
    NoSuchSlot {
        /// The requested slot.
        slot: SlotIndex,
        /// Number of slots in the slab.
        slots: SlotCount,
    },
    /// The slot was committed, or refused, with another frame.
    #[error("{slot} was already used for a frame of version {version}: a slot carries one frame per grant")]
    SlotTaken {
        /// The slot.
        slot: SlotIndex,
        /// Version of the recorded frame.
        version: Version,
    },
    /// The frame does not fit in the slot.
    #[error("the frame has {found} bytes, the slot {limit}")]
    TooLarge {
        /// Bytes per slot.
        limit: u64,
        /// Bytes of the frame.
        found: u64,
    },
    /// The key belongs to another shard.
    #[error("the key belongs to {expected}, this is {found}")]
    WrongShard {
        /// The key's shard.
        expected: ShardId,
        /// This shard.
        found: ShardId,
    },
    /// The value to move was replaced, deleted or already moved.
    #[error("the key's value is not the one that was to be moved, its version is {current:?}")]
    NotCurrent {
        /// The current version, if the key has a value.
        current: Option<Version>,
    },
    /// The value to move is pinned.
    #[error("the value is pinned and cannot be moved")]
    Pinned,
    /// The commit mode does not match the grant's purpose.
    #[error("the commit mode does not match the grant's purpose")]
    Purpose,
}

/// Why a grant was refused. Refusals change nothing and are not recorded, so a retry may succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum GrantRefusal {
    /// The request ID was rejected.
    #[error(transparent)]
    Request(#[from] RequestRefusal),
    /// The shard does not know the namespace.
    #[error("{namespace} is not known at feed position {position}")]
    UnknownNamespace {
        /// The requested namespace.
        namespace: NamespaceId,
        /// The shard's feed position.
        position: FeedNumber,
    },
    /// The slot size is out of range or misaligned.
    #[error("a slot size is a multiple of 64 from {least} to {most} bytes, not {}", .found.0)]
    SlotSize {
        /// Smallest size.
        least: u32,
        /// Largest size.
        most: u64,
        /// Requested size.
        found: SlotSize,
    },
    /// The slot count is out of range.
    #[error("a slab has 1 to {most} slots, not {}", .found.0)]
    Slots {
        /// Maximum number of slots.
        most: u32,
        /// Requested number of slots.
        found: SlotCount,
    },
    /// The TTL is invalid.
    #[error("a grant lives from 1 ms to {most:?}, not {found:?}")]
    Ttl {
        /// Maximum TTL.
        most: Duration,
        /// Requested TTL.
        found: Duration,
    },
    /// Too few or too many holders were proposed.
    #[error("the namespace requires {least} to {most} holders, {found} were proposed")]
    Holders {
        /// Minimum number of holders.
        least: u8,
        /// Maximum number of holders.
        most: u8,
        /// Proposed number of holders.
        found: u32,
    },
    /// Two holders were proposed at one node.
    #[error("{node} was proposed twice")]
    SameNode {
        /// The node.
        node: NodeId,
    },
    /// The extent is not lent to this shard.
    #[error("{extent} is not lent to this shard")]
    NotLent {
        /// The extent.
        extent: ExtentId,
    },
    /// The region cannot be used now.
    #[error("{region} is not up")]
    RegionDown {
        /// The region.
        region: RegionId,
    },
    /// The slab is misaligned or exceeds the extent.
    #[error("a slab at {base} with {bytes} bytes does not lie inside {extent}")]
    OutsideExtent {
        /// The extent.
        extent: ExtentId,
        /// The proposed offset.
        base: Offset,
        /// Length in bytes.
        bytes: u64,
    },
    /// The range is in use or quarantined.
    #[error("{extent} is not free at {base}")]
    NotFree {
        /// The extent.
        extent: ExtentId,
        /// The proposed offset.
        base: Offset,
    },
    /// The namespace has exhausted its quota share in this shard.
    #[error(
        "the namespace has {used} of its {limit} bytes in this shard in use, {asked} more were requested{}",
        if *.comes_back { "; eviction or ending grants will free some" } else { "" }
    )]
    Quota {
        /// The quota share in bytes.
        limit: u64,
        /// Bytes in use, all copies counted.
        used: u64,
        /// Bytes requested, all copies counted.
        asked: u64,
        /// Whether a retry can succeed: a namespace of class `cache` evicts its own slabs.
        comes_back: bool,
    },
    /// Enough nodes have the memory, but some of them are down or cannot be reached.
    #[error("a slab needs {needed} nodes, {found} have capacity and {silent} are down or cannot be reached")]
    TooFewNodes {
        /// Nodes needed.
        needed: u8,
        /// Reachable nodes with space.
        found: u8,
        /// Unreachable nodes whose extents are large enough.
        silent: u8,
    },
    /// Too few nodes have free space.
    #[error("no space for a slab on {needed} nodes, only on {found}{}", retry_hint(.retry_after.as_ref()))]
    NoSpace {
        /// Nodes needed.
        needed: u8,
        /// Nodes with space.
        found: u8,
        /// Delay from the leader's log time until quarantined, granted or evictable space may be free; `None` if there
        /// is no such space.
        retry_after: Option<Duration>,
    },
    /// The shard has no space yet, but the directory has memory to lend.
    #[error("the slab needs {needed} nodes but fits on only {found}: waiting for the directory to lend memory")]
    NotLentYet {
        /// Nodes needed.
        needed: u8,
        /// Nodes with space.
        found: u8,
    },
}

/// The retry hint at the end of the `NoSpace` message.
fn retry_hint(retry_after: Option<&Duration>) -> String {
    retry_after.map_or_else(
        || ", and no memory is due to be freed".to_owned(),
        |after| format!("; memory may be freed in {} ms", after.as_millis()),
    )
}

/// Why a seal was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum SealRefusal {
    /// The grant is not known.
    #[error("the grant {grant} is not known: it was never issued, or its outcomes have expired")]
    UnknownGrant {
        /// The requested grant.
        grant: GrantId,
    },
    /// The fill level lies beyond the slab.
    #[error("the fill level {found:?} is beyond the slab's {slots:?}")]
    BeyondSlab {
        /// Slots of the slab.
        slots: SlotCount,
        /// The requested fill level.
        found: SlotCount,
    },
}

/// Why a key was not removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum DeleteRefusal {
    /// The key has no value.
    #[error("the key has no value")]
    NotFound,
    /// The key has a different version.
    #[error("the key has version {current}, {expected} was expected")]
    CompareFailed {
        /// The version expected.
        expected: Version,
        /// The current version.
        current: Version,
    },
    /// The key belongs to another shard.
    #[error("the key belongs to {expected}, this is {found}")]
    WrongShard {
        /// The key's shard.
        expected: ShardId,
        /// This shard.
        found: ShardId,
    },
}

/// Why an extent was not dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum DropRefusal {
    /// The shard does not hold the extent under this lend number.
    #[error("{extent} is not held under {found}, but under {held:?}")]
    NotHeld {
        /// The extent.
        extent: ExtentId,
        /// The current lend number, if the shard holds the extent.
        held: Option<LendNumber>,
        /// The requested lend number.
        found: LendNumber,
    },
    /// Part of the extent is in use or quarantined.
    #[error("{extent} has only {free} of {bytes} bytes free")]
    InUse {
        /// The extent.
        extent: ExtentId,
        /// Bytes free.
        free: u64,
        /// Size of the extent.
        bytes: u64,
    },
}

/// Why a slice of the feed was not applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum FeedRefusal {
    /// Entries between the shard's position and the slice are missing.
    #[error("the slice follows {found}, this shard is only at {position}: resend from that position")]
    Gap {
        /// The shard's position.
        position: FeedNumber,
        /// Where the slice begins.
        found: FeedNumber,
    },
    /// The entry numbers are not ascending within the slice's bounds.
    #[error("the slice is out of order at {found}")]
    OutOfOrder {
        /// The number that is out of order.
        found: FeedNumber,
    },
}
