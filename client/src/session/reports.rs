//! The background task that tells the meta nodes what only this client knows: its failed paths to data nodes and meta
//! nodes, and that its credentials expire soon.
//!
//! A client without such findings sends nothing. Reports only inform `raft-admin health` and a metric.

use super::{Session, control::Control, expiry};
use futures::future::{join_all, join4};
use quarry_proto::v1::{self, PathFault};
use quarry_wire::{
    certificate::Role,
    ids::NodeId,
    limits::{EXPIRY_REPORT_PERIOD, PATH_REPORT_PERIOD, PATHS_PER_REPORT_MAX},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// How soon a data node's fault is reported after it has lasted long enough, or has expired.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(500);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a closing client tries to withdraw its report, which otherwise expires.
const WITHDRAW_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause before each probe of a meta node. A busy client's own calls usually clear a suspect meanwhile.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Default, PartialEq)]
struct Report {
    data_nodes: BTreeMap<NodeId, PathFault>,
    metas: BTreeSet<NodeId>,
    credentials_expire_at_ms: Option<u64>,
}

impl Report {
    /// How often the report must be repeated. `None` if it is empty.
    fn period(&self) -> Option<Duration> {
        if !self.data_nodes.is_empty() || !self.metas.is_empty() {
            Some(PATH_REPORT_PERIOD)
        } else if self.credentials_expire_at_ms.is_some() {
            Some(EXPIRY_REPORT_PERIOD)
        } else {
            None
        }
    }
}

/// Runs until the session closes.
pub(crate) async fn run(session: Arc<Session>) {
    let control = &session.control;
    let (current, mut changes) = watch::channel(Report::default());
    // This token is held while the meta nodes have a report, so that a close waits for its withdrawal.
    let mut reported = None;
    let keep_sending = async {
        // The meta nodes refuse the reports of other roles.
        if control.trust().identity().is_some_and(|it| !it.is(Role::Reader) && !it.is(Role::Writer)) {
            return;
        }
        let mut sent = Report::default();
        loop {
            let changed = async { drop(changes.wait_for(|report| *report != sent).await) };
            match sent.period() {
                Some(period) => timeout(period, changed).await.unwrap_or_default(),
                None => changed.await,
            }

            sent = current.borrow().clone();
            reported = Some(session.tasks.token());
            send(&session, &sent, REPORT_TIMEOUT).await;
            if sent == Report::default() {
                drop(reported.take());
            }
        }
    };
    let work = join4(
        watch_data_nodes(control, &current),
        watch_metas(control, &current),
        expiry::watch(control.trust(), |at| current.send_modify(|report| report.credentials_expire_at_ms = at)),
        keep_sending,
    );
    tokio::select! {
        () = session.closing() => {}
        ((), (), (), ()) = work => {}
    }

    if reported.is_some() {
        send(&session, &Report::default(), WITHDRAW_TIMEOUT).await;
    }
}

/// Copies the faults that transfers and the probes of `endpoints/monitor.rs` have found.
async fn watch_data_nodes(control: &Control, current: &watch::Sender<Report>) {
    let mut changes = control.paths.changes();
    loop {
        changes.mark_unchanged();
        let faults = control.paths.faults();
        let may_change_with_time = faults.is_some();
        current.send_modify(|report| report.data_nodes = faults.unwrap_or_default());
        if may_change_with_time {
            let _ = timeout(REPORT_DELAY_MAX, changes.changed()).await;
        } else {
            let _ = changes.changed().await;
        }
    }
}

/// Probes each suspect until it answers, or is no longer a member.
async fn watch_metas(control: &Control, current: &watch::Sender<Report>) {
    loop {
        if current.borrow().metas.is_empty() {
            control.meta_paths.until_any_suspect().await;
        }
        sleep(PROBE_PAUSE).await;

        let probes = control.meta_paths.suspects().into_iter().map(|address| failed_member(control, address));
        let failed: BTreeSet<NodeId> = join_all(probes).await.into_iter().flatten().collect();
        let before = current.borrow().metas.clone();
        for node in failed.difference(&before) {
            tracing::warn!(%node, "a meta node does not answer this client");
        }
        current.send_modify(|report| report.metas = failed);
    }
}

/// Probes a suspect once. Returns its number if it is a member whose path has failed.
async fn failed_member(control: &Control, address: String) -> Option<NodeId> {
    let member = control.view().read().meta_at(&address);
    if member.is_none() {
        control.meta_paths.clear(&address);
        return None;
    }
    control.probe_meta(&address, Instant::now() + PROBE_TIMEOUT).await;
    if control.meta_paths.is_failed(&address) { member } else { None }
}

async fn send(session: &Session, report: &Report, limit: Duration) {
    let path = |(node, fault): (&NodeId, &PathFault)| v1::FailedPath { node: node.0, fault: (*fault).into() };
    let request = v1::ReportPathsRequest {
        writer: session.writer_bytes.clone(),
        paths: report.data_nodes.iter().take(PATHS_PER_REPORT_MAX).map(path).collect(),
        unreachable_metas: report.metas.iter().map(|node| node.0).collect(),
        credentials_expire_at_ms: report.credentials_expire_at_ms,
    };
    session.control.report_paths(&request, Instant::now() + limit).await;
}
