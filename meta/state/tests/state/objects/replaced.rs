//! Replaced versions whose uploads finish, and the age of a key that is overwritten.

use super::fixture::{Store, found, pending, uploaded};
use crate::bench::SPACE;
use quarry_meta_state::shard::objects::{Condition, NextStep, ObjectId, ObjectRefusal};
use quarry_wire::{
    object::{
        OriginKind::S3,
        UploadMode::{Auto, Manual},
        UploadState,
    },
    units::LogTime,
};

/// The end of a lease at 1,000 ms, with the clock margin.
const LEASE_END: u64 = 1_801_000;

/// Publishes versions 1 to 3 a second apart, and returns the last two. Version 2 has begun its upload "u1".
pub(crate) fn busy_key(store: &mut Store, hold_ms: Option<u64>) -> [ObjectId; 2] {
    store.overwrite(1, Auto, hold_ms);
    store.wait(1_000);
    let replaced = store.overwrite(2, Auto, hold_ms);
    assert_eq!(store.pages(), 1, "a single overwrite cancels the upload");
    store.begin(&replaced, "u1").unwrap();
    store.wait(1_000);
    [replaced, store.overwrite(3, Auto, hold_ms)]
}

pub(crate) fn due(store: &Store) -> Vec<ObjectId> {
    store.shard.due_uploads(SPACE).map(|record| record.id.clone()).collect()
}

#[test]
fn a_replaced_upload_finishes_before_the_newest_version_begins() {
    let mut store = Store::new();
    let began = store.at;
    let [replaced, skipped] = busy_key(&mut store, None);
    store.wait(1_000);
    let newest = store.overwrite(4, Auto, None);
    assert!(!store.exists(&replaced) && !store.exists(&skipped), "readers see only the newest");
    assert_eq!((due(&store), store.pages()), (vec![replaced.clone()], 2));
    assert_eq!(store.begin(&newest, "u2"), Err(ObjectRefusal::Ended));
    assert_eq!(store.shard.object_totals().oldest_due, Some(LogTime(began)));

    let lease = store.lease_commit(&replaced, 1_000).unwrap();
    store.give_back(&replaced, lease);
    store.end(&replaced, found()).unwrap();
    assert_eq!((due(&store), store.pages(), store.state(&newest)), (vec![newest.clone()], 1, UploadState::Pending));
    assert_eq!(store.shard.object_totals().oldest_due, Some(LogTime(began + 2_000)), "the publish of version 3");
    assert_eq!(store.judge(&newest, S3, 0, Some(uploaded(&replaced))), NextStep::Upload);
}

#[test]
fn a_failure_hands_over_the_unanswered_commit_and_the_age() {
    let mut store = Store::new();
    let began = store.at;
    let [replaced, newest] = busy_key(&mut store, None);
    store.lease_commit(&replaced, 1_000).unwrap();
    store.end(&replaced, pending(100)).unwrap();
    assert_eq!((due(&store), store.pages()), (vec![newest.clone()], 1));
    assert_eq!(store.shard.object_totals().oldest_due, Some(LogTime(began)));
    store.head(&newest, S3, LEASE_END - 1, None);
    assert!(store.begin(&newest, "u2").is_err());
    store.head(&newest, S3, LEASE_END, None);
    store.begin(&newest, "u2").unwrap();
}

#[test]
fn a_delete_ends_the_replaced_upload_and_waits_for_its_commit() {
    let mut store = Store::new();
    let [replaced, newest] = busy_key(&mut store, None);
    store.lease_commit(&replaced, 1_000).unwrap();
    store.remove(&newest);
    assert_eq!((store.pages(), store.lease_commit(&replaced, 1_000)), (0, Err(ObjectRefusal::Ended)));
    assert_eq!(store.judge(&newest, S3, 0, Some(uploaded(&replaced))), NextStep::Delete);
    assert!(!store.settles(&newest, S3, LEASE_END - 1) && store.settles(&newest, S3, LEASE_END));
}

#[test]
fn a_manual_put_and_a_restore_cancel_the_replaced_upload() {
    let ends: [fn(&mut Store); 2] =
        [|store| drop(store.overwrite(4, Manual, None)), |store| store.restore(store.shard.clone())];
    for end in ends {
        let mut store = Store::new();
        let [replaced, _] = busy_key(&mut store, None);
        end(&mut store);
        assert!(store.shard.upload_record(&replaced).is_none() && store.pages() == 1);
    }
}

#[test]
fn a_late_open_cannot_take_the_pages_of_a_replaced_version() {
    let mut store = Store::new();
    let [replaced, _] = busy_key(&mut store, None);
    assert_eq!(store.open_over(&replaced, (Auto, None), Condition::Any), Err(ObjectRefusal::VersionTaken));
}
