//! The steps to state versions 7 to 12.
//!
//! Each ignored test runs the release of one earlier state version beside this build. `QUARRY_V6_BINARIES` to
//! `QUARRY_V11_BINARIES` name the folders of their `quarry` and `raft-admin`. `cargo xtask upgrade` builds them, and
//! selects the tests of a release by the `version_N` in their names.

use crate::{
    restores::{path, restore, wait_for_orphans},
    support::{FIRST, SECOND, Setup, THIRD, assert_values, crash, durable, journal, put_all, wait_for_pages},
};
use quarry_client::{
    Cluster, DigestKind, Digests, NamespaceChange, NamespaceSpec, ObjectOptions, ObjectsSpec, Options, Run, UploadMode,
    blocks::{BlockClient, BlockKey, BlockOptions, Group},
};
use quarry_local::built_binary;
use quarry_tests::{
    LocalSpec, Member, Signal, TestCluster,
    cluster::{DIRECTORY, SHARD},
    soon,
    tools::{self, CommandOutput},
    wait::TIMEOUT,
};
use std::{
    cell::Cell,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};
use tempfile::TempDir;

const BYTES: usize = 3_000;

/// This build, or the earlier one whose newest state version has that number.
#[derive(Clone, Copy, Debug)]
enum Build {
    V6,
    V7,
    V8,
    V9,
    V10,
    V11,
    New,
}

impl Build {
    fn binary(self, name: &str) -> PathBuf {
        if matches!(self, Self::New) {
            return built_binary().unwrap().with_file_name(name);
        }
        let folder = std::env::var_os(format!("QUARRY_{self:?}_BINARIES")).expect("run cargo xtask upgrade");
        Path::new(&folder).join(name)
    }

    async fn run(self, cluster: &TestCluster, tool: &str, args: &[&str]) -> CommandOutput {
        let file = cluster.cluster_file();
        tools::run_binary(&self.binary(tool), &[args, &["--cluster", file.to_str().unwrap()]].concat()).await
    }
}

/// The symbolic link through which a cluster starts its processes.
struct Installation(TempDir);

impl Installation {
    /// Starts a cluster of `build` with three data nodes.
    async fn start(build: Build, metas: u32) -> (Self, TestCluster) {
        Self::start_sharded(build, metas, 1).await
    }

    async fn start_sharded(build: Build, metas: u32, shards: u32) -> (Self, TestCluster) {
        let installation = Self(tempfile::tempdir().unwrap());
        // The cluster checks the binary's build ID when it writes its configuration.
        installation.install(Build::New);
        let change = |spec: &mut LocalSpec| {
            spec.binary = installation.link();
            (spec.metas, spec.data_nodes) = (metas, 3);
            spec.region_bytes = vec![256 << 20];
            spec.raft.shards = shards;
            // Each build then reads the other's snapshots as well as its entries.
            spec.raft.snapshot_after_entries = 50;
            spec.raft.entries_kept = 5;
        };
        let cluster = TestCluster::start_prepared(change, |_| installation.install(build)).await;
        (installation, cluster)
    }

    fn link(&self) -> PathBuf {
        self.0.path().join("quarry")
    }

    fn install(&self, build: Build) {
        let staged = self.0.path().join("staged");
        symlink(build.binary("quarry"), &staged).unwrap();
        fs::rename(staged, self.link()).unwrap();
    }

    async fn restart(&self, cluster: &mut TestCluster, member: Member, build: Build) {
        cluster.kill(member, Signal::TERM).await.unwrap();
        self.install(build);
        cluster.start(TIMEOUT).await.unwrap();
    }

    /// Starts an empty meta node of the old build and tries to add it as a learner.
    async fn add_old_meta(&self, cluster: &mut TestCluster) -> (Member, CommandOutput) {
        self.install(Build::V6);
        let (meta, address) = cluster.add_meta().unwrap();
        let (node, address) = (meta.node().0.to_string(), address.to_string());
        let output = soon("the new node answers", async || {
            let output = cluster.raft_admin(&["member", "add", &node, &address]).await;
            (!output.stderr.contains("does not answer")).then_some(output)
        });
        (meta, output.await)
    }
}

async fn transfer_all(cluster: &TestCluster, to: Member) {
    for group in [DIRECTORY, SHARD] {
        let (group, node) = (group.to_string(), to.node().0.to_string());
        let args = ["leader", "transfer", "--group", &group, "--to", &node];
        soon(format!("{to} leads"), async || cluster.raft_admin(&args).await.succeeded().then_some(())).await;
    }
}

/// Asserts that the upgrade cannot finish while only meta node 1 is updated, whichever release leads.
async fn assert_finish_refused(cluster: &TestCluster) {
    for leader in [Member::Meta(2), Member::Meta(1)] {
        transfer_all(cluster, leader).await;
        let refused = cluster.raft_admin(&["finish-upgrade"]).await;
        assert!(refused.code == Some(1) && refused.stderr.contains("must be updated"), "{refused:?}");
    }
}

/// Asserts that a durable namespace cannot be created, and waits for a refusal that contains `advice`.
async fn assert_durable_refused(cluster: &TestCluster, advice: &str) {
    let client = cluster.client_with(Options { timeout: Duration::from_secs(3), ..Options::default() }).await;
    soon(format!("the refusal says {advice:?}"), async || {
        let spec = NamespaceSpec::durable("refused");
        client.create_namespace(spec).await.unwrap_err().to_string().contains(advice).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_durable_namespace_survives_the_loss_of_the_leader() {
    let mut cluster = Setup { change: |spec| spec.metas = 3, ..Setup::default() }.start().await;
    assert_eq!(cluster.status(Member::Meta(1)).await.unwrap().durable, [], "the shard has no catalog");
    let client = cluster.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await;
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    let spec = NamespaceSpec::durable("first");
    let values = client.create_namespace(spec).await.unwrap();
    cluster.kill(leader, Signal::KILL).await.unwrap();
    put_all(&values, 0..4, BYTES).await;
    durable(&cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn one_rolling_update_from_version_6_enables_durable_values() {
    let (installation, mut cluster) = Installation::start(Build::V6, 3).await;
    let (_client, cache) = cluster.namespace().await;
    let (written, updated) = (Cell::new(0), Cell::new(false));
    let traffic = async {
        while !updated.get() {
            put_all(&cache, written.get()..written.get() + 1, BYTES).await;
            written.set(written.get() + 1);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let update = async {
        // Node 1 is rolled back once. Each node leads after its restart.
        for (node, build, refusal) in [
            (1, Build::New, Some("update node-2")),
            (2, Build::New, Some("update node-3")),
            (1, Build::V6, None),
            (3, Build::New, Some("update node-1")),
            (1, Build::New, None),
        ] {
            installation.restart(&mut cluster, Member::Meta(node), build).await;
            transfer_all(&cluster, Member::Meta(node)).await;
            if let Some(advice) = refusal {
                assert_durable_refused(&cluster, advice).await;
            }
            let target = written.get() + 60;
            soon("cache puts continue", async || (written.get() >= target).then_some(())).await;
            let hashes = cluster.raft_admin(&["hash"]).await.expect_success();
            assert!(hashes["groups"].as_array().unwrap().iter().all(|it| it["verdict"] == "same"), "{hashes}");
        }
        updated.set(true);
    };
    tokio::join!(traffic, update);
    assert_values(&cache, 0..written.get(), BYTES).await;

    let (_client, values) = durable(&cluster, 2).await;
    let name = &values.info().name;
    let early = ["put", "--namespace", name, "early", "-", "--timeout", "2s"];
    Build::New.run(&cluster, "quarry", &early).await.expect_failure();
    for node in [FIRST, SECOND] {
        installation.restart(&mut cluster, node, Build::New).await;
    }
    // Each size takes a grant of its own. None of them may include the old data node.
    for number in 0..8 {
        put_all(&values, number..number + 1, BYTES << number).await;
    }
    assert_eq!((journal(&cluster, FIRST).await.pages, journal(&cluster, SECOND).await.pages), (8, 8));
    installation.restart(&mut cluster, THIRD, Build::New).await;

    let file = path(&cluster, "greeting");
    fs::write(&file, "hello").unwrap();
    Build::V6.run(&cluster, "quarry", &["put", "--namespace", name, "greeting", &file]).await.expect_success();
    crash(&mut cluster).await;
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    let read = Build::V6.run(&cluster, "quarry", &["get", "--namespace", name, "greeting"]).await;
    assert_eq!(read.stdout, "hello", "{read:?}");
    for number in 0..8 {
        assert_values(&values, [number], BYTES << number).await;
    }
    cluster.assert_converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn a_learner_of_version_6_blocks_the_upgrade_and_no_old_build_returns_after_it() {
    let (installation, mut cluster) = Installation::start(Build::V6, 1).await;
    let voter = Member::Meta(1);
    installation.restart(&mut cluster, voter, Build::New).await;
    let (learner, added) = installation.add_old_meta(&mut cluster).await;
    added.expect_success();
    assert_durable_refused(&cluster, "update node-2").await;
    installation.restart(&mut cluster, learner, Build::New).await;
    durable(&cluster, 2).await;

    let (_, added) = installation.add_old_meta(&mut cluster).await;
    assert!(added.code == Some(1) && added.stderr.contains("update node-3"), "{added:?}");

    for meta in [learner, voter] {
        wait_for_log(&cluster, meta, "older builds are refused").await;
        cluster.kill(meta, Signal::TERM).await.unwrap();
        cluster.restart(meta).unwrap();
        wait_for_log(&cluster, meta, "found storage version 2").await;
    }
}

async fn wait_for_log(cluster: &TestCluster, member: Member, text: &str) {
    let is_logged = || fs::read_to_string(cluster.log_file(member)).unwrap().contains(text);
    soon(format!("{member} logs {text:?}"), async || is_logged().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn a_backup_of_version_6_restores_after_the_upgrade() {
    let (installation, mut cluster) = Installation::start(Build::V6, 1).await;
    let (_client, cache) = cluster.namespace().await;
    let backup = path(&cluster, "backup");
    Build::V6.run(&cluster, "raft-admin", &["snapshot", "save", &backup]).await.expect_success();
    // The data nodes may also be updated first.
    for member in [FIRST, SECOND, THIRD, Member::Meta(1)] {
        installation.restart(&mut cluster, member, Build::New).await;
    }
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..4, BYTES).await;

    restore(&mut cluster, &[&backup, "--shards", "2"]).await;
    wait_for_orphans(&cluster, 4).await;
    cluster.raft_admin(&["orphan", "discard", "--all", "--yes"]).await.expect_success();
    wait_for_pages(&cluster, 0).await;
    let (client, values) = durable(&cluster, 2).await;
    for namespace in [client.namespace(&cache.info().name).await.unwrap(), values] {
        put_all(&namespace, 0..4, BYTES).await;
        assert_values(&namespace, 0..4, BYTES).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn a_cluster_of_version_7_can_be_rolled_back_until_it_has_objects() {
    let (installation, mut cluster) = Installation::start(Build::V7, 3).await;
    let (client, values) = durable(&cluster, 2).await;
    let first = Member::Meta(1);
    for (round, build) in (0..).zip([Build::New, Build::V7, Build::New]) {
        installation.restart(&mut cluster, first, build).await;
        transfer_all(&cluster, first).await;
        // Enough entries for a snapshot, which the next build reads.
        for number in round * 60..(round + 1) * 60 {
            put_all(&values, number..number + 1, BYTES).await;
        }
        if matches!(build, Build::New) {
            durable(&cluster, 2).await;
            let refusal = client.create_objects(ObjectsSpec::new("saved")).await.unwrap_err().to_string();
            // The client may reach an old node first, which lacks the service.
            assert!(refusal.contains("update node-2") || refusal.contains("too old for objects"), "{refusal}");
        }
    }
    for member in [Member::Meta(2), Member::Meta(3), FIRST, SECOND, THIRD] {
        installation.restart(&mut cluster, member, Build::New).await;
    }
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    let objects = client.create_objects(ObjectsSpec::new("saved")).await.unwrap();
    objects.put("greeting", "hello").await.unwrap();
    assert_eq!(objects.get("greeting").await.unwrap().unwrap(), "hello");
    assert_values(&values, 0..180, BYTES).await;
    cluster.assert_converged().await;

    soon("the folder is upgraded", async || {
        let log = fs::read_to_string(cluster.log_file(first)).unwrap();
        log.lines().any(|line| line.contains("older builds are refused") && line.contains("version=8")).then_some(())
    })
    .await;
    cluster.kill(first, Signal::TERM).await.unwrap();
    installation.install(Build::V7);
    cluster.restart(first).unwrap();
    wait_for_log(&cluster, first, "found storage version 3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn a_cluster_of_version_8_can_be_rolled_back_until_its_upgrade_is_finished() {
    let (installation, mut cluster) = Installation::start(Build::V8, 3).await;
    let (client, values) = durable(&cluster, 2).await;
    let objects = client.create_objects(ObjectsSpec::new("saved")).await.unwrap();
    objects.put("greeting", "hello").await.unwrap();
    let first = Member::Meta(1);
    for (round, build) in (0..).zip([Build::New, Build::V8, Build::New]) {
        installation.restart(&mut cluster, first, build).await;
        transfer_all(&cluster, first).await;
        for number in round * 60..(round + 1) * 60 {
            put_all(&values, number..number + 1, BYTES).await;
        }
    }
    assert_finish_refused(&cluster).await;
    for member in [Member::Meta(2), Member::Meta(3), FIRST, SECOND, THIRD] {
        installation.restart(&mut cluster, member, Build::New).await;
    }
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    assert_eq!(cluster.raft_admin(&["finish-upgrade"]).await.expect_success()["state_version"], 12);
    // Enough entries for a snapshot of version 12, which the restart reads.
    for number in 180..240 {
        put_all(&values, number..number + 1, BYTES).await;
    }
    installation.restart(&mut cluster, first, Build::New).await;
    assert_eq!(objects.get("greeting").await.unwrap().unwrap(), "hello");
    assert_values(&values, 0..240, BYTES).await;
    cluster.assert_converged().await;

    cluster.kill(first, Signal::TERM).await.unwrap();
    installation.install(Build::V8);
    cluster.restart(first).unwrap();
    wait_for_log(&cluster, first, "found storage version 7").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn the_client_and_the_objects_of_version_8_work_in_an_upgraded_and_encrypted_cluster() {
    let (installation, mut cluster) = Installation::start(Build::V8, 1).await;
    let client = cluster.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await;
    client.create_objects(ObjectsSpec::new("saved")).await.unwrap();
    let (file, text) = (path(&cluster, "model"), "weights\n".repeat(1_200_000));
    fs::write(&file, &text).unwrap();
    Build::V8.run(&cluster, "quarry", &["cp", &file, "quarry://saved/old"]).await.expect_success();

    let members = cluster.members();
    for member in &members {
        installation.restart(&mut cluster, *member, Build::New).await;
    }
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    cluster.raft_admin(&["finish-upgrade"]).await.expect_success();
    cluster.encrypt().unwrap();
    for member in &members {
        installation.restart(&mut cluster, *member, Build::New).await;
    }
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    cluster.raft_admin(&["encryption", "status", "--wait", "30s"]).await.expect_success();

    let objects = client.objects("saved").await.unwrap();
    assert!(objects.get("old").await.unwrap().unwrap() == text);
    Build::V8.run(&cluster, "quarry", &["cp", &file, "quarry://saved/new"]).await.expect_success();
    let old_get = async |key| Build::V8.run(&cluster, "quarry", &["get", "--namespace", "saved", key]).await;
    assert!(old_get("old").await.stdout == text && old_get("new").await.stdout == text);

    client.set_namespace("saved", NamespaceChange::new().overwrite(true)).await.unwrap();
    let objects = client.objects("saved").await.unwrap();
    objects.put("old", "replaced").await.unwrap();
    assert_eq!(old_get("old").await.stdout, "replaced");
    let upload = objects.begin_multipart("parts").await.unwrap();
    let parts = [upload.put_part(1, "one").await.unwrap().id(), upload.put_part(2, "two").await.unwrap().id()];
    upload.complete(&parts).await.unwrap();
    let refused = old_get("parts").await;
    assert!(!refused.succeeded() && refused.stdout.is_empty() && refused.stderr.contains("upgrade"), "{refused:?}");

    // The release does not know the setting, so it must meet the folder without it.
    cluster.kill(FIRST, Signal::TERM).await.unwrap();
    let config = cluster.member_dir(FIRST).join("config.toml");
    let settings = fs::read_to_string(&config).unwrap();
    let others = settings.lines().filter(|line| !line.contains("encryption") && !line.contains("master_key"));
    fs::write(&config, others.collect::<Vec<_>>().join("\n")).unwrap();
    installation.install(Build::V8);
    cluster.restart(FIRST).unwrap();
    wait_for_log(&cluster, FIRST, "expected storage version 1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn a_cluster_of_version_9_drops_digests_and_can_be_rolled_back_until_its_upgrade_is_finished() {
    let (installation, mut cluster) = Installation::start(Build::V9, 3).await;
    let client = cluster.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await;
    let objects = client.create_objects(ObjectsSpec::new("saved")).await.unwrap();
    let digests = Digests::new().with(DigestKind::Md5, &[7; 16]);
    let put = async |key: &str| objects.put_with(key, key.to_owned(), digests.clone()).await.unwrap().digests;
    let upload = objects.begin_multipart("parts").await.unwrap();
    let first = Member::Meta(1);
    let mut parts = Vec::new();
    for (round, build) in (1..).zip([Build::New, Build::V9, Build::New]) {
        installation.restart(&mut cluster, first, build).await;
        transfer_all(&cluster, first).await;
        // Enough entries for a snapshot, which the next build reads.
        for number in 0..20 {
            assert_eq!(put(&format!("{round}/{number}")).await, Digests::new());
        }
        parts.push(upload.put_part(round, "old ").await.unwrap().choice());
        let whole = objects.begin_multipart(format!("{round}/whole")).await.unwrap();
        let part = whole.put_part(9, "whole").await.unwrap().choice();
        assert_eq!(whole.complete_with(&[part], digests.clone()).await.unwrap().digests, Digests::new());
        let hashes = cluster.raft_admin(&["hash"]).await.expect_success();
        assert!(hashes["groups"].as_array().unwrap().iter().all(|it| it["verdict"] == "same"), "{hashes}");
    }
    assert!(parts.iter().all(|part| part.attempt.is_none()));
    assert_finish_refused(&cluster).await;
    let backup = path(&cluster, "backup");
    Build::V9.run(&cluster, "raft-admin", &["snapshot", "save", &backup]).await.expect_success();
    for member in [Member::Meta(2), Member::Meta(3), FIRST, SECOND, THIRD] {
        installation.restart(&mut cluster, member, Build::New).await;
    }
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    let health = Build::New.run(&cluster, "raft-admin", &["health"]).await;
    assert!(health.stderr.contains("objects keep no digests"), "{health:?}");
    assert_eq!(cluster.raft_admin(&["finish-upgrade"]).await.expect_success()["state_version"], 12);

    // An upload that is open across the upgrade names its older parts by their checksums.
    parts.push(upload.put_part(4, "new").await.unwrap().choice());
    assert!(parts[3].attempt.is_some());
    assert_eq!(upload.complete_with(&parts, digests.clone()).await.unwrap().digests, Digests::new());
    for number in 0..20 {
        assert_eq!(put(&format!("new/{number}")).await, digests);
    }
    installation.restart(&mut cluster, first, Build::New).await;
    transfer_all(&cluster, first).await;
    assert_eq!(objects.stat("new/0").await.unwrap().unwrap().digests, digests);
    for (key, text) in [("1/0", "1/0"), ("new/0", "new/0"), ("parts", "old old old new")] {
        assert_eq!(Build::V9.run(&cluster, "quarry", &["get", "--namespace", "saved", key]).await.stdout, text);
    }
    cluster.assert_converged().await;

    cluster.kill(first, Signal::TERM).await.unwrap();
    installation.install(Build::V9);
    cluster.restart(first).unwrap();
    wait_for_log(&cluster, first, "found storage version 7").await;

    // A backup of version 9 keeps its version.
    installation.install(Build::New);
    restore(&mut cluster, &[&backup]).await;
    let client = cluster.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await;
    assert_eq!(client.objects("saved").await.unwrap().get("3/0").await.unwrap().unwrap(), "3/0");
    assert_eq!(cluster.status(first).await.unwrap().state_version, 9);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn a_cluster_of_version_10_uploads_checkpoints_through_a_rollback_and_its_upgrade() {
    let (installation, mut cluster) = Installation::start(Build::V10, 3).await;
    let client = cluster.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await;
    let spec = ObjectsSpec::new("saved").origin("folder://saved".parse().unwrap());
    let objects = client.create_objects(spec.upload(UploadMode::Manual).ttl(Duration::from_secs(3600))).await.unwrap();
    let digests = Digests::new().with(DigestKind::Md5, &[7; 16]);
    // A step has enough entries for a snapshot, which the next build reads.
    let save = async |step: u32| {
        let mut parts = Vec::new();
        for key in (0..20).map(|number| format!("{step}/{number}")) {
            let part = objects.put_with(&key, key.clone(), digests.clone()).await.unwrap();
            parts.push((part.key, part.version.unwrap()));
        }
        objects.with_options(ObjectOptions::new().after(parts)).put(format!("{step}/.metadata"), "").await.unwrap().key
    };
    let upload = async |marker| objects.persist(&[marker], TIMEOUT).await.remove(0).unwrap();
    let saved_before = save(0).await;
    let first = Member::Meta(1);
    for (step, build) in (1..).zip([Build::New, Build::V10, Build::New]) {
        for member in [first, FIRST] {
            installation.restart(&mut cluster, member, build).await;
        }
        cluster.wait_recovered(TIMEOUT).await.unwrap();
        transfer_all(&cluster, first).await;
        upload(save(step).await).await;
        let hashes = cluster.raft_admin(&["hash"]).await.expect_success();
        assert!(hashes["groups"].as_array().unwrap().iter().all(|it| it["verdict"] == "same"), "{hashes}");
    }
    assert_finish_refused(&cluster).await;
    let backup = path(&cluster, "backup");
    Build::V10.run(&cluster, "raft-admin", &["snapshot", "save", &backup]).await.expect_success();
    for member in [Member::Meta(2), Member::Meta(3), SECOND, THIRD] {
        installation.restart(&mut cluster, member, Build::New).await;
    }
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    assert_eq!(cluster.raft_admin(&["finish-upgrade"]).await.expect_success()["state_version"], 12);

    upload(saved_before).await;
    upload(save(4).await).await;
    installation.restart(&mut cluster, first, Build::New).await;
    transfer_all(&cluster, first).await;
    let copy = Build::V10
        .run(&cluster, "quarry", &["cp", "-r", "quarry://saved/0", "quarry://saved/5", "--wait-origin"])
        .await;
    assert!(copy.succeeded(), "{copy:?}");
    let steps = Run::new(objects.clone(), "").unwrap().steps().await.unwrap().checkpoints;
    assert_eq!(steps.iter().filter(|it| it.in_origin).count(), 6, "{steps:?}");
    cluster.assert_converged().await;

    cluster.kill(first, Signal::TERM).await.unwrap();
    installation.install(Build::V10);
    cluster.restart(first).unwrap();
    wait_for_log(&cluster, first, "found storage version 7").await;

    installation.install(Build::New);
    restore(&mut cluster, &[&backup]).await;
    let client = cluster.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await;
    assert_eq!(client.objects("saved").await.unwrap().get("3/0").await.unwrap().unwrap(), "3/0");
    assert_eq!(cluster.status(first).await.unwrap().state_version, 10);
}

#[tokio::test]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn an_engine_keeps_its_leased_hits_while_meta_nodes_of_version_10_are_updated() {
    assert_leased_hits_survive_update(Build::V10).await;
}

#[tokio::test]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn an_engine_keeps_its_leased_hits_while_meta_nodes_of_version_11_are_updated() {
    assert_leased_hits_survive_update(Build::V11).await;
}

async fn assert_leased_hits_survive_update(build: Build) {
    // A block with the length of a manifest is stored as a part, which the leaders must find too.
    const BLOCK_BYTES: usize = 23;
    for shards in [1, 8] {
        let (installation, mut cluster) = Installation::start_sharded(build, 3, shards).await;
        cluster.patient_client().await.create_namespace(NamespaceSpec::cache("kv")).await.unwrap();
        let mut options = BlockOptions::new("kv");
        options.budget = TIMEOUT;
        options.lease_hits = true;
        let file = Cluster::from_file(cluster.cluster_file()).unwrap();
        let connect = async || BlockClient::connect(file.clone(), options.clone()).await.unwrap();
        let (keys, group) = (Vec::from_iter((0..48).map(|number| BlockKey::new([number]))), Some(Group::new("model")));
        let assert_hits = async |engine: &BlockClient| {
            let memory = engine.client().unwrap().buffers(1 << 20).unwrap();
            let buffers = keys.iter().map(|_| vec![memory.try_take(BLOCK_BYTES).unwrap()]).collect();
            let (buffers, loaded) = engine.load(&keys, group).read_into(buffers).await;
            assert!(!loaded.ok.contains(&false), "{loaded:?}");
            assert!((0..).zip(buffers).all(|(number, mut block)| *block[0].bytes() == [number; BLOCK_BYTES]));
        };
        let engine = connect().await;
        let blocks = (0..).zip(&keys).map(|(number, key)| (key.clone(), vec![vec![number; BLOCK_BYTES].into()]));
        engine.store(blocks.collect(), group).await;
        assert_hits(&engine).await;
        for meta in cluster.metas() {
            installation.restart(&mut cluster, meta, Build::New).await;
            transfer_all(&cluster, meta).await;
            assert_hits(&engine).await;
            assert_hits(&connect().await).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the old release: cargo xtask upgrade"]
async fn a_cluster_of_version_11_keeps_values_and_objects_through_a_rollback_and_its_upgrade() {
    let (installation, mut cluster) = Installation::start(Build::V11, 3).await;
    let (client, values) = durable(&cluster, 2).await;
    let objects = client.create_objects(ObjectsSpec::new("saved")).await.unwrap();
    objects.put("before", "old").await.unwrap();
    put_all(&values, 0..60, BYTES).await;

    let first = Member::Meta(1);
    for (round, build) in (1..).zip([Build::New, Build::V11, Build::New]) {
        for member in [first, FIRST] {
            installation.restart(&mut cluster, member, build).await;
        }
        cluster.wait_recovered(TIMEOUT).await.unwrap();
        transfer_all(&cluster, first).await;
        // Enough entries for a snapshot, which the next build reads.
        for number in round * 60..(round + 1) * 60 {
            put_all(&values, number..number + 1, BYTES).await;
        }
        let hashes = cluster.raft_admin(&["hash"]).await.expect_success();
        assert!(hashes["groups"].as_array().unwrap().iter().all(|it| it["verdict"] == "same"), "{hashes}");
    }

    for member in [Member::Meta(2), Member::Meta(3), SECOND, THIRD] {
        installation.restart(&mut cluster, member, Build::New).await;
    }
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    assert_eq!(cluster.raft_admin(&["finish-upgrade"]).await.expect_success()["state_version"], 12);

    assert_values(&values, 0..240, BYTES).await;
    objects.put("after", "new").await.unwrap();
    for (key, text) in [("before", "old"), ("after", "new")] {
        assert_eq!(Build::V11.run(&cluster, "quarry", &["get", "--namespace", "saved", key]).await.stdout, text);
    }
    cluster.assert_converged().await;
}
