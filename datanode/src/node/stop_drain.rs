//! The drain that a data node asks for before it stops.
//!
//! The shard leaders move the values, as in an operator's drain. The node only announces its stop and waits, while it
//! serves as before. It has nothing to undo, because the directory ends the drain with the node's incarnations.

use crate::cluster::meta_client::{LeaderCallError, MetaClient};
use quarry_cluster::{
    DIRECTORY,
    drain_tracker::{DrainTracker, Totals, Until, Verdict},
};
use quarry_proto::{rpc, v1};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long the node looks for the directory's leader at first. It covers an election or one unanswered attempt, and is
/// all that a stop loses if the meta nodes have stopped already.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a drain that has begun waits for a leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the node stops without a complete drain.
#[derive(Debug, thiserror::Error)]
enum Incomplete {
    #[error("a call to a leader failed: {0}")]
    Call(#[from] LeaderCallError),
    #[error("{0}")]
    Obstacle(String),
    #[error("the cluster has declared this node dead")]
    DeclaredDead,
    #[error("cache.drain_timeout has passed")]
    TimedOut,
}

/// Waits at most for `limit` until nothing depends on the memory that `stop` names, and logs the result.
pub(super) async fn run(metas: &MetaClient, stop: &v1::AnnounceStopRequest, limit: Duration) {
    tracing::info!(?limit, "the data node moves its cache values to other nodes before it stops");
    let mut tracker = DrainTracker::new(Until::Unused);
    let result = timeout(limit, wait(metas, stop, &mut tracker)).await.unwrap_or(Err(Incomplete::TimedOut));

    let Totals { moved, moved_bytes, dropped, evicted, staying, .. } = tracker.totals();
    match result {
        Ok(()) => tracing::info!(moved, moved_bytes, dropped, evicted, staying, "drain complete"),
        Err(why) if tracker.shards().is_empty() => tracing::warn!(%why, "drain skipped"),
        Err(why) => tracing::warn!(%why, moved, moved_bytes, dropped, evicted, staying, "drain incomplete"),
    }
}

async fn wait(
    metas: &MetaClient,
    stop: &v1::AnnounceStopRequest,
    tracker: &mut DrainTracker,
) -> Result<(), Incomplete> {
    let began = Instant::now();
    let shards = announce(metas, stop, FIRST_CALL_TIMEOUT).await?;
    let mut pause = Duration::ZERO;
    loop {
        let asked_at = began.elapsed();
        let mut replies = Vec::new();
        for shard in 1..=shards {
            let call = rpc::drain_progress(&v1::DrainProgressRequest { shard, node: stop.node, move_disk: false });
            replies.push(metas.call_leader(shard, call, Instant::now() + CALL_TIMEOUT).await?);
        }
        match tracker.observe(asked_at, began.elapsed(), replies) {
            Verdict::Done => return Ok(()),
            Verdict::Blocked => return Err(Incomplete::Obstacle(tracker.obstacle().unwrap_or_default().to_owned())),
            Verdict::Lost(_) => return Err(Incomplete::DeclaredDead),
            Verdict::Wait => {}
        }

        pause = tracker.pause(began.elapsed(), pause);
        sleep(pause).await;
        // When a whole cluster stops, the first nodes begin to drain before the others have announced their stops.
        announce(metas, stop, CALL_TIMEOUT).await?;
    }
}

/// Has the directory begin or continue the drain. Returns the number of shards.
async fn announce(metas: &MetaClient, stop: &v1::AnnounceStopRequest, limit: Duration) -> Result<u32, Incomplete> {
    let reply = metas.call_leader(DIRECTORY, rpc::announce_stop(stop), Instant::now() + limit).await?;
    match reply.obstacle {
        Some(why) => Err(Incomplete::Obstacle(why)),
        None => Ok(reply.shards),
    }
}
