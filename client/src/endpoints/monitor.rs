//! The background task that probes suspect paths to data nodes until they work. `session/reports.rs` reports the faulty
//! ones to the meta nodes.
//!
//! Each client runs one, which takes its suspects from `session/paths`. See `docs/internals/slow-nodes.md` for all
//! rules about slow and failed nodes.

use super::{
    Endpoints,
    probe::{PathError, Prober},
};
use crate::session::{
    Session,
    paths::{Limits, Paths},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use quarry_proto::v1::PathFault;
use quarry_wire::{backoff::Backoff, ids::NodeId};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The pauses between the probes of a broken path.
const PROBE_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// The range of a probe's time in a client that does not skip silent nodes. Its attempt timeout selects it.
const DEFAULT_LIMIT_MIN: Duration = Duration::from_secs(1);
const DEFAULT_LIMIT_MAX: Duration = Duration::from_secs(3);
/// How often a broken path gets a new gRPC connection, and the directory is asked whether its node is still alive.
const REVIEW_PERIOD: Duration = Duration::from_secs(4);
const META_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until the session closes. A broken path then stays broken, so that sealing does not wait for it.
pub(crate) async fn run(session: Arc<Session>, endpoints: Arc<Endpoints>) {
    let prober = Prober::new(&session, &endpoints);
    tokio::select! {
        () = session.closing() => {}
        () = probe_suspects(&session, &prober) => {}
    }
}

async fn probe_suspects(session: &Session, prober: &Prober<'_>) {
    let mut probed = FuturesUnordered::new();
    loop {
        tokio::select! {
            suspects = session.control.paths.next_suspects() => {
                probed.extend(suspects.into_iter().map(|node| probe_until_working(session, prober, node)));
            }
            Some(()) = probed.next() => {}
        }
    }
}

/// Probes a suspect until a probe proves no fault, or the directory no longer lists the node as alive.
async fn probe_until_working(session: &Session, prober: &Prober<'_>, node: NodeId) {
    let paths = &session.control.paths;
    let default_limits = || Limits::new(session.options.attempt_timeout.clamp(DEFAULT_LIMIT_MIN, DEFAULT_LIMIT_MAX));
    let limits = paths.limits().unwrap_or_else(default_limits);
    let mut pause = Duration::ZERO;
    let mut reviewed = Instant::now();
    while let Some((fault, error)) = judge(session, prober, node, limits).await {
        if paths.record_broken(node, fault) {
            tracing::warn!(%node, %error, "the path to a data node has failed, avoiding it until a probe passes");
        }
        if reviewed.elapsed() >= REVIEW_PERIOD {
            if fault == PathFault::NoReply {
                // TCP retransmits ever more rarely, so the old connection may stay silent long after the fault.
                session.control.disconnect(node);
                prober.endpoints.disconnect_served(node);
            }
            let is_current = session.control.describe(Instant::now() + META_TIMEOUT).await.is_ok();
            if is_current && !session.control.view().read().live_nodes().contains(&node) {
                // The cluster has dropped its copies, and grants nothing on it.
                break;
            }
            reviewed = Instant::now();
        }
        pause = PROBE_PAUSES.after(pause);
        sleep(pause).await;
    }
    if paths.record_working(node) {
        tracing::info!(%node, "the path to a data node is no longer avoided");
    }
    // The node stays a suspect for one more pause, so that waiting transfers do not start the next probe at once.
    sleep(limits.pause).await;
    paths.end_probes(node);
}

/// Runs one probe, and returns the fault that it proves. `None` if it has passed or is inconclusive.
async fn judge(session: &Session, prober: &Prober<'_>, node: NodeId, limits: Limits) -> Option<(PathFault, PathError)> {
    let paths = &session.control.paths;
    let began = Instant::now();
    let deadline = began + 2 * limits.limit;
    let timed_out = probe_timeout(paths, node, limits, deadline);
    match prober.probe(node, deadline, limits.pause, timed_out).await {
        Ok(()) => None,
        // On full links, even a healthy node may not answer in time.
        Err(_) if began.elapsed() >= limits.probe() && prober.endpoints.has_congested_path() => None,
        Err(error) => proven_fault(paths, node, began, error),
    }
}

/// Completes when a probe has had its time. Congestion of this client's own link extends that time up to `deadline`.
async fn probe_timeout(paths: &Paths, node: NodeId, limits: Limits, deadline: Instant) {
    sleep(limits.probe()).await;
    while Instant::now() < deadline && paths.is_congested(node, limits) {
        sleep(limits.pause / 4).await;
    }
}

/// Interprets the error of a probe. Its failed read proves nothing if another transfer has completed since it `began`.
fn proven_fault(paths: &Paths, node: NodeId, began: Instant, error: PathError) -> Option<(PathFault, PathError)> {
    match error {
        error @ PathError::NoReply { .. } => Some((PathFault::NoReply, error)),
        error @ PathError::NoData { .. } if !paths.has_completed_since(node, began) => Some((PathFault::NoData, error)),
        PathError::NoData { .. } | PathError::NotProbed { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::paths::Direction;

    const NODE: NodeId = NodeId(1);
    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn a_probe_ends_two_pauses_before_the_limit_unless_the_link_is_congested() {
        let (paths, limits, other) = (Paths::default(), Limits::new(800 * MS), NodeId(2));
        paths.skip_after(limits.limit);
        let began = Instant::now();
        probe_timeout(&paths, NODE, limits, began + 1_600 * MS).await;
        assert_eq!(began.elapsed(), 600 * MS);

        // Another node has a late write, and counts as working for 800 ms after its last success.
        for (deadline_ms, expected_ms) in [(1_600, 800), (700, 700)] {
            let began = Instant::now();
            paths.record_success(other, Direction::Write);
            tokio::select! {
                () = probe_timeout(&paths, NODE, limits, began + deadline_ms * MS) => {}
                never = paths.pace_write(other, Duration::ZERO) => never,
            }
            assert_eq!(began.elapsed(), expected_ms * MS);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_completed_transfer_excuses_a_failed_read_but_not_a_missing_reply() {
        let (paths, began) = (Paths::default(), Instant::now());
        let errors = [
            PathError::NoReply { why: String::new() },
            PathError::NoData { fabric: String::new(), why: String::new() },
            PathError::NotProbed { why: String::new() },
        ];
        let faults = || errors.clone().map(|error| proven_fault(&paths, NODE, began, error).map(|(fault, _)| fault));
        assert_eq!(faults(), [Some(PathFault::NoReply), Some(PathFault::NoData), None]);
        paths.record_success(NODE, Direction::Read);
        assert_eq!(faults(), [Some(PathFault::NoReply), None, None]);
    }
}
