//! What every origin must do. The cases of one store share its server, each under its own prefix.

use crate::fixture::{CONTAINER, Object, Store, delete, head, key, later, list, now, open, passes_check};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use quarry_origin::{Change, FailureKind, ListRequest, OriginTime, Part};
use quarry_origin_emulators::{Emulator, Kind};
use quarry_wire::object::PAGE_PAYLOAD_BYTES;
use std::{io, panic::AssertUnwindSafe};

#[tokio::test]
async fn a_folder_conforms() {
    conforms(&Store::folder()).await;
}

#[tokio::test]
async fn azurite_conforms() {
    let mut store = Store::cloud(Kind::Azurite);
    conforms(&store).await;
    let Store::Cloud(emulator) = &mut store else { unreachable!() };
    failures_have_their_kinds(emulator).await;
}

#[tokio::test]
async fn moto_conforms() {
    let mut store = Store::cloud(Kind::Moto);
    conforms(&store).await;
    let Store::Cloud(emulator) = &mut store else { unreachable!() };
    a_delete_in_a_versioned_bucket_leaves_a_marker_over_our_version_only(emulator).await;
    failures_have_their_kinds(emulator).await;
}

#[tokio::test]
#[ignore = "needs MinIO; see tools/dev/emulators"]
async fn minio_conforms() {
    s3_store_conforms(Kind::Minio).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS; see tools/dev/emulators"]
async fn seaweedfs_conforms() {
    s3_store_conforms(Kind::SeaweedFs).await;
}

async fn s3_store_conforms(kind: Kind) {
    let mut store = Store::cloud(kind);
    conforms(&store).await;
    for _ in 0..20 {
        passes_check(&*store.open("check")).await;
    }
    let Store::Cloud(emulator) = &mut store else { unreachable!() };
    a_delete_in_a_versioned_bucket_leaves_a_marker_over_our_version_only(emulator).await;
    let refused = open(&emulator.url(CONTAINER), emulator.refuse_credentials()).check_writable().await;
    assert_eq!(refused.map_err(|error| error.kind), Err(FailureKind::Denied));
    a_directory_longer_than_a_page_hides_no_sibling(&store).await;
}

async fn a_directory_longer_than_a_page_hides_no_sibling(store: &Store) {
    let origin = &*store.open("edge");
    let mut names = ["run/model-b/w", "run/model.json", "run/model2", "run/z"].map(str::to_owned).to_vec();
    names.extend((0..1_010).map(|number| format!("run/model/{number}")));
    names.sort_unstable();
    for name in &names {
        store.put(&format!("edge/{name}"), b"");
    }
    for (prefix, after) in [("", ""), ("run/model", ""), ("run/", "run/model.json"), ("run/model", "run/model/5")] {
        let expected: Vec<_> =
            names.iter().filter(|it| it.starts_with(prefix) && it.as_str() > after).cloned().collect();
        for limit in [101, 1_000] {
            let found = list(origin, prefix, after, limit).await;
            assert!(found == expected, "{} of {}: {prefix:?} after {after:?} by {limit}", found.len(), expected.len());
        }
    }
}

async fn conforms(store: &Store) {
    let cases = [
        small_objects_keep_their_bytes_and_metadata(store).boxed_local(),
        two_uploaders_share_the_parts_of_one_object(store).boxed_local(),
        a_single_request_creates_once(store).boxed_local(),
        an_md5_counts_only_for_the_bytes_that_the_store_has(store).boxed_local(),
        the_first_commit_wins(store).boxed_local(),
        a_foreign_object_is_neither_replaced_nor_taken_for_ours(store).boxed_local(),
        a_commit_replaces_only_the_object_that_was_seen(store).boxed_local(),
        late_requests_are_refused(store).boxed_local(),
        a_delete_removes_only_the_object_that_was_seen(store).boxed_local(),
        a_part_with_wrong_bytes_is_not_staged(store).boxed_local(),
        odd_keys_are_stored_under_their_own_names(store).boxed_local(),
        listings_are_in_byte_order_at_any_page_size(store).boxed_local(),
        the_check_passes_and_leaves_no_object(store).boxed_local(),
        hidden_files_are_replaced_and_removed_and_never_listed(store).boxed_local(),
    ];
    let mut failures = 0;
    for case in cases {
        failures += u32::from(AssertUnwindSafe(case).catch_unwind().await.is_err());
    }
    assert_eq!(failures, 0, "cases failed");
}

async fn hidden_files_are_replaced_and_removed_and_never_listed(store: &Store) {
    let origin = &*store.open("hidden");
    let names = ["00/a", "00/b", "7f/a", "ff/a"].map(|name| format!(".quarry/checksums/{name}"));
    for name in &names {
        assert_eq!(origin.read_hidden(name).await, Ok(None));
        for bytes in ["first", "second"].map(Bytes::from) {
            origin.write_hidden(name, bytes.clone()).await.expect("it is written");
            assert_eq!(origin.read_hidden(name).await, Ok(Some(bytes)));
        }
    }
    let keys = [".a", ".quarry-x", "a", "b/c"];
    keys.iter().for_each(|key| store.put(&format!("hidden/{key}"), b"x"));
    for limit in [1, 3, 100] {
        assert_eq!(list(origin, "", "", limit).await, keys);
    }
    for _ in 0..2 {
        assert_eq!(origin.remove_hidden(&names[0]).await, Ok(()));
        assert_eq!(origin.read_hidden(&names[0]).await, Ok(None));
    }
}

async fn an_md5_counts_only_for_the_bytes_that_the_store_has(store: &Store) {
    let origin = &*store.open("md5");
    let put = async |object: &Object| {
        assert_eq!(origin.put(&object.upload, object.bytes.clone(), later(origin).await).await.change, Change::Done);
        head(origin, object.upload.key.as_str()).await.expect("it exists").md5
    };
    let old = Object::new("key", "old");
    assert_eq!(put(&old).await, old.upload.md5);
    store.put("md5/key", b"new");
    assert_eq!(head(origin, "key").await.expect("it exists").md5, None);
    if let Store::Cloud(_) = store {
        // The same request as that of a program which stores other bytes under a copy of the metadata.
        let mut edited = Object::new("edited", "new");
        edited.upload.md5 = old.upload.md5;
        assert_eq!(put(&edited).await, None);
    }
}

async fn small_objects_keep_their_bytes_and_metadata(store: &Store) {
    let origin = &*store.open("small");
    for (name, bytes) in [("empty", ""), ("one", "1"), ("deep/er/ten", "0123456789")] {
        assert_eq!(head(origin, name).await, None);
        let mut object = Object::new(name, bytes);
        let stored = object.put(origin).await;
        assert_eq!((stored.length, stored.uploaded_as), (bytes.len() as u64, object.identity()));
        assert_eq!(stored.md5, object.upload.md5);
        assert_eq!(stored.content_type, object.upload.content_type);
        // SeaweedFS may drop a pair whose value is empty.
        let is_kept = |(_, value): &(&str, &str)| !value.is_empty() || !store.is(Kind::SeaweedFs);
        let [found, sent] =
            [&stored.metadata, &object.upload.metadata].map(|it| Vec::from_iter(it.iter().filter(is_kept)));
        assert_eq!(found, sent);
        let listed =
            origin.list(ListRequest { prefix: name, after: "", resume: None, limit: 1 }).await.expect("a listing");
        // Headers have whole seconds.
        let times = listed.entries[0].modified.zip(stored.modified).expect("both have a time");
        assert!(times.0.0.abs_diff(times.1.0) <= 1000, "{times:?}");
        assert_eq!(origin.read(&key(name), &stored.etag, 0..stored.length).await, Ok(object.bytes));
        assert_eq!(store.get(&format!("small/{name}")), Some(bytes.into()));
    }
    let (ten, etag) = (key("deep/er/ten"), head(origin, "deep/er/ten").await.expect("it exists").etag);
    assert_eq!(origin.read(&ten, &etag, 3..7).await, Ok("3456".into()));
    assert_eq!(origin.read(&ten, &etag, 3..11).await.map_err(|error| error.kind), Err(FailureKind::Refused));
    assert_eq!(head(origin, "deep/er").await, None);
    assert_eq!(head(origin, "one/below").await, None);
}

async fn a_single_request_creates_once(store: &Store) {
    let origin = &*store.open("single");
    let put = async |object: &Object, end| origin.put(&object.upload, object.bytes.clone(), end).await;
    for (name, bytes) in [("empty", ""), ("deep/ten", "0123456789")] {
        let (first, second) = (Object::new(name, bytes), Object::new(name, "other"));
        let late = put(&first, OriginTime(now(origin).await.0 - 60_000)).await;
        assert!(matches!(late.change, Change::Failed(_)) && head(origin, name).await.is_none(), "{late:?}");
        let created = put(&first, later(origin).await).await;
        assert_eq!(put(&second, later(origin).await).await, Change::ConditionFailed.into());
        let stored = head(origin, name).await.expect("the object exists");
        assert_eq!((created.change, created.etag), (Change::Done, Some(stored.etag)));
        assert_eq!((stored.uploaded_as, stored.content_type), (first.identity(), first.upload.content_type));
        assert_eq!(store.get(&format!("single/{name}")), Some(bytes.into()));
    }
}

async fn two_uploaders_share_the_parts_of_one_object(store: &Store) {
    let (one, other) = (&*store.open("parts"), &*store.open("parts"));
    let part = usize::try_from(4 * PAGE_PAYLOAD_BYTES).expect("16 MiB");
    let mut bytes = (0..251).collect::<Vec<u8>>().repeat(2 * part / 251 + 1);
    bytes.extend(b"the end");
    let mut object = Object::new("model", bytes);
    object.begin(one).await;
    let upload = &object.upload;
    assert_eq!((upload.layout.parts(), one.staged(upload).await), (3, Ok(vec![])));

    let staging = tokio::try_join!(
        other.stage(upload, object.part(2)),
        one.stage(upload, object.part(2)),
        one.stage(upload, object.part(0))
    );
    let (last, again, first) = staging.expect("the parts are staged");
    assert_eq!(last, again);
    let early = object.commit(one, &[first.clone(), first.clone(), last]).await;
    assert!(matches!(&early, Change::Failed(error) if error.kind == FailureKind::PartsMissing), "{early:?}");

    // A new leader learns what is staged, and commits with the receipts from that list.
    let staged = other.staged(upload).await.expect("the parts are listed");
    let [(0, first), (2, last)] = &staged[..] else { panic!("{staged:?}") };
    let middle = other.stage(upload, object.part(1)).await.expect("the part is staged");
    assert_eq!(head(one, "model").await, None);
    assert!(list(one, "", "", 10).await.is_empty());
    assert_eq!(object.commit(other, &[first.clone(), middle, last.clone()]).await, Change::Done);

    let stored = head(one, "model").await.expect("it exists");
    let across = one.read(&upload.key, &stored.etag, part as u64 - 5..part as u64 + 5).await;
    assert_eq!(across, Ok(object.bytes.slice(part - 5..part + 5)));
    // A paused uploader sends its part after the commit. It may fail, but must not change the object.
    let _ = one.stage(upload, object.part(2)).await;
    assert_eq!(head(one, "model").await, Some(stored));
    assert!(store.get("parts/model").is_some_and(|found| found == object.bytes));
}

async fn the_first_commit_wins(store: &Store) {
    let (one, other) = (&*store.open("once"), &*store.open("once"));
    let (mut a, mut b) = (Object::new("key", "aaaa"), Object::new("key", "bbbb"));
    let (of_a, of_b) = (a.stage(one).await, b.stage(other).await);
    // The emulators do not serialise commits as the services do.
    let changes = match store {
        Store::Folder(_) => tokio::join!(a.commit(one, &of_a), b.commit(other, &of_b)),
        Store::Cloud(_) => (a.commit(one, &of_a).await, b.commit(other, &of_b).await),
    };
    let (winner, receipts) = match changes {
        (Change::Done, Change::ConditionFailed) => (a, of_a),
        (Change::ConditionFailed, Change::Done) => (b, of_b),
        changes => panic!("{changes:?}"),
    };
    let stored = head(one, "key").await.expect("it exists");
    assert_eq!((stored.uploaded_as, store.get("once/key")), (winner.identity(), Some(winner.bytes.to_vec())));
    // S3 repeats its reply to a completed upload.
    let repeated = if store.is(Kind::Moto) { Change::Done } else { Change::ConditionFailed };
    assert_eq!(winner.commit(one, &receipts).await, repeated);
    assert_eq!(head(one, "key").await, Some(stored));
}

async fn a_commit_replaces_only_the_object_that_was_seen(store: &Store) {
    let origin = &*store.open("replace");
    let first = Object::new("key", "first").put(origin).await;
    let mut stored = first.clone();
    for bytes in ["", "second"] {
        let mut object = Object::new("key", bytes);
        object.upload.replaces = Some(stored.etag);
        stored = object.put(origin).await;
        assert_eq!((stored.uploaded_as, store.get("replace/key")), (object.identity(), Some(bytes.into())));
    }
    // Moto ignores `If-Match` when it completes a multipart upload.
    for bytes in ["", "late"].into_iter().filter(|bytes| bytes.is_empty() || !store.is(Kind::Moto)) {
        let mut late = Object::new("key", bytes);
        late.upload.replaces = Some(first.etag.clone());
        let receipts = late.stage(origin).await;
        assert_eq!(late.commit(origin, &receipts).await, Change::ConditionFailed, "{bytes:?}");
        assert_eq!(head(origin, "key").await.as_ref(), Some(&stored));
    }
}

async fn a_foreign_object_is_neither_replaced_nor_taken_for_ours(store: &Store) {
    let origin = &*store.open("foreign");
    store.put("foreign/theirs", b"theirs");
    let mut object = Object::new("theirs", "ours");
    let receipts = object.stage(origin).await;
    assert_eq!(object.commit(origin, &receipts).await, Change::ConditionFailed);
    assert_eq!(store.get("foreign/theirs"), Some(b"theirs".into()));
    assert_eq!(head(origin, "theirs").await.map(|found| (found.length, found.uploaded_as)), Some((6, None)));

    let mut empty = Object::new("theirs", "");
    let receipts = empty.stage(origin).await;
    assert_eq!(empty.commit(origin, &receipts).await, Change::ConditionFailed);
    assert_eq!(store.get("foreign/theirs"), Some(b"theirs".into()));

    let ours = Object::new("replaced", "ours").put(origin).await;
    store.put("foreign/replaced", b"THEM");
    assert_eq!(head(origin, "replaced").await.map(|found| found.uploaded_as), Some(None));
    for (name, range) in [("replaced", 0..4), ("replaced", 0..0), ("absent", 0..4)] {
        assert_eq!(origin.read(&key(name), &ours.etag, range).await.map_err(|it| it.kind), Err(FailureKind::Changed));
    }
}

async fn late_requests_are_refused(store: &Store) {
    let origin = &*store.open("late");
    let is_late = |change: &Change| matches!(change, Change::Failed(error) if error.kind == FailureKind::Unavailable);
    let past = OriginTime(now(origin).await.0 - 1);
    let mut object = Object::new("key", "bytes");
    let receipts = object.stage(origin).await;
    let change = origin.commit(&object.upload, &receipts, past).await;
    assert!(is_late(&change) && head(origin, "key").await.is_none(), "{change:?}");

    assert_eq!(object.commit(origin, &receipts).await, Change::Done);
    let stored = head(origin, "key").await.expect("it exists");
    let change = origin.delete(&key("key"), &stored.etag, past).await;
    assert!(is_late(&change) && head(origin, "key").await.is_some(), "{change:?}");

    let mut aborted = Object::new("aborted", "bytes");
    let receipts = aborted.stage(origin).await;
    assert_eq!((origin.abort(&aborted.upload).await, origin.abort(&aborted.upload).await), (Ok(()), Ok(())));
    // Only the deadline fences a commit on Azure.
    if !store.is(Kind::Azurite) {
        let gone = if store.is(Kind::SeaweedFs) { Ok(vec![]) } else { Err(FailureKind::PartsMissing) };
        assert_eq!(origin.staged(&aborted.upload).await.map_err(|error| error.kind), gone);
        assert_ne!(aborted.commit(origin, &receipts).await, Change::Done);
        assert_eq!(head(origin, "aborted").await, None);
    }
}

async fn a_delete_removes_only_the_object_that_was_seen(store: &Store) {
    let origin = &*store.open("delete");
    let first = Object::new("a/b/key", "first").put(origin).await;
    assert_eq!(delete(origin, "a/b/key", &first).await, Change::Done);
    assert_eq!(store.get("delete/a/b/key"), None);
    assert_eq!(delete(origin, "a/b/key", &first).await, Change::ConditionFailed);

    let second = Object::new("a/b/key", "again").put(origin).await;
    assert_eq!(delete(origin, "a/b/key", &first).await, Change::ConditionFailed);
    assert_eq!(store.get("delete/a/b/key"), Some(b"again".into()));
    assert_eq!(delete(origin, "a/b/key", &second).await, Change::Done);
    // SeaweedFS removes empty directories in the background.
    if !store.is(Kind::SeaweedFs) {
        assert_eq!(Object::new("a", "no longer a folder").put(origin).await.length, 18);
    }
}

async fn a_part_with_wrong_bytes_is_not_staged(store: &Store) {
    let origin = &*store.open("wrong");
    let mut object = Object::new("key", "0123456789");
    object.begin(origin).await;
    let chunk = |text: &'static str| Ok(Bytes::from(text));
    for (chunks, cause) in [
        (vec![chunk("01234"), chunk("5678X")], "checksum"),
        (vec![chunk("01234")], "length"),
        (vec![chunk("0123456789"), chunk("0")], "length"),
        (vec![Err(io::Error::other("the disk failed"))], "the disk failed"),
    ] {
        let part = Part { body: stream::iter(chunks).boxed(), ..object.part(0) };
        let error = origin.stage(&object.upload, part).await.expect_err("the part is refused");
        assert!(error.why.contains(cause), "{error}");
        assert_eq!(origin.staged(&object.upload).await, Ok(vec![]));
    }
    let receipt = origin.stage(&object.upload, object.part(0)).await.expect("the part is staged");
    assert_eq!(object.commit(origin, &[receipt]).await, Change::Done);
    assert_eq!(store.get("wrong/key"), Some(b"0123456789".into()));
}

async fn odd_keys_are_stored_under_their_own_names(store: &Store) {
    let origin = &*store.open("odd +%41ä");
    let long = "x".repeat(255);
    let mut names = [" a b ", "a+b", "%2F%", "a?b=c#d", "&amp;<x>\"'", "größe/日本語/😀", "{tag}/~*:;,@$!()[]", &long];
    names.sort_unstable();
    let mut objects = Vec::new();
    for name in names {
        let stored = Object::new(name, name.to_owned()).put(origin).await;
        assert_eq!(store.get(&format!("odd +%41ä/{name}")), Some(name.into()), "{name}");
        assert_eq!(origin.read(&key(name), &stored.etag, 0..stored.length).await, Ok(name.to_owned().into()));
        assert_eq!(list(origin, name, "", 5).await, [name]);
        objects.push((name, stored));
    }
    assert_eq!(list(origin, "", "", 1).await, names);
    assert_eq!(list(origin, "", "a+b", 1_000).await, names[4..]);
    for (name, stored) in objects {
        assert_eq!(delete(origin, name, &stored).await, Change::Done, "{name}");
    }
}

async fn listings_are_in_byte_order_at_any_page_size(store: &Store) {
    let origin = &*store.open("list");
    let names = ["B", "a-b", "a.b/c", "a/b/c", "a/b0", "a/c", "a/d./e", "a0", "b", "z/z/z"];
    let long = format!("a/{0}/{0}/{0}", "l".repeat(200));
    for name in names.iter().chain(&[&long, ".quarry/own"]) {
        store.put(&format!("list/{name}"), name.as_bytes());
    }
    store.put("list0", b"outside the prefix");
    for limit in [1, 4, 1_000] {
        for (prefix, after) in
            [("", ""), ("a", ""), ("a/", ""), ("a/b", "a"), ("", "a/b"), ("a", "a/c"), ("c", ""), ("", "a-b")]
        {
            let expected: Vec<_> = names.into_iter().filter(|it| it.starts_with(prefix) && *it > after).collect();
            assert_eq!(list(origin, prefix, after, limit).await, expected, "{prefix:?} after {after:?} by {limit}");
        }
    }
    let page = origin.list(ListRequest { prefix: "a0", after: "", resume: None, limit: 9 }).await.expect("a page");
    let stored = head(origin, "a0").await.expect("it exists");
    assert_eq!((&page.entries[0].etag, page.entries[0].length), (&stored.etag, 2));
    let page = origin.list(ListRequest { prefix: "", after: "", resume: None, limit: 99 }).await.expect("a page");
    assert_eq!(Vec::from_iter(page.left_out.into_iter().map(|it| it.name)), [long]);
}

async fn the_check_passes_and_leaves_no_object(store: &Store) {
    let origin = &*store.open("check");
    passes_check(origin).await;
    assert_eq!(origin.check_create_once().await, Ok(true));
    assert!(list(origin, "", "", 10).await.is_empty());
    assert_eq!(store.get("check/.quarry/probe"), None);
    assert_eq!(quarry_origin::check(origin, true).await.len(), 1);

    let used = &*store.open("used");
    store.put("used/.quarry/own", b"bytes");
    assert_eq!(quarry_origin::has_objects(used).await, Ok(false));
    store.put("used/run/key", b"bytes");
    assert_eq!(quarry_origin::has_objects(used).await, Ok(true));
}

async fn a_delete_in_a_versioned_bucket_leaves_a_marker_over_our_version_only(emulator: &mut Emulator) {
    let origin = &*open(&emulator.create_container("versioned"), emulator.environment());
    emulator.enable_versioning("versioned");
    let first = Object::new("key", "ours").put(origin).await;
    assert_eq!(delete(origin, "key", &first).await, Change::Done);
    assert_eq!((head(origin, "key").await, emulator.versions("versioned")), (None, (1, 1)));
    assert!(list(origin, "", "", 10).await.is_empty());

    let second = Object::new("key", "ours").put(origin).await;
    emulator.put("versioned", "key", b"theirs");
    assert_eq!(delete(origin, "key", &second).await, Change::ConditionFailed);
    assert_eq!((emulator.get("versioned", "key"), emulator.versions("versioned")), (Some(b"theirs".into()), (3, 1)));
}

async fn failures_have_their_kinds(emulator: &mut Emulator) {
    let kinds = async |url: &str, environment| {
        let (origin, key) = (open(url, environment), key("key"));
        let list = origin.list(ListRequest { prefix: "", after: "", resume: None, limit: 1 }).await.err();
        let (head, read) = (origin.head(&key).await.err(), origin.read(&key, "etag", 0..1).await.err());
        [list, head, read, origin.check_writable().await.err()].map(|error| error.map(|error| error.kind))
    };
    let url = emulator.url(CONTAINER);
    let origin = &*open(&url, emulator.environment());
    emulator.put_parts(CONTAINER, "plain", &[&vec![1; 5 << 20], b"end"], 2);
    assert_eq!(head(origin, "plain").await.map(|found| found.length), Some((5 << 20) + 3));
    emulator.delete(CONTAINER, "plain");
    assert_eq!(head(origin, "plain").await, None);
    let mut object = Object::new("key", "bytes");
    let (receipts, not_after) = (object.stage(origin).await, later(origin).await);

    assert_eq!(kinds(&emulator.url("absent"), emulator.environment()).await, [Some(FailureKind::NoContainer); 4]);
    assert_eq!(kinds(&url, emulator.refuse_credentials()).await, [Some(FailureKind::Denied); 4]);
    emulator.kill();
    assert_eq!(kinds(&url, emulator.environment()).await, [Some(FailureKind::Unavailable); 4]);
    let unsent = open(&url, emulator.environment()).commit(&object.upload, &receipts, not_after).await;
    assert!(matches!(unsent, Change::Failed(_)), "{unsent:?}");
    emulator.restart();
    passes_check(&*open(&url, emulator.environment())).await;
}
