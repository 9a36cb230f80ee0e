//! Waits for the shards to move their `cache` values off a draining data node.
//!
//! `raft-admin node drain --wait` and `decommission` call [`wait`], which polls the leader of every shard. The shards
//! drain the node on their own, so the command can be interrupted and repeated.

use crate::{cluster_status::ClusterStatus, report::print_if_new};
use quarry_admin::{
    CallError,
    drain_tracker::{DrainTracker, Totals, Until, Verdict},
};
use quarry_proto::v1::DrainProgressReply as Progress;
use quarry_tools_common::{
    exit::{Code, Failure},
    machine::size,
    output::plural,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The progress of each shard.
pub(crate) async fn fetch_progress(cluster: &ClusterStatus, node: u64) -> Result<Vec<Progress>, CallError> {
    let mut shards = Vec::new();
    for shard in 1..=cluster.shards() {
        shards.push(cluster.durability.drain_progress(shard, node).await?);
    }
    Ok(shards)
}

/// Waits for the drain of `node`, at most for `limit`. Reports progress on stderr.
pub(crate) async fn wait(cluster: &ClusterStatus, node: u64, until: Until, limit: Duration) -> Result<Totals, Failure> {
    let began = Instant::now();
    let mut tracker = DrainTracker::new(until);
    let mut shown = String::new();
    let mut pause = Duration::ZERO;
    loop {
        let asked_at = began.elapsed();
        let (verdict, report) = match fetch_progress(cluster, node).await {
            Ok(shards) => (tracker.observe(asked_at, began.elapsed(), shards), describe(&tracker)),
            Err(error) if error.is_transient() => (Verdict::Wait, format!("retrying: {error}")),
            Err(error) => return Err(error.into()),
        };
        match verdict {
            Verdict::Done => return Ok(tracker.totals()),
            Verdict::Blocked => {
                let hint = format!(
                    "remove the cause, then repeat the command; to keep the node in service, run raft-admin node drain {node} --undo"
                );
                return Err(Failure::error(format!("node {node} cannot be drained: {report}")).hint(hint));
            }
            Verdict::Lost(values) => {
                let lost = plural(values, "last copy");
                return Err(Failure::error(format!("node {node} stopped during its drain and lost up to {lost}")));
            }
            Verdict::Wait if began.elapsed() >= limit => {
                let message =
                    format!("node {node} is not drained after {}: {report}", humantime::format_duration(limit));
                return Err(Failure::new(Code::Unavailable, message)
                    .hint("the drain continues; repeat the command to wait for it"));
            }
            Verdict::Wait => print_if_new(&mut shown, format!("node {node}: {report}")),
        }
        pause = tracker.pause(began.elapsed(), pause);
        sleep(pause.min(limit.saturating_sub(began.elapsed()))).await;
    }
}

/// Says what a drain has moved and given up.
pub(crate) fn summary(totals: Totals) -> String {
    let moved = plural(totals.moved, "cache value");
    let mut text = format!("{moved} moved ({}), {} dropped", size(totals.moved_bytes), totals.dropped);
    if totals.evicted > 0 {
        text += &format!(", {} evicted elsewhere", totals.evicted);
    }
    if totals.is_partial {
        text += " (at least, because a leader changed)";
    }
    text
}

fn describe(tracker: &DrainTracker) -> String {
    let sum = |of: fn(&Progress) -> u64| tracker.shards().iter().map(of).sum::<u64>();
    let totals = tracker.totals();
    let mut text = format!("{}, {} left ({})", summary(totals), totals.staying, size(sum(|it| it.bytes)));
    for (count, noun) in [(sum(|it| it.pinned), "pinned copy"), (sum(|it| it.grants), "open grant")] {
        if count > 0 {
            text += &format!("; waiting for {}", plural(count, noun));
        }
    }
    if let Some(obstacle) = tracker.obstacle() {
        text += &format!("; {obstacle}");
    }
    text
}
