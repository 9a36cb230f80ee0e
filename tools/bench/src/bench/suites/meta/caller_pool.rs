//! Runs and times concurrent callers.

use super::{
    HarnessError,
    harness::{Harness, Writer, WriterSpec},
};
use crate::bench::{baselines::etcd, error::BenchError, measure::Round};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::Barrier, task::JoinSet, time::Instant};

/// Callers that each have their own connections.
pub(super) struct CallerPool<C> {
    pub(super) callers: Vec<C>,
}

impl CallerPool<Writer> {
    /// Connects `callers` writers to the first shard.
    pub(super) async fn connect(harness: &Harness, callers: usize, copies: u8) -> Result<Self, BenchError> {
        Self::of(harness, &vec![WriterSpec::with_copies(copies); callers]).await
    }

    /// Connects one writer per spec.
    pub(super) async fn of(harness: &Harness, specs: &[WriterSpec]) -> Result<Self, BenchError> {
        let shards: BTreeSet<u32> = specs.iter().map(|spec| spec.shard).collect();
        let mut leaders = BTreeMap::new();
        for shard in shards {
            leaders.insert(shard, harness.leader(shard).await?);
        }
        let mut callers = Vec::with_capacity(specs.len());
        for spec in specs {
            callers.push(harness.writer_at(&leaders[&spec.shard], *spec).await?);
        }
        Ok(Self { callers })
    }
}

impl CallerPool<etcd::Client> {
    /// Connects `callers` callers to the etcd leader.
    pub(super) async fn of_etcd(
        etcd: &etcd::Etcd,
        callers: usize,
        (key_bytes, value_bytes): (usize, usize),
    ) -> Result<Self, BenchError> {
        let mut pool = Self { callers: Vec::with_capacity(callers) };
        for _ in 0..callers {
            pool.callers.push(etcd.caller(key_bytes, value_bytes).await?);
        }
        Ok(pool)
    }
}

impl<C: Send + 'static> CallerPool<C> {
    /// Starts all callers together, each with one input. Returns their outputs in completion order, and the time from
    /// the first start to the last finish.
    pub(super) async fn work<I, O, W, F>(&mut self, inputs: Vec<I>, work: W) -> Result<(Vec<O>, Duration), BenchError>
    where
        I: Send + 'static,
        O: Send + 'static,
        W: Fn(C, I) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<(C, O), HarnessError>> + Send,
    {
        let start = Arc::new(Barrier::new(self.callers.len()));
        let mut tasks = JoinSet::new();
        for (caller, input) in self.callers.drain(..).zip(inputs) {
            let start = Arc::clone(&start);
            let work = work.clone();
            tasks.spawn(async move {
                start.wait().await;
                let started = Instant::now();
                let (caller, output) = work(caller, input).await?;
                Ok::<_, HarnessError>((caller, output, started, Instant::now()))
            });
        }
        let mut outputs = Vec::new();
        let mut span = None::<(Instant, Instant)>;
        while let Some(done) = tasks.join_next().await {
            let (caller, output, started, ended) = done.expect("a caller does not panic")?;
            self.callers.push(caller);
            outputs.push(output);
            span = Some(span.map_or((started, ended), |(first, last)| (first.min(started), last.max(ended))));
        }
        Ok((outputs, span.map_or(Duration::ZERO, |(first, last)| last - first)))
    }

    /// Repeats `call` on every caller for about `time`. Each call counts as `amount`.
    pub(super) async fn keep_calling<W, F>(&mut self, time: Duration, amount: f64, call: W) -> Result<Round, BenchError>
    where
        W: Fn(C, usize) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Result<C, HarnessError>> + Send,
    {
        let inputs = vec![(); self.callers.len()];
        let each = move |mut caller: C, ()| {
            let call = call.clone();
            async move {
                let until = Instant::now() + time;
                let mut latencies = Vec::new();
                while latencies.is_empty() || Instant::now() < until {
                    let started = Instant::now();
                    caller = call(caller, latencies.len()).await?;
                    latencies.push(started.elapsed());
                }
                Ok((caller, latencies))
            }
        };
        let (latencies, elapsed) = self.work(inputs, each).await?;
        Ok(round(amount, elapsed, latencies))
    }
}

/// Merges the callers' latencies into one round. Each call counts as `amount`.
pub(super) fn round(amount: f64, elapsed: Duration, latencies: Vec<Vec<Duration>>) -> Round {
    let latencies: Vec<Duration> = latencies.into_iter().flatten().collect();
    Round { amount: latencies.iter().map(|_| amount).sum(), elapsed, latencies }
}
