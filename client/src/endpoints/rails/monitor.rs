//! The background task that looks rails up, and probes the suspect ones until they work.

use super::{
    Job,
    trial::{Comparison, Trial},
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

/// After how long a transfer counts as stalled. A client that skips silent nodes judges a rail before it would a node.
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
                Job::Probe(node, rail) => probe_until_working(&session, &endpoints, node, rail).boxed(),
            }),
            Some(()) = running.next() => {}
        }
    }
}

async fn probe_until_working(session: &Session, endpoints: &Endpoints, node: NodeId, rail: u32) {
    let known = endpoints.rails.node(node);
    let mut pause = Duration::ZERO;
    loop {
        let comparison = {
            let mut table = known.table();
            match (table.failed.contains(&rail), table.lagging.remove(&rail)) {
                (true, _) => Comparison::Strict,
                (false, true) => Comparison::Lenient,
                (false, false) => Comparison::None,
            }
        };
        let outcome = Trial { session, endpoints, node, limit: probe_limit(session) }.run(rail, comparison).await;
        let is_live = session.control.view().read().live_nodes().contains(&node);
        {
            let mut table = known.table();
            match outcome {
                Some(Err(why)) if table.fail(rail) => {
                    let (ip, local) =
                        (table.rails.get(rail as usize).map(|it| &it.ip), table.route(rail).map(|it| it.local));
                    if table.is_wanted(rail) {
                        tracing::warn!(%node, rail, ip, ?local, why, "a rail has failed, using the others until a probe passes");
                    }
                }
                Some(Ok(())) if table.failed.remove(&rail) => tracing::info!(%node, rail, "a rail works again"),
                _ if !is_live || table.route(rail).is_none() => _ = table.failed.remove(&rail),
                _ => {}
            }
            if !table.failed.contains(&rail) {
                if table.lagging.contains(&rail) {
                    // The suspicion arose during this probe.
                    continue;
                }
                table.probed.remove(&rail);
                break;
            }
        }
        known.judged.send_replace(());
        pause = PAUSES.after(pause);
        sleep(pause).await;
    }
    known.judged.send_replace(());
}
