//! The life of an object on each back end, without faults.

use crate::{
    rig::{Rig, Setup},
    site::{PATIENCE, SMALL, TWO_PARTS, assert_fails, content},
    store::Backend,
};
use quarry_client::{
    Deletion, NamespaceSpec, ObjectError, ObjectKey, ObjectOptions, ObjectsSpec, OriginFailureKind, UploadMode,
    UploadState,
};
use quarry_tests::{cluster::fresh_name, limited};
use std::time::Duration;

async fn objects_are_uploaded_read_and_deleted(rig: &Rig, backend: Backend) {
    let site = rig.site(backend).await;
    let mut uploads = Vec::new();
    let cases = [("empty", 0), ("run 7/é+%41&<b>?#.bin", SMALL), ("two-parts", TWO_PARTS)];
    for (key, length) in cases {
        let metadata = quarry_client::Metadata::new([("Run-Id", "7"), ("mtime", "1.5")]).unwrap();
        let options = ObjectOptions::new().content_type("text/x-test; v=1").metadata(metadata.clone());
        let put = site.put_with(key, length, options).await;
        let checksum = Some(crc32c::crc32c(&content(key, length)));
        assert_eq!((put.length, put.checksum, put.copies), (length as u64, checksum, 2));
        site.assert_reads(key, length).await;

        let uploaded = site.assert_uploads(key, length).await;
        assert!(uploaded.cached && uploaded.etag.is_some() && uploaded.uploaded_bytes == put.length, "{uploaded:?}");
        assert!(uploaded.metadata == metadata && put.modified.is_some() && put.modified == uploaded.modified);
        assert_eq!((uploaded.version, uploaded.checksum), (put.version, checksum));
        assert_fails!(site.objects.put(key, "again").await, ObjectError::Exists { version, .. } if version == put.version);
        uploads.push(uploaded);
    }
    assert_eq!(site.keys("", 2).await, cases.map(|(key, _)| key));

    site.forget().await;
    for ((key, length), uploaded) in cases.into_iter().zip(uploads) {
        let stored = site.stat(key).await;
        assert_eq!((stored.version, stored.checksum, stored.state), (uploaded.version, uploaded.checksum, None));
        assert_eq!((stored.content_type.as_deref(), stored.etag), (Some("text/x-test; v=1"), uploaded.etag));
        assert!(stored.metadata == uploaded.metadata && stored.modified.is_some());
        site.assert_reads(key, length).await;
    }

    // The first round deletes what only the origin has, and the second what the first has put.
    for objects in [site.objects.with_options(ObjectOptions::new().include_origin_only(true)), site.objects.clone()] {
        for (key, _) in cases {
            let first = site.stat(key).await.version;
            assert_eq!(objects.delete(key).await.unwrap(), Deletion::Done);
            site.assert_gone(key).await;
            assert_eq!(objects.delete(key).await.unwrap(), Deletion::NotFound);
            assert_ne!(site.put(key, 77).await.version, first);
            site.assert_uploads(key, 77).await;
            site.assert_reads(key, 77).await;
        }
    }
}

#[tokio::test]
async fn in_a_folder_objects_are_uploaded_read_deleted_and_created_again() {
    let rig = Setup::default().start().await;
    objects_are_uploaded_read_and_deleted(&rig, Backend::Folder).await;
    rig.wait_for_pages(2 * 3).await;
}

#[tokio::test]
async fn on_azure_objects_are_uploaded_read_deleted_and_created_again() {
    objects_are_uploaded_read_and_deleted(&*Rig::shared().await, Backend::Azure).await;
}

#[tokio::test]
async fn on_s3_objects_are_uploaded_read_deleted_and_created_again() {
    objects_are_uploaded_read_and_deleted(&*Rig::shared().await, Backend::S3).await;
}

#[tokio::test]
async fn the_upload_mode_decides_when_the_origin_gets_an_object() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site(backend).await;
        assert_eq!(site.put_manual("manual", SMALL).await.state, Some(UploadState::Manual));
        site.put_with("never", SMALL, ObjectOptions::new().upload(UploadMode::Never)).await;
        let awaited = site.put_with("awaited", SMALL, ObjectOptions::new().wait_for_origin(PATIENCE)).await;
        assert_eq!(awaited.state, Some(UploadState::Uploaded));
        assert!(site.store.get("awaited").await == Some(content("awaited", SMALL)));
        assert!(site.store.get("manual").await.is_none());
        assert_eq!(site.stat("manual").await.state, Some(UploadState::Manual));

        let keys = ["manual", "never", "absent", "awaited"].map(|key| ObjectKey::new(key).unwrap());
        let [manual, never, absent, awaited] = site.objects.persist(&keys, PATIENCE).await.try_into().unwrap();
        assert_eq!([manual, awaited].map(|result| result.unwrap().state), [Some(UploadState::Uploaded); 2]);
        assert_fails!(never, ObjectError::NotUploaded { stat } if stat.state == Some(UploadState::Never));
        assert_fails!(absent, ObjectError::NotFound { .. });
        site.assert_uploads("manual", SMALL).await;
        site.assert_reads("never", SMALL).await;
        assert!(site.store.get("never").await.is_none());
    }
}

#[tokio::test]
async fn a_put_is_refused_at_its_open_if_the_origin_has_the_key_or_lacks_the_container() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site(backend).await;
        site.store.put("taken", "theirs").await;
        assert_fails!(site.objects.create("taken").await, ObjectError::Exists { version: None, .. });
        assert_fails!(site.objects.delete("taken").await, ObjectError::OnlyInOrigin { .. });
        assert_eq!(site.store.get("taken").await.unwrap(), "theirs");
    }
    for backend in Backend::CLOUDS {
        let site = rig.site(backend).await;
        site.store.remove_container().await;
        let is_missing = |kind| kind == OriginFailureKind::NoContainer;
        assert_fails!(site.objects.create("new").await, ObjectError::Origin(it) if is_missing(it.kind));
        assert_fails!(site.objects.get("other").await, ObjectError::Origin(it) if is_missing(it.kind));
        let spec = ObjectsSpec::new(fresh_name("missing")).origin(site.store.url());
        assert_fails!(limited::create_objects(&site.client, spec).await, ObjectError::Origin(it) if is_missing(it.kind));
    }
}

#[tokio::test]
async fn every_data_node_passes_the_origin_check_and_leaves_no_object() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site(backend).await;
        let checks = limited::admin(&site.client).await.check_origin(&site.store.url(), false).await.unwrap();
        assert!(checks.len() == 2 && checks.iter().all(|check| check.is_ok() && check.steps.len() > 1), "{checks:?}");
        assert_eq!(site.keys("", 10).await, [""; 0]);
    }
}

#[tokio::test]
async fn without_an_origin_an_object_stays_until_its_delete_or_the_end_of_its_hold() {
    let rig = Rig::shared().await;
    let client = rig.client().await;
    let objects = limited::create_objects(&client, ObjectsSpec::new(fresh_name("local"))).await.unwrap();
    assert_eq!(objects.put("kept", "bytes").await.unwrap().state, Some(UploadState::Never));
    objects.with_options(ObjectOptions::new().ttl(Duration::from_millis(300))).put("held", "bytes").await.unwrap();
    quarry_tests::soon("the hold ends", async || objects.stat("held").await.unwrap().is_none().then_some(())).await;
    assert_eq!(objects.get("kept").await.unwrap().unwrap(), "bytes");
    assert_eq!(objects.delete("kept").await.unwrap(), Deletion::Done);
    assert_eq!(objects.get("kept").await.unwrap(), None);
}

#[tokio::test]
async fn a_namespace_holds_either_values_or_objects() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    site.put("key", SMALL).await;
    let values = site.client.namespace(&site.objects.info().name).await.unwrap();
    let errors = [
        values.put("other", "value").await.unwrap_err().to_string(),
        values.get("key").await.unwrap_err().to_string(),
        values.exists("key").await.unwrap_err().to_string(),
        values.status("key").await.unwrap_err().to_string(),
        values.delete("key").await.unwrap_err().to_string(),
        values.list("", None, 10).await.unwrap_err().to_string(),
    ];
    assert!(errors.iter().all(|error| error.contains("objects")), "{errors:#?}");
    site.assert_reads("key", SMALL).await;

    let name = fresh_name("values");
    limited::create_namespace(&site.client, NamespaceSpec::durable(&name)).await.unwrap();
    assert_eq!(site.client.object_policy(&name).await.unwrap(), None);
    assert_fails!(site.client.objects(&name).await, ObjectError::NotObjects { .. });
}
