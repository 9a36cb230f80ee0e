//! The handle to one Raft group on this node: proposals, reads, status and membership changes.
//! It translates between openraft's API and this crate's, and does not interpret the state.

mod divergence;
pub(crate) mod election_order;
pub(crate) mod fault;
pub(crate) mod handler;
pub(crate) mod lease;
pub(crate) mod reads;
pub(crate) mod replica;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, Fatal, ForwardReason, ForwardToLeader, InitializeError, LinearizableReadError,
};
use openraft::impls::ProgressResponder;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::raft::{ClientWriteResponse, ReadPolicy};
use openraft::{BasicNode, Raft};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::config::HostConfig;
use crate::error::{LeaderHint, ProposeError, RaftError, ReadError};
use crate::ids::{GroupId, LogIndex, RaftNodeId, Term};
use crate::machine::{MAX_COMMAND_BYTES, Machine, SnapshotWriter};
use crate::metrics::{self, GroupMeters};
use crate::store::Store;
use crate::types::{Command, Metrics, Reply, Types, term_of};
use fault::Fault;
use handler::LeaderContact;
use reads::Rounds;
use replica::{Cell, Replica};
use status::{GroupStatus, Role};

pub(crate) type Node<M> = Raft<Types, Replica<M>>;
type ClientWriteOutcome =
    Result<ClientWriteResponse<Types>, openraft::errors::RaftError<Types, ClientWriteError<Types>>>;

/// A command that was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Applied<T> {
    /// The log index of the command.
    pub index: LogIndex,
    /// The term in which it was appended.
    pub term: Term,
    /// The state machine's result.
    pub outcome: T,
}

/// A frozen state of a machine.
pub struct Frozen {
    /// The term of the last entry in it.
    pub term: Term,
    /// The last entry in it; 0 if there is none.
    pub last: LogIndex,
    /// Its bytes, to be written once.
    pub state: Box<dyn SnapshotWriter>,
}

impl std::fmt::Debug for Frozen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Frozen").field("term", &self.term).field("last", &self.last).finish_non_exhaustive()
    }
}

/// A handle to one group. Cheap to clone.
pub struct Group<M: Machine> {
    inner: Arc<Inner<M>>,
}

impl<M: Machine> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

impl<M: Machine> std::fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("id", &self.inner.id).finish_non_exhaustive()
    }
}

/// How long log progress may take to appear in the watched status. Elections and faults appear immediately.
const STATUS_DEBOUNCE: Duration = Duration::from_millis(1);

/// The openraft metrics that describe log progress, without those that change on every heartbeat.
#[derive(PartialEq)]
struct Progress {
    log: [Option<u64>; 5],
    matched: Vec<(u64, Option<u64>)>,
}

impl Progress {
    fn of(metrics: &Metrics) -> Self {
        let index = |id: &Option<crate::types::LogId>| id.as_ref().map(|id| id.index());
        let log = [
            metrics.last_log_index,
            index(&metrics.local_committed),
            index(&metrics.last_applied),
            index(&metrics.snapshot),
            index(&metrics.purged),
        ];
        let matched = metrics.replication.iter().flatten().map(|(id, matched)| (*id, index(matched))).collect();
        Self { log, matched }
    }
}

/// The openraft metrics that describe leadership, membership and liveness.
#[derive(PartialEq)]
struct RoleState {
    state: openraft::ServerState,
    term: u64,
    leader: Option<u64>,
    members: Option<crate::types::LogId>,
    running: bool,
}

impl RoleState {
    fn of(metrics: &Metrics) -> Self {
        Self {
            state: metrics.state,
            term: metrics.current_term,
            leader: metrics.current_leader,
            members: *metrics.membership_config.log_id(),
            running: metrics.running_state.is_ok(),
        }
    }
}

struct Inner<M: Machine> {
    id: GroupId,
    node: RaftNodeId,
    raft: Node<M>,
    cell: Arc<Cell<M>>,
    store: Arc<Store>,
    status: watch::Receiver<GroupStatus>,
    rounds: Rounds,
    /// Serializes membership changes: concurrent ones could leave the group in a joint configuration.
    changes: tokio::sync::Mutex<()>,
    propose_deadline: Duration,
    leader_lease: Duration,
    meters: Arc<GroupMeters>,
    leader_contact: LeaderContact,
    /// Whether this node may start elections. Shared with the group's peer handler.
    may_campaign: Arc<AtomicBool>,
}

impl<M: Machine> Group<M> {
    pub(crate) fn new(
        id: GroupId,
        config: &HostConfig,
        raft: Node<M>,
        cell: Arc<Cell<M>>,
        store: Arc<Store>,
        (leader_contact, may_campaign): (LeaderContact, Arc<AtomicBool>),
    ) -> Self {
        let mut metrics = raft.metrics();
        let fault = store.committer().watch_failed();
        let first = GroupStatus::new(id, &metrics.borrow_watched(), &cell, fault.borrow().as_deref());
        let (publish, status) = watch::channel(first);
        let watched = Arc::clone(&cell);
        let meters = Arc::new(GroupMeters::new(id));
        let counting = Arc::clone(&meters);
        let core = raft.clone();
        tokio::spawn(async move {
            let mut recorded = watched.faults().watch();
            let mut role_state = RoleState::of(&metrics.borrow_watched());
            let mut progress = None;
            let mut running = true;
            while running && !publish.is_closed() {
                tokio::select! {
                    changed = metrics.changed() => running = changed.is_ok(),
                    // Cannot fail: the cell owns the sender.
                    _ = recorded.changed() => {}
                }
                if !running && let Some(fault) = core_fault(&core).await {
                    // openraft's metrics do not report a core panic.
                    watched.faults().record(fault);
                }
                let (found, new_progress) = {
                    let metrics = metrics.borrow_watched();
                    (RoleState::of(&metrics), Progress::of(&metrics))
                };
                let healthy = fault.borrow().is_none() && !watched.faults().any();
                let same = std::mem::replace(&mut role_state, found) == role_state && healthy;
                let idle = progress.as_ref() == Some(&new_progress);
                progress = Some(new_progress);
                if same && idle {
                    continue;
                }
                if same {
                    // One entry causes several updates. Coalesce them, so that the proposer's reply goes first.
                    sleep(STATUS_DEBOUNCE).await;
                }
                let now = GroupStatus::new(id, &metrics.borrow_watched(), &watched, fault.borrow().as_deref());
                publish.send_if_modified(|before| {
                    let changed = *before != now;
                    if now.leader.is_some() && (now.leader != before.leader || now.term != before.term) {
                        counting.leader_changes.increment(1);
                    }
                    *before = now;
                    changed
                });
            }
        });
        let rounds = Rounds::default();
        let changes = tokio::sync::Mutex::new(());
        Self {
            inner: Arc::new(Inner {
                id,
                node: config.node,
                raft,
                cell,
                store,
                status,
                rounds,
                changes,
                propose_deadline: config.propose_deadline,
                leader_lease: config.timing.leader_lease(),
                meters,
                leader_contact,
                may_campaign,
            }),
        }
    }

    /// The group's ID.
    pub fn id(&self) -> GroupId {
        self.inner.id
    }

    /// Forms the group: once, on one node, with the `host:port` of every member. All members must host the group.
    ///
    /// # Errors
    /// [`RaftError::AlreadyInitialized`] when this node has a log already; [`RaftError::NotAMember`] when the list
    /// leaves this node out.
    pub async fn initialize(&self, members: BTreeMap<RaftNodeId, String>) -> Result<(), RaftError> {
        let ids: BTreeSet<RaftNodeId> = members.keys().copied().collect();
        let nodes: BTreeMap<u64, BasicNode> =
            members.into_iter().map(|(id, addr)| (id.0, BasicNode { addr })).collect();
        self.with_deadline(self.inner.raft.initialize(nodes), "formation").await?.map_err(|error| match error {
            openraft::errors::RaftError::APIError(InitializeError::NotAllowed(_)) => {
                RaftError::AlreadyInitialized { group: self.inner.id }
            }
            openraft::errors::RaftError::APIError(InitializeError::NotInMembers(_)) => {
                RaftError::NotAMember { node: self.inner.node, members: ids }
            }
            openraft::errors::RaftError::Fatal(fatal) => self.fatal(&fatal),
        })
    }

    /// Whether the group was formed, as far as this node knows.
    pub fn is_initialized(&self) -> bool {
        !self.status().members.is_empty()
    }

    /// Appends a command and waits until it is applied here.
    ///
    /// # Errors
    /// See [`ProposeError`]: only [`ProposeError::Indeterminate`] leaves open whether the command is applied. Dropping
    /// the future leaves it open too.
    pub async fn propose(&self, command: Bytes) -> Result<Applied<M::Outcome>, ProposeError> {
        self.write(command, None).await
    }

    /// Like [`Group::propose`], if this node still leads in `term` when the command reaches the log; otherwise
    /// [`ProposeError::NotLeader`], even if it leads again in a later term. Use it for commands that are valid in one
    /// term only.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_in(&self, term: Term, command: Bytes) -> Result<Applied<M::Outcome>, ProposeError> {
        self.write(command, Some(term)).await
    }

    async fn write(&self, command: Bytes, term: Option<Term>) -> Result<Applied<M::Outcome>, ProposeError> {
        let written = self.write_uncounted(command, term).await;
        self.count([&written]);
        written
    }

    fn count<'a>(&self, results: impl IntoIterator<Item = &'a Result<Applied<M::Outcome>, ProposeError>>)
    where
        M::Outcome: 'a,
    {
        for result in results {
            self.inner.meters.proposals.increment(1);
            if result.is_err() {
                self.inner.meters.proposals_failed.increment(1);
            }
        }
    }

    async fn write_uncounted(&self, command: Bytes, term: Option<Term>) -> Result<Applied<M::Outcome>, ProposeError> {
        let command = self.admit(command)?;
        let limit = self.inner.propose_deadline;
        let (responder, answer) = ProgressResponder::complete_only();
        let mut request = self.inner.raft.write(command).responder(responder);
        if let Some(Term(term)) = term {
            request = request.with_leader(term);
        }
        let written = timeout(limit, async {
            request.await.map_err(|fatal| indeterminate(&fatal))?;
            answer.await.map_err(|_| ProposeError::Indeterminate { why: "the group ended".to_owned() })
        });
        match written.await {
            Ok(Ok(Ok(response))) => Ok(applied(&response.log_id, response.data)),
            Ok(Ok(Err(error))) => Err(propose_error(error)),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(ProposeError::Indeterminate { why: format!("not applied within {limit:?}") }),
        }
    }

    /// Appends a batch of commands as separate entries and waits for all of them. The results are independent and in
    /// command order.
    pub async fn propose_many(&self, commands: Vec<Bytes>) -> Vec<Result<Applied<M::Outcome>, ProposeError>> {
        let count = commands.len();
        let admitted: Result<Vec<Command>, ProposeError> =
            commands.into_iter().map(|command| self.admit(command)).collect();
        let admitted = match admitted {
            Ok(admitted) => admitted,
            Err(error) => return repeat_error(count, &error),
        };
        let limit = self.inner.propose_deadline;
        let mut results = Vec::with_capacity(count);
        let written = timeout(limit, async {
            let mut answers = self.inner.raft.client_write_many(admitted).await?;
            while let Some(answer) = answers.next().await {
                results.push(match answer? {
                    Ok(response) => Ok(applied(&response.log_id, response.response)),
                    Err(error) => Err(propose_error(error)),
                });
            }
            Ok(())
        })
        .await;
        let error = match written {
            Ok(Ok(())) => ProposeError::Indeterminate { why: "no answer".to_owned() },
            Ok(Err(fatal)) => indeterminate(&fatal),
            Err(_) => ProposeError::Indeterminate { why: format!("not applied within {limit:?}") },
        };
        let missing = count - results.len();
        results.extend(repeat_error(missing, &error));
        self.count(&results);
        results
    }

    fn admit(&self, command: Bytes) -> Result<Command, ProposeError> {
        if command.len() > MAX_COMMAND_BYTES {
            return Err(ProposeError::TooLarge { bytes: command.len(), limit: MAX_COMMAND_BYTES });
        }
        if self.stopped() {
            return Err(ProposeError::ShuttingDown);
        }
        Ok(Command(command))
    }

    fn stopped(&self) -> bool {
        self.inner.store.committer().failed().is_some()
            || self.inner.cell.faults().any()
            || self.inner.raft.metrics().borrow_watched().running_state.is_err()
    }

    /// Confirms leadership with a quorum and waits until all previously committed entries are applied. A read after
    /// that sees every write acknowledged before this call. Concurrent callers share one quorum round.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read_index(&self, deadline: Instant) -> Result<LogIndex, ReadError> {
        let raft = self.inner.raft.clone();
        let round = move || {
            let raft = raft.clone();
            async move {
                match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
                    Ok(linearizer) => Ok(linearizer.read_log_id().log_id().index()),
                    Err(openraft::errors::RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                        Err(ReadError::NotLeader { leader: hint(forward) })
                    }
                    Err(openraft::errors::RaftError::APIError(LinearizableReadError::QuorumNotEnough(quorum))) => {
                        Err(ReadError::NoQuorum { why: quorum.to_string() })
                    }
                    Err(openraft::errors::RaftError::Fatal(_)) => Err(ReadError::ShuttingDown),
                }
            }
        };
        let read = async { self.wait_until_applied(self.inner.rounds.join(round).await?).await };
        timeout_at(deadline, read).await.unwrap_or(Err(ReadError::DeadlinePassed))
    }

    /// Like [`Group::read_index`], but sends no message during the [leader lease](crate::Timing::leader_lease).
    ///
    /// The read is linearizable if this node's monotonic clock runs at least half as fast as every other member's. That
    /// clock stops while the host is suspended, so callers must use `read_index` for one lease after a resume. A paused
    /// virtual machine may stop all its clocks; callers that allow for this must always use `read_index`.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn lease_read(&self, deadline: Instant) -> Result<LogIndex, ReadError> {
        let lease = LinearizerOption::new(Some(self.inner.leader_lease), false).with_wait_timeout(Duration::ZERO);
        let read = async {
            match self.inner.raft.get_read_linearizer(lease).await {
                Ok(linearizer) => self.wait_until_applied(linearizer.read_log_id().log_id().index()).await,
                Err(_) => self.read_index(deadline).await,
            }
        };
        timeout_at(deadline, read).await.unwrap_or(Err(ReadError::DeadlinePassed))
    }

    async fn wait_until_applied(&self, index: u64) -> Result<LogIndex, ReadError> {
        // The sender lives in the cell that this handle holds.
        let mut applied = self.inner.cell.watch_applied();
        applied.wait_for(|applied| *applied >= index).await.map_err(|_| ReadError::ShuttingDown)?;
        Ok(LogIndex(index))
    }

    /// Reads the state machine together with its applied index. `read` blocks the apply loop, so it should be short and
    /// must not nest. For a linearizable read, call [`Group::read_index`] first.
    pub fn with<R>(&self, read: impl FnOnce(&M, LogIndex) -> R) -> R {
        self.inner.cell.with(read)
    }

    /// Returns a copy of the state right after the entry at `index` is applied. If the group is already past `index`,
    /// or does not reach it by the deadline, returns the current state; check [`Frozen::last`].
    pub async fn frozen_at(&self, index: LogIndex, deadline: Instant) -> Frozen {
        let frozen = match timeout_at(deadline, self.inner.cell.freeze_at(index.0)).await {
            Ok(Ok(frozen)) => frozen,
            Ok(Err(_)) | Err(_) => self.inner.cell.freeze(),
        };
        let last = frozen.last.as_ref();
        Frozen {
            term: Term(last.map_or(0, term_of)),
            last: LogIndex(last.map_or(0, |id| id.index())),
            state: frozen.state,
        }
    }

    /// The group as this node sees it now.
    pub fn status(&self) -> GroupStatus {
        let fault = self.inner.store.committer().failed();
        let metrics = self.inner.raft.metrics();
        GroupStatus::new(self.inner.id, &metrics.borrow_watched(), &self.inner.cell, fault.as_deref())
    }

    /// The fault that stopped the group on this node, if any: [`GroupStatus::fault`] with its cause.
    pub fn fault(&self) -> Option<Fault> {
        let disk = self.inner.store.committer().failed();
        let metrics = self.inner.raft.metrics();
        Fault::of(disk.as_deref(), self.inner.cell.faults().first(), &metrics.borrow_watched().running_state)
    }

    /// If this node considers itself leader, returns its term and, once applied, the term's first index. This is a
    /// cheap subset of [`Group::status`] for the request path.
    pub fn leads(&self) -> Option<(Term, Option<LogIndex>)> {
        if self.inner.store.committer().has_failed() || self.inner.cell.faults().any() {
            return None;
        }
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == openraft::ServerState::Leader && metrics.running_state.is_ok();
        leads.then(|| (Term(metrics.current_term), self.inner.cell.term_began(metrics.current_term)))
    }

    /// Updates the group's gauges. Call it before exporting metrics. `within` is passed to [`Group::is_followed`].
    pub fn record_metrics(&self, within: Duration) {
        metrics::record_gauges(&self.status(), self.is_followed(within));
    }

    /// Whether this node leads and a majority, itself included, replied during the last `within`. The role alone is not
    /// enough, because a partitioned leader keeps it. For a new leader, the first replies suffice.
    pub fn is_followed(&self, within: Duration) -> bool {
        let status = self.status();
        let answering = self.answering(within);
        let follows = |node: &RaftNodeId| *node == status.node || answering.contains(node);
        let voters: Vec<&RaftNodeId> = status.members.iter().filter(|(_, it)| it.voter).map(|(node, _)| node).collect();
        status.role == Role::Leader && 2 * voters.iter().filter(|node| follows(node)).count() > voters.len()
    }

    /// On a leader, the other members that replied during the last `within`.
    pub fn answering(&self, within: Duration) -> BTreeSet<RaftNodeId> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let answers = metrics.heartbeat.iter().flatten().filter(|(id, _)| **id != metrics.id);
        let recent =
            answers.filter(|(_, at)| at.as_ref().is_some_and(|at| openraft::Instant::elapsed(&**at) <= within));
        recent.map(|(id, _)| RaftNodeId(*id)).collect()
    }

    /// Subscribes to [`Group::status`]. Log progress appears with a short delay.
    pub fn watch(&self) -> watch::Receiver<GroupStatus> {
        self.inner.status.clone()
    }

    /// Transfers leadership to another voter and waits until it leads. Does nothing if it already does.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`], also if a third node took over; [`RaftError::Membership`] if `to` is not a voter;
    /// [`RaftError::DeadlinePassed`], after which the transfer may still complete.
    pub async fn transfer_leader(&self, to: RaftNodeId, deadline: Instant) -> Result<(), RaftError> {
        let leads = |status: &GroupStatus, node: RaftNodeId| status.leader.as_ref().is_some_and(|(id, _)| *id == node);
        let status = self.status();
        if leads(&status, to) {
            return Ok(());
        }
        if !leads(&status, self.inner.node) {
            return Err(RaftError::NotLeader { leader: status.leader });
        }
        if !status.members.get(&to).is_some_and(|member| member.voter) {
            let voters: Vec<_> = status.members.iter().filter(|(_, member)| member.voter).map(|(id, _)| id.0).collect();
            return Err(RaftError::Membership { why: format!("node {to} is not a voter; voters are {voters:?}") });
        }
        self.with_deadline(self.inner.raft.trigger().transfer_leader(to.0), "transfer")
            .await?
            .map_err(|fatal| self.fatal(&fatal))?;
        let mut watch = self.watch();
        // A different node may win the election, for instance if `to` is down.
        let transferred = |status: &GroupStatus| status.leader.as_ref().is_some_and(|(id, _)| *id != self.inner.node);
        let done = watch.wait_for(|status| transferred(status) || status.fault.is_some());
        match timeout_at(deadline, done).await {
            Ok(Ok(status)) => match &status.fault {
                None if leads(&status, to) => Ok(()),
                None => Err(RaftError::NotLeader { leader: status.leader.clone() }),
                Some(why) => Err(RaftError::Failed { why: why.clone() }),
            },
            Ok(Err(_)) => Err(RaftError::ShuttingDown),
            Err(_) => {
                Err(RaftError::DeadlinePassed { operation: format!("transfer of group {} to {to}", self.inner.id) })
            }
        }
    }

    /// Adds a node that receives the log and does not vote. Returns once the change is committed; the node may still
    /// be catching up (see [`GroupStatus::matched`]).
    ///
    /// # Errors
    /// [`RaftError::NotLeader`], [`RaftError::Membership`], [`RaftError::DeadlinePassed`].
    pub async fn add_learner(&self, node: RaftNodeId, addr: String, deadline: Instant) -> Result<(), RaftError> {
        let change = self.inner.raft.add_learner(node.0, BasicNode { addr }, false);
        self.commit_membership(change, deadline, || format!("addition of learner {node}")).await
    }

    /// Makes exactly these nodes voters; each must be a member already. Voters that are left out leave the group: shut
    /// them down, and never use their numbers again.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`], [`RaftError::Membership`], [`RaftError::DeadlinePassed`].
    pub async fn change_members(&self, voters: BTreeSet<RaftNodeId>, deadline: Instant) -> Result<(), RaftError> {
        let voters: BTreeSet<u64> = voters.into_iter().map(|node| node.0).collect();
        let change = self.inner.raft.change_membership(voters, false);
        self.commit_membership(change, deadline, || "change of voters".to_owned()).await
    }

    /// Removes a learner from the group.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`], [`RaftError::DeadlinePassed`], or [`RaftError::Membership`] if it is not a learner.
    pub async fn remove_learner(&self, node: RaftNodeId, deadline: Instant) -> Result<(), RaftError> {
        let gone = openraft::ChangeMembers::RemoveNodes(BTreeSet::from([node.0]));
        let change = self.inner.raft.change_membership(gone, false);
        self.commit_membership(change, deadline, || format!("removal of learner {node}")).await
    }

    /// Runs one membership change at a time, and returns once [`Group::status`] shows it as committed.
    async fn commit_membership(
        &self,
        change: impl Future<Output = ClientWriteOutcome>,
        deadline: Instant,
        operation: impl FnOnce() -> String,
    ) -> Result<(), RaftError> {
        let commit = async {
            let _guard = self.inner.changes.lock().await;
            let index = change.await?.log_id.index();
            // openraft replies from the apply task, possibly before its core has published the commit.
            let mut metrics = self.inner.raft.metrics();
            let is_shown = |metrics: &Metrics| metrics.local_committed.as_ref().is_some_and(|id| id.index() >= index);
            while !is_shown(&metrics.borrow_watched()) && metrics.changed().await.is_ok() {}
            Ok(())
        };
        match timeout_at(deadline, commit).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(openraft::errors::RaftError::APIError(error))) => Err(match error {
                ClientWriteError::ForwardToLeader(forward) => RaftError::NotLeader { leader: hint(forward) },
                other => RaftError::Membership { why: other.to_string() },
            }),
            Ok(Err(openraft::errors::RaftError::Fatal(fatal))) => Err(self.fatal(&fatal)),
            Err(_) => Err(RaftError::DeadlinePassed { operation: operation() }),
        }
    }

    /// Starts a snapshot of the applied state. [`GroupStatus::snapshot`] advances when it completes.
    ///
    /// # Errors
    /// [`RaftError::Failed`], [`RaftError::ShuttingDown`].
    pub async fn trigger_snapshot(&self) -> Result<(), RaftError> {
        self.with_deadline(self.inner.raft.trigger().snapshot(), "snapshot").await?.map_err(|fatal| self.fatal(&fatal))
    }

    /// The time since the last leader contact, or since the group started; meaningless on a leader. The status cannot
    /// replace it, because it names a failed leader until another is elected.
    pub fn silence(&self) -> Duration {
        self.inner.leader_contact.silence()
    }

    /// Whether a leader has sent this node entries or a heartbeat within this time.
    pub fn has_leader_contact(&self, within: Duration) -> bool {
        self.inner.leader_contact.last().is_some_and(|silence| silence <= within)
    }

    /// Sets whether this node campaigns after an election timeout (the default). It votes and accepts leadership
    /// transfers either way.
    pub fn allow_campaign(&self, allow: bool) {
        self.inner.may_campaign.store(allow, Ordering::SeqCst);
        self.inner.raft.runtime_config().elect(allow);
    }

    /// Starts an election now, subject to a pre-vote. This node's vote for itself ignores the leader lease, so a group
    /// that serves [lease reads](Group::lease_read) must use [`Group::transfer_leader`] instead.
    ///
    /// # Errors
    /// [`RaftError::Failed`], [`RaftError::ShuttingDown`].
    pub async fn trigger_election(&self) -> Result<(), RaftError> {
        self.with_deadline(self.inner.raft.trigger().elect(true), "election").await?.map_err(|fatal| self.fatal(&fatal))
    }

    /// Makes openraft's core task panic.
    #[cfg(test)]
    pub(crate) async fn end_core_by_panic(&self) {
        self.inner.raft.external_request(|_| panic!("injected by a test")).await.unwrap();
    }

    /// Waits for a request to the Raft core, up to the proposal deadline.
    async fn with_deadline<T>(&self, work: impl Future<Output = T>, operation: &str) -> Result<T, RaftError> {
        let passed = |_| RaftError::DeadlinePassed { operation: format!("{operation} of group {}", self.inner.id) };
        timeout(self.inner.propose_deadline, work).await.map_err(passed)
    }

    fn fatal(&self, fatal: &Fatal<Types>) -> RaftError {
        let disk = self.inner.store.committer().failed();
        let recorded = self.inner.cell.faults().first();
        match Fault::of(disk.as_deref(), recorded, &Err(fatal.clone())) {
            Some(Fault { why, .. }) => RaftError::Failed { why },
            None => RaftError::ShuttingDown,
        }
    }
}

/// Why the core has ended, unless it was shut down.
async fn core_fault<M: Machine>(core: &Node<M>) -> Option<Fault> {
    // A stopped core fails every request with the reason.
    Fault::from_fatal(&core.is_initialized().await.err()?)
}

fn repeat_error<T>(count: usize, error: &ProposeError) -> Vec<Result<Applied<T>, ProposeError>> {
    (0..count).map(|_| Err(error.clone())).collect()
}

fn applied<T: 'static>(id: &crate::types::LogId, reply: Reply) -> Applied<T> {
    let outcome = reply.take().expect("the replica answers every command with its machine's outcome");
    Applied { index: LogIndex(id.index()), term: Term(term_of(id)), outcome }
}

fn propose_error(error: ClientWriteError<Types>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader { leader: hint(forward) },
        other => ProposeError::Indeterminate { why: other.to_string() },
    }
}

fn indeterminate(fatal: &Fatal<Types>) -> ProposeError {
    ProposeError::Indeterminate { why: fatal.to_string() }
}

fn hint(forward: ForwardToLeader<Types>) -> LeaderHint {
    // A leader that lost its quorum names itself, which is useless as a hint.
    if forward.reason == ForwardReason::LeaseExpired {
        return None;
    }
    Some((RaftNodeId(forward.leader_id?), forward.leader_node?.addr))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn other_leader() -> ForwardToLeader<Types> {
        ForwardToLeader::new(2, BasicNode::new("elsewhere:1"))
    }

    /// A retry at another node is safe only if the command is in no log.
    #[test]
    fn a_discarded_entry_has_an_indeterminate_outcome() {
        let before = propose_error(ClientWriteError::ForwardToLeader(other_leader()));
        let leader = Some((RaftNodeId(2), "elsewhere:1".to_owned()));
        assert_eq!(before, ProposeError::NotLeader { leader });
        let after = propose_error(ClientWriteError::LogEntryDiscarded(other_leader()));
        assert!(matches!(after, ProposeError::Indeterminate { .. }), "{after:?}");
        let stopped = indeterminate(&Fatal::Stopped);
        assert!(matches!(stopped, ProposeError::Indeterminate { .. }), "{stopped:?}");
    }
}
