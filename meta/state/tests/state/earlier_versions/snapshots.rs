//! The bytes of snapshots and commands of earlier versions.

use super::{create, oldest, oldest_with, store_of_version_8};
use crate::{
    bench::{Bench, GEN, SPACE, entry},
    directory::Bench as DirectoryBench,
    durable::fixture::{BULK, Cluster, page},
    objects::fixture::{LENGTH, POLICY, Store, failed, found, id, terms},
    snapshots::populate,
};
use quarry_meta_state::{
    Directory, RequestId, SNAPSHOT_SINCE, Shard, StateVersion,
    directory::{DirectoryCommand, DirectoryOutcome, Policy, namespaces::NamespaceRefusal},
    shard::{
        ColdVictim, Mode, Settings, ShardCommand, Version9Command,
        durable::{DurableCommand, Terms},
        objects::{ObjectCommand, OriginRequest},
    },
};
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, ShardId, SlotIndex},
    limits::HOLD_MAX,
    object::{
        ObjectPolicy,
        UploadMode::{Manual, Never},
    },
    units::{LogTime, SlotCount},
};

#[test]
fn the_bytes_of_a_known_state_of_version_6_never_change() {
    let shard = populate(oldest(3)).shard;
    assert_eq!(hex::encode(shard.hash()), "9635f006c1fa01045448d6981f8209c0ab6b263e022bb092fbfee78e9b78d27c");
    let bytes = shard.encode();
    for known in SNAPSHOT_SINCE..=StateVersion::OLDEST.number() {
        assert_eq!(Shard::decode(&[&bytes[..4], &known.to_le_bytes(), &bytes[6..]].concat()).as_ref(), Ok(&shard));
    }
}

#[test]
fn a_shard_writes_version_6_until_its_first_durable_command() {
    let mut bench = oldest(2);
    let grant = bench.grant(2);
    bench.commit(&grant, entry(0, "a", 1, Mode::Create)).unwrap();
    let before = bench.shard.encode();
    bench.apply(ShardCommand::Durable(DurableCommand::Enable));
    let after = bench.shard.encode();
    assert_eq!((before[4], after[4]), (6, 7));
    assert!(after[6..].starts_with(&before[6..]), "version 7 only appends");
    assert!(!Shard::decode(&before).unwrap().is_durable_enabled());
    assert_eq!(Shard::decode(&after).unwrap(), bench.shard);
}

#[test]
fn the_bytes_of_a_known_state_of_version_7_never_change() {
    let mut cluster = Cluster::on(oldest_with(3, Policy::new(Class::Durable, 2)), 3);
    cluster.put("deleted", 1, &[1, 2]);
    let backup = cluster.shard.encode();
    let orphan = cluster.put("orphan", 1, &[1, 2]);
    cluster.restore(&backup);
    cluster.inventory(1, &[&orphan]);
    cluster.delete("deleted").unwrap();
    let grant = cluster.grant_on(&[1, 2, 3], 2, Terms { copies: Some(3), hold: Some(HOLD_MAX), ..BULK }).unwrap();
    cluster.attest(&grant, &page(&grant, 1, "held", 1), &[1, 3]).unwrap();
    cluster.evacuate(3);
    let bytes = cluster.shard.encode();
    assert_eq!(Shard::decode(&bytes).unwrap(), cluster.shard);
    assert!((0..bytes.len()).all(|kept| Shard::decode(&bytes[..kept]).is_err()));
    // A different hash means that the snapshot format changed, which requires a new state version.
    assert_eq!(hex::encode(cluster.shard.hash()), "af56fb9f55c669ec4b36887882436f2aa14ed260a5cf03f9a9cc0ff686f0de52");
}

#[test]
fn a_shard_writes_version_7_until_its_first_object_command() {
    let mut store = Store::before_objects(oldest_with(0, POLICY), POLICY);
    let before = store.shard.encode();
    store.run(ObjectCommand::Enable { namespace: SPACE }).unwrap();
    let after = store.shard.encode();
    assert_eq!((before[4], after[4]), (7, 8));
    assert!(after[6..].starts_with(&before[6..]), "version 8 only appends");
    let old = Shard::decode(&before).unwrap();
    assert!(!old.is_objects_enabled() && !Shard::reshard(&[old], 2)[0].is_objects_enabled());
}

#[test]
fn the_directory_writes_version_6_until_its_first_namespace_of_objects() {
    let mut bench = DirectoryBench::on(Directory::new(), 1);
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
    assert_eq!(decoded.namespace(saved).unwrap().policy.slab_class(), Class::Durable);
    // A different hash means that the snapshot format changed, which requires a new state version.
    assert_eq!(hex::encode(decoded.hash()), "fff02a2312527060dd890f0793aa36a0b16c5a8577bc4a24dd54a77ec4d2be05");
}

#[test]
fn the_bytes_of_a_known_state_of_version_8_never_change() {
    let (mut store, open) = (store_of_version_8(), id("open", 1));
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
fn the_bytes_of_a_known_state_of_version_12_never_change() {
    let mut shard = Shard::new(ShardId(1), Settings::new(GEN, 1));
    shard.apply(LogTime(0), ShardCommand::EnableVersion12);
    let bench = populate(Bench::on(shard, 3, Policy { least: 1, ..Policy::new(Class::Cache, 3) }));
    assert_eq!(hex::encode(bench.shard.hash()), "18ef73b67a3561bbe9847e562b6bddd9b603656d0fbac0ef8a76151f8c3321ab");
}

#[test]
fn the_bytes_of_a_known_state_of_version_13_never_change() {
    let mut shard = Shard::new(ShardId(1), Settings::new(GEN, 1));
    shard.apply(LogTime(0), ShardCommand::EnableVersion13);
    let bench = populate(Bench::on(shard, 3, Policy { least: 1, ..Policy::new(Class::Cache, 3) }));
    assert_eq!(hex::encode(bench.shard.hash()), "c6c7e6263ca01f466f9134c835b15295e11b73f60756d9daf4b14fc255711a3b");
}

#[test]
fn version_9_has_fixed_bytes_and_keeps_the_earlier_versions_apart() {
    let version = |bytes: &[u8]| u16::from_le_bytes([bytes[4], bytes[5]]);
    let mut bench = oldest(1);
    bench.apply(ShardCommand::Version9(Version9Command::Enable));
    for is_durable in [false, true] {
        let bytes = bench.shard.encode();
        let decoded = Shard::decode(&bytes).unwrap();
        assert_eq!((version(&bytes), decoded.is_durable_enabled()), (9, is_durable));
        assert_eq!(decoded, bench.shard);
        bench.apply(ShardCommand::Durable(DurableCommand::Enable));
    }
    let mut directory = Directory::new();
    directory.apply(LogTime(0), DirectoryCommand::EnableVersion9);
    let decoded = Directory::decode(&directory.encode()).unwrap();
    assert!(decoded.has_entered(StateVersion::V9) && !decoded.is_objects_enabled());
    assert_eq!(version(&decoded.encode()), 9);

    let grant = bench.grant(1).id;
    let commands = [
        Version9Command::Enable,
        Version9Command::Evict { victims: vec![ColdVictim { grant, leased_until: Some(LogTime(7)) }] },
        Version9Command::Seal { grant, fill: SlotCount(3), abandoned: vec![SlotIndex(2)] },
    ];
    let encoded = commands.map(|it| quarry_meta_state::entry::encode_command(&ShardCommand::Version9(it)).unwrap());
    assert_eq!(encoded, [&[16, 0][..], &[16, 1, 1, 1, 1, 1, 1, 7], &[16, 2, 1, 1, 1, 3, 1, 2]]);
    assert_eq!(quarry_meta_state::entry::encode_command(&DirectoryCommand::EnableVersion9).unwrap(), [18]);
}

#[test]
fn version_10_only_appends() {
    let mut store = store_of_version_8();
    store.put("plain", 1, Never, None);
    store.apply(ShardCommand::Version9(Version9Command::Enable));
    let before = store.shard.encode();
    store.apply(ShardCommand::EnableVersion10);
    let after = store.shard.encode();
    assert_eq!((before[4], after[4]), (9, 10));
    assert!(after[6..].starts_with(&before[6..]) && !Shard::decode(&before).unwrap().has_entered(StateVersion::V10));

    let mut directory = Directory::new();
    directory.apply(LogTime(0), DirectoryCommand::EnableVersion10);
    let decoded = Directory::decode(&directory.encode()).unwrap();
    assert!(
        decoded.has_entered(StateVersion::V9) && decoded.has_entered(StateVersion::V10) && decoded.encode()[4] == 10
    );
}
