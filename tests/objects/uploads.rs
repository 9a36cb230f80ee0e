//! Lost replies, rivals and limits of an upload (*Create-once*).

use crate::{
    proxy::Step,
    rig::{Rig, Setup},
    site::{ONE_PART, PAGE, SMALL, TWO_PARTS, assert_fails, content},
    store::{Backend, Cloud},
};
use futures::future::join_all;
use quarry_client::{Deletion, ObjectError, ObjectOptions, UploadState};
use std::time::Duration;
use tokio::time::Instant;

#[tokio::test]
async fn an_upload_whose_commit_lost_its_reply_recognises_its_own_object() {
    let rig = Rig::shared().await;
    for backend in Backend::CLOUDS {
        let site = rig.site(backend).await;
        let trap = site.store.trap(Step::Commit, "key");
        site.put("key", SMALL).await;
        assert!(trap.sprung().await.deliver().await.is_success());
        site.assert_uploads("key", SMALL).await;
        assert_eq!(site.store.count(Step::Commit, "key"), 1, "{backend:?}");
    }
}

#[tokio::test]
async fn a_foreign_blob_under_our_name_is_a_conflict_and_is_never_touched() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site(backend).await;
        // Equal bytes do not make a blob ours.
        let mut rivals = vec![("early", content("early", SMALL))];
        site.put_manual("early", SMALL).await;
        site.store.put("early", rivals[0].1.clone()).await;
        if backend != Backend::Folder {
            rivals.push(("racing", "theirs".into()));
            let trap = site.store.trap(Step::Commit, "racing");
            site.put("racing", SMALL).await;
            let commit = trap.sprung().await;
            site.store.put("racing", "theirs").await;
            assert!(commit.release().await.is_client_error());
        }
        for (key, theirs) in rivals {
            let result = site.persist(key).await;
            assert_fails!(result, ObjectError::NotUploaded { stat } if stat.state == Some(UploadState::Conflict));
            site.assert_reads(key, SMALL).await;
            assert_eq!(site.objects.delete(key).await.unwrap(), Deletion::Done);
            assert!(site.store.get(key).await.as_ref() == Some(&theirs), "{backend:?} {key}");
            assert!(site.objects.get(key).await.unwrap() == Some(theirs));
        }
    }
}

#[tokio::test]
async fn a_persist_resolves_a_conflict_once_the_foreign_blob_is_gone() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site(backend).await;
        site.put_manual("key", SMALL).await;
        site.store.put("key", "theirs").await;
        assert_fails!(site.persist("key").await, ObjectError::NotUploaded { .. });
        site.store.remove("key").await;
        site.persist("key").await.unwrap();
        site.assert_uploads("key", SMALL).await;
    }
}

#[tokio::test]
async fn a_persist_uploads_an_object_again_that_has_vanished_from_the_origin() {
    let rig = Rig::shared().await;
    for backend in Backend::ALL {
        let site = rig.site(backend).await;
        let version = site.put("key", SMALL).await.version;
        site.assert_uploads("key", SMALL).await;
        site.store.remove("key").await;
        assert_eq!(site.persist("key").await.unwrap().version, version);
        site.assert_uploads("key", SMALL).await;
    }
}

#[tokio::test]
async fn an_upload_that_the_origin_refuses_has_failed_until_a_persist_succeeds() {
    let rig = Rig::shared().await;
    for backend in Backend::CLOUDS {
        let site = rig.site(backend).await;
        site.put_manual("key", SMALL).await;
        site.store.remove_container().await;
        let has_failed = |stat: &quarry_client::ObjectStat| stat.state == Some(UploadState::Failed);
        assert_fails!(site.persist("key").await, ObjectError::NotUploaded { stat } if has_failed(&stat));
        assert_ne!(site.stat("key").await.detail, "");
        site.assert_reads("key", SMALL).await;

        site.store.create_container().await;
        site.persist("key").await.unwrap();
        site.assert_uploads("key", SMALL).await;
    }
}

#[tokio::test]
async fn a_paused_leader_and_its_successor_upload_one_object_once() {
    let mut rig = Setup { metas: 3, ..Setup::with_clouds().await }.start().await;
    let (mut sites, mut held) = (Vec::new(), Vec::new());
    for backend in Backend::CLOUDS {
        let site = rig.site(backend).await;
        for (key, step) in [("staging", Step::Stage), ("committing", Step::Commit)] {
            let trap = site.store.trap(step, key);
            site.put(key, ONE_PART).await;
            held.push((step, trap.sprung().await));
        }
        sites.push(site);
    }
    let paused = rig.leader().await;
    rig.cluster.pause(paused).await.unwrap();
    // The paused leader has the receipts of its parts waiting for it, and its commits are still on their way.
    for (_, stage) in held.extract_if(.., |(step, _)| *step == Step::Stage) {
        stage.release().await;
    }
    let mut etags = Vec::new();
    for (site, key) in sites.iter().flat_map(|site| [(site, "staging"), (site, "committing")]) {
        etags.push((site, key, site.assert_uploads(key, ONE_PART).await.etag));
    }

    join_all(held.into_iter().map(|(_, commit)| commit.release())).await;
    rig.cluster.resume(paused).await.unwrap();
    rig.cluster.assert_converged().await;
    for (site, key, etag) in etags {
        assert_eq!(site.assert_uploads(key, ONE_PART).await.etag, etag);
        assert_eq!(Some(rig.origin_etag(site, key).await), etag);
    }
}

#[tokio::test]
async fn an_upload_stages_its_parts_again_after_azurite_was_killed() {
    let rig = Setup { clouds: vec![Cloud::start(Backend::Azure).await.into()], ..Setup::default() }.start().await;
    let site = rig.site(Backend::Azure).await;
    let trap = site.store.trap(Step::Commit, "key");
    site.put("key", TWO_PARTS).await;
    let commit = trap.sprung().await;

    // Which blocks survive depends on Azurite's last flush. A new container has none.
    rig.clouds[0].crash().await;
    site.store.remove_container().await;
    site.store.create_container().await;
    assert!(commit.release().await.is_client_error());
    site.assert_uploads("key", TWO_PARTS).await;
    assert!(site.store.count(Step::Stage, "key") >= 4);
}

/// A slow machine only lengthens the upload. One copy on one node makes that node's limit the total.
#[tokio::test]
async fn an_upload_is_no_faster_than_the_namespaces_rate() {
    const RATE: usize = 2 * PAGE;
    let rig = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.copies(1).upload_rate(RATE as u64)).await;
    let keys = ["a", "b", "c", "d", "e"];
    let started = Instant::now();
    join_all(keys.map(|key| site.put_with(key, RATE, ObjectOptions::new()))).await;
    for key in keys {
        site.assert_uploads(key, RATE).await;
    }
    // The limit may allow a burst of one second, and charge a part after sending it.
    assert!(started.elapsed() >= Duration::from_secs(3), "five seconds of bytes took {:?}", started.elapsed());
}
