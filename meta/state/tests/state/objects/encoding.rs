//! Snapshots of versions 8 to 10, and the size of their commands.

use super::fixture::{LENGTH, Store, digests, failed, found, id, terms};
use crate::{
    bench::{SPACE, version},
    directory::Bench as DirectoryBench,
};
use quarry_meta_state::{
    Directory, Entry, RequestId, Shard, StateVersion,
    directory::{DirectoryCommand, DirectoryOutcome, Policy, namespaces::NamespaceRefusal},
    shard::{
        ShardCommand, Version9Command,
        objects::{ObjectCommand, ObjectId, OriginRequest},
    },
};
use quarry_wire::{
    grant::Class,
    ids::NamespaceId,
    limits::KEY_BYTES_MAX,
    object::{
        OBJECTS_PER_CALL_MAX, ObjectKey, ObjectPolicy,
        UploadMode::{Manual, Never},
    },
    units::LogTime,
};

#[test]
fn a_shard_writes_version_7_until_its_first_object_command() {
    let mut store = Store::before_objects(Policy::new(Class::Durable, 2), 1);
    let before = store.shard.encode();
    store.run(ObjectCommand::Enable { namespace: SPACE }).unwrap();
    let after = store.shard.encode();
    assert_eq!((before[4], after[4]), (7, 8));
    assert!(after[6..].starts_with(&before[6..]), "version 8 only appends");
    let old = Shard::decode(&before).unwrap();
    assert!(!old.is_objects_enabled() && !Shard::reshard(&[old], 2)[0].is_objects_enabled());
}

fn create(random: u64, name: &str, objects: &ObjectPolicy) -> DirectoryCommand {
    let (request, policy) = (RequestId { at: LogTime(0), random }, Policy::new(Class::Cache, 2));
    DirectoryCommand::CreateObjectNamespace { request, name: name.into(), policy, objects: objects.clone() }
}

#[test]
fn the_directory_writes_version_6_until_its_first_namespace_of_objects() {
    let mut bench = DirectoryBench::new(1);
    let (request, policy) = (RequestId { at: LogTime(0), random: 1 }, Policy::new(Class::Durable, 2));
    bench.apply(DirectoryCommand::CreateNamespace { request, name: "values".into(), policy });
    assert_eq!(bench.directory.encode()[4], 6);

    let (objects, other) =
        (ObjectPolicy::new(Some("az://account/saved/run".parse().unwrap())), ObjectPolicy::new(None));
    let (values, saved) = (NamespaceId(1), NamespaceId(2));
    assert_eq!(bench.apply(create(2, "saved", &objects)), DirectoryOutcome::Namespace(Ok(saved)));
    assert_eq!(bench.apply(create(2, "saved", &other)), DirectoryOutcome::Namespace(Ok(saved)));
    assert_eq!(bench.apply(create(1, "values", &other)), DirectoryOutcome::Namespace(Ok(values)));
    let exists = DirectoryOutcome::Namespace(Err(NamespaceRefusal::Exists { id: values }));
    assert_eq!(bench.apply(create(3, "values", &other)), exists);
    let bytes = bench.directory.encode();
    let decoded = Directory::decode(&bytes).unwrap();
    assert_eq!((bytes[4], Vec::from_iter(decoded.object_policies())), (8, vec![(saved, &objects)]));
    assert_eq!(decoded.namespace(saved).unwrap().policy.class, Class::Durable);
    // A different hash means that the snapshot format changed, which requires a new state version.
    assert_eq!(hex::encode(decoded.hash()), "fff02a2312527060dd890f0793aa36a0b16c5a8577bc4a24dd54a77ec4d2be05");
}

#[test]
fn the_bytes_of_a_known_state_of_version_8_never_change() {
    let (mut store, open) = (Store::new(), id("open", 1));
    store.put("never", 1, Never, None);
    store.put("manual", 1, Manual, Some(5_000));
    let [refused, done, deleted] = ["failed", "uploaded", "deleted"].map(|name| store.put_uploading(name, 1));
    store.restore(store.shard.clone());
    store.end(&refused, failed(100)).unwrap();
    store.end(&done, found()).unwrap();
    store.lease_commit(&deleted, 7).unwrap();
    store.begin(&deleted, "u2").unwrap();
    store.lease(&deleted, OriginRequest::Commit { upload_id: "u2".into() }, 8).unwrap();
    store.remove(&deleted);
    store.lease(&deleted, OriginRequest::Delete, 9).unwrap();
    store.lease(&deleted, OriginRequest::DeleteVersion, 10).unwrap();
    store.open(&open, terms(Manual, Some(1))).unwrap();
    store.write(&open, 0, LENGTH).unwrap();
    let bytes = store.shard.encode();
    assert!((0..bytes.len()).all(|kept| Shard::decode(&bytes[..kept]).is_err()));
    // A different hash means that the snapshot format changed, which requires a new state version.
    assert_eq!(hex::encode(store.shard.hash()), "d1d6a51f4bb6b45ffdd4aee947d0a775569a1356bf4e36bfc2cdc63a0dd5e2c4");
}

#[test]
fn the_most_objects_of_one_call_fit_in_an_entry() {
    let key = ObjectKey::new(format!("{}kk", "k/".repeat(KEY_BYTES_MAX / 2 - 1))).unwrap();
    let widest = ObjectId { namespace: NamespaceId(u32::MAX), key, version: version(u64::MAX) };
    let command: ShardCommand = ObjectCommand::Persist(vec![widest; OBJECTS_PER_CALL_MAX]).into();
    let entry = Entry { at: LogTime(u64::MAX), commands: vec![command] };
    assert_eq!(Entry::decode(&entry.encode().unwrap()), Ok(entry));
}

#[test]
fn version_9_keeps_the_first_identity_of_a_folder_and_exempts_only_older_namespaces() {
    let (mut bench, objects) = (DirectoryBench::new(1), ObjectPolicy::new(Some("folder://saved".parse().unwrap())));
    let identify =
        |identity: &str| DirectoryCommand::IdentifyFolder { name: "saved".into(), identity: identity.into() };
    bench.apply(create(1, "old", &objects));
    bench.apply(identify("early"));
    assert!(bench.directory.folder_identity("saved").is_none());
    assert!(!bench.directory.requires_create_once(NamespaceId(1)));
    let enable = || DirectoryCommand::EnableVersion9;
    for command in [enable(), create(2, "new", &objects), enable(), identify("first"), identify("second")] {
        bench.apply(command);
    }
    let decoded = Directory::decode(&bench.directory.encode()).unwrap();
    assert_eq!(decoded.folder_identity("saved"), Some("first"));
    assert_eq!([1, 2].map(|id| decoded.requires_create_once(NamespaceId(id))), [false, true]);
}

#[test]
fn version_10_only_appends_and_keeps_digests_until_the_delete_also_through_resharding() {
    let (mut store, stated) = (Store::new(), id("stated", 1));
    let plain = store.put("plain", 1, Never, None);
    store.apply(ShardCommand::Version9(Version9Command::Enable));
    let before = store.shard.encode();
    store.apply(ShardCommand::EnableVersion10);
    let after = store.shard.encode();
    assert_eq!((before[4], after[4]), (9, 10));
    assert!(after[6..].starts_with(&before[6..]) && !Shard::decode(&before).unwrap().has_entered(StateVersion::V10));

    store.open(&stated, terms(Manual, None)).unwrap();
    store.write(&stated, 0, LENGTH).unwrap();
    for byte in [1, 2] {
        store.publish_with(&stated, digests(byte)).unwrap();
    }
    assert_eq!((store.record(&stated).digests(), &store.record(&plain).stated), (Some(&digests(1)), &None));
    let resharded = Shard::reshard(std::slice::from_ref(&store.shard), 1).remove(0);
    assert!(
        resharded.has_entered(StateVersion::V10)
            && resharded.object_version(&stated).unwrap().digests() == Some(&digests(1))
    );
    store.persist(&stated);
    store.begin(&stated, "u1").unwrap();
    store.remove(&stated);
    assert_eq!(store.record(&stated).stated, None);

    let mut directory = Directory::new();
    directory.apply(LogTime(0), DirectoryCommand::EnableVersion10);
    let decoded = Directory::decode(&directory.encode()).unwrap();
    assert!(
        decoded.has_entered(StateVersion::V9) && decoded.has_entered(StateVersion::V10) && decoded.encode()[4] == 10
    );
}
