//! Multipart uploads (*Whole or absent*, *One version per read*, *Nothing leaks*).

use crate::{
    rig::Setup,
    site::{PAGE, PATIENCE, SMALL, assert_fails, content},
    store::Backend,
};
use futures::future::try_join_all;
use quarry_client::{ObjectError, ObjectOptions, Part, PartId, UploadMode};

fn ids(parts: &[Part]) -> Vec<PartId> {
    parts.iter().map(Part::id).collect()
}

/// The two parts of the upload to the origin share a page of the third part.
#[tokio::test]
async fn parts_in_any_order_and_from_two_clients_are_read_uploaded_and_read_through() {
    const CUTS: [usize; 5] = [0, 7, PAGE + SMALL, 4 * PAGE + 500, 4 * PAGE + SMALL];
    let rig = Setup::default().start().await;
    let site = rig.site(Backend::Folder).await;
    let bytes = content("key", CUTS[4]);
    let piece = |index: usize| bytes.slice(CUTS[index]..CUTS[index + 1]);
    let manual = site.objects.with_options(ObjectOptions::new().upload(UploadMode::Manual));
    let upload = manual.begin_multipart("key").await.unwrap();
    upload.put_part(40, piece(3)).await.unwrap();
    let stale = upload.put_part(1, "replaced").await.unwrap();
    upload.put_part(25, "unused").await.unwrap();

    let other = rig.client().await.objects(&site.objects.info().name).await.unwrap();
    let listed = other.list_multiparts("", None, 10).await.unwrap().entries;
    assert_eq!(listed.iter().map(|it| (it.version, it.parts)).collect::<Vec<_>>(), [(upload.version(), 3)]);
    let resumed = other.multipart("key", listed[0].version).unwrap();
    try_join_all([resumed.put_part(30, piece(2)), resumed.put_part(1, piece(0))]).await.unwrap();
    let mut streamed = resumed.create_part(2).await.unwrap();
    streamed.write(&piece(1)).await.unwrap();
    streamed.finish().await.unwrap();
    let mut abandoned = resumed.create_part(2).await.unwrap();
    abandoned.write(&bytes[..PAGE]).await.unwrap();
    abandoned.abort().await.unwrap();
    assert_eq!(site.objects.stat("key").await.unwrap(), None);

    let mut parts = upload.parts().await.unwrap();
    parts.retain(|part| part.number != 25);
    assert_fails!(resumed.complete(&[stale.id()]).await, ObjectError::InvalidPart { number: 1, .. });
    let stat = resumed.complete(&ids(&parts)).await.unwrap();
    assert_eq!((stat.length, stat.checksum), (bytes.len() as u64, Some(crc32c::crc32c(&bytes))));
    assert_eq!(upload.complete(&ids(&parts)).await.unwrap().version, stat.version);
    assert_fails!(upload.put_part(3, "late").await, ObjectError::NoSuchUpload { .. });
    rig.wait_for_pages(2 * (1 + 2 + 3 + 1)).await;

    site.assert_reads("key", CUTS[4]).await;
    let object = site.objects.open("key").await.unwrap().unwrap();
    for (start, end) in [(0, 1), (3, 20), (CUTS[2] - 5, CUTS[2] + 5), (CUTS[3] - 1, CUTS[4])] {
        assert!(object.read(start as u64..end as u64).await.unwrap() == bytes[start..end], "{start}");
    }

    site.persist("key").await.unwrap();
    site.assert_uploads("key", CUTS[4]).await;
    site.forget().await;
    assert!(site.objects.get("key").await.unwrap().unwrap() == bytes);
}

#[tokio::test]
async fn an_opened_object_is_read_from_the_origin_once_its_parts_are_evicted() {
    const LENGTH: usize = PAGE + SMALL;
    let rig = Setup::default().start().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.quota_bytes(8 * PAGE as u64)).await;
    let bytes = content("key", LENGTH);
    let upload = site.objects.begin_multipart("key").await.unwrap();
    let parts = try_join_all([upload.put_part(1, bytes.slice(..100)), upload.put_part(2, bytes.slice(100..))]);
    upload.complete(&ids(&parts.await.unwrap())).await.unwrap();
    let object = site.objects.open("key").await.unwrap().unwrap();
    site.persist("key").await.unwrap();
    for number in 0..4 {
        site.put_with(&format!("later-{number}"), PAGE, ObjectOptions::new().wait_for_origin(PATIENCE)).await;
    }
    assert!(!site.stat("key").await.cached);
    assert!(object.read(0..u64::MAX).await.unwrap() == bytes);
    site.assert_reads("key", LENGTH).await;
}

#[tokio::test]
async fn an_upload_outlives_a_restart_and_its_abort_frees_its_pages() {
    let mut rig = Setup::default().start().await;
    let site = rig.site(Backend::Folder).await;
    let mut uploads = Vec::new();
    for key in ["a", "b", "b"] {
        let upload = site.objects.begin_multipart(key).await.unwrap();
        upload.put_part(1, content(key, SMALL)).await.unwrap();
        uploads.push(upload);
    }
    let leader = rig.leader().await;
    rig.kill(&[leader]).await;
    rig.revive().await;

    let page = site.objects.list_multiparts("", None, 2).await.unwrap();
    let after = page.entries.last().map(|it| (&it.key, Some(it.version)));
    let rest = site.objects.list_multiparts("", after, 2).await.unwrap();
    assert_eq!((page.more, rest.more, rest.entries[0].version), (true, false, uploads[2].version()));
    uploads[0].abort().await.unwrap();
    assert_fails!(uploads[0].parts().await, ObjectError::NoSuchUpload { .. });
    let parts = ids(&uploads[1].parts().await.unwrap());
    uploads[1].complete(&parts).await.unwrap();
    assert_fails!(uploads[2].complete(&parts).await, ObjectError::Exists { .. } | ObjectError::NoSuchUpload { .. });
    rig.wait_for_pages(2).await;
    site.assert_uploads("b", SMALL).await;
}
