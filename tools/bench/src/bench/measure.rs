//! Runs workloads in rounds and computes median rates and latency percentiles.
//!
//! Compared workloads alternate within one run, so background load affects both. The first round of each is a warm-up
//! and is discarded.

use super::error::BenchError;
use std::{panic::resume_unwind, thread, time::Duration};
use tokio::time::Instant;

/// Measured rounds per workload.
const ROUNDS: u32 = 5;

/// How long a case is measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Timing {
    /// The total measured time per workload.
    pub(crate) duration: Duration,
}

impl Timing {
    /// The duration of one round.
    pub(crate) fn round(self) -> Duration {
        self.duration / ROUNDS
    }
}

/// The result of one round of a workload.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Round {
    /// The work done, in the unit of the rate: bytes, values or calls.
    pub(crate) amount: f64,
    pub(crate) elapsed: Duration,
    /// One entry per call.
    pub(crate) latencies: Vec<Duration>,
}

impl Round {
    /// Records a sequential call that did `amount` of work.
    pub(crate) fn add(&mut self, amount: f64, took: Duration) {
        self.amount += amount;
        self.elapsed += took;
        self.latencies.push(took);
    }

    /// Combines rounds that ran at the same time, within `elapsed`.
    pub(crate) fn concurrent(rounds: Vec<Self>, elapsed: Duration) -> Self {
        let amount = rounds.iter().map(|round| round.amount).sum();
        Self { amount, elapsed, latencies: rounds.into_iter().flat_map(|round| round.latencies).collect() }
    }
}

/// Runs a blocking round for each of `inputs` on its own thread, and combines them.
pub(crate) fn in_threads<T: Send>(
    inputs: impl IntoIterator<Item = T>,
    run: impl Fn(T) -> Result<Round, BenchError> + Sync,
) -> Result<Round, BenchError> {
    let run = &run;
    let started = Instant::now();
    let rounds: Result<_, _> = tokio::task::block_in_place(|| {
        thread::scope(|scope| {
            let threads: Vec<_> = inputs.into_iter().map(|input| scope.spawn(move || run(input))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
        })
    });
    Ok(Round::concurrent(rounds?, started.elapsed()))
}

/// An operation that can be measured in rounds.
pub(crate) trait Workload {
    /// Runs for about `time`, making at least one call.
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError>;
}

/// The measured rounds of one workload.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Measured {
    rates: Vec<f64>,
    latencies: Vec<Duration>,
}

impl Measured {
    pub(crate) fn add(&mut self, round: Round) {
        self.rates.push(round.amount / round.elapsed.as_secs_f64());
        self.latencies.extend(round.latencies);
    }

    /// The median of the rounds' rates, per second.
    pub(crate) fn rate(&self) -> f64 {
        let mut rates = self.rates.clone();
        rates.sort_by(f64::total_cmp);
        rates.get(rates.len() / 2).copied().unwrap_or(f64::NAN)
    }

    /// The latency within which `share` (0 to 1) of the calls ended, in microseconds.
    pub(crate) fn percentile_us(&self, share: f64) -> f64 {
        let mut latencies = self.latencies.clone();
        latencies.sort_unstable();
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a share of a small count")]
        let rank = (latencies.len() as f64 * share).ceil() as usize;
        latencies.get(rank.saturating_sub(1)).map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e6)
    }

    pub(crate) fn calls(&self) -> usize {
        self.latencies.len()
    }
}

/// Measures one workload.
pub(crate) async fn alone(timing: Timing, workload: &mut impl Workload) -> Result<Measured, BenchError> {
    workload.round(timing.round()).await?;
    let mut measured = Measured::default();
    for _ in 0..ROUNDS {
        measured.add(workload.round(timing.round()).await?);
    }
    Ok(measured)
}

/// Measures two workloads in alternating rounds.
pub(crate) async fn alternate(
    timing: Timing,
    ours: &mut impl Workload,
    theirs: &mut impl Workload,
) -> Result<(Measured, Measured), BenchError> {
    ours.round(timing.round()).await?;
    theirs.round(timing.round()).await?;
    let mut our_results = Measured::default();
    let mut their_results = Measured::default();
    for _ in 0..ROUNDS {
        our_results.add(ours.round(timing.round()).await?);
        their_results.add(theirs.round(timing.round()).await?);
    }
    Ok((our_results, their_results))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls that take 1, 2, 3, .. microseconds, two in each round.
    #[derive(Default)]
    struct Growing(u64);

    impl Workload for Growing {
        async fn round(&mut self, _: Duration) -> Result<Round, BenchError> {
            let mut round = Round::default();
            for _ in 0..2 {
                self.0 += 1;
                round.add(1.0, Duration::from_micros(self.0));
            }
            Ok(round)
        }
    }

    #[tokio::test]
    async fn warm_up_is_not_counted_and_the_rate_is_the_median_of_rounds() {
        let timing = Timing { duration: Duration::from_millis(1) };
        let (ours, theirs) = alternate(timing, &mut Growing::default(), &mut Growing::default()).await.unwrap();
        assert_eq!(ours, theirs);
        // Rounds of (3, 4), (5, 6), .. (11, 12) microseconds; the third is the median.
        assert_eq!(ours.calls(), 10);
        assert!((ours.rate() - 2.0 / 15e-6).abs() < 1.0, "{}", ours.rate());
        assert!((ours.percentile_us(0.5) - 7.0).abs() < 1e-9);
        assert!((ours.percentile_us(0.0) - 3.0).abs() < 1e-9);
        assert!((ours.percentile_us(1.0) - 12.0).abs() < 1e-9);
        assert_eq!(alone(timing, &mut Growing::default()).await.unwrap(), ours);
    }

    #[test]
    fn an_empty_measurement_is_nan() {
        assert!(Measured::default().rate().is_nan());
        assert!(Measured::default().percentile_us(0.5).is_nan());
    }
}
