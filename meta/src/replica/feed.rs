//! Propagates the directory's changes to the shards.
//!
//! A shard's leader reads the local directory replica, so the feed works while the directory has no leader.

use crate::{
    calls::refusals,
    replica::hosted::{Hosted, PROPOSAL_TIMEOUT},
};
use quarry_meta_state::{
    Directory, Shard,
    directory::FEED_SLICE_ENTRIES_MAX,
    shard::{ShardCommand, ShardOutcome},
};
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// Keeps a shard up to date while this node leads it. Returns when either group stops.
pub(crate) async fn follow(directory: Arc<Hosted<Directory>>, shard: Arc<Hosted<Shard>>) {
    let mut source = directory.watch();
    let mut sink = shard.watch();
    loop {
        source.mark_unchanged();
        sink.mark_unchanged();
        let behind = if shard.leads().is_ok() {
            let position = shard.read(Shard::feed_position);
            directory.read(|directory| {
                if directory.feed_position() > position {
                    Some(directory.feed_since(position, FEED_SLICE_ENTRIES_MAX))
                } else {
                    None
                }
            })
        } else {
            None
        };
        if let Some(slice) = behind {
            // Some changes take long to apply, so one entry may take only the start of the slice.
            let slice = shard.read(|state| state.first_part(slice));
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            match shard.propose(ShardCommand::ApplyFeed(slice), deadline).await.map(|done| done.outcome) {
                Ok(ShardOutcome::Feed(Ok(_))) => continue,
                Ok(other) => tracing::warn!(group = %shard.id(), outcome = ?other, "feed not applied"),
                Err(refusal) => tracing::debug!(group = %shard.id(), %refusal, "feed not applied"),
            }
            sleep(refusals::RETRY).await;
            continue;
        }
        tokio::select! {
            changed = source.changed() => if changed.is_err() { return },
            changed = sink.changed() => if changed.is_err() { return },
        }
    }
}
