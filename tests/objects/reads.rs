//! Ranges, and reads through to the origin (*One version per read*).

use crate::{
    proxy::Step,
    rig::{Rig, Setup},
    site::{PAGE, SMALL, assert_fails, content, wait_for_error},
    store::Backend,
};
use bytes::Bytes;
use futures::{TryStreamExt as _, future::join_all};
use quarry_client::{ObjectError, OriginFailureKind, UploadState};
use quarry_tests::soon;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn ranges_across_pages_are_exact_from_the_journals_and_from_the_origin() {
    const LENGTH: usize = 2 * PAGE + 100;
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    site.put("key", LENGTH).await;
    site.assert_uploads("key", LENGTH).await;
    let bytes = content("key", LENGTH);
    for has_pages in [true, false] {
        if !has_pages {
            site.forget().await;
        }
        let object = site.objects.open("key").await.unwrap().unwrap();
        let edges = [(0, 1), (7, 7), (PAGE - 1, PAGE + 1), (PAGE, 2 * PAGE), (PAGE - 3, 2 * PAGE + 3)];
        for (start, end) in edges.into_iter().chain([(LENGTH - 1, LENGTH + 9), (LENGTH, LENGTH + 9)]) {
            let (expected, range) = (&bytes[start..end.min(LENGTH)], start as u64..end as u64);
            assert!(object.read(range.clone()).await.unwrap() == expected, "read of {range:?}");
            let chunks: Vec<Bytes> = object.stream(range.clone()).try_collect().await.unwrap();
            assert!(chunks.concat() == expected, "stream of {range:?}");
            let mut buffer = vec![0; end - start];
            let filled = object.read_into(range.start, &mut buffer).await.unwrap();
            assert!(buffer[..filled] == *expected, "read_into of {range:?}");
        }
    }
}

#[tokio::test]
async fn many_readers_of_an_unknown_key_cause_one_look_and_one_fetch_per_page() {
    const LENGTH: usize = PAGE + SMALL;
    // In a shared cluster, another test's delete in the same shard would rightly cause a second look.
    let rig = Setup { change: |spec| spec.node_silence_ms = 120_000, ..Setup::with_clouds().await }.start().await;
    for backend in Backend::CLOUDS {
        let site = rig.site_with(backend, |spec| spec.revalidate_after(HOUR)).await;
        site.store.put("theirs", content("theirs", LENGTH)).await;
        let other = rig.client().await;
        let handles = [site.objects.clone(), other.objects(&site.objects.info().name).await.unwrap()];
        for _ in 0..2 {
            for found in join_all(handles.iter().cycle().take(6).map(|objects| objects.get("theirs"))).await {
                assert!(found.unwrap().unwrap() == content("theirs", LENGTH));
            }
        }
        assert_eq!([Step::Look, Step::Read].map(|step| site.store.count(step, "theirs")), [1, 2], "{backend:?}");
    }
}

#[tokio::test]
async fn a_changed_origin_object_is_revalidated_and_never_mixed_with_its_older_self() {
    const LENGTH: usize = PAGE + SMALL;
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site_with(backend, |spec| spec.revalidate_after(Duration::from_millis(200))).await;
        let (old, new) = (content("old", LENGTH), content("new", LENGTH));
        site.store.put("key", old.clone()).await;
        let opened = site.objects.open("key").await.unwrap().unwrap();
        assert!(opened.read(0..10).await.unwrap() == old[..10]);

        site.store.put("key", new.clone()).await;
        assert_fails!(opened.read(0..u64::MAX).await, ObjectError::Changed { .. });
        let is_changed = |result: &_| matches!(result, Err(ObjectError::Changed { .. }));
        let read = async || Some(site.objects.get("key").await).filter(|result| !is_changed(result));
        assert!(soon("the new object is read", read).await.unwrap().unwrap() == new, "{backend:?}");

        site.store.remove("key").await;
        soon("the removal is noticed", async || site.objects.stat("key").await.unwrap().is_none().then_some(())).await;
    }
}

#[tokio::test]
async fn an_uploaded_object_that_another_program_replaces_shows_in_reads_and_listings() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site_with(backend, |spec| spec.revalidate_after(Duration::from_millis(200))).await;
        for key in ["listed", "read", "removed", "same"] {
            site.put(key, SMALL).await;
            site.assert_uploads(key, SMALL).await;
        }
        site.store.remove("removed").await;
        for key in ["listed", "read"] {
            site.store.put(key, "new").await;
        }
        soon("a get returns it", async || site.objects.get("read").await.unwrap().filter(|it| it == "new")).await;
        let is_listed = async || site.objects.list("listed", None, 1).await.unwrap().entries[0].length == 3;
        soon("a listing shows it", async || is_listed().await.then_some(())).await;
        for key in ["removed", "same"] {
            site.assert_reads(key, SMALL).await;
            assert!(site.stat(key).await.cached, "{backend:?}: {key}");
        }
    };
    join_all(Backend::ALL.map(check)).await;
}

#[tokio::test]
async fn a_read_waits_for_a_slow_origin_but_not_for_one_that_is_down() {
    let rig = Rig::shared().await;
    let site = rig.site_with(Backend::S3, |spec| spec.revalidate_after(Duration::ZERO)).await;
    for key in ["kept", "replaced"] {
        site.put(key, SMALL).await;
        site.assert_uploads(key, SMALL).await;
    }
    site.store.add_latency(Duration::from_millis(400));
    site.assert_reads("kept", SMALL).await;
    site.store.put("replaced", "new").await;
    assert_eq!(site.objects.get("replaced").await.unwrap().unwrap(), "new");

    // A read that waited for the origin would reach its timeout.
    site.store.add_latency(HOUR);
    for _ in 0..20 {
        site.assert_reads("kept", SMALL).await;
    }
}

/// The node that caches a key's metadata is not always the one that finds a page changed.
#[tokio::test]
async fn a_get_that_meets_a_changed_page_reads_the_new_object() {
    let rig = Rig::shared().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.revalidate_after(Duration::from_secs(3600))).await;
    for key in (0..12).map(|number| format!("key-{number}")) {
        site.store.put(&key, content("old", SMALL)).await;
        site.objects.stat(&key).await.unwrap().unwrap();
        site.store.put(&key, content("new", SMALL + 1)).await;
        assert!(site.objects.get(&key).await.unwrap().unwrap() == content("new", SMALL + 1), "{key}");
    }
}

#[tokio::test]
async fn an_origin_error_is_not_a_miss_and_uploaded_pages_go_on_serving() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site(backend).await;
        site.put("ours", SMALL).await;
        site.assert_uploads("ours", SMALL).await;
        site.store.put("theirs", content("theirs", SMALL)).await;

        site.store.set_down(true);
        site.assert_reads("ours", SMALL).await;
        assert_eq!(site.store.count(Step::Read, "ours"), 0);
        let (objects, what) = (&site.objects, "the origin is reported as unavailable");
        let is_outage =
            |error: &_| matches!(error, ObjectError::Origin(it) if it.kind == OriginFailureKind::Unavailable);
        tokio::join!(
            wait_for_error(what, async || objects.get("theirs").await, is_outage),
            wait_for_error(what, async || objects.stat("absent").await, is_outage),
            wait_for_error(what, async || objects.list("", None, 9).await, is_outage),
        );

        site.store.set_down(false);
        site.assert_reads("theirs", SMALL).await;
        assert_eq!(site.objects.stat("absent").await.unwrap(), None);
    };
    join_all(Backend::CLOUDS.map(check)).await;
}

#[tokio::test]
async fn a_reply_of_the_origin_from_before_a_delete_serves_no_later_read() {
    let rig = Rig::shared().await;
    for backend in Backend::CLOUDS {
        let site = rig.site_with(backend, |spec| spec.revalidate_after(HOUR)).await;
        // The reader misses before the put, and its look reaches the origin after the upload.
        let (trap, objects) = (site.store.trap(Step::Look, "key"), site.objects.clone());
        let reader = tokio::spawn(async move { objects.get("key").await });
        let look = trap.sprung().await;
        site.put("key", SMALL).await;
        site.assert_uploads("key", SMALL).await;
        assert!(look.release().await.is_success());
        assert!(reader.await.unwrap().unwrap() == Some(content("key", SMALL)));

        site.delete("key").await;
        assert_eq!(site.objects.stat("key").await.unwrap(), None);
        site.assert_gone("key").await;
    }
}

#[tokio::test]
async fn a_reader_of_a_deleted_object_never_gets_the_next_life() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    site.put("key", SMALL).await;
    let opened = site.objects.open("key").await.unwrap().unwrap();
    site.delete("key").await;
    site.objects.put("key", content("next", SMALL)).await.unwrap();
    site.wait_for("key", UploadState::Uploaded).await;
    assert_fails!(opened.read(0..u64::MAX).await, ObjectError::Deleted { .. });
}

#[tokio::test]
async fn a_listing_merges_the_shards_with_the_origin() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site(backend).await;
        for key in ["a-theirs", "a/2", "a/4/deep", "b"] {
            site.store.put(key, "theirs").await;
        }
        site.put_manual("a/1", 1).await;
        site.put_manual("a/5", 5).await;
        site.put("a/3", 3).await;
        site.assert_uploads("a/3", 3).await;
        for limit in [1, 2, 100] {
            assert_eq!(site.keys("a/", limit).await, ["a/1", "a/2", "a/3", "a/4/deep", "a/5"], "{backend:?}");
        }
        let listed = site.objects.list("a", None, 4).await.unwrap().entries;
        let states: Vec<_> = listed.iter().map(|entry| (entry.length, entry.state)).collect();
        assert_eq!(states, [(6, None), (1, Some(UploadState::Manual)), (6, None), (3, Some(UploadState::Uploaded))]);
    }
}
