//! The durable scenario: data nodes run the production journal and offer dialogue against the simulated meta nodes.
//!
//! | module | contents |
//! | --- | --- |
//! | `values` | keys and payloads |
//! | `ledger` | the true location of each page, and checks of the shards against it |
//! | `store` | one journal on a faulty disk, and checks of it against the ledger |
//! | `keys` | turning encryption on, and rotating data keys |
//! | `node` | a data node's sessions, heartbeats and reports |
//! | `cluster` | the set of data nodes |
//! | `client` | puts, gets and loads |
//! | `repair` | the driver of the repair planner |
//! | `chaos` | faults of data nodes |
//! | `rollback` | an older copy replaces the shards |
//! | `settle`, `refill` | checks after the faults end |

mod chaos;
mod client;
mod cluster;
mod keys;
pub(crate) mod ledger;
mod node;
mod refill;
mod repair;
mod rollback;
mod settle;
mod store;
mod values;

use crate::{
    chaos::FaultProfile,
    client::{Client, ClientLog},
    meta::Meta,
    run,
    world::World,
};
use client::DurableClient;
use cluster::Cluster;
use quarry_meta_state::{
    directory::Policy,
    shard::{ShardCommand, durable::DurableCommand},
};
use quarry_raft::sim;
use quarry_wire::grant::Class;
use std::{rc::Rc, time::Duration};
use tokio::{task::spawn_local, time::timeout};

const CLIENTS: u8 = 3;

/// The variants of the scenario.
#[derive(Clone, Copy)]
pub(crate) struct Options {
    /// Whether the shards record their history.
    pub(crate) keeps_history: bool,
    /// Whether the data nodes turn encryption on and rotate their data keys.
    pub(crate) encrypts: bool,
}

/// Runs the scenario until its end or its first violation. Requires a `LocalSet`.
pub(crate) async fn scenario(world: &Rc<World>, profile: FaultProfile, log: &Rc<ClientLog>, options: Options) {
    let mut phases = Box::pin(run_phases(world, profile, log, options));
    while !world.checks.has_violation() && timeout(Duration::from_millis(100), &mut phases).await.is_err() {}
}

async fn run_phases(world: &Rc<World>, profile: FaultProfile, log: &Rc<ClientLog>, options: Options) {
    let cluster = match start(world, options).await {
        Ok(cluster) => cluster,
        Err(why) => return world.checks.violation(format!("bootstrap failed: {why}")),
    };
    let clients = (1..=CLIENTS).map(|number| spawn_local(DurableClient::new(number, &cluster, log).work())).collect();
    run::inject_with_data_faults(world, profile, async |end| chaos::inject_faults(&cluster, end).await).await;
    run::finish_clients(world, log, clients).await;
    settle::check_copies(&cluster).await;
    let mut reader = DurableClient::new(CLIENTS + 1, &cluster, log);
    for number in 0..values::KEYS {
        reader.check_readable(number).await;
    }
    rollback::check_no_witness(&cluster);
    if options.keeps_history && !world.checks.has_violation() {
        rollback::check_rollback(&cluster, reader).await;
    }
    for node in cluster.nodes().take_while(|_| !world.checks.has_violation()) {
        let (mut journal, disk, keys) = node.store.borrow_mut().take_journal().expect("all nodes have recovered");
        if let Err(why) = refill::check(&mut journal, &disk, keys.as_deref()) {
            world.checks.violation(format!("A full journal recovers: {}: {why}", node.id));
        }
    }
}

/// Starts a cluster with a durable namespace and three or four data nodes.
async fn start(world: &Rc<World>, options: Options) -> Result<Rc<Cluster>, String> {
    let ids: Vec<u64> = (11..14 + sim::roll(2)).collect();
    run::bootstrap_with(world, &ids, Policy::new(Class::Durable, 2)).await?;
    for shard in World::shards() {
        let enable = ShardCommand::Durable(DurableCommand::Enable);
        Client::internal(world).propose(shard, enable).await.ok_or("a shard does not enable durable values")?;
    }
    if options.keeps_history
        && let Some(Meta::Unreplicated(meta)) = world.metas().next()
    {
        meta.borrow_mut().begin_branches();
    }
    let cluster = Rc::new(Cluster::start(world, &ids, options.encrypts));
    for shard in World::shards() {
        spawn_local(repair::run(Rc::clone(&cluster), shard));
    }
    Ok(cluster)
}
