//! What only a folder can meet: links, collisions, its lock and its own files.

use crate::fixture::{Object, Store, delete, head, key, later, list, now, open_with, passes_check};
use futures::{StreamExt as _, stream};
use quarry_origin::{Change, Expected, FailureKind, ListRequest, OriginTime, Part, Settings};
use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
};
use tokio::sync::oneshot;

fn store() -> (Store, PathBuf) {
    let store = Store::folder();
    let Store::Folder(root) = &store else { unreachable!() };
    let container = root.path().join("saved");
    (store, container)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).expect("a folder").map(|entry| entry.expect("an entry").path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

#[tokio::test]
async fn reads_create_nothing_and_the_root_must_exist() {
    let (store, container) = store();
    assert_eq!(quarry_origin::check(&*store.open(""), true).await[0].result, Ok(()));
    assert_eq!(head(&*store.open(""), "key").await, None);
    assert!(!container.exists());

    let origin = open_with("folder://saved", &Settings::with_environment(Some(container.clone()), [("", "")]));
    assert_eq!(origin.head(&key("key")).await.unwrap_err().kind, FailureKind::NoContainer);
    assert_eq!(origin.check_writable().await.unwrap_err().kind, FailureKind::NoContainer);
    assert!(!container.exists());
    let unset = quarry_origin::open(&"folder://saved".parse().unwrap(), &Settings::with_environment(None, [("", "")]));
    assert!(unset.unwrap_err().why.contains("origin.folder"));
}

#[tokio::test]
async fn a_commit_links_the_staged_file_and_a_delete_leaves_only_the_lock() {
    let (store, container) = store();
    let origin = &*store.open("");
    let mut object = Object::new("a/key", "bytes");
    let receipts = object.stage(origin).await;
    let staged = fs::metadata(container.join(".quarry/uploads").join(&object.upload.id).join("data")).unwrap();
    assert_eq!(object.commit(origin, &receipts).await, Change::Done);
    let file = fs::metadata(container.join("a/key")).unwrap();
    assert_eq!((file.ino(), file.nlink()), (staged.ino(), 1));
    assert_eq!(delete(origin, "a/key", &head(origin, "a/key").await.unwrap()).await, Change::Done);
    assert_eq!(files(&container), [container.join(".quarry/lock")]);
}

#[tokio::test]
async fn a_file_that_is_overwritten_in_place_is_no_longer_ours() {
    let (store, container) = store();
    let origin = &*store.open("");
    let ours = Object::new("key", "ours").put(origin).await;
    fs::write(container.join("key"), "THEM").unwrap();
    assert_eq!(head(origin, "key").await.unwrap().uploaded_as, None);
    assert_eq!(delete(origin, "key", &ours).await, Change::ConditionFailed);
}

#[tokio::test]
async fn symbolic_links_are_not_followed() {
    let (store, container) = store();
    let outside = container.with_file_name("outside");
    store.put("plain", b"plain");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "private").unwrap();
    symlink(&outside, container.join("dir")).unwrap();
    symlink(outside.join("file"), container.join("link")).unwrap();
    symlink(&outside, container.join(".quarry")).unwrap();
    let origin = &*store.open("");
    assert!(origin.check_writable().await.unwrap_err().why.contains("symbolic link"));
    fs::remove_file(container.join(".quarry")).unwrap();
    for name in ["link", "dir/file", "dir/new"] {
        assert!(origin.head(&key(name)).await.unwrap_err().why.contains("symbolic link"));
        assert!(origin.read(&key(name), "etag", 0..1).await.unwrap_err().why.contains("symbolic link"));
        assert!(origin.begin(&Object::new(name, "x").upload).await.unwrap_err().why.contains("symbolic link"));
    }
    assert_eq!(list(origin, "", "", 10).await, ["plain"]);
    assert_eq!(files(&outside), [outside.join("file")]);
}

#[tokio::test]
async fn a_key_that_collides_with_a_folder_or_runs_through_a_file_is_refused() {
    let (store, _) = store();
    let origin = &*store.open("");
    for (name, obstacle, why) in [("a", "a/file", "a is a folder"), ("b/c/key", "b", "b is a file")] {
        let mut object = Object::new(name, "bytes");
        let receipts = object.stage(origin).await;
        store.put(obstacle, b"");
        let refusal = origin.begin(&object.upload).await.unwrap_err();
        assert!(refusal.kind == FailureKind::Refused && refusal.why.contains(why), "{refusal}");
        assert_eq!(object.commit(origin, &receipts).await, Change::Failed(refusal));
    }
}

#[tokio::test]
async fn empty_directories_give_way_to_a_file_and_any_other_entry_keeps_them_all() {
    let (store, container) = store();
    let origin = &*store.open("");
    for path in ["a/b/c", "a/d", "a/e"] {
        fs::create_dir_all(container.join(path)).unwrap();
    }
    let mut object = Object::new("a", "bytes");
    let receipts = object.stage(origin).await;
    symlink("../d", container.join("a/b/link")).unwrap();
    let Change::Failed(refusal) = object.commit(origin, &receipts).await else { panic!("the link is gone") };
    assert!(refusal.kind == FailureKind::Refused && refusal.why.contains("a/b/link"), "{refusal}");
    assert!(["a/b/c", "a/d", "a/e"].iter().all(|path| container.join(path).is_dir()));

    fs::remove_file(container.join("a/b/link")).unwrap();
    assert_eq!(object.commit(origin, &receipts).await, Change::Done);
    assert_eq!(fs::read(container.join("a")).unwrap(), b"bytes");
}

#[tokio::test]
async fn a_commit_checks_its_deadline_after_it_gets_the_lock() {
    let (store, container) = store();
    let (origin, clock) = (&*store.open(""), Store::folder());
    let mut object = Object::new("key", "bytes");
    let receipts = object.stage(origin).await;
    origin.check_writable().await.unwrap();
    let lock = File::open(container.join(".quarry/lock")).unwrap();
    lock.lock().unwrap();
    let not_after = OriginTime(now(&*clock.open("")).await.0 + 100);
    let unlock_late = async {
        while now(&*clock.open("")).await < not_after {}
        drop(lock);
    };
    let (change, ()) = tokio::join!(origin.commit(&object.upload, &receipts, not_after), unlock_late);
    assert!(matches!(&change, Change::Failed(error) if error.why.contains("deadline")), "{change:?}");
    assert_eq!(store.get("key"), None);
}

#[tokio::test]
async fn a_held_lock_ends_heads_and_commits_with_an_error() {
    let (store, container) = store();
    let origin = &*store.open("");
    let mut object = Object::new("key", "bytes");
    let (receipts, not_after) = (object.stage(origin).await, later(origin).await);
    origin.check_writable().await.unwrap();
    let lock = File::open(container.join(".quarry/lock")).unwrap();
    lock.lock().unwrap();
    tokio::time::pause();
    let error = origin.head(&key("key")).await.unwrap_err();
    assert!(error.kind == FailureKind::Unavailable && error.why.contains("locked"), "{error}");
    assert_eq!(origin.commit(&object.upload, &receipts, not_after).await, Change::Failed(error));
}

#[tokio::test]
async fn a_stopped_writer_neither_blocks_the_upload_nor_changes_the_object() {
    let (store, _) = store();
    let origin = store.open("");
    let mut object = Object::new("key", "bytes");
    object.begin(&*origin).await;
    let ((stopped, has_stopped), (resume, resumed)) = (oneshot::channel(), oneshot::channel());
    let body = stream::once(async move {
        stopped.send(()).unwrap();
        resumed.await.unwrap();
        Ok("XX".into())
    });
    let (writer, upload, part) = (store.open(""), object.upload.clone(), Part { body: body.boxed(), ..object.part(0) });
    let writer = tokio::spawn(async move { writer.stage(&upload, part).await });
    has_stopped.await.unwrap();

    tokio::time::pause();
    assert_eq!(origin.stage(&object.upload, object.part(0)).await.unwrap_err().kind, FailureKind::PartsMissing);
    tokio::time::resume();
    let stored = object.put(&*origin).await;
    resume.send(()).unwrap();
    assert!(writer.await.unwrap().is_err());
    assert_eq!((head(&*origin, "key").await, store.get("key")), (Some(stored), Some(b"bytes".into())));
}

fn settings(container: &Path) -> Settings {
    Settings::with_environment(container.parent().map(Path::to_owned), [("", "")])
}

#[tokio::test]
async fn a_folder_without_the_expected_identity_answers_no_request_and_stays_empty() {
    let (_store, container) = store();
    let settings = settings(&container);
    let origin = &*open_with("folder://saved", &settings);
    let identity = settings.inspect_folder("saved", true).unwrap().identity.unwrap();
    settings.expect_folder("saved", Expected::Identity(identity));
    settings.expect_folder("saved", Expected::Any);
    let (stored, mut object) = (Object::new("old", "bytes").put(origin).await, Object::new("new", "bytes"));
    let (receipts, end) = (object.stage(origin).await, later(origin).await);

    let (away, old, upload) = (container.with_extension("away"), key("old"), &object.upload);
    let failed = |change| if let Change::Failed(error) = change { Some(error) } else { None };
    fs::rename(&container, &away).unwrap();
    for strays in [0, 1] {
        let errors = [
            origin.head(&old).await.err(),
            origin.read(&old, &stored.etag, 0..1).await.err(),
            origin.list(ListRequest { prefix: "", after: "", resume: None, limit: 1 }).await.err(),
            origin.check_writable().await.err(),
            origin.begin(upload).await.err(),
            origin.staged(upload).await.err(),
            origin.stage(upload, object.part(0)).await.err(),
            origin.abort(upload).await.err(),
            failed(origin.commit(upload, &receipts, end).await),
            failed(origin.delete(&old, &stored.etag, end).await),
            settings.inspect_folder("saved", true).err(),
        ];
        assert_eq!(errors.map(|error| error.map(|error| error.kind)), [Some(FailureKind::Unavailable); 11]);
        assert_eq!(if container.exists() { files(&container).len() } else { 0 }, strays);
        // The next round finds the folder of another cluster.
        self::settings(&container).inspect_folder("saved", true).unwrap();
    }
    fs::remove_dir_all(&container).and_then(|()| fs::rename(&away, &container)).unwrap();
    assert_eq!(object.commit(origin, &receipts).await, Change::Done);
}

#[tokio::test]
async fn a_folder_gets_an_identity_unasked_only_where_it_has_uploads() {
    let (store, container) = store();
    let settings = settings(&container);
    settings.expect_folder("saved", Expected::Nothing("in doubt".to_owned()));
    let doubted = open_with("folder://saved", &settings).head(&key("key")).await;
    assert!(doubted.unwrap_err().why.ends_with("in doubt"));

    passes_check(&*store.open("")).await;
    store.put("theirs", b"bytes");
    assert_eq!(settings.inspect_folder("saved", false).unwrap().identity, None);
    Object::new("key", "bytes").put(&*store.open("")).await;
    let report = settings.inspect_folder("saved", false).unwrap();
    assert!(report.has_uploads && report.identity.is_some());
    assert_eq!(settings.inspect_folder("saved", true), Ok(report));
}

#[tokio::test]
async fn a_replacement_that_crashed_before_its_last_rename_is_ours_and_can_be_replaced() {
    let (store, container) = store();
    let origin = &*store.open("");
    let stored = Object::new("key", "first").put(origin).await;
    let [metadata] = files(&container.join(".quarry/metadata")).try_into().expect("one file");
    fs::rename(&metadata, metadata.with_extension("next"))
        .and_then(|()| fs::write(&metadata, "older\n"))
        .expect("files");
    assert_eq!(head(origin, "key").await.as_ref(), Some(&stored));

    let mut next = Object::new("key", "second");
    next.upload.replaces = Some(stored.etag);
    assert_eq!(next.put(origin).await.uploaded_as, next.identity());
    assert_eq!(files(&container.join(".quarry/metadata")), [metadata]);
}
