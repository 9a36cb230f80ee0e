//! `quarry bench fabric`: compares puts and gets (one copy, checksums on) with raw fabric operations.
//!
//! The `best` cases compare large batches, two puts at a time, with raw operations at their fastest queue depth. The
//! `depth1` cases compare single-value calls with one raw operation at a time. The raw target serves memory like a data
//! node, so the difference is Quarry's overhead.

use crate::bench::{
    Session,
    baselines::raw::Raw,
    bench_cluster::{BenchCluster, delete},
    error::BenchError,
    measure::{Round, Workload, alternate},
    report::{Row, Unit},
    values::{ValueSource, check_puts, key},
};
use quarry_client::{Buffer, Client, Key, Namespace, PutItem, PutMode, PutTime};
use quarry_fabric::baseline::TransferDirection;
use std::time::Duration;
use tokio::time::Instant;

/// How values are passed to the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CallMode {
    /// Batched `Bytes`, each copied once.
    Bytes,
    /// Batched in registered memory, without copying.
    InPlace,
    /// One per call, as `Bytes`.
    One,
}

/// Label and value size in bytes.
const SIZES: [(&str, usize); 4] = [("4KiB", 4 << 10), ("64KiB", 64 << 10), ("1MiB", 1 << 20), ("4MiB", 4 << 20)];
/// The memory and batch sizes of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Scale {
    /// Memory of the data node.
    region_bytes: u64,
    /// Frame bytes per call in the `best` cases. This is one slab, so each call is one commit and two calls fit in the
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
/// Upper bound on the buffer pool's allocation granularity.
const PAGE: usize = 4096;
/// Maximum puts per round. Keys and items are prepared before timing starts.
const ROUND_VALUES_MAX: usize = 1 << 16;
/// Maximum puts per round with one value per call.
const ROUND_CALLS_MAX: usize = 4096;
/// Keeps a round of gets within the leases acquired before it.
const WARM_ROUND_MAX: Duration = Duration::from_secs(2);

pub(crate) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let scale = if session.tiny { TINY } else { FULL };
    let names: Vec<String> = SIZES
        .iter()
        .flat_map(|(size, _)| {
            [put_best(size), put_in_place(size), put_one(size), get_best(size), get_in_place(size), get_one(size)]
        })
        .collect();
    if !session.wants_any(&names) {
        return Ok(());
    }
    let cluster = BenchCluster::start(&session.env, 1, scale.region_bytes).await?;
    let client = cluster.client().await?;
    let namespace = cluster.namespace(&client, "fabric", 1).await?;
    let mut bench =
        Bench { cluster: &cluster, client: &client, namespace: &namespace, raw: Raw::start(scale.raw_bytes)?, scale };
    for (size, bytes) in SIZES {
        Box::pin(bench.puts(session, size, bytes)).await?;
        Box::pin(bench.gets(session, size, bytes)).await?;
    }
    drop(bench);
    client.close().await?;
    cluster.stop().await
}

fn put_best(size: &str) -> String {
    format!("put/{size}/copies1/best")
}
fn put_in_place(size: &str) -> String {
    format!("put/{size}/copies1/reserved/best")
}
fn get_in_place(size: &str) -> String {
    format!("get/{size}/into/best")
}
fn put_one(size: &str) -> String {
    format!("put/{size}/copies1/depth1")
}
fn get_best(size: &str) -> String {
    format!("get/{size}/best")
}
fn get_one(size: &str) -> String {
    format!("get/{size}/depth1/warm")
}

struct Bench<'a> {
    cluster: &'a BenchCluster,
    client: &'a Client,
    namespace: &'a Namespace,
    raw: Raw,
    scale: Scale,
}

impl Bench<'_> {
    /// Values per call in the `best` cases.
    fn batch_size(&self, bytes: usize) -> usize {
        (self.scale.call_bytes / (bytes + HEADER_BYTES)).clamp(1, self.scale.call_values_max)
    }

    /// Returns the unit, the batch size, and the queue depth and label of the raw baseline.
    fn parameters(
        &mut self,
        mode: CallMode,
        direction: TransferDirection,
        bytes: usize,
    ) -> Result<(Unit, usize, usize, String), BenchError> {
        let one = mode == CallMode::One;
        let depth = if one { 1 } else { self.raw.best_depth(direction, bytes)? };
        let unit = if one { Unit::Micros } else { Unit::GibPerSecond };
        let batch = if one { 1 } else { self.batch_size(bytes) };
        Ok((unit, batch, depth, self.raw.name(direction, depth)))
    }

    async fn puts(&mut self, session: &mut Session, size: &str, bytes: usize) -> Result<(), BenchError> {
        let cases = [
            (put_best(size), CallMode::Bytes),
            (put_in_place(size), CallMode::InPlace),
            (put_one(size), CallMode::One),
        ];
        for (case, mode) in cases {
            if !session.wants(&case) {
                continue;
            }
            // Wait for enough space for all rounds, including quarantine, so that no round blocks on it.
            self.cluster.wait_for_space(self.scale.region_bytes / 2).await?;
            let (unit, batch, depth, reference) = self.parameters(mode, TransferDirection::Write, bytes)?;
            let mut ours = Puts {
                case: &case,
                client: self.client,
                namespace: self.namespace,
                source: ValueSource::new(bytes),
                mode,
                batch,
                round_bytes: self.scale.round_bytes,
                round: 0,
                phase_times: PhaseTimes::default(),
            };
            let raw = &mut self.raw.workload(TransferDirection::Write, bytes, depth);
            let (measured, theirs) = alternate(session.timing, &mut ours, raw).await?;
            session.push(Row::compared(&case, unit, &measured, reference, &theirs)?);
            if mode == CallMode::One {
                for (part, micros) in ours.phase_times.parts() {
                    session.push(Row::part(format!("{case}/{part}"), micros));
                }
            }
        }
        Ok(())
    }

    async fn gets(&mut self, session: &mut Session, size: &str, bytes: usize) -> Result<(), BenchError> {
        let cases = [
            (get_best(size), CallMode::Bytes),
            (get_in_place(size), CallMode::InPlace),
            (get_one(size), CallMode::One),
        ];
        for (case, mode) in cases {
            if !session.wants(&case) {
                continue;
            }
            self.cluster.wait_for_space(self.scale.region_bytes / 2).await?;
            let (unit, batch, depth, reference) = self.parameters(mode, TransferDirection::Read, bytes)?;
            let source = ValueSource::new(bytes);
            let values = self.batch_size(bytes);
            source.write(self.namespace, &case, 0..values).await?;
            let keys: Vec<Key> = (0..values).map(|at| key(&case, at)).collect();
            let mut gets = Gets { case: &case, namespace: self.namespace, source, keys: &keys, batch, next: 0 };
            let raw = &mut self.raw.workload(TransferDirection::Read, bytes, depth);
            let (measured, theirs) = if mode == CallMode::InPlace {
                // Twice the payload size leaves room for the pool's overhead.
                let memory =
                    self.client.buffers(2 * values * bytes.next_multiple_of(PAGE)).map_err(BenchError::Fabric)?;
                let mut buffers = Vec::new();
                for _ in 0..values {
                    buffers.push(memory.try_take(bytes).ok_or_else(|| BenchError::Buffers { case: case.clone() })?);
                }
                alternate(session.timing, &mut GetsInto { gets, buffers }, raw).await?
            } else {
                alternate(session.timing, &mut gets, raw).await?
            };
            session.push(Row::compared(&case, unit, &measured, reference, &theirs)?);
            delete(self.namespace, &keys).await?;
        }
        Ok(())
    }
}

/// Puts of new keys, deleted after each round.
struct Puts<'a> {
    case: &'a str,
    client: &'a Client,
    namespace: &'a Namespace,
    source: ValueSource,
    mode: CallMode,
    batch: usize,
    round_bytes: usize,
    round: usize,
    phase_times: PhaseTimes,
}

impl Workload for Puts<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        self.round += 1;
        let prefix = format!("{}/{}", self.case, self.round);
        let one = self.mode == CallMode::One;
        let values_max =
            (self.round_bytes / self.source.size()).min(if one { ROUND_CALLS_MAX } else { ROUND_VALUES_MAX });
        // At least one call for each of the two callers.
        let calls = (values_max / self.batch).max(2);
        let mut items: Vec<Vec<PutItem>> =
            (0..calls).map(|call| self.source.items(&prefix, call * self.batch..(call + 1) * self.batch)).collect();
        let before = self.client.stats().put_time;
        let until = Instant::now() + time;
        let mut round = Round::default();
        let mut written = Vec::new();
        if one {
            self.run_calls(items, until, &mut round, &mut written).await?;
        } else {
            let mut other = Round::default();
            let mut written_by_other = Vec::new();
            let half = items.split_off(calls / 2);
            let started = Instant::now();
            tokio::try_join!(
                self.run_calls(items, until, &mut round, &mut written),
                self.run_calls(half, until, &mut other, &mut written_by_other),
            )?;
            round.elapsed = started.elapsed();
            round.amount += other.amount;
            round.latencies.extend(other.latencies);
            written.extend(written_by_other);
        }
        self.phase_times.add(before, self.client.stats().put_time, written.len());
        delete(self.namespace, &written).await?;
        Ok(round)
    }
}

impl Puts<'_> {
    /// Issues `calls` sequentially until they are done or the deadline passes.
    async fn run_calls(
        &self,
        calls: Vec<Vec<PutItem>>,
        until: Instant,
        round: &mut Round,
        written: &mut Vec<Key>,
    ) -> Result<(), BenchError> {
        for items in calls {
            let keys: Vec<Key> = items.iter().map(|item| item.key.clone()).collect();
            let amount = (items.len() * self.source.size()) as f64;
            let started = Instant::now();
            let results = match self.mode {
                CallMode::InPlace => {
                    let wanted: Vec<(Key, usize)> = keys.iter().map(|key| (key.clone(), self.source.size())).collect();
                    let failed = |source| BenchError::Put { case: self.case.to_owned(), source };
                    // Filling the buffers is the application's cost in any store, so it is skipped here.
                    let frames = self.namespace.reserve_many(&wanted).await.map_err(failed)?;
                    frames.put(PutMode::Create).await
                }
                CallMode::Bytes | CallMode::One => self.namespace.put_many(items).await,
            };
            round.add(amount, started.elapsed());
            check_puts(self.case, results)?;
            written.extend(keys);
            if Instant::now() >= until {
                break;
            }
        }
        Ok(())
    }
}

/// Accumulated time per phase of single puts.
#[derive(Default)]
struct PhaseTimes {
    puts: usize,
    time: PutTime,
}

impl PhaseTimes {
    fn add(&mut self, before: PutTime, after: PutTime, puts: usize) {
        self.puts += puts;
        self.time.slab += after.slab - before.slab;
        self.time.window += after.window - before.window;
        self.time.crc += after.crc - before.crc;
        self.time.build += after.build - before.build;
        self.time.fabric += after.fabric - before.fabric;
        self.time.commit += after.commit - before.commit;
    }

    /// The mean time of each phase in microseconds.
    fn parts(&self) -> [(&'static str, f64); 5] {
        let PutTime { slab, window, crc, build, fabric, commit } = self.time;
        [("wait", slab + window), ("crc", crc), ("build", build), ("fabric", fabric), ("commit", commit)]
            .map(|(part, time)| (part, time.as_secs_f64() * 1e6 / self.puts as f64))
    }
}

/// Gets that use cached descriptors with valid leases.
struct Gets<'a> {
    case: &'a str,
    namespace: &'a Namespace,
    source: ValueSource,
    keys: &'a [Key],
    batch: usize,
    next: usize,
}

impl Gets<'_> {
    /// Renews leases that may have expired during the baseline's round, and verifies all values outside the timing.
    async fn renew(&self) -> Result<(), BenchError> {
        let got = self.namespace.get_many(self.keys).await;
        self.source.check(self.case, self.case, 0..self.keys.len(), got)
    }
}

impl Workload for Gets<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        self.renew().await?;
        let mut round = Round::default();
        let until = Instant::now() + time.min(WARM_ROUND_MAX);
        loop {
            let first = self.next;
            let keys = &self.keys[first..self.keys.len().min(first + self.batch)];
            self.next = if first + keys.len() == self.keys.len() { 0 } else { first + keys.len() };
            let started = Instant::now();
            let got = self.namespace.get_many(keys).await;
            round.add((keys.len() * self.source.size()) as f64, started.elapsed());
            for (at, got) in (first..).zip(got) {
                self.source.check_one(self.case, self.case, at, got)?;
            }
            if Instant::now() >= until {
                return Ok(round);
            }
        }
    }
}

/// Gets all values into registered memory in one call.
struct GetsInto<'a> {
    gets: Gets<'a>,
    buffers: Vec<Buffer>,
}

impl Workload for GetsInto<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        self.gets.renew().await?;
        let Gets { case, namespace, source, keys, .. } = &self.gets;
        let mut round = Round::default();
        let until = Instant::now() + time.min(WARM_ROUND_MAX);
        while round.latencies.is_empty() || Instant::now() < until {
            let items: Vec<(Key, Buffer)> = keys.iter().cloned().zip(self.buffers.drain(..)).collect();
            let started = Instant::now();
            let got = namespace.get_into_many(items).await;
            round.add((keys.len() * source.size()) as f64, started.elapsed());
            for (at, (buffer, got)) in got.into_iter().enumerate() {
                let name = || key(case, at).to_string();
                let got = got.map_err(|source| BenchError::Get { case: (*case).to_owned(), source })?;
                let got = got.ok_or_else(|| BenchError::Lost { case: (*case).to_owned(), key: name() })?;
                if got.len != source.size() {
                    return Err(BenchError::Different { case: (*case).to_owned(), key: name() });
                }
                self.buffers.push(buffer);
            }
        }
        for (at, buffer) in self.buffers.iter_mut().enumerate() {
            if buffer.bytes()[..source.size()] != source.value(at) {
                return Err(BenchError::Different { case: (*case).to_owned(), key: key(case, at).to_string() });
            }
        }
        Ok(round)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_case_calls_fill_a_commit_and_two_fit_in_the_window() {
        let window = quarry_client::Options::default().window_bytes;
        for (_, bytes) in SIZES {
            let values = (FULL.call_bytes / (bytes + HEADER_BYTES)).clamp(1, FULL.call_values_max);
            assert!(values * bytes >= 32 << 20, "{bytes}");
            assert!(2 * values * (bytes + HEADER_BYTES) <= window, "{bytes}");
        }
        // Six rounds must fit in the half of the region that a case waits for.
        assert!(6 * FULL.round_bytes as u64 <= FULL.region_bytes / 2);
    }

    #[test]
    fn parts_are_means_over_all_puts() {
        let ms = Duration::from_millis;
        let before = PutTime { slab: ms(1), crc: ms(1), ..PutTime::default() };
        let after = PutTime { slab: ms(2), window: ms(1), crc: ms(5), commit: ms(8), ..PutTime::default() };
        let mut phase_times = PhaseTimes::default();
        phase_times.add(before, after, 1);
        phase_times.add(after, after, 1);
        let expected = [("wait", 1000.0), ("crc", 2000.0), ("build", 0.0), ("fabric", 0.0), ("commit", 4000.0)];
        for ((part, found), (name, micros)) in phase_times.parts().into_iter().zip(expected) {
            assert_eq!(part, name);
            assert!((found - micros).abs() < 1e-9, "{part}: {found}");
        }
    }
}
