//! The scenario `eviction`: the `cache` scenario with more keys and a caller that evicts slabs.
//!
//! Leaders run the production record of leases and the production steps of an eviction. Victims are drawn at random,
//! leased or not. An eviction removes keys without a client's call, so the histories are not checked.

use crate::{
    client::{Client, ClientLog, NAMESPACE, key},
    meta::Meta,
    world::{SHARDS, World},
};
use quarry_meta_state::shard::ShardOutcome;
use quarry_raft::sim;
use std::{rc::Rc, time::Duration};
use tokio::time::{Instant, sleep};

/// Enough keys that some slabs go without a lease for a while.
pub(crate) const KEYS: u64 = 48;

/// Evicts until the stop flag is set.
pub(crate) async fn evict(world: Rc<World>, log: Rc<ClientLog>) {
    let mut client = Client::internal(&world);
    while !log.stop.get() && !world.checks.has_violation() {
        sleep(sim::between(Duration::from_millis(5), Duration::from_millis(300))).await;
        let key = key(sim::roll(KEYS));
        let shard = key.shard(NAMESPACE, SHARDS);
        // A short deadline leaves the entry in doubt.
        let wait_max =
            if sim::chance(200) { Some(sim::between(Duration::ZERO, Duration::from_millis(5))) } else { None };
        let key = &key;
        let world = &world;
        let call = client.call_with_retry(shard, |meta, deadline| async move {
            let Meta::Replica(meta) = meta else { unreachable!("this scenario has Raft") };
            let quarantined = || meta.read_shard(shard, |state| state.space().total.quarantined_bytes);
            let victims = Vec::from_iter(meta.read_shard(shard, |state| Some(state.place_of(NAMESPACE, key)?.grant)));
            let before = quarantined();
            let done = meta.evict(shard, &victims, wait_max.map_or(deadline, |it| Instant::now() + it)).await;
            match done.as_ref().map(|done| &done.outcome) {
                Ok(ShardOutcome::Evict(outcomes)) if outcomes.iter().any(Result::is_ok) => {
                    world.checks.count(if quarantined() > before { "leased victim" } else { "cold victim" });
                }
                Err(quarry_proto::refusal::Refusal::Indeterminate(_)) => world.checks.count("eviction in doubt"),
                Ok(_) | Err(_) => {}
            }
            // The next round draws another victim.
            done.map(drop).or_else(|refusal| if wait_max.is_some() { Ok(()) } else { Err(refusal) })
        });
        call.await;
    }
}
