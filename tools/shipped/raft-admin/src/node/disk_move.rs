//! Has the shards move the values of a drained node's disk tier to other disks, and waits for them.
//!
//! `raft-admin node decommission --move-disk` calls [`wait`]. The shards move values only while it repeats its request.

use crate::{cluster_status::ClusterStatus, report::print_if_new};
use futures::future::try_join_all;
use quarry_proto::v1::DiskMove;
use quarry_tools_common::{
    exit::{Code, Failure},
    machine::size,
    output::plural,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_secs(1);
/// How long a fault may hold up all shards. Waiting for a write limit does not count as a fault.
const BLOCKED_MAX: Duration = Duration::from_secs(15);

/// The failure of a command that would lose `values`. `effect` says what the command has changed so far.
pub(super) fn refusal(node: u64, values: u64, effect: &str) -> Failure {
    let values = plural(values, "cache value");
    Failure::error(format!("the disk tier of node {node} has the only copy of {values}: {effect}"))
        .hint("--move-disk moves them to the other nodes' disks, within their write limits; --yes loses them")
}

/// Returns once the disk is empty, or fails after `limit`. Reports progress on stderr.
pub(super) async fn wait(cluster: &ClusterStatus, node: u64, limit: Duration) -> Result<(), Failure> {
    let began = Instant::now();
    let mut unblocked_at = began;
    let mut shown = String::new();
    let mut values_at_start = None;
    loop {
        let calls = (1..=cluster.shards()).map(|shard| cluster.durability.move_disk(shard, node));
        let report = match try_join_all(calls).await {
            Ok(replies) => {
                let shards = unfinished(replies)?;
                let values = *values_at_start.get_or_insert_with(|| values_left(&shards));
                if shards.is_empty() {
                    print_if_new(
                        &mut shown,
                        format!("node {node}: {} left its disk tier, which is now empty", plural(values, "value")),
                    );
                    return Ok(());
                }
                // `blocked` names the fault that holds up a shard, and is empty if there is none.
                if shards.iter().any(|shard| shard.blocked.is_empty()) {
                    unblocked_at = Instant::now();
                } else if unblocked_at.elapsed() > BLOCKED_MAX {
                    return Err(Failure::error(format!("node {node} cannot be emptied: {}", describe(&shards)))
                        .hint(format!("remove the cause and repeat the command, or run raft-admin node drain {node} --undo; --yes loses these values")));
                }
                describe(&shards)
            }
            Err(error) if error.is_transient() => format!("retrying: {error}"),
            Err(error) => return Err(error.into()),
        };
        if began.elapsed() >= limit {
            return Err(Failure::new(Code::Unavailable, format!("node {node} is not empty after --wait: {report}"))
                .hint("repeat the command to move the rest; --yes loses it"));
        }
        print_if_new(&mut shown, format!("node {node}: {report}"));
        sleep(POLL).await;
    }
}

/// Returns the shards that still have values on the disk. An absent report must not pass for an empty disk.
fn unfinished(replies: Vec<Option<DiskMove>>) -> Result<Vec<DiskMove>, Failure> {
    let Some(mut shards) = replies.into_iter().collect::<Option<Vec<DiskMove>>>() else {
        return Err(Failure::error("a shard has not reported the move of the disk tier"));
    };
    shards.retain(|shard| shard.left.is_some_and(|left| left.values > 0));
    Ok(shards)
}

fn values_left(shards: &[DiskMove]) -> u64 {
    shards.iter().filter_map(|shard| shard.left).map(|left| left.values).sum()
}

fn describe(shards: &[DiskMove]) -> String {
    let bytes = shards.iter().filter_map(|shard| shard.left).map(|left| left.bytes).sum();
    let values = plural(values_left(shards), "value");
    let mut text = format!("{values} still in its disk tier ({})", size(bytes));
    if let Some(shard) = shards.iter().find(|shard| !shard.blocked.is_empty()) {
        text += &format!("; {}", shard.blocked);
    } else if shards.iter().any(|shard| shard.limited) {
        text += "; waiting for the write limits of the other disks, which renew every ten minutes";
    }
    text
}
