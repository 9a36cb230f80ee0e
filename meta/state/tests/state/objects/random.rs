//! Seeded histories of arbitrary commands, in any order and for any earlier version.
//!
//! The fixture checks the invariants and a snapshot round trip after every command. After every step, the history also
//! compares the indexed queries with a scan. The simulator checks the protocol against an origin.

use super::fixture::{
    BULK, LENGTH, NODES, PAGE_SLOT, Store, digests, failed, found, id, pending, rules, terms, unrecoverable, uploaded,
};
use crate::bench::{SPACE, cases};
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};
use quarry_meta_state::{
    Shard, StateVersion,
    directory::Removal,
    shard::objects::{
        Condition, Detail, Keeper, NextStep, ObjectCommand, ObjectId, ObjectRecord, OriginRequest, UploadEnd,
    },
};
use quarry_wire::{
    ids::NodeId,
    object::{OriginKind, UploadMode, UploadState},
    units::LogTime,
};
use std::{collections::BTreeSet, sync::Arc};

const KEYS: [&str; 3] = ["a", "{tag}/b", "{tag}/c"];
const STEPS: usize = 200;

struct History {
    rng: TestRng,
    store: Store,
    /// Every put so far, with its mode.
    puts: Vec<(ObjectId, UploadMode)>,
    /// Commands that the leader has decided and may propose at any time, also twice.
    delayed: Vec<ObjectCommand>,
    backup: Shard,
}

impl History {
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.rng.next_u32() as usize % items.len()].clone()
    }

    fn roll(&mut self, sides: u32) -> u32 {
        self.rng.next_u32() % sides
    }

    fn put(&mut self) {
        let id = id(self.pick(&KEYS), self.puts.len() as u64);
        let mode = self.pick(&[UploadMode::Auto, UploadMode::Auto, UploadMode::Manual, UploadMode::Never]);
        let hold_ms = self.pick(&[None, Some(2_000), Some(40_000)]);
        let current = self.store.shard.object(SPACE, &id.key).map_or(id.version, |record| record.id.version);
        let conditions = [Condition::Any, Condition::Absent, Condition::Version(current), Condition::Found(current)];
        let _ = match conditions.get(self.roll(8) as usize) {
            Some(condition) => self.store.open_over(&id, (mode, hold_ms), *condition),
            None if self.roll(3) == 0 => self.store.open_marker(&id, terms(mode, hold_ms), 2).map(|()| {
                for _ in 0..4 {
                    let offset = self.roll(2);
                    let _ = self.store.name(&id, offset, &[super::markers::named(&id)]);
                }
            }),
            None => self.store.open(&id, terms(mode, hold_ms)),
        };
        self.write(&id);
        if self.roll(4) > 0 {
            let _ = self.store.publish(&id, LENGTH);
        }
        self.puts.push((id, mode));
    }

    fn write(&mut self, id: &ObjectId) {
        let (number, nodes) = (self.roll(10) / 9, self.pick(&[[1, 2], [2, 3], [1, 3]]));
        let _ = self.store.commit_value(Store::page_entry(id, number, LENGTH), nodes, BULK);
    }

    /// Usually the current life of a key or the one that is uploaded first, sometimes any.
    fn target(&mut self) -> ObjectId {
        let (any, _) = self.pick(&self.puts.clone());
        let current = self.store.shard.object(SPACE, &any.key).map(|record| record.id.clone());
        let due = self.store.shard.due_uploads(SPACE).find(|it| it.id.key == any.key).map(|it| it.id.clone());
        let current = if due.is_some() && self.roll(2) == 0 { due } else { current };
        if let Some(current) = current
            && self.roll(5) > 0
        {
            current
        } else {
            any
        }
    }

    fn step(&mut self) {
        let id = self.target();
        if self.store.shard.has_entered(StateVersion::NEWEST) && self.roll(5) == 0 {
            self.change_keeps(&id);
        }
        match self.roll(30) {
            0..=3 => self.put(),
            4 => self.write(&id),
            5 if self.roll(2) == 0 => {
                let stated = digests(self.pick(&[1, 2]));
                let _ = self.store.publish_with(&id, stated);
            }
            5 => _ = self.store.publish(&id, LENGTH),
            6 => _ = self.store.run(ObjectCommand::Renew(id)),
            7 => _ = self.store.run(ObjectCommand::Abort(id)),
            8 if self.store.shard.has_entered(StateVersion::V13) && self.roll(3) == 0 => {
                _ = self.store.run(ObjectCommand::AllowUpload(vec![id]));
            }
            8 => self.store.persist(&id),
            9 if self.store.shard.has_entered(StateVersion::V13) && self.roll(3) == 0 => {
                let md5 = [self.pick(&[1, 2]); 16];
                let _ = self.store.run(ObjectCommand::StoreMd5 { object: id, md5 });
            }
            9 => self.store.evict(&id),
            10 => _ = self.store.remove(&id),
            11 => {
                let other = self.store.shard.object(SPACE, &id.key).filter(|record| record.id != id).cloned();
                let request = self.store.request();
                let _ = self.store.run(ObjectCommand::DeleteIf { request, object: id, is_found: false });
                assert!(other.is_none_or(|it| self.store.shard.object(SPACE, &it.id.key) == Some(&it)));
            }
            12..=14 => {
                let upload_id = self.pick(&["u1", "u1", "u2"]);
                let _ = self.store.begin(&id, upload_id);
            }
            15 | 16 => {
                let end = self.pick(&[found(), pending(100), failed(9_000), UploadEnd::Conflict(Detail::default())]);
                let _ = self.store.end(&id, end);
            }
            17 | 18 => {
                let request = self.pick(&[OriginRequest::Commit { upload_id: "u1".into() }, OriginRequest::Delete]);
                if let Ok(lease) = self.store.lease(&id, request, self.store.at + 1_000) {
                    self.delayed.push(ObjectCommand::ReturnLease { object: id, lease });
                }
            }
            19..=22 => self.head(&id),
            23 if !self.delayed.is_empty() => {
                let command = self.pick(&self.delayed.clone());
                let _ = self.store.run(command);
            }
            24 | 25 => self.fail_node(),
            26 if self.roll(4) == 0 => self.store.restore(self.backup.clone()),
            26 => self.backup = self.store.shard.clone(),
            27 if self.roll(4) == 0 => {
                let drop_unuploaded = self.roll(2) == 0;
                self.store.clear(drop_unuploaded);
            }
            _ => {
                let ms = self.pick(&[1, 900, 900, 30_000]);
                self.store.wait(ms);
            }
        }
    }

    fn change_keeps(&mut self, id: &ObjectId) {
        let keeper = Keeper { marker: self.puts[0].0.clone(), revision: self.roll(2).into() };
        let command = match self.roll(4) {
            0 => ObjectCommand::Release(keeper),
            1 => ObjectCommand::EndUpload { object: id.clone(), end: unrecoverable() },
            _ => ObjectCommand::Keep { keeper, names: vec![super::markers::named(id)] },
        };
        let _ = self.store.run(command);
    }

    fn head(&mut self, id: &ObjectId) {
        let kind = self.pick(&[OriginKind::Folder, OriginKind::S3]);
        let seen = if self.roll(4) == 0 { Some(uploaded(id)) } else { None };
        let Some(record) = self.store.shard.object_version(id) else { return };
        let at = self.store.at;
        let vanished = if seen.is_none() { record.judge_absent(LogTime(at), at, &rules(kind)) } else { None };
        if let NextStep::Propose(command) =
            vanished.map_or_else(|| self.store.judge(id, kind, at, seen), NextStep::Propose)
        {
            self.delayed.push(command.clone());
            if self.roll(4) > 0 {
                let _ = self.store.run(command);
            }
        }
    }

    /// Kills a node, or restarts it with or without its pages.
    fn fail_node(&mut self) {
        let (node, up, keeps_pages) = (self.pick(&NODES), self.roll(5) > 0, self.roll(3) > 0);
        self.store.raise_incarnation(node, up);
        if up {
            let pages = if keeps_pages { self.store.journal(node) } else { Vec::new() };
            self.store.inventory(node, pages);
        }
    }

    fn compare_with_scan(&self) {
        let shard = &self.store.shard;
        let silent = BTreeSet::new();
        let holders = |id: &ObjectId| -> Vec<Vec<NodeId>> {
            let pages = shard.locate_pages(id, 0..2, &silent).flatten();
            pages.map(|page| page.journaled.iter().map(|copy| copy.node).collect()).collect()
        };
        let scan =
            |wanted: &dyn Fn(&ObjectRecord) -> bool| ids(shard.list_objects(SPACE, b"", None).filter(|it| wanted(it)));
        let is_cached = |it: &ObjectRecord| it.state() == Some(UploadState::Uploaded) && it.has_pages();
        let current = shard.due_uploads(SPACE).filter_map(|it| shard.object(SPACE, &it.id.key));
        assert_eq!(ids(current), scan(&|it| it.wants_upload() && !it.is_marker()));
        assert_eq!(ids(shard.due_markers(SPACE)), scan(&|it| it.wants_upload() && it.is_marker()));
        assert!(shard.due_uploads(SPACE).is_sorted_by_key(|it| it.due_at));
        assert_eq!(ids(shard.due_checks(SPACE)), scan(&|it| it.is_abandoned() && it.due_at.is_some()));
        assert_eq!(ids(shard.evictable_objects(SPACE)), scan(&is_cached));
        assert_eq!(ids(shard.objects_with_lost_pages(SPACE)), scan(&|it| holders(&it.id).iter().any(Vec::is_empty)));
        assert_eq!(ids(shard.objects_with_lost_pages(SPACE)), scan(&|it| shard.lost_page(&it.id) == Some(0)));
        let only_copies = scan(&|it| it.has_pages() && !is_cached(it));
        assert_eq!(shard.remains(SPACE).unuploaded, only_copies.len() as u64);
        let totals = shard.object_totals();
        assert_eq!(totals.tombstones, scan(&|it| it.manifest.is_none()).len() as u64);
        for state in UploadState::ALL {
            let counted = totals.states.get(&state).map_or(0, |count| count.objects);
            assert_eq!(counted, scan(&|it| it.state() == Some(state)).len() as u64);
        }
        let awaits_upload =
            |(id, mode): &&(ObjectId, UploadMode)| match shard.object_version(id).or_else(|| shard.upload_record(id)) {
                Some(record) => record.wants_upload() || record.state() == Some(UploadState::Manual),
                None => *mode != UploadMode::Never && shard.session_end(id).is_some(),
            };
        let copies: Vec<NodeId> =
            self.puts.iter().filter(awaits_upload).flat_map(|it| holders(&it.0).concat()).collect();
        let on = |node| copies.iter().filter(|it| it.0 == node).count() as u64 * PAGE_SLOT;
        assert_eq!(self.store.unuploaded(), NODES.map(on));
    }

    /// Deletes every object or the namespace, lets all deadlines pass and asserts that nothing is left.
    fn drain(&mut self) {
        let deletes_namespace = self.roll(2) == 0;
        if deletes_namespace {
            self.store.follow_removal(Some(Removal::Purging { abandon_origin: false }));
            self.store.purge();
        }
        self.store.wait(3_600_000);
        for key in KEYS.map(|name| id(name, 0)) {
            if !deletes_namespace {
                self.store.remove(&key);
            }
            if let Some(record) = self.store.shard.object(SPACE, &key.key).cloned() {
                self.store.head(&record.id, OriginKind::Azure, self.store.at, None);
            }
        }
        self.store.wait(3_600_000);
        let shard = &self.store.shard;
        assert_eq!((shard.list_objects(SPACE, b"", None).count(), shard.object_totals().sessions), (0, 0));
        assert_eq!((self.store.pages(), self.store.unuploaded(), shard.next_deadline()), (0, [0; 3], None));
        assert_eq!(shard.keepers().count(), 0);
    }
}

fn ids<'a>(records: impl Iterator<Item = &'a Arc<ObjectRecord>>) -> BTreeSet<ObjectId> {
    records.map(|record| record.id.clone()).collect()
}

/// Runs the history of `seed`, and calls `prepare` before each step. Returns the states that its objects have reached.
pub(crate) fn run(seed: u32, store: Store, prepare: impl Fn(&mut Store, usize)) -> BTreeSet<Option<UploadState>> {
    // The test harness shows this only after a failure.
    eprintln!("seed {seed}");
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(8));
    let mut history = History { rng, backup: store.shard.clone(), store, puts: Vec::new(), delayed: Vec::new() };
    let mut reached = BTreeSet::new();
    history.put();
    for step in 0..STEPS {
        prepare(&mut history.store, step);
        history.step();
        history.compare_with_scan();
        reached.extend(history.store.shard.list_objects(SPACE, b"", None).map(|record| record.state()));
    }
    history.drain();
    reached
}

#[test]
fn any_order_of_commands_keeps_the_invariants_and_leaks_nothing() {
    let reached = BTreeSet::from_iter((0..cases().div_ceil(6)).flat_map(|seed| run(seed, Store::new(), |_, _| {})));
    assert_eq!(reached.len(), UploadState::ALL.len() + 1, "the histories reach only {reached:?}");
}
