//! The cluster that is measured: processes of this very binary in a folder for temporary files, gone at the end.

use super::error::BenchError;
use crate::{
    cluster::{ClusterHandle, ClusterSpec, Launcher},
    scratch::unique_name,
};
use quarry_client::{Client, Cluster, Key, Namespace, NamespaceSpec, Options};
use quarry_tools_common::stderr;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::Instant;

/// How long a cluster may take to be ready.
const READY: Duration = Duration::from_secs(60);
/// Deadline of each operation.
const OPERATION: Duration = Duration::from_secs(30);
/// How long freed memory may take to be free: a lease, the horizon ahead of it, quarantine, and slack for a busy host.
const REST: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
/// Keys deleted in one call.
const DELETE_CALL: usize = 1000;

/// Where and how the benchmarks create their clusters.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) dir: PathBuf,
    pub(crate) launcher: Launcher,
}

/// A running cluster. Its processes end and its folder goes when it is dropped.
#[derive(Debug)]
pub(crate) struct Stage {
    // Before the folder: what is in it is in use until the processes have ended.
    cluster: Box<dyn ClusterHandle>,
    region_bytes: u64,
    _folder: Folder,
}

impl Stage {
    /// Starts three meta nodes and `data_nodes` data nodes with `region_bytes` each.
    pub(crate) async fn start(site: &Site, data_nodes: u32, region_bytes: u64) -> Result<Self, BenchError> {
        Self::start_with(site, data_nodes, region_bytes, None).await
    }

    /// Like [`Self::start`], but `shards` overrides this host's default number of shards.
    pub(crate) async fn start_with(
        site: &Site,
        data_nodes: u32,
        region_bytes: u64,
        shards: Option<u32>,
    ) -> Result<Self, BenchError> {
        let folder = Folder::new(&site.dir)?;
        let spec = ClusterSpec { data_nodes, region_bytes, shards, detached: false };
        let mut cluster = (site.launcher.create)(&folder.0.join("cluster"), spec)?;
        cluster.start(READY).await?;
        Ok(Self { cluster, region_bytes, _folder: folder })
    }

    pub(crate) fn cluster(&self) -> &dyn ClusterHandle {
        &*self.cluster
    }

    /// To end its processes and start them again.
    pub(crate) fn cluster_mut(&mut self) -> &mut dyn ClusterHandle {
        &mut *self.cluster
    }

    /// A client of its own connections and caches.
    pub(crate) async fn client(&self) -> Result<Client, BenchError> {
        self.client_with(|options| options).await
    }

    /// A client with other options than the usual ones.
    pub(crate) async fn client_with(&self, set: impl FnOnce(Options) -> Options) -> Result<Client, BenchError> {
        let options = set(Options { timeout: OPERATION, ..Options::default() });
        Ok(Client::connect(Cluster::from_file(self.cluster.cluster_file())?, options).await?)
    }

    /// A new namespace of class cache.
    pub(crate) async fn namespace(&self, client: &Client, name: &str, copies: u8) -> Result<Namespace, BenchError> {
        Ok(client.create_namespace(NamespaceSpec { copies, ..NamespaceSpec::cache(name) }).await?)
    }

    /// Waits until every data node has `bytes` that are neither granted, nor committed, nor resting.
    ///
    /// # Errors
    /// [`BenchError::NoRoom`].
    pub(crate) async fn room(&self, bytes: u64) -> Result<(), BenchError> {
        let begun = Instant::now();
        loop {
            let mut used_most = 0;
            for reply in self.cluster.meta_statuses().await {
                let mut used = BTreeMap::<_, u64>::new();
                for space in reply.space {
                    let region = space.region.map(|region| (region.node, region.index));
                    *used.entry(region).or_default() +=
                        space.granted_bytes + space.committed_bytes + space.resting_bytes;
                }
                used_most = used.into_values().fold(used_most, u64::max);
            }
            let free = self.region_bytes.saturating_sub(used_most);
            if free >= bytes {
                return Ok(());
            }
            let waited = begun.elapsed();
            if waited >= REST {
                return Err(BenchError::NoRoom { expected: bytes, free, waited });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Ends the processes in good order and removes the folder.
    pub(crate) async fn end(mut self) -> Result<(), BenchError> {
        Ok(self.cluster.stop().await?)
    }
}

/// Deletes keys that a round wrote.
pub(crate) async fn delete(namespace: &Namespace, keys: &[Key]) -> Result<(), BenchError> {
    for keys in keys.chunks(DELETE_CALL) {
        for deleted in namespace.delete_many(keys).await {
            deleted?;
        }
    }
    Ok(())
}

/// A folder of ours.
#[derive(Debug)]
struct Folder(PathBuf);

impl Folder {
    fn new(below: &Path) -> Result<Self, BenchError> {
        let path = below.join(unique_name("quarry-bench").map_err(BenchError::Random)?);
        std::fs::create_dir(&path).map_err(|source| BenchError::Folder { path: path.clone(), source })?;
        Ok(Self(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if let Err(wrong) = std::fs::remove_dir_all(&self.0) {
            stderr::line(format_args!("quarry: {} stays: {wrong}", self.0.display()));
        }
    }
}
