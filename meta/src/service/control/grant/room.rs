//! Plans and proposes a grant. Without room, it borrows extents or waits briefly for eviction.

use super::{allocator::Allocator, holders::Order};
use crate::{
    calls::refusals::{self, unexpected_outcome},
    lending,
    objects::evict_for_quota,
    replica::grants::{self, GrantError, GrantPlanRequest},
    shard::{HostedShard, reclaim::ReclaimState},
    space::journals::Admission,
};
use quarry_meta_state::{
    Directory, Shard,
    directory::Policy,
    shard::{GrantRequest, ShardOutcome, Shortage, durable::Terms, plan::Bounds},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{
    grant::Grant,
    ids::{ExtentId, NodeId},
    units::millis,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// How long a grant waits for eviction to free part of an exhausted quota.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before a stale plan is retried.
const REPLAN_PAUSE: Duration = Duration::from_millis(5);
/// How long a durable grant waits for other writers to return their slabs.
const SLAB_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a `cache` grant waits for eviction. A longer wait means that the victims are not cold.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(100);

impl Allocator {
    /// Grants a slab on the best journals, or on any journal with room if the best ones lack memory.
    pub(super) async fn grant_durable(
        &self,
        shard: &HostedShard,
        order: &Order,
        terms: Terms,
        policy: Policy,
        admit: impl Fn(usize) -> Admission,
        deadline: Instant,
    ) -> Result<(Grant, u64), GrantError> {
        let [best, all] = [policy.copies.into(), usize::MAX].map(admit);
        let least = usize::from(policy.least.max(1));
        match self.grant_on(shard, order, terms, &best, least, deadline).await {
            Err(error) if error.is_placement() && best != all => {
                self.grant_on(shard, order, terms, &all, least, deadline).await
            }
            granted => granted,
        }
    }

    /// Grants a durable slab on at least `least` of the admitted nodes.
    ///
    /// Bulk slabs are free again as soon as their pages are synced, long before the grant expiry that the planner
    /// reports. While the shard has writers, the grant therefore waits here for the next free range.
    async fn grant_on(
        &self,
        shard: &HostedShard,
        order: &Order,
        terms: Terms,
        admission: &Admission,
        least: usize,
        deadline: Instant,
    ) -> Result<(Grant, u64), GrantError> {
        let request = GrantRequest { slots: admission.slots, ..order.request.clone() };
        let order = Order { request: request.clone(), ..order.clone() };
        let excluded: Vec<u64> = self.groups.data_nodes().difference(&admission.nodes).map(|node| node.0).collect();
        let fits = |state: &Shard| {
            let bytes = request.slot_size.0.into();
            let draining = shard.reclaim.draining();
            admission.nodes.iter().filter(|node| state.has_place_on(**node, bytes, &draining)).count() >= least
        };
        let may_fit = |state: &Shard| admission.nodes.len() >= least && (state.is_written() || fits(state));
        let until = wait_end(SLAB_TIMEOUT, deadline);
        let mut queue_guard = None;
        loop {
            let error = match self.plan_grant(shard, &order, Some(terms), &excluded, deadline).await {
                Err(error) if error.is_placement() && shard.hosted.read(may_fit) => error,
                granted => return granted,
            };
            shard
                .eviction
                .report_memory_shortage(Shortage { namespace: request.namespace, slot_size: request.slot_size });
            if queue_guard.is_some() {
                // The range that seemed free may belong to a grant that is not applied yet.
                sleep(REPLAN_PAUSE).await;
            } else {
                queue_guard = timeout_at(until, shard.queue_for_slab()).await.ok();
            }
            if until <= Instant::now() || !shard.hosted.wait_for(until, fits).await {
                return Err(error.retry_after(REPLAN_PAUSE));
            }
        }
    }

    /// Plans and proposes the grant, and returns it with the log time of its entry. Without room, it borrows extents or
    /// waits briefly for eviction, and then plans again.
    pub(super) async fn plan_grant(
        &self,
        shard: &HostedShard,
        order: &Order,
        terms: Option<Terms>,
        unreachable: &[u64],
        deadline: Instant,
    ) -> Result<(Grant, u64), GrantError> {
        let grant_request = &order.request;
        let shortage = Shortage { namespace: grant_request.namespace, slot_size: grant_request.slot_size };
        let quota_deadline = wait_end(QUOTA_TIMEOUT, deadline);
        let mut eviction_deadline = None;
        let feed_positions =
            || (self.groups.directory.read(Directory::feed_position), shard.hosted.read(Shard::feed_position));
        loop {
            if let Some(terms) = terms {
                Box::pin(free_quota(shard, shortage, terms, deadline)).await?;
            }
            let (produced, applied) = feed_positions();
            let bounds = self.bounds(&shard.reclaim, unreachable);
            let plan_request = GrantPlanRequest {
                meta: self.config.node,
                request: grant_request.clone(),
                bounds: bounds.clone(),
                preference: order.preference(&bounds.avoid),
                terms,
            };
            let done = match shard.hosted.plan(plan_request, deadline).await {
                Err(refusal) if refusal.is_reclaimable_quota() => {
                    if wait_for_quota(shard, shortage, quota_deadline).await {
                        // Back off, because other grants may take the freed quota first.
                        sleep(REPLAN_PAUSE).await;
                        continue;
                    }
                    return Err(refusal);
                }
                Err(mut refusal @ (GrantError::Memory(_) | GrantError::TooFewNodes(_))) => {
                    if self.borrow_extents(shard, grant_request, &bounds, deadline).await? {
                        continue;
                    }
                    // The plan and the lending read the directory and the shard at different times. A region or an extent
                    // that was on its way between them may have been seen in neither.
                    if let GrantError::Memory(no_space @ v1::NoSpace { terminal: true, .. }) = &mut refusal
                        && (produced != applied || feed_positions() != (produced, applied))
                    {
                        (no_space.terminal, no_space.retry_after_ms) = (false, millis(refusals::RETRY));
                        no_space.resource = grants::awaiting_directory(shard.id);
                    }
                    if let GrantError::Memory(no_space @ v1::NoSpace { terminal: false, .. }) = &mut refusal
                        && terms.is_none()
                        && self.evicts_cold_slabs()
                    {
                        let until = *eviction_deadline.get_or_insert_with(|| wait_end(EVICTION_TIMEOUT, deadline));
                        if wait_for_eviction(shard, shortage, &bounds, until).await {
                            continue;
                        }
                        // A slab may go cold at any time.
                        no_space.retry_after_ms = no_space.retry_after_ms.min(millis(refusals::RETRY));
                    }
                    return Err(match refusal {
                        GrantError::Memory(shortage) => GrantError::Memory(self.retryable_if_reclaimable(
                            shard,
                            grant_request,
                            &bounds.avoid,
                            shortage,
                        )),
                        other => other,
                    });
                }
                done => done?,
            };
            match done.outcome {
                ShardOutcome::Grant(Ok(grant)) => return Ok((grant, done.at.0)),
                // Another command took the location after planning.
                ShardOutcome::Grant(Err(refusal))
                    if grants::is_stale_plan(&refusal) && Instant::now() + REPLAN_PAUSE < deadline =>
                {
                    sleep(REPLAN_PAUSE).await;
                }
                ShardOutcome::Grant(Err(refusal)) => {
                    let refusal = shard.hosted.read(|state| grants::refused(refusal, grant_request, state, done.at));
                    // Other grants may have exhausted the quota after planning.
                    if !(refusal.is_reclaimable_quota() && wait_for_quota(shard, shortage, quota_deadline).await) {
                        return Err(refusal);
                    }
                }
                other => return Err(unexpected_outcome(&other).into()),
            }
        }
    }

    /// Requests an extent on every node without room for the slot. Returns whether room appeared in time to plan again.
    async fn borrow_extents(
        &self,
        shard: &HostedShard,
        grant_request: &GrantRequest,
        bounds: &Bounds,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let bytes = u64::from(grant_request.slot_size.0);
        let draining: Vec<ExtentId> =
            shard.hosted.read(|state| state.with_place(&bounds.draining_extents, bytes).collect());
        if shard.reclaim.cancel_own_drains(draining) && Instant::now() + REPLAN_PAUSE < deadline {
            return Ok(true);
        }
        let full_nodes = shard.hosted.read(|state| state.lacks_place(bytes, &bounds.avoid));
        lending::request_extents(shard, &full_nodes, bytes, deadline).await?;
        let lendable = self.groups.lendable();
        let mut expected = lending::expected_extents(&self.groups, shard.id);
        if shard.hosted.read(Shard::is_evicting) {
            // Its own cold slabs are free sooner than a donor's extent.
            expected.clear();
        }
        let is_expected = |node: &NodeId| {
            let given = expected.get(node).and_then(|(incoming, _)| incoming.reclaimable_bytes());
            lendable.get(node).copied().max(given).is_some_and(|largest| largest >= bytes)
        };
        let incoming = full_nodes.into_iter().filter(is_expected).collect();
        Ok(lending::wait_for_room(shard, &incoming, bytes, deadline).await && Instant::now() + REPLAN_PAUSE < deadline)
    }

    /// Makes a shortage retryable, with a short delay, if other shards may return memory.
    fn retryable_if_reclaimable(
        &self,
        shard: &HostedShard,
        grant_request: &GrantRequest,
        avoid: &BTreeSet<NodeId>,
        mut shortage: v1::NoSpace,
    ) -> v1::NoSpace {
        let full_nodes = shard.hosted.read(|state| state.lacks_place(grant_request.slot_size.0.into(), avoid));
        let is_expected =
            || lending::expected_extents(&self.groups, shard.id).keys().any(|node| full_nodes.contains(node));
        if shortage.terminal && lending::may_be_freed(&self.groups, shard.id, &full_nodes, self.config.eviction.low > 0)
            || !shortage.terminal && is_expected()
        {
            (shortage.terminal, shortage.retry_after_ms) = (false, millis(refusals::RETRY));
            shortage.resource = grants::awaiting_other_shards(shard.id);
        }
        shortage
    }

    /// The planner's constraints: nodes and extents to avoid, and memory that can still be lent.
    fn bounds(&self, reclaim: &ReclaimState, unreachable: &[u64]) -> Bounds {
        Bounds {
            avoid: self.liveness.unusable_nodes(&self.groups.directory, unreachable),
            draining_extents: reclaim.draining(),
            lendable: self.groups.lendable(),
            eviction_disabled: self.config.eviction.low == 0,
            cap_slab_size: true,
        }
    }
}

/// When a wait for room ends. It takes at most a third of the call's time, so that the writer learns of the shortage
/// instead of timing out, or still has time to write.
pub(super) fn wait_end(limit: Duration, deadline: Instant) -> Instant {
    let now = Instant::now();
    now + limit.min(deadline.saturating_duration_since(now) / 3)
}

/// Evicts uploaded objects until the quota has room for one slot.
async fn free_quota(shard: &HostedShard, slot: Shortage, terms: Terms, deadline: Instant) -> Result<(), Refusal> {
    let policy = |state: &Shard| {
        if state.holds_objects(slot.namespace) { grants::durable_policy(state, slot.namespace) } else { None }
    };
    let Some(policy) = shard.hosted.read(policy) else { return Ok(()) };
    let bytes = u64::from(slot.slot_size.0) * u64::from(terms.applied_to(policy).copies);
    evict_for_quota(shard, slot.namespace, bytes, deadline).await.map_err(refusals::not_proposed)
}

/// Reports a memory shortage and waits until one more node has room. Returns false on timeout.
async fn wait_for_eviction(shard: &HostedShard, shortage: Shortage, bounds: &Bounds, deadline: Instant) -> bool {
    let full_nodes = shard.hosted.read(|state| state.lacks_place(shortage.slot_size.0.into(), &bounds.avoid));
    shard.eviction.report_memory_shortage(shortage);
    if full_nodes.is_empty() {
        // Room has appeared since the plan, or belongs to a draining extent.
        sleep(REPLAN_PAUSE).await;
    } else {
        lending::wait_for_room(shard, &full_nodes, shortage.slot_size.0.into(), deadline).await;
    }
    let is_in_time = Instant::now() < deadline;
    if !is_in_time {
        shard.eviction.record_wait();
    }
    is_in_time
}

/// Reports a quota shortage and waits for eviction to resolve it. Returns false on timeout.
async fn wait_for_quota(shard: &HostedShard, shortage: Shortage, deadline: Instant) -> bool {
    shard.eviction.report_quota_shortage(shortage);
    let may_fit = |state: &Shard| {
        state.lacks_quota(shortage).is_none() || state.evictable_objects(shortage.namespace).next().is_some()
    };
    shard.hosted.wait_for(deadline, may_fit).await && Instant::now() < deadline
}
