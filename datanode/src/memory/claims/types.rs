//! The arguments and results of calls to the table of claims. The table only decides: its results tell
//! `memory/holdings.rs` which lanes to open or close, and which slots can be confirmed.

use super::{ConfirmRefusal, table::overlap};
use quarry_wire::{
    grant::{Grant, GrantHolder},
    ids::{GrantId, SlotIndex, Token},
    units::Offset,
};
use std::{ops::Range, sync::Arc, time::Duration};

/// The node's monotonic time, counted from its start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct NodeTime(pub Duration);

impl NodeTime {
    pub(crate) fn after(self, span: Duration) -> Self {
        Self(self.0.saturating_add(span))
    }
    pub(crate) fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// Identifies a lane of this node. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LaneId(pub u64);

/// The number of one of this node's rails.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RailId(pub u32);

impl RailId {
    /// The rail that region records name while it has a link.
    pub const FIRST: Self = Self(0);
}

/// The claims and lanes that the caller must close before it issues another key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use = "a claim is closed only when its write region and lane are"]
pub struct Closing {
    /// Write regions, each on a lane that may stay open.
    pub claims: Vec<(LaneId, GrantId)>,
    /// Lanes to close, with all their write regions.
    pub lanes: Vec<LaneId>,
}

impl Closing {
    /// Whether there is nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.claims.is_empty() && self.lanes.is_empty()
    }
}

/// The steps that arm a grant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ArmPlan {
    /// The grant is already armed. The caller returns the same key.
    Again {
        /// The grant's lane.
        lane: LaneId,
    },
    /// The grant is newly armed.
    New {
        /// The fence, which must be applied first.
        closing: Closing,
        /// The grant's lane.
        lane: LaneId,
        /// Whether the caller must open the lane.
        opens: bool,
    },
}

/// A snapshot of which slots of an armed grant can be confirmed.
#[derive(Clone, Debug)]
pub struct Confirmable {
    /// The grant.
    pub grant: Arc<Grant>,
    /// This node's holder entry in the grant.
    pub holder: GrantHolder,
    /// Bytes that higher tokens have claimed since.
    pub(super) superseded: Vec<(Range<u64>, Token)>,
}

impl Confirmable {
    /// Returns the offset of `slot`, if the slot can be confirmed.
    ///
    /// # Errors
    /// [`ConfirmRefusal::NoSuchSlot`], [`ConfirmRefusal::Superseded`].
    pub fn slot(&self, slot: SlotIndex) -> Result<Offset, ConfirmRefusal> {
        let Some(offset) = self.grant.offset(&self.holder, slot) else {
            return Err(ConfirmRefusal::NoSuchSlot { slot, slots: self.grant.slots });
        };
        let span = offset.0..offset.0 + u64::from(self.grant.slot_size.0);
        match self.superseded.iter().find(|(taken, _)| overlap(taken, &span)) {
            Some((_, by)) => Err(ConfirmRefusal::Superseded { slot, by: *by }),
            None => Ok(offset),
        }
    }
}
