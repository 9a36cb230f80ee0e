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
//! - While `cache` memory is reused within seconds, any other close retires the lane: it takes no new slabs, so it ends
//!   before the fence comes. Writers that never report a drained claim rely on this.
//! - A closed claim never reopens. Each of its slots can be confirmed until a higher token claims the slot's bytes.
//! - A lane closes with its last open claim. If all its claims were drained, it stays *idle* for as long as it accepts
//!   new slabs, so that the writer's next slab needs no new connection.
//! - Below the lane limit, a durable slab has a lane to itself. Its memory can be granted again as soon as its pages
//!   are journaled, and that fence must not close the writer's other slabs.
//! - The node's own writes (moves) are armed once, under the same rules, and need no lane. The node checks that the
//!   claim is still open before it writes each piece ([`Claims::own_slot`]).
//!
//! This module has no signatures, endpoints, keys or clocks. Time is an argument and only bounds resource use.
//!
//! Memory use is bounded: a closed claim is removed when a higher claim covers it, or after a retention period. In the
//! latter case the extent's floor refuses every unknown grant with the same or a lower token.

mod refusal;
#[cfg(test)]
mod tests;

pub use refusal::{ArmRefusal, ConfirmRefusal};

use quarry_wire::{
    grant::{Class, Grant, GrantHolder},
    ids::{ExtentIndex, GrantId, Incarnation, LendNumber, NodeId, RegionId, RegionIndex, SlotIndex, Token, WriterId},
    limits::{GRANT_TTL_MAX, LANE_LIFE_MAX, LANE_OPEN_TO_NEW, OUTCOME_KEPT, extent_bytes},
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
    claims: Vec<GrantId>,
    /// The open lanes that these claims used.
    lanes: BTreeSet<LaneId>,
}

#[derive(Clone, Debug)]
struct Lane {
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
        let lanes: BTreeSet<LaneId> = on_lanes.filter_map(|claim| claim.lane).chain(idle).collect();
        for lane in lanes {
            self.close_lane(at, lane, &mut closing);
        }
        self.regions.remove(&region);
        self.locations.retain(|_, (of, _)| *of != region);
        self.own.retain(|id| self.locations.contains_key(id));
        closing
    }

    /// Arms `grant` for `writer`, or reports that it is already armed.
    ///
    /// # Errors
    /// [`ArmRefusal`]. The state is unchanged.
    pub fn arm(&mut self, at: NodeTime, grant: &Arc<Grant>, writer: WriterId) -> Result<ArmPlan, ArmRefusal> {
        if writer != grant.writer {
            return Err(ArmRefusal::Writer { owner: grant.writer, found: writer });
        }
        let (holder, token, span) = self.admit(grant)?;
        let location = (holder.region.index, holder.extent);
        if let Some(claim) = self.claim(grant.id) {
            return claim.rearm(grant, &holder);
        }
        let older = self.fence_set(location, token, &span)?;
        let lane = self.choose_lane(at, grant, &older.lanes)?;
        let closing = self.fence(at, older);
        let opens = lane.is_none();
        let lane = lane.unwrap_or_else(|| self.open_lane(at, writer));
        let on = self.lanes.get_mut(&lane).expect("the chosen lane is open and was not fenced");
        if on.is_idle() {
            on.writer = writer;
            on.is_shared = grant.class == Class::Cache;
        }
        on.open.insert(grant.id);
        on.touched.insert(grant.id);
        let state = State::Open { closes_at: at.after(grant.ttl) };
        self.insert_claim(Claim { grant: Arc::clone(grant), holder, token, span, lane: Some(lane), state });
        Ok(ArmPlan::New { closing, lane, opens })
    }

    /// Arms a grant for the node's own writes and returns the fence to apply first. A known grant is refused, so that
    /// no slot is written twice.
    ///
    /// # Errors
    /// [`ArmRefusal`]. The state is unchanged.
    pub fn arm_own(&mut self, at: NodeTime, grant: &Arc<Grant>) -> Result<Closing, ArmRefusal> {
        let (holder, token, span) = self.admit(grant)?;
        if self.claim(grant.id).is_some() {
            return Err(ArmRefusal::Closed { grant: grant.id });
        }
        let older = self.fence_set((holder.region.index, holder.extent), token, &span)?;
        let closing = self.fence(at, older);
        let state = State::Open { closes_at: at.after(grant.ttl) };
        self.insert_claim(Claim { grant: Arc::clone(grant), holder, token, span, lane: None, state });
        self.own.insert(grant.id);
        Ok(closing)
    }

    /// Returns the offset of `slot` in a grant armed by [`Claims::arm_own`], or `None` once the claim is closed.
    #[must_use]
    pub fn own_slot(&self, grant: GrantId, slot: SlotIndex) -> Option<Offset> {
        let claim = self.own.contains(&grant).then(|| self.claim(grant))??;
        claim.grant.offset(&claim.holder, slot)
    }

    /// Returns the claims and lanes that a grant with `token` over `span` would close.
    fn fence_set(
        &self,
        location: (RegionIndex, ExtentIndex),
        token: Token,
        span: &Range<u64>,
    ) -> Result<FenceSet, ArmRefusal> {
        let claims = match self.extent(location) {
            Some(extent) => extent.older_than(token, span)?,
            None => Vec::new(),
        };
        let lanes = claims.iter().filter_map(|id| self.claim(*id)?.lane).collect();
        Ok(FenceSet { claims, lanes })
    }

    fn fence(&mut self, at: NodeTime, older: FenceSet) -> Closing {
        let mut closing = Closing::default();
        let is_recent = |claim: &Claim| {
            claim.grant.class == Class::Cache
                && matches!(claim.state, State::Closed { at: closed, .. } if at.since(closed) < FAST_REUSE)
        };
        if older.claims.iter().filter_map(|id| self.claim(*id)).any(is_recent) {
            self.reused_at = Some(at);
        }
        for id in older.claims {
            self.close_claim(at, id, &mut closing);
        }
        for lane in older.lanes {
            self.close_lane(at, lane, &mut closing);
        }
        closing
    }

    /// Inserts a claim and removes the older claims that it covers completely.
    fn insert_claim(&mut self, claim: Claim) {
        let id = claim.grant.id;
        let location = (claim.holder.region.index, claim.holder.extent);
        let region = self.regions.get_mut(&location.0).expect("an admitted grant's region has an incarnation");
        let extent = region.extents.entry(location.1).or_default();
        extent.lend = extent.lend.max(claim.token.lend);
        for covered in extent.covered_by(&claim) {
            extent.claims.remove(&covered);
            self.locations.remove(&covered);
        }
        extent.claims.insert(id, claim);
        self.locations.insert(id, location);
    }

    /// Closes the claim of `grant` at its writer's request. Idempotent.
    ///
    /// # Errors
    /// [`ConfirmRefusal::UnknownGrant`], [`ConfirmRefusal::Writer`].
    pub fn close(&mut self, at: NodeTime, grant: GrantId, writer: WriterId) -> Result<Closing, ConfirmRefusal> {
        let lane = self.owned(grant, writer)?.lane;
        let mut closing = Closing::default();
        self.close_claim(at, grant, &mut closing);
        if self.reused_at.is_some_and(|reused| at.since(reused) < LANE_LIFE_MAX)
            && let Some(lane) = lane.and_then(|lane| self.lanes.get_mut(&lane))
        {
            lane.is_shared = false;
        }
        Ok(closing)
    }

    /// Like [`Claims::close`], for a writer whose writes to the slab have all completed.
    ///
    /// # Errors
    /// As for [`Claims::close`].
    pub fn close_drained(&mut self, at: NodeTime, grant: GrantId, writer: WriterId) -> Result<Closing, ConfirmRefusal> {
        let lane = self.owned(grant, writer)?.lane;
        if let Some(lane) = lane.and_then(|lane| self.lanes.get_mut(&lane)) {
            lane.touched.remove(&grant);
        }
        let mut closing = Closing::default();
        self.close_claim(at, grant, &mut closing);
        self.claim_mut(grant).expect("a closed claim is retained").lane = None;
        Ok(closing)
    }

    /// Closes expired claims and lanes, and removes closed claims after their retention period.
    pub fn expire(&mut self, at: NodeTime) -> Closing {
        let mut closing = Closing::default();
        let over = |claim: &Claim| matches!(claim.state, State::Open { closes_at } if closes_at <= at);
        for id in self.ids(over) {
            self.close_claim(at, id, &mut closing);
        }
        let old: Vec<LaneId> = self
            .lanes
            .iter()
            .filter(|(_, lane)| at.since(lane.opened_at) >= LANE_LIFE_MAX || (lane.is_idle() && !lane.takes_new(at)))
            .map(|(id, _)| *id)
            .collect();
        for lane in old {
            self.close_lane(at, lane, &mut closing);
        }
        let past = |claim: &Claim| {
            claim.lane.is_none()
                && matches!(claim.state, State::Closed { at: closed, .. } if at.since(closed) >= CLOSED_KEPT)
        };
        for id in self.ids(past) {
            let token = self.claim(id).expect("just listed").token;
            let location = self.locations[&id];
            let region = self.regions.get_mut(&location.0).expect("every location has a claim");
            let extent = region.extents.get_mut(&location.1).expect("every location has a claim");
            extent.floor = extent.floor.max(Some(token));
            self.forget(id);
        }
        closing
    }

    /// Closes a lane and its claims, for example after it failed to open. Its grants cannot be armed here again.
    pub fn force_lane_closed(&mut self, at: NodeTime, lane: LaneId) -> Closing {
        let mut closing = Closing::default();
        self.close_lane(at, lane, &mut closing);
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

    /// Checks that the grant names this node, the current incarnation and a span inside its extent.
    fn admit(&self, grant: &Grant) -> Result<(GrantHolder, Token, Range<u64>), ArmRefusal> {
        let not_a_holder = ArmRefusal::NotAHolder { node: self.node, grant: grant.id };
        let holder = *grant.holder(self.node).ok_or(not_a_holder)?;
        let RegionId { index, .. } = holder.region;
        let region = self.regions.get(&index).ok_or(ArmRefusal::NoIncarnation { region: holder.region })?;
        if holder.incarnation != region.incarnation {
            let current = region.incarnation;
            let found = holder.incarnation;
            return Err(ArmRefusal::Incarnation { region: holder.region, current, found });
        }
        let unit = extent_bytes(region.length);
        let start = u64::from(holder.extent.0).saturating_mul(unit);
        let extent = start.min(region.length)..start.saturating_add(unit).min(region.length);
        let span = grant.span(&holder);
        if span.start < extent.start || span.end > extent.end {
            return Err(ArmRefusal::OutOfBounds { extent, found: span });
        }
        Ok((holder, grant.token(&holder), span))
    }

    /// Chooses an open lane, or returns `None` if a new one should be opened.
    fn choose_lane(
        &self,
        at: NodeTime,
        &Grant { writer, ttl, class, .. }: &Grant,
        fenced: &BTreeSet<LaneId>,
    ) -> Result<Option<LaneId>, ArmRefusal> {
        let remaining = || self.lanes.iter().filter(|(id, _)| !fenced.contains(id));
        let young = || remaining().filter(|(_, lane)| lane.takes_new(at));
        let has_room = |lane: &Lane| lane.is_idle() || (lane.is_shared && class == Class::Cache);
        if let Some((own, _)) = young().rfind(|(_, lane)| lane.writer == writer && has_room(lane)) {
            return Ok(Some(*own));
        }
        if remaining().count() < self.lanes_max {
            return Ok(None);
        }
        if let Some((idle, _)) = young().find(|(_, lane)| lane.is_idle()) {
            return Ok(Some(*idle));
        }
        // Share a lane, chosen by writer id. Prefer lanes that accept new slabs, then lanes that outlive this grant.
        let new: Vec<LaneId> = young().map(|(id, _)| *id).collect();
        let outlives = |lane: &Lane| at.after(ttl) < lane.opened_at.after(LANE_LIFE_MAX);
        let candidates = if new.is_empty() {
            remaining().filter(|(_, lane)| outlives(lane)).map(|(id, _)| *id).collect()
        } else {
            new
        };
        if candidates.is_empty() {
            return Err(ArmRefusal::NoLane { limit: self.lanes_max });
        }
        let random = u64::from_le_bytes(writer.0[..8].try_into().expect("a writer id has 16 bytes"));
        let index = random % candidates.len() as u64;
        Ok(Some(candidates[usize::try_from(index).expect("smaller than a length")]))
    }

    fn open_lane(&mut self, at: NodeTime, writer: WriterId) -> LaneId {
        let id = LaneId(self.next_lane);
        self.next_lane += 1;
        let lane = Lane { writer, is_shared: false, opened_at: at, open: BTreeSet::new(), touched: BTreeSet::new() };
        self.lanes.insert(id, lane);
        id
    }

    /// Closes an open claim, and its lane if it was the last open one there, unless the lane can stay idle.
    fn close_claim(&mut self, at: NodeTime, id: GrantId, closing: &mut Closing) {
        let Some(claim) = self.claim_mut(id) else { return };
        if !matches!(claim.state, State::Open { .. }) {
            return;
        }
        claim.state = State::Closed { at, with_lane: false };
        let Some(lane) = claim.lane else {
            assert!(self.own.remove(&id), "an open claim has an open lane, or is this node's own");
            return;
        };
        closing.claims.push((lane, id));
        let on = self.lanes.get_mut(&lane).expect("a claim names its lane while that is open");
        on.open.remove(&id);
        if on.open.is_empty() && !(on.is_idle() && on.takes_new(at)) {
            self.close_lane(at, lane, closing);
        }
    }

    /// Closes a lane, if it is open, and every claim on it.
    fn close_lane(&mut self, at: NodeTime, lane: LaneId, closing: &mut Closing) {
        let Some(removed) = self.lanes.remove(&lane) else { return };
        closing.lanes.push(lane);
        for id in removed.touched {
            let Some(claim) = self.claim_mut(id) else { continue };
            claim.lane = None;
            if matches!(claim.state, State::Open { .. }) {
                claim.state = State::Closed { at, with_lane: true };
            }
        }
    }

    fn forget(&mut self, id: GrantId) {
        let Some((region, extent)) = self.locations.remove(&id) else { return };
        let claim = self
            .regions
            .get_mut(&region)
            .and_then(|region| region.extents.get_mut(&extent)?.claims.remove(&id))
            .expect("every location has a claim");
        if let Some(lane) = claim.lane.and_then(|lane| self.lanes.get_mut(&lane)) {
            lane.touched.remove(&id);
        }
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
        }
        assert!(self.lanes.len() <= self.lanes_max, "lanes are capped");
        assert!(self.own.iter().all(|id| self.locations.contains_key(id)), "own claims are known");
    }
}

impl Claim {
    /// Handles a repeated arm of this claim's grant.
    fn rearm(&self, grant: &Grant, holder: &GrantHolder) -> Result<ArmPlan, ArmRefusal> {
        // A new leader may have re-signed the grant. Any other difference makes it a different grant.
        let same = Grant { meta: self.grant.meta, ..grant.clone() } == *self.grant;
        if !same {
            return Err(ArmRefusal::LowerToken { highest: self.token, found: grant.token(holder) });
        }
        match (self.state, self.lane) {
            (State::Open { .. }, Some(lane)) => Ok(ArmPlan::Again { lane }),
            (State::Closed { with_lane: true, .. }, _) => Err(ArmRefusal::LaneClosed { grant: grant.id }),
            (State::Closed { .. } | State::Open { .. }, _) => Err(ArmRefusal::Closed { grant: grant.id }),
        }
    }
}

impl ExtentClaims {
    /// The claims that a grant with `token` over `span` would close.
    fn older_than(&self, token: Token, span: &Range<u64>) -> Result<Vec<GrantId>, ArmRefusal> {
        if token.lend < self.lend {
            return Err(ArmRefusal::Lending { current: self.lend, found: token.lend });
        }
        let over = || self.claims.iter().filter(|(_, claim)| overlap(&claim.span, span));
        let highest = over().map(|(_, claim)| claim.token).max().max(self.floor);
        match highest {
            Some(highest) if highest >= token => Err(ArmRefusal::LowerToken { highest, found: token }),
            _ => Ok(over().map(|(id, _)| *id).collect()),
        }
    }

    /// Returns the claims whose bytes `claim` supersedes completely. They no longer affect any decision.
    fn covered_by(&self, claim: &Claim) -> Vec<GrantId> {
        let covered = |other: &Claim| {
            other.token < claim.token && claim.span.start <= other.span.start && other.span.end <= claim.span.end
        };
        // Slabs of varying sizes reuse the same bytes within seconds, and would otherwise pile up.
        let jointly = |other: &Claim| overlap(&other.span, &claim.span) && self.is_buried(other, claim);
        self.claims.iter().filter(|(_, other)| covered(other) || jointly(other)).map(|(id, _)| *id).collect()
    }

    /// Whether `new` and the other higher claims together supersede every byte of `old`.
    fn is_buried(&self, old: &Claim, new: &Claim) -> bool {
        let higher = || self.claims.values().chain([new]).filter(|other| other.token > old.token);
        let mut from = old.span.start;
        while from < old.span.end {
            let Some(cover) = higher().find(|other| other.span.contains(&from)) else { return false };
            from = cover.span.end;
        }
        true
    }
}
