//! Moves values to other slabs on the same data nodes, to free large contiguous ranges.
//!
//! Each shard runs one [`CopyJob`] at a time, and each data node enforces the same limit. Readers only see a new
//! location at their next resolve.
//!
//! Moves are started by [`crate::space::eviction`] and by [`MovePlanner::compact`]. Compaction runs when another shard
//! needs an extent, or when a node has two extents' worth of free memory but no extent that is free or about to be. It
//! empties the extent with the fewest live bytes, at most [`ROUND_BYTES`] per round.

use crate::{
    calls::refusals,
    copies::{
        context::CopyContext,
        job::{CopyJob, HolderResult, JOB_TIMEOUT, NoSlab},
    },
    datanodes::holders::Holders,
    metrics,
    replica::{
        grants::REPLANS_MAX,
        hosted::{Hosted, PROPOSAL_TIMEOUT},
    },
    shard::slab_leases::SlabLeases,
};
use bytes::Bytes;
use futures::future::join_all;
use quarry_meta_state::{
    Shard,
    shard::{CommitEntry, CompactionRequest, Mode, PlannedMove, ResolvedCopy, SlotRef, Sparse},
};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self},
};
use quarry_wire::{
    grant::Grant,
    ids::{ExtentId, NodeId, Ordinal},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Maximum slot bytes moved per round, counting every copy.
const ROUND_BYTES: u64 = 16 << 20;
/// How long compaction skips an extent that it failed to empty.
const STUCK_BACKOFF: Duration = Duration::from_secs(60);
/// Maximum candidate values per plan. Planning holds the replica's lock, during which no log entry can be applied.
const CANDIDATES_MAX: usize = 1024;

/// The totals of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Moved {
    pub(crate) values: usize,
    /// Slot bytes, counting every copy.
    pub(crate) bytes: u64,
}

/// Moves the values of one shard between slabs, for compaction and ahead of eviction.
pub(crate) struct MovePlanner {
    context: CopyContext,
}

impl MovePlanner {
    pub(crate) const fn new(context: CopyContext) -> Self {
        Self { context }
    }

    /// Moves `values` to slabs outside the `excluded` extents, until about `bytes_max` slot bytes have moved or the
    /// deadline passes. Skips values that have changed, are pinned, fit nowhere else or are not attested by a holder.
    ///
    /// # Errors
    /// [`Refusal`] if this node no longer leads or a proposal fails.
    pub(crate) async fn move_values(
        &self,
        mut values: Vec<SlotRef>,
        excluded: &BTreeSet<ExtentId>,
        bytes_max: u64,
        deadline: Instant,
    ) -> Result<Moved, Refusal> {
        let shard = self.context.shard();
        let Some(_guard) = shard.moves.lock_until(deadline).await else {
            return Err(refusals::not_ready("another move is in progress", refusals::RETRY));
        };
        let mut moved = Moved::default();
        let mut replans = 0;
        while !values.is_empty() && moved.bytes < bytes_max && Instant::now() < deadline {
            let at = shard.hosted.log_now()?;
            let avoid = self.context.unusable_nodes();
            let next = values.len().min(CANDIDATES_MAX);
            let excluded = excluded | &shard.reclaim.draining();
            let plan = shard
                .hosted
                .read(|state| state.plan_move(self.context.config.node, at, &values[..next], &excluded, &avoid));
            let Some(plan) = plan else {
                values.drain(..next);
                continue;
            };
            let until = deadline.min(Instant::now() + JOB_TIMEOUT);
            let job = match CopyJob::propose("move", &self.context, plan.command.clone(), until).await? {
                Ok(job) => job,
                Err(NoSlab::StalePlan) if replans < REPLANS_MAX => {
                    replans += 1;
                    continue;
                }
                Err(_) => break,
            };
            let taken: BTreeSet<SlotRef> = plan.entries.iter().filter_map(source_slot).collect();
            values.retain(|value| !taken.contains(value));
            inherit_use(&shard.hosted, &shard.leases, &job.grant, &plan);
            let bytes_per_value = u64::from(job.grant.slot_size.0) * job.grant.holders.len() as u64;
            let count = self.run_job(&job, plan, until).await?;
            moved.values += count;
            moved.bytes += count as u64 * bytes_per_value;
        }
        if moved.values > 0 {
            metrics::moved(shard.id, moved.values, moved.bytes);
        }
        Ok(moved)
    }

    /// Sends the copy requests to the holders and publishes their attestations. Returns the number of moved values.
    async fn run_job(&self, job: &CopyJob, plan: PlannedMove, deadline: Instant) -> Result<usize, Refusal> {
        let PlannedMove { entries, from, .. } = plan;
        let call_holders = |signed: Bytes, reply_deadline| {
            join_all(job.grant.holders.iter().map(|holder| {
                let node = holder.region.node;
                let entries = copies_to_move(node, &entries, &from);
                move_at(
                    &self.context.holders,
                    node,
                    v1::MoveCopiesRequest { grant: signed.clone(), entries },
                    reply_deadline,
                )
            }))
        };
        job.run(&self.context, entries.clone(), deadline, call_holders).await.published
    }

    /// Compacts sparse extents of one shard while this node leads it. Runs until dropped.
    pub(crate) async fn compact(self: Arc<Self>) {
        let shard = self.context.shard();
        let mut stuck: BTreeSet<ExtentId> = BTreeSet::new();
        let mut retry_stuck_at = Instant::now() + STUCK_BACKOFF;
        loop {
            sleep(self.context.config.compact_every).await;
            if retry_stuck_at <= Instant::now() {
                stuck.clear();
                retry_stuck_at = Instant::now() + STUCK_BACKOFF;
            }
            if self.context.leader_term().is_none() {
                continue;
            }
            // If eviction is enabled, it frees a contiguous range sooner than compaction.
            let shortage = shard.moves.take_shortage();
            let wanted = if self.context.config.eviction.low == 0 { shortage } else { None };
            let reclaim_nodes = shard.reclaim.compacting();
            let avoid = self.context.unusable_nodes();
            let draining_extents = shard.reclaim.draining();
            let request = CompactionRequest { wanted, reclaim_nodes, avoid, stuck: stuck.clone(), draining_extents };
            let state: Shard = shard.hosted.frozen();
            let Some(Sparse { extent, live_bytes, values }) = state.sparse_extent(&request) else { continue };
            let excluded = BTreeSet::from([extent]);
            // An extent that goes to another shard is drained meanwhile, which means that it gets no new slab.
            let for_other_shard =
                request.reclaim_nodes.contains(&extent.region.node) && !request.draining_extents.contains(&extent);
            if for_other_shard {
                shard.reclaim.start_drain(extent);
            }
            match self.move_values(values, &excluded, ROUND_BYTES, Instant::now() + PROPOSAL_TIMEOUT).await {
                Ok(Moved { values: 0, .. }) => {
                    tracing::warn!(shard = shard.id.0, %extent, live_bytes, "sparse extent cannot be compacted");
                    stuck.insert(extent);
                    shard.reclaim.cancel_drain(extent);
                }
                Ok(Moved { values, bytes }) => {
                    tracing::debug!(shard = shard.id.0, %extent, live_bytes, values, bytes, "sparse extent compacted");
                }
                Err(refusal) => {
                    tracing::debug!(shard = shard.id.0, %refusal, "compaction failed");
                    if for_other_shard {
                        shard.reclaim.cancel_drain(extent);
                    }
                }
            }
        }
    }
}

/// Gives the slab of a move the age and the leases of its sources.
pub(super) fn inherit_use(replica: &Hosted<Shard>, leases: &SlabLeases, grant: &Grant, plan: &PlannedMove) {
    let sources: BTreeSet<Ordinal> = plan.entries.iter().filter_map(source_slot).map(|it| it.grant.sequence).collect();
    let first_use = replica.read(|state| sources.iter().map(|source| state.first_use(*source)).max());
    leases.touch(&[grant.id.sequence], first_use.unwrap_or_default());
    leases.inherit(grant.id.sequence, sources);
}

/// Calls `FetchCopies` at a new holder. `copies` names the frames in the memory of `source`.
pub(super) async fn fetch_at(
    holders: &Holders,
    node: NodeId,
    source: NodeId,
    copies: v1::MoveCopiesRequest,
    deadline: Instant,
) -> HolderResult {
    let message = v1::FetchCopiesRequest { source: source.0, copies: Some(copies) };
    let call = holders.call(node, rpc::fetch_copies(&message), deadline);
    call.await.map_err(|why| (node, why))
}

/// Calls `MoveCopies` at one holder.
pub(super) async fn move_at(
    holders: &Holders,
    node: NodeId,
    message: v1::MoveCopiesRequest,
    deadline: Instant,
) -> HolderResult {
    let call = holders.call(node, rpc::move_copies(&message), deadline);
    call.await.map_err(|why| (node, why))
}

/// The slot that the value of `entry` leaves.
fn source_slot(entry: &CommitEntry) -> Option<SlotRef> {
    match entry.mode {
        Mode::Move { from } => Some(from),
        Mode::Create | Mode::Replace | Mode::Compare { .. } => None,
    }
}

/// Describes the frames of `entries` as they lie in the memory of `node`. `from` has the present copies of each entry,
/// and an entry without one on `node` is left out.
pub(crate) fn copies_to_move(node: NodeId, entries: &[CommitEntry], from: &[Vec<ResolvedCopy>]) -> Vec<v1::MovedCopy> {
    let order = |(entry, copies): (&CommitEntry, &Vec<ResolvedCopy>)| {
        let copy = copies.iter().find(|copy| copy.region.node == node)?;
        Some(v1::MovedCopy {
            slot: entry.slot.0,
            region: copy.region.index.0,
            offset: copy.offset.0,
            key: Bytes::copy_from_slice(entry.key.as_bytes()),
            version: Some(entry.version.into()),
            kind: v1::FrameKind::from(entry.kind).into(),
            payload_bytes: entry.payload_bytes,
            payload_crc: entry.payload_crc,
        })
    };
    entries.iter().zip(from).filter_map(order).collect()
}
