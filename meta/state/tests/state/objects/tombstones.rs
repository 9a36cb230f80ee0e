//! Deletes, request leases and the end of a tombstone.

use super::fixture::{LENGTH, Store, found, id, names, pending, terms, uploaded};
use crate::bench::{SPACE, version};
use quarry_meta_state::shard::{
    durable::Verdict,
    objects::{
        Detail, NextStep, ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, OriginRequest, SeenObject,
        TOMBSTONE_QUOTA_BYTES, foreign_version,
    },
};
use quarry_wire::{
    object::{
        OriginKind::{self, Azure, Folder, S3},
        UploadMode::Auto,
    },
    units::LogTime,
};
use std::time::Duration;

/// The end of the tests' leases, and that time plus the clock margin.
const T: u64 = 60_000;
const PAST_MARGIN: u64 = T + 1_800_000;

#[test]
fn an_object_whose_upload_never_began_leaves_no_tombstone() {
    let mut store = Store::new();
    let (id, removals) = (store.put("model", 1, Auto, None), store.shard.removals());
    assert_eq!(store.remove(&id), Some(id.version));
    assert!(!store.exists(&id) && store.shard.removals() > removals);
    assert_eq!((store.pages(), store.remove(&id)), (0, None));
    assert_eq!(store.begin(&id, "u1"), Err(ObjectRefusal::Ended));
}

#[test]
fn a_delete_whose_requests_are_all_answered_does_not_wait() {
    for kind in [Folder, S3, Azure] {
        let mut store = Store::new();
        let old = store.put_uploading("model", 1);
        let commit = store.lease_commit(&old, T).unwrap();
        store.give_back(&old, commit);
        store.end(&old, found()).unwrap();
        let removals = store.shard.removals();
        assert_eq!((store.remove(&old), store.remove(&old), store.pages()), (Some(old.version), Some(old.version), 0));
        assert_eq!(store.open(&id("model", 2), terms(Auto, None)), Err(ObjectRefusal::Exists(store.record(&old))));
        assert_eq!(names(store.shard.due_checks(SPACE)), ["model"]);
        assert!(!store.record(&old).needs_abort());
        assert_eq!(store.judge(&old, kind, 0, Some(uploaded(&old))), NextStep::Delete);
        let delete = store.lease(&old, OriginRequest::Delete, T).unwrap();
        store.give_back(&old, delete);
        store.head(&old, kind, 0, None);
        assert!(store.shard.removals() > removals);
        store.put("model", 2, Auto, None);
    }
}

fn delete_found(store: &mut Store, object: &ObjectId) -> ObjectOutcome {
    let request = store.request();
    store.run(ObjectCommand::DeleteFound { request, object: object.clone() }).unwrap()
}

#[test]
fn an_object_that_only_the_origin_has_gets_a_tombstone_that_deletes_no_other() {
    let foreign = |etag: &str| SeenObject { etag: etag.into(), uploaded_as: None, ..uploaded(&id("model", 1)) };
    let theirs = ObjectId { version: foreign_version("e1"), ..id("model", 1) };
    for (object, seen) in [(id("model", 1), uploaded(&id("model", 1))), (theirs, foreign("e1"))] {
        let mut store = Store::new();
        assert_eq!(delete_found(&mut store, &object), ObjectOutcome::Deleted(vec![Some(object.version)]));
        assert_eq!(store.judge(&object, S3, 0, Some(seen)), NextStep::Delete);
        for other in [foreign("e2"), uploaded(&id("model", 2))] {
            assert!(matches!(store.judge(&object, S3, 0, Some(other)), NextStep::Propose(_)));
        }
        let early = ObjectCommand::Settle { object: object.clone(), revision: store.record(&object).revision };
        store.lease(&object, OriginRequest::Delete, T).unwrap();
        assert!(!store.settles(&object, S3, T), "an unanswered delete could hit the next life");
        store.head(&object, S3, PAST_MARGIN, None);
        delete_found(&mut store, &object);
        assert_eq!(store.run(early), Err(ObjectRefusal::Outdated { state: None }));
    }
}

#[test]
fn a_delete_of_what_the_origin_has_is_an_ordinary_one_if_the_key_has_a_record() {
    let mut store = Store::new();
    let own = store.put("model", 2, Auto, None);
    assert_eq!(delete_found(&mut store, &id("model", 1)), ObjectOutcome::Deleted(vec![Some(own.version)]));
    assert!(!store.exists(&own) && !store.exists(&id("model", 1)));
}

/// Asserts the origin time of the first empty HEAD that ends the tombstone of "model".
#[track_caller]
fn assert_ends_at(store: &Store, kind: OriginKind, origin_ms: u64) {
    assert!(store.settles(&id("model", 1), kind, origin_ms), "{kind:?} waits too long");
    assert!(origin_ms == 0 || !store.settles(&id("model", 1), kind, origin_ms - 1), "{kind:?} does not wait");
}

#[test]
fn an_unanswered_commit_is_waited_out_despite_the_abort() {
    let mut store = Store::new();
    let id = store.put_uploading("model", 1);
    store.lease_commit(&id, T).unwrap();
    store.end(&id, found()).unwrap();
    store.remove(&id);
    assert!(store.record(&id).needs_abort());
    for (kind, origin_ms) in [(Azure, PAST_MARGIN), (Folder, T), (S3, PAST_MARGIN)] {
        assert_ends_at(&store, kind, origin_ms);
    }
    store.head(&id, Folder, T - 1_500, None);
    let record = store.record(&id);
    assert_eq!(record.due_at, Some(LogTime(store.at + 1_500)));
    assert!(record.detail.as_str().ends_with("for 2 s"), "{record:?}");
}

#[test]
fn s3_waits_out_a_commit_of_an_upload_that_was_replaced() {
    let mut store = Store::new();
    let id = store.put_uploading("model", 1);
    store.lease_commit(&id, T).unwrap();
    store.begin(&id, "u2").unwrap();
    assert!(matches!(store.lease_commit(&id, T), Err(ObjectRefusal::Outdated { .. })));
    store.remove(&id);
    assert_ends_at(&store, S3, PAST_MARGIN);
}

#[test]
fn an_unanswered_delete_is_waited_out_unless_its_condition_is_unique() {
    for (kind, request, origin_ms) in [
        (Azure, OriginRequest::Delete, 0),
        (Folder, OriginRequest::Delete, T),
        (S3, OriginRequest::Delete, PAST_MARGIN),
        (S3, OriginRequest::DeleteVersion, 0),
    ] {
        let mut store = Store::new();
        let id = store.put_uploading("model", 1);
        store.remove(&id);
        assert_eq!(store.judge(&id, kind, 0, Some(uploaded(&id))), NextStep::Delete);
        store.lease(&id, request, T).unwrap();
        assert_ends_at(&store, kind, origin_ms);
    }
}

#[test]
fn a_returned_lease_does_not_clear_an_earlier_one_and_leases_take_bounded_space() {
    let mut store = Store::new();
    let id = store.put_uploading("model", 1);
    let first = store.lease_commit(&id, T).unwrap();
    let bytes = store.shard.encode().len();
    for _ in 0..50 {
        store.end(&id, pending(0)).unwrap();
        store.begin(&id, "u1").unwrap();
        store.lease_commit(&id, T - 1).unwrap();
    }
    assert!(store.shard.encode().len() < bytes + 20);
    let last = store.lease_commit(&id, 2 * T).unwrap();
    store.give_back(&id, last);
    store.give_back(&id, first);
    store.remove(&id);
    assert_ends_at(&store, Folder, T);
}

#[test]
fn a_delete_during_a_commit_waits_only_until_the_commit_is_answered() {
    let mut store = Store::new();
    let id = store.put_uploading("model", 1);
    let lease = store.lease_commit(&id, T).unwrap();
    store.remove(&id);
    assert_eq!(store.lease_commit(&id, T), Err(ObjectRefusal::Outdated { state: None }));
    assert_eq!(store.end(&id, found()), Err(ObjectRefusal::Outdated { state: None }));
    store.head(&id, Azure, 0, None);
    let NextStep::Propose(late_wait) = store.judge(&id, Azure, 0, None) else { panic!("not deferred") };
    store.give_back(&id, lease);
    assert_eq!(store.run(late_wait), Err(ObjectRefusal::Outdated { state: None }));
    assert_eq!(store.record(&id).due_at, Some(LogTime(store.at)));
    assert_ends_at(&store, Azure, 0);
}

#[test]
fn a_head_from_before_a_lease_cannot_end_the_tombstone() {
    let mut store = Store::new();
    let id = store.put_uploading("model", 1);
    assert!(store.lease(&id, OriginRequest::Delete, T).is_err(), "only a tombstone deletes");
    store.remove(&id);
    let NextStep::Propose(settle) = store.judge(&id, S3, 0, None) else { panic!("not settled") };
    store.lease(&id, OriginRequest::Delete, T).unwrap();
    assert_eq!(store.run(settle), Err(ObjectRefusal::Outdated { state: None }));
}

#[test]
fn a_tombstone_leaves_a_foreign_object_with_the_same_bytes_alone() {
    let own = uploaded(&id("model", 1));
    for uploaded_as in [None, own.uploaded_as.map(|(_, checksum)| (version(2), checksum))] {
        let mut store = Store::new();
        let id = store.put_uploading("model", 1);
        store.remove(&id);
        store.head(&id, S3, 0, Some(SeenObject { uploaded_as, ..own.clone() }));
        assert!(!store.exists(&id));
    }
}

#[test]
fn a_tombstone_backs_off_after_an_error_until_the_delete_is_repeated() {
    let mut store = Store::new();
    let id = store.put_uploading("model", 1);
    let (after, detail) = (Duration::from_secs(30), Detail::new("403"));
    let defer = ObjectCommand::Defer { object: id.clone(), revision: None, after, detail };
    assert!(store.run(defer.clone()).is_err(), "an upload is not deferred");
    store.remove(&id);
    let deleted_at = LogTime(store.at);
    store.run(defer).unwrap();
    let record = store.record(&id);
    assert_eq!((record.due_at, record.failures, record.detail.as_str()), (Some(deleted_at.after(after)), 1, "403"));
    store.wait(5);
    store.remove(&id);
    assert_eq!(store.record(&id).due_at, Some(LogTime(store.at)));
    assert_eq!(store.shard.object_totals().oldest_tombstone, Some(deleted_at));
}

#[test]
fn a_duplicate_delete_does_not_remove_the_next_life() {
    let mut store = Store::new();
    let old = store.put("model", 1, Auto, None);
    let delete = ObjectCommand::Delete { request: store.request(), namespace: SPACE, keys: vec![old.key.clone()] };
    store.run(delete.clone()).unwrap();
    let new = store.put("model", 2, Auto, None);
    assert_eq!(store.run(delete), Ok(ObjectOutcome::Deleted(vec![Some(old.version)])));
    assert!(store.record(&new).has_pages());
}

#[test]
fn a_session_cannot_publish_over_a_tombstone() {
    let (mut store, late) = (Store::new(), id("model", 2));
    store.open(&late, terms(Auto, None)).unwrap();
    store.write(&late, 0, LENGTH).unwrap();
    let deleted = store.put_uploading("model", 1);
    store.remove(&deleted);
    assert_eq!(store.publish(&late, LENGTH), Err(ObjectRefusal::Exists(store.record(&deleted))));
    assert_eq!(store.pages(), 0);
}

#[test]
fn a_holder_that_missed_a_delete_forgets_the_old_pages_and_keeps_out_of_the_next_life() {
    let mut store = Store::new();
    let old = store.put("model", 1, Auto, None);
    let pages = store.journal(2);
    store.raise_incarnation(2, false);
    store.remove(&old);
    store.raise_incarnation(2, true);
    let new = store.put("model", 2, Auto, None);
    let offered = [pages, store.journal(2)].concat();
    assert_eq!(store.inventory(2, offered), [Verdict::Forget, Verdict::Keep]);
    assert_eq!((store.pages(), store.journal(2)[0].name.version), (1, new.version));
}

#[test]
fn tombstones_count_against_the_quota_but_never_refuse_a_delete() {
    let mut store = Store::with_quota(2 * TOMBSTONE_QUOTA_BYTES);
    let ids = ["a", "b", "c"].map(|name| id(name, 1));
    for id in &ids {
        store.open(id, terms(Auto, None)).unwrap();
        store.publish(id, 0).unwrap();
        store.begin(id, "u1").unwrap();
        assert_eq!(store.remove(id), Some(id.version));
    }
    assert_eq!(store.shard.quota_usage(SPACE), Some((3 * TOMBSTONE_QUOTA_BYTES, 2 * TOMBSTONE_QUOTA_BYTES)));
    for id in &ids {
        store.head(id, Azure, 0, None);
    }
    assert_eq!(store.shard.quota_usage(SPACE), Some((0, 2 * TOMBSTONE_QUOTA_BYTES)));
}
