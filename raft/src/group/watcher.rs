//! Publishes a group's status whenever openraft's metrics change in a way that matters.

use super::Node;
use super::fault::Fault;
use super::replica::Cell;
use super::status::GroupStatus;
use crate::ids::GroupId;
use crate::metrics::GroupMeters;
use crate::store::Store;
use crate::types::Metrics;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// How long log progress may take to appear in the watched status. Elections and faults appear immediately.
const STATUS_DEBOUNCE: Duration = Duration::from_millis(1);

/// Spawns a task that converts openraft's metrics to [`GroupStatus`], and returns the receiver of its watch channel.
/// The task ends when the Raft core stops or the last receiver is dropped.
pub(super) fn watch_status(
    id: GroupId,
    raft: &Node,
    cell: &Arc<Cell>,
    store: &Store,
    meters: &Arc<GroupMeters>,
) -> watch::Receiver<GroupStatus> {
    let mut metrics = raft.metrics();
    let fault = store.committer().watch_failed();
    let first = GroupStatus::new(id, &metrics.borrow_watched(), cell, fault.borrow().as_deref());
    let (publish, status) = watch::channel(first);
    let watched = Arc::clone(cell);
    let counting = Arc::clone(meters);
    let core = raft.clone();
    tokio::spawn(async move {
        let mut recorded = watched.faults().watch();
        let mut newest_leader = watched.newest_leader.watch();
        let mut role_state = RoleState::of(&metrics.borrow_watched(), &watched);
        let mut progress = None;
        let mut running = true;
        while running && !publish.is_closed() {
            tokio::select! {
                changed = metrics.changed() => running = changed.is_ok(),
                // Cannot fail: the cell owns the senders.
                _ = recorded.changed() => {}
                _ = newest_leader.changed() => {}
            }
            if !running && let Some(fault) = core_fault(&core).await {
                // openraft's metrics do not report a core panic.
                watched.faults().record(fault);
            }
            let (new_role_state, new_progress) = {
                let metrics = metrics.borrow_watched();
                (RoleState::of(&metrics, &watched), Progress::of(&metrics))
            };
            let healthy = fault.borrow().is_none() && !watched.faults().any();
            let was_replaced = role_state.is_replaced;
            // A fault counts as a change, because it stops the group.
            let is_role_unchanged = new_role_state == role_state && healthy;
            role_state = new_role_state;
            let is_log_unchanged = progress.as_ref() == Some(&new_progress);
            progress = Some(new_progress);
            if is_role_unchanged && is_log_unchanged {
                continue;
            }
            if is_role_unchanged {
                // One entry causes several updates. Coalesce them, so that the proposer's reply goes first.
                sleep(STATUS_DEBOUNCE).await;
            }
            let now = GroupStatus::new(id, &metrics.borrow_watched(), &watched, fault.borrow().as_deref());
            publish.send_if_modified(|before| {
                let changed = *before != now;
                // The same leader in a new term counts as a leader change. The exception is a node that was just
                // replaced: its status named the new leader before it had the new term, so that change is already
                // counted.
                let is_reelected = now.term != before.term && now.leader == before.leader && !was_replaced;
                if now.leader.is_some() && (now.leader != before.leader || is_reelected) {
                    counting.leader_changes.increment(1);
                }
                *before = now;
                changed
            });
        }
    });
    status
}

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
    /// Whether a newer leader has called, although openraft still shows this node as the leader.
    is_replaced: bool,
}

impl RoleState {
    fn of(metrics: &Metrics, cell: &Cell) -> Self {
        Self {
            state: metrics.state,
            term: metrics.current_term,
            leader: metrics.current_leader,
            members: *metrics.membership_config.log_id(),
            running: metrics.running_state.is_ok(),
            is_replaced: cell.newest_leader.successor(metrics).is_some(),
        }
    }
}

/// Why the core has ended, unless it was shut down.
async fn core_fault(core: &Node) -> Option<Fault> {
    let reported = core.metrics().borrow_watched().running_state.clone();
    match reported {
        Err(fatal) => Fault::from_fatal(&fatal),
        // A stopped core fails every request with the reason, but logs an error as well.
        Ok(()) => Fault::from_fatal(&core.is_initialized().await.err()?),
    }
}
