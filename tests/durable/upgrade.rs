//! The rolling update from the last release, under load.
//!
//! `QUARRY_RELEASED_BINARIES` names the folder of that release's `quarry` and `raft-admin`, which `cargo xtask upgrade`
//! builds. `e2e/recorded.rs` covers the stored data of all releases.

use crate::support::{assert_values, crash, put_all};
use quarry_client::{
    Client, Cluster, LocalPath, Namespace, NamespaceError, NamespaceSpec, Objects, ObjectsSpec, Options,
    blocks::{BlockClient, BlockKey, BlockOptions, Group},
    weights::{Layout, Rewind, Slice, Tensor, VersionId, Weights, WeightsError},
};
use quarry_local::{LocalCluster, built_binary};
use quarry_tests::{
    LocalSpec, Member, Signal, TestCluster, eventually,
    seed::pattern,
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

const SHARDS: u32 = 2;
const VALUE_BYTES: usize = 3_000;
/// A block with the length of a manifest is stored as a part, which lookups must find too.
const BLOCK_BYTES: usize = 23;
const BLOCKS: u8 = 48;
const WEIGHTS_BYTES: usize = 300_000;

#[derive(Clone, Copy, Debug)]
enum Build {
    Released,
    New,
}

impl Build {
    fn binary(self, name: &str) -> PathBuf {
        match self {
            Self::New => built_binary().unwrap().with_file_name(name),
            Self::Released => {
                Path::new(&std::env::var_os("QUARRY_RELEASED_BINARIES").expect("run cargo xtask upgrade")).join(name)
            }
        }
    }

    async fn run(self, cluster_file: &Path, tool: &str, args: &[&str]) -> CommandOutput {
        let common = ["--cluster", cluster_file.to_str().unwrap(), "--timeout", "30s"];
        tools::run_binary(&self.binary(tool), &[args, &common].concat()).await
    }
}

/// The symbolic link through which a cluster starts its processes.
struct Installation(TempDir);

impl Installation {
    /// Starts three meta nodes and three data nodes of the last release.
    async fn start() -> (Self, TestCluster) {
        let installation = Self(tempfile::tempdir().unwrap());
        // The cluster checks the binary's build ID when it writes its configuration.
        installation.install(Build::New);
        let change = |spec: &mut LocalSpec| {
            spec.binary = installation.link();
            spec.data_nodes = 3;
            spec.region_bytes = vec![256 << 20];
            spec.raft.shards = SHARDS;
            // Each build then reads the other's snapshots as well as its entries.
            spec.raft.snapshot_after_entries = 50;
            spec.raft.entries_kept = 5;
        };
        let prepare = |cluster: &LocalCluster| {
            for node in cluster.data_nodes() {
                cluster.configure(node, "cache.drain_timeout", "20s").unwrap();
            }
            installation.install(Build::Released);
        };
        let cluster = TestCluster::start_prepared(change, prepare).await;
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

    /// Restarts a node as the guide does. A meta node then leads all groups.
    async fn restart(&self, cluster: &mut TestCluster, member: Member, build: Build) {
        cluster.kill(member, Signal::TERM).await.unwrap();
        self.install(build);
        cluster.start(TIMEOUT).await.unwrap();
        for admin in [Build::New, Build::Released] {
            soon(format!("{admin:?} finds the cluster healthy with {member} of {build:?}"), async || {
                admin.run(&cluster.cluster_file(), "raft-admin", &["health"]).await.succeeded().then_some(())
            })
            .await;
        }
        if let Member::Meta(node) = member {
            for group in 0..=SHARDS {
                let args = ["leader", "transfer", "--group", &group.to_string(), "--to", &node.to_string()];
                soon(format!("{member} leads"), async || cluster.raft_admin(&args).await.succeeded().then_some(()))
                    .await;
            }
        }
    }
}

/// The clients of both builds. Each writes durable values and objects, and no call may fail.
struct Load {
    cluster_file: PathBuf,
    values: Namespace,
    objects: Objects,
    new_rounds: Cell<u64>,
    released_rounds: Cell<u64>,
    is_stopped: Cell<bool>,
}

impl Load {
    async fn new(cluster: &TestCluster, client: &Client) -> Self {
        let spec = ObjectsSpec::new("saved").origin("folder://saved".parse().unwrap());
        Self {
            cluster_file: cluster.cluster_file(),
            values: client.create_namespace(NamespaceSpec::durable("values")).await.unwrap(),
            objects: client.create_objects(spec).await.unwrap(),
            new_rounds: Cell::new(0),
            released_rounds: Cell::new(0),
            is_stopped: Cell::new(false),
        }
    }

    async fn run_new_client(&self) {
        while !self.is_stopped.get() {
            let round = self.new_rounds.get();
            put_all(&self.values, round..round + 1, VALUE_BYTES).await;
            assert_values(&self.values, [round / 2], VALUE_BYTES).await;
            let key = format!("new/{round}");
            self.objects.put(&key, key.clone()).await.unwrap();
            self.new_rounds.set(round + 1);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn run_released_client(&self) {
        let quarry = async |args: &[&str]| Build::Released.run(&self.cluster_file, "quarry", args).await;
        let file = self.cluster_file.with_file_name("value");
        while !self.is_stopped.get() {
            let round = self.released_rounds.get();
            let (key, earlier) = (format!("released/{round}"), format!("released/{}", round / 2));
            fs::write(&file, &key).unwrap();
            for namespace in ["values", "saved"] {
                quarry(&["put", "--namespace", namespace, &key, file.to_str().unwrap()]).await.expect_success();
                let read = quarry(&["get", "--namespace", namespace, &earlier]).await;
                assert_eq!(read.stdout, earlier, "{read:?}");
            }
            self.released_rounds.set(round + 1);
        }
    }

    /// Waits until the clients have written enough for a snapshot.
    async fn wait_for_progress(&self) {
        let (new, released) = (self.new_rounds.get() + 15, self.released_rounds.get() + 2);
        let has_progressed = || self.new_rounds.get() >= new && self.released_rounds.get() >= released;
        eventually(2 * TIMEOUT, "both clients continue", async || has_progressed().then_some(())).await;
    }

    async fn assert_all_written(&self) {
        assert_values(&self.values, 0..self.new_rounds.get(), VALUE_BYTES).await;
        let released = Vec::from_iter((0..self.released_rounds.get()).map(|round| format!("released/{round}")));
        for key in &released {
            assert_eq!(self.values.fresh().get(key).await.unwrap().unwrap().bytes, *key);
        }
        for key in (0..self.new_rounds.get()).map(|round| format!("new/{round}")).chain(released) {
            assert_eq!(self.objects.get(&key).await.unwrap().unwrap(), key);
            let in_origin = self.cluster_file.with_file_name("origin/saved").join(&key);
            let uploaded = soon(format!("{key} is uploaded"), async || fs::read_to_string(&in_origin).ok()).await;
            assert_eq!(uploaded, key);
        }
    }
}

/// Clients of both builds whose credentials are limited to namespaces.
struct Limited {
    credentials: String,
    client: Client,
}

impl Limited {
    async fn connect(cluster: &TestCluster) -> Self {
        let [root, credentials] = ["root.key", "limited.pem"].map(|it| cluster.dir().join(it).display().to_string());
        let limit = ["--role", "reader", "--name", "limited", "--namespace", "values"];
        let make = [&["keys", "client", "--root", &root, "--out", &credentials][..], &limit].concat();
        tools::run_binary(&Build::Released.binary("quarry"), &make).await.expect_success();
        let file = Cluster::from_file(cluster.cluster_file()).unwrap().with_credentials(&credentials);
        Self {
            credentials,
            client: Client::connect(file, Options { timeout: TIMEOUT, ..Options::default() }).await.unwrap(),
        }
    }

    /// Reads a value with the new client, and returns whether a data node has ever served it.
    async fn is_served(&self) -> bool {
        assert_values(&self.client.namespace("values").await.unwrap(), [0], VALUE_BYTES).await;
        self.client.stats().control_calls.contains_key("ReadFrames")
    }

    async fn get_with_released(&self, cluster: &TestCluster) -> CommandOutput {
        let get = ["get", "--namespace", "values", "released/0", "--credentials", &self.credentials];
        Build::Released.run(&cluster.cluster_file(), "quarry", &get).await
    }
}

async fn connect_engine(cluster: &TestCluster) -> BlockClient {
    let mut options = BlockOptions::new("kv");
    options.budget = TIMEOUT;
    options.lease_hits = true;
    BlockClient::connect(Cluster::from_file(cluster.cluster_file()).unwrap(), options).await.unwrap()
}

async fn store_blocks(engine: &BlockClient) {
    let blocks = (0..BLOCKS).map(|number| (BlockKey::new([number]), vec![vec![number; BLOCK_BYTES].into()]));
    engine.store(blocks.collect(), Some(Group::new("model"))).await;
}

async fn assert_hits(engine: &BlockClient) {
    let keys = Vec::from_iter((0..BLOCKS).map(|number| BlockKey::new([number])));
    let memory = engine.client().unwrap().buffers(1 << 20).unwrap();
    let buffers = keys.iter().map(|_| vec![memory.try_take(BLOCK_BYTES).unwrap()]).collect();
    let (buffers, loaded) = engine.load(&keys, Some(Group::new("model"))).read_into(buffers).await;
    assert!(!loaded.ok.contains(&false), "{loaded:?}");
    assert!((0..).zip(buffers).all(|(number, mut block)| *block[0].bytes() == [number; BLOCK_BYTES]));
}

/// Reads the last step's weights, and publishes the next. The client asks for the local path, which only some nodes have.
async fn assert_weights_move(cluster: &TestCluster, step: u64) {
    let builder = Client::builder(Cluster::from_file(cluster.cluster_file()).unwrap()).local_path(LocalPath::Always);
    let client = builder.options(Options { timeout: TIMEOUT, ..Options::default() }).connect().await.unwrap();
    let weights = client.weights("values", "policy").await.unwrap();
    let slice = Slice::whole(Tensor::new("bias", "U8", [WEIGHTS_BYTES]));
    if step > 1 {
        let mut targets = [(slice, vec![0; WEIGHTS_BYTES])];
        weights.wait(None, TIMEOUT).await.unwrap().read_into(&mut targets).await.unwrap();
        assert!(targets[0].1 == pattern(step - 1, WEIGHTS_BYTES));
    }
    publish(&weights, step).await;
}

async fn publish(weights: &Weights, step: u64) -> VersionId {
    let slice = Slice::whole(Tensor::new("bias", "U8", [WEIGHTS_BYTES]));
    let layout = Layout::plan(&[vec![slice.clone()]]).unwrap();
    let attempt = weights.begin(step, Rewind::Refuse).await.unwrap();
    weights.write(attempt, &layout, 0, &[(slice, pattern(step, WEIGHTS_BYTES))]).await.unwrap();
    weights.commit(attempt, &layout).await.unwrap().id
}

/// The served version stays only in a finished upgrade. The last release then reads its model, but cannot change it.
async fn assert_served_version_stays(cluster: &TestCluster, is_finished: bool) {
    let name = format!("served-{is_finished}");
    let weights = cluster.patient_client().await.weights("values", &name).await.unwrap();
    let server = weights.report("server").await.unwrap();
    server.set(Some(publish(&weights, 1).await), "");
    weights.wait_until_served(None, 1, TIMEOUT).await.unwrap();
    publish(&weights, 2).await;
    publish(&weights, 3).await;

    let (file, url) = (cluster.cluster_file(), format!("quarry://values/{name}"));
    let listed = Build::Released.run(&file, "quarry", &["weights", "ls", &url, "--output", "json"]).await;
    let listed = listed.expect_success();
    assert_eq!(listed[0]["versions"].as_array().unwrap().len(), if is_finished { 3 } else { 2 }, "{listed}");
    let activated = Build::Released.run(&file, "quarry", &["weights", "activate", &url, "2"]).await;
    assert_eq!(activated.succeeded(), !is_finished, "{activated:?}");
    assert_eq!(activated.stderr.contains("update this client"), is_finished, "{activated:?}");
}

/// Tags and copies need a finished upgrade. The last release then reads such a model, but can delete no version of it.
async fn assert_tagged_version_stays(cluster: &TestCluster, is_finished: bool) {
    let (client, name) = (cluster.patient_client().await, format!("tagged-{is_finished}"));
    let weights = client.weights("values", &name).await.unwrap();
    let first = publish(&weights, 1).await;
    let release = client.weights("values", "release").await.unwrap();
    let copied = release.copy(&weights.open(first).await.unwrap(), Rewind::Refuse).await;
    for result in [weights.tag(first, "prod").await, copied.map(drop)] {
        let is_refused = matches!(result, Err(WeightsError::Namespace(NamespaceError::UpgradeUnfinished)));
        assert!(if is_finished { result.is_ok() } else { is_refused }, "{result:?}");
    }
    publish(&weights, 2).await;
    publish(&weights, 3).await;

    let (file, url) = (cluster.cluster_file(), format!("quarry://values/{name}"));
    for words in [&["weights", "activate", &url, "2"][..], &["weights", "rm", &url]] {
        let changed = Build::Released.run(&file, "quarry", words).await;
        assert_eq!(changed.stderr.contains("update this client"), is_finished, "{changed:?}");
    }
    let listed = Build::Released.run(&file, "quarry", &["weights", "ls", &url, "--output", "json"]).await;
    assert_eq!(listed.json()[0]["versions"][2]["state"] == "kept", is_finished, "{listed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the last release: cargo xtask upgrade"]
async fn the_last_release_is_updated_and_rolled_back_under_load() {
    let (installation, mut cluster) = Installation::start().await;
    let client = cluster.patient_client().await;
    client.create_namespace(NamespaceSpec::cache("kv")).await.unwrap();
    let engine = connect_engine(&cluster).await;
    store_blocks(&engine).await;
    let load = Load::new(&cluster, &client).await;

    let members = cluster.members();
    let forward = || members.iter().map(|member| (*member, Build::New));
    let back = members.iter().rev().map(|member| (*member, Build::Released));
    let update = async {
        load.wait_for_progress().await;
        let limited = Limited::connect(&cluster).await;
        for (step, (member, build)) in (1..).zip(forward().chain(back).chain(forward())) {
            eprintln!("restarting {member} with {build:?}");
            installation.restart(&mut cluster, member, build).await;
            load.wait_for_progress().await;
            assert_hits(&engine).await;
            assert_hits(&connect_engine(&cluster).await).await;
            assert_weights_move(&cluster, step).await;
            assert!(limited.is_served().await && limited.get_with_released(&cluster).await.succeeded());
            let hashes = cluster.raft_admin(&["hash"]).await.expect_success();
            assert!(hashes["groups"].as_array().unwrap().iter().all(|it| it["verdict"] == "same"), "{hashes}");
        }
        assert_served_version_stays(&cluster, false).await;
        assert_tagged_version_stays(&cluster, false).await;
        assert_eq!(cluster.raft_admin(&["finish-upgrade"]).await.expect_success()["state_version"], 14);
        assert_served_version_stays(&cluster, true).await;
        assert_tagged_version_stays(&cluster, true).await;
        load.wait_for_progress().await;
        load.is_stopped.set(true);
    };
    tokio::join!(load.run_new_client(), load.run_released_client(), update);

    crash(&mut cluster).await;
    cluster.wait_recovered(TIMEOUT).await.unwrap();
    load.assert_all_written().await;
    cluster.assert_converged().await;
}
