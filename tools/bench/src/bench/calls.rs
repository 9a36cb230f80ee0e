//! `quarry bench calls`: puts and gets of four value sizes, singly and in batches of 100.
//!
//! `cargo xtask peers` compares these rows with other stores. Each value is written once before it is read. As for the
//! other stores, "cold" means that the client has never requested the key.

use super::{
    Session,
    bench_cluster::{BenchCluster, delete},
    error::BenchError,
    measure::{Round, Workload, alone},
    report::{Row, Unit},
    values::{ValueSource, check_puts, key},
};
use quarry_client::{Key, Namespace};
use std::time::Duration;
use tokio::time::Instant;

/// Label, value size in bytes, and maximum values per round.
const SIZES: [(&str, usize, usize); 4] =
    [("4KiB", 4 << 10, 2000), ("64KiB", 64 << 10, 1000), ("1MiB", 1 << 20, 300), ("4MiB", 4 << 20, 100)];
/// Values per call.
const BATCHES: [usize; 2] = [1, 100];
/// Data node memory: twice what the largest case writes before its space is reclaimed.
const REGION_BYTES: u64 = 6 << 30;
/// Data node memory and maximum values per round with `--tiny`.
const TINY_REGION_BYTES: u64 = 512 << 20;
const TINY_COUNT: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Put,
    Cold,
    Warm,
}

fn case(kind: Kind, size: &str, batch: usize) -> String {
    match kind {
        Kind::Put => format!("put/{size}/batch{batch}/copies1"),
        Kind::Cold => format!("get/{size}/batch{batch}/cold"),
        Kind::Warm => format!("get/{size}/batch{batch}/warm"),
    }
}

pub(crate) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let kinds = [Kind::Put, Kind::Cold, Kind::Warm];
    let cases: Vec<String> = SIZES
        .iter()
        .flat_map(|(name, _, _)| BATCHES.map(|batch| kinds.map(|kind| case(kind, name, batch))))
        .flatten()
        .collect();
    if !session.wants_any(&cases) {
        return Ok(());
    }
    let region_bytes = if session.tiny { TINY_REGION_BYTES } else { REGION_BYTES };
    let cluster = BenchCluster::start(&session.env, 1, region_bytes).await?;
    let client = cluster.client().await?;
    let namespace = cluster.namespace(&client, "calls", 1).await?;
    for (name, size, count) in SIZES {
        for batch in BATCHES {
            for kind in kinds {
                let case = case(kind, name, batch);
                if session.wants(&case) {
                    cluster.wait_for_space(region_bytes / 2).await?;
                    let count = if session.tiny { count.min(TINY_COUNT) } else { count };
                    let source = ValueSource::new(size);
                    let mut workload = Calls {
                        case: &case,
                        cluster: &cluster,
                        namespace: &namespace,
                        source,
                        kind,
                        count,
                        batch,
                        round: 0,
                    };
                    let measured = alone(session.timing, &mut workload).await?;
                    session.push(Row::alone(&case, Unit::GibPerSecond, &measured)?);
                }
            }
        }
    }
    client.close().await?;
    cluster.stop().await
}

/// The workload of one case.
struct Calls<'a> {
    case: &'a str,
    cluster: &'a BenchCluster,
    namespace: &'a Namespace,
    source: ValueSource,
    kind: Kind,
    count: usize,
    batch: usize,
    round: usize,
}

impl Workload for Calls<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        self.round += 1;
        let prefix = format!("{}/{}", self.case, self.round);
        let (round, written) = match self.kind {
            Kind::Put => self.puts(&prefix, time).await?,
            Kind::Cold => {
                self.source.write(self.namespace, &prefix, 0..self.count).await?;
                let client = self.cluster.client().await?;
                let namespace = client.namespace("calls").await?;
                // Open the connections with the first key, which the measurement then skips.
                self.get(&namespace, &prefix, 0..1).await?;
                let round = self.gets(&namespace, &prefix, 1, time).await?;
                client.close().await?;
                (round, self.count)
            }
            Kind::Warm => {
                self.source.write(self.namespace, &prefix, 0..self.count).await?;
                self.get(self.namespace, &prefix, 0..self.count).await?;
                (self.gets(self.namespace, &prefix, 0, time).await?, self.count)
            }
        };
        let keys: Vec<Key> = (0..written).map(|at| key(&prefix, at)).collect();
        delete(self.namespace, &keys).await?;
        Ok(round)
    }
}

impl Calls<'_> {
    async fn puts(&self, prefix: &str, time: Duration) -> Result<(Round, usize), BenchError> {
        let mut round = Round::default();
        let until = Instant::now() + time;
        let mut written = 0;
        while written < self.count {
            let items = self.source.items(prefix, written..self.count.min(written + self.batch));
            let (count, started) = (items.len(), Instant::now());
            let results = self.namespace.put_many(items).await;
            round.add((count * self.source.size()) as f64, started.elapsed());
            check_puts(self.case, results)?;
            written += count;
            if Instant::now() >= until {
                break;
            }
        }
        Ok((round, written))
    }

    /// Reads each value once, in the order of writing.
    async fn gets(
        &self,
        namespace: &Namespace,
        prefix: &str,
        first: usize,
        time: Duration,
    ) -> Result<Round, BenchError> {
        let mut round = Round::default();
        let until = Instant::now() + time;
        let mut at = first;
        while at < self.count {
            let numbers = at..self.count.min(at + self.batch);
            at = numbers.end;
            let count = numbers.len();
            let took = self.get(namespace, prefix, numbers).await?;
            round.add((count * self.source.size()) as f64, took);
            if Instant::now() >= until {
                break;
            }
        }
        Ok(round)
    }

    async fn get(
        &self,
        namespace: &Namespace,
        prefix: &str,
        numbers: std::ops::Range<usize>,
    ) -> Result<Duration, BenchError> {
        let keys: Vec<Key> = numbers.clone().map(|at| key(prefix, at)).collect();
        let started = Instant::now();
        let got = namespace.get_many(&keys).await;
        let took = started.elapsed();
        self.source.check(self.case, prefix, numbers, got)?;
        Ok(took)
    }
}
