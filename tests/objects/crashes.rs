//! SIGKILL of the shard leader, the data nodes and the whole cluster during uploads, lost disks, and restores.

use crate::{
    proxy::{Held, Step},
    rig::{FIRST, Rig, SECOND, SHORT_LEASES, Setup},
    site::{ONE_PART, PAGE, PATIENCE, SMALL, Site, TWO_PARTS, assert_fails, content, wait_for_error},
    store::Backend,
};
use futures::future::join_all;
use quarry_client::{Class, NamespaceSpec, ObjectError, ObjectKey, UploadState};
use quarry_tests::{Member, eventually, sockets, tools};
use std::{fs, time::Duration};

/// One object for each point at which an upload can stop.
const STOPS: [(&str, usize); 10] = [
    ("before-begin", ONE_PART),
    ("after-begin", ONE_PART),
    ("before-stage", TWO_PARTS),
    ("after-stage", ONE_PART),
    ("before-commit", ONE_PART),
    ("before-put", SMALL),
    ("after-put", SMALL),
    ("after-commit", ONE_PART),
    ("before-look", ONE_PART),
    ("before-last-look", ONE_PART),
];

/// Puts an object and stops its upload at the point that its key names. Returns the request that it waits for.
async fn stop_upload(site: &Site, key: &str, length: usize) -> Held {
    let (first, then) = match key.split_once('-').unwrap().1 {
        // Azure needs no request to begin an upload.
        "begin" if site.store.backend == Backend::Azure => (Step::Stage, None),
        "begin" => (Step::Begin, None),
        "stage" => (Step::Stage, None),
        "look" => (Step::Stage, Some(Step::Look)),
        "commit" | "put" => (Step::Commit, None),
        _ => (Step::Commit, Some(Step::Look)),
    };
    let trap = site.store.trap(first, key);
    site.put(key, length).await;
    let mut request = trap.sprung().await;
    if let Some(step) = then {
        let trap = site.store.trap(step, key);
        request.release().await;
        request = trap.sprung().await;
    }
    if key.starts_with("after") {
        request.deliver().await;
    }
    request
}

/// Stops an upload at each point on each cloud, and kills `victims`.
async fn kill_at_every_step(rig: &mut Rig, victims: &[Member]) -> Vec<Site> {
    let sites = join_all(Backend::CLOUDS.map(|backend| rig.site(backend))).await;
    let mut held = Vec::new();
    // The leader soon repeats a slow look on another node, so those stops come last.
    for stops in [&STOPS[..8], &STOPS[8..]] {
        let stop_all = |site| stops.iter().map(move |(key, length)| stop_upload(site, key, *length));
        held.extend(join_all(sites.iter().flat_map(stop_all)).await);
    }
    rig.kill(victims).await;
    drop(held);
    sites
}

async fn assert_all_upload(sites: &[Site]) {
    for site in sites {
        for (key, length) in STOPS {
            site.assert_uploads(key, length).await;
            site.assert_reads(key, length).await;
        }
    }
}

#[tokio::test]
async fn uploads_finish_after_the_shard_leader_is_killed_at_any_step() {
    let mut rig = Setup { metas: 3, ..Setup::with_clouds().await }.start().await;
    let leader = rig.leader().await;
    assert_all_upload(&kill_at_every_step(&mut rig, &[leader]).await).await;
    rig.revive().await;
    rig.cluster.assert_converged().await;
}

#[tokio::test]
async fn uploads_finish_after_the_data_nodes_are_killed_at_any_step() {
    let mut rig = Setup::with_clouds().await.start().await;
    let sites = kill_at_every_step(&mut rig, &[FIRST, SECOND]).await;
    rig.revive().await;
    assert_all_upload(&sites).await;
}

#[tokio::test]
async fn the_other_holder_takes_over_from_an_uploader_that_stays_dead() {
    let mut rig = Setup::with_clouds().await.start().await;
    for (backend, step) in [(Backend::Azure, Step::Stage), (Backend::S3, Step::Commit)] {
        let site = rig.site(backend).await;
        let trap = site.store.trap(step, "key");
        site.put("key", ONE_PART).await;
        let request = trap.sprung().await;
        let has_sent = |node: &Member| {
            sockets::of(rig.cluster.pid(*node).unwrap()).iter().any(|socket| socket.port == request.peer.port())
        };
        let uploader = [FIRST, SECOND].into_iter().find(has_sent).unwrap();
        rig.kill(&[uploader]).await;
        drop(request);
        site.assert_uploads("key", ONE_PART).await;
        rig.revive().await;
    }
}

#[tokio::test]
async fn uploads_and_deletes_resume_by_themselves_after_every_process_is_killed() {
    let mut rig = Setup { config: SHORT_LEASES, ..Setup::with_clouds().await }.start().await;
    let site = rig.site(Backend::Azure).await;
    site.put_manual("manual", PAGE + 1).await;
    site.put("deleted", SMALL).await;
    site.assert_uploads("deleted", SMALL).await;
    let (trap, objects) = (site.store.trap(Step::Delete, "deleted"), site.objects.clone());
    let delete = tokio::spawn(async move { objects.delete("deleted").await });
    let _held = trap.sprung().await;
    delete.abort();

    let members = rig.cluster.members();
    let sites = kill_at_every_step(&mut rig, &members).await;
    rig.revive().await;
    assert_all_upload(&sites).await;
    let is_removed = async || site.store.get("deleted").await.is_none().then_some(());
    eventually(PATIENCE, "the delete reaches the origin", is_removed).await;
    assert_eq!(site.stat("manual").await.state, Some(UploadState::Manual));
    site.assert_reads("manual", PAGE + 1).await;
}

#[tokio::test]
async fn callers_can_tell_absent_holders_from_lost_pages_and_uploaded_objects_survive_both() {
    let mut rig = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let site = rig.site_with(Backend::Folder, |spec| spec.copies(1)).await;
    site.put_manual("returns", SMALL).await;
    site.put_manual("lost", SMALL).await;

    rig.kill(&[FIRST]).await;
    let is_waiting = |error: &_| matches!(error, ObjectError::Waiting { .. });
    wait_for_error("a read waits for a holder", async || site.objects.get("returns").await, is_waiting).await;
    let key = [ObjectKey::new("returns").unwrap()];
    eventually(PATIENCE, "the upload is due", async || {
        let result = site.objects.persist(&key, Duration::from_secs(1)).await.remove(0);
        matches!(result, Err(ObjectError::UploadTimeout { .. })).then_some(())
    })
    .await;
    rig.revive().await;
    site.assert_uploads("returns", SMALL).await;

    rig.kill(&[FIRST]).await;
    fs::remove_dir_all(rig.cluster.member_dir(FIRST).join("data/journal")).unwrap();
    rig.cluster.start_on_new_disk(FIRST).await;
    rig.revive().await;
    site.assert_reads("returns", SMALL).await;
    assert_fails!(site.objects.get("lost").await, ObjectError::Lost { page: 0, .. });
    let result = site.persist("lost").await;
    assert_fails!(result, ObjectError::NotUploaded { stat } if stat.state == Some(UploadState::Failed));
    assert!(site.store.get("lost").await.is_none());
}

#[tokio::test]
async fn repair_restores_the_copies_of_an_object_and_of_an_open_put() {
    let config = &[("repair.holder_grace", "1s")];
    let mut rig = Setup { data_nodes: 3, config, ..Setup::default() }.start().await;
    let spare = Member::Data(103);
    rig.kill(&[spare]).await;
    let site = rig.site(Backend::Folder).await;
    site.put_manual("published", PAGE + 1).await;
    let writer = site.objects.create("open").await.unwrap();
    writer.write_page(0, content("open", SMALL)).await.unwrap();
    rig.revive().await;

    rig.kill(&[FIRST]).await;
    rig.wait_for_pages(2 * 3).await;
    writer.finish().await.unwrap();
    rig.kill(&[SECOND]).await;
    site.assert_reads("published", PAGE + 1).await;
    site.persist("published").await.unwrap();
    site.assert_uploads("published", PAGE + 1).await;
    site.assert_uploads("open", SMALL).await;
}

#[tokio::test]
async fn a_restored_shard_finds_and_deletes_what_was_uploaded_after_its_backup() {
    let mut rig = Setup { config: SHORT_LEASES, ..Setup::default() }.start().await;
    let site = rig.site(Backend::Folder).await;
    for key in ["waiting", "persisted", "deleted"] {
        site.put_manual(key, SMALL).await;
    }
    let open = site.objects.create("open").await.unwrap();
    open.write_page(0, content("open", SMALL)).await.unwrap();
    let path = |name: &str| rig.cluster.dir().join(name).display().to_string();
    let (backup, plan) = (path("backup"), path("bootstrap.toml"));
    rig.cluster.raft_admin(&["snapshot", "save", &backup]).await.expect_success();
    site.put("later", SMALL).await;
    site.put_manual("unsaved", SMALL).await;
    for key in ["persisted", "deleted", "later"] {
        site.persist(key).await.unwrap();
    }

    let meta = rig.leader().await;
    rig.kill(&[meta]).await;
    let dir = rig.cluster.member_dir(meta).join("data").display().to_string();
    fs::remove_dir_all(&dir).unwrap();
    let restore = ["snapshot", "restore", "--dir", &dir, "--node", "1", "--plan", &plan, &backup];
    tools::run("raft-admin", &restore).await.expect_success();
    rig.cluster.restart(meta).unwrap();
    rig.cluster.wait_ready(PATIENCE).await.unwrap();

    assert_eq!(site.stat("deleted").await.state, Some(UploadState::Manual));
    site.delete("deleted").await;
    site.assert_gone("deleted").await;
    for key in ["waiting", "persisted"] {
        site.persist(key).await.unwrap();
        site.assert_uploads(key, SMALL).await;
    }
    assert_eq!(site.stat("later").await.state, None);
    site.assert_reads("later", SMALL).await;

    // The pages of "open", "later" and "unsaved" are orphans, whose bytes an administrator can keep.
    let orphans = eventually(PATIENCE, "the orphans are listed", async || {
        let listed = rig.cluster.raft_admin(&["orphan", "list"]).await.stdout;
        let rows: Vec<serde_json::Value> = listed.lines().flat_map(serde_json::from_str).collect();
        (rows.len() == 3).then_some(rows)
    })
    .await;
    let client = rig.cluster.client().await;
    let mut spec = NamespaceSpec::cache("rescued");
    spec.class = Class::Durable;
    let rescued = client.create_namespace(spec).await.unwrap();
    let namespace = orphans[0]["namespace"].as_str().unwrap();
    let refusal = rig.cluster.raft_admin(&["orphan", "adopt", "--all"]).await;
    assert!(refusal.code != Some(0) && refusal.stdout.contains("--into"), "{refusal:?}");
    let adoption = rig.cluster.raft_admin(&["orphan", "adopt", "-n", namespace, "--all", "--into", "rescued"]).await;
    assert_eq!(adoption.code, Some(0), "{adoption:?}");
    let mut pages = Vec::new();
    for orphan in &orphans {
        pages.push(rescued.get(orphan["key"].as_str().unwrap()).await.unwrap().unwrap().bytes);
    }
    for key in ["open", "unsaved"] {
        assert!(pages.iter().any(|page| page[..] == content(key, SMALL)[..]), "{key}");
    }
}
