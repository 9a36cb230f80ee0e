//! Arming a grant: admitting it, and choosing its lane.
//!
//! These methods only change the table of claims. `memory/holdings.rs` then opens and closes the endpoints. A lane
//! accepts new slabs only for its first seconds, while it is *young*. It is *idle* if all its claims were drained.

use super::{
    ArmPlan, Claims, Closing, LaneId, NodeTime, RailId,
    refusal::ArmRefusal,
    table::{Claim, Lane, State},
};
use quarry_wire::{
    grant::{Class, Grant, GrantHolder},
    ids::{GrantId, RegionId, SlotIndex, Token, WriterId},
    limits::{LANE_LIFE_MAX, extent_bytes},
    units::Offset,
};
use std::{collections::BTreeSet, ops::Range, sync::Arc};

impl Claims {
    /// Like [`Claims::arm_on`], for rail 0.
    ///
    /// # Errors
    /// [`ArmRefusal`]. The state is unchanged.
    pub fn arm(&mut self, at: NodeTime, grant: &Arc<Grant>, writer: WriterId) -> Result<ArmPlan, ArmRefusal> {
        self.arm_on(at, grant, writer, RailId::FIRST)
    }

    /// Arms `grant` for `writer` on a lane of `rail`, or reports that it is already armed on any rail.
    ///
    /// # Errors
    /// [`ArmRefusal`]. The state is unchanged.
    pub fn arm_on(
        &mut self,
        at: NodeTime,
        grant: &Arc<Grant>,
        writer: WriterId,
        rail: RailId,
    ) -> Result<ArmPlan, ArmRefusal> {
        if writer != grant.writer {
            return Err(ArmRefusal::Writer { owner: grant.writer, found: writer });
        }
        let (holder, token, span) = self.admit(grant)?;
        let location = (holder.region.index, holder.extent);
        if let Some(claim) = self.claim(grant.id) {
            return claim.rearm(grant, &holder);
        }
        let older = self.fence_set(location, token, &span, grant.namespace)?;
        let lane = self.choose_lane(at, grant, rail, &older.lanes)?;
        let closing = self.fence(at, older);
        let opens = lane.is_none();
        let lane = lane.unwrap_or_else(|| self.open_lane(at, writer, rail));
        let on = self.lanes.get_mut(&lane).expect("the chosen lane is open and was not fenced");
        if on.is_idle() {
            on.writer = writer;
            // A durable slab keeps its lane to itself: its memory is soon granted again, which may fence the lane.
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
        let older = self.fence_set((holder.region.index, holder.extent), token, &span, grant.namespace)?;
        let closing = self.fence(at, older);
        let state = State::Open { closes_at: at.after(grant.ttl) };
        self.insert_claim(Claim { grant: Arc::clone(grant), holder, token, span, lane: None, state });
        self.own.insert(grant.id);
        Ok(closing)
    }

    /// Returns the offset of `slot` in a grant armed by [`Claims::arm_own`], or `None` once the claim is closed.
    #[must_use]
    pub fn own_slot(&self, grant: GrantId, slot: SlotIndex) -> Option<Offset> {
        if !self.own.contains(&grant) {
            return None;
        }
        let claim = self.claim(grant)?;
        claim.grant.offset(&claim.holder, slot)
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

    /// Chooses a lane of `rail` that is not about to be `fenced`, or returns `None` if a new one should be opened. In
    /// order of preference: a young lane of the same writer, a new lane, another writer's idle lane, a shared lane.
    /// Sharing comes last, because a fence closes all claims of a lane.
    fn choose_lane(
        &self,
        at: NodeTime,
        &Grant { writer, ttl, class, .. }: &Grant,
        rail: RailId,
        fenced: &BTreeSet<LaneId>,
    ) -> Result<Option<LaneId>, ArmRefusal> {
        let remaining = || self.lanes.iter().filter(|(id, lane)| lane.rail == rail && !fenced.contains(id));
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

    fn open_lane(&mut self, at: NodeTime, writer: WriterId, rail: RailId) -> LaneId {
        let id = LaneId(self.next_lane);
        self.next_lane += 1;
        let lane =
            Lane { rail, writer, is_shared: false, opened_at: at, open: BTreeSet::new(), touched: BTreeSet::new() };
        self.lanes.insert(id, lane);
        id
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
