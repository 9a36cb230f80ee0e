//! `quarry bench durable`: durable puts, restarts and cleaning, against the limits of the same disk.
//!
//! Each part starts its own cluster and removes it before the next one starts, which bounds the disk space in use.

mod cleaning;
pub(super) mod disk;
pub(crate) mod encryption;
mod puts;
mod restart;
mod writers;

use crate::bench::{
    Session,
    bench_cluster::{BenchCluster, ClusterEnv},
    error::BenchError,
};
use quarry_client::{Client, Namespace, NamespaceSpec};
use quarry_proto::v1;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const MIB: usize = 1 << 20;
const NAMESPACE: &str = "durable";
/// Timeout for recovery, and for journal space to return.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn run(session: &mut Session) -> Result<(), BenchError> {
    puts::run(session).await?;
    restart::run(session).await?;
    cleaning::run(session).await
}

/// The size of a cluster. It has one data node per copy.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) copies: u8,
    pub(super) region_bytes: usize,
    pub(super) journal_bytes: usize,
}

/// A cluster with a durable namespace and a client.
pub(super) struct Store {
    pub(super) cluster: BenchCluster,
    pub(super) client: Client,
    namespace: Namespace,
}

impl Store {
    pub(super) async fn start(env: &ClusterEnv, shape: Shape) -> Result<Self, BenchError> {
        Self::start_with(env, shape, &[]).await
    }

    /// Every node gets the `settings`.
    async fn start_with(env: &ClusterEnv, shape: Shape, settings: &[(&str, &str)]) -> Result<Self, BenchError> {
        let Shape { copies, region_bytes, journal_bytes } = shape;
        let mut cluster = BenchCluster::create(env, copies.into(), region_bytes as u64, None)?;
        for node in cluster.handle().data_nodes() {
            cluster.handle().configure(node, "journal.size", &format!("{}MiB", journal_bytes.div_ceil(MIB)))?;
        }
        for member in cluster.handle().members() {
            settings.iter().try_for_each(|(key, value)| cluster.handle().configure(member, key, value))?;
        }
        cluster.launch().await?;
        let client = cluster.client().await?;
        let namespace = client.create_namespace(NamespaceSpec { copies, ..NamespaceSpec::durable(NAMESPACE) }).await?;
        Ok(Self { cluster, client, namespace })
    }

    /// The journal of the first data node. All nodes hold the same values.
    pub(super) async fn journal(&self) -> Result<v1::JournalStatus, BenchError> {
        let handle = self.cluster.handle();
        Ok(handle.node_status(handle.data_nodes()[0]).await?.journal.unwrap_or_default())
    }

    pub(super) async fn stop(self) -> Result<(), BenchError> {
        self.client.close().await?;
        self.cluster.stop().await
    }
}

/// Polls `is_done` until it returns true.
pub(super) async fn wait_until(
    what: &'static str,
    mut is_done: impl AsyncFnMut() -> Result<bool, BenchError>,
) -> Result<(), BenchError> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !is_done().await? {
        if Instant::now() >= deadline {
            return Err(BenchError::Timeout { what, waited: WAIT_TIMEOUT });
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn gib_per_second(bytes: f64, elapsed: Duration) -> f64 {
    bytes / f64::from(1 << 30) / elapsed.as_secs_f64()
}
