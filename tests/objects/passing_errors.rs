//! A cloud's passing errors cost their own duration and a backoff (decision 0029).

use crate::{
    proxy::{Injection, Step},
    rig::{Rig, Setup},
    site::{ONE_PART, PATIENCE, SMALL, Site, content},
    store::{Backend, Store},
};
use futures::future::join_all;
use quarry_client::{ObjectOptions, ObjectsSpec, Unuploaded, UploadMode, UploadState};
use quarry_origin_emulators::{REJECTIONS, SERVER_ERRORS};
use quarry_tests::{cluster::fresh_name, eventually, limited, rounds::rounds};
use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::Mutex;

/// A cluster in which a lease that is kept outlasts every wait of a test.
async fn rig() -> Arc<Rig> {
    static SHARED: Mutex<Weak<Rig>> = Mutex::const_new(Weak::new());
    let mut shared = SHARED.lock().await;
    if let Some(rig) = shared.upgrade() {
        return rig;
    }
    let setup = Setup {
        config: &[("objects.request_ttl", "10m")],
        change: |spec| spec.node_silence_ms = 120_000,
        ..Setup::with_clouds().await
    };
    let rig = Arc::new(setup.start().await);
    *shared = Arc::downgrade(&rig);
    rig
}

/// A namespace whose store has passed the check of conditional writes. That check can outlast the creation, and it starts
/// again with a new key if its first request fails, so an injection into that request would fail it for ever.
async fn checked_site(rig: &Rig, backend: Backend) -> Site {
    // An earlier namespace runs that check, because only a new one probes its right to write, with an abort.
    let earlier = rig.site(backend).await;
    earlier.put_with("check", 1, ObjectOptions::new().wait_for_origin(PATIENCE)).await;
    let Site { client, objects, store } = earlier;
    limited::admin(&client).await.delete_namespace(&objects.info().name, Unuploaded::Refuse).await.unwrap();
    let spec = ObjectsSpec::new(fresh_name("objects")).origin(store.url()).overwrite(true);
    Site { objects: limited::create_objects(&client, spec).await.unwrap(), client, store }
}

/// Uploads, reads, lists and deletes objects of both sizes. Returns the kinds of request that have met an error.
async fn live_through(rig: &Rig, backend: Backend, injection: Injection) -> BTreeSet<Step> {
    let site = Box::pin(checked_site(rig, backend)).await;
    site.store.put("foreign", content("foreign", SMALL)).await;
    site.store.inject(injection);

    let write = async |key, length| {
        site.put(key, length).await;
        site.assert_uploads(key, length).await;
        site.delete(key).await;
        site.assert_gone(key).await;
    };
    let read = async {
        site.assert_reads("foreign", SMALL).await;
        assert_eq!(site.keys("f", 9).await, ["foreign"]);
    };
    tokio::join!(Box::pin(write("small", SMALL)), Box::pin(write("large", ONE_PART)), Box::pin(read));
    site.store.end_injection()
}

/// Azure needs no request to begin or abort an upload.
fn steps_of(backend: Backend) -> Vec<Step> {
    Step::ALL.into_iter().filter(|step| backend == Backend::S3 || !matches!(step, Step::Begin | Step::Abort)).collect()
}

/// The long form tries each error by itself, and then fails each kind of request for a minute.
#[tokio::test]
async fn passing_errors_of_any_request_fail_no_call_and_freeze_no_key() {
    let rig = rig().await;
    let check = async |backend, steps: Vec<Step>, errors: Vec<_>, duration| {
        let failed = Box::pin(live_through(&rig, backend, Injection::new(&steps, &errors, duration))).await;
        assert_eq!(Vec::from_iter(failed), steps, "{backend:?}: {errors:?}");
    };
    join_all(Backend::CLOUDS.map(|it| check(it, steps_of(it), REJECTIONS[..2].to_vec(), Duration::ZERO))).await;
    if rounds(1) == 1 {
        return;
    }

    let all = [REJECTIONS, SERVER_ERRORS].concat();
    let keeps_lease =
        |step, error: &(u16, &str)| matches!(step, Step::Commit | Step::Delete) && SERVER_ERRORS.contains(error);
    let mut minutes = Vec::new();
    for backend in Backend::CLOUDS {
        for errors in all.chunks(8) {
            let once = errors.iter().map(|error| {
                let steps = steps_of(backend).into_iter().filter(|step| !keeps_lease(*step, error));
                check(backend, steps.collect(), vec![*error], Duration::ZERO)
            });
            join_all(once).await;
        }
        for step in steps_of(backend) {
            let errors = all.iter().copied().filter(|error| !keeps_lease(step, error));
            minutes.push(check(backend, vec![step], errors.collect(), Duration::from_secs(60)));
        }
    }
    join_all(minutes).await;
}

/// On S3, both lives have the same ETag.
#[tokio::test]
async fn a_commit_or_delete_that_is_applied_and_then_throttled_frees_its_key_for_the_same_bytes() {
    let rig = rig().await;
    let check = async |backend| {
        let site = rig.site(backend).await;
        for length in [SMALL, ONE_PART] {
            let key = &format!("key-{length}");
            let traps = [Step::Commit, Step::Delete].map(|step| site.store.trap(step, key));
            let throttle = async {
                for trap in traps {
                    let request = trap.sprung().await;
                    assert!(request.deliver().await.is_success());
                    request.fail(503, if backend == Backend::S3 { "SlowDown" } else { "ServerBusy" });
                }
            };
            let lives = async {
                for _ in 0..2 {
                    site.put(key, length).await;
                    site.assert_uploads(key, length).await;
                    site.delete(key).await;
                    site.assert_gone(key).await;
                }
            };
            tokio::join!(throttle, Box::pin(lives));
        }
    };
    join_all(Backend::CLOUDS.map(check)).await;
}

async fn wait_for_warning(rig: &Rig, site: &Site, key: &str, cause: &str) {
    let subject = format!("{}/{key} waits", site.objects.info().name);
    eventually(PATIENCE, format!("health says that {subject}: {cause}"), async || {
        let health = rig.cluster.raft_admin(&["health"]).await.json();
        let mut warnings = health["warnings"].as_array()?.iter().filter_map(|it| it.as_str());
        warnings.any(|it| it.contains(&subject) && it.contains(cause)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_bare_503_keeps_its_lease_and_health_names_the_key() {
    let rig = rig().await;
    let site = Box::pin(checked_site(&rig, Backend::S3)).await;
    site.store.inject(Injection::new(&[Step::Commit], &[(503, "")], Duration::ZERO));
    for key in ["replaced", "deleted"] {
        site.put(key, SMALL).await;
        site.assert_uploads(key, SMALL).await;
    }

    site.put("replaced", SMALL + 1).await;
    wait_for_warning(&rig, &site, "replaced", "a request without a reply").await;
    assert_eq!(site.store.get("replaced").await, Some(content("replaced", SMALL)));
    tokio::select! {
        () = site.delete("deleted") => panic!("the tombstone ended before the lease"),
        () = wait_for_warning(&rig, &site, "deleted", "a request without a reply") => {}
    }
}

#[tokio::test]
async fn an_origin_that_has_worked_and_now_denies_is_an_outage_that_health_explains() {
    let rig = rig().await;
    let site = rig.site(Backend::S3).await;
    site.put("before", SMALL).await;
    site.assert_uploads("before", SMALL).await;
    site.delete("before").await;

    site.store.inject(Injection::new(&Step::ALL, &[(403, "AccessDenied")], Duration::MAX));
    // A put with a short timeout does not wait long for the origin, and shows the outage to the following ones.
    let hasty = site.objects.with_options(ObjectOptions::new().timeout(Duration::from_secs(4)));
    eventually(PATIENCE, "a put goes on unchecked", async || hasty.create("first").await.ok().map(drop)).await;
    site.put("during", SMALL).await;
    wait_for_warning(&rig, &site, "during", "403 AccessDenied").await;
    assert_eq!(site.stat("during").await.state, Some(UploadState::Pending));

    site.store.end_injection();
    site.assert_uploads("during", SMALL).await;
}

#[tokio::test]
async fn a_store_that_rejects_conditional_commits_gets_only_namespaces_that_never_upload() {
    let rig = rig().await;
    let (client, store) = (rig.client().await, rig.store(Backend::S3).await);
    store.inject(Injection::new(&[Step::Commit], &[(400, "NotImplemented")], Duration::MAX));
    let spec = || {
        let name = fresh_name("objects");
        ObjectsSpec::new(&name).origin(format!("{}/{name}", store.url()).parse().unwrap())
    };
    // A creation does not wait for a slow check.
    let create = async || limited::create_objects(&client, spec()).await.err();
    let error = eventually(PATIENCE, "the namespace is refused", create).await.to_string();
    assert!(error.contains("400 NotImplemented") && error.contains("never"), "{error}");
    limited::create_objects(&client, spec().upload(UploadMode::Never)).await.unwrap();
}

/// Creates the first namespace of a store, and waits for the upload of an object.
async fn upload_first_object(rig: &Rig, store: &Store) {
    let spec = ObjectsSpec::new(fresh_name("objects")).origin(store.url());
    let objects = limited::create_objects(&rig.client().await, spec).await.unwrap();
    let waiting = objects.with_options(ObjectOptions::new().wait_for_origin(2 * PATIENCE));
    waiting.put("first", content("first", SMALL)).await.unwrap();
    assert_eq!(store.get("first").await, Some(content("first", SMALL)));
}

/// The check has 17 requests, so it takes longer than a call to a data node may last.
#[tokio::test]
async fn a_store_that_takes_seconds_for_each_request_passes_the_check_of_conditional_writes() {
    let rig = rig().await;
    let store = rig.store(Backend::S3).await;
    store.add_latency(Duration::from_secs(2));
    Box::pin(upload_first_object(&rig, &store)).await;
}

#[tokio::test]
async fn a_store_that_throttles_passes_the_check_of_conditional_writes_and_keeps_no_probe() {
    let rig = rig().await;
    let store = rig.store(Backend::S3).await;
    let steps = [Step::Look, Step::Stage, Step::Commit, Step::Abort, Step::Delete];
    store.inject(Injection::new(&steps, &[(503, "SlowDown")], Duration::ZERO));
    Box::pin(upload_first_object(&rig, &store)).await;
    assert_eq!(Vec::from_iter(store.end_injection()), steps);

    // S3 removes only an empty bucket.
    store.remove("first").await;
    store.remove_container().await;
}
