//! Concurrent writers that share one client. Each waits for its call before it makes the next.

use crate::bench::{
    error::BenchError,
    measure::Round,
    values::{ValueSource, check_puts},
};
use quarry_client::Namespace;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

#[derive(Clone)]
pub(super) struct Writers {
    pub(super) namespace: Namespace,
    pub(super) source: ValueSource,
    pub(super) count: usize,
    /// Values per call.
    pub(super) batch: usize,
    /// A run ends after this many values at the latest.
    pub(super) values_max: usize,
}

impl Writers {
    /// Creates the keys of `prefix` from index 0 for about `time`. Returns the round and the number of values.
    pub(super) async fn run(&self, prefix: &str, time: Duration) -> Result<(Round, usize), BenchError> {
        let next = Arc::new(AtomicUsize::new(0));
        let started = Instant::now();
        let mut tasks = JoinSet::new();
        for _ in 0..self.count {
            let writer = self.clone();
            let prefix = prefix.to_owned();
            let next = Arc::clone(&next);
            tasks.spawn(async move { writer.write(&prefix, &next, time).await });
        }
        let rounds = tasks.join_all().await.into_iter().collect::<Result<_, _>>()?;
        Ok((Round::concurrent(rounds, started.elapsed()), next.load(Ordering::Relaxed).min(self.values_max)))
    }

    async fn write(&self, prefix: &str, next: &AtomicUsize, time: Duration) -> Result<Round, BenchError> {
        let mut round = Round::default();
        while round.elapsed <= time {
            let first = next.fetch_add(self.batch, Ordering::Relaxed);
            let items = self.source.items(prefix, first..self.values_max.min(first + self.batch));
            if items.is_empty() {
                break;
            }
            let bytes = items.len() * self.source.size();
            let started = Instant::now();
            let results = self.namespace.put_many(items).await;
            round.add(bytes as f64, started.elapsed());
            check_puts(prefix, results)?;
        }
        Ok(round)
    }
}
