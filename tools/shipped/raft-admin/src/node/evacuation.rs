//! Protects the durable values on a data node that is about to be decommissioned or forgotten.
//!
//! The shards do the copying and keep its state, so the command can be interrupted and repeated.
//!
//! Of a node's pages, `needed` counts those whose value has too few copies elsewhere, and `last` those whose value has
//! none. `blocked` says why the copying makes no progress, and is empty while it does.

use crate::{cluster_status::ClusterStatus, report::print_if_new};
use quarry_admin::CallError;
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Code, Failure},
    output::plural,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an evacuation may stay blocked without progress. Long enough for an election or a restart.
const BLOCKED_MAX: Duration = Duration::from_secs(10);

/// Sums the node's pages over all shards. If the node is drained, this also starts its evacuation.
pub(crate) async fn count(cluster: &ClusterStatus, node: u64) -> Result<v1::EvacuateReply, CallError> {
    let mut total = v1::EvacuateReply::default();
    for shard in cluster.durable_shards() {
        let reply = cluster.durability.evacuate(shard.status.shard, node).await?;
        total.pages += reply.pages;
        total.needed += reply.needed;
        total.last += reply.last;
        if reply.needed > 0 && total.blocked.is_empty() {
            total.blocked = reply.blocked;
        }
    }
    Ok(total)
}

/// Fails if `node` is the only holder of an orphan. Orphans may be acknowledged values, and repair does not copy them.
pub(crate) async fn check_orphans(cluster: &ClusterStatus, node: u64) -> Result<(), Failure> {
    let mut last = 0;
    for shard in cluster.durable_shards().iter().filter(|it| it.status.orphans > 0) {
        let mut cursor = None;
        while let Some(orphans) = cluster.durability.next_orphans(shard.status.shard, &mut cursor).await? {
            last += orphans.iter().filter(|it| it.nodes == [node]).count();
        }
    }
    if last == 0 {
        return Ok(());
    }
    let message = format!("node {node} has the last copy of {}: nothing was changed", plural(last, "orphan"));
    Err(Failure::error(message).hint("adopt or discard them first (raft-admin orphan list); --force loses them"))
}

/// Waits until every durable value on the drained `node` has all its copies elsewhere. Reports progress on stderr.
pub(crate) async fn empty(cluster: &ClusterStatus, node: u64, wait: Duration) -> Result<(), Failure> {
    let began = Instant::now();
    let mut watch = Watch::default();
    let mut shown = String::new();
    loop {
        let progress = count(cluster, node).await;
        let report = match &progress {
            Ok(progress) => describe(progress),
            Err(error) if error.is_transient() => format!("retrying: {error}"),
            Err(error) => return Err(error.clone().into()),
        };
        match progress.map_or(Step::Wait, |progress| watch.observe(began.elapsed(), &progress)) {
            Step::Done => return Ok(()),
            Step::Blocked => {
                let hint = "start or add data nodes, or free journal space, then repeat the command; --force drops the copies instead; to keep the node, run raft-admin node drain NODE --undo";
                return Err(Failure::error(format!("node {node} cannot be emptied: {report}")).hint(hint));
            }
            Step::Wait if began.elapsed() >= wait => {
                let message = format!("node {node} is not empty after {}: {report}", humantime::format_duration(wait));
                return Err(Failure::new(Code::Unavailable, message)
                    .hint("the copying continues; repeat the command to wait for it"));
            }
            Step::Wait => print_if_new(&mut shown, format!("node {node}: {report}")),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes the remaining work. An open write grant counts as one value, because it can still add some.
fn describe(v1::EvacuateReply { needed, last, blocked, .. }: &v1::EvacuateReply) -> String {
    let left = format!("{} left to copy, {last} without another copy", plural(*needed, "durable value"));
    if blocked.is_empty() { left } else { format!("{left} ({blocked})") }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Done,
    Wait,
    Blocked,
}

/// Tracks how long the evacuation has been blocked without progress.
#[derive(Default)]
struct Watch {
    needed: u64,
    blocked_since: Option<Duration>,
}

impl Watch {
    fn observe(&mut self, at: Duration, held: &v1::EvacuateReply) -> Step {
        let is_stuck = !held.blocked.is_empty() && held.needed >= self.needed;
        self.blocked_since = if is_stuck { Some(self.blocked_since.unwrap_or(at)) } else { None };
        self.needed = held.needed;
        if held.needed == 0 {
            Step::Done
        } else if self.blocked_since.is_some_and(|since| at >= since + BLOCKED_MAX) {
            Step::Blocked
        } else {
            Step::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_obstacle_without_progress_ends_the_wait() {
        let mut watch = Watch::default();
        for (second, needed, blocked, step) in [
            (0, 9, "no room", Step::Wait),
            (20, 9, "", Step::Wait),
            (21, 9, "no room", Step::Wait),
            (40, 8, "no room", Step::Wait),
            (41, 8, "no room", Step::Wait),
            (51, 8, "no room", Step::Blocked),
            (52, 0, "", Step::Done),
        ] {
            let held = v1::EvacuateReply { needed, blocked: blocked.to_owned(), ..Default::default() };
            assert_eq!(watch.observe(Duration::from_secs(second), &held), step, "{second}");
        }
    }
}
