//! Starts the production attempt for each due object, as the shard's leader does.
//!
//! A deposed leader's attempts keep running beside those of its successor, and their proposals still arrive. Raft
//! allows that only if the old leader is elected again, so the simulation is harsher than production.

use super::{OBJECTS, attempt_io::SimIo, link::Link, pause, propose};
use crate::{client::Client, world::World};
use quarry_meta::sim::run_attempt;
use quarry_meta_state::{
    Shard,
    shard::objects::{ObjectCommand, ObjectId, ObjectRecord},
};
use quarry_raft::sim;
use quarry_wire::{
    ids::ShardId,
    units::{LogTime, millis},
};
use std::{collections::BTreeMap, mem, rc::Rc, sync::Arc};
use tokio::task::{JoinHandle, spawn_local};

/// Starts an attempt for each due record, and sometimes evicts an object.
pub(super) async fn lead(world: Rc<World>, link: Link, shard: ShardId) {
    let rules = link.origin().rules;
    let mut running: BTreeMap<ObjectId, (Rc<SimIo>, JoinHandle<()>)> = BTreeMap::new();
    loop {
        pause(30, 90).await;
        running.retain(|_, (_, attempt)| !attempt.is_finished());
        if !running.is_empty() && link.injects("deposed uploader", 40) {
            mem::take(&mut running).values().for_each(|(io, _)| io.depose());
        }
        let Some(state) = world.leading(shard).map(|meta| meta.read_shard(shard, Shard::clone)) else { continue };
        let is_due = |record: &&Arc<ObjectRecord>| record.due_at <= Some(LogTime(millis(sim::now())));
        let due = state.due_uploads(OBJECTS).take_while(is_due).chain(state.due_checks(OBJECTS).take_while(is_due));
        for record in due {
            running.entry(record.id.clone()).or_insert_with(|| {
                let id = record.id.clone();
                let io = Rc::new(SimIo::new(&world, &link, shard, id.clone()));
                (Rc::clone(&io), spawn_local(async move { run_attempt(&*io, shard, id, rules).await }))
            });
        }
        let oldest = state.evictable_objects(OBJECTS).next().map(|record| record.id.clone());
        if oldest.is_some() && sim::chance(300) {
            propose(&mut Client::internal(&world), shard, ObjectCommand::Evict(Vec::from_iter(oldest))).await;
        }
    }
}
