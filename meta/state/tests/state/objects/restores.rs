//! Objects across restores.

use super::fixture::{BULK, LENGTH, POLICY, Store, found, id, names, terms, uploaded};
use crate::bench::{Bench, SPACE};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand, ShardOutcome,
        durable::{DurableCommand, DurableOutcome, OrphanDecision, OrphanRefusal, Verdict},
        objects::{ObjectCommand, ObjectId, ObjectRefusal},
    },
};
use quarry_wire::object::{
    OriginKind::{Azure, Folder, S3},
    UploadMode::{Auto, Manual, Never},
    UploadState,
};
use std::time::Duration;

#[test]
fn a_restore_ends_sessions_and_keeps_manifests_with_their_pages() {
    let (mut store, open) = (Store::new(), id("open", 1));
    let kept = store.put("kept", 1, Auto, None);
    let pages = store.journal(1);
    store.open(&open, terms(Auto, None)).unwrap();
    store.write(&open, 0, LENGTH).unwrap();
    let removals = store.shard.removals();
    store.restore(store.shard.clone());
    assert_eq!(store.publish(&open, LENGTH), Err(ObjectRefusal::Ended));
    assert_eq!((store.pages(), store.inventory(1, pages)), (1, vec![Verdict::Keep]));
    assert!(store.record(&kept).has_pages() && store.shard.removals() > removals);
    assert_eq!(names(store.shard.due_uploads(SPACE)), ["kept"]);
}

#[test]
fn a_tombstone_waits_out_the_leases_that_a_restore_may_have_forgotten() {
    for (kind, wait_ms) in [(Folder, 60_000), (S3, 1_860_000), (Azure, 1_860_000)] {
        let mut store = Store::new();
        let (manual, never) = (store.put("manual", 1, Manual, None), store.put("never", 1, Never, None));
        store.restore(store.shard.clone());
        let new = store.put_uploading("new", 1);
        for id in [&manual, &never, &new] {
            store.remove(id);
        }
        assert!(!store.exists(&never) && store.settles(&new, kind, 0));
        store.wait(wait_ms - 1);
        assert!(!store.settles(&manual, kind, u64::MAX));
        store.wait(1);
        assert!(store.settles(&manual, kind, 0));
    }
}

#[test]
fn an_object_that_was_uploaded_after_the_backup_does_not_stay_expired() {
    let mut store = Store::new();
    let id = store.put("model", 1, Manual, Some(5_000));
    store.restore(store.shard.clone());
    store.wait(5_000);
    assert_eq!((store.state(&id), names(store.shard.due_checks(SPACE))), (UploadState::Expired, vec!["model"]));
    store.head(&id, S3, 0, Some(uploaded(&id)));
    assert_eq!(store.state(&id), UploadState::Uploaded);
}

#[test]
fn the_pages_of_an_object_that_the_backup_lacks_stay_until_they_are_discarded() {
    let mut store = Store::new();
    let backup = store.shard.clone();
    store.put("model", 1, Auto, None);
    let pages = store.journal(1);
    store.restore(backup);
    assert_eq!(store.inventory(1, pages.clone()), [Verdict::Keep]);
    let cases = [(OrphanDecision::Adopt, Err(OrphanRefusal::ObjectPage), 1), (OrphanDecision::Discard, Ok(()), 0)];
    for (decision, outcome, orphans) in cases {
        let command = DurableCommand::DecideOrphans { decision, versions: vec![(&pages[0].name).into()] };
        let expected = ShardOutcome::Durable(DurableOutcome::DecideOrphans(vec![outcome]));
        assert_eq!(store.apply(ShardCommand::Durable(command)), expected);
        assert_eq!((store.shard.census().orphans, store.pages()), (orphans, 0));
    }
}

#[test]
fn the_pages_of_a_put_that_was_open_in_the_backup_become_orphans() {
    let (mut store, open) = (Store::new(), id("open", 1));
    store.open(&open, terms(Auto, None)).unwrap();
    store.write(&open, 0, LENGTH).unwrap();
    let backup = store.shard.clone();
    store.publish(&open, LENGTH).unwrap();
    let pages = store.journal(1);

    store.restore(backup);
    assert_eq!(store.inventory(1, pages), [Verdict::Keep]);
    assert_eq!((store.shard.census().orphans, store.shard.census().orders, store.pages()), (1, 0, 0));
}

#[test]
fn pages_that_a_shard_listed_before_it_knew_of_objects_are_freed() {
    let mut store = Store::before_objects(Bench::with(0, POLICY, 1), POLICY);
    store.commit_value(Store::page_entry(&id("model", 1), 0, LENGTH), [1, 2], BULK).unwrap().unwrap();
    store.run(ObjectCommand::Enable { namespace: SPACE }).unwrap();
    assert_eq!((store.pages(), store.shard.census().orders), (0, 2));
    store.put("model", 2, Auto, None);
    store.run(ObjectCommand::Enable { namespace: SPACE }).unwrap();
    assert_eq!(store.pages(), 1);
}

#[test]
fn objects_follow_their_keys_to_more_and_to_fewer_shards_with_the_rest_of_their_holds() {
    let (mut store, open) = (Store::new(), id("open", 1));
    let held: Vec<ObjectId> = (0..8).map(|number| store.put(&format!("k{number}"), 1, Auto, Some(50_000))).collect();
    let (cached, deleted) = (store.put_uploading("cached", 1), store.put_uploading("deleted", 1));
    store.end(&cached, found()).unwrap();
    store.lease_commit(&deleted, 9_000_000).unwrap();
    store.remove(&deleted);
    store.open(&open, terms(Auto, None)).unwrap();
    store.write(&open, 0, LENGTH).unwrap();
    store.wait(20_000);
    let mut shards = vec![store.shard.clone()];
    for count in [5, 2, 1] {
        let before = store.shard.clone();
        shards = Shard::reshard(&shards, count);
        for shard in &mut shards {
            store.shard = before.clone();
            store.restore(shard.clone());
            *shard = store.shard.clone();
        }
        for id in &held {
            let home = &shards[id.key.shard(SPACE, count).0 as usize - 1];
            let hold_end = home.object_version(id).unwrap().manifest.as_ref().unwrap().hold_end.unwrap();
            assert_eq!(hold_end.since(home.log_time()), Duration::from_secs(30));
        }
        assert_eq!(shards.iter().map(|shard| shard.census().values).sum::<u64>(), 9);
    }
    assert_eq!(names(store.shard.evictable_objects(SPACE)), ["cached"]);
    store.wait(60_000);
    assert!(!store.settles(&deleted, Folder, 8_999_999) && store.settles(&deleted, Folder, 9_000_000));
}
