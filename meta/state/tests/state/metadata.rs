//! The metadata budget: what counts in which part, receipts, and how namespaces share a part.

use crate::bench::{Bench, SPACE, entry, evict_leased, version};
use quarry_meta_state::{
    Shard,
    shard::{
        CommitEntry, CommitRefusal, Committed, Mode,
        metadata::{Account, Budget, Part, Usage},
    },
};
use quarry_wire::ids::SlotIndex;

const MIB: u64 = 1 << 20;
const BUDGET: Budget = Budget(100 * MIB);

#[test]
fn a_receipt_answers_a_retried_commit_also_after_a_snapshot() {
    let mut bench = Bench::new(2);
    let grant = bench.grant(3);
    let (stored, refused) = (entry(0, "a", 1, Mode::Create), entry(1, "a", 2, Mode::Create));
    bench.commit(&grant, stored.clone()).unwrap();
    bench.commit(&grant, refused.clone()).unwrap_err();
    bench.seal(&grant, 2);
    bench.delete("a").unwrap();
    let decoded = Shard::decode(&bench.shard.encode()).unwrap();
    assert_eq!(decoded, bench.shard);
    bench.shard = decoded;

    assert_eq!(bench.commit(&grant, stored.clone()), Ok(Committed::Applied));
    assert_eq!(bench.commit(&grant, refused), Err(CommitRefusal::Exists { current: version(1) }));
    for other in
        [entry(0, "b", 1, Mode::Create), entry(0, "a", 3, Mode::Create), CommitEntry { payload_crc: 1, ..stored }]
    {
        assert_eq!(
            bench.commit(&grant, other),
            Err(CommitRefusal::SlotTaken { slot: SlotIndex(0), version: version(1) })
        );
    }
    assert!(matches!(bench.commit(&grant, entry(2, "a", 4, Mode::Create)), Err(CommitRefusal::Sealed { .. })));
    assert_eq!(bench.current("a"), None);
    bench.drain();
}

/// The metadata that is left of an evicted slab with eight keys of this length.
pub(crate) fn left_by_eviction(mut bench: Bench, key_bytes: usize) -> u64 {
    let grant = bench.grant(8);
    for slot in 0..8 {
        bench.commit(&grant, entry(slot, &format!("{slot:key_bytes$}"), 1, Mode::Create)).unwrap();
    }
    bench.apply(evict_leased(vec![grant.id]));
    let usage = bench.shard.metadata_of(SPACE);
    assert_eq!(usage.bytes(), usage.outcomes);
    usage.outcomes
}

#[test]
fn an_evicted_slab_keeps_no_keys() {
    assert_eq!(left_by_eviction(Bench::new(2), 500), left_by_eviction(Bench::new(2), 1));
}

#[test]
fn pins_and_deletes_of_absent_keys_count_until_they_end() {
    let mut bench = Bench::new(2);
    let grant = bench.grant(1);
    bench.commit(&grant, entry(0, "a", 1, Mode::Create)).unwrap();
    bench.wait(120_000);
    let at_rest = bench.shard.metadata_of(SPACE);
    assert_eq!(at_rest.bytes(), at_rest.cached);

    bench.delete("absent").unwrap_err();
    assert!(bench.shard.metadata_of(SPACE).outcomes > 0);
    bench.pin(1, &["a"], 1_000);
    assert!(bench.shard.metadata_of(SPACE).pins > 0);
    bench.wait(120_000);
    assert_eq!(bench.shard.metadata(), at_rest);
}

#[test]
fn greedy_namespaces_one_after_another_stay_within_the_budget_and_leave_room_for_a_small_one() {
    let modest = Usage { durable: MIB, ..Usage::default() };
    let mut total = modest;
    let mut previous = u64::MAX;
    for greedy in 1..=20 {
        let mut account = Account { budget: BUDGET, own: Usage::default(), total };
        while let room @ 1.. = account.room(Part::Records) {
            account.own.durable += room;
            account.total.durable += room;
        }
        assert!(account.is_full() && account.own.durable <= previous && account.excess() == 0, "{account:?}");
        (previous, total) = (account.own.durable, account.total);
        if greedy <= 5 {
            assert!(Account { own: modest, ..account }.room(Part::Records) > 0, "after {greedy}");
        }
    }
    assert!(total.bytes() <= 75 * MIB);
}

#[test]
fn a_cache_evicts_before_it_is_refused() {
    let own = Usage { cached: 57 * MIB, ..Usage::default() };
    let account = Account { budget: BUDGET, own, total: own };
    assert!(account.excess() > MIB && account.room(Part::Records) > 0 && !account.is_full());
}

#[test]
fn a_durable_namespace_is_not_full_while_evicting_its_copies_makes_room() {
    let own = Usage { durable: 40 * MIB, cached: 20 * MIB, ..Usage::default() };
    let account = Account { budget: BUDGET, own, total: own };
    assert!(account.room(Part::Records) == 0 && account.excess() > 0 && !account.is_full());
}

#[test]
fn kept_outcomes_slow_only_their_writer_and_evict_nothing() {
    let modest = Usage { cached: 10 * MIB, outcomes: MIB, ..Usage::default() };
    for (mib, has_room) in [(12, true), (40, false)] {
        let own = Usage { cached: 40 * MIB, outcomes: mib * MIB, ..Usage::default() };
        let writer = Account { budget: BUDGET, own, total: own + modest };
        assert!(writer.is_paced());
        assert_eq!((writer.room(Part::Outcomes) > 0, writer.excess()), (has_room, 0));
        let other = Account { own: modest, ..writer };
        assert!(!other.is_paced() && other.room(Part::Outcomes) > 0 && other.excess() == 0);
    }
}
