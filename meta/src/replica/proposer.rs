//! Batches the commands of one group into log entries and pipelines the entries.
//!
//! While fewer than [`EAGER_IN_FLIGHT`] entries are in flight, a command is proposed immediately, so batching adds no
//! latency for a single caller. Under load, commands accumulate until an entry is full or an earlier one completes: the
//! disk latency is the batching window.
//!
//! The proposer also stamps each entry. It keeps the error rule of *Linearizable*: a refusal is definite if the entry
//! never reached the log, and `Indeterminate` otherwise.
//!
//! A *planned* command, such as a grant, is derived from the state when its entry is built. Only one entry with such
//! commands is in flight, so that each plan sees the effects of the earlier ones.
//!
//! A group below the baseline state version is raised by an entry of its own first, so that no command of this node is
//! planned for, or applied to, an earlier version.

use crate::{
    calls::refusals,
    metrics,
    replica::{
        machine::{Replicated, StateMachine},
        timekeeper::Timekeeper,
    },
};
use ::metrics::Histogram;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use quarry_meta_state::{StateVersion, entry};
use quarry_proto::refusal::Refusal;
use quarry_raft::{Group, Role, Term};
use quarry_wire::{limits::COMMAND_BYTES_MAX, units::LogTime};
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
    time::{Instant, timeout_at},
};

/// With this many entries in flight, only full entries are proposed.
const EAGER_IN_FLIGHT: usize = 2;
const IN_FLIGHT_MAX: usize = 8;
/// Maximum bytes of commands buffered in the driver. Further commands stay in the queue.
const BUFFERED_BYTES_MAX: usize = IN_FLIGHT_MAX * COMMAND_BYTES_MAX;
/// Maximum planned commands per entry. At their largest they fill half of it.
const PLANNED_MAX: usize = 64;
/// Capacity of the submission queue.
const QUEUE_CAPACITY: usize = 4096;
/// Bytes reserved for an entry's header: format, stamp and count.
const ENTRY_OVERHEAD: usize = 32;
/// How long submissions wait for a new leader to apply the entries of earlier terms.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of an applied command.
#[derive(Debug)]
pub(crate) struct AppliedCommand<O> {
    /// The stamp of its entry.
    pub(crate) at: LogTime,
    pub(crate) outcome: O,
}

type ReplySender<S> = oneshot::Sender<Result<AppliedCommand<<S as Replicated>::Outcome>, <S as Replicated>::Error>>;

enum SubmissionKind<S: Replicated> {
    /// A command, and the only term in which it may enter the log.
    Command(S::Command, Option<Term>),
    PlanRequest(S::PlanRequest),
}

struct Submission<S: Replicated> {
    kind: SubmissionKind<S>,
    reply: ReplySender<S>,
    deadline: Instant,
}

/// A command waiting for an entry.
struct EncodedCommand<S: Replicated> {
    command: Vec<u8>,
    term: Option<Term>,
    reply: ReplySender<S>,
}

/// An entry that was applied or refused.
struct FinishedEntry {
    /// Whether it contained planned commands.
    planned: bool,
}

/// A cloneable handle for proposing commands to one group.
pub(crate) struct Proposer<S: Replicated> {
    submissions: mpsc::Sender<Submission<S>>,
    group: Group<StateMachine<S>>,
}

impl<S: Replicated> Clone for Proposer<S> {
    fn clone(&self) -> Self {
        Self { submissions: self.submissions.clone(), group: self.group.clone() }
    }
}

impl<S: Replicated> Proposer<S> {
    /// Returns the handle and its driver task, which ends when the last handle is dropped.
    pub(crate) fn new(
        group: Group<StateMachine<S>>,
        keeper: Arc<Timekeeper>,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (submissions, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let driver = Driver {
            group: group.clone(),
            keeper,
            receiver,
            buffered: VecDeque::new(),
            buffered_bytes: 0,
            plan_requests: VecDeque::new(),
            planning: false,
            term_id: None,
            has_baseline: false,
            in_flight: FuturesUnordered::new(),
            sizes: metrics::proposal_commands(group.id()),
        };
        (Self { submissions, group }, driver.run())
    }

    /// Proposes one command, in `term` or in any, and waits until it is applied.
    pub(crate) async fn propose(
        &self,
        command: S::Command,
        term: Option<Term>,
        deadline: Instant,
    ) -> Result<AppliedCommand<S::Outcome>, Refusal> {
        self.submit(SubmissionKind::Command(command, term), deadline).await.map_err(S::refusal)
    }

    /// Plans a command when its entry is built, and proposes it.
    pub(crate) async fn plan(
        &self,
        plan_request: S::PlanRequest,
        deadline: Instant,
    ) -> Result<AppliedCommand<S::Outcome>, S::Error> {
        self.submit(SubmissionKind::PlanRequest(plan_request), deadline).await
    }

    async fn submit(&self, kind: SubmissionKind<S>, deadline: Instant) -> Result<AppliedCommand<S::Outcome>, S::Error> {
        let (reply, receiver) = oneshot::channel();
        let stopped = || refusals::not_ready("this node is shutting down", Duration::from_secs(1));
        match timeout_at(deadline, self.submissions.send(Submission { kind, reply, deadline })).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(stopped().into()),
            Err(_) => {
                return Err(
                    refusals::not_ready(format!("group {} is overloaded", self.group.id()), refusals::RETRY).into()
                );
            }
        }
        match timeout_at(deadline, receiver).await {
            Ok(Ok(reply)) => reply,
            // The driver stopped, possibly after proposing this command.
            Ok(Err(_)) => Err(refusals::indeterminate("this node is shutting down").into()),
            Err(_) => Err(refusals::indeterminate("not applied by the deadline").into()),
        }
    }
}

struct Driver<S: Replicated> {
    group: Group<StateMachine<S>>,
    keeper: Arc<Timekeeper>,
    receiver: mpsc::Receiver<Submission<S>>,
    /// Commands for the next entries, oldest first.
    buffered: VecDeque<EncodedCommand<S>>,
    buffered_bytes: usize,
    /// Requests to plan once no planned entry is in flight.
    plan_requests: VecDeque<Submission<S>>,
    /// Whether an entry with planned commands is in flight.
    planning: bool,
    /// The last term that needed a random ID, and that ID.
    term_id: Option<(Term, u64)>,
    /// Whether the group is known to have the baseline state version.
    has_baseline: bool,
    in_flight: FuturesUnordered<BoxFuture<'static, FinishedEntry>>,
    /// Commands per entry.
    sizes: Histogram,
}

impl<S: Replicated> Driver<S> {
    async fn run(mut self) {
        loop {
            if self.should_propose() {
                // Let calls that arrived together submit their commands first.
                yield_now().await;
                self.propose_entry().await;
                continue;
            }
            tokio::select! {
                Some(finished) = self.in_flight.next() => self.on_finished(&finished),
                submission = self.receiver.recv(), if self.buffered_bytes < BUFFERED_BYTES_MAX => match submission {
                    Some(submission) => self.accept(submission),
                    None => break,
                },
            }
        }
        while self.in_flight.next().await.is_some() {}
    }

    fn should_propose(&self) -> bool {
        let plan_requests = !self.planning && !self.plan_requests.is_empty();
        match self.in_flight.len() {
            ..EAGER_IN_FLIGHT => plan_requests || !self.buffered.is_empty(),
            EAGER_IN_FLIGHT..IN_FLIGHT_MAX => ENTRY_OVERHEAD + self.buffered_bytes > COMMAND_BYTES_MAX,
            _ => false,
        }
    }

    fn on_finished(&mut self, finished: &FinishedEntry) {
        self.planning &= !finished.planned;
    }

    /// Buffers a submission, or refuses it if its deadline has passed.
    fn accept(&mut self, submission: Submission<S>) {
        if submission.deadline <= Instant::now() {
            return refuse(
                submission.reply,
                refusals::not_ready("the deadline passed while the request was queued", refusals::RETRY),
            );
        }
        match submission.kind {
            SubmissionKind::Command(command, term) => self.buffer(&command, term, submission.reply),
            SubmissionKind::PlanRequest(_) => self.plan_requests.push_back(submission),
        }
    }

    fn buffer(&mut self, command: &S::Command, term: Option<Term>, reply: ReplySender<S>) {
        if let Some(ready) = encode_or_refuse(command, term, reply) {
            self.buffered_bytes += ready.command.len();
            self.buffered.push_back(ready);
        }
    }

    /// Builds and proposes one entry.
    async fn propose_entry(&mut self) {
        let term = match leading_term(self.group.clone()).await {
            Ok(term) => term,
            Err(refusal) => return self.reject_pending(&refusal),
        };
        if !self.has_baseline {
            if let Err(refusal) = enter_baseline(self.group.clone(), Arc::clone(&self.keeper), term).await {
                return self.reject_pending(&refusals::not_proposed(refusal));
            }
            self.has_baseline = true;
        }
        while self.buffered_bytes < COMMAND_BYTES_MAX
            && let Ok(submission) = self.receiver.try_recv()
        {
            self.accept(submission);
        }
        let keeper = Arc::clone(&self.keeper);
        let now = Instant::now();
        let plan_requests: Vec<Submission<S>> = if self.planning {
            Vec::new()
        } else {
            self.plan_requests.drain(..self.plan_requests.len().min(PLANNED_MAX)).collect()
        };
        let (at, planned) = self.plan(term, now, &keeper, plan_requests);
        // Planned commands go first: they are small, and a plan is valid only for this entry.
        let has_planned = !planned.is_empty();
        let mut entry: Vec<EncodedCommand<S>> = self.opening(term).into_iter().chain(planned).collect();
        let mut bytes = ENTRY_OVERHEAD + entry.iter().map(|ready| ready.command.len()).sum::<usize>();
        while let Some(ready) = self.buffered.pop_front_if(|ready| bytes + ready.command.len() <= COMMAND_BYTES_MAX) {
            self.buffered_bytes -= ready.command.len();
            if ready.term.is_some_and(|only| only != term) {
                refuse(ready.reply, refusals::not_ready("the term of the command has ended", refusals::RETRY));
                continue;
            }
            bytes += ready.command.len();
            entry.push(ready);
        }
        if !entry.is_empty() {
            self.dispatch(term, at, entry, has_planned);
        }
    }

    /// The command that begins the branch of `term` in a shard's history, or `None` if none is needed. Every entry
    /// repeats it until it is applied, because any of them may be the first.
    fn opening(&mut self, term: Term) -> Option<EncodedCommand<S>> {
        let known = self.term_id.filter(|(of, _)| *of == term).map(|(_, id)| id);
        let opening = |id| self.group.with(|machine, _| machine.state().opening(id));
        // A group that needs no ID draws none.
        let id = known.or_else(|| opening(0).map(|_| random_id()))?;
        let command = opening(id);
        self.term_id = Some((term, id));
        encode_or_refuse(&command?, None, oneshot::channel().0)
    }

    /// Returns the stamp of the next entry and the commands planned for it.
    fn plan(
        &mut self,
        term: Term,
        now: Instant,
        keeper: &Timekeeper,
        submissions: Vec<Submission<S>>,
    ) -> (LogTime, Vec<EncodedCommand<S>>) {
        let mut plan_requests = Vec::new();
        let mut replies = Vec::new();
        for submission in submissions {
            match submission.kind {
                SubmissionKind::PlanRequest(_) if submission.deadline <= now => {
                    refuse(
                        submission.reply,
                        refusals::not_ready("the deadline passed while the request was queued", refusals::RETRY),
                    );
                }
                SubmissionKind::PlanRequest(plan_request) => {
                    plan_requests.push(plan_request);
                    replies.push(submission.reply);
                }
                SubmissionKind::Command(command, term) => self.buffer(&command, term, submission.reply),
            }
        }
        let (at, plans) = self.group.with(|machine, _| {
            let state = machine.state();
            let at = keeper.stamp(term, now, || state.log_time());
            (at, if plan_requests.is_empty() { Vec::new() } else { state.plan(at, &plan_requests) })
        });
        let mut planned = Vec::new();
        for (plan, reply) in plans.into_iter().zip(replies) {
            match plan {
                Ok(command) => planned.extend(encode_or_refuse(&command, None, reply)),
                Err(error) => drop(reply.send(Err(error))),
            }
        }
        (at, planned)
    }

    fn dispatch(&mut self, term: Term, at: LogTime, entry: Vec<EncodedCommand<S>>, planned: bool) {
        self.sizes.record(u32::try_from(entry.len()).unwrap_or(u32::MAX));
        let command = entry::join(at, entry.iter().map(|ready| ready.command.as_slice()));
        let replies: Vec<ReplySender<S>> = entry.into_iter().map(|ready| ready.reply).collect();
        let group = self.group.clone();
        let mut proposal = async move {
            let command = match command {
                Ok(command) => Bytes::from(command),
                Err(error) => {
                    refuse_all(replies, &Refusal::malformed("command", "one that fits in a log entry", error));
                    return FinishedEntry { planned };
                }
            };
            // The stamp comes from this term's clock and is valid only in this term.
            match group.propose_in(term, command).await {
                Ok(applied) => {
                    for (reply, outcome) in replies.into_iter().zip(applied.outcome) {
                        // The caller may have timed out.
                        drop(reply.send(Ok(AppliedCommand { at, outcome })));
                    }
                }
                Err(error) => refuse_all(replies, &refusals::proposal_refused(group.id(), error)),
            }
            FinishedEntry { planned }
        }
        .boxed();
        self.planning |= planned;
        // Polled once here, so that entries reach the log in the order of their stamps.
        match (&mut proposal).now_or_never() {
            Some(finished) => self.on_finished(&finished),
            None => self.in_flight.push(proposal),
        }
    }

    /// Refuses every buffered and queued submission.
    fn reject_pending(&mut self, refusal: &Refusal) {
        refuse_all(self.buffered.drain(..).map(|ready| ready.reply), refusal);
        self.buffered_bytes = 0;
        refuse_all(self.plan_requests.drain(..).map(|submission| submission.reply), refusal);
        while let Ok(submission) = self.receiver.try_recv() {
            refuse(submission.reply, refusal.clone());
        }
    }
}

/// Random and not zero.
#[expect(clippy::disallowed_methods, reason = "a seeded ID would repeat after a rollback")]
fn random_id() -> u64 {
    #[cfg(feature = "sim")]
    if quarry_raft::sim::is_active() {
        return quarry_raft::sim::draw().max(1);
    }
    rand::random::<u64>().max(1)
}

/// The term that this node leads in, once it has applied what earlier leaders committed.
async fn leading_term<S: Replicated>(group: Group<StateMachine<S>>) -> Result<Term, Refusal> {
    if let Some((term, Some(_))) = group.leads() {
        return Ok(term);
    }
    let mut watch = group.watch();
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        watch.mark_unchanged();
        let status = group.status();
        match (status.role, status.leader_since) {
            (Role::Leader, Some(_)) => return Ok(status.term),
            (Role::Leader, None) if matches!(timeout_at(deadline, watch.changed()).await, Ok(Ok(()))) => {}
            _ => return Err(refusals::not_leader(status.group, status.leader)),
        }
    }
}

/// Raises the group to the baseline state version, unless it has it, and waits until that is applied.
async fn enter_baseline<S: Replicated>(
    group: Group<StateMachine<S>>,
    keeper: Arc<Timekeeper>,
    term: Term,
) -> Result<(), Refusal> {
    let (has_baseline, log_time) =
        group.with(|machine, _| (machine.state().has_baseline(), machine.state().log_time()));
    if has_baseline {
        return Ok(());
    }
    let command = entry::encode_command(&S::ENTER_BASELINE).expect("the command has no fields");
    let at = keeper.stamp(term, Instant::now(), || log_time);
    let entry = entry::join(at, [command.as_slice()].into_iter()).expect("one small command fits in an entry");
    group.propose_in(term, entry.into()).await.map_err(|error| refusals::proposal_refused(group.id(), error))?;
    tracing::info!(group = %group.id(), version = StateVersion::BASELINE.number(), "state version raised");
    Ok(())
}

/// Encodes a command, or refuses it if it cannot fit in an entry.
fn encode_or_refuse<S: Replicated>(
    command: &S::Command,
    term: Option<Term>,
    reply: ReplySender<S>,
) -> Option<EncodedCommand<S>> {
    let command = match entry::encode_command(command) {
        Ok(command) => command,
        Err(error) => {
            refuse(reply, Refusal::malformed("command", "plain data", error));
            return None;
        }
    };
    if command.len() > COMMAND_BYTES_MAX - ENTRY_OVERHEAD {
        refuse(reply, refusals::too_large("command", COMMAND_BYTES_MAX - ENTRY_OVERHEAD, command.len()));
        return None;
    }
    Some(EncodedCommand { command, term, reply })
}

fn refuse<T, E: From<Refusal>>(reply: oneshot::Sender<Result<T, E>>, refusal: Refusal) {
    // The caller may have timed out.
    drop(reply.send(Err(refusal.into())));
}

fn refuse_all<T, E: From<Refusal>>(
    replies: impl IntoIterator<Item = oneshot::Sender<Result<T, E>>>,
    refusal: &Refusal,
) {
    for reply in replies {
        refuse(reply, refusal.clone());
    }
}
