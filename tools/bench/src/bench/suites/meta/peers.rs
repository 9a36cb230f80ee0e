//! Compares the control plane with etcd. Both keep three log replicas on the same disk and reply once two have synced.
//!
//! A one-slot commit is compared with a put, and a 100-slot commit with a transaction of 100 puts. A commit uses TLS
//! and passes through a data node that signs it, while an etcd put goes directly to the leader.

use super::{
    BATCH,
    caller_pool::CallerPool,
    commits::{Commits, costs},
    harness::{Harness, PAYLOAD_BYTES, WriterSpec},
    probe::Usage,
};
use crate::bench::{
    Session,
    baselines::etcd::{self, Etcd},
    error::BenchError,
    measure::{Round, Timing, Workload, alternate},
    report::{Row, Unit},
};
use quarry_wire::limits::LANES_MAX;
use std::{sync::Arc, time::Duration};

/// The key length for both systems.
const KEY_BYTES: usize = 64;
/// The numbers of concurrent callers for single puts and for batches.
const SINGLE: [usize; 4] = [1, 16, 64, 256];
const BATCHED: [usize; 3] = [1, 16, 64];

struct Case {
    name: String,
    callers: usize,
    batch: usize,
}

fn cases(tiny: bool) -> Vec<Case> {
    let of = |batch: usize, caller_counts: &[usize]| -> Vec<Case> {
        let caller_counts = if tiny { &caller_counts[..1] } else { caller_counts };
        let named = |callers: &usize| Case { name: format!("etcd/{batch}/callers{callers}"), callers: *callers, batch };
        caller_counts.iter().map(named).collect()
    };
    of(1, &SINGLE).into_iter().chain(of(BATCH, &BATCHED)).collect()
}

/// Runs the selected cases. The one with the most callers gets a separate cluster, because it occupies all lanes of a
/// data node until its grants expire.
pub(super) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let wanted = cases(session.tiny).into_iter().filter(|case| session.wants(&case.name));
    let (largest, cases): (Vec<Case>, Vec<Case>) = wanted.partition(|case| case.callers >= LANES_MAX);
    for cases in [cases, largest].into_iter().filter(|cases| !cases.is_empty()) {
        run_on_new_cluster(session, cases).await?;
    }
    Ok(())
}

async fn run_on_new_cluster(session: &mut Session, cases: Vec<Case>) -> Result<(), BenchError> {
    etcd::check_installed()?;
    let harness = Arc::new(Harness::start(&session.env).await?);
    let etcd = Etcd::start(harness.cluster.handle().dir()).await?;
    for case in cases {
        for row in Box::pin(measure(&harness, &etcd, &case, session.timing)).await? {
            session.push(row);
        }
    }
    drop(etcd);
    let harness = Arc::into_inner(harness).expect("all workloads have been dropped");
    harness.stop().await
}

async fn measure(harness: &Arc<Harness>, etcd: &Etcd, case: &Case, timing: Timing) -> Result<Vec<Row>, BenchError> {
    let spec = WriterSpec { key_bytes: KEY_BYTES, ..WriterSpec::with_copies(1) };
    let mut commits = Commits::new(harness, &vec![spec; case.callers], case.batch).await?;
    let pool = CallerPool::of_etcd(etcd, case.callers, (KEY_BYTES, PAYLOAD_BYTES)).await?;
    let mut puts = Puts { etcd, pool, batch: case.batch, round_usage: Vec::new() };
    let (ours, theirs) = alternate(timing, &mut commits, &mut puts).await?;
    let what = if case.batch == 1 { "Put".to_owned() } else { format!("Txn of {} puts", case.batch) };
    let reference = format!("etcd {} {what}", etcd.version());
    let mut rows = vec![Row::compared(&case.name, Unit::PerSecond, &ours, reference, &theirs)?];
    rows.extend(commits.parts(&case.name));
    rows.extend(puts.parts(&case.name));
    Ok(rows)
}

/// Puts into etcd, singly or in transactions.
struct Puts<'a> {
    etcd: &'a Etcd,
    pool: CallerPool<etcd::Client>,
    batch: usize,
    /// The members' resource usage and the call count of each round.
    round_usage: Vec<(Usage, usize)>,
}

impl Workload for Puts<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let before = self.etcd.usage()?;
        let batch = self.batch;
        let put = move |mut caller: etcd::Client, _| async move {
            if batch == 1 {
                caller.put().await?
            } else {
                caller.put_many(batch).await?
            }
            Ok(caller)
        };
        let round = self.pool.keep_calling(time, batch as f64, put).await?;
        self.round_usage.push((self.etcd.usage()?.since(before), round.latencies.len()));
        Ok(round)
    }
}

impl Puts<'_> {
    /// The cost per call across all members, excluding the warm-up round.
    fn parts(&self, case: &str) -> Vec<Row> {
        let sum = |(usage, calls): (Usage, usize), (more, more_calls): &(Usage, usize)| {
            (usage.plus(*more), calls + more_calls)
        };
        let (usage, calls) = self.round_usage.iter().skip(1).fold((Usage::default(), 0), sum);
        costs(case, "etcd", usage, calls)
    }
}
