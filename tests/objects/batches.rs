//! Many small objects: calls in batches, and uploads by one request.

use crate::{
    proxy::Step,
    rig::Rig,
    site::{PAGE, PATIENCE, SMALL, assert_fails, content},
    store::Backend,
};
use futures::future::{join, join_all};
use quarry_client::{Client, Deletion, ObjectError, ObjectKey, ObjectOptions, Options, UploadMode};
use std::time::Duration;

#[tokio::test]
async fn the_items_of_batches_fail_independently_and_keep_their_order() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site(backend).await;
        let objects = site.objects.with_options(ObjectOptions::new().upload(UploadMode::Manual));
        site.store.put("d/07", "theirs").await;
        site.put_manual("d/11", 5).await;
        let mut keys: Vec<String> = (0..24).map(|number| format!("d/{number:02}")).collect();
        keys[13] = "d//invalid".to_owned();
        let length = |index: usize| [0, PAGE + 1, 70_000].get(index).copied().unwrap_or(100 * index);
        let items = keys.iter().enumerate().map(|(index, key)| (key, content(key, length(index))));

        let stored = objects.put_many(items).await;
        let (read, stats) = (objects.get_many(&keys).await, objects.stat_many(&keys).await);
        let deleted = objects.delete_many(&keys).await;
        let results = stored.into_iter().zip(read).zip(stats).zip(deleted);
        assert_eq!(results.len(), keys.len());
        for (index, (((stored, read), stat), deleted)) in results.enumerate() {
            match index {
                7 => {
                    assert_fails!(stored, ObjectError::Exists { version: None, .. });
                    assert_eq!(read.unwrap().unwrap(), "theirs");
                    assert_fails!(deleted, ObjectError::OnlyInOrigin { .. });
                }
                11 => assert_fails!(stored, ObjectError::Exists { version: Some(_), .. }),
                13 => assert_fails!(stored.and(read).and(deleted), ObjectError::InvalidKey(_)),
                _ => {
                    assert_eq!(stat.unwrap(), Some(stored.unwrap()));
                    assert!(read.unwrap() == Some(content(&keys[index], length(index))), "{backend:?} {index}");
                    assert_eq!(deleted.unwrap(), Deletion::Done);
                }
            }
        }
        assert_eq!(site.keys("", 99).await, ["d/07"]);
    }
}

#[tokio::test]
async fn concurrent_calls_share_requests_and_see_every_change_that_has_returned() {
    const TASKS: u64 = 32;
    let rig = Rig::shared().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.overwrite(true).upload(UploadMode::Manual)).await;
    let objects = &site.objects;
    let history = async |number: u64| {
        let key = number.to_string();
        for length in [10, 20] {
            objects.put(&key, content(&key, length)).await.unwrap();
            assert_eq!(objects.get(&key).await.unwrap(), Some(content(&key, length)));
        }
        assert_eq!(objects.delete(&key).await.unwrap(), Deletion::Done);
        assert_eq!(objects.get(&key).await.unwrap(), None);
    };
    let calls = |method: &str| site.client.stats().control_calls.get(method).copied().unwrap_or(0);
    history(TASKS).await;
    assert_eq!([calls("OpenObjects"), calls("PublishObjects")], [0, 0]);
    join_all((0..TASKS).map(history)).await;
    assert!(calls("OpenObjects") > 0 && calls("OpenObject") < 2 * TASKS, "{:?}", site.client.stats().control_calls);
}

#[tokio::test]
async fn a_stuck_check_or_a_short_timeout_fails_no_other_call_of_its_batch() {
    let rig = Rig::shared().await;
    let site = rig.site_with(Backend::S3, |spec| spec.upload(UploadMode::Manual)).await;
    let hasty = site.objects.with_options(ObjectOptions::new().timeout(Duration::from_millis(20)));
    // Fewer keys than a listing needs, so that each gets a HEAD.
    let keys = ["a", "b", "c", "d", "e", "f"];
    let _stuck = site.store.trap(Step::Look, "stuck");
    let (stored, _) = join(join_all(keys.map(|key| site.objects.put(key, key))), hasty.put("stuck", "bytes")).await;
    assert!(stored.iter().all(Result::is_ok), "{stored:?}");
    let (deleted, _) = join(join_all(keys.map(|key| site.objects.delete(key))), hasty.delete("stuck")).await;
    assert!(deleted.iter().all(|it| matches!(it, Ok(Deletion::Done))), "{deleted:?}");
}

#[tokio::test]
async fn small_objects_are_uploaded_without_parts_and_under_the_origins_etags() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site(backend).await;
        let items = [("empty", 0), ("a", 1), ("b", SMALL), ("largest", 1 << 20)];
        for stored in site.objects.put_many(items.map(|(key, length)| (key, content(key, length)))).await {
            stored.unwrap();
        }
        site.objects.persist(&items.map(|(key, _)| ObjectKey::new(key).unwrap()), PATIENCE).await;
        let uploaded = join_all(items.map(|(key, length)| site.assert_uploads(key, length))).await;
        site.forget().await;
        for ((key, _), ours) in items.into_iter().zip(uploaded) {
            let theirs = site.stat(key).await;
            assert_eq!((ours.etag, ours.version, ours.checksum), (theirs.etag, theirs.version, theirs.checksum));
            if backend != Backend::Folder {
                assert_eq!([Step::Begin, Step::Stage].map(|step| site.store.count(step, &format!("/{key}"))), [0, 0]);
            }
        }
    };
    join_all(Backend::ALL.map(check)).await;
}

#[tokio::test]
async fn hundreds_of_single_puts_queue_in_the_client_and_report_no_progress() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    let client = rig.cluster.client_with(Options::default()).await;
    let objects = client.objects(&site.objects.info().name).await.unwrap();
    let objects = objects.with_options(ObjectOptions::new().upload(UploadMode::Manual).timeout(PATIENCE / 3));
    let idle = site.objects.create("idle").await.unwrap();
    for stored in join_all((0..400).map(|number| objects.put(format!("{number}"), "bytes"))).await {
        stored.unwrap();
    }
    let reports = |client: &Client| client.stats().control_calls.get("ReserveRoom").copied().unwrap_or(0);
    assert_eq!(reports(&site.client), 0);
    // A put holds room from the moment its page is stored, so a few may report just before they finish.
    assert!(reports(&client) < 20, "{} reports", reports(&client));
    idle.finish().await.unwrap();
}
