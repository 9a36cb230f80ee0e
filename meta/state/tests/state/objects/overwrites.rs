//! Overwrites: the conditions of a put, and what a version inherits (*Overwritten stays overwritten*).

use super::fixture::{LENGTH, Store, found, id, terms, uploaded};
use quarry_meta_state::shard::objects::{
    Condition, ExtraTerms, NextStep, ObjectCommand, ObjectId, ObjectRefusal, OriginRequest, Overwrite, SeenObject,
    UploadEnd,
};
use quarry_wire::object::{
    OriginKind::{Azure, S3},
    UploadMode::{self, Auto, Manual, Never},
    UploadState,
};

/// The end of a lease at 1,000 ms, with the clock margin.
const LEASE_END: u64 = 1_801_000;

impl Store {
    /// Opens a session that may overwrite, and writes its page.
    pub(super) fn open_over(
        &mut self,
        id: &ObjectId,
        (upload, hold_ms): (UploadMode, Option<u64>),
        condition: Condition,
    ) -> Result<(), ObjectRefusal> {
        let in_origin = if let Condition::Found(version) = condition { Some(version.clock) } else { None };
        let extra = ExtraTerms { overwrite: Some(Overwrite { condition, in_origin }), ..ExtraTerms::default() };
        let (request, object) = (self.request(), id.clone());
        self.run(ObjectCommand::OpenWith { request, object, terms: terms(upload, hold_ms), extra }).map(drop)
    }

    fn start(&mut self, clock: u64, condition: Condition) -> Result<ObjectId, ObjectRefusal> {
        let id = id("latest", clock);
        self.open_over(&id, (Auto, None), condition)?;
        self.write(&id, 0, LENGTH).unwrap();
        Ok(id)
    }

    pub(crate) fn overwrite(&mut self, clock: u64, upload: UploadMode, hold_ms: Option<u64>) -> ObjectId {
        let id = id("latest", clock);
        self.open_over(&id, (upload, hold_ms), Condition::Any).unwrap();
        self.write(&id, 0, LENGTH).unwrap();
        self.publish(&id, LENGTH).unwrap();
        id
    }

    fn put_uploaded(&mut self, clock: u64) -> ObjectId {
        let id = self.put_uploading("latest", clock);
        self.end(&id, found()).unwrap();
        id
    }
}

#[test]
fn one_publish_swaps_the_version_and_frees_the_old_pages() {
    let mut store = Store::new();
    let old = store.put("latest", 1, Auto, None);
    let (new, removals) = (store.start(2, Condition::Any).unwrap(), store.shard.removals());
    assert!(store.exists(&old) && store.pages() == 2);
    store.publish(&new, LENGTH).unwrap();
    assert!(!store.exists(&old) && store.pages() == 1 && store.shard.removals() > removals);
    assert!(matches!(store.publish(&old, LENGTH), Err(ObjectRefusal::Exists(_))), "a late duplicate swaps nothing");
    assert!(matches!(store.open(&id("latest", 3), terms(Auto, None)), Err(ObjectRefusal::Exists(_))));

    store.remove(&new);
    assert!(!store.exists(&new), "neither version was sent to the origin");
}

#[test]
fn a_conditional_delete_is_refused_while_the_key_has_a_record_of_another_version() {
    let mut store = Store::new();
    let delete = |store: &mut Store, object: &ObjectId, is_found| {
        let request = store.request();
        store.run(ObjectCommand::DeleteIf { request, object: object.clone(), is_found }).map(drop)
    };
    let (old, new) = (store.put("latest", 1, Auto, None), store.overwrite(2, Auto, None));
    for is_found in [false, true] {
        assert_eq!(delete(&mut store, &old, is_found), Err(ObjectRefusal::VersionMismatch(Some(new.version))));
    }
    assert!(store.exists(&new) && store.pages() == 1);
    delete(&mut store, &new, false).unwrap();
    delete(&mut store, &old, false).unwrap();
    assert!(!store.exists(&new) && !store.exists(&old));
    delete(&mut store, &old, true).unwrap();
    assert_eq!(delete(&mut store, &new, true), Err(ObjectRefusal::VersionMismatch(None)), "a tombstone has the key");
}

#[test]
fn a_condition_must_hold_at_the_open_and_at_the_publish() {
    let mut store = Store::new();
    let first = id("latest", 1).version;
    assert_eq!(store.start(9, Condition::Version(first)), Err(ObjectRefusal::VersionMismatch(None)));
    let late = store.start(2, Condition::Absent).unwrap();
    store.put("latest", 1, Auto, None);
    assert!(matches!(store.publish(&late, LENGTH), Err(ObjectRefusal::Exists(_))));
    assert!(matches!(store.start(3, Condition::Absent), Err(ObjectRefusal::Exists(_))));

    let [winner, loser] = [4, 5].map(|clock| store.start(clock, Condition::Version(first)).unwrap());
    store.publish(&winner, LENGTH).unwrap();
    assert_eq!(store.publish(&loser, LENGTH), Err(ObjectRefusal::VersionMismatch(Some(winner.version))));
    assert_eq!((store.pages(), store.shard.object_totals().sessions), (1, 0));
}

#[test]
fn a_version_that_only_the_origin_has_is_expected_until_the_key_has_had_a_record() {
    let mut store = Store::new();
    let theirs = id("latest", 1);
    let [winner, loser] = [2, 3].map(|clock| store.start(clock, Condition::Found(theirs.version)).unwrap());
    store.publish(&winner, LENGTH).unwrap();
    assert_eq!(store.judge(&winner, S3, 0, Some(uploaded(&theirs))), NextStep::Upload);
    store.remove(&winner);
    store.head(&winner, S3, 0, None);
    assert_eq!(store.publish(&loser, LENGTH), Err(ObjectRefusal::VersionMismatch(None)));
}

#[test]
fn a_successor_replaces_or_deletes_an_earlier_version_and_no_other_object() {
    let mut store = Store::new();
    let first = store.put_uploaded(2);
    store.overwrite(3, Auto, None);
    let last = store.overwrite(1, Auto, None);
    let others = [SeenObject { uploaded_as: None, ..uploaded(&first) }, uploaded(&id("latest", 9))];
    assert_eq!(store.judge(&last, S3, 0, Some(uploaded(&first))), NextStep::Upload);
    for other in others.clone() {
        let step = store.judge(&last, S3, 0, Some(other));
        assert!(matches!(step, NextStep::Propose(ObjectCommand::EndUpload { end: UploadEnd::Conflict(_), .. })));
    }
    store.remove(&last);
    assert_eq!(store.judge(&last, S3, 0, Some(uploaded(&first))), NextStep::Delete);
    for other in others {
        assert!(matches!(store.judge(&last, S3, 0, Some(other)), NextStep::Propose(ObjectCommand::Settle { .. })));
    }
}

#[test]
fn an_upload_and_a_delete_wait_for_the_unanswered_commit_of_an_earlier_version() {
    let mut store = Store::new();
    let old = store.put_uploading("latest", 1);
    store.lease_commit(&old, 1_000).unwrap();
    let new = store.overwrite(2, Auto, None);
    assert_eq!(Vec::from_iter(store.record(&new).inherited_uploads()), [(old.version, "u1")]);
    store.head(&new, S3, LEASE_END - 1, Some(uploaded(&old)));
    assert!(store.begin(&new, "u2").is_err() && store.record(&new).inherited_uploads().next().is_none());

    let waiting = store.shard.clone();
    store.head(&new, S3, LEASE_END, Some(uploaded(&old)));
    assert_eq!(store.judge(&new, S3, LEASE_END, Some(uploaded(&old))), NextStep::Upload);
    store.begin(&new, "u2").unwrap();

    store.shard = waiting;
    store.remove(&new);
    assert!(!store.settles(&new, Azure, LEASE_END - 1) && store.settles(&new, Azure, LEASE_END));
}

#[test]
fn the_reply_to_an_earlier_commit_ends_the_wait_of_any_successor() {
    let mut store = Store::new();
    let old = store.put_uploading("latest", 1);
    let lease = store.lease_commit(&old, 1_000).unwrap();
    store.overwrite(2, Auto, None);
    let new = store.overwrite(3, Auto, None);
    let NextStep::Propose(wait) = store.judge(&new, S3, 0, None) else { panic!("it does not wait") };
    store.run(wait.clone()).unwrap();
    store.give_back(&old, lease);
    assert!(store.run(wait).is_err() && store.record(&new).due_at == Some(store.shard.log_time()));
    store.head(&new, S3, 0, None);
    assert_eq!(store.judge(&new, S3, 0, None), NextStep::Upload);
}

#[test]
fn a_long_series_of_overwrites_and_deletes_keeps_every_lease_in_bounded_space() {
    let mut store = Store::new();
    let mut last = store.put_uploading("latest", 1);
    store.lease_commit(&last, 1_000).unwrap();
    for clock in 2..12 {
        store.remove(&last);
        store.lease(&last, OriginRequest::Delete, 5).unwrap();
        last = store.overwrite(clock, Auto, None);
    }
    store.remove(&last);
    assert!(!store.settles(&last, Azure, LEASE_END - 1) && store.settles(&last, Azure, LEASE_END));
}

#[test]
fn only_a_put_that_uploads_at_once_takes_over_a_tombstone() {
    let mut store = Store::new();
    let old = store.put_uploaded(1);
    store.remove(&old);
    for upload in [Manual, Never] {
        let refused = store.open_over(&id("latest", 2), (upload, None), Condition::Any);
        assert!(matches!(refused, Err(ObjectRefusal::Exists(_))));
    }
    assert_eq!(store.start(2, Condition::Version(old.version)), Err(ObjectRefusal::VersionMismatch(None)));
    let new = store.start(2, Condition::Absent).unwrap();
    store.publish(&new, LENGTH).unwrap();
    assert_eq!(store.judge(&new, S3, 0, Some(uploaded(&old))), NextStep::Upload);
}

#[test]
fn a_successor_that_is_not_uploaded_expires_and_still_hides_the_earlier_version() {
    for upload in [Manual, Never] {
        let mut store = Store::new();
        let old = store.put_uploaded(1);
        let new = store.overwrite(2, upload, Some(100));
        store.wait(100);
        assert_eq!((store.state(&new), store.pages()), (UploadState::Expired, 0));
        store.remove(&new);
        assert_eq!(store.judge(&new, S3, 0, Some(uploaded(&old))), NextStep::Delete);
    }
}

#[test]
fn a_restored_shard_keeps_the_inheritance_and_spares_a_version_from_after_its_backup() {
    let mut store = Store::new();
    let old = store.put_uploaded(1);
    let new = store.overwrite(2, Never, None);
    let backup = store.shard.clone();
    store.restore(backup);
    store.remove(&new);
    assert_eq!(store.judge(&new, S3, 0, Some(uploaded(&old))), NextStep::Delete);
    let later = store.judge(&new, S3, 0, Some(uploaded(&id("latest", 3))));
    assert!(matches!(later, NextStep::Propose(ObjectCommand::Defer { .. })), "{later:?}");
}
