//! Performs one write to one holder and classifies its failure.
//!
//! A write times out only if no write completes at its node for an attempt timeout. A large one is therefore split into
//! operations that suit the speed of the path (`endpoints/flow.rs`).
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
        flow::{Flow, OPERATION_BYTES_MIN},
        transfer_time,
    },
    session::{Session, retry::Fault},
    write::{
        frames::{Frames, Slice},
        open,
        slab::{Armed, Slab},
        slow,
    },
};
use futures::{TryStreamExt as _, poll, stream::FuturesUnordered};
use quarry_fabric::{FabricError, OperationError, Wait};
use quarry_proto::refusal::Refusal;
use quarry_wire::backoff::Backoff;
use std::{ops::Range, pin::pin, task::Poll, time::Duration};
use tokio::time::{Instant, sleep_until};

/// A holder is probed when a write stalls this long beyond its transfer time. The interval doubles up to the maximum.
const PROBE_INTERVALS: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// A node may work while one of its lanes is lost, so a page's slab is probed after this long in any case.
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
    /// The write waited for earlier ones for too long.
    #[error("the grant is about to expire")]
    GrantExpiring,
    #[error(transparent)]
    Operation(#[from] OperationError),
}

impl WriteFailure {
    /// The cause, if it lies in this process or on its host.
    pub(crate) fn local_cause(&self) -> Option<&FabricError> {
        match self {
            Self::Operation(error) => error.local_cause(),
            Self::LaneLost(_) | Self::NodeUnreachable(_) | Self::GrantExpiring => None,
        }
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
    /// Up to when the write may outlast its deadline, as long as the node completes writes.
    pub(crate) overtime: Option<Instant>,
}

impl HolderWriter<'_> {
    /// Writes `frames`, starting at `slot`, and marks the node as failed if it is at fault. A write that runs `alone`
    /// polls for its completion, see [`Wait::spinning_until`].
    pub(crate) async fn write(
        self,
        slot: u32,
        frames: &Frames,
        until: Instant,
        alone: bool,
    ) -> Result<(), WriteFailure> {
        tokio::select! {
            biased;
            written = self.write_parts(slot, frames, until, alone) => written,
            never = self.session.control.paths.pace_write(self.holder.node, transfer_time(frames.bytes())) => never,
        }
    }

    async fn write_parts(self, slot: u32, frames: &Frames, until: Instant, alone: bool) -> Result<(), WriteFailure> {
        if frames.bytes() < OPERATION_BYTES_MIN {
            return self.operation(None, (slot, 0..frames.bytes()), frames, until, alone).await;
        }
        let flow = self.endpoints.flow(self.holder.node, self.holder.rail, Direction::Write);
        let parts = Vec::from_iter(frames.segments().flat_map(|segment| flow.split(segment)));
        if let [whole] = &parts[..] {
            return self.operation(Some(&flow), (slot, whole.clone()), frames, until, alone).await;
        }
        let write = |part| self.operation(Some(&flow), (slot, part), frames, until, false);
        parts.into_iter().map(write).collect::<FuturesUnordered<_>>().try_collect().await
    }

    /// Writes a range of `frames`, which start at a slot, with one operation.
    async fn operation(
        self,
        flow: Option<&Flow>,
        (slot, range): (u32, Range<usize>),
        frames: &Frames,
        until: Instant,
        alone: bool,
    ) -> Result<(), WriteFailure> {
        let Self { session, endpoints, slab, holder, stripe, overtime } = self;
        let mut target = slab.target(holder, slot, stripe);
        target.at += range.start as u64;
        let bytes = range.len();
        let Slice { pieces, lent } = frames.slice(range);
        let transfer = transfer_time(bytes);
        let began = Instant::now();
        let end = overtime.unwrap_or(until);
        let wait = if alone { Wait::spinning_until(end) } else { Wait::until(end) };
        let wait = wait.or_stalled_for(session.options.attempt_timeout.saturating_add(transfer).min(until - began));
        // Pages wait behind each other by design, and have no budget that a late probe could cost.
        let shared_probes = if overtime.is_some() { flow } else { None };
        let mut repeated = false;
        loop {
            let admitted = match flow {
                Some(flow) => Some(flow.admit(bytes, end).await),
                None => None,
            };
            if admitted.is_some() && !slab.may_write() {
                return Err(WriteFailure::GrantExpiring);
            }
            slab.begin_write(holder.node);
            let outcome = {
                let mut write = pin!(endpoints.write(&target, pieces.as_ref(), lent.as_ref(), bytes, wait));
                // A spinning write ends in its first poll. It needs no timer, which would wake the runtime's thread.
                if let Poll::Ready(written) = poll!(&mut write) {
                    written.map_err(WriteFailure::from)
                } else {
                    tokio::select! {
                        biased;
                        () = slab.lost(holder.node) => Err(WriteFailure::LaneLost("detected by another write".to_owned())),
                        why = watch(session, slab, holder, shared_probes, transfer, end) => Err(why),
                        // Poll the write last: its internal retries can exhaust the task's scheduling budget.
                        written = write => written.map_err(WriteFailure::from),
                    }
                }
            };
            let is_late = match (admitted, &outcome) {
                (Some(admitted), Ok(())) => admitted.end(None),
                (Some(admitted), Err(WriteFailure::Operation(error))) => admitted.end(Some(error)),
                _ => false,
            };
            // Later values then go to a new slab, which avoids the slow node.
            if is_late && slow::nodes(session, endpoints).contains(&holder.node) {
                slab.retire();
            }
            let error = match outcome {
                Ok(()) => {
                    slab.finish_write(holder.node);
                    return Ok(());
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
            let has_moved =
                || endpoints.last_completion(holder.node, holder.rail, Direction::Write).is_some_and(|at| at > began);
            if Instant::now() >= end && has_moved() && session.control.paths.limits().is_none() {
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
                    if Instant::now() >= until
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
}

/// Probes the holder whenever it has been quiet for too long. Returns only if the write must be abandoned.
///
/// With a `flow`, the writes and probes of the node's other slabs also end a silence.
async fn watch(
    session: &Session,
    slab: &Slab,
    holder: &Armed,
    flow: Option<&Flow>,
    transfer: Duration,
    until: Instant,
) -> WriteFailure {
    let begun = Instant::now();
    let mut interval = PROBE_INTERVALS.first;
    let mut failed_probes = 0;
    loop {
        let quiet_since = slab.last_contact(holder.node).unwrap_or(begun).max(begun);
        let mut probe_at = quiet_since + interval + transfer;
        if let Some(flow) = flow
            && failed_probes == 0
        {
            let contact = flow.activity.last_completion().max(flow.probes.last_completion());
            let usual = flow.pace().map_or(Duration::ZERO, |pace| pace.per_mib);
            let due = contact.unwrap_or(begun).max(begun) + interval + transfer + usual;
            probe_at = probe_at.max(due.min(quiet_since + SLAB_SILENCE_MAX));
        }
        if Instant::now() < probe_at {
            sleep_until(probe_at).await;
            continue;
        }

        slab.record_contact(holder.node);
        if let Some(flow) = flow {
            flow.probes.record();
        }
        match probe(session, slab, holder, until).await {
            ArmStatus::Lost(why) => return WriteFailure::LaneLost(why),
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
