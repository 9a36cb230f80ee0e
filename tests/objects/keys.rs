//! Keys that not every origin can hold, the folders of S3 tools, and a folder that becomes a file.

use crate::{
    rig::Rig,
    site::{ONE_PART, SMALL, assert_fails, content},
    store::Backend,
};
use futures::future::join_all;
use quarry_client::{Deletion, ObjectError, ObjectKeyError, ObjectOptions, ObjectsSpec, Unuploaded, UploadState};
use quarry_tests::{cluster::fresh_name, limited};

const PARTITION: &str = "k=Acme Inc./0.parquet";

#[tokio::test]
async fn a_key_works_in_every_origin_that_can_hold_it() {
    let rig = Rig::shared().await;
    let long = "x".repeat(256);
    let check = async |backend| {
        let site = rig.site(backend).await;
        for (key, length) in [(PARTITION, ONE_PART), ("notes.", SMALL), ("a\\b", 0), (&long, SMALL)] {
            match (backend, key == long) {
                (Backend::Azure, false) => assert_fails!(
                    site.objects.put(key, "").await,
                    ObjectError::InvalidKey(ObjectKeyError::RenamedByAzure)
                ),
                (Backend::Folder, true) => assert_fails!(
                    site.objects.begin_multipart(key).await,
                    ObjectError::InvalidKey(ObjectKeyError::LongSegment(256))
                ),
                _ => {
                    site.put(key, length).await;
                    site.assert_uploads(key, length).await;
                    site.assert_reads(key, length).await;
                    assert_eq!(site.keys("", 1).await, [key]);
                    site.delete(key).await;
                    site.assert_gone(key).await;
                }
            }
        }
    };
    join_all(Backend::ALL.map(check)).await;

    let objects = limited::create_objects(&rig.client().await, ObjectsSpec::new(fresh_name("plain"))).await.unwrap();
    let key = format!("{PARTITION}/{long}");
    objects.put(&key, content(&key, SMALL)).await.unwrap();
    assert_eq!(objects.get(&key).await.unwrap(), Some(content(&key, SMALL)));
}

#[tokio::test]
async fn a_folder_stays_in_the_cluster_and_only_handles_that_ask_see_it() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site(backend).await;
        let folders = site.objects.with_folders(true);
        for key in ["a/", "a/empty/", "b./"] {
            assert_eq!(folders.put(key, "").await.unwrap().state, Some(UploadState::Never));
        }
        assert_fails!(folders.put("c/", "bytes").await, ObjectError::InvalidKey(ObjectKeyError::Segment));
        assert!(folders.put_reader("c/", &b"bytes"[..]).await.is_err());
        assert_fails!(site.objects.put("c/", "").await, ObjectError::InvalidKey(ObjectKeyError::Segment));
        site.store.put("a/theirs", "theirs").await;
        assert_eq!(site.keys("", 1).await, ["a/theirs"]);
        let (mut keys, mut after) = (Vec::new(), None);
        while let page = folders.list("", after.as_ref(), 1).await.unwrap()
            && let Some(stat) = page.entries.first()
        {
            keys.push(stat.key.to_string());
            after = Some(stat.key.clone());
        }
        assert_eq!(keys, ["a/", "a/empty/", "a/theirs", "b./"]);
        assert_eq!(folders.get("a/empty/").await.unwrap().unwrap(), "");

        let including = site.objects.with_options(ObjectOptions::new().include_origin_only(true));
        assert_eq!(including.delete_prefix("a/").await.unwrap().results.len(), 1);
        assert_eq!(folders.stat("a/empty/").await.unwrap(), None);
        assert_eq!(folders.delete("a/").await.unwrap(), Deletion::NotFound);
        // "b./" is left, and is no unuploaded data.
        limited::admin(&site.client)
            .await
            .delete_namespace(&site.objects.info().name, Unuploaded::Refuse)
            .await
            .unwrap();
    };
    join_all(Backend::ALL.map(check)).await;
}

#[tokio::test]
async fn a_folder_becomes_a_file_and_back_once_the_obstacle_is_deleted() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    site.put("a/b/file", SMALL).await;
    site.assert_uploads("a/b/file", SMALL).await;
    // Another program's delete leaves its directory.
    site.store.put("a/c/theirs", "").await;
    site.store.remove("a/c/theirs").await;
    for (old, new, why) in [("a/b/file", "a", "it holds \"a/b/file\""), ("a", "a/file", "a is a file")] {
        site.put(new, SMALL).await;
        let detail = site.wait_for(new, UploadState::Failed).await.detail;
        assert!(detail.contains(why), "{detail}");
        site.delete(old).await;
        site.assert_uploads(new, SMALL).await;
    }
}
