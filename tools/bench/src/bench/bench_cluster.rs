//! The cluster under test: processes of the current binary in a temporary directory.

use super::error::BenchError;
use crate::{
    cluster::{ClusterHandle, ClusterSpec, Launcher},
    scratch::unique_name,
};
use quarry_client::{Client, Cluster, Key, LocalPath, Namespace, NamespaceSpec, Options};
use quarry_tools_common::stderr;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::Instant;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for reclaiming freed memory. Covers a lease, the lease horizon, quarantine and slack for a busy host.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Keys deleted in one call.
const DELETE_BATCH: usize = 1000;

/// Where and how the benchmarks create their clusters.
#[derive(Debug)]
pub(crate) struct ClusterEnv {
    pub(crate) dir: PathBuf,
    pub(crate) launcher: Launcher,
}

/// A running cluster. Dropping it kills the processes and removes the directory.
#[derive(Debug)]
pub(crate) struct BenchCluster {
    // Declared before `_folder`, so that the processes exit before their files are removed.
    cluster: Box<dyn ClusterHandle>,
    region_bytes: u64,
    _folder: Folder,
}

impl BenchCluster {
    /// Starts three meta nodes and `data_nodes` data nodes with `region_bytes` each.
    pub(crate) async fn start(env: &ClusterEnv, data_nodes: u32, region_bytes: u64) -> Result<Self, BenchError> {
        Self::start_with(env, data_nodes, region_bytes, None).await
    }

    /// Like [`Self::start`], but `shards` overrides this host's default number of shards.
    pub(crate) async fn start_with(
        env: &ClusterEnv,
        data_nodes: u32,
        region_bytes: u64,
        shards: Option<u32>,
    ) -> Result<Self, BenchError> {
        let mut cluster = Self::create(env, data_nodes, region_bytes, shards)?;
        cluster.launch().await?;
        Ok(cluster)
    }

    /// Creates the cluster's files without starting it.
    pub(crate) fn create(
        env: &ClusterEnv,
        data_nodes: u32,
        region_bytes: u64,
        shards: Option<u32>,
    ) -> Result<Self, BenchError> {
        let folder = Folder::new(&env.dir)?;
        let spec = ClusterSpec { data_nodes, region_bytes, shards, detached: false };
        let cluster = (env.launcher.create)(&folder.0.join("cluster"), spec)?;
        Ok(Self { cluster, region_bytes, _folder: folder })
    }

    /// Starts all stopped processes and waits until the cluster is ready.
    pub(crate) async fn launch(&mut self) -> Result<(), BenchError> {
        Ok(self.cluster.start(READY_TIMEOUT).await?)
    }

    pub(crate) fn handle(&self) -> &dyn ClusterHandle {
        &*self.cluster
    }

    pub(crate) fn handle_mut(&mut self) -> &mut dyn ClusterHandle {
        &mut *self.cluster
    }

    /// Connects a new client with its own connections and caches. It uses the fabric, as the references do.
    pub(crate) async fn client(&self) -> Result<Client, BenchError> {
        let options = Options { timeout: OPERATION_TIMEOUT, ..Options::default() };
        let builder = Client::builder(Cluster::from_file(self.cluster.cluster_file())?);
        Ok(builder.options(options).local_path(LocalPath::Off).connect().await?)
    }

    /// Creates a cache namespace.
    pub(crate) async fn namespace(&self, client: &Client, name: &str, copies: u8) -> Result<Namespace, BenchError> {
        Ok(client.create_namespace(NamespaceSpec { copies, ..NamespaceSpec::cache(name) }).await?)
    }

    /// Waits until every data node has `bytes` that are not granted, committed or quarantined.
    ///
    /// # Errors
    /// [`BenchError::NoSpace`].
    pub(crate) async fn wait_for_space(&self, bytes: u64) -> Result<(), BenchError> {
        let started = Instant::now();
        loop {
            let mut usage_max = 0;
            for reply in self.cluster.meta_statuses().await {
                let mut usage = BTreeMap::<_, u64>::new();
                for space in reply.space {
                    let region = space.region.map(|region| (region.node, region.index));
                    *usage.entry(region).or_default() +=
                        space.granted_bytes + space.committed_bytes + space.resting_bytes;
                }
                usage_max = usage.into_values().fold(usage_max, u64::max);
            }
            let free = self.region_bytes.saturating_sub(usage_max);
            if free >= bytes {
                return Ok(());
            }
            let waited = started.elapsed();
            if waited >= RECLAIM_TIMEOUT {
                return Err(BenchError::NoSpace { expected: bytes, free, waited });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the processes gracefully and removes the directory.
    pub(crate) async fn stop(mut self) -> Result<(), BenchError> {
        Ok(self.cluster.stop().await?)
    }
}

/// Deletes keys that a round wrote.
pub(crate) async fn delete(namespace: &Namespace, keys: &[Key]) -> Result<(), BenchError> {
    for keys in keys.chunks(DELETE_BATCH) {
        for deleted in namespace.delete_many(keys).await {
            deleted?;
        }
    }
    Ok(())
}

/// A temporary directory, removed on drop.
#[derive(Debug)]
pub(crate) struct Folder(PathBuf);

impl Folder {
    pub(crate) fn new(below: &Path) -> Result<Self, BenchError> {
        let path = below.join(unique_name("quarry-bench").map_err(BenchError::Random)?);
        std::fs::create_dir(&path).map_err(|source| BenchError::Folder { path: path.clone(), source })?;
        Ok(Self(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            stderr::line(format_args!("quarry: cannot remove {}: {error}", self.0.display()));
        }
    }
}
