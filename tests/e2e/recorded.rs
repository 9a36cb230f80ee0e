//! What a release has stored opens whole: its folders, with their logs and snapshots, and its backups.
//!
//! `recorded/record.py` makes the archives with each release's own programs, and describes them.

use quarry_client::{
    Client, Cluster, NamespaceChange, NamespaceSpec, ObjectKey, Objects, Options, Unuploaded, UploadState,
    weights::{Slice, Tensor},
};
use quarry_local::{LocalCluster, Member, PanicCheck, Signal};
use quarry_tests::{Seed, calls, cluster::spec, soon, tools, wait::TIMEOUT};
use serde_json::{Map, Value};
use std::{fs, path::Path, process::Command, time::Duration};
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};

const META: Member = Member::Meta(1);

static CLUSTERS: Semaphore = Semaphore::const_new(1);

/// A recorded cluster, run by this build.
struct Recorded {
    _panics: PanicCheck,
    cluster: LocalCluster,
    _dir: TempDir,
    _permit: SemaphorePermit<'static>,
}

impl Recorded {
    /// Unpacks an archive and moves its nodes to free ports. That also issues their TLS credentials.
    async fn open(name: &str) -> Self {
        let permit = CLUSTERS.acquire().await.unwrap();
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("e2e/recorded/{name}.tar.gz"));
        let dir = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        assert!(
            tar.args(["--no-same-owner", "-xzf"]).arg(archive).arg("-C").arg(dir.path()).status().unwrap().success()
        );

        let mut seed = Seed::draw();
        let cluster = soon("the cluster has free ports", async || {
            move_ports(dir.path(), 20_000 + seed.below(10_000));
            LocalCluster::open(dir.path(), spec()).inspect_err(|error| eprintln!("{error}")).ok()
        })
        .await;
        calls::register_trust(cluster.members().into_iter().map(|member| cluster.address(member)), cluster.trust());
        Self { _panics: PanicCheck::new(dir.path()), cluster, _dir: dir, _permit: permit }
    }

    fn path(&self, name: &str) -> String {
        self.cluster.dir().join(name).display().to_string()
    }

    /// Starts only the meta node and counts its keys, because a start of the data nodes drops those that were in memory.
    async fn assert_keys(&mut self, expected: u64) {
        self.cluster.restart(META).unwrap();
        let address = self.cluster.address(META);
        let space = soon("the meta node has applied its logs", async || {
            let status = calls::status(&address).await.ok()?;
            let is_current = status.groups.iter().all(|it| it.role == "leader" && it.applied >= it.last_log);
            is_current.then_some(status.space)
        })
        .await;
        assert_eq!(space.iter().map(|it| it.keys).sum::<u64>(), expected, "{space:?}");
    }

    async fn start(&mut self) -> Client {
        self.cluster.start(TIMEOUT).await.unwrap();
        self.connect().await
    }

    async fn connect(&self) -> Client {
        self.cluster.wait_recovered(TIMEOUT).await.unwrap();
        let file = Cluster::from_file(self.cluster.cluster_file()).unwrap();
        let client = Client::connect(file, Options { timeout: TIMEOUT, ..Options::default() }).await.unwrap();
        let file = self.cluster.cluster_file().display().to_string();
        tools::run("raft-admin", &["finish-upgrade", "--cluster", &file]).await.expect_success();
        client
    }

    /// Replaces the meta node's folder by one from the recorded backup.
    async fn restore(&mut self) -> Client {
        self.cluster.kill(META, Signal::KILL).await.unwrap();
        let [backup, dir, plan, key] =
            ["backup", "meta-1/data", "bootstrap.toml", "master.key"].map(|it| self.path(it));
        fs::remove_dir_all(&dir).unwrap();
        let mut args = vec!["snapshot", "restore", &backup, "--dir", &dir, "--node", "1", "--plan", &plan];
        if Path::new(&key).exists() {
            args.extend(["--master-key-file", &key]);
        }
        tools::run("raft-admin", &args).await.expect_success();
        self.cluster.restart(META).unwrap();
        self.cluster.wait_ready(TIMEOUT).await.unwrap();
        self.connect().await
    }

    /// Compares the cluster with the recorded `contents`. Values of caches are expected only if `has_cache`.
    async fn assert_contents(&self, client: &Client, contents: &Value, has_cache: bool) {
        let expected = members(&contents["namespaces"]);
        let mut found = client.list_namespaces().await.unwrap();
        found.sort_by(|one, other| one.name.cmp(&other.name));
        assert!(found.iter().map(|it| &it.name).eq(sorted_names(expected)), "{found:?}");

        for info in found {
            let namespace = &expected[&info.name];
            assert_eq!(namespace["copies"], info.copies);
            let values = members(&namespace["values"]);
            match namespace["class"].as_str().unwrap() {
                "objects" => {
                    // Unpacking gives the origin's files new inodes, so they would count as replaced.
                    let change = NamespaceChange::new().revalidate_after(Duration::from_hours(24));
                    client.set_namespace(&info.name, change).await.unwrap();
                    self.assert_objects(&client.objects(&info.name).await.unwrap(), &info.name, values).await;
                }
                "cache" if !has_cache => assert_values(client, &info.name, &Map::new()).await,
                _ => assert_values(client, &info.name, values).await,
            }
            for (model, tensors) in namespace["models"].as_object().into_iter().flatten() {
                assert_weights(client, &info.name, model, tensors).await;
            }
            for key in namespace["deleted"].as_array().unwrap().iter().map(|it| it.as_str().unwrap()) {
                let is_found = if namespace["class"] == "objects" {
                    client.objects(&info.name).await.unwrap().stat(key).await.unwrap().is_some()
                } else {
                    client.namespace(&info.name).await.unwrap().get(key).await.unwrap().is_some()
                };
                assert!(!is_found, "{key} of {} has returned", info.name);
            }
        }
    }

    async fn assert_objects(&self, objects: &Objects, name: &str, expected: &Map<String, Value>) {
        // The origin refused these uploads during the recording. Their next retry can be a minute away.
        let due = expected.iter().filter(|(_, object)| object["upload"] == "due");
        let due = Vec::from_iter(due.map(|(key, _)| ObjectKey::new(key.as_str()).unwrap()));
        soon("the due uploads finish", async || {
            objects.persist(&due, TIMEOUT).await.iter().all(Result::is_ok).then_some(())
        })
        .await;

        for (key, object) in expected {
            let range = objects.open(key).await.unwrap().unwrap().read(3..9).await.unwrap();
            assert_eq!(range, bytes(object)[3..9], "{key}");
            assert!(objects.get(key).await.unwrap().unwrap() == bytes(object), "{key} has other bytes");
            let state = if object["upload"] == "none" { UploadState::Manual } else { UploadState::Uploaded };
            let stat = objects.stat(key).await.unwrap().unwrap();
            assert_eq!(stat.state, Some(state), "{key}");
            assert_eq!(stat.content_type.as_deref(), object["content_type"].as_str(), "{key}");
            assert_eq!(stat.metadata.get("step"), object["metadata"]["step"].as_str(), "{key}");
            let in_origin = fs::read(self.cluster.origin_folder().join(name).join(key)).ok();
            let uploaded = if state == UploadState::Uploaded { Some(bytes(object)) } else { None };
            assert!(in_origin == uploaded, "the origin's {key} differs");
        }
    }
}

/// Gives the nodes of a cluster's folder the ports from `first` on.
fn move_ports(dir: &Path, first: usize) {
    let layout = fs::read_to_string(dir.join("local.toml")).unwrap();
    let addresses: Vec<&str> = layout.split('"').filter(|it| it.starts_with("127.0.0.1:")).collect();
    let configs = ["meta-1/config.toml", "data-101/config.toml", "data-102/config.toml"];
    for file in ["cluster.toml", "local.toml", "bootstrap.toml"].into_iter().chain(configs) {
        let text = fs::read_to_string(dir.join(file)).unwrap();
        let moved = text.split('"').map(|part| match (first..).zip(&addresses).find(|(_, old)| **old == part) {
            Some((port, _)) => format!("127.0.0.1:{port}"),
            None => part.to_owned(),
        });
        fs::write(dir.join(file), moved.collect::<Vec<_>>().join("\"")).unwrap();
    }
}

fn members(object: &Value) -> &Map<String, Value> {
    object.as_object().unwrap()
}

fn sorted_names(members: &Map<String, Value>) -> Vec<&String> {
    let mut names = Vec::from_iter(members.keys());
    names.sort();
    names
}

fn bytes(value: &Value) -> Vec<u8> {
    let repeats = usize::try_from(value["repeats"].as_u64().unwrap()).unwrap();
    value["text"].as_str().unwrap().repeat(repeats).into_bytes()
}

/// Asserts that a namespace has the `expected` values, and no other recorded one.
async fn assert_values(client: &Client, name: &str, expected: &Map<String, Value>) {
    let values = client.namespace(name).await.unwrap();
    for (key, value) in expected {
        // A load from the disk tier that is late on a busy machine is a miss, and continues.
        let found = soon(format!("{key} of {name} is read"), async || values.get(key).await.unwrap()).await;
        assert!(found.bytes == bytes(value), "{key} of {name} has other bytes");
    }
    for prefix in ["early/", "late/"] {
        let listed = values.list(prefix, None, 100).await.unwrap().entries;
        assert_eq!(listed.len(), expected.keys().filter(|key| key.starts_with(prefix)).count(), "{listed:?}");
    }
}

/// Asserts that a model has both recorded versions, and in a durable namespace also their `tensors`.
async fn assert_weights(client: &Client, namespace: &str, model: &str, tensors: &Value) {
    let weights = client.weights(namespace, model).await.unwrap();
    let versions = weights.versions().await.unwrap();
    assert!(versions.iter().map(|version| version.id.step()).eq([1, 2]), "{versions:?}");
    if client.namespace(namespace).await.unwrap().is_memory() {
        return;
    }
    let tensors: Vec<(String, Vec<usize>)> = serde_json::from_value(tensors.clone()).unwrap();
    let tensors = Vec::from_iter(tensors.into_iter().map(|(name, shape)| Tensor::new(name, "BF16", shape)));
    for (step, version) in (1..).zip(versions) {
        let blank = |tensor: &Tensor| (Slice::whole(tensor.clone()), vec![0; tensor.bytes().unwrap()]);
        let mut targets = Vec::from_iter(tensors.iter().map(blank));
        weights.open(version.id).await.unwrap().read_into(&mut targets).await.unwrap();
        for (number, (slice, bytes)) in targets.into_iter().enumerate() {
            let expected = (0..251_u8).cycle().skip(number + step).take(bytes.len());
            assert!(bytes.into_iter().eq(expected), "{slice:?} of {model} has other bytes in step {step}");
        }
    }
}

/// Writes to each namespace, and uses what the first releases lacked: durable values, and changes of namespaces.
async fn write_more(client: &Client, contents: &Value, key: &str) {
    for (name, namespace) in members(&contents["namespaces"]) {
        if namespace["class"] == "objects" {
            let objects = client.objects(name).await.unwrap();
            objects.put(key, "new").await.unwrap();
            objects.persist(&[ObjectKey::new(key).unwrap()], TIMEOUT).await.remove(0).unwrap();
            assert_eq!(objects.get(key).await.unwrap().unwrap(), "new");
        } else {
            let values = client.namespace(name).await.unwrap();
            values.put(key, "new").await.unwrap();
            assert_eq!(values.get(key).await.unwrap().unwrap().bytes, "new");
        }
    }
    client.create_namespace(NamespaceSpec::durable(key)).await.unwrap().put(key, "new").await.unwrap();
    client.set_namespace(key, NamespaceChange::new().quota_bytes(Some(1 << 30))).await.unwrap();
    client.delete_namespace(key, Unuploaded::Drop).await.unwrap();
}

async fn assert_opens_whole(mut recorded: Recorded) {
    let contents: Value = fs::read_to_string(recorded.path("contents.json")).unwrap().parse().unwrap();
    let client = recorded.start().await;
    recorded.assert_contents(&client, &contents, contents["disk_tier"] == true).await;
    write_more(&client, &contents, "opened").await;

    // The folders now hold entries of both builds.
    recorded.cluster.kill(META, Signal::KILL).await.unwrap();
    let client = recorded.start().await;
    recorded.assert_contents(&client, &contents, contents["disk_tier"] == true).await;

    let client = recorded.restore().await;
    recorded.assert_contents(&client, &contents, false).await;
    write_more(&client, &contents, "restored").await;
}

/// The shard has a snapshot at entry 59, and a log up to entry 98. The history includes puts, replaces, deletes, a
/// revocation, and rotations of a region and a signing key. The cluster has no TLS.
#[tokio::test]
async fn a_folder_from_before_the_first_release_opens_with_its_state() {
    let mut recorded = Recorded::open("before-f06f9ad").await;
    recorded.assert_keys(31).await;
    let client = recorded.start().await;
    let known = client.list_namespaces().await.unwrap();
    let names: Vec<(&str, u8)> = known.iter().map(|it| (it.name.as_str(), it.copies)).collect();
    assert_eq!(names, [("blocks", 2), ("lone", 1)]);
    let blocks = client.namespace("blocks").await.unwrap();
    assert!(blocks.get("k1").await.unwrap().is_none());
    blocks.put("k1", "again").await.unwrap();
    assert_eq!(blocks.get("k1").await.unwrap().unwrap().bytes, "again");
}

#[tokio::test]
async fn what_release_f06f9ad_stored_opens_whole() {
    let mut recorded = Recorded::open("f06f9ad").await;
    // This release has only values in memory: eight in all.
    recorded.assert_keys(8).await;
    assert_opens_whole(recorded).await;
}

#[tokio::test]
async fn what_release_5d360e5_stored_opens_whole() {
    assert_opens_whole(Recorded::open("5d360e5").await).await;
}

#[tokio::test]
async fn what_release_798b3f3d_stored_opens_whole() {
    assert_opens_whole(Recorded::open("798b3f3d").await).await;
}

#[tokio::test]
async fn what_release_0_2_0_stored_opens_whole() {
    assert_opens_whole(Recorded::open("0.2.0").await).await;
}

#[tokio::test]
async fn what_release_0_3_0_stored_opens_whole() {
    assert_opens_whole(Recorded::open("0.3.0").await).await;
}

#[tokio::test]
async fn what_release_0_4_0_stored_opens_whole() {
    assert_opens_whole(Recorded::open("0.4.0").await).await;
}

#[tokio::test]
async fn what_release_0_5_0_stored_opens_whole() {
    assert_opens_whole(Recorded::open("0.5.0").await).await;
}
