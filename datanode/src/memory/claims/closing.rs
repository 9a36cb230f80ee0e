//! Closing claims and lanes: by their writer, by time, and to fence them for a newer grant.
//!
//! These methods only change the table of claims, and return a `Closing` with the endpoints that the caller must close.
//! A writer whose credentials are limited to some namespaces could falsely call its claim drained. The table then keeps
//! a *doubt*: it fences that writer's lane after all if the bytes are granted to another namespace.

use super::{
    Claims, Closing, LaneId, NodeTime,
    refusal::{ArmRefusal, ConfirmRefusal},
    table::{CLOSED_KEPT, Claim, Doubt, ExtentClaims, FAST_REUSE, FenceSet, State, overlap},
};
use quarry_wire::{
    grant::Class,
    ids::{ExtentIndex, GrantId, NamespaceId, RegionIndex, Token, WriterId},
    limits::LANE_LIFE_MAX,
};
use std::ops::Range;

impl Claims {
    /// Returns the claims and lanes that a grant with `token` over `span` would close.
    pub(super) fn fence_set(
        &self,
        location: (RegionIndex, ExtentIndex),
        token: Token,
        span: &Range<u64>,
        namespace: NamespaceId,
    ) -> Result<FenceSet, ArmRefusal> {
        let claims = match self.extent(location) {
            Some(extent) => extent.older_than(token, span)?,
            None => Vec::new(),
        };
        let doubts = self.extent(location).into_iter().flat_map(|extent| &extent.doubts);
        let doubted = doubts.filter(|it| it.namespace != namespace && overlap(&it.span, span)).map(|it| it.lane);
        let lanes = claims.iter().filter_map(|id| self.claim(*id)?.lane).chain(doubted).collect();
        Ok(FenceSet { namespace, claims, lanes })
    }

    /// Closes the `older` claims and lanes. Also notes whether `cache` memory is being reused soon after its claim
    /// closed, and whether it then goes to another namespace. `close` and `close_doubted` use that to foresee fences.
    pub(super) fn fence(&mut self, at: NodeTime, older: FenceSet) -> Closing {
        let mut closing = Closing::default();
        let is_recent = |claim: &Claim| {
            claim.grant.class == Class::Cache
                && matches!(claim.state, State::Closed { at: closed, .. } if at.since(closed) < FAST_REUSE)
        };
        let claims = older.claims.iter().filter_map(|id| self.claim(*id));
        // This is `None` without a recent claim, and otherwise says whether any of them is of another namespace.
        let crosses = claims.filter(|it| is_recent(it)).map(|it| it.grant.namespace != older.namespace).max();
        if let Some(crosses) = crosses {
            self.reused_at = Some(at);
            if crosses {
                self.crossed_at = Some(at);
            }
        }
        for id in older.claims {
            self.close_claim(at, id, &mut closing);
        }
        for lane in older.lanes {
            self.close_lane(at, lane, &mut closing);
        }
        closing
    }

    /// Closes the claim of `grant` at its writer's request. Idempotent.
    ///
    /// # Errors
    /// [`ConfirmRefusal::UnknownGrant`], [`ConfirmRefusal::Writer`].
    pub fn close(&mut self, at: NodeTime, grant: GrantId, writer: WriterId) -> Result<Closing, ConfirmRefusal> {
        let lane = self.owned(grant, writer)?.lane;
        let mut closing = Closing::default();
        self.close_claim(at, grant, &mut closing);
        // While memory is reused quickly, a fence will soon close this lane. Keep the writer's next slabs off it.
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

    /// Like [`Claims::close_drained`], for a writer that must not reach other namespaces even if it lies.
    ///
    /// # Errors
    /// As for [`Claims::close`].
    pub fn close_doubted(&mut self, at: NodeTime, grant: GrantId, writer: WriterId) -> Result<Closing, ConfirmRefusal> {
        if self.crossed_at.is_some_and(|crossed| at.since(crossed) < LANE_LIFE_MAX) {
            // The fence is likely, and would cut off the writer's next slab on that lane.
            return self.close(at, grant, writer);
        }
        let claim = self.owned(grant, writer)?;
        let doubt = claim.lane.map(|lane| Doubt { span: claim.span.clone(), namespace: claim.grant.namespace, lane });
        let (region, extent) = self.locations[&grant];
        let extent = self.regions.get_mut(&region).and_then(|region| region.extents.get_mut(&extent));
        let doubts = &mut extent.expect("every location has a claim").doubts;
        doubts.retain(|doubt| self.lanes.contains_key(&doubt.lane));
        doubts.extend(doubt);
        self.close_drained(at, grant, writer)
    }

    /// Closes expired claims and lanes, and removes closed claims after their retention period.
    pub fn expire(&mut self, at: NodeTime) -> Closing {
        let mut closing = Closing::default();
        let has_expired = |claim: &Claim| matches!(claim.state, State::Open { closes_at } if closes_at <= at);
        for id in self.ids(has_expired) {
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
        let is_past_retention = |claim: &Claim| {
            claim.lane.is_none()
                && matches!(claim.state, State::Closed { at: closed, .. } if at.since(closed) >= CLOSED_KEPT)
        };
        for id in self.ids(is_past_retention) {
            let token = self.claim(id).expect("just listed").token;
            let location = self.locations[&id];
            let region = self.regions.get_mut(&location.0).expect("every location has a claim");
            let extent = region.extents.get_mut(&location.1).expect("every location has a claim");
            // Without its claim, only the extent's floor keeps this grant and older ones from being armed again.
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
    pub(super) fn close_lane(&mut self, at: NodeTime, lane: LaneId, closing: &mut Closing) {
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
}

impl ExtentClaims {
    /// The claims that a grant with `token` over `span` would close.
    fn older_than(&self, token: Token, span: &Range<u64>) -> Result<Vec<GrantId>, ArmRefusal> {
        if token.lend < self.lend {
            return Err(ArmRefusal::Lending { current: self.lend, found: token.lend });
        }
        let overlapping = || self.claims.iter().filter(|(_, claim)| overlap(&claim.span, span));
        let highest = overlapping().map(|(_, claim)| claim.token).max().max(self.floor);
        match highest {
            Some(highest) if highest >= token => Err(ArmRefusal::LowerToken { highest, found: token }),
            _ => Ok(overlapping().map(|(id, _)| *id).collect()),
        }
    }

    /// Returns the claims whose bytes `claim` supersedes completely. They no longer affect any decision.
    pub(super) fn covered_by(&self, claim: &Claim) -> Vec<GrantId> {
        let covered = |other: &Claim| {
            other.token < claim.token && claim.span.start <= other.span.start && other.span.end <= claim.span.end
        };
        // Slabs of varying sizes reuse the same bytes within seconds, and would otherwise pile up.
        let jointly = |other: &Claim| overlap(&other.span, &claim.span) && self.is_jointly_covered(other, claim);
        self.claims.iter().filter(|(_, other)| covered(other) || jointly(other)).map(|(id, _)| *id).collect()
    }

    /// Whether `new` and the other higher claims together supersede every byte of `old`.
    fn is_jointly_covered(&self, old: &Claim, new: &Claim) -> bool {
        let higher = || self.claims.values().chain([new]).filter(|other| other.token > old.token);
        let mut from = old.span.start;
        while from < old.span.end {
            let Some(cover) = higher().find(|other| other.span.contains(&from)) else { return false };
            from = cover.span.end;
        }
        true
    }
}
