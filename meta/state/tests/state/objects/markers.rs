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

#[test]
fn a_marker_is_published_only_with_its_whole_list_and_keeps_it_until_its_delete() {
    let (mut store, marker) = (Store::new(), id("marker", 1));
    let list = ["c", "a", "b"].map(|name| named(&id(name, 1)));
    store.open_marker(&marker, terms(Auto, None), 3).unwrap();
    store.write(&marker, 0, LENGTH).unwrap();
    assert_eq!(store.name(&marker, 1, &list[1..]), Err(ObjectRefusal::WrongNames));
    for _ in 0..2 {
        store.name(&marker, 0, &list[..2]).unwrap();
    }
    assert_eq!(store.publish(&marker, LENGTH), Err(ObjectRefusal::WrongNames));
    assert_eq!(store.name(&marker, 2, &list[1..]), Err(ObjectRefusal::WrongNames));
    store.name(&marker, 2, &list[2..]).unwrap();
    assert_eq!((store.shard.count_puts(SPACE, b"mark"), store.shard.count_puts(SPACE, b"a")), (1, 0));
    store.publish(&marker, LENGTH).unwrap();
    assert_eq!(store.name(&marker, 3, &list[..1]), Err(ObjectRefusal::Ended));

    store.restore(store.shard.clone());
    assert_eq!((names(store.shard.due_markers(SPACE)), store.shard.due_uploads(SPACE).count()), (vec!["marker"], 0));
    let resharded = Shard::reshard(std::slice::from_ref(&store.shard), 3);
    store.restore(resharded.into_iter().find(|shard| shard.due_markers(SPACE).next().is_some()).unwrap());
    assert!(store.record(&marker).extras.named.starting_at(0).eq(&list));
    store.remove(&marker);
    assert!(!store.record(&marker).is_marker());
}

#[test]
fn only_the_named_version_in_state_uploaded_lets_a_marker_go_and_every_fault_is_named() {
    let mut store = Store::new();
    let [done, deleted, running, refused, clashed] =
        ["done", "deleted", "running", "refused", "clashed"].map(|name| store.put_uploading(name, 1));
    let (manual, never) = (store.put("manual", 1, Manual, None), store.put("never", 1, Never, None));
    let (expired, open) = (store.put("expired", 1, Manual, Some(1)), id("open", 1));
    store.open(&open, terms(Auto, None)).unwrap();
    store.end(&done, found()).unwrap();
    store.end(&deleted, found()).unwrap();
    store.remove(&deleted);
    store.end(&refused, failed(100)).unwrap();
    store.end(&clashed, UploadEnd::Conflict(Detail::default())).unwrap();
    store.wait(2);
    let judge = |ids: &[&ObjectId], restart| {
        let (status, stopped) =
            store.shard.judge_named(SPACE, &Vec::from_iter(ids.iter().map(|it| named(it))), restart);
        let text = match status {
            NamedStatus::Uploaded => "uploaded".to_owned(),
            NamedStatus::Waiting(detail) => format!("waiting, {}", detail.as_str()),
            NamedStatus::Broken(detail) => format!("broken, {}", detail.as_str()),
            NamedStatus::Unrecoverable(detail) => format!("unrecoverable, {}", detail.as_str()),
        };
        (text.replace("a named object ", ""), stopped)
    };
    assert_eq!(judge(&[&done], true), ("uploaded".into(), vec![]));
    assert_eq!(judge(&[&open], true), ("waiting, is not uploaded yet: open".into(), vec![]));
    assert_eq!(
        judge(&[&done, &running, &manual], false),
        ("waiting, is not uploaded yet: running".into(), vec![manual])
    );
    assert_eq!(judge(&[&refused], false), ("broken, is in state failed: refused: 403".into(), vec![]));
    assert_eq!(judge(&[&clashed], false), ("unrecoverable, is in state conflict: clashed".into(), vec![]));
    assert_eq!(judge(&[&refused, &clashed], true).1, [refused, clashed]);
    for (id, expected) in [
        (&deleted, "unrecoverable, is missing: deleted"),
        (&id("unknown", 1), "unrecoverable, is missing: unknown"),
        (&id("done", 2), "unrecoverable, was replaced: done"),
        (&never, "unrecoverable, is in state never: never"),
        (&expired, "unrecoverable, is in state expired: expired"),
    ] {
        let (text, _) = judge(&[&running, id, &done], true);
        assert!(text.starts_with(expected), "{text}");
    }
}

#[test]
fn the_lists_of_a_shard_have_bounded_entries_and_a_bounded_sum() {
    let mut store = Store::new();
    store.checked = false;
    let widest = id(&format!("{}kk", "k/".repeat(KEY_BYTES_MAX / 2 - 1)), u64::MAX);
    let each = named_bytes(&named(&widest));
    let per_call = u32::try_from(NAMED_BYTES_PER_CALL_MAX / each).unwrap();
    let names = vec![named(&widest); per_call as usize];
    let command = ObjectCommand::Name { object: widest, offset: u32::MAX, names };
    Entry { at: LogTime(u64::MAX), commands: vec![quarry_meta_state::shard::ShardCommand::from(command)] }
        .encode()
        .unwrap();

    let key = id(&format!("{}kk", "k/".repeat(KEY_BYTES_MAX / 2 - 1)), 1);
    let (list, fitting) =
        (vec![named(&key); NAMED_MAX as usize], NAMED_BYTES_PER_SHARD_MAX / each / u64::from(NAMED_MAX));
    for number in 0..=fitting {
        let marker = id(&format!("marker-{number}"), 1);
        store.open_marker(&marker, terms(Manual, None), NAMED_MAX).unwrap();
        if number == fitting {
            assert_eq!(store.name(&marker, 0, &list), Err(ObjectRefusal::TooManyNames));
            store.remove(&id("marker-0", 1));
        }
        store.name(&marker, 0, &list).unwrap();
        if number % 2 == 0 {
            store.publish(&marker, 0).unwrap();
        }
    }
}
