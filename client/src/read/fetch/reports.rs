//! Tells data nodes about reads that have used much of their time, so that the readers of pages yield (decision 0086).
//!
//! A node does not see one-sided reads. Quick reads send nothing, so fast networks pay for no report.

use super::plan::Plan;
use crate::session::Session;
use parking_lot::Mutex;
use quarry_proto::{rpc, v1};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A read is reported if it has used 1/N of its time. A quicker one leaves room for as many readers as a node admits
/// at first.
const TIME_PARTS: u32 = 16;
/// The least time between two reports to one node.
const PAUSE: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(1);

/// When each node last got a report.
#[derive(Debug, Default)]
pub(super) struct ReadReports(Mutex<BTreeMap<NodeId, Instant>>);

impl ReadReports {
    /// Records the reads of `plan`, which have just ended.
    pub(super) fn record(&self, session: &Arc<Session>, plan: &Plan, began: Instant, deadline: Instant) {
        let now = Instant::now();
        let [took, budget] = [now, deadline].map(|end| end - began);
        // A shorter budget is the rest of one that other work has used up.
        if took < budget / TIME_PARTS || budget < PAUSE / 2 {
            return;
        }

        let mut bytes_by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        for run in &plan.runs {
            *bytes_by_node.entry(plan.regions[run.region].0.node).or_default() += run.bytes;
        }
        let [took_ms, budget_ms] = [took, budget].map(|time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
        let mut reported = self.0.lock();
        reported.retain(|_, at| now - *at < PAUSE);
        bytes_by_node.retain(|node, _| !reported.contains_key(node));
        for (node, bytes) in bytes_by_node {
            reported.insert(node, now);
            session.tasks.spawn(send(Arc::clone(session), node, v1::ReportReadRequest { bytes, took_ms, budget_ms }));
        }
    }
}

async fn send(session: Arc<Session>, node: NodeId, request: v1::ReportReadRequest) {
    tokio::select! {
        () = session.closing() => {}
        sent = session.control.try_node(node, rpc::report_read(&request), Instant::now() + TIMEOUT) => {
            if let Err(fault) = sent {
                tracing::debug!(%node, ?fault, "read not reported");
            }
        }
    }
}
