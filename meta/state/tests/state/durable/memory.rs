//! Memory as a cache of the journals: eviction, loads, moves, pins and damage.

use super::fixture::{BULK, Cluster, PLAIN, SLOT_BYTES, node_set};
use crate::bench::{META, SPACE, entry, evict_leased, key, version};
use quarry_meta_state::shard::{
    CommitRefusal, Committed, Mode, PinMiss, ShardCommand,
    durable::{Availability, LoadLimits, Verdict},
};
use quarry_wire::{ids::CertificateSerial, units::LogTime};
use std::collections::BTreeSet;

#[test]
fn an_evicted_value_still_exists() {
    let mut cluster = Cluster::new(2, 2);
    let page = cluster.put("a", 1, &[1, 2]);
    cluster.apply(evict_leased(vec![page.name.grant]));
    assert_eq!((cluster.locate("a").resident, cluster.holders("a")), (vec![], vec![1, 2]));
    assert_eq!((cluster.shard.values(), cluster.shard.list(SPACE, b"a", None).count()), (1, 1));
    let grant = cluster.grant_on(&[1, 2], 1, PLAIN).unwrap();
    let exists = CommitRefusal::Exists { current: version(1) };
    assert_eq!(cluster.commit(&grant, entry(0, "a", 2, Mode::Create)), Err(exists));
}

#[test]
fn of_two_loads_the_first_makes_the_value_resident() {
    let mut cluster = Cluster::new(2, 2);
    cluster.put_with("a", 1, &[1, 2], BULK);
    let journaled = cluster.locate("a").journaled;
    let (first, second) = (cluster.begin_load("a").unwrap(), cluster.begin_load("a").unwrap());
    assert_eq!(cluster.commit(&first.0, first.1), Ok(Committed::Applied));
    assert_eq!(cluster.commit(&second.0, second.1), Ok(Committed::AlreadyCurrent));
    assert_eq!((cluster.locate("a").resident.len(), cluster.locate("a").journaled), (1, journaled));
    assert_eq!(cluster.begin_load("a"), None);
    cluster.drain();
}

#[test]
fn a_load_loses_against_a_delete_and_a_new_version() {
    let mut cluster = Cluster::new(2, 2);
    cluster.put_with("a", 1, &[1, 2], BULK);
    let (first, second) = (cluster.begin_load("a").unwrap(), cluster.begin_load("a").unwrap());
    cluster.delete("a").unwrap();
    assert_eq!(cluster.commit(&first.0, first.1), Err(CommitRefusal::NotCurrent { current: None }));
    cluster.put_with("a", 2, &[1, 2], BULK);
    assert_eq!(cluster.commit(&second.0, second.1), Err(CommitRefusal::NotCurrent { current: Some(version(2)) }));
}

#[test]
fn a_load_needs_a_confirmed_responsive_holder_with_spare_memory() {
    let mut cluster = Cluster::new(2, 2);
    let pages = ["a", "b"].map(|name| cluster.put_with(name, 1, &[1, 2], BULK));
    cluster.restart(1);
    let keys = ["a", "absent", "b"].map(key);
    let plan = |limits| cluster.shard.plan_load(META, LogTime(cluster.at), SPACE, &keys, &limits);
    assert_eq!(plan(LoadLimits::default()).unwrap().pages, pages);
    assert_eq!(plan(LoadLimits { avoid: node_set(&[2]), ..LoadLimits::default() }), None);
    assert_eq!(plan(LoadLimits { reserve: 1_000, ..LoadLimits::default() }), None);
}

#[test]
fn loads_leave_writers_eight_slots_unless_that_exceeds_the_largest_reserve() {
    let mut cluster = Cluster::new(1, 1);
    cluster.put_with("a", 1, &[1], BULK);
    let can_load = |cluster: &Cluster, reserve_max| {
        let limits = LoadLimits { reserve_max, ..LoadLimits::default() };
        cluster.shard.plan_load(META, LogTime(cluster.at), SPACE, &[key("a")], &limits).is_some()
    };
    // A slot of the fixture holds three copies of the value.
    while cluster.free_bytes() > 3 * SLOT_BYTES {
        cluster.grant_on(&[1], 1, BULK).unwrap();
    }
    assert!(can_load(&cluster, 500));
    cluster.grant_on(&[1], 1, BULK).unwrap();
    assert!(!can_load(&cluster, 500) && can_load(&cluster, 1));
}

#[test]
fn a_pin_needs_a_loaded_value_and_keeps_only_its_memory() {
    let mut cluster = Cluster::new(2, 2);
    let page = cluster.put_with("a", 1, &[1, 2], BULK);
    let request = cluster.pin_request(1, &["a", "b"], 1_000);
    assert_eq!(cluster.pin_as(request).unwrap().keys, [Err(PinMiss::NotResident), Err(PinMiss::NotFound)]);
    let (grant, entry) = cluster.begin_load("a").unwrap();
    cluster.commit(&grant, entry).unwrap();
    cluster.pin(1, &["a"], 1_000);
    cluster.delete("a").unwrap();
    assert_eq!((cluster.shard.space().total.pinned_slots, cluster.obey(1)), (1, vec![page.name]));
    cluster.drain();
}

#[test]
fn dropping_both_copies_of_revoked_keys_from_memory_keeps_the_value() {
    let mut cluster = Cluster::new(2, 2);
    cluster.put("a", 1, &[1, 2]);
    let serials = BTreeSet::from([1, 2].map(CertificateSerial));
    let pin = cluster.pin(1, &["a"], 1_000);
    assert_eq!(cluster.shard.revoked_values(&serials)[0].removal(LogTime(cluster.at)), []);
    cluster.release(1, pin);
    for command in cluster.shard.revoked_values(&serials)[0].removal(LogTime(cluster.at)) {
        assert!(matches!(command, ShardCommand::DropCopy(_)), "the command that also removes damaged copies");
        cluster.apply(command);
    }
    assert_eq!((cluster.locate("a").resident, cluster.holders("a")), (vec![], vec![1, 2]));
}

#[test]
fn a_moved_value_keeps_its_pages_over_a_restart_after_its_grant_is_forgotten() {
    let mut cluster = Cluster::new(2, 2);
    let page = cluster.put("a", 1, &[1, 2]);
    let (grant, entry) = cluster.begin_move("a").unwrap();
    assert_eq!(cluster.commit(&grant, entry), Ok(Committed::Applied));
    cluster.wait(600_000);
    assert!(!cluster.shard.has_slab(page.name.grant.sequence));
    for node in [1, 2] {
        cluster.restart(node);
        assert_eq!(cluster.inventory(node, &[&page]), [Verdict::Keep]);
    }
    assert_eq!((cluster.availability("a"), cluster.holders("a")), (Availability::Present, vec![1, 2]));
}
