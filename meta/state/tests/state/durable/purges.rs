//! Clearing and deleting a namespace of values.

use super::fixture::{Cluster, PLAIN, page};
use crate::bench::{Bench, META, SLOT, SPACE, attested, entry};
use quarry_meta_state::{
    Shard,
    directory::Removal,
    shard::{
        CommitRefusal, GrantRefusal, GrantRequest, Mode, PURGE_BATCH, PurgeCommand, Purged, RenewRefusal, ShardCommand,
        ShardOutcome,
        durable::{OrphanDecision, OrphanRefusal, Verdict},
    },
};
use quarry_wire::{
    ids::NodeId,
    units::{LogTime, SlotSize},
};
use std::collections::BTreeSet;

const PURGING: Option<Removal> = Some(Removal::Purging { abandon_origin: false });

/// A cache with one value more than a batch.
fn large_cache() -> Bench {
    let mut bench = Bench::new(1);
    let mut left = (0..=PURGE_BATCH).peekable();
    while left.peek().is_some() {
        let request = GrantRequest { slot_size: SlotSize(SLOT / 32), ..bench.grant_request(256) };
        let command = bench.shard.planner(LogTime(bench.at), &BTreeSet::new()).grant(META, request);
        let grant = bench.try_grant(command.unwrap()).unwrap();
        let mut entries: Vec<_> = (0..grant.slots.0)
            .zip(&mut left)
            .map(|(slot, number)| entry(slot, &format!("{number:04}"), 1, Mode::Create))
            .collect();
        entries.iter_mut().for_each(|entry| entry.payload_bytes = 0);
        let outcomes = bench.publish_with(&grant, entries, vec![attested(1)]);
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }
    bench
}

#[test]
fn a_clear_goes_on_after_its_batch_and_a_late_duplicate_drops_nothing() {
    let mut bench = large_cache();
    let clear = |bench: &mut Bench, request, after| {
        let command = PurgeCommand::Clear { request, namespace: SPACE, after, drop_unuploaded: false };
        let ShardOutcome::Purge(outcome) = bench.apply(ShardCommand::Purge(command)) else { unreachable!() };
        outcome.unwrap()
    };
    let (one, other) = (bench.request(), bench.request());
    let first = clear(&mut bench, one, None);
    assert_eq!((first.dropped, bench.shard.values()), (PURGE_BATCH, 1));
    assert_eq!(clear(&mut bench, other, first.after.clone()), Purged { dropped: 1, kept: 0, after: None });
    let grant = bench.grant(1);
    bench.commit(&grant, entry(0, "0000", 2, Mode::Create)).unwrap();
    assert_eq!((clear(&mut bench, one, None), bench.shard.values()), (first, 1));
    bench.drain();
}

#[test]
fn a_delete_ends_grants_and_renewals_and_continues_from_a_snapshot() {
    let mut bench = large_cache();
    let (open, pin) = (bench.grant(1), bench.pin(1, &["0000"], 5_000));
    bench.follow_removal(PURGING);
    assert!(matches!(bench.commit(&open, entry(0, "late", 1, Mode::Create)), Err(CommitRefusal::GrantExpired { .. })));
    assert!(matches!(bench.plan(1), Err(GrantRefusal::UnknownNamespace { .. })));
    assert_eq!(bench.renew(1, pin, 5_000), Err(RenewRefusal::UnknownPin { pin }));
    bench.apply(ShardCommand::Purge(PurgeCommand::Continue(SPACE)));
    bench.shard = Shard::decode(&bench.shard.encode()).unwrap();
    assert_eq!((bench.shard.values(), bench.shard.next_purge()), (1, Some(SPACE)));
    bench.purge();
    assert!(bench.shard.remains(SPACE).is_empty);
    bench.drain();
}

#[test]
fn a_node_that_returns_after_a_delete_forgets_its_pages() {
    let mut cluster = Cluster::new(2, 2);
    let committed = cluster.put("a", 1, &[1, 2]);
    let uncommitted = page(&cluster.grant_on(&[1, 2], 1, PLAIN).unwrap(), 0, "b", 1);
    cluster.kill(2);
    cluster.follow_removal(PURGING);
    cluster.purge();
    cluster.follow_removal(Some(Removal::Gone));
    assert_eq!(cluster.offer(1, &uncommitted), Verdict::Forget);
    cluster.restart(2);
    assert_eq!(cluster.inventory(2, &[&committed, &uncommitted]), [Verdict::Forget; 2]);
}

#[test]
fn a_shard_from_a_backup_drops_a_namespace_that_is_gone_and_adopts_nothing_into_it() {
    let mut cluster = Cluster::new(2, 2);
    let known = cluster.put("a", 1, &[1, 2]);
    let backup = cluster.shard.encode();
    let later = cluster.put("b", 1, &[1, 2]);
    cluster.restore(&backup);
    cluster.follow_removal(Some(Removal::Gone));
    cluster.purge();
    assert_eq!(cluster.inventory(1, &[&known, &later]), [Verdict::Forget, Verdict::Keep]);
    let refused = cluster.decide(OrphanDecision::Adopt, &later.name);
    assert_eq!(refused, Err(OrphanRefusal::UnknownNamespace { namespace: SPACE }));
    assert_eq!(cluster.shard.orders(NodeId(2)).count(), 1);
}
