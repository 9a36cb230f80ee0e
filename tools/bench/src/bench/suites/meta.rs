//! `quarry bench meta`: control plane throughput and latency, the cost of many shards, and failover time.
//!
//! Each caller makes sequential raw gRPC calls over its own connections. Slabs are granted, armed and written before
//! timing starts, so only the commit is measured: Commit at a data node, Confirm at the other holder, Publish at the
//! shard leader, and one log entry synced by a majority.
//!
//! The baseline for grants and commits is sequential 4 KiB appends with `fdatasync` on the same disk, so the ratio is
//! operations per sync. The baseline for resolves is the cheapest call to the same leader. With `--peers`, commits are
//! also compared with etcd.

mod caller_pool;
mod commits;
pub(in crate::bench) mod harness;
mod outage;
mod peers;
pub(in crate::bench) mod probe;
mod scale;

use crate::bench::{
    Session,
    error::BenchError,
    measure::{Round, Timing, Workload, alternate},
    report::{Row, Unit},
};
use bytes::Bytes;
use caller_pool::CallerPool;
use commits::Commits;
pub(in crate::bench) use commits::populate;
pub(crate) use harness::HarnessError;
use harness::{Harness, Writer, WriterSpec};
use probe::Usage;
use quarry_wire::limits::LEASE_MAX;
use std::{path::PathBuf, sync::Arc, time::Duration};

/// Entries per commit and keys per resolve.
pub(in crate::bench) const BATCH: usize = 100;
/// The numbers of concurrent callers to measure.
const CALLERS: [usize; 3] = [1, 16, 64];
/// Maximum commits per caller and round. They must finish before their grants expire.
const BATCHES_MAX: usize = 400;
/// The number of key batches that resolves cycle through.
const RESOLVED_BATCHES: usize = 100;
/// Size and TTL of the unused grants in the grant cases.
const GRANT_SLOTS: u32 = 16;
const GRANT_TTL: Duration = Duration::from_secs(1);

/// The operation that a case measures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Grant,
    Commit { copies: u8 },
    Resolve { lease: Duration, copies: u8, shuffled: bool },
}

struct Case {
    name: String,
    callers: usize,
    operation: Operation,
}

/// All cases, or only the single-caller ones if `tiny`.
fn cases(tiny: bool) -> Vec<Case> {
    let caller_counts = if tiny { &CALLERS[..1] } else { &CALLERS[..] };
    let mut cases = Vec::new();
    for callers in caller_counts.iter().copied() {
        cases.push(Case { name: format!("grant/callers{callers}"), callers, operation: Operation::Grant });
    }
    for callers in caller_counts.iter().copied() {
        for copies in [1, 2] {
            let name = format!("commit/{BATCH}/callers{callers}/copies{copies}");
            cases.push(Case { name, callers, operation: Operation::Commit { copies } });
        }
    }
    for callers in caller_counts.iter().copied() {
        let resolve = |kind: &str, lease, copies, shuffled| Case {
            name: format!("resolve/{BATCH}/callers{callers}/{kind}"),
            callers,
            operation: Operation::Resolve { lease, copies, shuffled },
        };
        cases.push(resolve("leased", LEASE_MAX, 1, false));
        cases.push(resolve("fresh", Duration::ZERO, 1, false));
        cases.push(resolve("leased/copies2", LEASE_MAX, 2, false));
        cases.push(resolve("leased/shuffled", LEASE_MAX, 1, true));
    }
    cases
}

/// Runs the selected cases.
pub(in crate::bench) async fn run(session: &mut Session) -> Result<(), BenchError> {
    if session.peers {
        Box::pin(peers::run(session)).await?;
    }
    Box::pin(calls(session)).await?;
    Box::pin(scale::run(session)).await?;
    Box::pin(outage::run(session)).await
}

/// Measures each operation on a single-shard cluster.
async fn calls(session: &mut Session) -> Result<(), BenchError> {
    let cases: Vec<Case> = cases(session.tiny).into_iter().filter(|case| session.wants(&case.name)).collect();
    if cases.is_empty() {
        return Ok(());
    }
    let harness = Arc::new(Harness::start(&session.env).await?);
    for case in cases {
        for row in Box::pin(measure(&harness, &case, session.timing)).await? {
            session.push(row);
        }
    }
    let harness = Arc::into_inner(harness).expect("all workloads have been dropped");
    harness.stop().await
}

async fn measure(harness: &Arc<Harness>, case: &Case, timing: Timing) -> Result<Vec<Row>, BenchError> {
    let mut disk = Disk(harness.cluster.handle().dir().to_owned());
    match case.operation {
        Operation::Grant => {
            let mut grants = Grants(CallerPool::connect(harness, case.callers, 1).await?);
            let (ours, disk) = alternate(timing, &mut grants, &mut disk).await?;
            Ok(vec![Row::compared(&case.name, Unit::PerSecond, &ours, Disk::LABEL, &disk)?])
        }
        Operation::Commit { copies } => {
            let mut commits =
                Commits::new(harness, &vec![WriterSpec::with_copies(copies); case.callers], BATCH).await?;
            let (ours, disk) = alternate(timing, &mut commits, &mut disk).await?;
            let mut rows = vec![Row::compared(&case.name, Unit::PerSecond, &ours, Disk::LABEL, &disk)?];
            rows.extend(commits.parts(&case.name));
            Ok(rows)
        }
        Operation::Resolve { lease, copies, shuffled } => {
            let mut resolves = Resolves::new(harness, case.callers, lease, copies, shuffled).await?;
            let mut bare = BareCalls(CallerPool::connect(harness, case.callers, copies).await?);
            let (ours, bare) = alternate(timing, &mut resolves, &mut bare).await?;
            let mut rows =
                vec![Row::compared(&case.name, Unit::Micros, &ours, "the smallest call to the same leader", &bare)?];
            rows.extend(resolves.per_cpu_second(&case.name));
            resolves.stop().await?;
            Ok(rows)
        }
    }
}

/// The baseline of synced appends in a directory.
struct Disk(PathBuf);

impl Disk {
    const LABEL: &'static str = "appends of 4 KiB with an fdatasync each, one after the other";
}

impl Workload for Disk {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let dir = self.0.clone();
        let appends = tokio::task::spawn_blocking(move || probe::appends(&dir, time)).await;
        appends.expect("writing a file does not panic")
    }
}

/// Requests grants and lets them expire.
struct Grants(CallerPool<Writer>);

impl Workload for Grants {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let grant = async |mut writer: Writer, _| writer.grant(GRANT_SLOTS, GRANT_TTL).await.map(|_| writer);
        self.0.keep_calling(time, 1.0, move |writer, number| Box::pin(grant(writer, number))).await
    }
}

/// The baseline of minimal calls to the leader.
struct BareCalls(CallerPool<Writer>);

impl Workload for BareCalls {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let call = |mut writer: Writer, _| async move { writer.bare_call().await.map(|()| writer) };
        self.0.keep_calling(time, 1.0, call).await
    }
}

/// Resolves keys from one commit batch or from many.
struct Resolves {
    harness: Arc<Harness>,
    pool: CallerPool<Writer>,
    lease: Duration,
    /// The key batches to cycle through.
    key_batches: Arc<Vec<Vec<Bytes>>>,
    /// The leader's resource usage and the call count of each round.
    round_usage: Vec<(Usage, usize)>,
}

impl Resolves {
    async fn new(
        harness: &Arc<Harness>,
        callers: usize,
        lease: Duration,
        copies: u8,
        shuffled: bool,
    ) -> Result<Self, BenchError> {
        let mut pool = CallerPool::connect(harness, callers, copies).await?;
        let writer = pool.callers.first_mut().expect("there is a caller");
        let mut key_batches = populate(writer, RESOLVED_BATCHES, BATCH).await?;
        if shuffled {
            // Each request takes one key from every commit batch.
            key_batches = (0..BATCH).map(|key| key_batches.iter().map(|batch| batch[key].clone()).collect()).collect();
        }
        Ok(Self {
            harness: Arc::clone(harness),
            pool,
            lease,
            key_batches: Arc::new(key_batches),
            round_usage: Vec::new(),
        })
    }

    /// The leader's resource usage so far.
    async fn leader(&self) -> Result<Usage, BenchError> {
        let leader = self.harness.processes().await?.into_iter().find(|(role, _)| *role == "leader");
        let (_, pid) = leader.ok_or_else(|| HarnessError::unexpected("processes", "a leader", "none"))?;
        Usage::of_process(pid)
    }

    /// Descriptors served per second of leader CPU time, excluding the warm-up round.
    fn per_cpu_second(&self, case: &str) -> Option<Row> {
        let sum = |(usage, calls): (Usage, usize), (more, more_calls): &(Usage, usize)| {
            (usage.plus(*more), calls + more_calls)
        };
        let (usage, calls) = self.round_usage.iter().skip(1).fold((Usage::default(), 0), sum);
        // The rate is infinite if the usage is below the kernel's clock resolution.
        let rate = (calls * BATCH) as f64 / usage.cpu.as_secs_f64();
        if !rate.is_finite() {
            return None;
        }
        Some(Row::cost(case, "descriptors per cpu second/leader", Unit::PerSecond, rate))
    }

    async fn stop(mut self) -> Result<(), BenchError> {
        let keys: Vec<Bytes> = self.key_batches.iter().flatten().cloned().collect();
        self.pool.callers.first_mut().expect("there is a caller").delete(&keys).await?;
        Ok(())
    }
}

impl Workload for Resolves {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let key_batches = Arc::clone(&self.key_batches);
        let lease = self.lease;
        let resolve = move |mut writer: Writer, number: usize| {
            let keys = key_batches[number % key_batches.len()].clone();
            async move { writer.resolve(keys, lease).await.map(|_| writer) }
        };
        let before = self.leader().await?;
        let round = self.pool.keep_calling(time, 1.0, resolve).await?;
        self.round_usage.push((self.leader().await?.since(before), round.latencies.len()));
        Ok(round)
    }
}
