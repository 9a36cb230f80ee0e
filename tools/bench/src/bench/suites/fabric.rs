//! `quarry bench fabric`: compares puts and gets (one copy, checksums on) with raw fabric operations.
//!
//! Each case compares large batches, two puts at a time, with raw operations at their fastest queue depth. The raw
//! target serves memory like a data node, so the difference is Quarry's overhead.

use crate::bench::{
    Session,
    bench_cluster::{BenchCluster, delete},
    error::BenchError,
    measure::{Round, Workload, alternate},
    raw_fabric::Raw,
    report::{Row, Unit},
    values::{ValueSource, check_puts, key},
};
use quarry_client::{Key, Namespace, PutItem};
use quarry_fabric::baseline::TransferDirection;
use std::time::Duration;
use tokio::time::Instant;

/// Label and value size in bytes.
const SIZES: [(&str, usize); 4] = [("4KiB", 4 << 10), ("64KiB", 64 << 10), ("1MiB", 1 << 20), ("4MiB", 4 << 20)];
/// The memory and batch sizes of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Scale {
    /// Memory of the data node.
    region_bytes: u64,
    /// Frame bytes per call. This is one slab, so each call is one commit and two calls fit in the
    /// client's window. `call_values_max` keeps the benchmark's bookkeeping from dominating for small values.
    call_bytes: usize,
    call_values_max: usize,
    /// Maximum bytes written per round. The values are deleted after each round.
    round_bytes: usize,
    /// Buffer size of both the raw client and its target.
    raw_bytes: usize,
}

const FULL: Scale = Scale {
    region_bytes: 6 << 30,
    call_bytes: 64 << 20,
    call_values_max: 8192,
    round_bytes: 384 << 20,
    raw_bytes: 128 << 20,
};
const TINY: Scale = Scale {
    region_bytes: 512 << 20,
    call_bytes: 8 << 20,
    call_values_max: 64,
    round_bytes: 8 << 20,
    raw_bytes: 128 << 20,
};
/// The frame header overhead per slot.
const HEADER_BYTES: usize = 128;
/// Maximum puts per round. Keys and items are prepared before timing starts.
const ROUND_VALUES_MAX: usize = 1 << 16;
/// Keeps a round of gets within the leases acquired before it.
const WARM_ROUND_MAX: Duration = Duration::from_secs(2);

impl Scale {
    /// Values per call.
    fn batch(self, value_bytes: usize) -> usize {
        (self.call_bytes / (value_bytes + HEADER_BYTES)).clamp(1, self.call_values_max)
    }
}

pub(crate) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let scale = if session.tiny { TINY } else { FULL };
    let cases = |size| [format!("put/{size}/copies1/best"), format!("get/{size}/best")];
    if !session.wants_any(SIZES.map(|(size, _)| cases(size)).as_flattened()) {
        return Ok(());
    }
    let cluster = BenchCluster::start(&session.env, 1, scale.region_bytes).await?;
    let client = cluster.client().await?;
    let namespace = cluster.namespace(&client, "fabric", 1).await?.cached();
    let mut bench = Bench { cluster: &cluster, namespace: &namespace, raw: Raw::start(scale.raw_bytes)?, scale };
    for (size, bytes) in SIZES {
        let [put, get] = cases(size);
        if session.wants(&put) {
            Box::pin(bench.puts(session, &put, bytes)).await?;
        }
        if session.wants(&get) {
            Box::pin(bench.gets(session, &get, bytes)).await?;
        }
    }
    drop(bench);
    client.close().await?;
    cluster.stop().await
}

struct Bench<'a> {
    cluster: &'a BenchCluster,
    namespace: &'a Namespace,
    raw: Raw,
    scale: Scale,
}

impl Bench<'_> {
    async fn puts(&mut self, session: &mut Session, case: &str, bytes: usize) -> Result<(), BenchError> {
        self.wait_for_space().await?;
        let source = ValueSource::new(bytes);
        let mut puts = Puts { case, namespace: self.namespace, source, scale: self.scale, round: 0 };
        self.compare(session, case, &mut puts, TransferDirection::Write, bytes).await
    }

    async fn gets(&mut self, session: &mut Session, case: &str, bytes: usize) -> Result<(), BenchError> {
        self.wait_for_space().await?;
        let source = ValueSource::new(bytes);
        let values = self.scale.batch(bytes);
        source.write(self.namespace, case, 0..values).await?;
        let keys: Vec<Key> = (0..values).map(|at| key(case, at)).collect();
        let mut gets = Gets { case, namespace: self.namespace, source, keys: &keys };
        self.compare(session, case, &mut gets, TransferDirection::Read, bytes).await?;
        delete(self.namespace, &keys).await
    }

    /// Waits for enough space for all rounds, including quarantine, so that no round blocks on it.
    async fn wait_for_space(&self) -> Result<(), BenchError> {
        self.cluster.wait_for_space(self.scale.region_bytes / 2).await
    }

    async fn compare(
        &mut self,
        session: &mut Session,
        case: &str,
        ours: &mut impl Workload,
        direction: TransferDirection,
        bytes: usize,
    ) -> Result<(), BenchError> {
        let depth = self.raw.best_depth(direction, bytes)?;
        let (ours, raw) = alternate(session.timing, ours, &mut self.raw.workload(direction, bytes, depth)).await?;
        session.push(Row::compared(case, Unit::GibPerSecond, &ours, self.raw.name(direction, depth), &raw)?);
        Ok(())
    }
}

/// Puts of new keys, deleted after each round.
struct Puts<'a> {
    case: &'a str,
    namespace: &'a Namespace,
    source: ValueSource,
    scale: Scale,
    round: usize,
}

impl Workload for Puts<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        self.round += 1;
        let prefix = format!("{}/{}", self.case, self.round);
        let batch = self.scale.batch(self.source.size());
        let values_max = (self.scale.round_bytes / self.source.size()).min(ROUND_VALUES_MAX);
        // At least one call for each of the two callers.
        let calls = (values_max / batch).max(2);
        let mut items: Vec<Vec<PutItem>> =
            (0..calls).map(|call| self.source.items(&prefix, call * batch..(call + 1) * batch)).collect();
        let half = items.split_off(calls / 2);
        let started = Instant::now();
        let ((one, written), (other, written_by_other)) =
            tokio::try_join!(self.run_calls(items, started + time), self.run_calls(half, started + time))?;
        let round = Round::concurrent(vec![one, other], started.elapsed());
        delete(self.namespace, &[written, written_by_other].concat()).await?;
        Ok(round)
    }
}

impl Puts<'_> {
    /// Issues `calls` sequentially until they are done or the deadline passes. Also returns the written keys.
    async fn run_calls(&self, calls: Vec<Vec<PutItem>>, until: Instant) -> Result<(Round, Vec<Key>), BenchError> {
        let mut round = Round::default();
        let mut written = Vec::new();
        for items in calls {
            written.extend(items.iter().map(|item| item.key.clone()));
            let amount = (items.len() * self.source.size()) as f64;
            let started = Instant::now();
            let results = self.namespace.put_many(items).await;
            round.add(amount, started.elapsed());
            check_puts(self.case, results)?;
            if Instant::now() >= until {
                break;
            }
        }
        Ok((round, written))
    }
}

/// Gets of all keys in one call, which use cached descriptors with valid leases.
struct Gets<'a> {
    case: &'a str,
    namespace: &'a Namespace,
    source: ValueSource,
    keys: &'a [Key],
}

impl Workload for Gets<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        // Renews leases that may have expired during the baseline's round, and verifies all values outside the timing.
        let got = self.namespace.get_many(self.keys).await;
        self.source.check(self.case, self.case, 0..self.keys.len(), got)?;

        let mut round = Round::default();
        let until = Instant::now() + time.min(WARM_ROUND_MAX);
        loop {
            let started = Instant::now();
            let got = self.namespace.get_many(self.keys).await;
            round.add((self.keys.len() * self.source.size()) as f64, started.elapsed());
            for (at, got) in got.into_iter().enumerate() {
                self.source.check_one(self.case, self.case, at, got)?;
            }
            if Instant::now() >= until {
                return Ok(round);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_fill_a_commit_and_two_fit_in_the_window() {
        let window = quarry_client::Options::default().window_bytes;
        for (_, bytes) in SIZES {
            let values = FULL.batch(bytes);
            assert!(values * bytes >= 32 << 20, "{bytes}");
            assert!(2 * values * (bytes + HEADER_BYTES) <= window, "{bytes}");
        }
        // Six rounds must fit in the half of the region that a case waits for.
        assert!(6 * FULL.round_bytes as u64 <= FULL.region_bytes / 2);
    }
}
