//! The cache under test, with one writer and one reader, and the tally of their calls.

use crate::bench::{
    bench_cluster::{BenchCluster, ClusterEnv},
    error::BenchError,
    report::{Aim, Row, Unit},
    values::{ValueSource, check_puts, key},
};
use quarry_client::{Client, Key, Namespace};
use std::time::Duration;
use tokio::time::Instant;

const NAME: &str = "full";
const SLOWEST_US_MAX: f64 = 100_000.0;

/// The size of a cache and of its values. It has one shard, and one data node.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) memory: usize,
    /// The mean, if the sizes are mixed.
    pub(super) value_bytes: usize,
    /// The smallest and the largest value, if the sizes are mixed.
    pub(super) mix: Option<(usize, usize)>,
}

impl Shape {
    /// This shape with values from `least` to `most` bytes.
    pub(super) fn mixed(self, least: usize, most: usize) -> Self {
        const SAMPLES: usize = 4096;
        let source = ValueSource::mixed(least, most);
        let value_bytes = (0..SAMPLES).map(|at| source.size_of(at)).sum::<usize>() / SAMPLES;
        Self { value_bytes, mix: Some((least, most)), ..self }
    }

    /// How many values an ideal cache of this size holds.
    pub(super) const fn values(self) -> usize {
        self.memory / self.value_bytes
    }
}

/// The calls since the tally was last taken.
#[derive(Clone, Copy, Default)]
pub(super) struct Tally {
    pub(super) stored: usize,
    pub(super) hits: usize,
    pub(super) gets: usize,
    pub(super) slowest: Duration,
}

impl Tally {
    pub(super) fn hits_row(&self, case: &str) -> Row {
        Row::cost(case, "hits", Unit::Percent, percent(self.hits, self.gets))
    }
}

pub(super) fn percent(part: usize, whole: usize) -> f64 {
    100.0 * part as f64 / whole as f64
}

pub(super) fn slowest_row(case: &str, slowest: Duration) -> Row {
    Row::cost(case, "slowest", Unit::Micros, slowest.as_secs_f64() * 1e6).aiming(Aim::ValueAtMost(SLOWEST_US_MAX))
}

pub(super) struct Cache {
    case: &'static str,
    shape: Shape,
    cluster: BenchCluster,
    clients: [Client; 2],
    writer: Namespace,
    reader: Namespace,
    pub(super) source: ValueSource,
    pub(super) tally: Tally,
}

impl Cache {
    /// Starts an empty cache whose memory has been touched.
    pub(super) async fn start(env: &ClusterEnv, case: &'static str, shape: Shape) -> Result<Self, BenchError> {
        let cluster = BenchCluster::start_with(env, 1, shape.memory as u64, Some(1)).await?;
        let clients = [cluster.client().await?, cluster.client().await?];
        let writer = cluster.namespace(&clients[0], NAME, 1).await?;
        let reader = clients[1].namespace(NAME).await?.cached();
        let (least, most) = shape.mix.unwrap_or((shape.value_bytes, shape.value_bytes));
        let source = ValueSource::mixed(least, most);
        Ok(Self { case, shape, cluster, clients, writer, reader, source, tally: Tally::default() })
    }

    /// Stores the values with these numbers in one call.
    pub(super) async fn put(&mut self, numbers: &[usize]) -> Result<(), BenchError> {
        let items = self.source.items(NAME, numbers.iter().copied());
        let began = Instant::now();
        let results = self.writer.put_many(items).await;
        self.tally.slowest = self.tally.slowest.max(began.elapsed());
        self.tally.stored += numbers.len();
        check_puts(self.case, results)
    }

    /// Reads the values with these distinct numbers in one call, and stores the misses in another.
    pub(super) async fn get_or_put(&mut self, numbers: &[usize]) -> Result<(), BenchError> {
        let keys: Vec<Key> = numbers.iter().map(|number| key(NAME, *number)).collect();
        let began = Instant::now();
        let results = self.reader.get_many(&keys).await;
        self.tally.slowest = self.tally.slowest.max(began.elapsed());
        let (misses, hits): (Vec<_>, Vec<_>) =
            numbers.iter().copied().zip(results).partition(|(_, got)| matches!(got, Ok(None)));
        self.tally.gets += numbers.len();
        self.tally.hits += hits.len();
        let (found, values): (Vec<usize>, Vec<_>) = hits.into_iter().unzip();
        self.source.check(self.case, NAME, found, values)?;
        if misses.is_empty() {
            return Ok(());
        }
        self.put(&misses.iter().map(|(number, _)| *number).collect::<Vec<_>>()).await
    }

    /// The share of the memory that holds values, in percent. Mixed sizes leave part of a slot empty, which does not count.
    pub(super) async fn held(&self) -> Result<f64, BenchError> {
        if self.shape.mix.is_some() {
            let mut bytes = 0;
            let mut after = None;
            loop {
                let page = self.reader.list("", after.as_ref(), usize::MAX).await;
                let page = page.map_err(|source| BenchError::Get { case: self.case.to_owned(), source })?;
                bytes += page.entries.iter().map(|it| it.payload_bytes).sum::<u64>();
                after = page.after;
                if after.is_none() {
                    return Ok(100.0 * bytes as f64 / self.shape.memory as f64);
                }
            }
        }
        let statuses = self.cluster.handle().meta_statuses().await;
        let bytes: u64 = statuses.iter().take(1).flat_map(|it| &it.space).map(|it| it.committed_bytes).sum();
        Ok(100.0 * bytes as f64 / self.shape.memory as f64)
    }

    pub(super) fn gib_per_second(&self, values: usize, elapsed: Duration) -> f64 {
        (values * self.shape.value_bytes) as f64 / f64::from(1 << 30) / elapsed.as_secs_f64()
    }

    pub(super) async fn stop(self) -> Result<(), BenchError> {
        let writes = self.clients[0].stats().lost_lane_writes;
        if writes > 0 {
            return Err(BenchError::LaneLost { case: self.case.to_owned(), writes });
        }
        for client in self.clients {
            client.close().await?;
        }
        self.cluster.stop().await
    }
}
