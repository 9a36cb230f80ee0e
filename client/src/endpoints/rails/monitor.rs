//! The background task that fetches the rails of data nodes, and probes the suspect ones until they work.
//!
//! Each client runs one, and `selector.rs` sends it the jobs. Transfers leave a rail that fails its probe. See
//! `docs/internals/slow-nodes.md` for all rules about slow and failed nodes.
//!
//! A rail is *lagging* if its transfers have seemed far slower than those on the node's other rails. Its next probe
//! then also times it against one of them.

use super::{
    Job,
    table::RailTable,
    trial::{Comparison, RailProber},
};
use crate::{endpoints::Endpoints, session::Session};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use quarry_wire::{backoff::Backoff, ids::NodeId};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

/// A transfer makes its rail a suspect once nothing has completed there for this long.
const STALL: Duration = Duration::from_millis(250);
/// With [`STALL`], this is well below an attempt timeout, so that the call has time for another rail.
const PROBE_LIMIT: Duration = Duration::from_millis(750);
/// The pauses between the probes of a failed rail.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(4));

/// After how long a transfer counts as stalled.
///
/// Only a client that skips silent nodes has `limits`, and `limits.limit` is its silence limit. A stall gets at most a
/// quarter of that and a probe half, so that the client can leave a bad rail before it would skip the whole node.
pub(crate) fn stall(session: &Session) -> Duration {
    session.control.paths.limits().map_or(STALL, |limits| STALL.min(limits.limit / 4))
}

fn probe_limit(session: &Session) -> Duration {
    session.control.paths.limits().map_or(PROBE_LIMIT, |limits| PROBE_LIMIT.min(limits.limit / 2))
}

/// Runs until the session closes.
pub(crate) async fn run(session: Arc<Session>, endpoints: Arc<Endpoints>, mut jobs: mpsc::UnboundedReceiver<Job>) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = session.closing() => return,
            Some(job) = jobs.recv() => running.push(match job {
                Job::Describe(node) => {
                    endpoints.rails.describe(node, Instant::now() + session.options.attempt_timeout).map(drop).boxed()
                }
                Job::Probe { node, rail } => probe_until_working(&session, &endpoints, node, rail).boxed(),
            }),
            Some(()) = running.next() => {}
        }
    }
}

/// Probes a suspect rail, and repeats that for as long as it counts as failed. Each verdict wakes the transfers that
/// wait on `judged`.
async fn probe_until_working(session: &Session, endpoints: &Endpoints, node: NodeId, rail: u32) {
    let node_rails = endpoints.rails.node(node);
    let mut pause = Duration::ZERO;
    loop {
        let comparison = take_comparison(&mut node_rails.table(), rail);
        let outcome = RailProber { session, endpoints, node, limit: probe_limit(session) }.run(rail, comparison).await;
        let is_live = session.control.view().read().live_nodes().contains(&node);
        {
            let mut table = node_rails.table();
            record_probe(&mut table, node, rail, outcome, is_live);
            if !table.failed.contains(&rail) {
                if table.lagging.contains(&rail) {
                    // A transfer found the rail lagging during this probe, so another probe must compare its speed.
                    continue;
                }
                // `probed` lists the rails for which this loop runs. From now on, a suspicion starts a new job.
                table.probed.remove(&rail);
                break;
            }
        }
        node_rails.judged.send_replace(());
        pause = PAUSES.after(pause);
        sleep(pause).await;
    }
    node_rails.judged.send_replace(());
}

/// Decides how the next probe judges the speed of `rail`, and clears the suspicion that it lags. A failed rail must
/// meet a stricter limit to return, so that one near the limit does not come and go.
fn take_comparison(table: &mut RailTable, rail: u32) -> Comparison {
    let was_lagging = table.lagging.remove(&rail);
    if table.failed.contains(&rail) {
        Comparison::Strict
    } else if was_lagging {
        Comparison::Lenient
    } else {
        Comparison::None
    }
}

/// Marks `rail` as failed or working. The `outcome` is `None` if the probe was inconclusive.
fn record_probe(table: &mut RailTable, node: NodeId, rail: u32, outcome: Option<Result<(), String>>, is_live: bool) {
    match outcome {
        Some(Err(why)) => {
            // The table never marks the node's last working rail as failed.
            let is_new_failure = table.fail(rail);
            if is_new_failure {
                let ip = table.rails.get(rail as usize).map(|it| &it.ip);
                let local = table.route(rail).map(|it| it.local);
                // A rail is wanted unless a working one has a better rank. Only the loss of a wanted rail affects
                // transfers.
                if table.is_wanted(rail) {
                    tracing::warn!(%node, rail, ip, ?local, why, "a rail has failed, using the others until a probe passes");
                }
                // A new failure skips the check below, so it stands at least until the next probe.
                return;
            }
        }
        Some(Ok(())) => {
            let had_failed = table.failed.remove(&rail);
            if had_failed {
                tracing::info!(%node, rail, "a rail works again");
            }
        }
        None => {}
    }
    if !is_live || table.route(rail).is_none() {
        // No probe can pass any more. Forgetting the failure ends the probes.
        table.failed.remove(&rail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::rails::pairing::{Rank, Route};
    use std::net::Ipv4Addr;

    const NODE: NodeId = NodeId(1);

    /// Two equal rails, of which rail 0 has failed a probe.
    fn one_failed_rail() -> RailTable {
        let route = Route { provider: "tcp".to_owned(), local: Ipv4Addr::LOCALHOST.into(), rank: Rank::default() };
        let mut table = RailTable::default();
        table.routes.resize(2, Some(route));
        record_probe(&mut table, NODE, 0, Some(Err(String::new())), true);
        table
    }

    #[test]
    fn a_failed_rail_is_unused_until_it_passes_a_strict_probe() {
        let mut table = one_failed_rail();
        record_probe(&mut table, NODE, 0, None, true);
        assert_eq!(table.working().rails, [1]);
        assert_eq!(take_comparison(&mut table, 0), Comparison::Strict);
        record_probe(&mut table, NODE, 0, Some(Ok(())), true);
        assert_eq!(table.working().rails, [0, 1]);
    }

    #[test]
    fn the_last_rail_never_fails_and_the_failures_of_a_dead_node_are_forgotten() {
        let mut table = one_failed_rail();
        record_probe(&mut table, NODE, 1, Some(Err(String::new())), true);
        assert_eq!(table.working().rails, [1]);
        record_probe(&mut table, NODE, 0, None, false);
        assert!(table.failed.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lagging_rail_is_compared_at_most_every_five_seconds() {
        let mut table = RailTable::default();
        for (ms, expected) in [(0, Comparison::Lenient), (4_999, Comparison::None), (1, Comparison::Lenient)] {
            tokio::time::advance(Duration::from_millis(ms)).await;
            table.mark_lagging(0);
            assert_eq!(take_comparison(&mut table, 0), expected);
        }
    }
}
