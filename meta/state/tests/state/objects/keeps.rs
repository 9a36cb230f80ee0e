//! Keeps: the holds that wait for the upload of a marker.

use super::{
    fixture::{LENGTH, Store, failed, found, id, pending, terms, unrecoverable},
    markers::named,
};
use crate::bench::SPACE;
use quarry_meta_state::{
    Entry, Shard,
    shard::{
        ShardCommand,
        objects::{Condition, Detail, Keeper, NamedStatus, ObjectCommand, ObjectId, UploadEnd},
    },
};
use quarry_wire::{
    limits::KEY_BYTES_MAX,
    object::{
        OBJECTS_PER_CALL_MAX,
        UploadMode::{self, Auto, Manual, Never},
        UploadState,
    },
    units::LogTime,
};

pub(crate) const HOLD: u64 = 1_000;

impl Store {
    pub(crate) fn put_marker(&mut self, name: &str, upload: UploadMode) -> ObjectId {
        let marker = id(name, 1);
        self.open_marker(&marker, terms(upload, Some(HOLD)), 1).unwrap();
        self.name(&marker, 0, &[named(&id("part", 1))]).unwrap();
        self.write(&marker, 0, LENGTH).unwrap();
        let of_session = self.shard.keeper_of(&marker);
        assert_eq!(self.publish(&marker, LENGTH).unwrap().keeper(), of_session);
        marker
    }

    fn keep(&mut self, marker: &ObjectId, part: &ObjectId) -> Keeper {
        let keeper = self.shard.keeper_of(marker).unwrap();
        self.run(ObjectCommand::Keep { keeper: keeper.clone(), names: vec![named(part)] }).unwrap();
        keeper
    }
}

#[test]
fn a_part_outlives_its_hold_until_its_last_keeper_is_released_also_through_a_restore() {
    let mut store = Store::new();
    let [part, other] = ["part", "other"].map(|name| store.put(name, 1, Manual, Some(HOLD)));
    let markers = ["first", "second"].map(|name| store.put_marker(name, Auto));
    let keepers = markers.each_ref().map(|marker| store.keep(marker, &part));
    store.keep(&markers[0], &id("other", 2));
    store.end(&markers[0], pending(100)).unwrap();
    store.end(&markers[1], failed(100)).unwrap();
    store.wait(100 * HOLD);
    assert_eq!((store.state(&other), store.pages()), (UploadState::Expired, 3));

    store.restore(Shard::reshard(std::slice::from_ref(&store.shard), 1).remove(0));
    assert!(store.shard.keepers().eq(&keepers));
    for keeper in keepers {
        assert_eq!(store.shard.keeper_of(&keeper.marker).as_ref(), Some(&keeper));
        assert_eq!(store.state(&part), UploadState::Manual);
        store.run(ObjectCommand::Release(keeper)).unwrap();
    }
    assert_eq!((store.state(&part), store.shard.keepers().count()), (UploadState::Expired, 0));
}

#[test]
fn a_keeper_ends_when_its_marker_is_uploaded_in_conflict_unrecoverable_deleted_or_replaced() {
    let mut store = Store::new();
    let markers = ["a", "b", "c", "d", "e"].map(|name| store.put_marker(name, Auto));
    store.wait(HOLD);
    store.end(&markers[0], found()).unwrap();
    store.end(&markers[1], UploadEnd::Conflict(Detail::default())).unwrap();
    store.end(&markers[2], unrecoverable()).unwrap();
    store.remove(&markers[3]);
    store.open_over(&id("e", 2), (Auto, None), Condition::Any).unwrap();
    store.publish(&id("e", 2), 0).unwrap();
    assert!(markers.iter().all(|marker| store.shard.keeper_of(marker).is_none()));
    assert_eq!(store.pages(), 0);
}

#[test]
fn a_late_release_spares_the_parts_of_a_marker_that_is_due_again() {
    let mut store = Store::new();
    let (part, marker) = (store.put("part", 1, Manual, Some(HOLD)), store.put_marker("marker", Manual));
    assert_eq!(store.shard.keeper_of(&marker), None);
    store.persist(&marker);
    let ended = store.keep(&marker, &part);
    store.end(&marker, unrecoverable()).unwrap();
    assert!(matches!(store.shard.judge_named(SPACE, &[named(&marker)], false).0, NamedStatus::Unrecoverable(_)));
    store.persist(&marker);
    store.keep(&marker, &part);
    store.run(ObjectCommand::Release(ended)).unwrap();
    store.wait(HOLD);
    assert_eq!(store.pages(), 2);
}

#[test]
fn only_a_part_whose_bytes_are_gone_counts_as_expired() {
    let mut store = Store::new();
    let parts = [("uploaded", Auto), ("manual", Manual), ("never", Never)]
        .map(|(name, upload)| store.put(name, 1, upload, Some(HOLD)));
    store.end(&parts[0], found()).unwrap();
    store.wait(HOLD);
    let expired = |missing_counts| {
        parts.each_ref().map(|it| store.shard.first_expired(SPACE, &[named(it)], missing_counts).is_some())
    };
    assert_eq!([false, true].map(expired), [[false, true, false], [false, true, true]]);
}

#[test]
fn the_largest_keep_fits_an_entry() {
    let widest = id(&format!("{}kk", "k/".repeat(KEY_BYTES_MAX / 2 - 1)), u64::MAX);
    let names = vec![named(&widest); OBJECTS_PER_CALL_MAX];
    let command = ObjectCommand::Keep { keeper: Keeper { marker: widest, revision: u64::MAX }, names };
    Entry { at: LogTime(u64::MAX), commands: vec![ShardCommand::from(command)] }.encode().unwrap();
}
