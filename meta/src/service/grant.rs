//! `Grant`: allocates a slab, and starts lending, eviction or compaction if there is no room for it.

use super::validate::request_id;
use crate::{
    config::MetaConfig,
    grants::{self, GrantError, GrantPlanRequest, sign},
    groups::Groups,
    lending,
    liveness::NodeLiveness,
    messages, metrics,
    rpc::{self, unexpected_outcome},
    shard::HostedShard,
};
use quarry_meta_state::shard::{GrantRequest, Lack, ShardOutcome, plan::Bounds};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    grant::Grant,
    ids::{ExtentId, NamespaceId, NodeId, ShardId},
    limits::GRANT_TTL_MAX,
    units::{SlotCount, SlotSize, millis},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How long a grant waits for values of its namespace to make room in a quota that is used up.
const QUOTA_WITHIN: Duration = Duration::from_secs(1);
/// What overtaken plans wait before they are made again.
const REPLAN_PAUSE: Duration = Duration::from_millis(5);

/// Plans, proposes and signs grants.
pub(crate) struct Allocator {
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
}

impl Allocator {
    pub(crate) const fn new(config: Arc<MetaConfig>, groups: Arc<Groups>, liveness: Arc<NodeLiveness>) -> Self {
        Self { config, groups, liveness }
    }

    pub(super) async fn grant(&self, asked: v1::GrantRequest, deadline: Instant) -> Result<v1::GrantReply, Refusal> {
        let shard = self.groups.shard(ShardId(asked.shard))?;
        shard.hosted.leads()?;
        shard.catch_up(asked.seen, deadline).await?;
        let ttl = if asked.ttl_ms == 0 { GRANT_TTL_MAX } else { Duration::from_millis(asked.ttl_ms.into()) };
        let wanted = GrantRequest {
            request: request_id(asked.request, 0)?,
            writer: convert::writer_id(&asked.writer)?,
            namespace: NamespaceId(asked.namespace),
            slot_size: SlotSize(asked.slot_size),
            slots: SlotCount(asked.slots),
            ttl,
        };
        let granted = self.plan_grant(shard, &wanted, &asked.avoid, deadline).await;
        if let Err(GrantError::Memory(_) | GrantError::Quota(_)) = &granted {
            shard.moving.wants(wanted.slot_size);
        }
        let lack = Lack { namespace: wanted.namespace, slot_size: wanted.slot_size };
        match &granted {
            Err(error) if error.is_reclaimable_quota() => shard.eviction.report_quota_shortage(lack),
            // Nothing that goes would help.
            Err(GrantError::Memory(shortage)) if shortage.terminal => {}
            // Nodes that answer may be full as well as too few.
            Err(GrantError::Memory(_) | GrantError::TooFewNodes(_)) => shard.eviction.report_memory_shortage(lack),
            _ => {}
        }
        let (grant, applied_ms) = granted.map_err(GrantError::into_refusal)?;
        let shared = shard.hosted.read(|state| state.shared_fate(&grant));
        let signed = sign(&self.config, grant);
        metrics::granted(shard.id, shared);
        Ok(v1::GrantReply {
            grant: signed.into(),
            applied_ms,
            changes: messages::changes_since(&self.groups, asked.seen),
        })
    }

    /// The grant, and the log time of its entry.
    async fn plan_grant(
        &self,
        shard: &HostedShard,
        wanted: &GrantRequest,
        unreachable: &[u64],
        deadline: Instant,
    ) -> Result<(Grant, u64), GrantError> {
        let lack = Lack { namespace: wanted.namespace, slot_size: wanted.slot_size };
        let quota_by = deadline.min(Instant::now() + QUOTA_WITHIN);
        loop {
            let bounds = self.bounds(shard, unreachable);
            let wish = GrantPlanRequest { meta: self.config.node, asked: wanted.clone(), bounds: bounds.clone() };
            let done = match shard.hosted.plan(wish, deadline).await {
                Err(refusal) if refusal.is_reclaimable_quota() => {
                    if room_in_quota(shard, lack, quota_by).await {
                        // Others may take it first.
                        sleep(REPLAN_PAUSE).await;
                        continue;
                    }
                    return Err(refusal);
                }
                Err(refusal @ (GrantError::Memory(_) | GrantError::TooFewNodes(_))) => {
                    if self.lent_more(shard, wanted, &bounds, deadline).await? {
                        continue;
                    }
                    return Err(match refusal {
                        GrantError::Memory(lack) => {
                            GrantError::Memory(self.not_final_yet(shard, wanted, &bounds.avoid, lack))
                        }
                        other => other,
                    });
                }
                done => done?,
            };
            match done.outcome {
                ShardOutcome::Grant(Ok(grant)) => return Ok((grant, done.at.0)),
                // Something applied in between took the place; plan again with what is so now.
                ShardOutcome::Grant(Err(refusal))
                    if grants::overtaken(&refusal) && Instant::now() + REPLAN_PAUSE < deadline =>
                {
                    sleep(REPLAN_PAUSE).await;
                }
                ShardOutcome::Grant(Err(refusal)) => {
                    let refusal = shard.hosted.read(|state| grants::refused(refusal, wanted, state, done.at));
                    // Others took the rest of the quota in between.
                    if !(refusal.is_reclaimable_quota() && room_in_quota(shard, lack, quota_by).await) {
                        return Err(refusal);
                    }
                }
                other => return Err(unexpected_outcome(&other).into()),
            }
        }
    }

    /// Wants an extent of every node without a place for the slot. Whether to plan again, because one was lent.
    async fn lent_more(
        &self,
        shard: &HostedShard,
        wanted: &GrantRequest,
        bounds: &Bounds,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let bytes = u64::from(wanted.slot_size.0);
        let set_aside: Vec<ExtentId> = shard.hosted.read(|state| state.with_place(&bounds.aside, bytes).collect());
        if shard.reclaim.cancel_own_drains(set_aside) && Instant::now() + REPLAN_PAUSE < deadline {
            return Ok(true);
        }
        let lacking = shard.hosted.read(|state| state.lacks_place(bytes, &bounds.avoid));
        lending::want(shard, &lacking, bytes, deadline).await?;
        let (lendable, awaited) = (self.groups.lendable(), lending::expected_extents(&self.groups, shard));
        let comes = |node: &NodeId| {
            let given = awaited.get(node).and_then(|(coming, _)| coming.soon());
            lendable.get(node).copied().max(given).is_some_and(|largest| largest >= bytes)
        };
        let coming = lacking.into_iter().filter(comes).collect();
        Ok(lending::lent(shard, &coming, bytes, deadline).await && Instant::now() + REPLAN_PAUSE < deadline)
    }

    /// Want of room is not final while other shards may give some back, and comes to its end sooner.
    fn not_final_yet(
        &self,
        shard: &HostedShard,
        wanted: &GrantRequest,
        avoid: &BTreeSet<NodeId>,
        mut lack: v1::NoSpace,
    ) -> v1::NoSpace {
        let lacking = shard.hosted.read(|state| state.lacks_place(wanted.slot_size.0.into(), avoid));
        let comes = || lending::expected_extents(&self.groups, shard).keys().any(|node| lacking.contains(node));
        if lack.terminal && lending::may_be_freed(&self.groups, shard, &lacking, self.config.eviction.low > 0)
            || !lack.terminal && comes()
        {
            (lack.terminal, lack.retry_after_ms) = (false, millis(rpc::RETRY));
            lack.resource = grants::given_by_others(shard.id);
        }
        lack
    }

    /// Where a grant of `shard` may not be planned, and where more could be had.
    fn bounds(&self, shard: &HostedShard, unreachable: &[u64]) -> Bounds {
        Bounds {
            avoid: self.liveness.unusable_nodes(&self.groups.directory, unreachable),
            aside: shard.reclaim.aside(),
            lendable: self.groups.lendable(),
            keeps_all: self.config.eviction.low == 0,
            in_parts: true,
        }
    }
}

/// Waits until values of the namespace have made room in its quota; false if there was none in time.
async fn room_in_quota(shard: &HostedShard, lack: Lack, by: Instant) -> bool {
    shard.eviction.report_quota_shortage(lack);
    shard.hosted.wait_for(by, |state| state.lacks_quota(lack).is_none()).await && Instant::now() < by
}
