//! Bits that flip in the origin, and a folder that is moved (*Verified origin*).

use crate::{
    proxy::{Injection, Step},
    rig::{Rig, Setup},
    site::{PAGE, PATIENCE, SMALL, Site, TWO_PARTS, assert_fails, content},
    store::Backend,
};
use futures::future::join_all;
use quarry_client::{Deletion, Metadata, ObjectError, ObjectOptions, ObjectsSpec, UploadState};
use quarry_tests::eventually;
use std::{
    fs::{self, File},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

const LENGTH: usize = 2 * PAGE + SMALL;

/// Flips a bit, and keeps the file's time.
fn flip(path: &Path, offset: usize) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let (modified, mut byte) = (file.metadata().unwrap().modified().unwrap(), [0]);
    file.read_exact_at(&mut byte, offset as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset as u64).and_then(|()| file.set_modified(modified)).unwrap();
}

fn checksum_files(site: &Site) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let files = entries(site.store.path(".quarry/checksums")).flat_map(entries);
    files.filter(|path| !path.file_name().unwrap().to_str().unwrap().starts_with("new-")).collect()
}

/// Reads a range through a new handle, and compares it with the [`content`] of an object of this `length`.
async fn read(site: &Site, key: &str, length: usize, range: Range<usize>) -> Result<(), ObjectError> {
    let object = site.objects.open(key).await?.unwrap();
    assert!(object.read(range.start as u64..range.end as u64).await? == content(key, length)[range], "{key}");
    Ok(())
}

/// Puts an object whose pages in the cluster are not those in the origin.
async fn put_in_parts(site: &Site, key: &str) {
    let upload = site.objects.begin_multipart(key).await.unwrap();
    let bytes = content(key, TWO_PARTS);
    let first = upload.put_part(1, bytes.slice(..PAGE + 7)).await.unwrap();
    let second = upload.put_part(2, bytes.slice(PAGE + 7..)).await.unwrap();
    upload.complete(&[first.id(), second.id()]).await.unwrap();
}

async fn delete_from_origin(site: &Site, key: &str) {
    let objects = site.objects.with_options(ObjectOptions::new().include_origin_only(true));
    assert_eq!(objects.delete(key).await.unwrap(), Deletion::Done);
}

fn always_asks(spec: ObjectsSpec) -> ObjectsSpec {
    spec.revalidate_after(Duration::ZERO)
}

#[tokio::test]
async fn a_range_of_a_damaged_page_fails_until_it_is_mended_and_the_other_pages_serve() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    site.put("plain", TWO_PARTS).await;
    put_in_parts(&site, "parts").await;
    site.put("small", SMALL).await;
    site.assert_uploads("small", SMALL).await;
    for key in ["plain", "parts"] {
        site.assert_uploads(key, TWO_PARTS).await;
    }
    site.forget().await;

    flip(&site.store.path("small"), 99);
    assert_fails!(read(&site, "small", SMALL, 0..9).await, ObjectError::Corrupt { .. });
    flip(&site.store.path("small"), 99);
    read(&site, "small", SMALL, 0..SMALL).await.unwrap();
    for key in ["plain", "parts"] {
        for page in [2, 4] {
            flip(&site.store.path(key), page * PAGE + 99);
            let range = page * PAGE..page * PAGE + 100;
            assert_fails!(read(&site, key, TWO_PARTS, range.clone()).await, ObjectError::Corrupt { .. });
            read(&site, key, TWO_PARTS, range.start - 9..range.start).await.unwrap();
            flip(&site.store.path(key), page * PAGE + 99);
            read(&site, key, TWO_PARTS, range).await.unwrap();
        }
    }
}

#[tokio::test]
async fn the_checksums_go_with_their_object_and_no_listing_shows_them() {
    let rig = Rig::shared().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.overwrite(true)).await;
    for (length, files) in [(PAGE + 1, 1), (PAGE + 2, 1), (SMALL, 0), (PAGE, 0), (PAGE + 3, 1)] {
        site.put("key", length).await;
        site.assert_uploads("key", length).await;
        assert_eq!(checksum_files(&site).len(), files, "{length}");
    }
    assert_eq!(site.keys("", 1).await, ["key"]);
    site.delete("key").await;
    assert_eq!(checksum_files(&site), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn in_a_cloud_the_checksums_precede_the_commit_and_are_read_and_deleted() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site(backend).await;
        let trap = site.store.trap(Step::Commit, "key");
        site.put("key", PAGE + 1).await;
        let commit = trap.sprung().await;
        let [name] = &site.store.names(Step::Commit, ".quarry/checksums/")[..] else { panic!("{backend:?}") };
        assert!(site.store.get(name).await.is_some());
        assert!(commit.release().await.is_success());
        site.wait_for("key", UploadState::Uploaded).await;

        site.forget().await;
        read(&site, "key", PAGE + 1, 0..9).await.unwrap();
        // The file was read and accepted, or else a scan would follow.
        assert_eq!([site.store.count(Step::Look, name), site.store.count(Step::Read, "key")], [1, 1]);
        assert_eq!(site.keys("", 1).await, ["key"]);
        delete_from_origin(&site, "key").await;
        assert_eq!(site.store.get(name).await, None);
    };
    join_all(Backend::CLOUDS.map(check)).await;
}

#[tokio::test]
async fn an_upload_that_resumes_stores_the_checksums_without_staging_again() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::S3).await;
    site.store.inject(Injection::new(&[Step::Commit], &[(503, "SlowDown")], Duration::ZERO));
    put_in_parts(&site, "key").await;
    site.wait_for("key", UploadState::Uploaded).await;
    let [name] = &site.store.names(Step::Commit, ".quarry/checksums/")[..] else { panic!("there is no single file") };
    assert!(site.store.get(name).await.is_some() && site.store.count(Step::Commit, name) > 1);
    assert_eq!(site.store.count(Step::Stage, "key"), 2);
}

#[tokio::test]
async fn an_object_without_usable_checksums_gets_them_after_a_read_unless_it_is_damaged() {
    let rig = Rig::shared().await;
    let site = rig.site_with(Backend::Folder, always_asks).await;
    let read_damaged = async |page: usize| read(&site, "damaged", TWO_PARTS, page * PAGE..page * PAGE + 9).await;
    site.put("damaged", TWO_PARTS).await;
    site.assert_uploads("damaged", TWO_PARTS).await;
    fs::remove_file(&checksum_files(&site)[0]).unwrap();
    flip(&site.store.path("damaged"), LENGTH - 1);
    site.put("intact", LENGTH).await;
    site.assert_uploads("intact", LENGTH).await;
    let file = &checksum_files(&site)[0];
    let written = fs::read(file).unwrap();
    flip(file, written.len() - 1);
    site.forget().await;

    read(&site, "intact", LENGTH, 0..9).await.unwrap();
    eventually(PATIENCE, "the file is mended", async || (fs::read(file).unwrap() == written).then_some(())).await;
    // The nodes share the pages, and cache the later ones before the first starts the scan.
    for page in (0..5).rev() {
        drop(read_damaged(page).await);
    }
    for page in 0..5 {
        let failure = eventually(PATIENCE, "the node knows the damage", async || read_damaged(page).await.err());
        assert!(matches!(failure.await, ObjectError::Corrupt { .. }));
    }

    let path = site.store.path("damaged");
    let modified = path.metadata().unwrap().modified().unwrap();
    site.store.put("damaged", content("damaged", TWO_PARTS)).await;
    File::open(path).unwrap().set_modified(modified).unwrap();
    site.assert_reads("damaged", TWO_PARTS).await;
}

#[tokio::test]
async fn a_scan_outlasts_a_server_error() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::S3).await;
    site.put("key", PAGE + 1).await;
    site.wait_for("key", UploadState::Uploaded).await;
    let name = site.store.names(Step::Commit, ".quarry/checksums/").remove(0);
    site.store.remove(&name).await;
    site.forget().await;

    // The first request is the reader's, and the second the scan's.
    let [of_reader, of_scan] = [Step::Read; 2].map(|step| site.store.trap(step, "key"));
    let faults = async {
        let (first, second) = (of_reader.sprung().await, of_scan.sprung().await);
        second.fail(503, "SlowDown");
        first.release().await;
    };
    tokio::join!(faults, read(&site, "key", PAGE + 1, 0..9)).1.unwrap();
    eventually(PATIENCE, "the scan has stored the checksums", async || site.store.get(&name).await).await;
}

#[tokio::test]
async fn a_moved_folder_keeps_its_records_and_its_damage_stays_an_error() {
    let rig = Setup::default().start().await;
    let site = rig.site_with(Backend::Folder, always_asks).await;
    let metadata = Metadata::new([("step", "7")]).unwrap();
    let options = ObjectOptions::new().content_type("text/plain").metadata(metadata);
    let objects = [("small", SMALL), ("large", LENGTH)];
    let mut before = Vec::new();
    for (key, length) in objects {
        site.put_with(key, length, options.clone()).await;
        before.push(site.assert_uploads(key, length).await);
    }
    let copy = |flags: &str| {
        let (folder, copy) = (site.store.path(""), rig.cluster.dir().join("copy"));
        assert!(Command::new("cp").arg(flags).args([&folder, &copy]).status().unwrap().success());
        fs::remove_dir_all(&folder).and_then(|()| fs::rename(copy, folder)).unwrap();
    };

    // A copy with a new time may have other bytes with the same CRC, so the cluster's pages stop serving.
    for (flags, keeps_pages) in [("-a", true), ("-r", false), ("-r", false), ("-a", false)] {
        copy(flags);
        for ((key, length), before) in objects.into_iter().zip(&before) {
            let stat = site.wait_until(key, "is checked", |stat| stat.cached == keeps_pages).await;
            assert_eq!((stat.version, stat.checksum), (before.version, before.checksum), "{flags}");
            assert_eq!((&stat.content_type, &stat.metadata), (&before.content_type, &before.metadata));
            site.assert_reads(key, length).await;
        }
    }
    site.forget().await;
    for (key, length) in objects {
        flip(&site.store.path(key), length - 1);
    }
    copy("-a");
    for (key, length) in objects {
        // As `tar` does.
        let file = File::open(site.store.path(key)).unwrap();
        let seconds = file.metadata().unwrap().modified().unwrap().duration_since(UNIX_EPOCH).unwrap().as_secs();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
        assert_fails!(read(&site, key, length, length - 1..length).await, ObjectError::Corrupt { .. });
        delete_from_origin(&site, key).await;
        site.assert_gone(key).await;
    }
}

/// All files that end in their own CRC-32C have the same one.
#[tokio::test]
async fn a_replacement_with_the_same_size_is_another_programs_even_if_it_has_the_same_checksum() {
    let rig = Rig::shared().await;
    let site = rig.site_with(Backend::Folder, always_asks).await;
    let sealed = |text: &str| [text.as_bytes(), &crc32c::crc32c(text.as_bytes()).to_le_bytes()].concat();
    for (key, theirs) in [("same", sealed("them")), ("other", b"8 bytes!".to_vec())] {
        site.objects.put(key, sealed("ours")).await.unwrap();
        site.wait_for(key, UploadState::Uploaded).await;
        site.store.put(key, theirs.clone()).await;
        assert_eq!(site.objects.get(key).await.unwrap().unwrap(), theirs);
        assert_eq!(site.stat(key).await.version, None, "a delete or an overwrite would remove it");
    }
}
