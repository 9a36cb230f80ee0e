//! Reasons for refusing to arm a grant or to confirm a slot.

use quarry_wire::{
    ids::{GrantId, Incarnation, LendNumber, NodeId, RegionId, SlotIndex, Token, WriterId},
    units::SlotCount,
};
use std::ops::Range;

/// Why a grant is not armed here.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ArmRefusal {
    /// This node is not a holder of the grant.
    #[error("{node} holds no slab of {grant}")]
    NotAHolder {
        /// This node.
        node: NodeId,
        /// The grant.
        grant: GrantId,
    },
    /// The grant belongs to another writer.
    #[error("the grant belongs to writer {owner}, not to {found}")]
    Writer {
        /// The grant's writer.
        owner: WriterId,
        /// The caller.
        found: WriterId,
    },
    /// The region is still being registered.
    #[error("{region} has no incarnation now")]
    NoIncarnation {
        /// The region.
        region: RegionId,
    },
    /// The grant is for another incarnation of the region.
    #[error("{region} is in {current}, the grant is for {found}")]
    Incarnation {
        /// The region.
        region: RegionId,
        /// The region's current incarnation.
        current: Incarnation,
        /// The grant's incarnation.
        found: Incarnation,
    },
    /// The slab is outside the grant's extent, or the extent is outside the region.
    #[error("the slab {found:?} does not lie inside its extent {extent:?}")]
    OutOfBounds {
        /// The extent's byte range, clipped to the region.
        extent: Range<u64>,
        /// Bytes of the slab.
        found: Range<u64>,
    },
    /// The extent was lent again after the grant was issued.
    #[error("stale grant: the extent is at {current}, the grant has {found}")]
    Lending {
        /// The highest lend number seen for this extent.
        current: LendNumber,
        /// The grant's lend number.
        found: LendNumber,
    },
    /// A grant with this token or a higher one was armed on some of these bytes.
    #[error("{highest} was armed on some of these bytes, the grant has {found}")]
    LowerToken {
        /// The highest token armed on these bytes.
        highest: Token,
        /// The grant's token.
        found: Token,
    },
    /// The grant was armed before and its claim is closed.
    #[error("{grant} is closed and cannot be armed again in this incarnation")]
    Closed {
        /// The grant.
        grant: GrantId,
    },
    /// The grant's claim was closed together with its lane.
    #[error("the data node closed the lane of {grant}: request a new grant; completed writes can still be committed")]
    LaneClosed {
        /// The grant.
        grant: GrantId,
    },
    /// The lane limit is reached and no open lane accepts another slab.
    #[error("all {limit} lanes (fabric.lanes_max) are in use and none accepts another slab")]
    NoLane {
        /// Maximum number of open lanes.
        limit: usize,
    },
}

/// Why a grant, or one of its slots, cannot be confirmed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ConfirmRefusal {
    /// The grant was not armed in this incarnation of its region, or its claim is no longer retained.
    #[error("{grant} was not armed here in this incarnation, or closed long ago")]
    UnknownGrant {
        /// The grant.
        grant: GrantId,
    },
    /// The grant belongs to another writer.
    #[error("the grant belongs to writer {owner}, not to {found}")]
    Writer {
        /// The grant's writer.
        owner: WriterId,
        /// The caller.
        found: WriterId,
    },
    /// The slab has no such slot.
    #[error("the slab has {slots} slots, there is no {slot}", slots = slots.0)]
    NoSuchSlot {
        /// The slot.
        slot: SlotIndex,
        /// The slab's slot count.
        slots: SlotCount,
    },
    /// A higher token has claimed the slot's bytes since.
    #[error("{slot} was claimed since by {by}")]
    Superseded {
        /// The slot.
        slot: SlotIndex,
        /// The higher token.
        by: Token,
    },
}
