//! A meta node for simulation tests. It runs the production groups, proposers, clocks, lease horizon and feed, without
//! gRPC, signatures or data nodes. [`run_attempt`] runs the production steps of an upload or a delete.
//!
//! Requires the `sim` feature.

pub use crate::objects::{
    error::OriginError,
    io::{AttemptIo, ChangeResult, OriginIo, ShardIo, SingleUploadIo, StagedUploadIo},
    run_attempt,
};

use crate::{
    datanodes::{detector::Detector, liveness::NodeLiveness},
    groups::Groups,
    lending,
    members::leadership::Leaderships,
    replica::{
        feed, grants,
        grants::{GrantError, GrantPlanRequest},
        hosted::Hosted,
        machine::{ApplyHook, Replicated, StateMachine},
    },
    service,
    shard::{
        HostedShard,
        allowance::{NodeBounds, SlabRequest},
        read_leases,
        read_leases::Leased,
        write_queue::{WriteQueue, Writer},
    },
    space::reclaimer,
};
use quarry_meta_state::{
    Directory, Entry, RequestRefusal, Shard,
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::{
        GrantRequest, Resolved, Settings, ShardCommand, ShardOutcome,
        durable::{Report, StaleReport, Terms, Testimony, Verdict},
        plan::{Bounds, Preference},
    },
};
use quarry_proto::{
    confirmation::Confirmation,
    refusal::Refusal,
    v1::{Queued, SilencesReply},
};
use quarry_raft::{Group, GroupId, GroupStatus, Host, LogIndex, RaftError, RaftNodeId, Timing};
use quarry_wire::{
    ids::{GrantId, NamespaceId, NodeId, ShardId, SlotIndex, WriterId},
    key::Key,
    units::LogTime,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

/// One entry as one replica applied it.
#[derive(Debug)]
pub struct Step<'a, S, C, O> {
    /// The replica.
    pub node: NodeId,
    /// The group.
    pub group: GroupId,
    /// The entry's log index.
    pub index: LogIndex,
    /// The entry.
    pub entry: &'a Entry<C>,
    /// The state before the entry.
    pub before: &'a S,
    /// The state after the entry.
    pub after: &'a S,
    /// One outcome per command.
    pub outcomes: &'a [O],
}

/// Observes every entry that any replica applies. Calls are synchronous and block the replica.
pub trait Observer: Send + Sync + 'static {
    /// Called for each directory entry.
    fn directory(&self, step: Step<'_, Directory, DirectoryCommand, DirectoryOutcome>);
    /// Called for each shard entry.
    fn shard(&self, step: Step<'_, Shard, ShardCommand, ShardOutcome>);
}

/// The result of an applied command.
#[derive(Debug, Clone)]
pub struct Done<O> {
    /// The stamp of its entry.
    pub at: LogTime,
    /// The state machine's outcome.
    pub outcome: O,
}

/// The production failure detector and leadership transfers of one simulated meta node.
pub struct SimDetector(Detector);

impl SimDetector {
    /// A detector that declares a data node dead after `timeout`.
    #[must_use]
    pub fn new(meta: &SimMeta, host: Host, timing: Timing, timeout: Duration) -> Self {
        let groups = Arc::new(Groups::new(Arc::clone(&meta.directory), Arc::clone(&meta.shards)));
        Self(Detector {
            directory: Arc::clone(&meta.directory),
            liveness: Arc::new(NodeLiveness::new(timeout, Instant::now())),
            leaderships: Arc::new(Leaderships::new(host, groups, timing, Some(timeout / 10))),
        })
    }

    /// Runs until dropped. `ask` calls `Silences` at another meta node.
    pub async fn run<F: Future<Output = Option<SilencesReply>>>(&self, ask: impl Fn(NodeId) -> F) {
        tokio::join!(biased; self.0.run_with(|peer, _| ask(peer)), Arc::clone(&self.0.leaderships).run());
    }

    /// Runs only the leadership transfers, until dropped.
    pub async fn balance(&self) {
        Arc::clone(&self.0.leaderships).run().await;
    }

    /// Receives a heartbeat.
    pub fn heartbeat(&self, node: NodeId) {
        self.0.liveness.record_heartbeat(node, Instant::now());
    }

    /// Answers `Silences`.
    #[must_use]
    pub fn silences(&self) -> SilencesReply {
        self.0.directory.read(|state| self.0.liveness.report(state, Instant::now()))
    }
}

/// The production queue of one shard's leader, for slabs of one page in two copies.
pub struct SimWriteQueue {
    queue: WriteQueue,
    request: SlabRequest,
}

impl SimWriteQueue {
    /// The queue of one of `shards`, before nodes whose `memory_bytes` are full of cached values.
    #[must_use]
    pub fn new(nodes: impl Iterator<Item = NodeId>, memory_bytes: u64, shards: u32, slot_bytes: u64) -> Self {
        let nodes = nodes.map(|node| (node, NodeBounds::new(memory_bytes, 0, shards))).collect();
        Self {
            queue: WriteQueue::default(),
            request: SlabRequest { slot_bytes, copies: 2, slots: 1, needed: 1, nodes },
        }
    }

    /// Waits for a turn as `GrantPages` does. `place` gets the busy nodes, and returns the grant and its holders.
    ///
    /// # Errors
    /// [`Queued`] if the turn has not come by `until`.
    pub async fn grant(
        &self,
        (id, namespace, host): (WriterId, NamespaceId, quarry_sharing::Host),
        waited: Duration,
        until: Instant,
        place: impl FnOnce(&BTreeSet<NodeId>) -> (GrantId, Vec<NodeId>),
    ) -> Result<(GrantId, Vec<NodeId>), Queued> {
        let turn = self.queue.wait(Writer { id, namespace, host }, self.request.clone(), waited, until).await?;
        let (grant, holders) = place(&turn.allotment.busy);
        turn.record_grant(grant, holders.clone(), self.request.slot_bytes, 1);
        Ok((grant, holders))
    }

    /// Records that the page of a grant is stored.
    pub fn settle(&self, grant: GrantId) {
        self.queue.settle(grant, [(SlotIndex(0), true)].into_iter());
    }
}

/// Converts the refusal of a request ID as the gRPC services do. `at` is the stamp of the entry that refused it.
#[must_use]
pub fn request_refused(refusal: RequestRefusal, at: LogTime) -> Refusal {
    grants::request_refused(refusal, at)
}

/// A simulated meta node. Dropping it aborts its tasks; the caller must crash or shut down its host separately.
pub struct SimMeta {
    node: NodeId,
    directory: Arc<Hosted<Directory>>,
    shards: Arc<[HostedShard]>,
    _work: JoinSet<()>,
}

impl std::fmt::Debug for SimMeta {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimMeta").field("node", &self.node).finish_non_exhaustive()
    }
}

impl SimMeta {
    /// Starts and recovers the directory and the shards.
    ///
    /// # Errors
    /// [`RaftError`] if a group fails to start.
    pub async fn start(host: &Host, settings: Settings, observer: Arc<dyn Observer>) -> Result<Self, RaftError> {
        let node = NodeId(host.node().0);
        let mut work = JoinSet::new();
        let seen = Arc::clone(&observer);
        let hook: ApplyHook<Directory> = Arc::new(move |index, entry, before, after, outcomes| {
            seen.directory(Step { node, group: GroupId(0), index, entry, before, after, outcomes });
        });
        let machine = StateMachine::with_hook(Directory::new(), hook);
        let directory = host_group(host.start_group(GroupId(0), machine).await?, &mut work);
        let mut shards = Vec::new();
        for id in (1..=settings.shards).map(ShardId) {
            let group = GroupId(id.0);
            let seen = Arc::clone(&observer);
            let hook: ApplyHook<Shard> = Arc::new(move |index, entry, before, after, outcomes| {
                seen.shard(Step { node, group, index, entry, before, after, outcomes });
            });
            let machine = StateMachine::with_hook(Shard::new(id, settings), hook);
            let hosted = host_group(host.start_group(group, machine).await?, &mut work);
            work.spawn(feed::follow(Arc::clone(&directory), Arc::clone(&hosted)));
            shards.push(HostedShard::new(id, hosted, Arc::default()));
        }
        let shards: Arc<[HostedShard]> = shards.into();
        work.spawn(lending::run_lender(Arc::clone(&directory), Arc::clone(&shards)));
        work.spawn(reclaimer::run_reclaimer(Arc::clone(&directory), Arc::clone(&shards), true));
        Ok(Self { node, directory, shards, _work: work })
    }

    /// Initializes all groups with these members. Call it once, on one node.
    ///
    /// # Errors
    /// [`RaftError`] if a group cannot be initialized.
    pub async fn form(&self, members: &BTreeMap<RaftNodeId, String>) -> Result<(), RaftError> {
        self.directory.group.initialize(members.clone()).await?;
        for shard in self.shards.iter() {
            shard.hosted.group.initialize(members.clone()).await?;
        }
        Ok(())
    }

    /// Makes log time pass at `rate` times the simulated time while this node leads. Only the first call counts.
    pub fn set_clock_rate(&self, rate: f64) {
        let shards = self.shards.iter().map(|shard| shard.hosted.keeper());
        for keeper in shards.chain([self.directory.keeper()]) {
            keeper.rate.get_or_init(|| rate);
        }
    }

    /// This node.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Commits an entry without an effect in `group`. Returns whether that has succeeded by the deadline.
    pub async fn stamp(&self, group: usize, deadline: Instant) -> bool {
        match group.checked_sub(1) {
            None => self.directory.propose(Directory::tick(), deadline).await.is_ok(),
            Some(index) => self.shards[index].hosted.propose(Shard::tick(), deadline).await.is_ok(),
        }
    }

    /// Proposes a command to the directory.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn propose_to_directory(
        &self,
        command: DirectoryCommand,
        deadline: Instant,
    ) -> Result<Done<DirectoryOutcome>, Refusal> {
        self.directory.leads()?;
        let done = self.directory.propose(command, deadline).await?;
        Ok(Done { at: done.at, outcome: done.outcome })
    }

    /// Proposes a command to a shard.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn propose_to_shard(
        &self,
        shard: ShardId,
        command: ShardCommand,
        deadline: Instant,
    ) -> Result<Done<ShardOutcome>, Refusal> {
        let shard = self.shard(shard);
        shard.hosted.leads()?;
        let done = shard.hosted.propose(command, deadline).await?;
        Ok(Done { at: done.at, outcome: done.outcome })
    }

    /// Requests a slab from a shard, retrying stale plans.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn grant(
        &self,
        shard: ShardId,
        request: GrantRequest,
        deadline: Instant,
    ) -> Result<Done<ShardOutcome>, Refusal> {
        self.grant_with(shard, request, None, &BTreeSet::new(), deadline).await
    }

    /// Like [`SimMeta::grant`], on nodes other than `avoid`. A durable namespace requires `terms`.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn grant_with(
        &self,
        shard: ShardId,
        request: GrantRequest,
        terms: Option<Terms>,
        avoid: &BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<Done<ShardOutcome>, Refusal> {
        let shard = self.shard(shard);
        shard.hosted.leads()?;
        loop {
            let bounds = Bounds {
                avoid: avoid.clone(),
                draining_extents: shard.reclaim.draining(),
                lendable: Arc::new(self.directory.read(Directory::unlent)),
                eviction_disabled: false,
                cap_slab_size: true,
            };
            let plan_request = GrantPlanRequest {
                meta: self.node,
                request: request.clone(),
                bounds,
                preference: Preference::default(),
                terms,
            };
            let done = match shard.hosted.plan(plan_request, deadline).await.map_err(GrantError::into_refusal) {
                Err(Refusal::NoSpace(shortage)) => {
                    let bytes = u64::from(request.slot_size.0);
                    let nodes = shard.hosted.read(|state| state.lacks_place(bytes, avoid));
                    lending::request_extents(shard, &nodes, bytes, deadline).await?;
                    if self.directory.read(|directory| directory.unlent().keys().any(|node| nodes.contains(node)))
                        && lending::wait_for_room(shard, &nodes, bytes, deadline).await
                    {
                        continue;
                    }
                    return Err(Refusal::NoSpace(shortage));
                }
                done => done?,
            };
            match &done.outcome {
                ShardOutcome::Grant(Err(refusal)) if grants::is_stale_plan(refusal) => {
                    sleep(Duration::from_millis(5)).await;
                }
                _ => return Ok(Done { at: done.at, outcome: done.outcome }),
            }
        }
    }

    /// Answers a data node's report as `ReportPages` does, without a log entry if it changes nothing.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn report(
        &self,
        shard: ShardId,
        report: Report,
        testimony: Option<Testimony>,
        deadline: Instant,
    ) -> Result<Result<Vec<Verdict>, StaleReport>, Refusal> {
        let shard = self.shard(shard);
        shard.hosted.leads()?;
        if let Some(testimony) = &testimony {
            service::durability::positions::judge(shard, testimony, &report.offered, deadline).await?;
        }
        service::answer_report(&shard.hosted, report, deadline).await
    }

    /// Reads a shard as its leader, with a lease of at most `wanted`.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn resolve<R>(
        &self,
        shard: ShardId,
        wanted: Duration,
        deadline: Instant,
        read: impl FnOnce(&Shard) -> R,
    ) -> Result<(R, Duration), Refusal> {
        self.resolve_with(shard, wanted, Confirmation::Majority, deadline, read).await
    }

    /// Like [`SimMeta::resolve`], with a choice of confirmation.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn resolve_with<R>(
        &self,
        shard: ShardId,
        wanted: Duration,
        confirmation: Confirmation,
        deadline: Instant,
        read: impl FnOnce(&Shard) -> R,
    ) -> Result<(R, Duration), Refusal> {
        let shard = self.shard(shard);
        shard.hosted.leads()?;
        shard.cover_lease(wanted, deadline).await?;
        let read_with_lease =
            |state: &Shard, now: LogTime| (read(state), read_leases::lease(wanted, state.horizon(), now));
        shard.hosted.read_confirmed(confirmation, deadline, read_with_lease).await
    }

    /// Resolves one key as `Resolve` does, with its lease in the leader's record.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn resolve_key(
        &self,
        shard: ShardId,
        (namespace, key): (NamespaceId, &Key),
        wanted: Duration,
        confirmation: Confirmation,
        deadline: Instant,
    ) -> Result<(Option<Resolved>, Duration), Refusal> {
        let read = |state: &Shard, _| {
            let found = state.resolve(namespace, key);
            let slabs = found.iter().flat_map(|it| &it.copies).map(|copy| copy.grant.sequence).collect();
            (found, Leased { slabs, largest: 0 })
        };
        let shard = self.shard(shard);
        shard.hosted.leads()?;
        read_leases::read_leased(shard, wanted, confirmation, deadline, read).await
    }

    /// Runs the steps of an eviction round for `victims`.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn evict(
        &self,
        shard: ShardId,
        victims: &[GrantId],
        deadline: Instant,
    ) -> Result<Done<ShardOutcome>, Refusal> {
        let shard = self.shard(shard);
        shard.settle_leases(shard.hosted.leads()?).await;
        let done = shard.propose_eviction(victims, deadline).await?;
        Ok(Done { at: done.at, outcome: done.outcome })
    }

    /// A deliberately broken [`SimMeta::resolve`] that skips the quorum check, to prove that the simulation detects it.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn resolve_unconfirmed<R>(
        &self,
        shard: ShardId,
        wanted: Duration,
        deadline: Instant,
        read: impl FnOnce(&Shard) -> R,
    ) -> Result<(R, Duration), Refusal> {
        let shard = self.shard(shard);
        shard.cover_lease(wanted, deadline).await?;
        let now = shard.hosted.log_now()?;
        Ok(shard.hosted.read(|state| (read(state), read_leases::lease(wanted, state.horizon(), now))))
    }

    /// Reads the local replica of a shard, which may be stale.
    pub fn read_shard<R>(&self, shard: ShardId, read: impl FnOnce(&Shard) -> R) -> R {
        self.shard(shard).hosted.read(read)
    }

    /// Reads the local replica of the directory, which may be stale.
    pub fn read_directory<R>(&self, read: impl FnOnce(&Directory) -> R) -> R {
        self.directory.read(read)
    }

    /// All groups as this node sees them.
    #[must_use]
    pub fn status(&self) -> Vec<GroupStatus> {
        let shards = self.shards.iter().map(|shard| shard.hosted.group.status());
        std::iter::once(self.directory.group.status()).chain(shards).collect()
    }

    fn shard(&self, id: ShardId) -> &HostedShard {
        self.shards.iter().find(|shard| shard.id == id).expect("a simulated client knows the shards")
    }
}

fn host_group<S: Replicated>(group: Group<StateMachine<S>>, work: &mut JoinSet<()>) -> Arc<Hosted<S>> {
    let (hosted, proposing) = Hosted::new(group);
    let hosted = Arc::new(hosted);
    work.spawn(proposing);
    work.spawn(Arc::clone(&hosted).run_ticker());
    hosted
}
