//! The local replica of one Raft group, with its proposer and its leader clock.
//!
//! All handlers and background tasks read and change a group through [`Hosted`]. A *tick* is a command that only
//! advances log time, so that grants and pins also expire in an idle group.

use crate::{
    calls::refusals,
    replica::{
        machine::{Replicated, StateMachine},
        proposer::{AppliedCommand, Proposer},
        timekeeper::{Timekeeper, stamp_due},
    },
};
use quarry_proto::{confirmation::Confirmation, refusal::Refusal};
use quarry_raft::{Group, GroupId, GroupStatus, Term};
use quarry_wire::units::LogTime;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

/// Timeout of proposals from background tasks, such as ticks, feed updates and lendings.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between two ticks.
const STAMP_PAUSE: Duration = Duration::from_millis(10);

/// A Raft group hosted on this node.
pub(crate) struct Hosted<S: Replicated> {
    pub(crate) group: Group<StateMachine<S>>,
    proposer: Proposer<S>,
    keeper: Arc<Timekeeper>,
    /// Set once the replica has the baseline state version, so that [`Self::leads`] need not lock the state.
    has_baseline: AtomicBool,
}

impl<S: Replicated> Hosted<S> {
    /// Returns the group and its proposer task, which the caller must spawn.
    pub(crate) fn new(group: Group<StateMachine<S>>) -> (Self, impl Future<Output = ()> + Send) {
        let keeper = Arc::new(Timekeeper::default());
        let (proposer, work) = Proposer::new(group.clone(), Arc::clone(&keeper));
        (Self { group, proposer, keeper, has_baseline: AtomicBool::new(false) }, work)
    }

    pub(crate) fn id(&self) -> GroupId {
        self.group.id()
    }

    /// Reads the locally applied state, which may be stale.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&S) -> R) -> R {
        self.group.with(|machine, _| read(machine.state()))
    }

    /// Reads the state and the leader's clock at one index, after a quorum has confirmed this node's leadership.
    pub(crate) async fn read_linearized<R>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&S, LogTime) -> R,
    ) -> Result<R, Refusal> {
        self.read_confirmed(Confirmation::Majority, deadline, read).await
    }

    /// Like [`Self::read_linearized`], with a choice of confirmation.
    pub(crate) async fn read_confirmed<R>(
        &self,
        confirmation: Confirmation,
        deadline: Instant,
        read: impl FnOnce(&S, LogTime) -> R,
    ) -> Result<R, Refusal> {
        let confirmed = match confirmation {
            Confirmation::LeaderLease => self.group.lease_read(deadline).await,
            _ => self.group.read_index(deadline).await,
        };
        confirmed.map_err(|error| refusals::read_refused(self.id(), error))?;
        let term = self.leads()?;
        Ok(self.group.with(|machine, _| read(machine.state(), self.stamp(term, machine.state()))))
    }

    /// A cheap copy of the applied state, for long scans that must not block applies.
    pub(crate) fn frozen(&self) -> S {
        self.read(S::clone)
    }

    /// The current term, if this node leads, has applied all entries that earlier leaders committed, and has raised the
    /// group to the baseline state version.
    pub(crate) fn leads(&self) -> Result<Term, Refusal> {
        let term = self.elected_term()?;
        if !self.has_baseline.load(Ordering::Relaxed) {
            if !self.read(S::has_baseline) {
                let why = format!("the leader of group {} is still raising its state version", self.id());
                return Err(refusals::not_ready(why, refusals::RETRY));
            }
            self.has_baseline.store(true, Ordering::Relaxed);
        }
        Ok(term)
    }

    fn elected_term(&self) -> Result<Term, Refusal> {
        match self.group.leads() {
            Some((term, Some(_))) => Ok(term),
            Some((_, None)) => Err(refusals::not_ready(
                format!("the new leader of group {} is still catching up", self.id()),
                refusals::RETRY,
            )),
            None => Err(refusals::not_leader(self.id(), self.group.status().leader)),
        }
    }

    /// The current log time on the leader's clock.
    pub(crate) fn log_now(&self) -> Result<LogTime, Refusal> {
        let term = self.leads()?;
        Ok(self.group.with(|machine, _| self.stamp(term, machine.state())))
    }

    #[cfg(feature = "sim")]
    pub(crate) fn keeper(&self) -> &Timekeeper {
        &self.keeper
    }

    fn stamp(&self, term: Term, state: &S) -> LogTime {
        self.keeper.stamp(term, Instant::now(), || state.log_time())
    }

    /// Proposes one command and waits until it is applied.
    pub(crate) async fn propose(
        &self,
        command: S::Command,
        deadline: Instant,
    ) -> Result<AppliedCommand<S::Outcome>, Refusal> {
        self.proposer.propose(command, None, deadline).await
    }

    /// Like [`Self::propose`], for a command that is valid only in `term`.
    pub(crate) async fn propose_in(
        &self,
        term: Term,
        command: S::Command,
        deadline: Instant,
    ) -> Result<AppliedCommand<S::Outcome>, Refusal> {
        self.proposer.propose(command, Some(term), deadline).await
    }

    /// Plans a command when its entry is built, proposes it and waits until it is applied.
    pub(crate) async fn plan(
        &self,
        plan_request: S::PlanRequest,
        deadline: Instant,
    ) -> Result<AppliedCommand<S::Outcome>, S::Error> {
        self.proposer.plan(plan_request, deadline).await
    }

    /// Subscribes to the group's status, which changes with every applied entry.
    pub(crate) fn watch(&self) -> watch::Receiver<GroupStatus> {
        self.group.watch()
    }

    /// Waits until the applied state satisfies `holds`. Returns false on timeout.
    pub(crate) async fn wait_for(&self, deadline: Instant, holds: impl Fn(&S) -> bool) -> bool {
        let mut watch = self.watch();
        loop {
            watch.mark_unchanged();
            if self.read(&holds) {
                return true;
            }
            if !matches!(timeout_at(deadline, watch.changed()).await, Ok(Ok(()))) {
                return self.read(&holds);
            }
        }
    }

    /// Proposes ticks, as scheduled by [`stamp_due`], while this node leads and the state has a pending deadline.
    /// A group below the baseline state version gets one at once, which makes the proposer raise it. Returns when the
    /// group stops.
    pub(crate) async fn run_ticker(self: Arc<Self>) {
        let mut watch = self.watch();
        loop {
            watch.mark_unchanged();
            let due = self.elected_term().ok().and_then(|term| {
                self.read(|state| {
                    if !state.has_baseline() {
                        return Some(Duration::ZERO);
                    }
                    let due = stamp_due(state.log_time(), state.next_deadline())?;
                    Some(due.since(self.stamp(term, state)))
                })
            });
            if due == Some(Duration::ZERO) {
                if let Err(refusal) = self.propose(S::tick(), Instant::now() + PROPOSAL_TIMEOUT).await {
                    tracing::debug!(group = %self.id(), %refusal, "tick not applied");
                }
                sleep(STAMP_PAUSE).await;
                continue;
            }
            tokio::select! {
                changed = watch.changed() => if changed.is_err() { return },
                () = sleep(due.unwrap_or_default()), if due.is_some() => {}
            }
        }
    }

    /// Logs the current time before a leadership transfer if a deadline is pending, because the next leader's clock
    /// resumes from the last stamp.
    pub(crate) async fn stamp_before_transfer(&self, deadline: Instant) {
        if self.leads().is_ok()
            && self.read(|state| state.next_deadline().is_some())
            && let Err(refusal) = self.propose(S::tick(), deadline).await
        {
            tracing::debug!(group = %self.id(), %refusal, "tick before leadership transfer not applied");
        }
    }
}
