//! Clearing and deleting a namespace of objects: the shard's part, and the directory's.

use super::fixture::{LENGTH, Store, found, id, names, terms, uploaded};
use crate::{bench::SPACE, directory::Bench as DirectoryBench};
use quarry_meta_state::{
    Directory, RequestId, Shard,
    directory::{
        DirectoryCommand, DirectoryOutcome, FeedChange, NamespaceCommand, Policy, Remains, Removal, SettingsChange,
        namespaces::NamespaceRefusal,
    },
    shard::{
        Purged,
        objects::{NextStep, ObjectCommand, ObjectId, ObjectRefusal},
    },
};
use quarry_wire::{
    grant::Class,
    ids::{FeedNumber, Generation, NamespaceId},
    object::{
        ObjectPolicy,
        OriginKind::{Folder, S3},
        UploadMode::{Auto, Manual, Never},
    },
    units::LogTime,
};
use std::time::Duration;

const CLOSING: Removal = Removal::Closing { abandon_origin: false };
const PURGING: Removal = Removal::Purging { abandon_origin: false };
/// The end of the tests' leases.
const T: u64 = 60_000;

fn put_uploaded(store: &mut Store, name: &str) -> ObjectId {
    let id = store.put_uploading(name, 1);
    store.end(&id, found()).unwrap();
    id
}

fn keys(store: &Store) -> Vec<&str> {
    names(store.shard.list_objects(SPACE, b"", None))
}

#[test]
fn a_clear_leaves_no_tombstone_and_keeps_what_is_not_uploaded_unless_told() {
    let mut store = Store::new();
    put_uploaded(&mut store, "uploaded");
    let deleted = put_uploaded(&mut store, "deleted");
    store.remove(&deleted);
    store.put("manual", 1, Manual, None);
    store.put("never", 1, Never, None);
    assert_eq!(store.shard.remains(SPACE).unuploaded, 2);
    assert_eq!(store.clear(false), Purged { dropped: 1, kept: 2, after: None });
    assert_eq!(keys(&store), ["deleted", "manual", "never"]);
    assert_eq!(store.clear(true), Purged { dropped: 2, kept: 0, after: None });
    assert_eq!((keys(&store), store.pages()), (vec!["deleted"], 0));
    assert_eq!(store.judge(&deleted, S3, 0, Some(uploaded(&deleted))), NextStep::Delete);
    store.put("manual", 2, Manual, None);
}

#[test]
fn a_dropped_upload_is_aborted_and_waited_out_and_never_deleted_from_the_origin() {
    let mut store = Store::new();
    let [landed, lost] = ["landed", "lost"].map(|name| store.put_uploading(name, 1));
    for id in [&landed, &lost] {
        store.lease_commit(id, T).unwrap();
    }
    assert_eq!([store.clear(true).dropped, store.clear(true).dropped], [2, 0]);
    assert_eq!((store.pages(), store.shard.object_totals().expiries), (0, 0));
    assert!(store.record(&lost).needs_abort() && store.lease_commit(&lost, T).is_err());
    store.head(&landed, Folder, 0, Some(uploaded(&landed)));
    store.head(&lost, Folder, T - 1, None);
    assert_eq!(names(store.shard.released_objects(SPACE)), ["lost"]);

    let resharded = Shard::reshard(std::slice::from_ref(&store.shard), 2);
    assert_eq!(resharded.iter().map(|shard| shard.released_objects(SPACE).count()).sum::<usize>(), 1);
    store.head(&lost, Folder, T, None);
    assert!(store.shard.remains(SPACE).is_empty);
}

#[test]
fn a_closing_namespace_delays_publishes_until_it_is_in_use_again() {
    let (mut store, id) = (Store::new(), id("model", 1));
    store.open(&id, terms(Auto, None)).unwrap();
    store.follow_removal(Some(CLOSING));
    store.write(&id, 0, LENGTH).unwrap();
    assert_eq!(store.publish(&id, LENGTH), Err(ObjectRefusal::Closing));
    store.follow_removal(None);
    store.publish(&id, LENGTH).unwrap();
}

#[test]
fn a_delete_ends_sessions_and_waits_for_tombstones_unless_the_origin_is_abandoned() {
    for last in [None, Some(Removal::Purging { abandon_origin: true }), Some(Removal::Gone)] {
        let (mut store, open) = (Store::new(), id("open", 1));
        store.open(&open, terms(Auto, None)).unwrap();
        store.write(&open, 0, LENGTH).unwrap();
        put_uploaded(&mut store, "uploaded");
        let deleted = put_uploaded(&mut store, "deleted");
        store.remove(&deleted);
        store.follow_removal(Some(PURGING));
        assert_eq!(store.publish(&open, LENGTH), Err(ObjectRefusal::Ended));
        assert_eq!(store.open(&id("late", 1), terms(Auto, None)), Err(ObjectRefusal::UnknownNamespace(SPACE)));
        let late = ObjectCommand::DeleteFound { request: store.request(), object: id("late", 1) };
        assert_eq!(store.run(late), Err(ObjectRefusal::UnknownNamespace(SPACE)));
        store.purge();
        assert_eq!((keys(&store), store.pages()), (vec!["deleted"], 0));
        match last {
            None => store.head(&deleted, S3, 0, None),
            Some(_) => store.follow_removal(last),
        }
        store.purge();
        assert!(store.shard.remains(SPACE).is_empty);
        store.follow_removal(Some(Removal::Gone));
        assert!(!store.shard.holds_objects(SPACE) && store.shard.next_purge().is_none());
    }
}

/// A directory with the namespace of objects "saved".
struct Namespaces {
    bench: DirectoryBench,
    requests: u64,
}

impl Namespaces {
    fn new() -> Self {
        let mut new = Self { bench: DirectoryBench::new(0), requests: 0 };
        assert_eq!(new.create(), Ok(SPACE));
        new
    }

    fn request(&mut self) -> RequestId {
        self.requests += 1;
        RequestId { at: LogTime(0), random: self.requests }
    }

    fn apply(&mut self, command: DirectoryCommand) -> Result<NamespaceId, NamespaceRefusal> {
        let DirectoryOutcome::Namespace(outcome) = self.bench.apply(command) else { unreachable!() };
        outcome
    }

    fn run(&mut self, command: NamespaceCommand) -> Result<NamespaceId, NamespaceRefusal> {
        self.apply(DirectoryCommand::Namespace(command))
    }

    fn create(&mut self) -> Result<NamespaceId, NamespaceRefusal> {
        let (request, policy) = (self.request(), Policy::new(Class::Durable, 2));
        let objects = ObjectPolicy::new(Some("folder://saved".parse().unwrap()));
        self.apply(DirectoryCommand::CreateObjectNamespace { request, name: "saved".into(), policy, objects })
    }

    fn delete_command(&mut self, drop_unuploaded: bool) -> NamespaceCommand {
        NamespaceCommand::Delete {
            request: self.request(),
            name: "saved".into(),
            drop_unuploaded,
            abandon_origin: false,
        }
    }

    fn delete(&mut self, drop_unuploaded: bool) -> Result<NamespaceId, NamespaceRefusal> {
        let command = self.delete_command(drop_unuploaded);
        self.run(command)
    }

    fn empty(&self) -> Remains {
        Remains { feed: self.bench.directory.feed_position(), unuploaded: 0, tombstones: 0, is_empty: true }
    }

    /// The next step if one shard is empty, and the other differs from that by `change`.
    fn plan(&self, change: impl FnOnce(Remains) -> Remains) -> Option<NamespaceCommand> {
        self.bench.directory.plan_removal(SPACE, &[self.empty(), change(self.empty())])
    }

    fn phase_after(&mut self, step: Option<NamespaceCommand>) -> Option<Removal> {
        self.run(step.unwrap()).unwrap();
        self.bench.directory.removal(SPACE)
    }
}

#[test]
fn a_delete_is_called_off_for_an_unuploaded_object_and_an_older_count_decides_nothing() {
    let mut it = Namespaces::new();
    it.delete(false).unwrap();
    assert!(it.bench.directory.namespace(SPACE).is_some());
    assert_eq!(it.plan(|shard| Remains { feed: FeedNumber::default(), ..shard }), None);
    let stale = it.plan(|shard| shard);
    assert_eq!(it.phase_after(it.plan(|shard| Remains { unuploaded: 1, ..shard })), None);
    it.delete(false).unwrap();
    assert_eq!(it.phase_after(stale), Some(CLOSING));
    assert_eq!(it.phase_after(it.plan(|shard| Remains { is_empty: false, ..shard })), Some(PURGING));
}

#[test]
fn the_name_is_free_once_every_shard_is_empty_and_the_number_never_is() {
    let mut it = Namespaces::new();
    let (before, delete) = (it.bench.directory.feed_position(), it.delete_command(true));
    it.run(delete.clone()).unwrap();
    let directory = &it.bench.directory;
    assert!(directory.namespaces().next().is_none() && directory.object_policy(SPACE).is_some());
    assert_eq!(directory.changes_since(before).deleted_namespaces, [SPACE]);
    assert_eq!(it.create(), Err(NamespaceRefusal::Exists { id: SPACE }));
    assert_eq!(it.plan(|shard| Remains { is_empty: false, ..shard }), None);
    assert_eq!(it.phase_after(it.plan(|shard| shard)), Some(Removal::Gone));
    assert_eq!((it.delete(true), it.create()), (Err(NamespaceRefusal::Unknown), Ok(NamespaceId(2))));
    assert_eq!(it.run(delete), Ok(SPACE), "a late duplicate spares the new namespace");

    it.bench.apply(DirectoryCommand::RaiseGeneration { generation: Generation(2) });
    let restored = Directory::decode(&it.bench.directory.encode()).unwrap();
    assert_eq!(restored.namespace_named("saved").unwrap().id, NamespaceId(2));
    let feed = restored.feed_since(before, 9).entries;
    assert!(
        feed.iter().any(|entry| matches!(&entry.change, FeedChange::Removal(old, Removal::Gone) if old.id == SPACE))
    );
}

#[test]
fn the_option_overwrite_is_stored_and_a_late_create_does_not_set_it_again() {
    let mut it = Namespaces::new();
    let (policy, objects) = (Policy::new(Class::Durable, 2), ObjectPolicy::new(None));
    let create = NamespaceCommand::CreateOverwriting { request: it.request(), name: "other".into(), policy, objects };
    let namespace = it.run(create.clone()).unwrap();
    let restored = Directory::decode(&it.bench.directory.encode()).unwrap();
    assert!(restored.overwrites(namespace) && !restored.overwrites(SPACE));
    let change = SettingsChange { overwrite: Some(false), ..SettingsChange::default() };
    let set = NamespaceCommand::Set { request: it.request(), namespace, change };
    for command in [set, create] {
        it.run(command).unwrap();
    }
    assert!(!it.bench.directory.overwrites(namespace));
}

#[test]
fn a_change_keeps_the_other_settings_and_a_late_duplicate_undoes_nothing() {
    let mut it = Namespaces::new();
    let mut set = |change| NamespaceCommand::Set { request: it.request(), namespace: SPACE, change };
    let (hold, none) = (Some(Duration::from_secs(9)), SettingsChange::default());
    let first = set(SettingsChange { quota_bytes: Some(Some(1 << 20)), hold: Some(hold), upload: Some(Never), ..none });
    let second = set(SettingsChange { upload: Some(Manual), ..none });
    let third = set(SettingsChange { quota_bytes: Some(None), ..none });
    let before = it.bench.directory.feed_position();
    for command in [first.clone(), second, first] {
        it.run(command).unwrap();
    }
    let policy = it.bench.directory.object_policy(SPACE).unwrap();
    assert_eq!((policy.upload, policy.hold, policy.upload_parts), (Manual, hold, 16));
    assert_eq!(it.bench.directory.changes_since(before).namespaces[0].policy.quota_bytes, Some(1 << 20));
    it.run(third).unwrap();
    assert_eq!(it.bench.directory.namespace(SPACE).unwrap().policy.quota_bytes, None);
}
