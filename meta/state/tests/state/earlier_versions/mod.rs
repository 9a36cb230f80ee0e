//! The only tests below the newest state version. Stored logs and snapshots must open, and the baseline serves until
//! `finish-upgrade`.

mod heads;
mod replay;
mod snapshots;

use crate::{
    bench::{Bench, GEN, SPACE},
    objects::fixture::{POLICY, Store},
};
use quarry_meta_state::{
    RequestId, Shard,
    directory::{DirectoryCommand, Policy},
    shard::{Settings, ShardCommand, objects::ObjectCommand},
};
use quarry_wire::{grant::Class, ids::ShardId, object::ObjectPolicy, units::LogTime};

/// Like [`Bench::new`], at version 6.
fn oldest(nodes: u8) -> Bench {
    oldest_with(nodes.into(), Policy { least: 1, ..Policy::new(Class::Cache, nodes) })
}

fn oldest_with(nodes: u64, policy: Policy) -> Bench {
    Bench::on(Shard::new(ShardId(1), Settings::new(GEN, 1)), nodes, policy)
}

fn store_of_version_8() -> Store {
    let mut store = Store::before_objects(oldest_with(0, POLICY), POLICY);
    store.run(ObjectCommand::Enable { namespace: SPACE }).unwrap();
    store
}

fn store_of_version_12() -> Store {
    let mut store = store_of_version_8();
    store.apply(ShardCommand::EnableVersion12);
    store
}

fn create(random: u64, name: &str, objects: &ObjectPolicy) -> DirectoryCommand {
    let (request, policy) = (RequestId { at: LogTime(0), random }, Policy::new(Class::Cache, 2));
    DirectoryCommand::CreateObjectNamespace { request, name: name.into(), policy, objects: objects.clone() }
}
