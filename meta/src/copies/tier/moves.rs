//! Moves the values of a retiring node's disk to other disks, for as long as an administrator asks for it.
//!
//! The meta node starts one such task for each shard. It acts only on the leader, and only for a drained node.
//! A pass goes from the newest value to the oldest, one batch at a time. The next pass finds every value that stayed.

use super::{
    TierJobs,
    messages::{frame, is_working, is_write_limited, written_position},
};
use crate::{copies::job::JOB_TIMEOUT, replica::hosted::PROPOSAL_TIMEOUT, shard::disk_moves::Obstacle};
use quarry_meta_state::shard::{
    ShardCommand,
    tier::{DiskFrame, DiskMove, TierCommand},
};
use quarry_proto::{rpc, v1};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The pause between two passes.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause after a batch that no disk takes, so that a long pass does not hold up the shard.
const SKIP_PAUSE: Duration = Duration::from_millis(10);

impl TierJobs {
    /// Runs until dropped.
    pub(crate) async fn run_moves(self: Arc<Self>) {
        let moves = &self.context.shard().tier.moves;
        loop {
            moves.requested().await;
            for node in moves.wanted() {
                moves.record(node, self.move_disk(node).await.err());
            }
            sleep(PAUSE).await;
        }
    }

    /// Makes one pass over the disk of `source`. Fails if that moves nothing.
    async fn move_disk(&self, source: NodeId) -> Result<(), Obstacle> {
        let shard = self.context.shard();
        let mut result = Err(Obstacle::Fault("no other serving data node has a disk that takes them".to_owned()));
        // The pass has yet to visit the ring positions below `end`.
        let mut end = u64::MAX;
        // A target that fails gets no further batch in this pass.
        let mut failing = BTreeSet::new();
        while shard.tier.moves.wanted().contains(&source) && self.context.leader_term().is_some() {
            let mut statuses = self.context.liveness.cache_disks.all();
            let is_alive = self.context.groups.directory.read(|it| it.live_data_nodes().any(|node| node == source));
            if !statuses.get(&source).is_some_and(is_working) || !is_alive {
                return Err(Obstacle::Fault(format!("{source} is down, or its disk does not work")));
            }
            if !shard.hosted.read(|state| state.is_drained(source)) {
                return Err(Obstacle::Fault(format!("{source} is not drained")));
            }
            statuses.retain(|node, _| !failing.contains(node) && shard.hosted.read(|it| it.is_disk_usable(*node)));
            let targets = self.targets(&statuses);
            let Some(batch) = shard.hosted.read(|state| state.plan_disk_move(source, end, &targets)) else {
                let is_limited = result.is_err() && statuses.values().any(is_write_limited);
                return if is_limited { Err(Obstacle::WriteLimit) } else { result };
            };
            end = batch.reached;
            let Some(disks) = batch.disks else {
                sleep(SKIP_PAUSE).await;
                continue;
            };
            match self.move_frames(disks, &batch.frames).await {
                Ok(0) => {}
                Ok(_) => {
                    shard.tier.moves.record(source, None);
                    result = Ok(());
                }
                Err(why) => {
                    failing.insert(disks.target);
                    if result.is_err() {
                        result = Err(Obstacle::Fault(why));
                    }
                }
            }
        }
        Ok(())
    }

    /// Has the target fetch `frames` from the source's disk, and records their new ring positions and those that the
    /// source has lost. Returns the number of frames that have moved.
    async fn move_frames(&self, disks: DiskMove, frames: &[DiskFrame]) -> Result<usize, String> {
        let slab = |frames: &[DiskFrame]| v1::SpilledSlab {
            namespace: frames[0].header.namespace.0,
            frames: frames.iter().map(|it| v1::MovedCopy { offset: it.position, ..frame(&it.header) }).collect(),
        };
        let slabs = frames.chunk_by(|one, next| one.header.namespace == next.header.namespace).map(slab).collect();
        let read = Some(v1::ReadDiskRequest { disk: disks.source_disk, slabs });
        let call = rpc::fetch_to_disk(&v1::FetchToDiskRequest { source: disks.source.0, read });
        let reply = self.context.holders.call(disks.target, call, Instant::now() + JOB_TIMEOUT).await;
        let reply = reply.map_err(|why| format!("{} failed to copy: {}", disks.target, why.summary()))?;

        let lost = reply.lost.iter().take(frames.len()).filter_map(|index| frames.get(*index as usize));
        let lost = Vec::from_iter(lost.map(|frame| frame.position));
        if !lost.is_empty() {
            self.record(TierCommand::Lost { node: disks.source, positions: lost }).await?;
        }
        let positions = frames.iter().map(|frame| frame.position).zip(reply.positions);
        let positions = Vec::from_iter(positions.filter_map(|(old, new)| Some((old, written_position(new)?))));
        let moved = positions.len();
        if moved > 0 {
            self.record(TierCommand::Moved { disks: DiskMove { target_disk: reply.disk, ..disks }, positions }).await?;
        }
        Ok(moved)
    }

    async fn record(&self, command: TierCommand) -> Result<(), String> {
        let done =
            self.context.shard().hosted.propose(ShardCommand::Tier(command), Instant::now() + PROPOSAL_TIMEOUT).await;
        done.map(drop).map_err(|refusal| refusal.to_string())
    }
}
