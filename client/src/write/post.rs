//! One write to one holder, to its end: written, lost with its lane, or the node's fault.
//!
//! A data node closes lanes by force when memory goes to another grant, and tells nobody: the writer finds a peer that takes no connection,
//! like that of a dead node. Decides between the two by asking the node with a repeated Arm, which answers the same while the grant is armed.
//! A lost lane costs all slabs that are armed through it and blames nobody; a node is avoided only if it does not answer, or if the grant is
//! armed there and yet nothing can be written.
//!
//! *Fresh space* holds: a write that is given up leaves its slot for good, and one that is repeated brings the same frame to the same slot.

use crate::{
    endpoints::{Endpoints, transfer_time},
    retry::Fault,
    session::Session,
    write::{
        frames::Frames,
        open,
        slab::{Armed, Slab},
    },
};
use quarry_fabric::{OperationError, Wait};
use quarry_proto::refusal::Refusal;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// A write that is not complete after this and the time of its bytes makes us ask; doubled with each time, up to the other.
const PATIENCE_FIRST: Duration = Duration::from_millis(100);
const PATIENCE_LONGEST: Duration = Duration::from_secs(1);
/// Longest time for asking after a write failed.
const ASKING: Duration = Duration::from_secs(1);
/// So often in a row a node must not be there when it is asked before a write to it is given up early.
const ABSENT_MAX: u32 = 2;

/// Why a frame is not at a holder.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum WriteFailure {
    /// The node closed the lane, or the grant on it.
    #[error("its lane was closed: {0}")]
    LaneLost(String),
    /// The node did not answer while a write waited for it.
    #[error("{0}")]
    NodeAbsent(String),
    #[error(transparent)]
    Operation(#[from] OperationError),
}

/// What a holder says about a grant that was armed there.
enum ArmStatus {
    Armed,
    Lost(String),
    /// The network says that nobody is there.
    Absent(String),
    /// No usable answer.
    Unknown,
}

/// Writes to one holder of a slab.
pub(crate) struct HolderWriter<'a> {
    pub(crate) session: &'a Session,
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) slab: &'a Slab,
    pub(crate) holder: &'a Armed,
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
        let Self { session, endpoints, slab, holder } = self;
        let target = slab.target(holder, slot);
        let wait = if alone { Wait::spinning_until(until) } else { Wait::until(until) };
        let mut repeated = false;
        loop {
            let quick = transfer_time(frames.bytes());
            let outcome = tokio::select! {
                biased;
                () = slab.lost(holder.node) => Err(WriteFailure::LaneLost("another write found it".to_owned())),
                why = watch(session, slab, holder, quick, until) => Err(why),
                // Last: a write that is tried again and again uses up its task's turn.
                written = endpoints.write(&target, frames.pieces(), frames.bytes(), wait) => written.map_err(WriteFailure::from),
            };
            let error = match outcome {
                Ok(()) => {
                    slab.record_contact(holder.node);
                    return Ok(());
                }
                Err(error) => error,
            };
            session.counters.failures.add(1);
            let asks = matches!(error, WriteFailure::Operation(OperationError::Failed { .. } | OperationError::Closed));
            let status =
                if asks { Some(ask(session, slab, holder, until.min(Instant::now() + ASKING)).await) } else { None };
            match (error, status) {
                (WriteFailure::LaneLost(why), _) | (_, Some(ArmStatus::Lost(why))) => {
                    session.counters.lost_lane_writes.add(1);
                    slab.lane_lost(holder.node, &holder.lane);
                    return Err(WriteFailure::LaneLost(why));
                }
                // A neighbour's write that was refused tears down the connection of all.
                (_, Some(ArmStatus::Armed)) if !repeated => repeated = true,
                (error, _) => {
                    endpoints.has_failed(holder.node);
                    return Err(error);
                }
            }
        }
    }
}

/// Asks the holder each time that nothing was heard of it for a while, and ends with the reason to give a write to it up, if there is one.
async fn watch(session: &Session, slab: &Slab, holder: &Armed, quick: Duration, until: Instant) -> WriteFailure {
    let begun = Instant::now();
    let (mut patience, mut absent) = (PATIENCE_FIRST, 0);
    loop {
        let quiet_since = slab.last_contact(holder.node).unwrap_or(begun).max(begun);
        let asks_at = quiet_since + patience + quick;
        if Instant::now() < asks_at {
            sleep_until(asks_at).await;
            continue;
        }
        slab.record_contact(holder.node);
        match ask(session, slab, holder, until).await {
            ArmStatus::Lost(why) => return WriteFailure::LaneLost(why),
            ArmStatus::Absent(why) => {
                absent += 1;
                if absent >= ABSENT_MAX {
                    return WriteFailure::NodeAbsent(why);
                }
            }
            ArmStatus::Armed | ArmStatus::Unknown => absent = 0,
        }
        patience = (patience * 2).min(PATIENCE_LONGEST);
    }
}

/// Whether the slab's grant is still armed at the holder as it was.
async fn ask(session: &Session, slab: &Slab, holder: &Armed, until: Instant) -> ArmStatus {
    let until = until.min(Instant::now() + session.options.attempt_timeout);
    match open::arm(session, &slab.granted, holder.node, until).await {
        Ok(armed) if armed == *holder => ArmStatus::Armed,
        Ok(_) => ArmStatus::Lost("it was armed anew".to_owned()),
        Err(Fault::Refused(refusal)) if matches!(*refusal, Refusal::ArmRefused(_)) => {
            ArmStatus::Lost(refusal.to_string())
        }
        Err(Fault::Transport(why) | Fault::Distrust(why)) => ArmStatus::Absent(why),
        Err(Fault::Refused(_) | Fault::TimedOut) => ArmStatus::Unknown,
    }
}
