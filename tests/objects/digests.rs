//! The digests that writers state (*A digest describes its bytes*), and attempts at parts whose CRCs are equal (*The
//! later attempt stays*).

use crate::{
    rig::{Rig, Setup},
    site::{PAGE, PATIENCE, SMALL, Site, assert_fails, content},
    store::Backend,
};
use futures::future::try_join_all;
use quarry_client::{
    CompletedPart, DigestKind, Digests, Multipart, ObjectError, ObjectOptions, ObjectStat, PartWriter,
};
use std::{io::Write as _, time::Duration};

/// Quarry verifies no digest, so any bytes do.
fn digests(byte: u8) -> Digests {
    Digests::new().with(DigestKind::Md5, &[byte; 16]).with(DigestKind::Sha256, &[byte; 32])
}

/// A full page and then `text` with its own CRC-32C. All such values of one length have the same CRC-32C.
fn sealed(text: &[u8]) -> Vec<u8> {
    [&vec![7; PAGE], text, &crc32c::crc32c(text).to_le_bytes()].concat()
}

async fn listed(site: &Site, key: &str) -> ObjectStat {
    site.objects.list(key, None, 1).await.unwrap().entries.remove(0)
}

async fn written(upload: &Multipart, number: u32, bytes: &[u8]) -> PartWriter {
    let mut writer = upload.create_part(number).await.unwrap();
    writer.write(bytes).await.unwrap();
    writer
}

#[tokio::test]
async fn digests_and_attempts_stay_with_their_bytes() {
    let rig = Setup::default().start().await;
    every_put_keeps_its_digests_until_an_overwrite(&rig).await;
    an_object_that_is_replaced_or_removed_in_the_origin_has_no_digests(&rig).await;
    a_completion_gets_the_attempts_that_it_names(&rig).await;
}

async fn every_put_keeps_its_digests_until_an_overwrite(rig: &Rig) {
    let site = rig.site_with(Backend::Folder, |spec| spec.overwrite(true)).await;
    let puts = (0..6).map(|number| site.objects.put_with(format!("{number}"), "small", digests(number)));
    let mut stats = try_join_all(puts).await.unwrap();
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(b"a file").unwrap();
    let mut writer = site.objects.create("6").await.unwrap();
    writer.write_file(&file, 2..6).await.unwrap();
    assert_fails!(writer.write_file(&file, 0..1).await, ObjectError::InvalidPage { .. });
    stats.push(writer.finish_with(digests(6)).await.unwrap());
    assert_eq!(site.objects.get("6").await.unwrap().unwrap(), "file");
    for (number, stat) in (0..).zip(stats) {
        let key = stat.key.to_string();
        let opened = site.objects.open(&key).await.unwrap().unwrap().stat().clone();
        for found in [stat, opened, site.stat(&key).await, listed(&site, &key).await] {
            assert_eq!((found.digests, found.parts), (digests(number), None));
        }
    }
    site.objects.put("0", "other").await.unwrap();
    assert_eq!(site.stat("0").await.digests, Digests::new());
}

async fn an_object_that_is_replaced_or_removed_in_the_origin_has_no_digests(rig: &Rig) {
    let site =
        rig.site_with(Backend::Folder, |spec| spec.quota_bytes(8 * PAGE as u64).revalidate_after(Duration::ZERO)).await;
    let keys = ["kept", "moved", "replaced", "removed"];
    let objects = site.objects.with_options(ObjectOptions::new().wait_for_origin(PATIENCE));
    try_join_all(keys.map(|key| objects.put_with(key, content(key, SMALL), digests(1)))).await.unwrap();
    for number in 0..4 {
        objects.put(format!("later-{number}"), content("later", PAGE)).await.unwrap();
    }
    for key in keys {
        site.wait_until(key, "it has lost its pages", |stat| !stat.cached).await;
    }
    site.store.put("replaced", content("other", SMALL)).await;
    site.store.remove("removed").await;
    let moved = site.store.path("moved");
    let modified = moved.metadata().unwrap().modified().unwrap();
    site.store.put("moved", content("moved", SMALL)).await;
    std::fs::File::open(moved).unwrap().set_modified(modified).unwrap();
    for key in keys {
        let expected = if matches!(key, "kept" | "moved") { digests(1) } else { Digests::new() };
        assert_eq!([site.stat(key).await.digests, listed(&site, key).await.digests], [expected.clone(), expected]);
    }
}

async fn a_completion_gets_the_attempts_that_it_names(rig: &Rig) {
    let site = rig.site(Backend::Folder).await;
    let upload = site.objects.begin_multipart("key").await.unwrap();
    let (old, new) = (sealed(b"old"), sealed(b"new"));
    let replaced = upload.put_part(1, old.clone()).await.unwrap();
    let (slow, slow_twin) = (written(&upload, 1, &old).await, written(&upload, 1, &new).await);
    let first = written(&upload, 1, &new).await.finish_with(digests(1)).await.unwrap();
    assert_eq!(replaced.id(), first.id());
    assert_fails!(slow.finish().await, ObjectError::InvalidPart { number: 1, .. });
    assert_eq!(slow_twin.finish().await.unwrap(), first);
    assert_eq!(upload.parts_with_digests().await.unwrap(), [(first, digests(1))]);
    let stale = upload.complete_with(&[replaced.choice()], digests(9)).await;
    assert_fails!(stale, ObjectError::InvalidPart { number: 1, .. });

    let second = upload.put_part(5, "again").await.unwrap();
    assert_eq!(upload.put_part(5, "again").await.unwrap().choice(), second.choice());
    for _ in 0..2 {
        let stat = upload.complete_with(&[first.choice(), second.choice()], digests(9)).await.unwrap();
        assert_eq!((&stat.digests, stat.parts), (&digests(9), Some(2)));
        let expected = [CompletedPart::new(1, first.length, digests(1)), CompletedPart::new(5, 5, Digests::new())];
        assert_eq!(site.objects.completed_parts(&stat).await.unwrap(), expected);
    }
    assert!(site.objects.get("key").await.unwrap().unwrap() == [&new[..], b"again"].concat());
}
