//! Checks that a healed cluster restores its copies and leaks no page.

use super::{cluster::Cluster, values};
use crate::{client::NAMESPACE, world::World};
use quarry_meta_state::Shard;
use quarry_wire::page::Page;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// How long inventories, repairs and orders may take after the last grant has ended.
const SETTLE: Duration = Duration::from_secs(20);

/// Waits until the journals hold exactly the listed pages, and every surviving value has its wanted copies.
pub(super) async fn check_copies(cluster: &Cluster) {
    let until = Instant::now() + SETTLE;
    let check =
        |shard| cluster.world.read_leader(shard, |state| check_shard(cluster, state)).ok_or("a shard has no leader")?;
    while !cluster.world.checks.has_violation() {
        match World::shards().try_for_each(check) {
            Ok(()) => return,
            Err(why) if Instant::now() >= until => cluster.world.checks.violation(why),
            Err(_) => sleep(Duration::from_millis(500)).await,
        }
    }
}

fn check_shard(cluster: &Cluster, state: &Shard) -> Result<(), String> {
    let shard = state.id();
    let census = state.census();
    let mut listed = BTreeSet::new();
    for value in state.list(NAMESPACE, &[], None).filter_map(|it| state.locate(NAMESPACE, it.key, &BTreeSet::new())) {
        let copies = value.journaled.iter().filter(|copy| copy.available).count();
        if !value.journaled.is_empty() && copies < usize::from(value.wanted) {
            return Err(format!("Copies are restored: {shard} has {value:?}"));
        }
        for copy in value.journaled {
            if cluster.node(copy.node).read(&copy.name) != Some(values::payload(value.version)) {
                return Err(format!("Copies are restored: {shard} counts {}, which {} lacks", copy.name, copy.node));
            }
            listed.insert((copy.node, copy.name));
        }
    }
    for node in cluster.nodes() {
        let contents = match node.store.borrow().contents() {
            Some(contents) if state.is_recovered(node.id) => contents,
            _ => return Err(format!("{} has not recovered in {shard}", node.id)),
        };
        for Page { name, .. } in contents.pages(None, usize::MAX) {
            if values::shard_of(&name) == shard && !listed.contains(&(node.id, name.clone())) {
                return Err(format!("Nothing leaks: {} keeps the unlisted {name}", node.id));
            }
        }
    }
    if census.orders + census.orphans > 0 { Err(format!("Nothing leaks: {shard} has {census:?}")) } else { Ok(()) }
}
