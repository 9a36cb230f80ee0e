//! The disk tier: what an entry outlasts, and that no late spill or load brings a deleted or replaced value back.

use crate::bench::{Bench, META, SPACE, cases, entry, key, region_change, version};
use proptest::{collection::vec, prelude::*};
use quarry_meta_state::{
    Shard,
    shard::{
        ColdVictim, CommitEntry, CommitRefusal, Committed, Mode, ShardCommand, Version9Command,
        durable::LoadLimits,
        tier::{Backlog, DiskReport, SpillTarget, SpillTargets, TierCommand, WriteGrace, Writing},
    },
};
use quarry_wire::{
    grant::Grant,
    ids::{NodeId, SlotIndex},
    limits::GROUP_MARKER_PREFIX,
    units::LogTime,
};
use std::collections::{BTreeMap, BTreeSet};

const NODE: NodeId = NodeId(1);

/// A shard whose only node has a disk.
struct Tiered {
    bench: Bench,
    disk: DiskReport,
    head: u64,
    clock: u64,
    incarnation: u64,
}

impl Tiered {
    fn new() -> Self {
        let disk = DiskReport { node: NODE, id: Some(1), tail: 0, is_online: true };
        let mut it = Self { bench: Bench::new(1), disk, head: 0, clock: 0, incarnation: 1 };
        it.report();
        it
    }

    fn apply(&mut self, command: TierCommand) {
        self.bench.apply(ShardCommand::Tier(command));
    }

    fn report(&mut self) {
        while let Some(command) = self.bench.shard.disk_update(self.disk) {
            self.apply(command);
        }
    }

    fn put(&mut self, name: &str) -> Grant {
        self.clock += 1;
        let grant = self.bench.grant(1);
        self.bench.commit(&grant, entry(0, name, self.clock, Mode::Replace)).unwrap();
        grant
    }

    /// The command that follows once the node has written the slab.
    fn spill(&mut self, grant: &Grant) -> TierCommand {
        let targets = SpillTargets::from([(NODE, SpillTarget { frame_bytes_max: 1 << 20, ..Default::default() })]);
        let planner = self.bench.shard.spill_planner();
        let slots = planner.frames_to_spill(grant.id, NODE, &targets, Writing::First).map(|frame| frame.slot);
        let frames: Vec<(SlotIndex, u64)> = slots.zip(self.head..).collect();
        self.head += frames.len() as u64;
        TierCommand::Spilled { node: NODE, disk: self.disk.id.unwrap(), slabs: vec![(grant.id, frames)] }
    }

    fn evict(&mut self, grant: &Grant) {
        let victims = vec![ColdVictim { grant: grant.id, leased_until: None }];
        self.bench.apply(ShardCommand::Version9(Version9Command::Evict { victims }));
    }

    fn put_on_disk(&mut self, name: &str) {
        let grant = self.put(name);
        let spilled = self.spill(&grant);
        self.apply(spilled);
        self.evict(&grant);
        assert!(self.bench.shard.place_of(SPACE, &key(name)).is_none());
    }

    fn begin_load(&mut self, name: &str) -> Option<(Grant, CommitEntry)> {
        let limits =
            LoadLimits { avoid: BTreeSet::new(), draining_extents: BTreeSet::new(), reserve: 0, reserve_max: 0 };
        let mut plan = self.bench.shard.plan_disk_load(META, LogTime(self.bench.at), SPACE, &[key(name)], &limits)?;
        Some((self.bench.try_grant(plan.command).unwrap(), plan.entries.remove(0)))
    }

    /// Runs a round of the leader, on a ring of `ring` frames whose newest `fresh` need no rewrite. Returns the writes.
    fn write_due(&mut self, backlog: &mut Backlog, ring: u64, fresh: u64) -> u64 {
        let stale_before = self.head.saturating_sub(fresh);
        let targets =
            SpillTargets::from([(NODE, SpillTarget { stale_before, frame_bytes_max: 1 << 20, ..Default::default() })]);
        let (now, before) = (LogTime(self.bench.at), self.head);
        backlog.follow(self.bench.shard.spill_planner(), &targets, now, |_| true);
        for (grant, frames) in backlog.take(self.bench.shard.spill_planner(), &targets, NODE, 0, now) {
            let placed = frames.iter().map(|frame| frame.slot).zip(self.head..).collect();
            self.apply(TierCommand::Spilled { node: NODE, disk: 1, slabs: vec![(grant, placed)] });
            self.head += frames.len() as u64;
            backlog.record_written(NODE, &frames);
        }
        self.disk.tail = self.head.saturating_sub(ring);
        self.report();
        self.head - before
    }

    fn restart(&mut self) {
        self.incarnation += 1;
        self.bench.apply_feed(vec![region_change(1, self.incarnation, true)]);
    }
}

#[test]
fn eviction_spares_an_unwritten_slab_for_a_second_unless_its_disk_has_fallen_behind() {
    let (mut it, mut grace) = (Tiered::new(), WriteGrace::default());
    let (written, unwritten) = (it.put("written"), it.put("unwritten"));
    let spilled = it.spill(&written);
    it.apply(spilled);
    let after = |millis| LogTime(it.bench.at + millis);
    let postpones = |grace: &mut WriteGrace, slab: &Grant, millis| {
        grace.postpone_eviction(it.bench.shard.spill_planner(), slab.id.sequence, after(millis))
    };
    assert!(!postpones(&mut grace, &unwritten, 0), "no disk keeps up");

    grace.set_disks(SpillTargets::from([(NODE, SpillTarget { frame_bytes_max: 1 << 20, ..Default::default() })]));
    assert!(!postpones(&mut grace, &written, 0));
    assert!(!grace.is_hurried(after(0)));
    assert_eq!([3_000, 3_999, 4_000].map(|millis| postpones(&mut grace, &unwritten, millis)), [true, true, false]);
    assert_eq!([63_999, 64_000].map(|millis| grace.is_hurried(after(millis))), [true, false]);
    assert!(!postpones(&mut grace, &unwritten, 64_000), "the slab has long been due");
}

#[test]
fn the_metadata_budget_takes_the_oldest_entry_that_is_only_on_disk_and_no_marker() {
    let mut it = Tiered::new();
    let resident = it.put("resident");
    let spilled = it.spill(&resident);
    it.apply(spilled);
    for name in [GROUP_MARKER_PREFIX, "old", "new"] {
        it.put_on_disk(name);
    }
    let before = it.bench.shard.metadata().cached;
    let lost = TierCommand::Lost { node: NODE, positions: vec![it.head - 2] };
    assert_eq!(it.bench.shard.disk_victims(SPACE, 1), std::slice::from_ref(&lost));
    it.apply(lost);
    assert!(it.bench.current("old").is_none() && it.bench.current("new").is_some());
    assert!(it.bench.shard.metadata().cached < before);
}

#[test]
fn an_entry_outlasts_eviction_a_load_and_a_restart_but_not_its_disk() {
    let mut it = Tiered::new();
    it.put_on_disk("a");
    for _ in 0..2 {
        assert_eq!(it.bench.current("a"), Some(version(1)));
        let (grant, loaded) = it.begin_load("a").unwrap();
        assert_eq!(it.bench.commit(&grant, loaded), Ok(Committed::Applied));
        assert!(it.begin_load("a").is_none() && it.bench.shard.place_of(SPACE, &key("a")).is_some());
        it.restart();
    }
    it.disk.id = Some(2);
    it.report();
    assert_eq!((it.bench.current("a"), it.bench.shard.values_on_disk()), (None, 0));
}

#[test]
fn a_load_that_a_delete_a_put_or_a_clear_has_overtaken_is_refused() {
    let changes: [fn(&mut Tiered); 3] =
        [|it| _ = it.bench.delete("a"), |it| it.put_on_disk("a"), |it| _ = it.bench.clear(false)];
    for change in changes {
        let mut it = Tiered::new();
        it.put_on_disk("a");
        let (grant, loaded) = it.begin_load("a").unwrap();
        change(&mut it);
        assert!(matches!(it.bench.commit(&grant, loaded), Err(CommitRefusal::NotCurrent { .. })));
    }
}

#[test]
fn a_value_whose_disk_is_away_can_be_deleted_or_created_again() {
    let mut it = Tiered::new();
    ["deleted", "created", "kept"].into_iter().for_each(|name| it.put_on_disk(name));
    it.disk.is_online = false;
    it.report();
    assert_eq!(it.bench.current("kept"), None);
    it.bench.delete("deleted").unwrap();
    let grant = it.bench.grant(1);
    it.bench.commit(&grant, entry(0, "created", 9, Mode::Create)).unwrap();
    it.evict(&grant);
    it.disk.is_online = true;
    it.report();
    assert_eq!(["deleted", "created", "kept"].map(|name| it.bench.current(name)), [None, None, Some(version(3))]);
}

#[test]
fn the_marker_of_a_cleared_group_outlasts_memory_and_disk() {
    let (mut it, marker) = (Tiered::new(), format!("{GROUP_MARKER_PREFIX}group"));
    it.put(&marker);
    it.restart();
    it.disk.id = Some(2);
    it.report();
    assert_eq!(it.bench.current(&marker), Some(version(1)));
    it.bench.delete(&marker).unwrap();
    assert_eq!(it.bench.current(&marker), None);
}

#[test]
fn a_value_in_use_outlasts_many_laps_of_new_values() {
    let (mut it, mut backlog) = (Tiered::new(), Backlog::default());
    let hot = it.put("hot-0");
    for number in 10..50 {
        let cold = it.put(&format!("cold{number}"));
        it.write_due(&mut backlog, 8, 6);
        it.evict(&cold);
    }
    it.evict(&hot);
    assert_eq!((it.bench.current("hot-0"), it.bench.current("cold10")), (Some(version(1)), None));
}

#[test]
fn a_move_to_another_disk_brings_no_deleted_or_replaced_value_back() {
    let (mut it, other) = (Tiered::new(), NodeId(2));
    ["deleted", "replaced", "kept"].into_iter().for_each(|name| it.put_on_disk(name));
    it.bench.apply_feed(vec![region_change(2, 1, true)]);
    it.apply(TierCommand::Disk(DiskReport { node: other, id: Some(7), tail: 0, is_online: true }));
    let mut targets = SpillTargets::from([(other, SpillTarget { frame_bytes_max: 1 << 20, ..Default::default() })]);
    let batch = it.bench.shard.plan_disk_move(NODE, u64::MAX, &targets).unwrap();
    assert_eq!((batch.frames.len(), it.bench.shard.only_on_disk(NODE)), (3, 3));
    it.bench.delete("deleted").unwrap();
    it.put_on_disk("replaced");
    let positions = batch.frames.iter().map(|frame| frame.position).zip(100..).collect();
    it.apply(TierCommand::Moved { disks: batch.disks.unwrap(), positions });
    let holder = |name| it.bench.shard.loadable(SPACE, &key(name)).map(|value| value.node);
    assert_eq!(["deleted", "replaced", "kept"].map(holder), [None, Some(NODE), Some(other)]);

    targets.get_mut(&other).unwrap().memory_only.insert("blocks".to_owned());
    assert_eq!(it.bench.shard.plan_disk_move(NODE, u64::MAX, &targets).unwrap().disks, None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    #[test]
    fn writes_need_new_values_and_are_at_most_twice_those(
        (ring, fresh, memory) in (1..16_u64, 0..16_u64, 1..16_usize),
        steps in vec((0..8_u8, any::<u64>()), 0..50),
    ) {
        let (mut it, mut backlog) = (Tiered::new(), Backlog::default());
        let (mut new, mut slabs) = (0, Vec::new());
        for (step, pick) in steps {
            let is_put = step < 3;
            if is_put {
                slabs.push(it.put(&format!("{new:02}")));
                new += 1;
            } else if step == 3 {
                // A new leader has only the replicated state.
                backlog = Backlog::default();
                it.bench.shard = Shard::decode(&it.bench.shard.encode()).unwrap();
            } else if let Some((grant, loaded)) = it.begin_load(&format!("{:02}", pick % (new + 1))) {
                it.bench.commit(&grant, loaded).unwrap();
                slabs.push(grant);
            }
            prop_assert_eq!(it.write_due(&mut backlog, ring, fresh) > 0, is_put);
            prop_assert!(it.head <= 2 * new);
            if slabs.len() > memory {
                it.evict(&slabs.remove(0));
            }
        }
    }

    /// Spills and loads end in any order, long after they began.
    #[test]
    fn a_key_has_its_last_version_or_none(steps in vec((0..14_u8, 0..3_usize, any::<usize>()), 0..80)) {
        let mut it = Tiered::new();
        let (mut last, mut slabs, mut spills, mut loads) = (BTreeMap::new(), Vec::new(), Vec::new(), Vec::new());
        for (step, name, pick) in steps {
            let name = ["a", "b", "c"][name];
            let recent = slabs.len().saturating_sub(1 + pick % 3);
            match step {
                0 | 1 => {
                    slabs.push(it.put(name));
                    last.insert(name, version(it.clock));
                }
                2 | 3 => spills.extend(slabs.get(recent).map(|slab| it.spill(slab))),
                4 | 5 if !spills.is_empty() => it.apply(spills.swap_remove(pick % spills.len())),
                6 => slabs.get(recent).into_iter().for_each(|slab| it.evict(slab)),
                7 | 8 => loads.extend(it.begin_load(name)),
                9 if !loads.is_empty() => {
                    let (grant, loaded) = loads.swap_remove(pick % loads.len());
                    let _ = it.bench.commit(&grant, loaded);
                    slabs.push(grant);
                }
                10 => drop((it.bench.delete(name), last.remove(name))),
                11 => it.restart(),
                12 => it.disk.is_online = pick % 3 > 0,
                _ => match pick % 4 {
                    0 => it.disk.tail = it.head / 2,
                    1 => it.disk.id = Some(it.clock),
                    2 => it.apply(TierCommand::Lost { node: NODE, positions: vec![it.head / 2] }),
                    _ => drop((it.bench.clear(false), std::mem::take(&mut last))),
                },
            }
            it.report();
            for name in ["a", "b", "c"] {
                prop_assert!(it.bench.current(name).is_none_or(|found| Some(&found) == last.get(name)), "{name}");
            }
        }
        prop_assert_eq!(&Shard::decode(&it.bench.shard.encode()).unwrap(), &it.bench.shard);
        it.bench.drain();
        prop_assert_eq!(it.bench.shard.values_on_disk(), 0);
    }
}
