//! Copies the values in one data node's disk tier to the rings of other nodes, so that they outlast the node's removal.
//! Unlike a move in memory, this needs no grant: the target fetches the frames, and the shard updates their disk
//! entries.
//!
//! The meta node starts one such task for each shard. It acts only on the leader, only for a drained node, and only
//! while an administrator's command keeps repeating its request (`shard/disk_moves.rs`).
//!
//! A *pass* visits the source's ring from the newest value to the oldest, one batch at a time. The next pass finds
//! every value that stayed. If a pass moves nothing, the task records an [`Obstacle`], which the command shows.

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

    /// Makes one pass over the disk of `source`. Returns an obstacle if the source cannot be used, or if the whole pass
    /// has moved nothing. A pass that ends early, because the request has expired or this node no longer leads, returns
    /// `Ok`.
    async fn move_disk(&self, source: NodeId) -> Result<(), Obstacle> {
        let shard = self.context.shard();
        // This obstacle stands until a batch moves, or a target's failure gives a more exact one.
        let mut result = Err(Obstacle::Fault("no other serving data node has a disk that takes them".to_owned()));
        // The pass has yet to visit the ring positions below `unvisited_below`.
        let mut unvisited_below = u64::MAX;
        // A target that fails gets no further batch in this pass.
        let mut failed_targets = BTreeSet::new();
        while shard.tier.moves.wanted().contains(&source) && self.context.leader_term().is_some() {
            let mut statuses = self.context.liveness.cache_disks.all();
            let is_alive = self.context.groups.directory.read(|it| it.live_data_nodes().any(|node| node == source));
            if !statuses.get(&source).is_some_and(is_working) || !is_alive {
                return Err(Obstacle::Fault(format!("{source} is down, or its disk does not work")));
            }
            if !shard.hosted.read(|state| state.is_drained(source)) {
                return Err(Obstacle::Fault(format!("{source} is not drained")));
            }
            statuses
                .retain(|node, _| !failed_targets.contains(node) && shard.hosted.read(|it| it.is_disk_usable(*node)));
            let targets = self.targets(&statuses);
            let Some(batch) = shard.hosted.read(|state| state.plan_disk_move(source, unvisited_below, &targets)) else {
                // The pass is complete. If nothing has moved, a write limit is the obstacle to report.
                let is_limited = result.is_err() && statuses.values().any(is_write_limited);
                return if is_limited { Err(Obstacle::WriteLimit) } else { result };
            };
            unvisited_below = batch.reached;
            // The batch names its source and target disks only if some target accepts its frames.
            let Some(disks) = batch.disks else {
                sleep(SKIP_PAUSE).await;
                continue;
            };
            match self.move_frames(disks, &batch.frames).await {
                Ok(0) => {}
                Ok(_) => {
                    // The pass advances, so the obstacle of an earlier one no longer applies.
                    shard.tier.moves.record(source, None);
                    result = Ok(());
                }
                Err(why) => {
                    failed_targets.insert(disks.target);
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
        // The request reuses the message of spills. Here a "slab" is any series of frames of one namespace.
        let slab = |frames: &[DiskFrame]| v1::SpilledSlab {
            namespace: frames[0].header.namespace.0,
            frames: frames.iter().map(|it| v1::MovedCopy { offset: it.position, ..frame(&it.header) }).collect(),
        };
        let slabs = frames.chunk_by(|one, next| one.header.namespace == next.header.namespace).map(slab).collect();
        let read = Some(v1::ReadDiskRequest { disk: disks.source_disk, slabs });
        let call = rpc::fetch_to_disk(&v1::FetchToDiskRequest { source: disks.source.0, read });
        let reply = self.context.holders.call(disks.target, call, Instant::now() + JOB_TIMEOUT).await;
        let reply = reply.map_err(|why| format!("{} failed to copy: {}", disks.target, why.summary()))?;

        // The reply names the frames that the source could not read, by their indexes in `frames`.
        let lost = reply.lost.iter().take(frames.len()).filter_map(|index| frames.get(*index as usize));
        let lost = Vec::from_iter(lost.map(|frame| frame.position));
        if !lost.is_empty() {
            self.record(TierCommand::Lost { node: disks.source, positions: lost }).await?;
        }
        // Each frame that the target has written yields its old and its new ring position.
        let positions = frames.iter().map(|frame| frame.position).zip(reply.positions);
        let positions = Vec::from_iter(positions.filter_map(|(old, new)| Some((old, written_position(new)?))));
        let moved = positions.len();
        if moved > 0 {
            self.record(TierCommand::Moved { disks: DiskMove { target_disk: reply.disk, ..disks }, positions }).await?;
        }
        Ok(moved)
    }

    /// Proposes `command` to the shard, and waits until it is applied.
    async fn record(&self, command: TierCommand) -> Result<(), String> {
        let done =
            self.context.shard().hosted.propose(ShardCommand::Tier(command), Instant::now() + PROPOSAL_TIMEOUT).await;
        done.map(drop).map_err(|refusal| refusal.to_string())
    }
}
