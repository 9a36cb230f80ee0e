//! Deletes that race with requests to the origin (*Deleted stays deleted*).

use crate::{
    proxy::{Held, Step},
    rig::{Rig, SHORT_LEASES, Setup},
    site::{ONE_PART, PATIENCE, SMALL, Site, wait_for_error},
    store::Backend,
};
use futures::future::join_all;
use quarry_client::{Deletion, ObjectError, with_deadline};
use quarry_tests::{eventually, soon};
use std::time::Duration;
use tokio::time::Instant;

/// Puts an object, and takes its request of kind `step` from the sender.
async fn put_and_intercept(site: &Site, step: Step) -> Held {
    let trap = site.store.trap(step, "key");
    site.put("key", ONE_PART).await;
    let mut request = trap.sprung().await;
    request.cut();
    request
}

/// Deletes the object without waiting for the end of its tombstone.
async fn start_delete(site: &Site) -> Deletion {
    let attempt =
        async || with_deadline(Instant::now() + Duration::from_secs(2), site.objects.delete("key")).await.ok();
    soon("the delete is recorded", attempt).await
}

/// The first commit stays unanswered while a second one uploads the object.
async fn commit_arrives_after_the_tombstone(site: Site) {
    let (stage, commit) = (site.store.trap(Step::Stage, "key"), site.store.trap(Step::Commit, "key"));
    site.put("key", ONE_PART).await;
    let mut stage = stage.sprung().await;
    stage.deliver().await;
    stage.cut();
    let mut commit = commit.sprung().await;
    commit.cut();
    site.assert_uploads("key", ONE_PART).await;

    site.delete("key").await;
    stage.deliver().await;
    assert!(!commit.deliver().await.is_success());
    site.assert_gone("key").await;
}

/// A single request stays unanswered while a second one uploads the object. Its signature ends before the tombstone.
async fn single_request_arrives_after_the_tombstone(site: Site) {
    let trap = site.store.trap(Step::Commit, "key");
    site.put("key", SMALL).await;
    let mut request = trap.sprung().await;
    request.cut();
    site.assert_uploads("key", SMALL).await;
    site.delete("key").await;
    assert!(!request.deliver().await.is_success());
    site.assert_gone("key").await;
}

async fn commit_arrives_during_the_tombstone(site: Site, length: usize) {
    let trap = site.store.trap(Step::Commit, "key");
    site.put("key", length).await;
    let commit = trap.sprung().await;
    start_delete(&site).await;
    assert_eq!((site.objects.stat("key").await.unwrap(), site.keys("", 9).await), (None, Vec::new()));
    commit.release().await;
    site.delete("key").await;
    site.assert_gone("key").await;
}

async fn part_arrives_in_the_next_life(site: Site) {
    let stage = put_and_intercept(&site, Step::Stage).await;
    site.delete("key").await;
    let trap = site.store.trap(Step::Commit, "key");
    site.put("key", ONE_PART + 1).await;
    let commit = trap.sprung().await;
    stage.deliver().await;
    commit.release().await;
    site.assert_uploads("key", ONE_PART + 1).await;
}

#[tokio::test]
async fn late_requests_of_an_upload_neither_bring_a_deleted_object_back_nor_enter_its_next_life() {
    let rig = Setup { config: SHORT_LEASES, ..Setup::with_clouds().await }.start().await;
    let check = async |backend| {
        tokio::join!(
            commit_arrives_after_the_tombstone(rig.site(backend).await),
            commit_arrives_during_the_tombstone(rig.site(backend).await, ONE_PART),
            commit_arrives_during_the_tombstone(rig.site(backend).await, SMALL),
            part_arrives_in_the_next_life(rig.site(backend).await),
        )
    };
    // S3's emulator does not enforce the end of a signature.
    let single = single_request_arrives_after_the_tombstone(rig.site(Backend::Azure).await);
    tokio::join!(join_all(Backend::CLOUDS.map(check)), single);
    rig.wait_for_pages(2 * 2).await;
}

/// On S3 the next life has the same ETag. Only the end of the request's signature protects it there, which the
/// emulator does not enforce.
#[tokio::test]
async fn on_azure_a_late_delete_spares_the_next_life_with_the_same_bytes() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Azure).await;
    site.put("key", SMALL).await;
    site.assert_uploads("key", SMALL).await;
    let trap = site.store.trap(Step::Delete, "key");
    let intercept = async {
        let mut request = trap.sprung().await;
        request.cut();
        request
    };
    let (late, ()) = tokio::join!(intercept, site.delete("key"));

    site.put("key", SMALL).await;
    site.assert_uploads("key", SMALL).await;
    assert!(late.deliver().await.is_client_error());
    site.assert_uploads("key", SMALL).await;
}

#[tokio::test]
async fn a_delete_during_an_outage_hides_the_object_and_blocks_its_key_until_the_origin_is_back() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site(backend).await;
        site.put("key", SMALL).await;
        site.put_manual("never-sent", SMALL).await;
        site.assert_uploads("key", SMALL).await;

        site.store.set_down(true);
        assert_eq!(site.objects.delete("never-sent").await.unwrap(), Deletion::Done);
        assert_eq!(start_delete(&site).await, Deletion::Pending);
        assert_eq!(site.objects.get("key").await.unwrap(), None);
        let is_pending = |error: &_| matches!(error, ObjectError::DeletePending { .. });
        wait_for_error("the key is blocked", async || site.objects.create("key").await, is_pending).await;

        site.store.set_down(false);
        let is_removed = async || site.store.get("key").await.is_none().then_some(());
        eventually(PATIENCE, "the leader deletes the object", is_removed).await;
        site.delete("key").await;
        site.put("key", 5).await;
        site.assert_uploads("key", 5).await;
    };
    join_all(Backend::CLOUDS.map(check)).await;
}
