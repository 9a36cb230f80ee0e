//! Origins that must not be trusted: a folder that is not mounted (*Verified folder*), and a store that ignores
//! `If-None-Match` (*Create-once*).

use crate::{
    rig::{Rig, SECOND, Setup},
    site::{PAGE, PATIENCE, SMALL, Site, content, wait_for_error},
    store::{Backend, Cloud},
};
use quarry_client::{
    Deletion, ObjectError, ObjectKey, ObjectOptions, ObjectsSpec, OriginFailureKind, UploadMode, UploadState,
};
use quarry_proto::v1::{self, objects_client::ObjectsClient};
use quarry_tests::{calls, cluster::fresh_name, eventually, limited};
use std::fs;

const MISMATCH: &str = "is not the origin's folder";

/// Waits until the meta node reports a mismatch on exactly these nodes, and their origin checks fail with it.
async fn wait_for_unmounted(rig: &Rig, site: &Site, nodes: &[u64]) {
    let meta = rig.cluster.address(rig.leader().await);
    eventually(PATIENCE, format!("health and the origin check blame {nodes:?}"), async || {
        let mut objects = ObjectsClient::new(calls::connect(&meta).await.ok()?);
        let problems = objects.objects_status(v1::ObjectsStatusRequest {}).await.ok()?.into_inner().origin_problems;
        let is_blamed = |node: &u64| problems.iter().any(|it| it.contains(&format!("node-{node},")));
        [101, 102].iter().filter(|node| is_blamed(node)).eq(nodes).then_some(())?;
        let checks = limited::admin(&site.client).await.check_origin(&site.store.url(), true).await.ok()?;
        let failed = checks.iter().filter(|check| format!("{:?}", check.steps).contains(MISMATCH));
        failed.map(|check| check.node.0).eq(nodes.iter().copied()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_folder_that_no_node_has_mounted_stops_uploads_deletes_and_evictions_also_after_a_restart() {
    let mut rig = Setup::default().start().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.copies(1).quota_bytes(7 << 20)).await;
    site.put_manual("waiting", SMALL).await;
    for (key, length) in [("deleted", SMALL), ("cached", PAGE)] {
        site.put(key, length).await;
        site.assert_uploads(key, length).await;
    }
    let (root, away) = (rig.cluster.origin_folder(), rig.cluster.dir().join("away"));
    rig.kill(&rig.cluster.members()).await;
    fs::rename(&root, &away).and_then(|()| fs::create_dir(&root)).unwrap();
    rig.revive().await;
    wait_for_unmounted(&rig, &site, &[101, 102]).await;

    let is_mismatch =
        |error: &ObjectError| matches!(error, ObjectError::Origin(it) if it.to_string().contains(MISMATCH));
    wait_for_error("a miss is an error", async || site.objects.stat("unknown").await, is_mismatch).await;
    let waiting = [ObjectKey::new("waiting").unwrap()];
    let has_waited = async || {
        drop(site.objects.persist(&waiting, PATIENCE / 100).await);
        site.stat("waiting").await.detail.contains(MISMATCH).then_some(())
    };
    eventually(PATIENCE, "the upload is postponed", has_waited).await;
    let deleted = site.objects.with_options(ObjectOptions::new().timeout(PATIENCE / 30)).delete("deleted").await;
    assert!(!matches!(deleted, Ok(Deletion::Done)));
    // Only an eviction would make room for this put.
    let local = site.objects.with_options(ObjectOptions::new().upload(UploadMode::Never));
    let put = async || local.put("large", content("large", PAGE)).await;
    wait_for_error("the quota stays full", &put, |error| error.to_string().contains("quota")).await;
    assert!(site.stat("cached").await.cached);

    // This fails unless the mount point is still empty.
    fs::rename(&away, &root).unwrap();
    wait_for_unmounted(&rig, &site, &[]).await;
    site.assert_uploads("waiting", SMALL).await;
    site.delete("deleted").await;
    site.assert_gone("deleted").await;
    put().await.unwrap();
    assert!(!site.stat("cached").await.cached);
}

#[tokio::test]
async fn a_node_that_has_not_mounted_the_folder_leaves_the_origin_to_the_others() {
    let mut rig = Setup::default().start().await;
    let site = rig.site(Backend::Folder).await;
    site.put_manual("first", SMALL).await;
    let empty = rig.cluster.dir().join("empty");
    fs::create_dir(&empty).unwrap();
    rig.cluster.configure(SECOND, "origin.folder", empty.to_str().unwrap()).unwrap();
    rig.kill(&[SECOND]).await;
    rig.revive().await;
    wait_for_unmounted(&rig, &site, &[102]).await;

    for key in ["a", "b", "c", "d"] {
        site.put(key, SMALL).await;
        site.assert_uploads(key, SMALL).await;
        let theirs = format!("theirs-{key}");
        site.store.put(&theirs, content(&theirs, SMALL)).await;
        site.assert_reads(&theirs, SMALL).await;
    }
    assert_eq!(fs::read_dir(&empty).unwrap().count(), 0);
}

#[tokio::test]
async fn a_store_that_ignores_the_condition_gets_no_upload_until_the_administrator_allows_it() {
    let mut rig = Setup { clouds: vec![Cloud::shared(Backend::S3).await], ..Setup::default() }.start().await;
    let (client, store) = (rig.client().await, rig.store(Backend::S3).await);
    store.ignore_conditions();
    let spec = || ObjectsSpec::new(fresh_name("objects")).origin(store.url());
    let objects = limited::create_objects(&client, spec().upload(UploadMode::Never)).await.unwrap();
    let uploading = objects.with_options(ObjectOptions::new().upload(UploadMode::Auto));
    let is_refused =
        |error: &ObjectError| matches!(error, ObjectError::Origin(it) if it.kind == OriginFailureKind::Refused);
    // A slow check counts as an outage, in which a put may go on.
    eventually(PATIENCE, "a put is refused", async || uploading.create("key").await.err().filter(is_refused)).await;
    let refusal = limited::create_objects(&client, spec()).await.unwrap_err().to_string();
    assert!(refusal.contains("ignores If-None-Match") && refusal.contains("objects.allow_overwrites"), "{refusal}");

    let meta = rig.leader().await;
    rig.cluster.configure(meta, "objects.allow_overwrites", "true").unwrap();
    rig.kill(&[meta]).await;
    rig.revive().await;
    let site = Site { client, objects: uploading, store };
    site.objects.put("key", content("key", SMALL)).await.unwrap();
    site.wait_for("key", UploadState::Uploaded).await;
}
