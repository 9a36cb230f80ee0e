//! Drives the production planners of the disk tier as a shard's leader does. Every message may be late or lost.

use super::{
    Cluster, frames,
    node::{DataNode, RING_BYTES},
};
use crate::{
    client::{Client, NAMESPACE, attested},
    scenario::Mutant,
};
use quarry_meta_state::{
    Shard,
    shard::{
        CommitEntry, CommitRefusal, Committed, Publish, ShardCommand, ShardOutcome,
        durable::LoadLimits,
        tier::{PlannedDiskLoad, SpillTarget, SpillTargets, SpilledFrame, TierCommand},
    },
};
use quarry_raft::sim;
use quarry_wire::{
    grant::Grant,
    ids::{GrantId, NodeId, ShardId, SlotIndex},
    key::Key,
    units::SlotCount,
};
use std::{collections::BTreeSet, rc::Rc, time::Duration};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

/// Follows the disks, spills and evicts, until the stop flag is set.
pub(super) async fn run(cluster: Rc<Cluster>, shard: ShardId) {
    let mut client = Client::internal(&cluster.world);
    while cluster.is_running() {
        sleep(sim::between(Duration::from_millis(20), Duration::from_millis(200))).await;
        let mut targets = SpillTargets::new();
        for node in &cluster.nodes {
            targets.extend(follow_disk(&cluster, &mut client, shard, node).await.map(|target| (node.id, target)));
        }
        let Some((jobs, victims)) = cluster.world.read_leader(shard, |state| plan(state, &targets)) else { continue };
        for job in jobs {
            spawn_local(spill(Rc::clone(&cluster), job));
        }
        if !victims.is_empty() {
            client.propose(shard, ShardCommand::Evict { victims }).await;
        }
    }
}

/// Proposes what the node's report calls for. Returns its disk, if that takes writes.
async fn follow_disk(cluster: &Cluster, client: &mut Client, shard: ShardId, node: &DataNode) -> Option<SpillTarget> {
    let (report, head) = node.report(cluster.world.read_leader(shard, |state| state.disk_of(node.id))?)?;
    // A late report leaves entries for overwritten records.
    if sim::chance(400)
        && let Some(update) = cluster.world.read_leader(shard, |state| state.disk_update(report))?
    {
        client.propose(shard, ShardCommand::Tier(update)).await;
    }
    let stale_before = head.saturating_sub(RING_BYTES / 2);
    report.is_online.then(|| SpillTarget { stale_before, frame_bytes_max: RING_BYTES, ..SpillTarget::default() })
}

struct Spill {
    node: NodeId,
    grant: GrantId,
    frames: Vec<SpilledFrame>,
}

/// Draws the slabs to write and to evict. Eviction does not wait for a spill, and sometimes overtakes it.
fn plan(state: &Shard, targets: &SpillTargets) -> (Vec<Spill>, Vec<GrantId>) {
    let (mut jobs, mut victims) = (Vec::new(), Vec::new());
    for (sequence, _) in state.slabs_after(None) {
        let unspilled = state.unspilled(sequence, targets).filter(|it| state.is_disk_usable(it.node));
        if let Some(slab) = unspilled {
            let frames = Vec::from_iter(state.frames_to_spill(slab.grant, slab.node, targets));
            jobs.extend((!frames.is_empty()).then_some(Spill { node: slab.node, grant: slab.grant, frames }));
        }
        if sim::chance(if unspilled.is_some() { 50 } else { 200 }) {
            victims.push(GrantId { shard: state.id(), sequence });
        }
    }
    (jobs, victims)
}

async fn spill(cluster: Rc<Cluster>, Spill { node, grant, frames }: Spill) -> Option<()> {
    let holder = cluster.node(node);
    holder.transmit().await?;
    let (disk, positions) = holder.spill(&frames)?;
    holder.transmit().await?;
    let placed = frames.iter().zip(positions).filter_map(|(frame, position)| Some((frame.slot, position?)));
    let command = TierCommand::Spilled { node, disk, slabs: vec![(grant, placed.collect())] };
    Client::internal(&cluster.world).propose(grant.shard, ShardCommand::Tier(command)).await.map(drop)
}

/// Loads those of `keys` that one plan covers, and drops the entries whose frames are lost.
pub(super) async fn load(cluster: Rc<Cluster>, shard: ShardId, keys: Vec<Key>) -> Option<()> {
    let (world, asked_at) = (&cluster.world, Instant::now());
    let mut client = Client::internal(world);
    let PlannedDiskLoad { command, disk, entries, positions } = world.read_leader(shard, |state| {
        state.plan_disk_load(NodeId(1), state.log_time(), NAMESPACE, &keys, &LoadLimits::default())
    })??;
    let ShardOutcome::Grant(Ok(grant)) = client.propose(shard, command).await? else { return None };
    let holder = cluster.node(grant.holders[0].region.node);
    holder.transmit().await.filter(|()| asked_at.elapsed() < grant.ttl)?;
    let wanted = Vec::from_iter(positions.iter().copied().zip(entries.iter().map(frames::header_of)));
    let (mut loaded, mut lost) = (Vec::new(), Vec::new());
    for ((entry, position), frame) in entries.into_iter().zip(positions).zip(holder.load(disk, &wanted)?) {
        match frame {
            Some(frame) => loaded.extend(write(&cluster, &grant, &entry, &frame).map(|()| (entry, frame))),
            None => lost.push(position),
        }
    }
    holder.transmit().await?;
    for (entry, frame) in loaded {
        if world.mutant() == Some(Mutant::LoadResurrects) {
            put_again(&cluster, shard, entry, &frame).await;
            continue;
        }
        let publish = Publish { grant: grant.id, entries: vec![entry], attested: vec![attested(grant.id, holder.id)] };
        match client.publish(shard, &publish).await {
            Some(Ok(Committed::Applied)) => holder.event("load"),
            Some(Err(CommitRefusal::NotCurrent { .. })) => holder.event("overtaken load"),
            _ => {}
        }
    }
    if !lost.is_empty() {
        client.propose(shard, ShardCommand::Tier(TierCommand::Lost { node: holder.id, positions: lost })).await;
    }
    client.propose(shard, ShardCommand::Seal { grant: grant.id, fill: grant.slots }).await.map(drop)
}

/// Copies a frame into its slot at the first holder.
fn write(cluster: &Cluster, grant: &Grant, entry: &CommitEntry, frame: &[u8]) -> Option<()> {
    let holder = &grant.holders[0];
    let copy = |memory: &mut [u8]| memory[..frame.len()].copy_from_slice(frame);
    cluster.node(holder.region.node).memory(holder.incarnation, grant.offset(holder, entry.slot)?, copy)
}

/// What [`Mutant::LoadResurrects`] does instead of publishing a load.
async fn put_again(cluster: &Cluster, shard: ShardId, entry: CommitEntry, frame: &[u8]) -> Option<()> {
    let mut client = Client::new(entry.version.writer.0[0], &cluster.world, &Rc::default());
    let (grant, _) = client.grant(shard, frames::SLOT_SIZE, SlotCount(1), None, &BTreeSet::new()).await?;
    let entry = CommitEntry { slot: SlotIndex(0), ..entry };
    write(cluster, &grant, &entry, frame)?;
    let attested = vec![attested(grant.id, grant.holders[0].region.node)];
    client.publish(shard, &Publish { grant: grant.id, entries: vec![entry], attested }).await.map(drop)
}
