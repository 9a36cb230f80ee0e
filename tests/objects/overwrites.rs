//! Namespaces with the option overwrite (*Overwritten stays overwritten*).

use crate::{
    proxy::Step,
    rig::Rig,
    site::{ONE_PART, PATIENCE, SMALL, Site, assert_fails, content},
    store::Backend,
};
use futures::{StreamExt as _, future::join_all, stream};
use quarry_client::{Deletion, NamespaceChange, ObjectError, ObjectOptions, ObjectStat, Objects, UploadState};
use quarry_tests::{eventually, limited};
use std::time::Duration;

async fn site(rig: &Rig, backend: Backend) -> Site {
    rig.site_with(backend, |spec| spec.overwrite(true)).await
}

#[tokio::test]
async fn a_put_replaces_its_own_objects_in_every_origin_and_no_other() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = site(&rig, backend).await;
        for length in [SMALL, 0, SMALL + 1] {
            site.put("key", length).await;
            site.assert_reads("key", length).await;
            site.assert_uploads("key", length).await;
        }
        site.put_manual("key", 7).await;
        site.assert_reads("key", 7).await;
        assert!(site.store.get("key").await == Some(content("key", SMALL + 1)));
        site.delete("key").await;
        site.assert_gone("key").await;

        site.store.put("theirs", "theirs").await;
        assert!(matches!(site.objects.put("theirs", "ours").await, Err(ObjectError::Exists { version: None, .. })));
    };
    join_all([Backend::Folder, Backend::Azure, Backend::S3].map(check)).await;
}

#[tokio::test]
async fn an_overwrite_during_a_commit_is_uploaded_after_it() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = site(&rig, backend).await;
        let trap = site.store.trap(Step::Commit, "key");
        site.put("key", SMALL).await;
        let commit = trap.sprung().await;
        site.put("key", SMALL + 1).await;
        commit.release().await;
        site.assert_uploads("key", SMALL + 1).await;
    };
    join_all(Backend::CLOUDS.map(check)).await;
}

#[tokio::test]
async fn conditions_hold_also_for_an_object_that_only_the_origin_has() {
    let rig = Rig::shared().await;
    let site = site(&rig, Backend::Folder).await;
    let put = async |objects: &Objects, options| objects.with_options(options).put("key", "new").await;
    let first = site.put("key", 1).await.version.unwrap();
    let second = site.put_with("key", 2, ObjectOptions::new().if_version(first)).await.version.unwrap();
    site.assert_uploads("key", 2).await;

    let assert_conditions = async || {
        let absent = put(&site.objects, ObjectOptions::new().if_absent()).await;
        assert!(matches!(absent, Err(ObjectError::Exists { .. })), "{absent:?}");
        let stale = put(&site.objects, ObjectOptions::new().if_version(first)).await;
        assert!(matches!(stale, Err(ObjectError::VersionMismatch { found, .. }) if found == Some(second)), "{stale:?}");
    };
    assert_conditions().await;
    site.forget().await;
    assert_conditions().await;

    let name = &site.objects.info().name;
    let set = async |overwrite| {
        limited::admin(&site.client)
            .await
            .set_namespace(name, NamespaceChange::new().overwrite(overwrite))
            .await
            .unwrap();
        site.client.objects(name).await.unwrap()
    };
    let once = set(false).await;
    assert!(!once.overwrites() && once.put("key", "new").await.unwrap_err().to_string().contains("overwrite"));
    assert!(put(&once, ObjectOptions::new().if_version(second)).await.unwrap_err().to_string().contains("overwrite"));
    let again = set(true).await;
    assert!(again.overwrites());
    let options = ObjectOptions::new().if_version(second).wait_for_origin(PATIENCE);
    assert_eq!(put(&again, options).await.unwrap().state, Some(UploadState::Uploaded));
    assert_eq!(site.store.get("key").await.unwrap(), "new");
}

#[tokio::test]
async fn a_reader_gets_a_whole_version_that_is_never_older_than_the_last() {
    let rig = Rig::shared().await;
    let site = site(&rig, Backend::Folder).await;
    site.put("key", 1).await;
    let write = async {
        for length in 2..=12 {
            site.put("key", length).await;
        }
    };
    let read = async {
        let mut last = 1;
        while last < 12 {
            let bytes = site.objects.get("key").await.unwrap().expect("the key always has an object");
            assert!(bytes.len() >= last && bytes == content("key", bytes.len()));
            last = bytes.len();
        }
    };
    tokio::join!(write, read);
    site.assert_uploads("key", 12).await;
}

#[tokio::test]
async fn a_multipart_upload_overwrites_on_the_condition_of_its_completion() {
    let rig = Rig::shared().await;
    let site = site(&rig, Backend::Folder).await;
    let first = site.put("key", 1).await.version.unwrap();
    let upload = site.objects.begin_multipart("key").await.unwrap();
    let parts = [upload.put_part(1, content("key", 3)).await.unwrap().id()];
    let second = site.put("key", 2).await.version.unwrap();
    let complete = async |options| {
        site.objects.with_options(options).multipart("key", upload.version()).unwrap().complete(&parts).await
    };
    assert!(matches!(complete(ObjectOptions::new().if_absent()).await, Err(ObjectError::Exists { .. })));
    assert!(matches!(complete(ObjectOptions::new().if_version(first)).await, Err(ObjectError::VersionMismatch { .. })));
    complete(ObjectOptions::new().if_version(second)).await.unwrap();
    site.assert_uploads("key", 3).await;
}

#[tokio::test]
async fn a_conditional_delete_spares_every_other_object() {
    let rig = Rig::shared().await;
    let site = site(&rig, Backend::Folder).await;
    let delete = async |objects: &Objects, stat: &ObjectStat| {
        objects.with_options(ObjectOptions::new().if_unchanged(stat).include_origin_only(true)).delete(&stat.key).await
    };
    for has_record in [true, false] {
        let (old, new) = (site.put("key", 1).await, site.put("key", 2).await);
        site.assert_uploads("key", 2).await;
        if !has_record {
            site.forget().await;
        }
        let stale = delete(&site.objects, &old).await;
        assert_fails!(stale, ObjectError::VersionMismatch { found, .. } if found == new.version);
        site.assert_reads("key", 2).await;
        assert_eq!(delete(&site.objects, &new).await.unwrap(), Deletion::Done);
        assert_eq!(site.store.get("key").await, None);
        assert_eq!(delete(&site.objects, &new).await.unwrap(), Deletion::NotFound);
    }

    site.store.put("theirs", "first").await;
    let first = site.stat("theirs").await;
    site.store.put("theirs", "the second").await;
    assert_fails!(delete(&site.objects, &first).await, ObjectError::VersionMismatch { found: None, .. });
    let blind = site.objects.with_options(ObjectOptions::new().cluster_only(true));
    assert_eq!(blind.delete("theirs").await.unwrap(), Deletion::NotFound);
    let second = site.wait_until("theirs", "has changed", |stat| stat.etag != first.etag).await;
    assert_eq!(delete(&site.objects, &second).await.unwrap(), Deletion::Done);
    assert_eq!(site.store.get("theirs").await, None);
}

#[tokio::test]
async fn a_large_key_that_is_overwritten_during_each_of_its_uploads_reaches_the_origin() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = site(&rig, backend).await;
        let first = site.store.trap(Step::Stage, "key");
        site.put("key", ONE_PART).await;
        let mut part = first.sprung().await;
        // The first overwrite cancels its upload. Each later one finds the origin behind, and lets it finish.
        for round in 1..=3 {
            let next = site.store.trap(Step::Stage, "key");
            site.put("key", ONE_PART + round).await;
            site.assert_reads("key", ONE_PART + round).await;
            part.release().await;
            part = next.sprung().await;
            let expected = if round > 1 { Some(content("key", ONE_PART + round - 1)) } else { None };
            assert!(site.store.get("key").await == expected, "{backend:?} in round {round}");
        }
        part.release().await;
        site.assert_uploads("key", ONE_PART + 3).await;
    };
    join_all(Backend::CLOUDS.map(check)).await;
}

#[tokio::test]
async fn a_key_that_is_overwritten_faster_than_the_origin_answers_is_uploaded() {
    let rig = Rig::shared().await;
    let site = site(&rig, Backend::Azure).await;
    site.store.add_latency(Duration::from_millis(100));
    let ticks = stream::unfold(tokio::time::interval(Duration::from_millis(40)), async |mut interval| {
        Some((interval.tick().await, interval))
    });
    let write = ticks.for_each_concurrent(16, async |_| drop(site.put("latest", 9).await));
    tokio::select! {
        () = Box::pin(write) => unreachable!("the writer never pauses"),
        _ = eventually(PATIENCE, "the origin has a version", async || site.store.get("latest").await) => {}
    }
}
