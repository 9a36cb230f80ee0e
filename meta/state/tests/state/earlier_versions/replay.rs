//! An entry has the outcome that it had in the version of its time. Otherwise replicas with different snapshots diverge.

use super::{create, oldest, oldest_with, store_of_version_8, store_of_version_12};
use crate::{
    bench::{REGION_BYTES, SLOT, SPACE, cases},
    cold::{assert_free_in, filled},
    directory::Bench as DirectoryBench,
    metadata::left_by_eviction,
    objects::{
        fixture::{failed, found, id, pending, uploaded},
        keeps::HOLD,
        random,
        replaced::{busy_key, due},
    },
    pin_runs, random_shard,
};
use proptest::{collection::vec, prelude::*};
use quarry_meta_state::{
    Directory, RequestId, StateVersion,
    directory::{DirectoryCommand, DirectoryOutcome, NamespaceCommand, Policy, namespaces::NamespaceRefusal},
    shard::{
        ColdVictim, EvictRefusal, PinRefusal, ShardCommand, ShardOutcome, Version9Command,
        objects::{MultipartStep, ObjectOutcome},
    },
};
use quarry_wire::{
    grant::Class,
    ids::NamespaceId,
    limits::{LOOKUP_MEMORY_PERCENT, OLD_PINS_PER_OWNER_MAX, OLD_PINS_PER_SHARD_MAX, QUARANTINE},
    object::{ObjectPolicy, OriginKind::Azure, UploadMode::Auto, UploadState},
    units::{LogTime, millis},
};
use std::time::Duration;

#[test]
fn the_eviction_of_version_6_quarantines_past_the_horizon() {
    let mut bench = oldest(1);
    let grant = filled(&mut bench, "k", 4);
    bench.tick(Some(bench.at + 9_000));
    bench.apply(ShardCommand::Evict { victims: vec![grant.id] });
    assert_free_in(&mut bench, 9_000 + millis(QUARANTINE));
    bench.drain();
}

#[test]
fn a_shard_of_version_6_evicts_no_durable_slab() {
    let mut bench = oldest_with(1, Policy::new(Class::Durable, 1));
    let grant = filled(&mut bench, "k", 1).id;
    let refused = EvictRefusal::NotCache { grant, class: Class::Durable };
    assert_eq!(bench.apply(ShardCommand::Evict { victims: vec![grant] }), ShardOutcome::Evict(vec![Err(refused)]));
}

#[test]
fn a_pin_that_ended_before_version_9_keeps_its_quarantine() {
    let mut bench = oldest(1);
    let grant = filled(&mut bench, "k", 2).id;
    let pin = bench.pin(1, &["k-0"], 60_000);
    bench.release(1, pin);
    bench.apply(ShardCommand::Version9(Version9Command::Evict {
        victims: vec![ColdVictim { grant, leased_until: None }],
    }));
    assert_free_in(&mut bench, millis(QUARANTINE));
}

#[test]
fn before_version_9_no_namespace_is_deleted() {
    let mut bench = DirectoryBench::on(Directory::new(), 0);
    bench.apply(create(1, "saved", &ObjectPolicy::new(None)));
    let delete = DirectoryCommand::Namespace(NamespaceCommand::Delete {
        request: RequestId { at: LogTime(0), random: 2 },
        name: "saved".into(),
        drop_unuploaded: false,
        abandon_origin: false,
    });
    assert_eq!(bench.apply(delete), DirectoryOutcome::Namespace(Err(NamespaceRefusal::OldVersion)));
}

#[test]
fn version_9_keeps_the_first_identity_of_a_folder_and_exempts_only_older_namespaces() {
    let (mut bench, objects) =
        (DirectoryBench::on(Directory::new(), 1), ObjectPolicy::new(Some("folder://saved".parse().unwrap())));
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
fn before_version_10_pins_have_lower_limits() {
    let mut bench = oldest(1);
    filled(&mut bench, "a", 1);
    let at = LogTime(bench.at);
    for number in 0..OLD_PINS_PER_SHARD_MAX {
        let owner = u8::try_from(number / OLD_PINS_PER_OWNER_MAX).unwrap();
        let requested = bench.pin_request(owner, &["a-0"], 60_000);
        // Bypass the per-step invariant checks, which would be too slow here.
        let outcome = bench.shard.apply(at, ShardCommand::Pin(requested));
        assert!(matches!(outcome, ShardOutcome::Pin(Ok(_))), "{outcome:?}");
    }
    let requested = bench.pin_request(0, &["a-0"], 1_000);
    let (limit, retry_after) = (u32::try_from(OLD_PINS_PER_OWNER_MAX).unwrap(), Duration::from_secs(60));
    assert_eq!(bench.pin_as(requested), Err(PinRefusal::OwnersPins { limit, retry_after }));
    let requested = bench.pin_request(200, &["a-0"], 1_000);
    let limit = u32::try_from(OLD_PINS_PER_SHARD_MAX).unwrap();
    assert_eq!(bench.pin_as(requested), Err(PinRefusal::ShardsPins { limit, retry_after }));
    bench.wait(60_000);
    assert_eq!(bench.shard.pins(), 0);
    bench.drain();
}

#[test]
fn before_version_10_the_attempt_that_is_recorded_last_becomes_the_part() {
    let (mut store, id) = (store_of_version_8(), id("model", 1));
    store.open_multipart(&id).unwrap();
    let [earlier, later] = [1, 2].map(|length| store.attempt(&id, length));
    for part in [later, earlier, earlier] {
        assert_eq!(store.step(&id, MultipartStep::RecordPart(1, part)), Ok(ObjectOutcome::PartRecorded(part)));
    }
    assert_eq!((Vec::from_iter(store.shard.recorded_parts(&id).unwrap()), store.pages()), (vec![(1, earlier)], 1));
}

#[test]
fn before_version_10_an_overwrite_cancels_the_upload() {
    let mut store = store_of_version_8();
    let [_, newest] = busy_key(&mut store, None);
    assert_eq!((due(&store), store.pages()), (vec![newest], 1));
    assert_eq!(store.shard.object_totals().oldest_due, Some(LogTime(store.at)));
}

#[test]
fn a_due_marker_expires_until_version_11() {
    let mut store = store_of_version_8();
    store.apply(ShardCommand::EnableVersion10);
    let early = store.put_marker("early", Auto);
    store.wait(HOLD);
    let late = store.put_marker("late", Auto);
    assert_eq!(store.shard.encode()[4], 10);
    store.apply(ShardCommand::EnableVersion11);
    store.wait(HOLD);
    assert_eq!([&early, &late].map(|it| store.state(it)), [UploadState::Expired, UploadState::Pending]);
    assert_eq!(store.shard.encode()[4], 11);

    let mut directory = Directory::new();
    directory.apply(LogTime(0), DirectoryCommand::EnableVersion11);
    let decoded = Directory::decode(&directory.encode()).unwrap();
    assert!(
        decoded.has_entered(StateVersion::V9)
            && decoded.has_entered(StateVersion::V10)
            && decoded.has_entered(StateVersion::V11)
    );
}

#[test]
fn before_version_12_an_evicted_slab_keeps_its_keys() {
    assert_eq!(left_by_eviction(oldest(2), 500), left_by_eviction(oldest(2), 1) + 8 * 499);
}

#[test]
fn before_version_12_the_pins_of_all_namespaces_have_one_limit() {
    let mut bench = oldest(1);
    let places = Vec::from_iter((0..23).map(|it| pin_runs::slab(&mut bench, &it.to_string(), 8)[0]));
    pin_runs::pin(&mut bench, 1, &places, &[]);
    let left = REGION_BYTES / 100 * LOOKUP_MEMORY_PERCENT - 23 * 8 * u64::from(SLOT);
    assert_eq!([SPACE, NamespaceId(2)].map(|namespace| bench.shard.pin_share(namespace).left_bytes()), [left; 2]);
}

#[test]
fn a_due_upload_expires_until_version_13() {
    let mut store = store_of_version_12();
    let [waiting, refused] = ["pending", "failed"].map(|name| store.put(name, 1, Auto, Some(HOLD)));
    store.end(&refused, failed(60_000)).unwrap();
    store.wait(HOLD);
    assert!(store.record(&refused).detail.as_str().ends_with("403"));
    let late = store.put("late", 1, Auto, Some(HOLD));
    assert_eq!(store.shard.encode()[4], 12);
    store.apply(ShardCommand::EnableVersion13);
    store.wait(HOLD);
    let states = [&waiting, &refused, &late].map(|it| store.state(it));
    assert_eq!(states, [UploadState::Expired, UploadState::Expired, UploadState::Pending]);
    assert_eq!(store.shard.encode()[4], 13);
}

#[test]
fn before_version_13_a_hold_that_ends_during_an_upload_waits_only_for_that_attempt() {
    for (end, state) in [(found(), UploadState::Uploaded), (pending(1), UploadState::Expired)] {
        let mut store = store_of_version_12();
        let id = store.put("model", 1, Auto, Some(5_000));
        store.begin(&id, "u1").unwrap();
        store.wait(3_600_000);
        assert_eq!((store.state(&id), store.pages(), store.shard.next_deadline()), (UploadState::Uploading, 1, None));
        store.end(&id, end).unwrap();
        assert_eq!((store.state(&id), store.pages()), (state, 0));
    }
}

#[test]
fn before_version_13_an_expired_object_is_watched_until_its_commit_has_landed_or_cannot_land() {
    for lands in [true, false] {
        let mut store = store_of_version_12();
        let id = store.put("model", 1, Auto, Some(5_000));
        store.begin(&id, "u1").unwrap();
        store.lease_commit(&id, 60_000).unwrap();
        store.end(&id, pending(10_000)).unwrap();
        store.wait(5_000);
        assert!(store.record(&id).needs_abort());
        store.head(&id, Azure, 5_000, None);
        assert_eq!(store.record(&id).due_at, Some(LogTime(store.at + 60_000)));
        store.head(&id, Azure, 1_860_000, if lands { Some(uploaded(&id)) } else { None });
        assert_eq!(store.state(&id), if lands { UploadState::Uploaded } else { UploadState::Expired });
        assert_eq!(store.shard.due_checks(SPACE).count(), 0);
        store.remove(&id);
        assert_eq!(store.exists(&id), lands, "only an object that the origin may hold leaves a tombstone");
    }
}

#[test]
fn before_version_13_a_hold_does_not_end_while_its_object_waits_for_a_replaced_upload() {
    let mut store = store_of_version_12();
    let [replaced, newest] = busy_key(&mut store, Some(5_000));
    store.wait(600_000);
    store.end(&replaced, found()).unwrap();
    store.wait(59_000);
    assert_eq!((store.state(&newest), store.pages()), (UploadState::Pending, 1));
    store.wait(1_000);
    assert_eq!(store.state(&newest), UploadState::Expired);
}

#[test]
fn any_history_of_objects_keeps_the_invariants_while_its_shard_is_raised() {
    let raises = [ShardCommand::EnableVersion10, ShardCommand::EnableVersion11, ShardCommand::ENTER_NEWEST];
    for seed in 0..cases().div_ceil(16) {
        random::run(seed, store_of_version_8(), |store, step| {
            // Half of the histories skip the versions in between.
            if step == 120 || seed % 2 == 1 && [40, 80].contains(&step) {
                store.apply(raises[step / 40 - 1].clone());
            }
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases() / 4, max_shrink_iters: 3_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_history_of_values_replays_to_the_same_state(steps in vec(random_shard::step(), 1..120), snapshot_after in 0usize..60) {
        random_shard::run(oldest(3), |victims| ShardCommand::Evict { victims }, steps, snapshot_after)?;
    }
}
