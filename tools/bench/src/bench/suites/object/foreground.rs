//! The p99 of single cache reads during an upload, against reads for the same time with no upload running.
//!
//! A second row has the upload's rate. The upload has no rate limit, and does not yield to the reads because a persist
//! waits for it.

use super::{Bench, rate_row};
use crate::bench::{
    Session,
    error::BenchError,
    measure::{Measured, Round},
    report::{Row, Unit},
    values::{ValueSource, key},
};
use quarry_client::Namespace;
use std::cell::Cell;
use tokio::time::Instant;

pub(super) const ROW: &str = "object/foreground/64KiB/p99";
const UPLOAD_ROW: &str = "object/foreground/upload";
const VALUES: usize = 64;
/// Keeps each upload short: the host's speed drifts, so the reads with and without it must be close in time.
const OBJECT_BYTES_MAX: usize = 32 << 20;
const TURNS_PER_ROUND: usize = 4;

pub(super) async fn run(session: &mut Session, bench: &Bench) -> Result<(), BenchError> {
    let namespace = bench.store.cluster.namespace(&bench.store.client, "cache", 1).await?;
    let source = ValueSource::new(64 << 10);
    source.write(&namespace, ROW, 0..VALUES).await?;
    let data = bench.data.slice(..bench.data.len().min(OBJECT_BYTES_MAX));
    let [mut busy, mut idle, mut uploads] = <[Measured; 3]>::default();
    for round in 0..bench.rounds * TURNS_PER_ROUND {
        let key = bench.objects.put(super::key(ROW, round), data.clone()).await?.key;
        // This pass fetches the descriptors.
        reads(&namespace, &source, |_| true).await?;
        let is_uploaded = Cell::new(false);
        let upload = async {
            let result = bench.timed(bench.upload(&key)).await;
            is_uploaded.set(result.is_ok());
            result
        };
        let (upload, during) = tokio::try_join!(upload, reads(&namespace, &source, |_| is_uploaded.get()))?;
        idle.add(reads(&namespace, &source, |round| round.elapsed >= during.elapsed).await?);
        busy.add(during);
        uploads.add(Round { amount: data.len() as f64, ..upload });
        bench.delete(&[key]).await?;
    }
    let row = Row { value: busy.percentile_us(0.99), ..Row::alone(ROW, Unit::Micros, &busy)? };
    session.push(row.against("without an upload", idle.percentile_us(0.99)));
    session.push(rate_row(UPLOAD_ROW, &uploads));
    Ok(())
}

/// Reads each value once, and then continues until `is_done`.
async fn reads(
    namespace: &Namespace,
    source: &ValueSource,
    is_done: impl Fn(&Round) -> bool,
) -> Result<Round, BenchError> {
    let mut round = Round::default();
    while round.latencies.len() < VALUES || !is_done(&round) {
        let at = round.latencies.len() % VALUES;
        let key = key(ROW, at);
        let started = Instant::now();
        let got = namespace.get(key).await;
        round.add(1.0, started.elapsed());
        source.check_one(ROW, ROW, at, got)?;
    }
    Ok(round)
}
