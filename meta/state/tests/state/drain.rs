//! Planning the moves of cache values off draining nodes.

use crate::bench::{
    Bench, EXTENTS, META, REGION_BYTES, SLOT, SPACE, TTL, attested, entry, extent, key, lend, lent, region_change,
    version, writer,
};
use quarry_meta_state::{
    directory::{FeedChange, Labels, NamespaceClass, Policy, Standing},
    shard::{
        ColdVictim, CommitRefusal, Mode, Need, ShardCommand, Version9Command, Watermarks,
        drain::{Job, Limits, Obstacle, OpenGrant, Remaining, Step},
    },
};
use quarry_wire::{
    grant::{Class, Grant},
    ids::{NodeId, Ordinal},
    units::{LogTime, SlotCount, SlotSize},
};
use std::collections::{BTreeMap, BTreeSet};

/// A slab of this many slots fills an extent.
const SLOTS: u32 = 16;

/// A shard with the leader's part of a drain.
struct Drain {
    bench: Bench,
    limits: Limits,
    last_used: BTreeMap<Ordinal, LogTime>,
}

impl Drain {
    fn new(nodes: u64, policy: Policy) -> Self {
        let bench = Bench::with(nodes, policy, 1);
        let mut limits = Limits::default();
        limits.job_bytes = u64::from(SLOTS * SLOT);
        Self { bench, limits, last_used: BTreeMap::new() }
    }

    fn with_copies(nodes: u64, copies: u8) -> Self {
        Self::new(nodes, Policy::new(Class::Cache, copies))
    }

    fn grant(&mut self, nodes: &[u64], slots: u32, slot_size: u32) -> Grant {
        self.bench.wait(1);
        let mut request = self.bench.grant_request(slots);
        request.slot_size = SlotSize(slot_size);
        let avoid = (1..=9).filter(|node| !nodes.contains(node)).map(NodeId).collect();
        let command = self.bench.shard.planner(LogTime(self.bench.at), &avoid).grant(META, request).unwrap();
        self.bench.try_grant(command).unwrap()
    }

    /// Writes a slab of the values `NAME-0` and following.
    fn write(&mut self, name: &str, nodes: &[u64], slots: u32, slot_size: u32) -> Grant {
        let grant = self.grant(nodes, slots, slot_size);
        let entries = (0..slots).map(|slot| entry(slot, &format!("{name}-{slot}"), self.bench.at, Mode::Create));
        let outcomes =
            self.bench.publish_with(&grant, entries.collect(), nodes.iter().copied().map(attested).collect());
        assert!(outcomes.iter().all(Result::is_ok));
        grant
    }

    fn drain(&mut self, node: u64) {
        let (standing, labels) = (Standing::Draining, Labels::default());
        self.bench.apply_feed(vec![FeedChange::Standing { node: NodeId(node), standing, labels }]);
    }

    fn holders(&self, name: &str) -> BTreeSet<u64> {
        let found = self.bench.shard.resolve(SPACE, &key(&format!("{name}-0")));
        found.iter().flat_map(|it| &it.copies).map(|copy| copy.region.node.0).collect()
    }

    fn remaining(&self, node: u64) -> Remaining {
        self.bench.shard.remaining_on(NodeId(node), &BTreeSet::new(), &BTreeSet::new())
    }

    fn run_job(&mut self, job: &Job) {
        let grant = self.bench.try_grant(job.plan.command.clone()).unwrap();
        let sources = job.plan.from.iter().map(|copies| copies[0].grant.sequence);
        let age = |slab| self.last_used.get(&slab).copied().unwrap_or_default().max(self.bench.shard.first_use(slab));
        let age = sources.map(age).max().unwrap();
        self.last_used.insert(grant.id.sequence, age);
        let holders = grant.holders.iter().map(|holder| attested(holder.region.node.0)).collect();
        assert!(self.bench.publish_with(&grant, job.plan.entries.clone(), holders).iter().all(Result::is_ok));
    }

    /// Runs one pass, up to a step that needs the directory. Returns its steps.
    fn pass(&mut self) -> Vec<Step> {
        let uses = self.last_used.clone();
        let last_used = |slab| uses.get(&slab).copied().unwrap_or_default();
        let mut backlog = self.bench.shard.drain_backlog(&BTreeSet::new(), &BTreeSet::new(), last_used);
        for OpenGrant { grant, fill } in backlog.open.clone() {
            self.bench.apply(ShardCommand::Seal { grant, fill });
        }
        let mut steps = Vec::new();
        while !matches!(steps.last(), Some(Step::Borrow { .. }))
            && let Some(planned) =
                self.bench.shard.plan_drain(META, LogTime(self.bench.at), &mut backlog, &self.limits, last_used)
        {
            match &planned.step {
                Step::Move(job) => {
                    backlog.remove(job);
                    self.run_job(job);
                }
                Step::Evict(slabs) | Step::Drop(slabs) => {
                    let victims = slabs.iter().map(|it| ColdVictim { grant: *it, leased_until: None }).collect();
                    self.bench.apply(ShardCommand::Version9(Version9Command::Evict { victims }));
                }
                Step::Wait => self.bench.wait(1_000),
                Step::Borrow { .. } | Step::Leave(_) => {}
            }
            steps.push(planned.step);
            assert!(steps.len() < 200, "the pass does not end: {:?}", steps.last());
        }
        steps
    }

    /// Fills a node up to its low watermark.
    fn fill(&mut self, name: &str, node: u64) {
        for index in 0..EXTENTS - 2 {
            self.write(&format!("{name}{index}"), &[node], SLOTS, SLOT);
        }
    }
}

fn are_moves(steps: &[Step]) -> bool {
    !steps.is_empty() && steps.iter().all(|step| matches!(step, Step::Move(_)))
}

#[test]
fn values_of_mixed_sizes_leave_hottest_first_despite_the_quota() {
    let quota_bytes = Some(64 * u64::from(SLOT));
    let mut it = Drain::new(3, Policy { quota_bytes, ..Policy::new(Class::Cache, 1) });
    let read = it.write("read", &[1], 2, 2 * SLOT);
    for index in 0..15 {
        it.write(&format!("unread{index}"), &[1], 1 + index % 2 * 3, [4 * SLOT, SLOT][index as usize % 2]);
    }
    assert!(it.bench.plan(1).is_err(), "the quota is used up");
    it.last_used.insert(read.id.sequence, LogTime(it.bench.at + 1));
    let (values, version) = (it.bench.shard.values(), it.bench.current("read-1"));
    it.drain(1);
    let steps = it.pass();
    assert!(are_moves(&steps) && matches!(&steps[0], Step::Move(job) if job.plan.entries[0].key == key("read-0")));
    assert_eq!(it.remaining(1), Remaining::default());
    it.bench.apply_feed(vec![region_change(1, 2, true)]);
    assert_eq!((it.bench.shard.values(), it.bench.current("read-1")), (values, version));
    it.bench.drain();
}

#[test]
fn a_full_cache_loses_only_its_coldest_values() {
    let mut it = Drain::with_copies(2, 1);
    // The slabs alternate between the nodes, and half of them fit on one.
    let slabs = 2 * (EXTENTS - 2);
    for index in 0..slabs {
        it.write(&format!("slab{index}"), &[1 + u64::from(index % 2)], SLOTS, SLOT);
    }
    it.drain(1);
    it.pass();
    let kept: Vec<u32> = (0..slabs).filter(|index| it.holders(&format!("slab{index}")) == [2].into()).collect();
    assert_eq!(kept, Vec::from_iter(slabs / 2..slabs));
    assert_eq!((it.remaining(1), it.bench.shard.values()), (Remaining::default(), (slabs / 2 * SLOTS) as usize));
}

#[test]
fn values_of_the_class_memory_stay_on_a_draining_node_if_no_other_has_room() {
    let mut it = Drain::new(2, Policy { class: NamespaceClass::Memory, ..Policy::new(Class::Cache, 1) });
    it.fill("one", 1);
    it.fill("two", 2);
    let values = it.bench.shard.values();
    it.drain(1);
    assert_eq!(it.pass().last(), Some(&Step::Leave(Obstacle::NoRoom)));
    assert_eq!(it.bench.shard.values(), values);
}

#[test]
fn slivers_do_not_count_as_room_above_the_watermark() {
    let mut it = Drain::with_copies(2, 1);
    // Three slots fill an extent, and leave a sliver of it.
    for index in 0..20 {
        it.write(&format!("slab{index}"), &[1 + index % 2], 3, 17 << 10);
    }
    it.drain(1);
    assert!(it.pass().iter().any(|step| matches!(step, Step::Drop(_))));
    let kept = it.bench.shard.values();
    assert!((37..=40).contains(&kept), "the low watermark takes 8 of the 48 slots: {kept}");
}

#[test]
fn moved_slabs_keep_their_rank_under_this_leader_and_the_next() {
    let mut it = Drain::with_copies(2, 1);
    for (name, node) in [("a", 1), ("b", 2), ("c", 1), ("d", 2)] {
        it.write(name, &[node], SLOTS, SLOT);
    }
    it.drain(1);
    assert!(are_moves(&it.pass()));
    let slab = |name: &str| it.bench.shard.place_of(SPACE, &key(&format!("{name}-0"))).unwrap().grant;
    let (shortages, at_quota, incoming) = (&BTreeSet::new(), &BTreeSet::new(), &BTreeMap::new());
    let need = Need { watermarks: Watermarks::most(1), shortages, wanted: None, at_quota, incoming };
    let same_leader = it.bench.victims(need, |slab| it.last_used.get(&slab).map_or(0, |at| at.0));
    let next_leader = it.bench.victims(need, |_| it.bench.at);
    for victims in [same_leader, next_leader] {
        assert_eq!(Vec::from_iter(victims.iter().map(|victim| victim.grant)), ["a", "b", "c", "d"].map(slab));
    }
}

#[test]
fn nothing_is_dropped_without_a_target_without_eviction_or_while_a_node_with_room_fails() {
    let mut it = Drain::with_copies(3, 1);
    it.write("cold", &[1], SLOTS, SLOT);
    it.fill("hot", 2);
    it.drain(1);
    it.limits.failing.insert(NodeId(3));
    assert_eq!(it.pass(), [Step::Leave(Obstacle::Failing(NodeId(3)))]);
    it.drain(3);
    it.write("hotter", &[2], SLOTS, SLOT);
    it.write("hottest", &[2], SLOTS, SLOT);
    it.limits.configured.low = 0;
    assert_eq!(it.pass(), [Step::Leave(Obstacle::NoRoom)]);
    it.drain(2);
    assert_eq!(it.pass()[0], Step::Leave(Obstacle::NoTarget));
    assert_eq!(it.remaining(1).last, u64::from(SLOTS));
}

#[test]
fn a_drain_borrows_and_waits_for_quarantine_before_it_gives_up_a_value() {
    let mut it = Drain::with_copies(3, 1);
    it.fill("cold", 2);
    it.write("first", &[1], SLOTS, SLOT);
    it.write("second", &[1], SLOTS, SLOT);
    for index in 0..EXTENTS {
        it.bench.apply(ShardCommand::DropExtent { extent: extent(3, index), lend: lend(1) });
    }
    it.drain(1);
    it.limits.incoming.insert(NodeId(3), REGION_BYTES / u64::from(EXTENTS));
    let borrow = Step::Borrow { nodes: [NodeId(3)].into(), slot_size: SlotSize(SLOT) };
    assert_eq!(it.pass().last(), Some(&borrow));
    it.bench.apply_feed(vec![lent(3, 0, 1, 2)]);
    assert_eq!(it.pass().last(), Some(&borrow));
    it.limits.incoming.clear();
    for slot in 0..SLOTS {
        it.bench.delete(&format!("cold7-{slot}")).unwrap();
    }
    let values = it.bench.shard.values();
    assert!(it.pass().contains(&Step::Wait));
    assert_eq!((it.remaining(1).values, it.bench.shard.values()), (0, values));
}

#[test]
fn no_node_is_filled_to_its_low_watermark_while_another_can_lend_memory() {
    let mut it = Drain::with_copies(3, 1);
    for index in 0..EXTENTS - 3 {
        it.write(&format!("other{index}"), &[2], SLOTS, SLOT);
    }
    it.write("moving", &[1], SLOTS, SLOT);
    for index in 0..EXTENTS {
        it.bench.apply(ShardCommand::DropExtent { extent: extent(3, index), lend: lend(1) });
    }
    it.drain(1);

    it.limits.incoming.insert(NodeId(3), REGION_BYTES / u64::from(EXTENTS));
    assert_eq!(it.pass(), [Step::Borrow { nodes: [NodeId(3)].into(), slot_size: SlotSize(SLOT) }]);

    it.limits.incoming.clear();
    assert!(are_moves(&it.pass()));
    assert_eq!(it.holders("moving"), [2].into());
}

#[test]
fn a_second_copy_moves_only_into_spare_memory() {
    let mut it = Drain::with_copies(4, 2);
    it.write("one", &[1, 2], SLOTS, SLOT);
    it.write("both", &[1, 3], SLOTS, SLOT);
    it.drain(1);
    it.drain(3);
    assert_eq!((it.remaining(1).values, it.remaining(1).last), (u64::from(2 * SLOTS), u64::from(SLOTS)));
    assert!(are_moves(&it.pass()));
    assert_eq!([it.holders("one"), it.holders("both")], [[2, 4].into(), [2, 4].into()]);

    let mut it = Drain::with_copies(3, 2);
    for index in 0..13 {
        it.write(&format!("cold{index}"), &[2, 3], SLOTS, SLOT);
    }
    it.write("hot", &[1, 2], SLOTS, SLOT);
    it.drain(1);
    assert_eq!(it.pass(), [Step::Leave(Obstacle::NoRoom)]);
    assert_eq!((it.remaining(1).values, it.remaining(1).last), (u64::from(SLOTS), 0));
    assert_eq!(it.bench.shard.remaining_on(NodeId(1), &[NodeId(2)].into(), &BTreeSet::new()).last, u64::from(SLOTS));
}

#[test]
fn an_open_grant_ends_after_its_last_commit() {
    let mut it = Drain::with_copies(2, 1);
    let grant = it.grant(&[1], SLOTS, SLOT);
    it.bench.commit(&grant, entry(1, "second-0", 5, Mode::Create)).unwrap();
    it.drain(1);
    assert_eq!((it.pass(), it.remaining(1).grants), (vec![], 1));
    let late = it.bench.commit(&grant, entry(2, "third-0", 5, Mode::Create));
    assert_eq!(late, Err(CommitRefusal::Sealed { fill: SlotCount(2) }));
    it.bench.commit(&grant, entry(0, "first-0", 5, Mode::Create)).unwrap();
    assert!(are_moves(&it.pass()));
    assert_eq!((it.remaining(1), it.holders("first")), (Remaining::default(), [2].into()));
}

#[test]
fn a_pinned_value_leaves_and_its_pin_keeps_the_old_slot() {
    let mut it = Drain::with_copies(2, 1);
    it.write("hot", &[1], 1, SLOT);
    let written = it.bench.at;
    let pin = it.bench.pin(1, &["hot-0"], TTL);
    it.drain(1);
    assert!(are_moves(&it.pass()));
    it.bench.wait(TTL / 2);
    it.bench.pin(2, &["hot-0"], TTL);
    let kept = it.bench.shard.pinned(writer(1), pin).unwrap();
    assert_eq!((kept[0].copies[0].region.node, kept[0].version), (NodeId(1), version(written)));
    assert_eq!((it.remaining(1), it.holders("hot")), (Remaining { pinned: 1, ..Remaining::default() }, [2].into()));
    it.bench.wait(TTL / 2);
    assert_eq!(it.remaining(1), Remaining::default());
    let place = it.bench.shard.place_of(SPACE, &key("hot-0")).unwrap();
    let (excluded, avoid) = (&BTreeSet::new(), &BTreeSet::new());
    assert_eq!(it.bench.shard.plan_move(META, LogTime(it.bench.at), &[place], excluded, avoid), None);
    it.bench.drain();
}
