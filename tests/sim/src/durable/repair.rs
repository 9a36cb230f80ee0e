//! Drives the production repair planner. It ignores jobs in flight, as a new leader does, so repairs race each other.

use super::{client::DurableClient, cluster::Cluster};
use crate::{client::Client, run::Mutant};
use quarry_meta_state::shard::{
    ShardCommand, ShardOutcome,
    durable::{DurableCommand, DurableOutcome, PlannedRepair, RepairLimits},
};
use quarry_raft::sim;
use quarry_wire::{
    ids::{GrantId, ShardId, SlotIndex},
    page::{Page, PageName},
};
use std::{rc::Rc, time::Duration};
use tokio::{task::spawn_local, time::sleep};

const INTERVAL: Duration = Duration::from_millis(700);

/// Repairs one shard until the simulation ends.
pub(super) async fn run(cluster: Rc<Cluster>, shard: ShardId) {
    let mut client = Client::internal(&cluster.world);
    loop {
        sleep(INTERVAL).await;
        let limits = RepairLimits {
            // Safety must not depend on the grace timers.
            in_grace: cluster.nodes().map(|node| node.id).filter(|_| sim::chance(500)).collect(),
            avoid: cluster.unusable(0),
            room: cluster.nodes().filter_map(|node| Some((node.id, node.free_bytes()?))).collect(),
            pages_max: 6,
            ..RepairLimits::default()
        };
        let plan = cluster.read_leader(shard, |state| state.plan_repairs(&limits)).unwrap_or_default();
        if plan.is_empty() {
            continue;
        }
        let outcome = client.propose(shard, ShardCommand::Durable(DurableCommand::GrantRepair)).await;
        let Some(ShardOutcome::Durable(DurableOutcome::GrantRepair(grant))) = outcome else { continue };
        for (slot, repair) in (0..).map(SlotIndex).zip(plan) {
            spawn_local(copy_page(Rc::clone(&cluster), repair, grant, slot));
        }
    }
}

async fn copy_page(cluster: Rc<Cluster>, repair: PlannedRepair, grant: GrantId, slot: SlotIndex) -> Option<()> {
    let (source, target) = (cluster.node(repair.source), cluster.node(repair.target));
    let incarnation = cluster.read_leader(grant.shard, |state| state.journal_incarnation(target.id))??;
    target.transmit().await?;
    let payload = source.fetch(&repair.page.name)?;
    sleep(sim::between(Duration::ZERO, INTERVAL)).await;
    source.transmit().await?;
    let page = Page { name: PageName { grant, slot, ..repair.page.name }, ..repair.page };
    target.repair(incarnation, &page, &payload)?;
    cluster.world.checks.count("repair");
    if cluster.world.mutant() == Some(Mutant::RepairResurrects) {
        DurableClient::new(0, &cluster, &Rc::default()).rewrite(page.name.key, page.name.version).await;
    }
    Some(())
}
