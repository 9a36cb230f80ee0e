//! Drives the production planners of repairs and moves. It ignores jobs in flight, as a new leader does, so
//! they race each other.

use super::{client::DurableClient, cluster::Cluster};
use crate::{client::Client, scenario::Mutant};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand, ShardOutcome,
        durable::{BalanceLimits, DurableCommand, DurableOutcome, JournalUse, PlannedRepair, RepairLimits},
    },
};
use quarry_raft::sim;
use quarry_wire::{
    ids::{GrantId, ShardId, SlotIndex},
    page::{Page, PageName},
};
use std::{collections::BTreeSet, rc::Rc, time::Duration};
use tokio::{task::spawn_local, time::sleep};

const INTERVAL: Duration = Duration::from_millis(700);

/// Repairs one shard until the simulation ends.
pub(super) async fn run(cluster: Rc<Cluster>, shard: ShardId) {
    let mut client = Client::internal(&cluster.world);
    loop {
        sleep(INTERVAL).await;
        // Safety must not depend on the grace timers.
        let mut in_grace = BTreeSet::new();
        for node in cluster.nodes() {
            if sim::chance(500) {
                in_grace.insert(node.id);
            }
        }
        let limits = RepairLimits {
            in_grace,
            avoid: cluster.unusable(0),
            room: cluster.nodes().filter_map(|node| Some((node.id, node.free_bytes()?))).collect(),
            pages_max: 6,
            ..RepairLimits::default()
        };
        let mut plan = cluster.world.read_leader(shard, |state| state.plan_repairs(&limits)).unwrap_or_default();
        let is_move = plan.is_empty();
        if is_move {
            plan = cluster.world.read_leader(shard, |state| plan_moves(&cluster, state)).unwrap_or_default();
        }
        if plan.is_empty() {
            continue;
        }
        let outcome = client.propose(shard, ShardCommand::Durable(DurableCommand::GrantRepair)).await;
        let Some(ShardOutcome::Durable(DurableOutcome::GrantRepair(grant))) = outcome else { continue };
        for (slot, repair) in (0..).map(SlotIndex).zip(plan) {
            if is_move {
                let name = PageName { grant, slot, ..repair.page.name.clone() };
                cluster.node(repair.target).move_sources.borrow_mut().insert(name, repair.source);
            }
            spawn_local(copy_page(Rc::clone(&cluster), repair, grant, slot));
        }
    }
}

/// Plans with random journal use while faults last, because safety must not depend on it.
fn plan_moves(cluster: &Cluster, state: &Shard) -> Vec<PlannedRepair> {
    const SIZE: u64 = 1 << 20;
    let journal = || JournalUse { size_bytes: SIZE, listed_bytes: sim::roll(SIZE), free_bytes: SIZE, is_slow: false };
    let journals = cluster.nodes().filter(|node| node.is_flaky.get()).map(|node| (node.id, journal())).collect();
    state.plan_page_moves(&BalanceLimits { journals, bytes_max: SIZE, pages_max: 2 })
}

async fn copy_page(cluster: Rc<Cluster>, repair: PlannedRepair, grant: GrantId, slot: SlotIndex) -> Option<()> {
    let (source, target) = (cluster.node(repair.source), cluster.node(repair.target));
    let incarnation = cluster.world.read_leader(grant.shard, |state| state.journal_incarnation(target.id))??;
    target.transmit().await?;
    let payload = source.fetch(&repair.page.name)?;
    sleep(sim::between(Duration::ZERO, INTERVAL)).await;
    source.transmit().await?;
    let page = Page { name: PageName { grant, slot, ..repair.page.name }, ..repair.page };
    target.repair(incarnation, &page, &payload)?;
    let is_move = target.move_sources.borrow().contains_key(&page.name);
    cluster.world.checks.count(if is_move { "moved page" } else { "repair" });
    if cluster.world.mutant() == Some(Mutant::RepairResurrects) {
        DurableClient::new(0, &cluster, &Rc::default()).rewrite(page.name.key, page.name.version).await;
    }
    Some(())
}
