//! The states of an upload, holds, eviction and the quota.

use super::fixture::{BULK, LENGTH, PAGE_SLOT, Store, failed, found, id, names, pending, terms, uploaded};
use crate::bench::{SPACE, version};
use quarry_meta_state::shard::{
    GrantRefusal,
    objects::{DETAIL_BYTES_MAX, Detail, NextStep, ObjectCommand, ObjectRefusal, SeenObject, UploadEnd},
};
use quarry_wire::{
    limits::HOLD_MAX,
    object::{
        ORIGIN_TOKEN_BYTES_MAX,
        OriginKind::Azure,
        PAGE_PAYLOAD_BYTES,
        UploadMode::{Auto, Manual, Never},
        UploadState,
    },
    units::{LogTime, millis},
};

fn conflict() -> UploadEnd {
    UploadEnd::Conflict(Detail::new("another object"))
}

#[test]
fn pages_are_pinned_until_the_upload_and_then_serve_as_a_cache() {
    let mut store = Store::new();
    let id = store.put("model", 1, Auto, None);
    store.evict(&id);
    store.wait(2 * millis(HOLD_MAX));
    assert_eq!(store.judge(&id, Azure, 0, None), NextStep::Upload);
    store.begin(&id, "u1").unwrap();
    store.evict(&id);
    assert_eq!((store.pages(), store.unuploaded()), (1, [PAGE_SLOT, PAGE_SLOT, 0]));

    store.head(&id, Azure, 0, Some(uploaded(&id)));
    assert_eq!((store.state(&id), store.pages(), store.unuploaded()), (UploadState::Uploaded, 1, [0; 3]));
    assert_eq!((store.shard.due_uploads(SPACE).count(), store.shard.object_totals().uploads), (0, 1));
    store.evict(&id);
    let manifest = store.record(&id).manifest.clone().unwrap();
    assert_eq!((manifest.has_pages, &*manifest.etag, store.pages()), (false, "e1", 0));
}

#[test]
fn an_object_in_the_origin_is_ours_only_if_version_checksum_and_length_agree() {
    let own = uploaded(&id("model", 1));
    let sum = own.uploaded_as.unwrap().1;
    for other in [
        SeenObject { uploaded_as: None, ..own.clone() },
        SeenObject { uploaded_as: Some((version(2), sum)), ..own.clone() },
        SeenObject { uploaded_as: Some((version(1), !sum)), ..own.clone() },
        SeenObject { length: LENGTH + 1, ..own },
    ] {
        let mut store = Store::new();
        let id = store.put_uploading("model", 1);
        store.head(&id, Azure, 0, Some(other));
        assert_eq!((store.state(&id), store.pages()), (UploadState::Conflict, 1));
        assert!(store.record(&id).detail.as_str().contains("another object"));
        assert_eq!(store.shard.object_totals().conflicts, 1);
    }
}

#[test]
fn a_manual_object_waits_for_a_persist_of_its_own_version() {
    let mut store = Store::new();
    let (manual, never) = (store.put("manual", 2, Manual, None), store.put("never", 1, Never, None));
    assert_eq!(store.unuploaded(), [PAGE_SLOT, PAGE_SLOT, 0], "pages that are never uploaded do not count");
    assert_eq!(store.begin(&manual, "u1"), Err(ObjectRefusal::Outdated { state: Some(UploadState::Manual) }));
    store.persist(&id("manual", 1));
    store.persist(&never);
    assert_eq!(store.shard.due_uploads(SPACE).count(), 0);
    store.persist(&manual);
    assert_eq!(names(store.shard.due_uploads(SPACE)), ["manual"]);
    assert_eq!((store.state(&manual), store.state(&never)), (UploadState::Pending, UploadState::Never));
}

#[test]
fn a_failed_upload_is_retried_after_its_backoff_or_at_once_after_a_persist() {
    let mut store = Store::new();
    let published = LogTime(store.at);
    let [a, b, _] = ["a", "b", "c"].map(|name| store.put_uploading(name, 1));
    store.wait(10);
    store.end(&a, failed(60_000)).unwrap();
    store.end(&b, pending(500)).unwrap();
    assert_eq!(names(store.shard.due_uploads(SPACE)), ["c", "b", "a"]);
    let record = store.record(&a);
    assert_eq!((record.state(), record.failures, record.detail.as_str()), (Some(UploadState::Failed), 1, "403"));
    store.persist(&a);
    assert_eq!((store.state(&a), store.record(&a).due_at), (UploadState::Pending, Some(LogTime(store.at))));
    assert_eq!(store.shard.object_totals().oldest_due, Some(published));
    store.end(&a, failed(60_000)).unwrap();
    store.begin(&a, "u1").unwrap();
    store.end(&a, found()).unwrap();
    assert_eq!(store.record(&a).detail.as_str(), "");
}

#[test]
fn a_persist_retries_a_conflict_that_still_has_its_pages() {
    let mut store = Store::new();
    let id = store.put("model", 1, Auto, Some(1_000));
    store.end(&id, conflict()).unwrap();
    store.persist(&id);
    assert_eq!(store.state(&id), UploadState::Pending);
    store.end(&id, conflict()).unwrap();
    store.wait(1_000);
    store.persist(&id);
    assert_eq!((store.state(&id), names(store.shard.due_checks(SPACE))), (UploadState::Conflict, vec!["model"]));
}

#[test]
fn late_statements_change_neither_an_uploaded_object_nor_the_next_life() {
    let mut store = Store::new();
    let old = store.put_uploading("model", 1);
    store.end(&old, found()).unwrap();
    let outdated = Err(ObjectRefusal::Outdated { state: Some(UploadState::Uploaded) });
    for end in [pending(1), failed(1), conflict(), found()] {
        assert_eq!(store.end(&old, end), outdated);
    }
    assert_eq!(store.begin(&old, "u2"), outdated);
    assert_eq!(store.lease_commit(&old, 1).map(drop), outdated);
    store.remove(&old);
    store.head(&old, Azure, 0, None);

    let new = store.put("model", 2, Auto, None);
    let before = store.record(&new);
    assert_eq!(store.end(&old, found()), Err(ObjectRefusal::Ended));
    assert_eq!(store.begin(&old, "u1"), Err(ObjectRefusal::Ended));
    let settle = ObjectCommand::Settle { object: old.clone(), revision: before.revision };
    assert_eq!(store.run(settle), Err(ObjectRefusal::Ended));
    assert_eq!(store.record(&new), before);
}

#[test]
fn the_end_of_a_hold_is_explicit_in_every_state() {
    let mut store = Store::new();
    let modes = [("pending", Auto), ("failed", Auto), ("conflict", Auto), ("uploaded", Auto), ("manual", Manual)];
    let [waiting, refused, clashing, done, manual] = modes.map(|(name, mode)| store.put(name, 1, mode, Some(5_000)));
    let never = store.put("never", 1, Never, Some(5_000));
    store.end(&refused, failed(60_000)).unwrap();
    store.end(&clashing, conflict()).unwrap();
    store.end(&done, found()).unwrap();
    let removals = store.shard.removals();
    store.wait(4_999);
    assert_eq!((store.pages(), store.shard.next_deadline()), (6, Some(LogTime(store.at + 1))));
    store.wait(1);
    let states = [&waiting, &refused, &manual].map(|id| store.state(id));
    assert_eq!(states, [UploadState::Pending, UploadState::Failed, UploadState::Expired]);
    assert_eq!((store.state(&clashing), store.state(&done)), (UploadState::Conflict, UploadState::Uploaded));
    assert!(!store.exists(&never) && store.shard.removals() > removals);
    let totals = store.shard.object_totals();
    let expired = totals.states[&UploadState::Expired];
    assert_eq!((totals.expiries, expired.objects, expired.bytes, store.pages()), (1, 1, LENGTH, 2));
}

#[test]
fn a_due_upload_outlives_its_hold_through_failures_and_a_restore() {
    let mut store = Store::new();
    let id = store.put("model", 1, Auto, Some(5_000));
    for end in [pending(1), failed(1)] {
        store.begin(&id, "u1").unwrap();
        store.wait(3_600_000);
        store.end(&id, end).unwrap();
        store.restore(store.shard.clone());
        store.wait(3_600_000);
        assert_eq!((store.pages(), store.shard.next_deadline()), (1, None));
    }
    store.end(&id, found()).unwrap();
    assert_eq!((store.state(&id), store.pages()), (UploadState::Uploaded, 0));
}

#[test]
fn an_object_with_mode_never_is_persisted_only_after_its_mode_has_changed() {
    let mut store = Store::new();
    let [never, done] = [("never", Never), ("uploaded", Auto)].map(|(name, mode)| store.put(name, 1, mode, None));
    store.end(&done, found()).unwrap();
    store.persist(&never);
    store.run(ObjectCommand::AllowUpload(vec![id("never", 2), done.clone()])).unwrap();
    assert_eq!([&never, &done].map(|id| store.state(id)), [UploadState::Never, UploadState::Uploaded]);
    assert_eq!(store.unuploaded(), [0; 3]);

    store.run(ObjectCommand::AllowUpload(vec![never.clone()])).unwrap();
    assert_eq!(store.state(&never), UploadState::Manual);
    assert_ne!(store.unuploaded(), [0; 3]);
    store.persist(&never);
    assert_eq!(names(store.shard.due_uploads(SPACE)), ["never"]);
}

#[test]
fn silent_or_dead_holders_cost_no_object_its_pages() {
    let mut store = Store::new();
    let id = store.put("model", 1, Auto, None);
    let pages = store.journal(1);
    store.raise_incarnation(1, false);
    store.raise_incarnation(2, false);
    store.end(&id, pending(1_000)).unwrap();
    store.wait(86_400_000);
    assert_eq!(store.shard.objects_with_lost_pages(SPACE).count(), 0);
    store.raise_incarnation(1, true);
    store.inventory(1, pages);
    assert_eq!((store.shard.census().waiting, names(store.shard.due_uploads(SPACE))), (0, vec!["model"]));
}

#[test]
fn the_indexes_follow_lost_and_repaired_copies() {
    let (mut store, large) = (Store::new(), id("large", 1));
    store.open(&large, terms(Auto, None)).unwrap();
    store.write(&large, 0, PAGE_PAYLOAD_BYTES).unwrap();
    store.write(&large, 1, 1).unwrap();
    store.publish(&large, PAGE_PAYLOAD_BYTES + 1).unwrap();
    store.put("small", 1, Auto, None);
    let (pages, [bytes, ..]) = (store.journal(1), store.unuploaded());
    store.inventory(1, Vec::new());
    assert_eq!((store.unuploaded(), store.shard.objects_with_lost_pages(SPACE).count()), ([0, bytes, 0], 0));
    store.inventory(2, Vec::new());
    let mut lost = names(store.shard.objects_with_lost_pages(SPACE));
    lost.sort_unstable();
    assert_eq!(lost, ["large", "small"]);
    store.inventory(3, pages);
    assert_eq!((store.unuploaded(), store.shard.objects_with_lost_pages(SPACE).count()), ([0, 0, bytes], 0));
}

#[test]
fn eviction_offers_the_oldest_upload_first() {
    let mut store = Store::new();
    let [a, b, c, _] = ["a", "b", "c", "d"].map(|name| store.put_uploading(name, 1));
    for id in [&c, &a, &b] {
        store.wait(1);
        store.end(id, found()).unwrap();
    }
    store.evict(&a);
    assert_eq!(names(store.shard.evictable_objects(SPACE)), ["c", "b"]);
}

#[test]
fn a_full_quota_comes_back_only_if_uploads_will_free_it() {
    for (mode, comes_back) in [(Auto, true), (Manual, false), (Never, false)] {
        let (mut store, next) = (Store::with_quota(3 * PAGE_SLOT), id("next", 1));
        store.put("first", 1, mode, None);
        store.open(&next, terms(mode, None)).unwrap();
        let full = GrantRefusal::Quota { limit: 3 * PAGE_SLOT, used: 2 * PAGE_SLOT, asked: 2 * PAGE_SLOT, comes_back };
        assert_eq!(store.commit_value(Store::page_entry(&next, 0, LENGTH), [1, 2], BULK), Err(full));
    }
}

#[test]
fn texts_from_the_origin_are_bounded() {
    let detail = Detail::new(format!("a\r\n{}", "ä".repeat(DETAIL_BYTES_MAX)));
    assert_eq!((&detail.as_str()[..3], detail.as_str().len()), ("a  ", DETAIL_BYTES_MAX - 1));
    let mut store = Store::new();
    let (id, long) = (store.put("model", 1, Auto, None), "x".repeat(ORIGIN_TOKEN_BYTES_MAX + 1));
    let refused = Err(ObjectRefusal::LongToken(long.len() as u64));
    assert_eq!(store.begin(&id, &long), refused);
    assert_eq!(store.end(&id, UploadEnd::Uploaded { etag: long }), refused);
}
