//! Durable values across restores that repeat a generation or change the number of shards.

use crate::bench::{Bench, REGION_BYTES, SPACE, entry, extent, key, region};
use quarry_meta_state::{
    Shard, StateVersion,
    directory::{FeedChange, FeedEntry, FeedSlice, Namespace, Policy, RegionState},
    shard::{
        CommitEntry, Committed, Mode, ShardCommand, ShardOutcome,
        durable::{DurableCommand, DurableOutcome, InventoryStep, Report, Terms, Verdict},
    },
};
use quarry_wire::{
    grant::{Class, Grant},
    ids::{FeedNumber, Generation, Incarnation, LendNumber, NodeId},
    page::{Content, Page, PageName},
};
use std::{collections::BTreeSet, time::Duration};

const POLICY: Policy = Policy::new(Class::Durable, 1);
const NODE: NodeId = NodeId(1);

/// A shard with one data node.
struct History {
    bench: Bench,
    reports: u64,
}

impl History {
    fn new() -> Self {
        let mut history = Self { bench: Bench::with(1, POLICY, 1), reports: 0 };
        history.bench.apply(ShardCommand::Durable(DurableCommand::Enable));
        history.inventory(&[]);
        history
    }

    /// Continues from `backup` in `generation`. The node has registered and has not begun its inventory.
    fn restored(backup: &Shard, generation: u32) -> Self {
        let generation = Generation(generation);
        let (incarnation, lend) = (Incarnation::new(generation, 1), LendNumber::new(generation, 1));
        let changes = [
            FeedChange::NewGeneration,
            FeedChange::Namespace(Namespace { id: SPACE, name: "blocks".into(), policy: POLICY }),
            FeedChange::Region(RegionState { region: region(1), incarnation, bytes: REGION_BYTES, up: true }),
            FeedChange::Lent { extent: extent(1, 0), shard: backup.id(), lend, region_bytes: REGION_BYTES },
        ];
        let numbered = |(number, change)| FeedEntry { number: FeedNumber::new(generation, number), change };
        let entries: Vec<FeedEntry> = (1..).zip(changes).map(numbered).collect();
        let slice = FeedSlice { from: backup.feed_position(), to: entries.last().unwrap().number, entries };
        let mut bench = Bench::with(0, POLICY, 1);
        (bench.shard, bench.at) = (backup.clone(), backup.log_time().0 + 1);
        bench.apply(ShardCommand::ApplyFeed(slice));
        assert_eq!(Shard::decode(&bench.shard.encode()).unwrap(), bench.shard);
        Self { bench, reports: 0 }
    }

    /// Journals a page under a new grant, without committing it.
    fn write(&mut self, name: &str) -> Page {
        page(&self.bench.grant(1), name)
    }

    fn put(&mut self, name: &str) -> Page {
        let grant = self.bench.grant(1);
        self.commit(&grant, name)
    }

    fn commit(&mut self, grant: &Grant, name: &str) -> Page {
        assert_eq!(self.bench.commit(grant, entry_of(name)), Ok(Committed::Applied));
        page(grant, name)
    }

    fn expire_grants(&mut self) {
        self.bench.wait(60_000);
    }

    fn report(&mut self, inventory: Option<InventoryStep>, offered: &[&Page]) -> Vec<Verdict> {
        self.reports += 1;
        let report = Report {
            node: NODE,
            incarnation: self.bench.shard.journal_incarnation(NODE).unwrap(),
            sequence: self.reports,
            inventory,
            offered: offered.iter().copied().cloned().collect(),
            forgotten: Vec::new(),
            dropped: Vec::new(),
        };
        let outcome = self.bench.apply(ShardCommand::Durable(DurableCommand::Report(report)));
        let ShardOutcome::Durable(DurableOutcome::Report(verdicts)) = outcome else { panic!("{outcome:?}") };
        verdicts.unwrap()
    }

    fn inventory(&mut self, pages: &[&Page]) -> Vec<Verdict> {
        self.report(Some(InventoryStep::Begin), &[]);
        self.report(Some(InventoryStep::End), pages)
    }

    fn orphans(&self) -> u64 {
        self.bench.shard.census().orphans
    }
}

fn entry_of(name: &str) -> CommitEntry {
    entry(0, name, 10, Mode::Create)
}

fn page(grant: &Grant, name: &str) -> Page {
    let CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, .. } = entry_of(name);
    let name = PageName { namespace: SPACE, key, version, number: 0, grant: grant.id, slot };
    Page { name, content: Content { kind, payload_bytes, payload_crc } }
}

/// The second restore of a backup into generation 2, and a page that was acknowledged after the first.
fn restored_twice() -> (History, Page) {
    let backup = History::new().bench.shard;
    (History::restored(&backup, 2), History::restored(&backup, 2).put("between"))
}

#[test]
fn a_page_whose_grant_id_was_reused_before_the_inventory_is_an_orphan() {
    let (mut second, between) = restored_twice();
    assert_eq!(second.write("other").name.grant, between.name.grant);
    second.expire_grants();
    assert_eq!((second.inventory(&[&between]), second.orphans()), (vec![Verdict::Keep], 1));
}

#[test]
fn a_page_whose_grant_id_is_in_use_during_the_inventory_becomes_an_orphan() {
    let (mut second, between) = restored_twice();
    second.write("other");
    assert_eq!(second.inventory(&[&between]), [Verdict::Undecided]);
    second.expire_grants();
    assert_eq!((second.report(None, &[&between]), second.orphans()), (vec![Verdict::Keep], 1));
}

#[test]
fn an_orphan_outlives_a_later_grant_with_its_id() {
    let (mut second, between) = restored_twice();
    second.inventory(&[&between]);
    let uncommitted = second.write("other");
    assert_eq!(uncommitted.name.grant, between.name.grant);
    assert_eq!(second.inventory(&[&between, &uncommitted]), [Verdict::Keep, Verdict::Undecided]);
    second.expire_grants();
    assert_eq!(second.inventory(&[&between, &uncommitted]), [Verdict::Keep, Verdict::Forget]);
    assert_eq!(second.orphans(), 1);
}

#[test]
fn a_put_that_is_retried_under_its_orphans_name_keeps_the_page() {
    let (mut second, between) = restored_twice();
    second.inventory(&[&between]);
    assert_eq!(second.put("between"), between);
    assert_eq!((second.report(None, &[&between]), second.orphans()), (vec![Verdict::Keep], 0));
}

#[test]
fn a_page_of_a_higher_generation_is_an_orphan_before_and_after_the_shard_reaches_it() {
    let backup = History::new().bench.shard;
    let ahead = History::restored(&backup, 3).put("ahead");
    let mut lower = History::restored(&backup, 2);
    lower.inventory(&[]);
    let mut reached = History::restored(&lower.bench.shard, 3);
    for history in [&mut lower, &mut reached] {
        history.write("other");
        history.expire_grants();
        assert_eq!((history.inventory(&[&ahead]), history.orphans()), (vec![Verdict::Keep], 1));
    }
}

#[test]
fn values_and_orders_follow_their_keys_to_more_and_to_fewer_shards() {
    let mut first = History::new();
    let pages: Vec<Page> = (0..20).map(|number| first.put(&format!("key-{number}"))).collect();
    first.bench.delete("key-0").unwrap();
    let mut shards = vec![first.bench.shard];
    for (generation, count) in [(2, 5), (3, 2), (4, 1)] {
        shards = Shard::reshard(&shards, count);
        for shard in &mut shards {
            let mut history = History::restored(shard, generation);
            let before = history.bench.shard.census();
            assert_eq!(before.waiting, before.values, "no copy counts before its node offers it");
            let expected = pages.iter().map(|Page { name, .. }| match name.key.shard(SPACE, count) {
                home if home != shard.id() => Verdict::Undecided,
                _ if name.key == key("key-0") => Verdict::Forget,
                _ => Verdict::Keep,
            });
            assert_eq!(history.inventory(&Vec::from_iter(&pages)), Vec::from_iter(expected));
            let after = history.bench.shard.census();
            assert_eq!((after.waiting, after.lost, after.orphans), (0, 0, 0));
            *shard = history.bench.shard;
        }
        assert_eq!(shards.iter().map(|shard| shard.census().values).sum::<u64>(), 19);
    }
}

#[test]
fn resharding_keeps_the_rest_of_a_hold() {
    let mut first = History::new();
    let (ShardCommand::Grant { meta, asked, holders }
    | ShardCommand::Durable(DurableCommand::Grant { meta, asked, holders, .. })) = first.bench.plan(1).unwrap()
    else {
        panic!("the planner returns a grant")
    };
    let terms = Terms { hold: Some(Duration::from_secs(50)), ..Terms::default() };
    let grant = first.bench.try_grant(ShardCommand::Durable(DurableCommand::Grant { meta, asked, holders, terms }));
    first.commit(&grant.unwrap(), "held");
    first.bench.wait(20_000);

    let shards = Shard::reshard(&[first.bench.shard], 3);
    let home = shards.iter().find(|shard| shard.id() == key("held").shard(SPACE, 3)).unwrap();
    let located = History::restored(home, 2).bench.shard.locate(SPACE, &key("held"), &BTreeSet::new()).unwrap();
    assert_eq!(located.hold_end.unwrap().since(home.log_time()), Duration::from_secs(30));
}

#[test]
fn resharding_a_cache_keeps_its_version_and_enables_no_durable_values() {
    let shards = Shard::reshard(&[Bench::new(2).shard], 3);
    assert!(shards.iter().all(|shard| shard.has_entered(StateVersion::NEWEST) && !shard.is_durable_enabled()));
}
