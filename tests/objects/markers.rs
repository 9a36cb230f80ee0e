//! Markers (*Parts precede their marker*), and the checkpoints of a run.

use crate::{
    proxy::Step,
    rig::{Rig, Setup},
    site::{PATIENCE, SMALL, Site, assert_fails},
    store::{Backend, Cloud},
};
use quarry_client::{
    CheckpointState, NAMED_MAX, ObjectError, ObjectKey, ObjectOptions, ObjectStat, Pruning, Removal, Retention, Run,
    UploadMode, UploadState, Version,
};
use quarry_proto::v1::{TransferLeaderRequest, admin_client::AdminClient};
use quarry_tests::{LocalSpec, Member, calls, eventually};
use std::time::Duration;

fn named(stat: &ObjectStat) -> (ObjectKey, Version) {
    (stat.key.clone(), stat.version.unwrap())
}

fn after(parts: &[ObjectStat], upload: UploadMode) -> ObjectOptions {
    ObjectOptions::new().after(parts.iter().map(named)).upload(upload)
}

/// Makes meta node N the leader of shard N, so that shards reach each other over the network.
async fn spread_leaders(rig: &Rig) {
    for group in 1..=3 {
        let to = u64::from(group);
        eventually(PATIENCE, "the leadership moves", async || {
            let leader = rig.cluster.leader(group, PATIENCE).await.ok()?;
            if leader != Member::Meta(to) {
                let mut admin = AdminClient::new(calls::connect(&rig.cluster.address(leader)).await.ok()?);
                admin.transfer_leader(TransferLeaderRequest { group, to }).await.ok()?;
            }
            (leader == Member::Meta(to)).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_marker_waits_for_parts_in_all_shards_without_its_writer_and_across_a_leader_change() {
    let change = |spec: &mut LocalSpec| spec.raft.shards = 3;
    let clouds = vec![Cloud::shared(Backend::Azure).await];
    let mut rig = Setup { metas: 3, clouds, change, ..Setup::default() }.start().await;
    let site = rig.site(Backend::Azure).await;
    spread_leaders(&rig).await;
    let in_shard = |shard: u32| {
        let keys = (0..).map(|number| ObjectKey::new(format!("key-{number:03}")).unwrap());
        keys.filter(|key| key.shard(site.objects.info().id, 3).0 == shard).take(2).collect::<Vec<_>>()
    };
    let (marker, other) = (in_shard(1).remove(1), in_shard(2).remove(1));
    let mut parts = Vec::new();
    for shard in 1..=3 {
        parts.push(site.put_manual(in_shard(shard)[0].as_str(), SMALL).await);
    }
    let slow = parts[2].key.as_str();
    let trap = site.store.trap(Step::Commit, slow);
    let writer = rig.client().await;
    let objects = writer.objects(&site.objects.info().name).await.unwrap();
    objects.with_options(after(&parts, UploadMode::Auto)).put(&marker, "done").await.unwrap();
    writer.close().await.unwrap();

    let request = trap.sprung().await;
    site.put(other.as_str(), SMALL).await;
    for key in [&parts[0].key, &parts[1].key, &other] {
        site.assert_uploads(key.as_str(), SMALL).await;
    }
    // The node may have given up the held request, and sent another.
    let (has_marker, has_part) = (site.store.get(marker.as_str()).await, site.store.get(slow).await);
    assert!(has_marker.is_none() || has_part.is_some());
    let leader = rig.leader().await;
    rig.kill(&[leader]).await;
    drop(request);
    site.wait_for(marker.as_str(), UploadState::Uploaded).await;
    assert!(site.store.get(slow).await.is_some());
    assert_eq!(site.objects.named_by(&marker).await.unwrap(), Some(parts.iter().map(named).collect()));
    rig.revive().await;
    rig.cluster.assert_converged().await;
}

#[tokio::test]
async fn a_part_that_is_deleted_replaced_or_in_conflict_fails_its_marker_by_name() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    for (key, cause) in [("deleted", "is missing"), ("replaced", "was replaced"), ("clashed", "is in state conflict")] {
        let (part, marker) = (site.put_manual(key, SMALL).await, format!("{key}.done"));
        site.put_with(&marker, SMALL, after(&[part], UploadMode::Manual)).await;
        match key {
            "clashed" => site.store.put(key, "theirs").await,
            _ => site.delete(key).await,
        }
        if key == "replaced" {
            site.put(key, SMALL).await;
        }
        let expected = format!("{cause}: {key}");
        assert_fails!(site.persist(&marker).await, ObjectError::NotUploaded { stat } if stat.detail.contains(&expected));
        assert!(site.store.get(&marker).await.is_none());
    }
    site.store.remove("clashed").await;
    site.persist("clashed.done").await.unwrap();
    site.assert_uploads("clashed", SMALL).await;
}

#[tokio::test]
async fn a_long_list_is_stored_whole_and_its_last_name_counts() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Folder).await;
    let part = named(&site.put_manual("part", SMALL).await);
    let mut list = vec![part.clone(); 20_000];
    list.push((ObjectKey::new("last").unwrap(), part.1));
    site.put_with("marker", SMALL, ObjectOptions::new().after(list.clone())).await;
    assert!(site.objects.named_by("marker").await.unwrap() == Some(list));
    let failed = site.wait_for("marker", UploadState::Failed).await;
    assert!(failed.is_marker && failed.detail.ends_with("is missing: last"));
    assert_eq!(site.objects.named_by("part").await.unwrap(), Some(Vec::new()));
    assert_eq!(site.objects.named_by("last").await.unwrap(), None);
    let too_many = site.objects.with_options(ObjectOptions::new().after(vec![part; NAMED_MAX as usize + 1]));
    assert_fails!(too_many.put("other", "").await, ObjectError::InvalidOption { .. });
}

async fn save(site: &Site, step: u64, upload: UploadMode) {
    let part = site.put_manual(&format!("run/step-{step}/part"), SMALL).await;
    let key = format!("run/step-{step}/.metadata");
    site.put_with(&key, SMALL, after(&[part], upload)).await;
    if upload == UploadMode::Auto {
        site.wait_for(&key, UploadState::Uploaded).await;
    }
}

async fn prune(run: &Run) -> Vec<(u64, &'static str)> {
    let pruned = run.prune(Retention::last(1).grace(Duration::ZERO)).await.unwrap();
    pruned.into_iter().map(|it| (it.checkpoint.step, it.result.unwrap().name())).collect()
}

#[tokio::test]
async fn a_run_resumes_during_an_outage_and_loses_no_part_while_the_origin_has_its_metadata() {
    let rig = Rig::shared().await;
    let site = rig.site(Backend::Azure).await;
    for (step, upload) in [(1, UploadMode::Auto), (2, UploadMode::Auto), (3, UploadMode::Manual)] {
        save(&site, step, upload).await;
    }
    let run = Run::new(site.objects.clone(), "run").unwrap();
    let hasty = site.objects.with_options(ObjectOptions::new().timeout(Duration::from_secs(2)));
    let (hasty, empty) = (Run::new(hasty.clone(), "run/").unwrap(), Run::new(hasty, "empty").unwrap());

    site.store.set_down(true);
    let latest = eventually(PATIENCE, "the cluster names a checkpoint", async || hasty.latest().await.ok()).await;
    assert!(latest.is_some_and(|it| (it.step, it.in_cluster, it.in_origin) == (3, true, false)));
    assert!(empty.latest().await.is_err(), "the origin might have checkpoints");
    let options = ObjectOptions::new().timeout(Duration::from_secs(2)).cluster_only(true);
    let unasked = Run::new(site.objects.with_options(options), "empty").unwrap();
    assert!(unasked.latest().await.is_err(), "only the origin can show that a run is new");
    assert!(hasty.rewind(1, Removal::new()).await.is_err(), "the origin might have later steps");
    let postponed = async || hasty.keep_last(1).await.ok()?.remove(0).result.ok();
    assert!(matches!(eventually(PATIENCE, "a prune ends", postponed).await, Pruning::Postponed(_)));
    site.assert_reads("run/step-1/.metadata", SMALL).await;

    // A prune is interrupted. The origin still has `.metadata`, which no listing shows.
    let trap = site.store.trap(Step::Delete, "run/step-1/.metadata");
    site.store.set_down(false);
    let pruning = tokio::spawn({
        let run = run.clone();
        async move {
            loop {
                run.keep_last(1).await.ok();
            }
        }
    });
    let request = trap.sprung().await;
    pruning.abort();
    let action = prune(&run).await[0].1;
    assert!(action == "postponed" || site.store.get("run/step-1/.metadata").await.is_none(), "{action}");
    request.release().await;
    // The name of the part does not show that it is ours. The note of the first prune does.
    let is_pruned = async || (prune(&run).await == [(2, "kept"), (3, "kept")]).then_some(());
    eventually(PATIENCE, "only the newest and the newest uploaded checkpoint remain", is_pruned).await;
    site.assert_gone("run/step-1/part").await;
    let steps = run.steps().await.unwrap().checkpoints;
    assert!(steps.iter().all(|it| it.state == CheckpointState::Complete) && steps[0].in_origin);
}
