//! Performs one write to one holder and classifies its failure.
//!
//! A write times out only if no write completes at its node for an attempt timeout. A large one is therefore split into
//! operations that suit the speed of the path (`endpoints/flow.rs`), and a retry repeats only those that have failed.
//!
//! A data node force-closes a lane without notice when it reassigns memory. To the writer this looks like a dead node.
//! The writer distinguishes the two by repeating the Arm call, which returns the same reply while the grant is armed. A
//! lost lane retires all its slabs but does not count against the node. A node is avoided only if it does not reply, or
//! if writes fail although the grant is armed. A fault of this host, such as its lock limit, never counts against it.
//!
//! *Fresh space* holds: the slot of an abandoned write is never reused, and a retry writes the same frame to the same
//! slot.

use crate::{
    endpoints::{
        Direction, Endpoints,
        flow::{Failure, Flow, Transfer},
        transfer_time,
    },
    limits::deadline::Deadline,
    session::{
        Session,
        paths::Traffic,
        retry::{self, Fault},
    },
    write::{
        frames::{Frames, PART_BYTES, Slice},
        open,
        slab::{Armed, Slab},
        slow,
    },
};
use futures::poll;
use quarry_fabric::{FabricError, OperationError, Wait};
use quarry_proto::refusal::Refusal;
use quarry_wire::backoff::Backoff;
use std::{
    ops::Range,
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    task::Poll,
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// A holder is probed when a write stalls this long beyond its transfer time. The interval doubles up to the maximum.
const PROBE_INTERVALS: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// A node may work while one of its lanes is lost, so a slab is probed after this long in any case.
const SLAB_SILENCE_MAX: Duration = Duration::from_secs(2);
/// Timeout of the probe after a failed write.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A write is abandoned after this many consecutive probes find the node unreachable.
const FAILED_PROBES_MAX: u32 = 2;

/// Why a write to a holder failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum WriteFailure {
    /// The node closed the lane or the grant on it, or its rail has failed.
    #[error("its lane was closed: {0}")]
    LaneLost(String),
    /// The node was unreachable while the write was pending.
    #[error("{0}")]
    NodeUnreachable(String),
    /// The path works, but the deadline or the end of the grant has come first.
    #[error("its link is too slow")]
    TooSlow,
    #[error(transparent)]
    Operation(#[from] OperationError),
}

impl WriteFailure {
    /// The cause, if it lies in this process or on its host.
    pub(crate) fn local_cause(&self) -> Option<&FabricError> {
        match self {
            Self::Operation(error) => error.local_cause(),
            Self::LaneLost(_) | Self::NodeUnreachable(_) | Self::TooSlow => None,
        }
    }
}

impl Failure for WriteFailure {
    fn is_timeout(&self) -> bool {
        matches!(self, Self::Operation(error) if error.is_timeout())
    }
}

/// The result of probing a holder for an armed grant.
enum ArmStatus {
    Armed,
    Lost(String),
    /// The connection failed.
    Unreachable(String),
    /// No usable answer.
    Unknown,
}

/// Writes to one holder of a slab.
#[derive(Clone, Copy)]
pub(crate) struct HolderWriter<'a> {
    pub(crate) session: &'a Session,
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) slab: &'a Slab,
    pub(crate) holder: &'a Armed,
    pub(crate) stripe: usize,
    /// If it moves, the write goes on for as long as the node completes writes.
    pub(crate) deadline: &'a Deadline,
    /// The time that the write leaves before the deadline.
    pub(crate) margin: Duration,
    /// Set once another copy, which the commit would need, has been too slow.
    pub(crate) is_void: &'a AtomicBool,
}

/// The frames of one write, and their place.
struct Write<'a> {
    slot: u32,
    frames: &'a Frames,
    /// Whether it polls for its completion, see [`Wait::spinning_until`].
    is_alone: bool,
    flow: &'a Flow,
    has_begun: AtomicBool,
}

impl HolderWriter<'_> {
    /// Writes `frames`, starting at `slot`, and marks the node as failed if it is at fault.
    pub(crate) async fn write(self, slot: u32, frames: &Frames, is_alone: bool) -> Result<(), WriteFailure> {
        let flow = &self.endpoints.flow(self.holder.node, self.holder.rail, Direction::Write);
        let write = Write { slot, frames, is_alone, flow, has_begun: AtomicBool::new(false) };
        tokio::select! {
            biased;
            written = self.write_and_repeat(&write) => written,
            never = self.session.control.paths.pace_write(self.holder.node, transfer_time(frames.bytes())) => never,
        }
    }

    /// When the write ends unless it advances.
    fn until(self) -> Instant {
        self.deadline.at() - self.margin
    }

    /// When it ends in any case.
    fn end(self) -> Instant {
        self.deadline.end() - self.margin
    }

    async fn write_and_repeat(self, write: &Write<'_>) -> Result<(), WriteFailure> {
        let Self { session, endpoints, slab, holder, deadline, .. } = self;
        let (began, end) = (Instant::now(), self.end());
        let mut transfer = write.flow.transfer(write.frames.segments());
        let mut wait = self.wait(write);
        let mut repeated = false;
        loop {
            let error = match self.attempt(write, &mut transfer, wait).await {
                Ok(()) => return Ok(()),
                Err(WriteFailure::TooSlow) => {
                    if !write.has_begun.load(Ordering::Relaxed) {
                        deadline.follow(write.flow.activity.last_completion());
                    }
                    return Err(WriteFailure::TooSlow);
                }
                Err(error) => error,
            };
            session.counters.failures.add(1);
            if let WriteFailure::Operation(error) = &error
                && endpoints.is_rail_at_fault(holder.node, holder.rail, error, wait).await
            {
                // The write stays unfinished, so the node fences the lane before it reuses the slab.
                slab.lane_lost(&|it| it == holder);
                return Err(WriteFailure::LaneLost("its rail has failed".to_owned()));
            }
            if self.is_interruption(&error) {
                deadline.follow(write.flow.activity.last_completion());
                if Instant::now() + retry::pause(0) >= end {
                    return Err(if write.flow.is_moving() { WriteFailure::TooSlow } else { error });
                }
                if Instant::now() < self.until() {
                    session.control.pause(retry::pause(0)).await;
                    wait = self.wait(write);
                    continue;
                }
            }
            let has_moved =
                || endpoints.last_completion(holder.node, holder.rail, Direction::Write).is_some_and(|at| at > began);
            if Instant::now() >= end && has_moved() && !session.skips_silent_nodes() {
                // The deadline was too short for this path, which is slow but works, so the node has not failed. Only a
                // client with a silence limit goes on to count this against the node.
                return Err(error);
            }
            let should_probe =
                matches!(error, WriteFailure::Operation(OperationError::Failed { .. } | OperationError::Closed));
            let status = if should_probe {
                Some(probe(session, slab, holder, end.min(Instant::now() + PROBE_TIMEOUT)).await)
            } else {
                None
            };
            match (error, status) {
                (WriteFailure::LaneLost(why), _) | (_, Some(ArmStatus::Lost(why))) => {
                    session.counters.lost_lane_writes.add(1);
                    slab.lane_lost(&|it| it == holder);
                    return Err(WriteFailure::LaneLost(why));
                }
                // Another write closed the endpoint: it was cancelled or missed its deadline.
                (WriteFailure::Operation(OperationError::Closed), Some(ArmStatus::Armed)) if !session.is_closing() => {}
                // Retry once: another rejected write may have torn down the shared connection.
                (_, Some(ArmStatus::Armed)) if !repeated => repeated = true,
                // The rail's route was out of date, and its probe has chosen a new one.
                (error, _)
                    if !repeated && matches!(error.local_cause(), Some(FabricError::AddressNotAvailable { .. })) =>
                {
                    repeated = true;
                }
                (error, _) if error.local_cause().is_some() => return Err(error),
                // Waiting for space may have left the write too little time. The next Arm finds a stalled node.
                (error, _)
                    if Instant::now() >= self.until()
                        && session.counters.has_waited_for_space(session.options.attempt_timeout) =>
                {
                    return Err(error);
                }
                (error, _) => {
                    endpoints.mark_failed(holder.node);
                    return Err(error);
                }
            }
        }
    }

    /// All operations of an attempt time out together, however long each has waited for its turn.
    fn wait(self, write: &Write<'_>) -> Wait {
        let stall = self.session.options.attempt_timeout.saturating_add(operation_time(write.frames));
        let excused = if self.session.skips_silent_nodes() { Duration::ZERO } else { self.deadline.silence_max() };
        Wait::until(self.end()).or_stalled_for(stall.min(self.until() - Instant::now())).excusing(excused)
    }

    /// Whether a timeout, of this write or another, has ended operations on a path that works.
    fn is_interruption(self, error: &WriteFailure) -> bool {
        use OperationError::{Closed, Deadline, NotStarted};
        let node = self.holder.node;
        matches!(error, WriteFailure::Operation(Deadline | NotStarted | Closed))
            && self.endpoints.is_working(node, Direction::Write)
            && !self.session.control.paths.skips(node, Traffic::Transfer(Direction::Write))
            && !self.session.is_closing()
    }

    /// Sends what is missing, and watches the holder meanwhile.
    async fn attempt(self, write: &Write<'_>, transfer: &mut Transfer<'_>, wait: Wait) -> Result<(), WriteFailure> {
        let mut send = pin!(transfer.attempt(self.end(), |range| self.operate(write, range, wait)));
        // A spinning write ends in its first poll. It needs no timer, which would wake the runtime's thread.
        let outcome = if let Poll::Ready(written) = poll!(&mut send) {
            written
        } else {
            tokio::select! {
                biased;
                () = self.slab.lost(self.holder.node) => Err(WriteFailure::LaneLost("detected by another write".to_owned())),
                why = watch(self, write) => Err(why),
                // Poll the write last: its internal retries can exhaust the task's scheduling budget.
                written = send => written,
            }
        };
        // Later values then go to a new slab, which avoids the slow node.
        let is_late = write.flow.pace().is_some_and(|pace| pace.late_at.is_some());
        if is_late && slow::nodes(self.session, self.endpoints).contains(&self.holder.node) {
            self.slab.retire();
        }
        outcome
    }

    /// Writes a range of the frames with one operation.
    async fn operate(self, write: &Write<'_>, range: Range<usize>, wait: Wait) -> Result<(), WriteFailure> {
        let Self { endpoints, slab, holder, stripe, deadline, .. } = self;
        let (bytes, whole_bytes) = (range.len(), write.frames.bytes());
        let pace = write.flow.slow_pace();
        // The end of the grant would void all that a write has sent, so it must not begin too late.
        let is_first = !write.has_begun.load(Ordering::Relaxed);
        let mib = if is_first { whole_bytes as f64 / f64::from(1 << 20) } else { 0.0 };
        let needed = pace.map(|per_mib| per_mib.mul_f64(mib));
        let is_late = pace.is_some() && Instant::now() >= self.end();
        if is_late || !slab.may_write_for(needed.unwrap_or_default()) || self.is_void.load(Ordering::Relaxed) {
            return Err(WriteFailure::TooSlow);
        }
        write.has_begun.store(true, Ordering::Relaxed);

        // On a slow path, further connections would only add to the losses.
        let mut target = slab.target(holder, write.slot, if pace.is_some() { 0 } else { stripe }, whole_bytes);
        target.at += range.start as u64;
        let Slice { pieces, lent } = write.frames.slice(range);
        let wait = if write.is_alone && bytes == whole_bytes { wait.spinning() } else { wait };
        slab.begin_write(holder.node);
        endpoints.write(&target, pieces.as_ref(), lent.as_ref(), bytes, wait).await?;
        slab.finish_write(holder.node);
        deadline.record_operation(|| write.flow.works_until());
        Ok(())
    }
}

/// How long one operation of `frames` may take on a fast path.
fn operation_time(frames: &Frames) -> Duration {
    transfer_time(frames.bytes().min(2 * PART_BYTES))
}

/// Probes the holder whenever it has been quiet for too long. Returns only if the write must be abandoned.
async fn watch(writer: HolderWriter<'_>, &Write { frames, flow, .. }: &Write<'_>) -> WriteFailure {
    let HolderWriter { session, slab, holder, deadline, .. } = writer;
    let transfer = operation_time(frames);
    let begun = Instant::now();
    let mut interval = PROBE_INTERVALS.first;
    let mut failed_probes = 0;
    loop {
        let quiet_since = slab.last_contact(holder.node).unwrap_or(begun).max(begun);
        let mut probe_at = quiet_since + interval + transfer;
        if failed_probes == 0 {
            let mut due = if session.skips_silent_nodes() { None } else { flow.activity.excused_until() };
            // Pages wait behind each other by design, and have no budget that a late probe could cost. The writes and
            // probes of the node's other slabs therefore also end their silence.
            if deadline.is_moving() {
                let contact = flow.activity.last_completion().max(flow.probes.last_completion());
                due = due.max(Some(contact.unwrap_or(begun).max(begun) + interval + transfer));
            }
            probe_at = probe_at.max(due.unwrap_or(begun).min(quiet_since + SLAB_SILENCE_MAX));
        }
        if Instant::now() < probe_at {
            sleep_until(probe_at).await;
            continue;
        }

        slab.record_contact(holder.node);
        flow.probes.record();
        let sent = Instant::now();
        match probe(session, slab, holder, writer.end()).await {
            ArmStatus::Lost(why) => return WriteFailure::LaneLost(why),
            // Behind a full link, no new connection may be made either.
            ArmStatus::Unreachable(_) if flow.activity.last_completion() > Some(sent) => failed_probes = 0,
            ArmStatus::Unreachable(why) => {
                failed_probes += 1;
                if failed_probes >= FAILED_PROBES_MAX {
                    return WriteFailure::NodeUnreachable(why);
                }
            }
            ArmStatus::Armed | ArmStatus::Unknown => failed_probes = 0,
        }
        interval = PROBE_INTERVALS.after(interval);
    }
}

/// Checks whether the holder still has the slab's grant armed with the same lane and key.
async fn probe(session: &Session, slab: &Slab, holder: &Armed, until: Instant) -> ArmStatus {
    let until = until.min(Instant::now() + session.options.attempt_timeout);
    match open::arm(session, &slab.granted, holder.node, vec![holder.rail], until).await {
        Ok((armed, _)) if armed == *holder => ArmStatus::Armed,
        Ok(_) => ArmStatus::Lost("the grant was re-armed".to_owned()),
        Err(Fault::Refused(refusal)) if matches!(*refusal, Refusal::ArmRefused(_)) => {
            ArmStatus::Lost(refusal.to_string())
        }
        Err(Fault::Transport(why) | Fault::Untrusted(why)) => ArmStatus::Unreachable(why),
        Err(Fault::Refused(_) | Fault::TimedOut) => ArmStatus::Unknown,
    }
}
