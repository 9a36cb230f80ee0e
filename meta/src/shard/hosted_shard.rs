//! [`HostedShard`] joins a shard's replica with the unreplicated state of its leader.
//!
//! Request handlers and background tasks get it from `Groups`. Its methods are the operations that need several of its
//! parts, such as an eviction, which blocks the victims' leases while its command is proposed.

use super::{
    admission::{Admitter, Growth},
    drains::Drains,
    eviction::Eviction,
    homes::Homes,
    loads::LoadQueue,
    moves::MoveState,
    objects::ObjectWork,
    page_moves::PageMoves,
    page_queue::PageQueue,
    read_leases::Horizon,
    reclaim::ReclaimState,
    slab_leases::SlabLeases,
    tier::TierWork,
    tree::TreeCache,
};
use crate::{
    calls::refusals,
    metrics,
    metrics::namespaces::{Meters, Namespaces},
    replica::{
        hosted::{Hosted, PROPOSAL_TIMEOUT},
        proposer::AppliedCommand,
    },
};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand, ShardOutcome, Version9Command,
        objects::{ObjectCommand, ObjectResult},
    },
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_raft::Term;
use quarry_wire::{
    ids::{FeedNumber, GrantId, NamespaceId, ShardId},
    units::LogTime,
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};

/// Maximum victims in one eviction command.
pub(crate) const VICTIMS_MAX: usize = 256;

/// A shard's replica and the local state for leases, proofs, eviction, moves, loads, uploads and reclaiming.
pub(crate) struct HostedShard {
    pub(crate) id: ShardId,
    /// The local replica, through which the leader reads the state and proposes commands.
    pub(crate) hosted: Arc<Hosted<Shard>>,
    pub(crate) admission: Admitter,
    horizon: Horizon,
    pub(crate) leases: SlabLeases,
    pub(crate) trees: TreeCache,
    pub(crate) eviction: Eviction,
    pub(crate) homes: Homes,
    pub(crate) moves: MoveState,
    pub(crate) drains: Drains,
    pub(crate) page_moves: PageMoves,
    pub(crate) page_queue: PageQueue,
    pub(crate) reclaim: ReclaimState,
    pub(crate) loads: LoadQueue,
    pub(crate) tier: TierWork,
    pub(crate) objects: ObjectWork,
    /// Queues the durable grants that wait for memory, so that a freed slab does not make all of them plan again.
    slab_queue: Mutex<()>,
    /// Shared by all shards of this node.
    pub(crate) namespaces: Arc<Namespaces>,
}

impl HostedShard {
    pub(crate) fn new(id: ShardId, hosted: Arc<Hosted<Shard>>, namespaces: Arc<Namespaces>) -> Self {
        Self {
            id,
            admission: Admitter::new(Arc::clone(&hosted)),
            hosted,
            horizon: Horizon::default(),
            leases: SlabLeases::default(),
            trees: TreeCache::default(),
            eviction: Eviction::default(),
            homes: Homes::default(),
            moves: MoveState::default(),
            drains: Drains::default(),
            page_moves: PageMoves::default(),
            page_queue: PageQueue::default(),
            reclaim: ReclaimState::default(),
            loads: LoadQueue::default(),
            tier: TierWork::default(),
            objects: ObjectWork::default(),
            slab_queue: Mutex::default(),
            namespaces,
        }
    }

    /// Raises the lease horizon if necessary, so that it covers a lease of `wanted`.
    pub(crate) async fn cover_lease(&self, wanted: Duration, deadline: Instant) -> Result<(), Refusal> {
        self.horizon.ensure_covers(&self.hosted, wanted, deadline).await
    }

    /// Like [`Self::cover_lease`], but does not wait.
    pub(crate) fn cover_later_leases(&self, wanted: Duration) -> Result<(), Refusal> {
        self.horizon.raise_ahead(&self.hosted, wanted)
    }

    /// Waits until the caller is the first of the durable grants that wait for memory. It stays so while it holds the
    /// guard.
    pub(crate) async fn queue_for_slab(&self) -> MutexGuard<'_, ()> {
        self.slab_queue.lock().await
    }

    /// The meters of a namespace that exists.
    pub(crate) fn meters(&self, namespace: NamespaceId) -> Option<Arc<Meters>> {
        self.hosted.read(|state| state.namespace(namespace).map(|known| self.namespaces.of(known.id)))
    }

    /// Counts the keys and the hits of a reply about a cache namespace.
    pub(crate) fn count_lookup(&self, namespace: NamespaceId, reply: &v1::ResolveReply) {
        if let Some(meters) = self.meters(namespace)
            && !self.hosted.read(|it| it.is_durable(namespace))
        {
            meters.looked_up(reply.items.len() as u64, reply.items.iter().filter(|item| item.found).count() as u64);
        }
    }

    /// Records that `copies` slots of a slab were committed, which counts as a use of it.
    pub(crate) fn record_commit(&self, slab: GrantId, copies: u64, at: LogTime) {
        let grant = self.hosted.read(|state| state.grant_of(slab).map(|it| (it.namespace, it.slot_size)));
        if let Some((namespace, slot_size)) = grant
            && copies > 0
        {
            self.leases.touch(&[slab.sequence], at);
            if let Some(meters) = self.meters(namespace) {
                meters.stored_bytes.add(copies * u64::from(slot_size.0));
            }
        }
    }

    /// The meters of a slab's namespace, and the slab's last use.
    fn last_use(&self, slab: GrantId) -> Option<(Arc<Meters>, LogTime)> {
        let read = |state: &Shard| Some((state.grant_of(slab)?.namespace, state.first_use(slab.sequence)));
        let (namespace, first_use) = self.hosted.read(read)?;
        Some((self.meters(namespace)?, first_use.max(self.leases.of(slab.sequence).last_used)))
    }

    /// Waits until the local replica reaches the caller's feed position.
    pub(crate) async fn catch_up(&self, seen: Option<v1::Ordinal>, deadline: Instant) -> Result<(), Refusal> {
        let Some(seen) = seen.map(FeedNumber::from) else { return Ok(()) };
        if self.hosted.wait_for(deadline, |state| state.feed_position() >= seen).await {
            return Ok(());
        }
        let position = self.hosted.read(Shard::feed_position);
        Err(refusals::not_ready(format!("{} is at {position}, the request has seen {seen}", self.id), refusals::RETRY))
    }

    /// Refuses a call about a durable namespace while the shard is halted. Witnesses have then shown that it has lost
    /// changes, so its answer may be out of date.
    pub(crate) fn check_history(&self, namespace: NamespaceId) -> Result<(), Refusal> {
        let is_cache = |state: &Shard| state.namespace(namespace).is_some() && !state.is_durable(namespace);
        if !self.hosted.read(|state| state.is_halted() && !is_cache(state)) {
            return Ok(());
        }
        let why =
            format!("{} is halted, because the meta nodes' folders were rolled back: see raft-admin health", self.id);
        Err(refusals::not_ready(why, Duration::from_secs(1)))
    }

    /// Admits and proposes a command about objects, and waits until it is applied.
    pub(crate) async fn propose_object(
        &self,
        command: ObjectCommand,
        deadline: Instant,
    ) -> Result<AppliedCommand<ObjectResult>, Refusal> {
        if let Some((namespace, growth)) = self.hosted.read(|state| Growth::of_object(state, &command)) {
            self.admission.admit(namespace, growth, deadline).await?;
        }
        let AppliedCommand { at, outcome } = self.hosted.propose(command.into(), deadline).await?;
        let outcome = outcome.into_object().ok_or_else(|| refusals::unexpected_outcome(&"that of a value command"))?;
        Ok(AppliedCommand { at, outcome })
    }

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
}
