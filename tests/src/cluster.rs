//! Test clusters. At most [`CLUSTERS_MAX`] run at a time, and each is removed when dropped.
//!
//! [`TestCluster::start`] starts a private cluster for fault injection. [`shared`] returns a cluster for concurrent
//! tests, which must use separate namespaces and keep it healthy. A failed test prints the tail of every log.
//! `QUARRY_KEEP=1` keeps the cluster's folder.
//!
//! A test fails if a node has panicked, which retries and the other nodes would otherwise hide.

use crate::{
    calls::{self, CallResult},
    limited,
    raw::RawWriter,
    seed,
    wait::{TIMEOUT, patiently, soon},
};
use quarry_client::{Client, Namespace, NamespaceSpec, Options};
use quarry_local::{LocalCluster, LocalSpec, Member, PanicCheck, built_binary};
use quarry_proto::v1;
use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
    sync::{Arc, Weak},
};
use tempfile::TempDir;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// Concurrent clusters per test binary. A cluster has five processes, and the machine may have only two cores.
pub const CLUSTERS_MAX: usize = 2;
static CLUSTERS: Semaphore = Semaphore::const_new(CLUSTERS_MAX);
/// Lines of each log that a failed test prints.
const LOG_LINES: usize = 40;
/// The Raft group of the only shard of a [`spec`] cluster.
pub const SHARD: u32 = 1;
/// The Raft group of the directory.
pub const DIRECTORY: u32 = 0;

/// A running cluster in a temporary folder.
pub struct TestCluster {
    _panics: PanicCheck,
    /// Declared before `folder`, so that the processes exit before it is removed.
    local: LocalCluster,
    folder: Option<TempDir>,
    _permit: SemaphorePermit<'static>,
}

/// The base specification for tests: default node counts and short timeouts.
///
/// # Panics
/// If the `quarry` binary is missing or comes from another build.
#[must_use]
pub fn spec() -> LocalSpec {
    let mut spec = LocalSpec::new(built_binary().unwrap_or_else(|error| panic!("{error}")));
    spec.region_bytes = vec![1 << 30];
    // Most tests inspect the shard that holds their keys. `e2e/shards.rs` covers multiple shards.
    spec.raft.shards = 1;
    spec.environment.push(("QUARRY_LOG".to_owned(), "info,openraft=warn".to_owned()));
    spec
}

impl TestCluster {
    /// Starts three meta nodes and two data nodes.
    pub async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// Starts a cluster from [`spec`] with `change` applied.
    ///
    /// # Panics
    /// If the cluster is not ready in time.
    pub async fn start_with(change: impl FnOnce(&mut LocalSpec)) -> Self {
        Self::start_prepared(change, |_| {}).await
    }

    /// Starts one meta node and `data_nodes` data nodes with one region each, for data plane tests. The liveness
    /// timeout is long, so a paused data node is not declared dead even on a busy machine.
    pub async fn start_small(data_nodes: u32, region_bytes: u64) -> Self {
        Self::start_with(|spec| small(spec, data_nodes, region_bytes)).await
    }

    /// Like [`TestCluster::start_with`], with settings: `cache.*`, `fabric.*`, `journal.*` and `origin.*` for the data
    /// nodes, and all others for the meta nodes.
    ///
    /// # Panics
    /// If a setting is invalid, or the cluster is not ready in time.
    pub async fn start_configured(settings: &[(&str, &str)], change: impl FnOnce(&mut LocalSpec)) -> Self {
        let configure = |local: &LocalCluster| {
            for (key, value) in settings {
                let is_for_data_nodes =
                    ["cache.", "fabric.", "journal.", "labels.", "origin."].iter().any(|it| key.starts_with(it));
                for member in if is_for_data_nodes { local.data_nodes() } else { local.metas() } {
                    local.configure(member, key, value).unwrap_or_else(|error| panic!("{error}"));
                }
            }
        };
        Self::start_prepared(change, configure).await
    }

    /// Like [`TestCluster::start_with`], but `prepare` can edit the cluster's files before the processes start.
    ///
    /// # Panics
    /// If the cluster is not ready in time.
    pub async fn start_prepared(change: impl FnOnce(&mut LocalSpec), prepare: impl FnOnce(&LocalCluster)) -> Self {
        let permit = CLUSTERS.acquire().await.expect("the semaphore is never closed");
        let mut spec = spec();
        change(&mut spec);
        let folder = tempfile::Builder::new().prefix("quarry-test-").tempdir().expect("a temporary folder");
        let local =
            LocalCluster::create(&folder.path().join("cluster"), spec).unwrap_or_else(|error| panic!("{error}"));
        prepare(&local);
        calls::register_trust(local.members().into_iter().map(|member| local.address(member)), local.trust());
        // Constructed before the start, so that `Drop` prints the logs if the start fails.
        let mut cluster = Self { _panics: PanicCheck::new(local.dir()), local, folder: Some(folder), _permit: permit };
        if let Err(error) = cluster.local.start(TIMEOUT).await {
            panic!("{error}");
        }
        cluster
    }

    /// Connects a client with default options.
    pub async fn client(&self) -> Client {
        self.client_with(Options::default()).await
    }

    /// Connects a client whose calls outlast an election or a quarantine on a busy machine.
    pub async fn patient_client(&self) -> Client {
        self.client_with(Options { timeout: TIMEOUT, ..Options::default() }).await
    }

    /// Connects a client with `options`. Their timeout does not apply to the connection.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn client_with(&self, options: Options) -> Client {
        let cluster = limited::cluster_of(&self.local);
        let client = patiently(Client::connect(cluster, options)).await.expect("the cluster is reachable");
        limited::register(&client, &self.local);
        client
    }

    /// Connects a client and creates a namespace with two copies.
    pub async fn namespace(&self) -> (Client, Namespace) {
        let client = self.client().await;
        let namespace = create_namespace(&client, 2, None).await;
        (client, namespace)
    }

    /// Connects a [`RawWriter`].
    pub async fn raw(&self) -> RawWriter {
        RawWriter::connect(&self.local.cluster_file()).await
    }

    /// Returns the status of one meta node.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn status(&self, meta: Member) -> CallResult<v1::StatusReply> {
        calls::status(&self.local.address(meta)).await
    }

    /// Waits until a member responds, and returns the address of its admin port.
    pub async fn admin_address(&self, member: Member) -> String {
        let address = async || Some(self.local.status().await.get(&member)?.admin_address()?.to_owned());
        soon(format!("{member} names its admin port"), address).await
    }

    /// Waits until all running meta nodes reach the same applied index in every group, and compares their state hashes.
    ///
    /// # Panics
    /// If two states differ at the same index, or the nodes do not converge in time.
    pub async fn assert_converged(&self) -> BTreeMap<u32, (u64, String)> {
        let running: Vec<Member> = self.local.metas().into_iter().filter(|meta| self.local.is_running(*meta)).collect();
        soon("all meta nodes have applied the same entries", async || {
            let mut seen: BTreeMap<u32, (u64, String)> = BTreeMap::new();
            let mut same = true;
            for meta in &running {
                let reply = calls::state_hash(&self.local.address(*meta)).await.ok()?;
                assert!(reply.groups.len() >= 2, "{meta} hosts the directory and at least one shard");
                for group in reply.groups {
                    assert_eq!(group.hash.len(), 32, "a state hash has 32 bytes");
                    let found = (group.applied, hex::encode(&group.hash));
                    let expected = seen.entry(group.group).or_insert_with(|| found.clone());
                    if expected.0 == found.0 {
                        assert_eq!(
                            *expected, found,
                            "{meta}: another state of group {} at the same index",
                            group.group
                        );
                    } else {
                        same = false;
                    }
                }
            }
            same.then_some(seen)
        })
        .await
    }

    /// Returns the shard's memory use as its leader reports it, summed over all regions.
    pub async fn space(&self) -> Space {
        // A new leader may not have applied all acknowledged entries yet.
        let is_current = |it: &v1::GroupStatus| it.group == SHARD && it.role == "leader" && it.applied >= it.last_log;
        let reply = soon("the shard's leader has applied its log", async || {
            let reply = self.status(self.local.leader(SHARD, TIMEOUT).await.ok()?).await.ok()?;
            reply.groups.iter().any(is_current).then_some(reply)
        })
        .await;
        let mut space = Space::default();
        for it in reply.space.iter().filter(|it| it.shard == SHARD) {
            space.free += it.free_bytes;
            space.granted += it.granted_bytes;
            space.committed += it.committed_bytes;
            space.pinned += it.pinned_bytes;
            space.resting += it.resting_bytes;
        }
        space
    }

    fn log(&self, member: Member) -> String {
        String::from_utf8_lossy(&std::fs::read(self.local.log_file(member)).unwrap_or_default()).into_owned()
    }

    fn print_logs(&self) {
        for member in self.local.members() {
            let text = self.log(member);
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("--- {member}, the end of its log");
            for line in &lines[lines.len().saturating_sub(LOG_LINES)..] {
                eprintln!("{line}");
            }
        }
    }
}

/// Applies the settings of [`TestCluster::start_small`].
pub fn small(spec: &mut LocalSpec, data_nodes: u32, region_bytes: u64) {
    spec.metas = 1;
    spec.data_nodes = data_nodes;
    spec.region_bytes = vec![region_bytes];
    spec.node_silence_ms = 120_000;
    // Disables eviction. Tests that need it override this.
    spec.eviction.low_water_permille = 0;
    // These tests do not cover authentication, and some send requests under another writer's id.
    spec.plaintext = !limited::is_on();
}

/// Keeps a stall of several seconds from causing an election or the death of a data node. Only for clusters whose meta
/// nodes stay up, because a needed election takes that long too.
pub fn steady(spec: &mut LocalSpec) {
    (spec.raft.election_ms_min, spec.raft.election_ms_max) = (8_000, 9_000);
    spec.node_silence_ms = 120_000;
}

impl Deref for TestCluster {
    type Target = LocalCluster;
    fn deref(&self) -> &LocalCluster {
        &self.local
    }
}
impl DerefMut for TestCluster {
    fn deref_mut(&mut self) -> &mut LocalCluster {
        &mut self.local
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::env::var_os("QUARRY_KEEP").is_some()
            && let Some(folder) = self.folder.take()
        {
            eprintln!("kept: {}", folder.keep().display());
        }
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}

/// Bytes of a shard's memory by use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// Available for grants.
    pub free: u64,
    /// Held by grants.
    pub granted: u64,
    /// Held by committed values.
    pub committed: u64,
    /// Held by replaced or deleted values that are still pinned.
    pub pinned: u64,
    /// In quarantine.
    pub resting: u64,
}

/// A handle to a shared cluster.
pub struct Shared(Arc<TestCluster>);

/// Returns the shared cluster of this test binary. It starts on first use and stops when the last handle is dropped.
pub async fn shared() -> Shared {
    static SHARED: Mutex<Weak<TestCluster>> = Mutex::const_new(Weak::new());
    share(&SHARED, false).await
}

/// Like [`shared`] without TLS, so that tests can impersonate any peer and reach the checks behind authentication.
pub async fn shared_without_tls() -> Shared {
    static SHARED: Mutex<Weak<TestCluster>> = Mutex::const_new(Weak::new());
    share(&SHARED, true).await
}

async fn share(held: &Mutex<Weak<TestCluster>>, plaintext: bool) -> Shared {
    let mut held = held.lock().await;
    if let Some(cluster) = held.upgrade() {
        return Shared(cluster);
    }
    let change = |spec: &mut LocalSpec| {
        steady(spec);
        spec.plaintext = plaintext;
    };
    let cluster = Arc::new(TestCluster::start_with(change).await);
    *held = Arc::downgrade(&cluster);
    Shared(cluster)
}

impl Deref for Shared {
    type Target = TestCluster;
    fn deref(&self) -> &TestCluster {
        &self.0
    }
}
impl Drop for Shared {
    fn drop(&mut self) {
        if std::thread::panicking() && Arc::strong_count(&self.0) > 1 {
            self.0.print_logs();
        }
    }
}

/// A name that no other test uses.
#[must_use]
pub fn fresh_name(what: &str) -> String {
    if limited::is_on() { limited::next_name() } else { format!("{what}-{:016x}", seed::random()) }
}

/// Creates a `cache` namespace with a unique name. `least` overrides the minimum number of copies.
///
/// # Panics
/// If the creation fails.
pub async fn create_namespace(client: &Client, copies: u8, least: Option<u8>) -> Namespace {
    let name = fresh_name("test");
    let mut spec = NamespaceSpec::cache(&name);
    spec.copies = copies;
    spec.least = least;
    // A fresh get would never meet a descriptor that a fault has outdated.
    limited::create_namespace(client, spec).await.expect("a unique name is available").cached()
}
