//! The background task that probes suspect paths until they work, and reports the faulty ones to the meta nodes.
//!
//! A client without failures sends nothing. Reports only inform `raft-admin health` and a metric.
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
use quarry_proto::v1::{self, PathFault};
use quarry_wire::{
    backoff::Backoff,
    ids::NodeId,
    limits::{PATH_REPORT_PERIOD, PATHS_PER_REPORT_MAX},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// The pauses between the probes of a broken path.
const PROBE_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// The range of a probe's time in a client that does not skip silent nodes. Its attempt timeout selects it.
const DEFAULT_LIMIT_MIN: Duration = Duration::from_secs(1);
const DEFAULT_LIMIT_MAX: Duration = Duration::from_secs(3);
/// How often a broken path gets a new gRPC connection, and the directory is asked whether its node is still alive.
const REVIEW_PERIOD: Duration = Duration::from_secs(4);
/// How soon a fault is reported after it has lasted long enough, or has expired.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(500);
const META_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a closing client tries to withdraw its report, which otherwise expires.
const WITHDRAW_TIMEOUT: Duration = Duration::from_millis(250);

/// Runs until the session closes. A broken path then stays broken, so that sealing does not wait for it.
pub(crate) async fn run(session: Arc<Session>, endpoints: Arc<Endpoints>) {
    let prober = Prober::new(&session, &endpoints);
    // This token is held while the meta nodes have a report, so that a close waits for its withdrawal.
    let mut reported = None;
    let report = async {
        let mut changes = session.control.paths.changes();
        let mut sent_faults = BTreeMap::new();
        let mut sent_at = Instant::now();
        loop {
            changes.mark_unchanged();
            let faults = session.control.paths.faults();
            let may_change_with_time = faults.is_some();
            let faults = faults.unwrap_or_default();
            if faults != sent_faults || !faults.is_empty() && sent_at.elapsed() >= PATH_REPORT_PERIOD {
                reported = Some(session.tasks.token());
                send_report(&session, &faults, META_TIMEOUT).await;
                if faults.is_empty() {
                    drop(reported.take());
                }
                sent_faults = faults;
                sent_at = Instant::now();
            }
            if may_change_with_time {
                let _ = timeout(REPORT_DELAY_MAX, changes.changed()).await;
            } else {
                let _ = changes.changed().await;
            }
        }
    };
    tokio::select! {
        () = session.closing() => {}
        () = probe_suspects(&session, &prober) => {}
        () = report => {}
    }
    drop(prober);
    if reported.is_some() {
        send_report(&session, &BTreeMap::new(), WITHDRAW_TIMEOUT).await;
    }
}

async fn send_report(session: &Session, faults: &BTreeMap<NodeId, PathFault>, limit: Duration) {
    let path = |(node, fault): (&NodeId, &PathFault)| v1::FailedPath { node: node.0, fault: (*fault).into() };
    let paths = faults.iter().take(PATHS_PER_REPORT_MAX).map(path).collect();
    let request = v1::ReportPathsRequest { writer: session.writer_bytes.clone(), paths };
    session.control.report_paths(&request, Instant::now() + limit).await;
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
                never = paths.pace_write(other, Duration::ZERO) => match never {},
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
