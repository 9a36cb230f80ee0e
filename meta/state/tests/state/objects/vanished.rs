//! Uploaded objects that the origin no longer has.

use super::fixture::{PAGE_SLOT, Store, found, id, names, rules, terms};
use crate::bench::SPACE;
use quarry_meta_state::shard::objects::{ObjectCommand, ObjectId, ObjectRefusal};
use quarry_wire::{
    object::{OriginKind::Folder, UploadMode::Auto, UploadState},
    units::LogTime,
};

/// The leader's command after an empty HEAD that is dated `origin_ms`.
fn miss(store: &Store, id: &ObjectId, origin_ms: u64) -> Option<ObjectCommand> {
    store.record(id).judge_absent(LogTime(store.at), origin_ms, &rules(Folder))
}

#[test]
fn a_vanished_object_with_pages_is_due_again_and_keeps_them() {
    let mut store = Store::new();
    let a = store.put_uploading("a", 1);
    assert_eq!(miss(&store, &a, 0), None, "it is not uploaded yet");
    store.end(&a, found()).unwrap();
    let vanished = miss(&store, &a, 0).unwrap();
    store.run(vanished).unwrap();
    store.evict(&a);
    assert_eq!((store.state(&a), names(store.shard.due_uploads(SPACE))), (UploadState::Pending, vec!["a"]));
    assert_eq!((store.pages(), store.unuploaded()), (1, [PAGE_SLOT, PAGE_SLOT, 0]));
}

#[test]
fn a_vanished_object_without_pages_frees_its_key_once_no_commit_can_arrive() {
    let mut store = Store::new();
    let a = store.put_uploading("a", 1);
    store.lease_commit(&a, 5_000).unwrap();
    store.end(&a, found()).unwrap();
    store.evict(&a);
    assert_eq!(miss(&store, &a, 4_999), None);
    assert!(matches!(store.open(&id("a", 2), terms(Auto, None)), Err(ObjectRefusal::Exists(_))));

    let (vanished, removals) = (miss(&store, &a, 5_000).unwrap(), store.shard.removals());
    store.run(vanished.clone()).unwrap();
    assert!(store.shard.removals() > removals, "a cached reply of the origin would still show the object");
    let next = store.put("a", 2, Auto, None);
    assert_eq!(store.run(vanished), Err(ObjectRefusal::Ended));
    assert!(store.exists(&next));
}

#[test]
fn a_head_from_before_the_second_upload_removes_nothing() {
    let mut store = Store::new();
    let a = store.put_uploading("a", 1);
    store.end(&a, found()).unwrap();
    let vanished = miss(&store, &a, 0).unwrap();
    store.run(vanished.clone()).unwrap();
    store.end(&a, found()).unwrap();
    store.evict(&a);
    assert_eq!(store.run(vanished), Err(ObjectRefusal::Outdated { state: Some(UploadState::Uploaded) }));
}
