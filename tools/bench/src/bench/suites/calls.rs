//! `quarry bench calls`: puts and gets of four value sizes, singly and in batches of 100.
//!
//! Each value is written once before it is read. "Cold" means that the client has never requested the key.

use crate::bench::{
    Session,
    bench_cluster::{BenchCluster, delete},
    cpu::CpuMeter,
    error::BenchError,
    measure::{Round, Workload, alone},
    report::{Row, Unit},
    values::{ValueSource, check_puts, key},
};
use quarry_client::{Key, Namespace};
use std::{ops::Range, time::Duration};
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
    let namespace = cluster.namespace(&client, "calls", 1).await?.cached();
    // A writer's own puts change its descriptor cache, so cold gets have a client of their own.
    let reader = cluster.client().await?;
    let cold = reader.namespace("calls").await?.cached();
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
                        writer: &namespace,
                        reader: if kind == Kind::Cold { &cold } else { &namespace },
                        cpu: CpuMeter::new(cluster.handle()).await?,
                        source,
                        kind,
                        count,
                        batch,
                        round: 0,
                    };
                    let measured = alone(session.timing, &mut workload).await?;
                    session
                        .push(Row { cpu_us: workload.cpu.cost(), ..Row::alone(&case, Unit::GibPerSecond, &measured)? });
                }
            }
        }
    }
    reader.close().await?;
    client.close().await?;
    cluster.stop().await
}

/// The workload of one case.
struct Calls<'a> {
    case: &'a str,
    writer: &'a Namespace,
    reader: &'a Namespace,
    cpu: CpuMeter,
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
        let count = self.count;
        if self.kind != Kind::Put {
            self.source.write(self.writer, &prefix, 0..count).await?;
        }
        if self.kind == Kind::Warm {
            self.source.check(self.case, &prefix, 0..count, self.reader.get_many(&keys(&prefix, 0..count)).await)?;
        }
        let mut round = Round::default();
        let mut done = 0;
        self.cpu.begin();
        let until = Instant::now() + time;
        while done < count && (done == 0 || Instant::now() < until) {
            let numbers = done..count.min(done + self.batch);
            let bytes = numbers.len() * self.source.size();
            done = numbers.end;
            round.add(bytes as f64, self.call(&prefix, numbers).await?);
        }
        self.cpu.end();
        // The first round is the warm-up.
        if self.round == 1 {
            self.cpu.reset();
        }
        delete(self.writer, &keys(&prefix, 0..if self.kind == Kind::Put { done } else { count })).await?;
        Ok(round)
    }
}

impl Calls<'_> {
    /// Makes one call, checks its results, and returns its time.
    async fn call(&mut self, prefix: &str, numbers: Range<usize>) -> Result<Duration, BenchError> {
        if self.kind == Kind::Put {
            let put = self.writer.put_many(self.source.items(prefix, numbers));
            let (results, took) = self.cpu.call(timed(put)).await;
            return check_puts(self.case, results).map(|()| took);
        }
        let keys = keys(prefix, numbers.clone());
        let (got, took) = self.cpu.call(timed(self.reader.get_many(&keys))).await;
        self.source.check(self.case, prefix, numbers, got).map(|()| took)
    }
}

async fn timed<T>(call: impl Future<Output = T>) -> (T, Duration) {
    let started = Instant::now();
    let result = call.await;
    (result, started.elapsed())
}

fn keys(prefix: &str, numbers: Range<usize>) -> Vec<Key> {
    numbers.map(|at| key(prefix, at)).collect()
}
