//! The table of a data node's claims and lanes, which says which writer may write which bytes. `arming` and `closing`
//! change it, by the rules in the parent module. `memory/holdings.rs` calls it and enforces its decisions.

use super::{
    ConfirmRefusal,
    types::{Closing, Confirmable, LaneId, NodeTime, RailId},
};
use quarry_wire::{
    grant::{Grant, GrantHolder},
    ids::{ExtentIndex, GrantId, Incarnation, LendNumber, NamespaceId, NodeId, RegionIndex, Token, WriterId},
    limits::{GRANT_TTL_MAX, LANE_LIFE_MAX, LANE_OPEN_TO_NEW, OUTCOME_KEPT},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

/// Retention of a closed claim. A commit may be retried for as long as the shard retains its outcome.
pub(super) const CLOSED_KEPT: Duration = Duration::from_secs(OUTCOME_KEPT.as_secs() + GRANT_TTL_MAX.as_secs());

/// Memory that is reused this soon after its claim closed may find the lane still in use.
pub(super) const FAST_REUSE: Duration = LANE_OPEN_TO_NEW.saturating_mul(2);

// A claim must outlive its lane. Otherwise, arming over its bytes would leave the lane open.
const _: () = assert!(CLOSED_KEPT.as_secs() > LANE_LIFE_MAX.as_secs());

/// All claims and lanes of one node.
#[derive(Clone, Debug)]
pub struct Claims {
    pub(super) node: NodeId,
    pub(super) lanes_max: usize,
    pub(super) regions: BTreeMap<RegionIndex, RegionClaims>,
    /// The region and extent of each claim. Invariant: lists exactly the claims in `regions`.
    pub(super) locations: BTreeMap<GrantId, (RegionIndex, ExtentIndex)>,
    /// Open claims for the node's own writes.
    pub(super) own: BTreeSet<GrantId>,
    /// Open lanes. Invariant: each has an open claim, or is idle.
    pub(super) lanes: BTreeMap<LaneId, Lane>,
    pub(super) next_lane: u64,
    /// When a grant last reused `cache` memory whose claim had just closed.
    pub(super) reused_at: Option<NodeTime>,
    /// When such memory last went to another namespace.
    pub(super) crossed_at: Option<NodeTime>,
}

/// The claims of a region's current incarnation.
#[derive(Clone, Debug)]
pub(super) struct RegionClaims {
    pub(super) incarnation: Incarnation,
    pub(super) length: u64,
    pub(super) extents: BTreeMap<ExtentIndex, ExtentClaims>,
}

/// A slab lies inside one extent, so only claims of the same extent overlap.
#[derive(Clone, Debug, Default)]
pub(super) struct ExtentClaims {
    /// Highest lend number seen. Monotonic.
    pub(super) lend: LendNumber,
    /// Highest token of the claims removed after their retention period. No token up to it is armed. Monotonic.
    pub(super) floor: Option<Token>,
    pub(super) claims: BTreeMap<GrantId, Claim>,
    /// These outlast their claims, and matter for as long as their lanes are open.
    pub(super) doubts: Vec<Doubt>,
}

/// The bytes of a claim that was closed as drained by a writer whose credentials are limited to some namespaces. The
/// writer may have lied, so `lane` is still fenced if the bytes are granted to another namespace.
#[derive(Clone, Debug)]
pub(super) struct Doubt {
    pub(super) span: Range<u64>,
    pub(super) namespace: NamespaceId,
    pub(super) lane: LaneId,
}

#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) grant: Arc<Grant>,
    pub(super) holder: GrantHolder,
    pub(super) token: Token,
    pub(super) span: Range<u64>,
    /// The claim's lane, for as long as a write may arrive through it. `None` for the node's own writes.
    pub(super) lane: Option<LaneId>,
    pub(super) state: State,
}

/// The state of a claim. `with_lane` means that the claim was still open when its lane was closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    Open { closes_at: NodeTime },
    Closed { at: NodeTime, with_lane: bool },
}

/// The older claims and lanes that a new claim closes.
pub(super) struct FenceSet {
    /// The namespace of the new claim.
    pub(super) namespace: NamespaceId,
    pub(super) claims: Vec<GrantId>,
    /// The open lanes that these claims used.
    pub(super) lanes: BTreeSet<LaneId>,
}

#[derive(Clone, Debug)]
pub(super) struct Lane {
    pub(super) rail: RailId,
    /// The writer that is connected to the lane. At the lane limit, others may share it.
    pub(super) writer: WriterId,
    /// Whether further `cache` slabs of that writer use the lane. False if a fence is likely to close it soon: it
    /// carries a durable slab, or a claim that was closed undrained while memory is being reused quickly.
    pub(super) is_shared: bool,
    pub(super) opened_at: NodeTime,
    /// The open claims on this lane.
    pub(super) open: BTreeSet<GrantId>,
    /// All retained claims that used this lane, open or closed, unless they were drained.
    pub(super) touched: BTreeSet<GrantId>,
}

impl Lane {
    pub(super) fn takes_new(&self, at: NodeTime) -> bool {
        at.since(self.opened_at) < LANE_OPEN_TO_NEW
    }

    /// Whether all its claims were drained, so that no write can arrive through it.
    pub(super) fn is_idle(&self) -> bool {
        self.touched.is_empty()
    }
}

pub(super) fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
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

    pub(super) fn owned(&self, grant: GrantId, writer: WriterId) -> Result<&Claim, ConfirmRefusal> {
        let claim = self.claim(grant).ok_or(ConfirmRefusal::UnknownGrant { grant })?;
        let owner = claim.grant.writer;
        if owner == writer { Ok(claim) } else { Err(ConfirmRefusal::Writer { owner, found: writer }) }
    }

    pub(super) fn ids(&self, predicate: impl Fn(&Claim) -> bool) -> Vec<GrantId> {
        let extents = self.regions.values().flat_map(|region| region.extents.values());
        let claims = extents.flat_map(|extent| extent.claims.iter());
        claims.filter(|(_, claim)| predicate(claim)).map(|(id, _)| *id).collect()
    }

    pub(super) fn extent(&self, (region, extent): (RegionIndex, ExtentIndex)) -> Option<&ExtentClaims> {
        self.regions.get(&region)?.extents.get(&extent)
    }

    pub(super) fn claim(&self, id: GrantId) -> Option<&Claim> {
        self.extent(*self.locations.get(&id)?)?.claims.get(&id)
    }

    pub(super) fn claim_mut(&mut self, id: GrantId) -> Option<&mut Claim> {
        let (region, extent) = self.locations.get(&id)?;
        self.regions.get_mut(region)?.extents.get_mut(extent)?.claims.get_mut(&id)
    }

    /// Checks the internal invariants.
    #[cfg(test)]
    pub(super) fn check(&self) {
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
