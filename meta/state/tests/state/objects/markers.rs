//! Markers: their lists, and the reports on the objects that they name.

use super::fixture::{LENGTH, Store, failed, found, id, names, terms};
use crate::bench::SPACE;
use quarry_meta_state::{
    Entry, Shard,
    shard::objects::{
        Detail, ExtraTerms, NameList, NamedStatus, ObjectCommand, ObjectId, ObjectRefusal, ObjectTerms, UploadEnd,
    },
};
use quarry_wire::{
    limits::KEY_BYTES_MAX,
    object::{
        NAMED_BYTES_PER_CALL_MAX, NAMED_BYTES_PER_SHARD_MAX, NAMED_MAX, Named,
        UploadMode::{Auto, Manual, Never},
        named_bytes,
    },
    units::LogTime,
};

pub(super) fn named(id: &ObjectId) -> Named {
    (id.key.clone(), id.version)
}

impl Store {
    pub(super) fn open_marker(&mut self, id: &ObjectId, terms: ObjectTerms, count: u32) -> Result<(), ObjectRefusal> {
        let (request, extra) = (self.request(), ExtraTerms { named: NameList::expecting(count), ..Default::default() });
        self.run(ObjectCommand::OpenWith { request, object: id.clone(), terms, extra }).map(drop)
    }

    pub(super) fn name(&mut self, id: &ObjectId, offset: u32, names: &[Named]) -> Result<(), ObjectRefusal> {
        self.run(ObjectCommand::Name { object: id.clone(), offset, names: names.to_vec() }).map(drop)
    }
}

/// A store with the session of a marker that has its bytes and expects three names, and an unsorted list for it.
fn unnamed_marker() -> (Store, ObjectId, [Named; 3]) {
    let (mut store, marker) = (Store::new(), id("marker", 1));
    store.open_marker(&marker, terms(Auto, None), 3).unwrap();
    store.write(&marker, 0, LENGTH).unwrap();
    (store, marker, ["c", "a", "b"].map(|name| named(&id(name, 1))))
}

fn published_marker() -> (Store, ObjectId, [Named; 3]) {
    let (mut store, marker, list) = unnamed_marker();
    store.name(&marker, 0, &list).unwrap();
    store.publish(&marker, LENGTH).unwrap();
    (store, marker, list)
}

/// Only a marker's first round restarts the uploads that have failed.
#[derive(PartialEq)]
enum Round {
    First,
    Later,
}

/// The shard's report on the named objects, and those whose uploads it would start.
fn judge(store: &Store, ids: &[&ObjectId], round: Round) -> (String, Vec<ObjectId>) {
    let list: Vec<Named> = ids.iter().map(|it| named(it)).collect();
    let (status, stopped) = store.shard.judge_named(SPACE, &list, round == Round::First);
    let text = match status {
        NamedStatus::Uploaded => "uploaded".to_owned(),
        NamedStatus::Waiting(detail) => format!("waiting, {}", detail.as_str()),
        NamedStatus::Broken(detail) => format!("broken, {}", detail.as_str()),
        NamedStatus::Unrecoverable(detail) => format!("unrecoverable, {}", detail.as_str()),
    };
    (text.replace("a named object ", ""), stopped)
}

fn longest_key() -> String {
    format!("{}kk", "k/".repeat(KEY_BYTES_MAX / 2 - 1))
}

#[test]
fn a_piece_that_leaves_a_gap_or_exceeds_the_list_is_refused() {
    let (mut store, marker, list) = unnamed_marker();
    assert_eq!(store.name(&marker, 1, &list[1..]), Err(ObjectRefusal::WrongNames));
    store.name(&marker, 0, &list[..2]).unwrap();
    assert_eq!(store.name(&marker, 2, &list[1..]), Err(ObjectRefusal::WrongNames));
    store.name(&marker, 2, &list[2..]).unwrap();
}

#[test]
fn a_repeated_piece_counts_once() {
    let (mut store, marker, list) = unnamed_marker();
    store.name(&marker, 0, &list[..2]).unwrap();
    store.name(&marker, 0, &list[..2]).unwrap();
    store.name(&marker, 2, &list[2..]).unwrap();
    store.publish(&marker, LENGTH).unwrap();
    assert!(store.record(&marker).extras.named.starting_at(0).eq(&list));
}

#[test]
fn a_marker_is_published_only_with_its_whole_list() {
    let (mut store, marker, list) = unnamed_marker();
    store.name(&marker, 0, &list[..2]).unwrap();
    assert_eq!(store.publish(&marker, LENGTH), Err(ObjectRefusal::WrongNames));
    store.name(&marker, 2, &list[2..]).unwrap();
    store.publish(&marker, LENGTH).unwrap();
}

#[test]
fn an_open_marker_counts_as_a_put_but_its_names_do_not() {
    let (mut store, marker, list) = unnamed_marker();
    store.name(&marker, 0, &list).unwrap();
    assert_eq!(store.shard.count_puts(SPACE, b"mark"), 1);
    assert_eq!(store.shard.count_puts(SPACE, b"a"), 0);
}

#[test]
fn a_published_marker_takes_no_more_names() {
    let (mut store, marker, list) = published_marker();
    assert_eq!(store.name(&marker, 3, &list[..1]), Err(ObjectRefusal::Ended));
}

#[test]
fn a_restored_marker_is_due_as_a_marker_and_not_as_an_upload() {
    let (mut store, ..) = published_marker();
    store.restore(store.shard.clone());
    assert_eq!(names(store.shard.due_markers(SPACE)), ["marker"]);
    assert_eq!(store.shard.due_uploads(SPACE).count(), 0);
}

#[test]
fn a_marker_keeps_its_list_through_resharding_until_its_delete() {
    let (mut store, marker, list) = published_marker();
    store.restore(store.shard.clone());
    let resharded = Shard::reshard(std::slice::from_ref(&store.shard), 3);
    store.restore(resharded.into_iter().find(|shard| shard.due_markers(SPACE).next().is_some()).unwrap());
    assert!(store.record(&marker).extras.named.starting_at(0).eq(&list));

    store.remove(&marker);
    assert!(!store.record(&marker).is_marker());
}

#[test]
fn a_marker_waits_until_all_named_objects_are_uploaded() {
    let mut store = Store::new();
    let [done, running] = ["done", "running"].map(|name| store.put_uploading(name, 1));
    let (manual, open) = (store.put("manual", 1, Manual, None), id("open", 1));
    store.open(&open, terms(Auto, None)).unwrap();
    store.end(&done, found()).unwrap();

    assert_eq!(judge(&store, &[&done], Round::First), ("uploaded".into(), vec![]));
    assert_eq!(judge(&store, &[&open], Round::First), ("waiting, is not uploaded yet: open".into(), vec![]));
    let report = judge(&store, &[&done, &running, &manual], Round::Later);
    assert_eq!(report, ("waiting, is not uploaded yet: running".into(), vec![manual]));
}

#[test]
fn a_failed_upload_starts_again_in_the_first_round_and_fails_the_marker_in_a_later_one() {
    let mut store = Store::new();
    let [refused, clashed] = ["refused", "clashed"].map(|name| store.put_uploading(name, 1));
    store.end(&refused, failed(100)).unwrap();
    store.end(&clashed, UploadEnd::Conflict(Detail::default())).unwrap();

    for (id, expected) in [
        (&refused, "broken, is in state failed: refused: 403"),
        (&clashed, "unrecoverable, is in state conflict: clashed"),
    ] {
        assert_eq!(judge(&store, &[id], Round::Later), (expected.into(), vec![]));
    }
    let (_, started) = judge(&store, &[&refused, &clashed], Round::First);
    assert_eq!(started, [refused, clashed]);
}

#[test]
fn the_report_names_an_object_that_can_never_be_uploaded() {
    let mut store = Store::new();
    let [done, deleted, running] = ["done", "deleted", "running"].map(|name| store.put_uploading(name, 1));
    let never = store.put("never", 1, Never, None);
    let expired = store.put("expired", 1, Manual, Some(1));
    store.end(&done, found()).unwrap();
    store.end(&deleted, found()).unwrap();
    store.remove(&deleted);
    store.wait(2);

    for (id, expected) in [
        (&deleted, "unrecoverable, is missing: deleted"),
        (&id("unknown", 1), "unrecoverable, is missing: unknown"),
        (&id("done", 2), "unrecoverable, was replaced: done"),
        (&never, "unrecoverable, is in state never: never"),
        (&expired, "unrecoverable, is in state expired: expired"),
    ] {
        let (text, _) = judge(&store, &[&running, id, &done], Round::First);
        assert!(text.starts_with(expected), "{text}");
    }
}

#[test]
fn the_largest_piece_of_a_list_fits_into_a_log_entry() {
    let widest = id(&longest_key(), u64::MAX);
    let each = named_bytes(&named(&widest));
    let per_call = u32::try_from(NAMED_BYTES_PER_CALL_MAX / each).unwrap();
    let names = vec![named(&widest); per_call as usize];
    let command = ObjectCommand::Name { object: widest, offset: u32::MAX, names };
    Entry { at: LogTime(u64::MAX), commands: vec![quarry_meta_state::shard::ShardCommand::from(command)] }
        .encode()
        .unwrap();
}

#[test]
fn a_shard_that_is_full_of_lists_refuses_another_until_a_marker_is_deleted() {
    let mut store = Store::new();
    store.checked = false;
    let name = named(&id(&longest_key(), 1));
    let fitting = NAMED_BYTES_PER_SHARD_MAX / named_bytes(&name) / u64::from(NAMED_MAX);
    let list = vec![name; NAMED_MAX as usize];

    for number in 0..=fitting {
        let marker = id(&format!("marker-{number}"), 1);
        store.open_marker(&marker, terms(Manual, None), NAMED_MAX).unwrap();
        if number == fitting {
            assert_eq!(store.name(&marker, 0, &list), Err(ObjectRefusal::TooManyNames));
            store.remove(&id("marker-0", 1));
        }
        store.name(&marker, 0, &list).unwrap();
        // The lists of sessions and of published markers both count.
        if number % 2 == 0 {
            store.publish(&marker, 0).unwrap();
        }
    }
}
