//! The scenarios with a disk tier: data nodes run the production ring, on disks that the shards must not trust.
//!
//! | module | contents |
//! | --- | --- |
//! | `frames` | the bytes of each version |
//! | `node` | a data node's memory and ring, and checks of what the ring returns |
//! | `client` | puts, deletes and verified gets |
//! | `leader` | the drivers of disk reports, spills, moves, evictions and loads |
//! | `chaos` | faults of data nodes and their disks |
//! | `history` | the check that no deleted or replaced value comes back |
//! | `wear` | the check that at most two frames are written per new one |

mod chaos;
mod client;
mod frames;
mod history;
mod leader;
mod node;
mod wear;

use crate::{chaos::FaultProfile, client::ClientLog, run, world::World};
use client::TierClient;
use node::DataNode;
use quarry_encryption::DataKey;
use quarry_meta_state::directory::Policy;
use quarry_raft::sim;
use quarry_wire::{grant::Class, ids::NodeId};
use std::{cell::RefCell, rc::Rc, sync::Arc};
use tokio::task::spawn_local;
use wear::Wear;

const CLIENTS: u8 = 3;
const DATA_NODES: [u64; 2] = [11, 12];

/// What the tasks of the scenario share.
struct Cluster {
    world: Rc<World>,
    log: Rc<ClientLog>,
    nodes: [DataNode; 2],
    wear: RefCell<Wear>,
    /// How long a copy on disk counts as fresh. With 0, only the credit of new values limits the writes.
    fresh_bytes: u64,
}

impl Cluster {
    fn node(&self, id: NodeId) -> &DataNode {
        self.nodes.iter().find(|node| node.id == id).expect("the node set is fixed")
    }

    fn is_running(&self) -> bool {
        !self.log.stop.get() && !self.world.checks.has_violation()
    }
}

/// Runs the scenario until its end or its first violation. Requires a `LocalSet`.
pub(crate) async fn scenario(world: &Rc<World>, profile: FaultProfile, log: &Rc<ClientLog>, encrypts: bool) {
    let cluster = match start(world, log, encrypts).await {
        Ok(cluster) => cluster,
        Err(why) => return world.checks.violation(format!("bootstrap failed: {why}")),
    };
    let mut tasks = Vec::from_iter((1..=CLIENTS).map(|number| spawn_local(TierClient::new(number, &cluster).work())));
    for shard in World::shards() {
        tasks.push(spawn_local(leader::run(Rc::clone(&cluster), shard)));
    }
    run::inject_with_data_faults(world, profile, async |end| chaos::inject_faults(&cluster, end).await).await;
    run::finish_clients(world, log, tasks).await;
    for (key, operations) in log.operations.borrow().iter() {
        if let Err(why) = history::check(operations) {
            world.checks.violation(format!("Deleted stays deleted: key {key}: {why}"));
        }
    }
}

async fn start(world: &Rc<World>, log: &Rc<ClientLog>, encrypts: bool) -> Result<Rc<Cluster>, String> {
    let copies = if sim::chance(500) { 1 } else { 2 };
    run::bootstrap_with(world, &DATA_NODES, Policy { least: 1, ..Policy::new(Class::Cache, copies) }).await?;
    let key = if encrypts { Some(Arc::new(DataKey::generate())) } else { None };
    let nodes = DATA_NODES.map(|id| DataNode::new(NodeId(id), world, key.clone()));
    for node in &nodes {
        node.start().await;
    }
    let fresh_bytes = if sim::chance(250) { 0 } else { node::RING_BYTES / 4 * 3 };
    Ok(Rc::new(Cluster { world: Rc::clone(world), log: Rc::clone(log), nodes, wear: RefCell::default(), fresh_bytes }))
}
