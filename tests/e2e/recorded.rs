//! Backward compatibility with the files, logs and snapshots of earlier builds.

use quarry_client::{Client, Cluster, NamespaceChange, NamespaceError, Options, Unuploaded};
use quarry_local::{LocalCluster, LocalSpec, Member, PanicCheck};
use quarry_tests::{
    Seed, calls,
    cluster::{SHARD, spec},
    soon, tools,
    wait::TIMEOUT,
};
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// A cluster folder written by version 0.1 on 30 November 2026: one meta node, two data nodes, no TLS. The shard has a
/// snapshot at entry 59 and a log up to entry 98. The history includes puts, replaces, deletes, a revocation, and
/// rotations of a region and a signing key.
const RECORDED: &[u8] = include_bytes!("recorded/cluster-0.1.tar.gz");
/// The path and ports that the recorded files refer to.
const FOLDER: &str = "/tmp/rec2/c";
const PORTS: [u16; 3] = [24996, 24997, 24998];

/// Unpacks the folder under `dir` and rewrites its paths and ports.
fn unpack(dir: &Path, ports: [u16; 3]) -> PathBuf {
    let folder = dir.join("cluster");
    fs::create_dir(&folder).unwrap();
    let mut tar = Command::new("tar").args(["xzf", "-", "-C"]).arg(&folder).stdin(Stdio::piped()).spawn().unwrap();
    tar.stdin.take().unwrap().write_all(RECORDED).unwrap();
    assert!(tar.wait().unwrap().success());
    for file in [
        "cluster.toml",
        "local.toml",
        "bootstrap.toml",
        "meta-1/config.toml",
        "data-101/config.toml",
        "data-102/config.toml",
    ] {
        let path = folder.join(file);
        let mut text = fs::read_to_string(&path).unwrap().replace(FOLDER, folder.to_str().unwrap());
        for (old, new) in PORTS.iter().zip(ports) {
            text = text.replace(&format!("127.0.0.1:{old}"), &format!("127.0.0.1:{new}"));
        }
        fs::write(&path, text).unwrap();
    }
    folder
}

/// Opens the recorded cluster on free ports.
fn open(dir: &Path, spec: &LocalSpec) -> LocalCluster {
    let mut seed = Seed::draw();
    let mut last = String::new();
    for attempt in 0..20 {
        let first = 20_000 + u16::try_from(seed.below(10_000)).unwrap();
        let dir = dir.join(attempt.to_string());
        fs::create_dir(&dir).unwrap();
        match LocalCluster::open(&unpack(&dir, [first, first + 1, first + 2]), spec.clone()) {
            Ok(cluster) => return cluster,
            Err(error) => last = error.to_string(),
        }
    }
    panic!("the recorded cluster cannot be opened: {last}");
}

#[tokio::test]
async fn cluster_written_by_version_0_1_opens_with_its_state() {
    let dir = tempfile::tempdir().unwrap();
    let _panics = PanicCheck::new(dir.path());
    let mut cluster = open(dir.path(), &spec());
    calls::register_trust(cluster.members().into_iter().map(|member| cluster.address(member)), cluster.trust());
    // Start only the meta node, because restarting the data nodes drops the recorded copies.
    let meta = Member::Meta(1);
    cluster.restart(meta).unwrap();
    let address = cluster.address(meta);
    let listed = soon("the meta node leads its groups", async || {
        let status = calls::status(&address).await.ok()?;
        let shard = status.groups.iter().find(|it| it.group == SHARD && it.role == "leader")?;
        (shard.applied > 98).then_some(status.space)
    })
    .await;
    assert_eq!(listed.iter().map(|it| it.keys).sum::<u64>(), 31, "{listed:?}");

    cluster.start(TIMEOUT).await.unwrap();
    let client =
        Client::connect(Cluster::from_file(cluster.cluster_file()).unwrap(), Options::default()).await.unwrap();
    let known = client.list_namespaces().await.unwrap();
    let names: Vec<(&str, u8)> = known.iter().map(|it| (it.name.as_str(), it.copies)).collect();
    assert_eq!(names, [("blocks", 2), ("lone", 1)]);
    // The values were in memory and did not survive the restart.
    let blocks = client.namespace("blocks").await.unwrap();
    assert!(blocks.get("k1").await.unwrap().is_none());
    // The data nodes register new memory at new addresses. The put waits for that within its deadline.
    blocks.put("k1", "again").await.unwrap();
    assert_eq!(blocks.get("k1").await.unwrap().unwrap().bytes, "again");

    // Neither the start nor its repeated bootstrap has ended rollback.
    let (file, node_file) = (cluster.cluster_file(), cluster.dir().join("meta-1/data/node"));
    let admin = async |command| {
        tools::run("raft-admin", &[command, "--cluster", file.to_str().unwrap(), "--timeout", "20s"]).await
    };
    let refused = [
        client.set_namespace("lone", NamespaceChange::new().quota_bytes(None)).await.unwrap_err(),
        client.clear_namespace("lone", Unuploaded::Drop).await.unwrap_err(),
        client.delete_namespace("lone", Unuploaded::Drop).await.unwrap_err(),
    ];
    assert!(refused.iter().all(|error| matches!(error, NamespaceError::UpgradeUnfinished)), "{refused:?}");
    assert_eq!(fs::read(&node_file).unwrap()[8], 1);
    assert!(admin("health").await.stderr.contains("run raft-admin finish-upgrade"));
    let finished = admin("finish-upgrade").await;
    assert!(finished.succeeded() && finished.stdout.contains("12"), "{finished:?}");
    assert!(!admin("health").await.stderr.contains("finish-upgrade"));
    assert_eq!(fs::read(&node_file).unwrap()[8], 7);
    assert_eq!(blocks.get("k1").await.unwrap().unwrap().bytes, "again");
    client.close().await.unwrap();
    cluster.stop().await.unwrap();
}
