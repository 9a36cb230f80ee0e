//! Digests in snapshots, and the size of the commands for objects.

use super::fixture::{LENGTH, Store, digests, id, terms};
use crate::bench::version;
use quarry_meta_state::{
    Entry, Shard, StateVersion,
    shard::{
        ShardCommand,
        objects::{ObjectCommand, ObjectId},
    },
};
use quarry_wire::{
    ids::NamespaceId,
    limits::KEY_BYTES_MAX,
    object::{
        DigestKind, Digests, OBJECTS_PER_CALL_MAX, ObjectKey,
        UploadMode::{Manual, Never},
    },
    units::LogTime,
};

#[test]
fn the_most_objects_of_one_call_fit_in_an_entry() {
    let key = ObjectKey::new(format!("{}kk", "k/".repeat(KEY_BYTES_MAX / 2 - 1))).unwrap();
    let widest = ObjectId { namespace: NamespaceId(u32::MAX), key, version: version(u64::MAX) };
    let command: ShardCommand = ObjectCommand::Persist(vec![widest; OBJECTS_PER_CALL_MAX]).into();
    let entry = Entry { at: LogTime(u64::MAX), commands: vec![command] };
    assert_eq!(Entry::decode(&entry.encode().unwrap()), Ok(entry));
}

#[test]
fn digests_stay_until_the_delete_also_through_resharding() {
    let (mut store, stated) = (Store::new(), id("stated", 1));
    let plain = store.put("plain", 1, Never, None);
    store.open(&stated, terms(Manual, None)).unwrap();
    store.write(&stated, 0, LENGTH).unwrap();
    for byte in [1, 2] {
        store.publish_with(&stated, digests(byte)).unwrap();
    }
    assert_eq!((store.record(&stated).digests(), &store.record(&plain).stated), (Some(&digests(1)), &None));
    let resharded = Shard::reshard(std::slice::from_ref(&store.shard), 1).remove(0);
    assert!(
        resharded.has_entered(StateVersion::NEWEST)
            && resharded.object_version(&stated).unwrap().digests() == Some(&digests(1))
    );
    store.persist(&stated);
    store.begin(&stated, "u1").unwrap();
    store.remove(&stated);
    assert_eq!(store.record(&stated).stated, None);
}

#[test]
fn a_computed_md5_is_stored_once_and_only_for_its_version() {
    let mut store = Store::new();
    let object = store.put("key", 1, Manual, None);
    let store_md5 = |object: &ObjectId, byte| ObjectCommand::StoreMd5 { object: object.clone(), md5: [byte; 16] };
    store.run(store_md5(&id("key", 2), 1)).unwrap_err();
    store.run(store_md5(&object, 2)).unwrap();
    store.run(store_md5(&object, 3)).unwrap_err();
    assert_eq!(store.record(&object).digests(), Some(&Digests::new().with(DigestKind::ComputedMd5, &[2; 16])));

    store.persist(&object);
    store.begin(&object, "u1").unwrap();
    store.remove(&object);
    store.run(store_md5(&object, 2)).unwrap_err();
    assert_eq!(store.record(&object).stated, None);
}
