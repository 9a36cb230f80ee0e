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
        tier::{
            Backlog, DiskMove, PlannedDiskLoad, SpillJob, SpillTarget, SpillTargets, SpilledFrame, TierCommand, Writing,
        },
    },
};
use quarry_raft::sim;
use quarry_wire::{
    grant::Grant,
    ids::{GrantId, NodeId, ShardId, SlotIndex},
    key::Key,
    units::SlotCount,
};
use std::{cell::RefCell, collections::BTreeSet, iter, rc::Rc, time::Duration};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

/// Follows the disks, spills and evicts, until the stop flag is set.
pub(super) async fn run(cluster: Rc<Cluster>, shard: ShardId) {
    let mut client = Client::internal(&cluster.world);
    let spills = Rc::new(RefCell::new(Spills::default()));
    while cluster.is_running() {
        sleep(sim::between(Duration::from_millis(20), Duration::from_millis(200))).await;
        let mut targets = SpillTargets::new();
        for node in &cluster.nodes {
            targets.extend(follow_disk(&cluster, &mut client, shard, node).await.map(|target| (node.id, target)));
        }
        let plan = |state: &Shard| {
            (spills.borrow_mut().plan(state, &targets, cluster.world.mutant()), victims(state, &targets))
        };
        let Some((jobs, victims)) = cluster.world.read_leader(shard, plan) else { continue };
        for (node, job) in jobs {
            let (cluster, spills) = (Rc::clone(&cluster), Rc::clone(&spills));
            spawn_local(async move {
                let written = spill(&cluster, shard, node, job).await.unwrap_or_default();
                spills.borrow_mut().end(node, &written);
            });
        }
        if sim::chance(10) {
            spawn_local(move_values(Rc::clone(&cluster), shard, targets));
        }
        if !victims.is_empty() {
            client.evict(shard, victims).await;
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
    let stale_before = head.saturating_sub(cluster.fresh_bytes);
    let is_known = |state: &Shard| state.is_disk_usable(node.id) && state.disk_of(node.id) == report.id;
    if !report.is_online || !cluster.world.read_leader(shard, is_known)? {
        return None;
    }
    Some(SpillTarget { stale_before, frame_bytes_max: RING_BYTES, ..SpillTarget::default() })
}

#[derive(Default)]
struct Spills {
    backlog: Backlog,
    busy: BTreeSet<NodeId>,
}

impl Spills {
    /// Plans one job per idle node. Every slab counts as in use and as due.
    fn plan(&mut self, state: &Shard, targets: &SpillTargets, mutant: Option<Mutant>) -> Vec<(NodeId, SpillJob)> {
        let planner = state.spill_planner();
        self.backlog.follow(planner, targets, state.log_time(), |_| true);
        let idle = targets.keys().copied().filter(|node| !self.busy.contains(node));
        let mut jobs =
            Vec::from_iter(idle.map(|node| (node, self.backlog.take(planner, targets, node, 0, state.log_time()))));
        if mutant == Some(Mutant::UnboundedRewrites) {
            for (node, job) in &mut jobs {
                for slab in state.slabs_of(*node).filter_map(|id| planner.unspilled(id, targets, Writing::Again)) {
                    job.push((
                        slab.grant,
                        planner.frames_to_spill(slab.grant, *node, targets, Writing::Again).collect(),
                    ));
                }
            }
        }
        jobs.retain(|(_, job)| !job.is_empty());
        self.busy.extend(jobs.iter().map(|(node, _)| *node));
        jobs
    }

    fn end(&mut self, node: NodeId, written: &[SpilledFrame]) {
        self.busy.remove(&node);
        self.backlog.record_written(node, written);
    }
}

/// Draws the slabs to evict. Eviction does not wait for a spill, and sometimes overtakes it.
fn victims(state: &Shard, targets: &SpillTargets) -> Vec<GrantId> {
    let mut victims = Vec::new();
    let planner = state.spill_planner();
    for (sequence, _) in planner.slabs_after(None) {
        if sim::chance(if planner.unspilled(sequence, targets, Writing::First).is_some() { 50 } else { 200 }) {
            victims.push(GrantId { shard: state.id(), sequence });
        }
    }
    victims
}

/// Returns the frames that are written and recorded.
async fn spill(cluster: &Cluster, shard: ShardId, node: NodeId, job: SpillJob) -> Option<Vec<SpilledFrame>> {
    let holder = cluster.node(node);
    holder.transmit().await?;
    let frames = Vec::from_iter(job.iter().flat_map(|(_, frames)| frames.clone()));
    let grants = job.iter().flat_map(|(grant, frames)| iter::repeat_n(*grant, frames.len()));
    let (disk, positions) = holder.spill(&frames)?;
    let (mut slabs, mut written) = (Vec::new(), Vec::new());
    for ((grant, frame), position) in grants.zip(frames).zip(positions) {
        let Some(position) = position else { continue };
        slabs.push((grant, vec![(frame.slot, position)]));
        written.push(frame);
    }
    let faults = cluster.wear.borrow().faults();
    match cluster.wear.borrow_mut().count(&written) {
        Ok(0) => {}
        Ok(_) => holder.event("rewrite"),
        Err(why) => cluster.world.checks.violation(why),
    }
    holder.transmit().await?;
    let is_known = cluster.world.read_leader(shard, |state| state.disk_of(node)) == Some(Some(disk));
    let command = TierCommand::Spilled { node, disk, slabs };
    Client::internal(&cluster.world).propose(shard, ShardCommand::Tier(command)).await?;
    if is_known {
        cluster.wear.borrow_mut().record(&written, faults);
    }
    Some(written)
}

/// Moves the values of one disk to the other.
async fn move_values(cluster: Rc<Cluster>, shard: ShardId, targets: SpillTargets) -> Option<()> {
    let source = &cluster.nodes[usize::from(sim::chance(500))];
    let batch = cluster.world.read_leader(shard, |state| state.plan_disk_move(source.id, u64::MAX, &targets))??;
    let (disks, wanted) = (batch.disks?, Vec::from_iter(batch.frames.into_iter().map(|it| (it.position, it.header))));
    let target = cluster.node(disks.target);
    source.transmit().await?;
    let read = source.load(disks.source_disk, &wanted)?;
    target.transmit().await?;
    let (old, headers): (Vec<u64>, Vec<_>) = wanted.into_iter().unzip();
    let (target_disk, new) = target.append(&headers, |_, number, into| {
        let Some(bytes) = &read[number] else { return false };
        into.copy_from_slice(bytes);
        true
    })?;
    target.transmit().await?;
    let positions = old.into_iter().zip(new).filter_map(|(old, new)| Some((old, new?))).collect();
    let command = TierCommand::Moved { disks: DiskMove { target_disk, ..disks }, positions };
    Client::internal(&cluster.world).propose(shard, ShardCommand::Tier(command)).await?;
    target.event("move");
    Some(())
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
