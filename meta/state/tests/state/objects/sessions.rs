//! Sessions, page commits and the publish.

use super::fixture::{BULK, LENGTH, PAGE_SLOT, Store, checksum, id, names, terms};
use crate::bench::{SPACE, entry, key};
use quarry_meta_state::{
    Shard,
    directory::Policy,
    shard::{
        CommitRefusal, Committed, DeleteRefusal, Mode,
        durable::Terms,
        objects::{ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, ObjectTerms},
    },
};
use quarry_wire::{
    grant::Class,
    ids::NamespaceId,
    object::{
        Layout, OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES as PAGE, SESSION_TTL,
        UploadMode::{Auto, Manual, Never},
        UploadState,
    },
    units::{LogTime, millis},
};
use std::{collections::BTreeSet, time::Duration};

const NO_SESSION: CommitRefusal = CommitRefusal::CompareFailed { current: None };

#[test]
fn pages_in_any_order_become_one_object_at_the_publish() {
    let (mut store, id) = (Store::new(), id("model", 1));
    store.open(&id, terms(Auto, Some(5_000))).unwrap();
    for (number, bytes) in [(2, 7), (0, PAGE), (1, PAGE)] {
        assert_eq!(store.write(&id, number, bytes), Ok(Committed::Applied));
        assert!(!store.exists(&id));
    }
    store.wait(300);
    let manifest = store.publish(&id, 2 * PAGE + 7).unwrap().manifest.clone().unwrap();
    assert_eq!((manifest.state, manifest.copies, &*manifest.content_type), (UploadState::Pending, 2, "text/plain"));
    assert_eq!(manifest.hold_end, Some(LogTime(store.at + 5_000)));
    assert_eq!(store.shard.session_end(&id), None);
    let silent = BTreeSet::new();
    let located = store.shard.locate_pages(&id, 1..4, &silent);
    assert_eq!(Vec::from_iter(located.map(|page| Some(page?.content.payload_bytes))), [Some(PAGE), Some(7), None]);
}

#[test]
fn an_empty_object_has_no_pages() {
    let (mut store, id) = (Store::new(), id("marker", 1));
    store.open(&id, terms(Manual, None)).unwrap();
    assert_eq!(store.publish(&id, 0).unwrap().state(), Some(UploadState::Manual));
    assert_eq!(store.pages(), 0);
}

#[test]
fn a_publish_names_the_first_page_that_does_not_fit_and_keeps_the_session() {
    let (mut store, id) = (Store::new(), id("model", 1));
    store.open(&id, terms(Auto, None)).unwrap();
    store.write(&id, 0, PAGE).unwrap();
    store.write(&id, 2, 7).unwrap();
    let refusal = |store: &mut Store, length| {
        let predicted = store.shard.check_publish(&id, length, checksum(length)).unwrap_err();
        assert_eq!(store.publish(&id, length), Err(predicted.clone()));
        predicted
    };
    assert_eq!(refusal(&mut store, 2 * PAGE + 7), ObjectRefusal::WrongPage(1), "missing");
    assert_eq!(refusal(&mut store, PAGE), ObjectRefusal::WrongPage(2), "surplus");
    store.write(&id, 1, PAGE).unwrap();
    assert_eq!(refusal(&mut store, 2 * PAGE + 8), ObjectRefusal::WrongPage(2), "short");
    assert_eq!(refusal(&mut store, 0), ObjectRefusal::WrongPage(0), "surplus");
    let publish = |length, checksum| ObjectCommand::Publish { object: id.clone(), length, checksum };
    assert_eq!(
        store.run(publish(2 * PAGE + 7, 5)),
        Err(ObjectRefusal::WrongChecksum { found: checksum(2 * PAGE + 7) })
    );
    assert_eq!(store.run(publish(u64::MAX, 5)), Err(ObjectRefusal::TooLarge(u64::MAX)));
    store.publish(&id, 2 * PAGE + 7).unwrap();
}

#[test]
fn a_publish_waits_until_a_restarted_holder_has_confirmed_its_page() {
    let (mut store, id) = (Store::new(), id("model", 1));
    store.open(&id, terms(Auto, None)).unwrap();
    store.write(&id, 0, LENGTH).unwrap();
    store.raise_incarnation(2, true);
    assert_eq!(store.publish(&id, LENGTH), Err(ObjectRefusal::UnconfirmedPage(0)));
    let pages = store.journal(2);
    store.inventory(2, pages);
    store.publish(&id, LENGTH).unwrap();
}

#[test]
fn a_session_with_a_lost_page_or_too_few_wanted_copies_cannot_publish() {
    let (mut store, lost, thin) = (Store::new(), id("lost", 1), id("thin", 1));
    store.open(&lost, terms(Auto, None)).unwrap();
    store.write(&lost, 0, LENGTH).unwrap();
    store.inventory(1, Vec::new());
    store.inventory(2, Vec::new());
    assert_eq!(store.publish(&lost, LENGTH), Err(ObjectRefusal::WrongPage(0)));

    let mut store = Store::with(Policy { least: 3, ..Policy::new(Class::Durable, 3) }, 1);
    store.open(&thin, ObjectTerms { copies: Some(3), ..terms(Auto, None) }).unwrap();
    let two = Terms { copies: Some(2), ..BULK };
    store.commit_value(Store::page_entry(&thin, 0, LENGTH), [1, 2], two).unwrap().unwrap();
    assert_eq!(store.publish(&thin, LENGTH), Err(ObjectRefusal::WrongPage(0)));
}

#[test]
fn only_pages_of_open_sessions_can_be_committed() {
    let (mut store, id) = (Store::new(), id("model", 1));
    assert_eq!(store.write(&id, 0, LENGTH), Err(NO_SESSION));
    store.open(&id, terms(Auto, None)).unwrap();
    let last = Layout::new(OBJECT_BYTES_MAX).unwrap().pages() - 1;
    for (number, bytes) in [(0, 0), (0, PAGE + 1), (last, PAGE), (last + 1, 1), (u32::MAX, 1)] {
        assert_eq!(store.write(&id, number, bytes), Err(CommitRefusal::Purpose), "page {number} of {bytes} bytes");
    }
    let plain = entry(0, "model", 1, Mode::Create);
    assert_eq!(store.commit_value(plain, [1, 2], BULK), Ok(Err(CommitRefusal::Purpose)));
    let held = Terms { hold: Some(Duration::from_secs(1)), ..BULK };
    assert_eq!(store.commit_value(Store::page_entry(&id, 0, LENGTH), [1, 2], held), Ok(Err(CommitRefusal::Purpose)));
    store.write(&id, 0, LENGTH).unwrap();
    store.publish(&id, LENGTH).unwrap();
    assert_eq!(store.write(&id, 1, LENGTH), Err(NO_SESSION));
}

#[test]
fn a_plain_delete_cannot_remove_a_page() {
    let mut store = Store::new();
    let id = store.put("model", 1, Auto, None);
    let page = String::from_utf8(id.key.page(id.version, 0).to_key().as_bytes().to_vec()).unwrap();
    assert_eq!(store.delete(&page), Err(DeleteRefusal::NotFound));
    assert_eq!(store.pages(), 1);
}

#[test]
fn a_session_ends_at_its_deadline_unless_it_is_renewed() {
    let (mut store, id) = (Store::new(), id("model", 1));
    store.open(&id, terms(Auto, None)).unwrap();
    store.write(&id, 0, LENGTH).unwrap();
    store.wait(millis(SESSION_TTL) - 1);
    store.run(ObjectCommand::Renew(id.clone())).unwrap();
    store.wait(millis(SESSION_TTL) - 1);
    assert_eq!(store.shard.next_deadline(), Some(LogTime(store.at + 1)));
    assert_eq!(store.unuploaded(), [PAGE_SLOT, PAGE_SLOT, 0]);
    store.wait(1);
    assert_eq!((store.pages(), store.shard.census().orders, store.unuploaded()), (0, 2, [0; 3]));
    assert_eq!(store.run(ObjectCommand::Renew(id.clone())), Err(ObjectRefusal::Ended));
    assert_eq!(store.publish(&id, LENGTH), Err(ObjectRefusal::Ended));
}

#[test]
fn a_late_duplicate_of_an_open_does_not_reopen_an_aborted_session() {
    let (mut store, id) = (Store::new(), id("model", 1));
    let open = ObjectCommand::Open { request: store.request(), object: id.clone(), terms: terms(Auto, None) };
    store.run(open.clone()).unwrap();
    store.write(&id, 0, LENGTH).unwrap();
    store.run(ObjectCommand::Abort(id.clone())).unwrap();
    assert_eq!(store.run(open), Ok(ObjectOutcome::Done));
    assert_eq!((store.shard.session_end(&id), store.pages()), (None, 0));
}

#[test]
fn a_writer_that_lost_the_reply_to_its_publish_cannot_drop_the_pages() {
    let mut store = Store::new();
    let id = store.put("model", 1, Auto, None);
    store.run(ObjectCommand::Abort(id.clone())).unwrap();
    assert_eq!(store.publish(&id, LENGTH), Ok(store.record(&id)));
    assert_eq!(store.pages(), 1);
    store.remove(&id);
    assert_eq!(store.publish(&id, LENGTH), Err(ObjectRefusal::Ended));
}

#[test]
fn the_session_of_a_dead_writer_does_not_block_the_next_and_the_first_publish_wins() {
    let (mut store, stalled) = (Store::new(), id("model", 2));
    store.open(&stalled, terms(Auto, None)).unwrap();
    store.write(&stalled, 0, LENGTH).unwrap();
    let winner = store.put("model", 1, Auto, None);
    let exists = ObjectRefusal::Exists(store.record(&winner));
    assert_eq!(store.publish(&stalled, LENGTH), Err(exists.clone()));
    assert_eq!((store.pages(), store.shard.object_totals().sessions), (1, 0));
    assert_eq!(store.open(&id("model", 3), terms(Auto, None)), Err(exists));
}

#[test]
fn keys_with_one_tag_cannot_share_a_version() {
    let (mut store, first, second) = (Store::new(), id("{step}/a", 1), id("{step}/b", 1));
    store.open(&first, terms(Auto, None)).unwrap();
    store.write(&first, 0, LENGTH).unwrap();
    assert_eq!(store.open(&second, terms(Auto, None)), Err(ObjectRefusal::VersionTaken));
    store.run(ObjectCommand::Abort(second.clone())).unwrap();
    assert_eq!(store.publish(&second, LENGTH), Err(ObjectRefusal::Ended));
    store.publish(&first, LENGTH).unwrap();
    assert_eq!(store.open(&second, terms(Auto, None)), Err(ObjectRefusal::VersionTaken));
}

#[test]
fn a_shard_refuses_objects_of_other_namespaces_and_shards() {
    let (mut store, other) = (Store::with(Policy::new(Class::Durable, 2), 2), NamespaceId(9));
    let unknown = ObjectRefusal::UnknownNamespace(other);
    assert_eq!(store.run(ObjectCommand::Enable { namespace: other }), Err(unknown.clone()));
    assert_eq!(store.open(&ObjectId { namespace: other, ..id("a", 1) }, terms(Auto, None)), Err(unknown));
    let foreign = (0..).map(|number| id(&format!("k{number}"), 1)).find(|id| id.key.shard(SPACE, 2).0 == 2).unwrap();
    assert!(matches!(store.open(&foreign, terms(Auto, None)), Err(ObjectRefusal::WrongShard { .. })));
}

#[test]
fn a_listing_has_manifests_and_tombstones_in_byte_order() {
    let mut store = Store::new();
    for name in ["b", "a/2", "a/10", "a"] {
        store.put(name, 1, Never, None);
    }
    let deleted = store.put_uploading("a/3", 1);
    store.remove(&deleted);
    let list = |prefix: &'static [u8], after: Option<&str>| {
        let after = after.map(key);
        names(store.shard.list_objects(SPACE, prefix, after.as_ref())).join(" ")
    };
    assert_eq!(list(b"", None), "a a/10 a/2 a/3 b");
    assert_eq!(list(b"a/", None), "a/10 a/2 a/3");
    assert_eq!(list(b"a/", Some("a")), "a/10 a/2 a/3");
    assert_eq!(list(b"a/", Some("a/10")), "a/2 a/3");
    assert_eq!(list(&[b'a'; 513], None), "");
}

#[test]
fn an_object_of_100_gib_is_published_stored_and_deleted() {
    let (mut store, id, layout) = (Store::new(), id("model", 1), Layout::new(100 << 30).unwrap());
    store.open(&id, terms(Auto, None)).unwrap();
    store.checked = false;
    for number in 0..layout.pages() {
        store.at += 40;
        if number % 500 == 0 {
            store.run(ObjectCommand::Renew(id.clone())).unwrap();
        }
        store.write(&id, number, layout.page(number).end - layout.page(number).start).unwrap();
    }
    store.publish(&id, layout.length()).unwrap();
    assert_eq!(store.pages(), 25_626);
    assert!((100 << 30..101 << 30).contains(&store.unuploaded()[0]));
    store.at += 200_000;
    store.run(ObjectCommand::Persist(Vec::new())).unwrap();
    let snapshot = store.shard.encode();
    assert!(snapshot.len() < 4 << 20, "{} bytes", snapshot.len());
    assert_eq!(Shard::decode(&snapshot).unwrap(), store.shard);
    store.remove(&id);
    assert_eq!((store.pages(), store.unuploaded()), (0, [0; 3]));
}
