//! Measures commits of slabs written in advance, and their CPU and disk cost.

use super::{
    BATCHES_MAX, HarnessError,
    caller_pool::{CallerPool, round},
    harness::{Harness, Writer, WriterSpec},
    probe::Usage,
};
use crate::bench::{
    error::BenchError,
    measure::{Round, Workload},
    report::{Row, Unit},
};
use bytes::Bytes;
use quarry_proto::v1;
use quarry_wire::limits::{GRANT_TTL_MAX, SLOTS_PER_SLAB_MAX};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A workload of concurrent committers.
pub(super) struct Commits {
    harness: Arc<Harness>,
    pool: CallerPool<Writer>,
    /// Entries per commit.
    batch: usize,
    /// Commits per second in the last round, from which the next one estimates how many to prepare.
    per_second: f64,
    /// The resource usage by role and the commit count of each round.
    round_usage: Vec<(BTreeMap<&'static str, Usage>, usize)>,
}

impl Commits {
    /// Creates one writer per spec. Each commit covers `batch` slots.
    pub(super) async fn new(harness: &Arc<Harness>, specs: &[WriterSpec], batch: usize) -> Result<Self, BenchError> {
        let pool = CallerPool::of(harness, specs).await?;
        Ok(Self { harness: Arc::clone(harness), pool, batch, per_second: 0.0, round_usage: Vec::new() })
    }
}

impl Workload for Commits {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let callers = self.pool.callers.len();
        let batch = self.batch;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small positive number")]
        let batches = (self.per_second * time.as_secs_f64() / callers as f64).round() as usize;
        let batches = batches.clamp(2, BATCHES_MAX);
        let write = move |mut writer: Writer, ()| async move {
            let requests = prepare_commits(&mut writer, batches, batch).await?;
            Ok((writer, requests))
        };
        let (mut requests, _) = self.pool.work(vec![(); callers], write).await?;
        // Results arrive in any order. Sort both lists so that each writer commits its own slabs.
        requests.sort_by(|one, other| one[0].writer.cmp(&other[0].writer));
        self.pool.callers.sort_by_key(Writer::id);
        let keys: Vec<Vec<Bytes>> = requests.iter().map(|requests| keys_of(requests)).collect();

        let before = self.usage().await?;
        let commit = |mut writer: Writer, requests: Vec<v1::CommitRequest>| async move {
            let mut latencies = Vec::with_capacity(requests.len());
            for request in requests {
                let started = Instant::now();
                writer.commit(request).await?;
                latencies.push(started.elapsed());
            }
            Ok((writer, latencies))
        };
        let (latencies, elapsed) = self.pool.work(requests, commit).await?;
        let after = self.usage().await?;

        self.pool.callers.sort_by_key(Writer::id);
        let delete = |mut writer: Writer, keys: Vec<Bytes>| async move {
            writer.delete(&keys).await?;
            Ok((writer, ()))
        };
        self.pool.work(keys, delete).await?;
        let round_usage = after.into_iter().map(|(role, usage)| (role, usage.since(before[role]))).collect();
        self.round_usage.push((round_usage, callers * batches));
        self.per_second = (callers * batches) as f64 / elapsed.as_secs_f64();
        Ok(round(batch as f64, elapsed, latencies))
    }
}

impl Commits {
    /// Resource usage so far, by role. This process is `callers`.
    async fn usage(&self) -> Result<BTreeMap<&'static str, Usage>, BenchError> {
        let mut all = BTreeMap::<&'static str, Usage>::new();
        let own = ("callers", std::process::id());
        for (role, pid) in self.harness.processes().await?.into_iter().chain([own]) {
            let total = all.entry(role).or_default();
            *total = total.plus(Usage::of_process(pid)?);
        }
        Ok(all)
    }

    /// CPU time and disk bytes per commit for each role, excluding the warm-up round.
    pub(super) fn parts(&self, case: &str) -> Vec<Row> {
        let mut all = BTreeMap::<&'static str, Usage>::new();
        let mut commits = 0;
        for (round_usage, count) in self.round_usage.iter().skip(1) {
            commits += count;
            for (role, usage) in round_usage {
                let total = all.entry(role).or_default();
                *total = total.plus(*usage);
            }
        }
        all.into_iter().flat_map(|(role, usage)| costs(case, role, usage, commits)).collect()
    }
}

/// Rows for the CPU time and disk bytes of `role` per call. Omits values below the kernel's resolution.
pub(super) fn costs(case: &str, role: &str, usage: Usage, count: usize) -> Vec<Row> {
    let each = |total: f64| total / count as f64;
    let mut rows = Vec::new();
    if !usage.cpu.is_zero() {
        rows.push(Row::cost(case, &format!("cpu/{role}"), Unit::Micros, each(usage.cpu.as_secs_f64() * 1e6)));
    }
    if usage.written > 0 {
        rows.push(Row::cost(case, &format!("disk/{role}"), Unit::Bytes, each(usage.written as f64)));
    }
    rows
}

/// Writes slabs and returns `batches` commit requests of `batch` slots each.
async fn prepare_commits(
    writer: &mut Writer,
    batches: usize,
    batch: usize,
) -> Result<Vec<v1::CommitRequest>, HarnessError> {
    let mut requests = Vec::with_capacity(batches);
    while requests.len() < batches {
        let count = (batches - requests.len()).min(SLOTS_PER_SLAB_MAX as usize / batch);
        let slots = u32::try_from(count * batch).expect("a slab's slots fit in a u32");
        let written = writer.write(slots, GRANT_TTL_MAX).await?;
        requests.extend(writer.commits(&written, batch));
    }
    Ok(requests)
}

/// Writes and commits `batches` batches and returns the keys of each.
pub(in crate::bench) async fn populate(
    writer: &mut Writer,
    batches: usize,
    batch: usize,
) -> Result<Vec<Vec<Bytes>>, HarnessError> {
    let mut keys = Vec::with_capacity(batches);
    for request in prepare_commits(writer, batches, batch).await? {
        keys.push(keys_of(std::slice::from_ref(&request)));
        writer.commit(request).await?;
    }
    Ok(keys)
}

fn keys_of(requests: &[v1::CommitRequest]) -> Vec<Bytes> {
    requests.iter().flat_map(|request| &request.entries).map(|entry| entry.key.clone()).collect()
}
