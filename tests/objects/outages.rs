//! Origins that are down or refuse the data nodes, and holds that end meanwhile (*Pinned until uploaded*).

use crate::{
    proxy::Step,
    rig::{Rig, Setup},
    site::{ONE_PART, PATIENCE, SMALL, assert_fails, content, wait_for_error},
    store::{Backend, Cloud},
};
use futures::future::join_all;
use quarry_client::{
    Deletion, ObjectError, ObjectOptions, ObjectPolicy, ObjectStat, ObjectsSpec, OriginFailureKind, OriginUrl,
    UploadMode, UploadState,
};
use quarry_origin_emulators::{AWS_SECRET, AZURE_KEY};
use quarry_proto::v1;
use quarry_tests::{
    calls,
    cluster::{DIRECTORY, fresh_name},
    eventually, limited,
    rounds::rounds,
    seed::random,
    soon,
};
use std::time::Duration;
use tokio::time::Instant;

/// With `QUARRY_ABUSE_TIMES=60` the outage lasts three minutes.
#[tokio::test]
async fn uploads_outlast_an_outage_and_resume_by_themselves() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site(backend).await;
        let waiting = site.objects.with_options(ObjectOptions::new().wait_for_origin(Duration::from_millis(500)));
        let mut writer = waiting.create("key").await.unwrap();
        writer.write(&content("key", SMALL)).await.unwrap();
        site.store.set_down(true);
        assert_fails!(writer.finish().await, ObjectError::Stored { .. });

        let (outage, started) = (Duration::from_secs(rounds(3) as u64), Instant::now());
        eventually(outage + PATIENCE, "the upload has been retried for the length of the outage", async || {
            let stat = site.stat("key").await;
            assert!(matches!(stat.state, Some(UploadState::Pending | UploadState::Uploading)), "{stat:?}");
            (started.elapsed() > outage && stat.detail.contains("503")).then_some(())
        })
        .await;
        site.assert_reads("key", SMALL).await;
        let requests: usize = [Step::Look, Step::Begin, Step::Stage].map(|it| site.store.count(it, "key")).iter().sum();
        assert!(requests as u64 <= 40 + 2 * started.elapsed().as_secs(), "{requests} requests show no backoff");

        site.store.set_down(false);
        assert_eq!(site.assert_uploads("key", SMALL).await.detail, "");
    };
    join_all(Backend::CLOUDS.map(check)).await;
}

#[tokio::test]
async fn a_put_during_an_outage_keeps_its_pages_beyond_its_hold_and_a_clash_becomes_a_conflict() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site_with(backend, |spec| spec.ttl(Duration::from_millis(1))).await;
        site.store.put("taken", "theirs").await;
        site.store.set_down(true);
        // A put with a short timeout does not wait for the origin, and shows the outage to the following ones.
        let hasty = site.objects.with_options(ObjectOptions::new().timeout(Duration::from_secs(4)));
        eventually(PATIENCE, "a put goes on unchecked", async || hasty.create("first").await.ok().map(drop)).await;
        for key in ["free", "taken"] {
            assert_eq!(site.put(key, SMALL).await.hold_left, None);
            site.assert_reads(key, SMALL).await;
        }
        // A condition of the caller needs the origin's answer, even once the outage is known.
        let claiming = site.objects.with_options(ObjectOptions::new().if_absent().timeout(Duration::from_secs(2)));
        let is_outage =
            |error: &_| matches!(error, ObjectError::Origin(it) if it.kind == OriginFailureKind::Unavailable);
        wait_for_error("the claim fails for the outage", async || claiming.put("claim", "ours").await, is_outage).await;
        site.objects.with_options(ObjectOptions::new().create_once()).put("save", "ours").await.unwrap();

        site.store.set_down(false);
        site.assert_uploads("free", SMALL).await;
        site.wait_for("taken", UploadState::Conflict).await;
        site.assert_reads("taken", SMALL).await;
        assert_eq!(site.store.get("taken").await.unwrap(), "theirs");

        // A put that is never uploaded checks its condition too.
        site.store.put("claim", "theirs").await;
        let local = site.objects.with_options(ObjectOptions::new().if_absent().upload(UploadMode::Never));
        assert_fails!(local.put("claim", "ours").await, ObjectError::Exists { .. });
        local.put("unclaimed", "ours").await.unwrap();
    };
    join_all(Backend::CLOUDS.map(check)).await;
}

#[tokio::test]
async fn wrong_credentials_are_refused_before_any_byte_moves_and_appear_in_no_message() {
    let clouds = join_all(Backend::CLOUDS.map(Cloud::refusing)).await;
    let rig = Setup { clouds, ..Setup::default() }.start().await;
    let (client, mut messages) = (rig.client().await, String::new());
    for cloud in &rig.clouds {
        let (name, origin) = (fresh_name("denied"), cloud.url("denied"));
        let created = limited::create_objects(&client, ObjectsSpec::new(&name).origin(origin.clone())).await;
        create_without_check(&rig, &name, origin).await;
        let objects = soon("the client knows the namespace", async || client.objects(&name).await.ok()).await;
        for result in [created.map(drop), objects.create("key").await.map(drop), objects.get("key").await.map(drop)] {
            messages += &format!("{result:?}");
            assert_fails!(result, ObjectError::Origin(it) if it.kind == OriginFailureKind::Denied);
        }
    }
    messages += &rig.logs();
    for secret in [&AZURE_KEY[4..], AWS_SECRET, "sig=", "Signature="] {
        assert!(!messages.contains(secret), "{secret} is in a log or an error");
    }
}

/// Creates a namespace as if its credentials had been valid then.
async fn create_without_check(rig: &Rig, name: &str, origin: OriginUrl) {
    let meta = rig.cluster.address(rig.leader().await);
    let groups = calls::describe(&meta).await.unwrap().groups;
    let applied_ms = groups.iter().find(|it| it.group == DIRECTORY).unwrap().applied_ms;
    let namespace = v1::CreateNamespaceRequest {
        request: Some(v1::RequestId { applied_ms, random: random() }),
        name: name.to_owned(),
        class: v1::Class::Durable.into(),
        copies: 2,
        least: 2,
        quota_bytes: 1 << 30,
    };
    let policy = Some((&ObjectPolicy::new(Some(origin))).into());
    let mut objects = v1::objects_client::ObjectsClient::new(calls::connect(&meta).await.unwrap());
    let request = v1::CreateObjectNamespaceRequest { namespace: Some(namespace), policy, overwrite: false };
    objects.create_object_namespace(request).await.unwrap();
}

#[tokio::test]
async fn in_an_outage_a_hold_spares_a_due_object_and_leaves_a_manual_one_expired_with_an_alarm() {
    let rig = Setup::with_clouds().await.start().await;
    let check = async |backend| {
        let site = rig.site_with(backend, |spec| spec.ttl(Duration::from_secs(1))).await;
        let manual = site.objects.with_options(ObjectOptions::new().upload(UploadMode::Manual));
        let mut writers = [site.objects.create("due").await.unwrap(), manual.create("key").await.unwrap()];
        for writer in &mut writers {
            writer.write(b"bytes").await.unwrap();
        }
        site.store.set_down(true);
        for writer in writers {
            writer.finish().await.unwrap();
        }
        assert!(!site.wait_for("key", UploadState::Expired).await.cached);
        assert!(site.stat("due").await.cached);

        site.store.set_down(false);
        site.wait_for("due", UploadState::Uploaded).await;
        assert_fails!(site.objects.get("key").await, ObjectError::Expired { .. });
        assert_fails!(site.persist("key").await, ObjectError::NotUploaded { .. });
        assert_fails!(site.objects.create("key").await, ObjectError::Exists { .. });
        site
    };
    let sites = join_all(Backend::CLOUDS.map(check)).await;
    rig.wait_for_pages(0).await;
    soon("an alarm is logged", async || rig.logs().contains("objects expired").then_some(())).await;
    for site in sites {
        assert_eq!(site.objects.delete("key").await.unwrap(), Deletion::Done);
        site.put_with("key", SMALL, ObjectOptions::new().ttl(PATIENCE)).await;
        site.assert_uploads("key", SMALL).await;
    }
}

#[tokio::test]
async fn a_hold_that_ends_during_an_upload_waits_for_it() {
    let rig = Rig::shared().await;
    let check = async |backend| {
        let site = rig.site(backend).await;
        let (key, hold) = ("held", Duration::from_secs(1));
        let trap = site.store.trap(Step::Stage, key);
        site.put_with(key, ONE_PART, ObjectOptions::new().ttl(hold)).await;
        let stage = trap.sprung().await;
        // A hold of the same length that starts later shows that the shard has dealt with the first.
        site.put_with("clock", 1, ObjectOptions::new().ttl(hold).upload(UploadMode::Manual)).await;
        site.wait_for("clock", UploadState::Expired).await;
        let stat = site.stat(key).await;
        // If the held request has timed out, another holder has finished the upload.
        assert!(stat.state == Some(UploadState::Uploading) && stat.cached || stat.etag.is_some(), "{stat:?}");
        site.assert_reads(key, ONE_PART).await;

        stage.release().await;
        site.assert_uploads(key, ONE_PART).await;
        site.wait_until(key, "loses its pages", |stat: &ObjectStat| !stat.cached).await;
        site.assert_reads(key, ONE_PART).await;
    };
    join_all(Backend::CLOUDS.map(check)).await;
}
