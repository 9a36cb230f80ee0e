//! Claims decide which writer may write which bytes of this node's memory. `holdings.rs` enforces the decisions.
//!
//! Each armed grant has a claim, which records its span, token, lane and state. The protocol's model depends on each of
//! these rules:
//!
//! - A grant is armed only if its token exceeds every token ever armed on its bytes, including those of closed claims.
//! - Arming closes every older overlapping claim and every lane that such a claim used, because a write in flight on
//!   that lane would otherwise continue. All other claims on those lanes close too (*Fenced writers*).
//! - A claim that its writer closed as *drained*, with all its writes completed, has left its lane. Its bytes are reused
//!   without a fence (`tests/models/src/drain.rs`).
//! - A writer that is limited to namespaces is believed only within the claim's namespace. A grant of another one over
//!   those bytes still closes the lane.
//! - While `cache` memory is reused within seconds, any other close retires the lane: it takes no new slabs, so it ends
//!   before the fence comes. Writers that never report a drained claim rely on this.
//! - A closed claim never reopens. Each of its slots can be confirmed until a higher token claims the slot's bytes.
//! - A lane closes with its last open claim. If all its claims were drained, it stays *idle* for as long as it accepts
//!   new slabs, so that the writer's next slab needs no new connection.
//! - Below the lane limit, a durable slab has a lane to itself. Its memory can be granted again as soon as its pages
//!   are journaled, and that fence must not close the writer's other slabs.
//! - A lane lives on one rail, and a claim never changes its lane. The rules above do not depend on rails
//!   (`tests/models/src/rails.rs`).
//! - The node's own writes (moves) are armed once, under the same rules, and need no lane. The node checks that the
//!   claim is still open before it writes each piece ([`Claims::own_slot`]).
//!
//! This module has no signatures, endpoints, keys or clocks. Time is an argument and only bounds resource use.
//!
//! Memory use is bounded: a closed claim is removed when a higher claim covers it, or after a retention period. In the
//! latter case the extent's floor refuses every unknown grant with the same or a lower token.

mod arming;
mod closing;
mod refusal;
#[cfg(test)]
mod tests;

pub use refusal::{ArmRefusal, ConfirmRefusal};

use quarry_wire::{
    grant::{Grant, GrantHolder},
    ids::{
        ExtentIndex, GrantId, Incarnation, LendNumber, NamespaceId, NodeId, RegionIndex, SlotIndex, Token, WriterId,
    },
    limits::{GRANT_TTL_MAX, LANE_LIFE_MAX, LANE_OPEN_TO_NEW, OUTCOME_KEPT},
    units::Offset,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

/// Retention of a closed claim. A commit may be retried for as long as the shard retains its outcome.
const CLOSED_KEPT: Duration = Duration::from_secs(OUTCOME_KEPT.as_secs() + GRANT_TTL_MAX.as_secs());

/// Memory that is reused this soon after its claim closed may find the lane still in use.
const FAST_REUSE: Duration = LANE_OPEN_TO_NEW.saturating_mul(2);

// A claim must outlive its lane. Otherwise, arming over its bytes would leave the lane open.
const _: () = assert!(CLOSED_KEPT.as_secs() > LANE_LIFE_MAX.as_secs());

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
    superseded: Vec<(Range<u64>, Token)>,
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

/// All claims and lanes of one node.
#[derive(Clone, Debug)]
pub struct Claims {
    node: NodeId,
    lanes_max: usize,
    regions: BTreeMap<RegionIndex, RegionClaims>,
    /// The region and extent of each claim. Invariant: lists exactly the claims in `regions`.
    locations: BTreeMap<GrantId, (RegionIndex, ExtentIndex)>,
    /// Open claims for the node's own writes.
    own: BTreeSet<GrantId>,
    /// Open lanes. Invariant: each has an open claim, or is idle.
    lanes: BTreeMap<LaneId, Lane>,
    next_lane: u64,
    /// When a grant last reused `cache` memory whose claim had just closed.
    reused_at: Option<NodeTime>,
    /// When such memory last went to another namespace.
    crossed_at: Option<NodeTime>,
}

/// The claims of a region's current incarnation.
#[derive(Clone, Debug)]
struct RegionClaims {
    incarnation: Incarnation,
    length: u64,
    extents: BTreeMap<ExtentIndex, ExtentClaims>,
}

/// A slab lies inside one extent, so only claims of the same extent overlap.
#[derive(Clone, Debug, Default)]
struct ExtentClaims {
    /// Highest lend number seen. Monotonic.
    lend: LendNumber,
    /// Highest token of the claims removed after their retention period. Monotonic.
    floor: Option<Token>,
    claims: BTreeMap<GrantId, Claim>,
    /// These outlast their claims, and matter for as long as their lanes are open.
    doubts: Vec<Doubt>,
}

/// Bytes that a limited writer has called drained.
#[derive(Clone, Debug)]
struct Doubt {
    span: Range<u64>,
    namespace: NamespaceId,
    lane: LaneId,
}

#[derive(Clone, Debug)]
struct Claim {
    grant: Arc<Grant>,
    holder: GrantHolder,
    token: Token,
    span: Range<u64>,
    /// The claim's lane, for as long as a write may arrive through it. `None` for the node's own writes.
    lane: Option<LaneId>,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Open { closes_at: NodeTime },
    Closed { at: NodeTime, with_lane: bool },
}

/// The older claims and lanes that a new claim closes.
struct FenceSet {
    /// The namespace of the new claim.
    namespace: NamespaceId,
    claims: Vec<GrantId>,
    /// The open lanes that these claims used.
    lanes: BTreeSet<LaneId>,
}

#[derive(Clone, Debug)]
struct Lane {
    rail: RailId,
    /// The writer that is connected to the lane. At the lane limit, others may share it.
    writer: WriterId,
    /// Whether further `cache` slabs of that writer use the lane. False if it carries a durable slab or is retired.
    is_shared: bool,
    opened_at: NodeTime,
    /// The open claims on this lane.
    open: BTreeSet<GrantId>,
    /// All retained claims that used this lane, open or closed, unless they were drained.
    touched: BTreeSet<GrantId>,
}

impl Lane {
    fn takes_new(&self, at: NodeTime) -> bool {
        at.since(self.opened_at) < LANE_OPEN_TO_NEW
    }

    /// Whether all its claims were drained, so that no write can arrive through it.
    fn is_idle(&self) -> bool {
        self.touched.is_empty()
    }
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

impl Claims {
    /// Creates a table without regions or claims.
    #[must_use]
    pub const fn new(node: NodeId, lanes_max: usize) -> Self {
        Self {
            node,
            lanes_max,
            regions: BTreeMap::new(),
            locations: BTreeMap::new(),
            own: BTreeSet::new(),
            lanes: BTreeMap::new(),
            next_lane: 0,
            reused_at: None,
            crossed_at: None,
        }
    }

    /// The node whose claims these are.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Starts a new incarnation of a region.
    ///
    /// # Panics
    /// If the previous incarnation was not voided, because its lanes could still reach the memory.
    pub fn begin(&mut self, region: RegionIndex, incarnation: Incarnation, length: u64) {
        let before = self.regions.insert(region, RegionClaims { incarnation, length, extents: BTreeMap::new() });
        assert!(before.is_none(), "{region} begins {incarnation} before its previous incarnation was voided");
    }

    /// Ends a region's incarnation: closes every lane that is idle or can reach its memory, and removes its claims.
    pub fn void(&mut self, at: NodeTime, region: RegionIndex) -> Closing {
        let mut closing = Closing::default();
        let Some(removed) = self.regions.get(&region) else { return closing };
        let on_lanes = removed.extents.values().flat_map(|extent| extent.claims.values());
        let idle = self.lanes.iter().filter(|(_, lane)| lane.is_idle()).map(|(id, _)| *id);
        let doubted = removed.extents.values().flat_map(|extent| &extent.doubts).map(|doubt| doubt.lane);
        let lanes: BTreeSet<LaneId> = on_lanes.filter_map(|claim| claim.lane).chain(idle).chain(doubted).collect();
        for lane in lanes {
            self.close_lane(at, lane, &mut closing);
        }
        self.regions.remove(&region);
        self.locations.retain(|_, (of, _)| *of != region);
        self.own.retain(|id| self.locations.contains_key(id));
        closing
    }

    /// Returns the slots of `grant` that can be confirmed. The claim may be open or closed.
    ///
    /// # Errors
    /// [`ConfirmRefusal::UnknownGrant`], [`ConfirmRefusal::Writer`]. Single slots are refused by [`Confirmable::slot`].
    pub fn confirmable(&self, grant: GrantId, writer: WriterId) -> Result<Confirmable, ConfirmRefusal> {
        let claim = self.owned(grant, writer)?;
        let extent = self.extent(self.locations[&grant]).expect("every location has a claim");
        let higher = |other: &&Claim| other.token > claim.token && overlap(&other.span, &claim.span);
        let superseded = extent.claims.values().filter(higher).map(|other| (other.span.clone(), other.token)).collect();
        Ok(Confirmable { grant: Arc::clone(&claim.grant), holder: claim.holder, superseded })
    }

    /// Whether the claim of `grant` is retained, open or closed.
    pub(crate) fn is_known(&self, grant: GrantId) -> bool {
        self.locations.contains_key(&grant)
    }

    pub(crate) fn is_open(&self, grant: GrantId) -> bool {
        self.claim(grant).is_some_and(|claim| matches!(claim.state, State::Open { .. }))
    }

    /// The number of open claims.
    #[must_use]
    pub fn open_claims(&self) -> usize {
        self.lanes.values().map(|lane| lane.open.len()).sum::<usize>() + self.own.len()
    }

    /// The number of open lanes.
    #[must_use]
    pub fn open_lanes(&self) -> usize {
        self.lanes.len()
    }

    /// The number of retained claims, including closed ones.
    #[must_use]
    pub fn known_claims(&self) -> usize {
        self.locations.len()
    }

    fn owned(&self, grant: GrantId, writer: WriterId) -> Result<&Claim, ConfirmRefusal> {
        let claim = self.claim(grant).ok_or(ConfirmRefusal::UnknownGrant { grant })?;
        let owner = claim.grant.writer;
        if owner == writer { Ok(claim) } else { Err(ConfirmRefusal::Writer { owner, found: writer }) }
    }

    fn ids(&self, predicate: impl Fn(&Claim) -> bool) -> Vec<GrantId> {
        let extents = self.regions.values().flat_map(|region| region.extents.values());
        let claims = extents.flat_map(|extent| extent.claims.iter());
        claims.filter(|(_, claim)| predicate(claim)).map(|(id, _)| *id).collect()
    }

    fn extent(&self, (region, extent): (RegionIndex, ExtentIndex)) -> Option<&ExtentClaims> {
        self.regions.get(&region)?.extents.get(&extent)
    }

    fn claim(&self, id: GrantId) -> Option<&Claim> {
        self.extent(*self.locations.get(&id)?)?.claims.get(&id)
    }

    fn claim_mut(&mut self, id: GrantId) -> Option<&mut Claim> {
        let (region, extent) = self.locations.get(&id)?;
        self.regions.get_mut(region)?.extents.get_mut(extent)?.claims.get_mut(&id)
    }

    /// Checks the internal invariants.
    #[cfg(test)]
    fn check(&self) {
        let extents = self.regions.values().flat_map(|region| region.extents.values());
        let claims: Vec<(&GrantId, &Claim)> = extents.flat_map(|extent| extent.claims.iter()).collect();
        assert_eq!(claims.len(), self.locations.len(), "every claim has exactly one location");
        for (id, claim) in claims {
            let open = matches!(claim.state, State::Open { .. });
            let on = claim.lane.map(|lane| self.lanes.get(&lane).expect("a claim names open lanes only"));
            let on_lane = on.is_some_and(|lane| lane.open.contains(id));
            assert!(!(on_lane && self.own.contains(id)), "own claims have no lane");
            assert_eq!(
                open,
                on_lane || self.own.contains(id),
                "open claims are open on their lane, or this node's own"
            );
            assert!(on.is_none_or(|lane| lane.touched.contains(id)), "a lane lists every claim that used it");
        }
        for lane in self.lanes.values() {
            assert_eq!(lane.open.is_empty(), lane.is_idle(), "a lane outlasts its claims only if all were drained");
            assert!(lane.open.is_subset(&lane.touched), "open claims were armed");
            let on_rail = self.lanes.values().filter(|other| other.rail == lane.rail);
            assert!(on_rail.count() <= self.lanes_max, "lanes are capped");
        }
        assert!(self.own.iter().all(|id| self.locations.contains_key(id)), "own claims are known");
    }
}
