//! Proposes the eviction of slabs that a task has chosen, its *victims*.
//!
//! A victim's quarantine counts from its last lease, so it must get no further one while its command may still be
//! applied. This file blocks and unblocks victims around each proposal, and `slab_leases` keeps the record.

use super::HostedShard;
use crate::{
    calls::refusals,
    metrics,
    metrics::namespaces::Meters,
    replica::{hosted::PROPOSAL_TIMEOUT, proposer::AppliedCommand},
};
use quarry_meta_state::{
    Shard,
    shard::{ShardCommand, ShardOutcome, Version9Command},
};
use quarry_proto::refusal::Refusal;
use quarry_raft::Term;
use quarry_wire::{ids::GrantId, units::LogTime};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum victims in one eviction command.
pub(crate) const VICTIMS_MAX: usize = 256;

impl HostedShard {
    /// Evicts these slabs. Returns false if a proposal fails.
    pub(crate) async fn evict(&self, victims: Vec<GrantId>) -> bool {
        for victims in victims.chunks(VICTIMS_MAX) {
            let uses: Vec<_> = victims.iter().map(|victim| self.last_use(*victim)).collect();
            match self.propose_eviction(victims, Instant::now() + PROPOSAL_TIMEOUT).await {
                Ok(AppliedCommand { at, outcome: ShardOutcome::Evict(outcomes) }) => {
                    for (outcome, last_use) in outcomes.into_iter().zip(uses) {
                        match outcome {
                            Ok(evicted) => {
                                metrics::evicted(self.id, evicted);
                                if let Some((meters, used)) = last_use {
                                    meters.evicted(evicted.bytes, at.since(used));
                                }
                                self.drains.record_eviction(evicted.values.into());
                            }
                            // The slab changed after its selection. The next round sees the new state.
                            Err(refusal) => tracing::debug!(shard = self.id.0, %refusal, "slab not evicted"),
                        }
                    }
                }
                Ok(other) => tracing::warn!(shard = self.id.0, outcome = ?other.outcome, "eviction failed"),
                Err(refusal) => {
                    tracing::debug!(shard = self.id.0, %refusal, "eviction failed");
                    return false;
                }
            }
        }
        true
    }

    /// Proposes the eviction of `victims`, which get no lease meanwhile.
    pub(crate) async fn propose_eviction(
        &self,
        victims: &[GrantId],
        deadline: Instant,
    ) -> Result<AppliedCommand<ShardOutcome>, Refusal> {
        let term = self.hosted.leads()?;
        let blocked = self.hosted.read(|state| self.leases.block(term, state, victims));
        let blocked = blocked.ok_or_else(|| refusals::not_ready("the leader's term has ended", refusals::RETRY))?;
        let command = ShardCommand::Version9(Version9Command::Evict { victims: blocked });
        self.propose_and_unblock(term, command, victims.to_vec(), deadline).await
    }

    /// Starts the record of leases for `term`, and unblocks the victims of evictions whose proposals have failed. Such
    /// a proposal may still be applied, so its victims get no lease until a later entry is.
    pub(crate) async fn settle_leases(&self, term: Term) {
        self.hosted.read(|state| self.leases.enter(term, state));
        let victims = self.leases.take_in_doubt(term);
        if victims.is_empty() {
            return;
        }
        // Entries keep the order of their proposals, so this one is applied after the failed ones, if they ever are.
        let barrier = ShardCommand::Tick { horizon: None };
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        if let Err(refusal) = self.propose_and_unblock(term, barrier, victims, deadline).await {
            tracing::debug!(shard = self.id.0, %refusal, "failed eviction not settled");
        }
    }

    /// Proposes `command`, and allows leases on `victims` again once it is applied. After a failure they stay blocked,
    /// until the next round of eviction calls [`Self::settle_leases`].
    async fn propose_and_unblock(
        &self,
        term: Term,
        command: ShardCommand,
        victims: Vec<GrantId>,
        deadline: Instant,
    ) -> Result<AppliedCommand<ShardOutcome>, Refusal> {
        let done = self.hosted.propose_in(term, command, deadline).await;
        if done.is_ok() {
            self.leases.unblock(term, &victims);
        } else {
            self.leases.doubt(term, victims);
            self.eviction.request_round();
        }
        done
    }

    /// The meters of a slab's namespace, and the slab's last use.
    fn last_use(&self, slab: GrantId) -> Option<(Arc<Meters>, LogTime)> {
        let read = |state: &Shard| Some((state.grant_of(slab)?.namespace, state.first_use(slab.sequence)));
        let (namespace, first_use) = self.hosted.read(read)?;
        Some((self.meters(namespace)?, first_use.max(self.leases.of(slab.sequence).last_used)))
    }
}
