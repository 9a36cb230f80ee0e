//! New values without a pause, while an eighth of the cache is read again and again.
//!
//! A cache is empty only for a second, so the reference is the median of three fresh clusters under the same load. The
//! slowest call includes the moment at which the cache becomes full.

use super::cache::{Cache, Shape, Tally, slowest_row};
use crate::bench::{
    Session,
    error::BenchError,
    report::{Aim, Row, Unit},
};
use std::mem;
use tokio::time::Instant;

/// A call has 1/N of the cache's values, and at most [`BATCH_MAX`].
const BATCH_DIVISOR: usize = 64;
const BATCH_MAX: usize = 128;
/// The first 1/N of the cache's values are hot: they are the ones that are read.
const HOT_DIVISOR: usize = 8;
const PUTS_PER_GET: usize = 4;
/// The cache counts as empty up to this share, in percent.
const EMPTY_PERCENT: usize = 70;
/// Multiples of `--seconds`: the time in which the cache becomes full, and the measurement.
const WARM_UP: u32 = 3;
const MEASURED: u32 = 10;
const RATIO_MIN: f64 = 0.8;

struct Flood {
    cache: Cache,
    batch: usize,
    hot: usize,
    /// The numbers of the next new value and of the next hot one.
    next: usize,
    next_hot: usize,
}

impl Flood {
    /// Starts a cache and fills it to [`EMPTY_PERCENT`]. Also returns the rate of that, after the hot values.
    async fn fill(session: &Session, case: &'static str, shape: Shape) -> Result<(Self, f64), BenchError> {
        let cache = Cache::start(&session.env, case, shape).await?;
        let batch = (shape.values() / BATCH_DIVISOR).min(BATCH_MAX);
        let hot = shape.values() / HOT_DIVISOR;
        let mut flood = Self { cache, batch, hot, next: 0, next_hot: 0 };
        flood.run_while(|next| next < hot).await?;
        flood.cache.tally = Tally::default();
        let rate = flood.run_while(|next| next < shape.values() * EMPTY_PERCENT / 100).await?;
        Ok((flood, rate))
    }

    /// Returns the rate of new values. `goes_on` gets the number of values so far.
    async fn run_while(&mut self, goes_on: impl Fn(usize) -> bool) -> Result<f64, BenchError> {
        let began = Instant::now();
        let first = self.next;
        while self.next == first || goes_on(self.next) {
            for _ in 0..PUTS_PER_GET {
                self.cache.put(&Vec::from_iter(self.next..self.next + self.batch)).await?;
                self.next += self.batch;
            }
            self.cache.get_or_put(&Vec::from_iter(self.next_hot..self.next_hot + self.batch)).await?;
            self.next_hot = (self.next_hot + self.batch) % self.hot;
        }
        Ok(self.cache.gib_per_second(self.next - first, began.elapsed()))
    }
}

pub(super) async fn run(session: &mut Session, case: &'static str, shape: Shape) -> Result<(), BenchError> {
    let (mut flood, rate) = Flood::fill(session, case, shape).await?;
    let mut empty = vec![rate];
    let slowest_empty = mem::take(&mut flood.cache.tally).slowest;
    let until = Instant::now() + session.timing.duration * WARM_UP;
    flood.run_while(|next| Instant::now() < until || next < 2 * shape.values()).await?;
    let slowest_filling = mem::take(&mut flood.cache.tally).slowest;
    let until = Instant::now() + session.timing.duration * MEASURED;
    let grants = flood.cache.grants();
    let full = flood.run_while(|_| Instant::now() < until).await?;
    let tally = flood.cache.tally;
    let held = flood.cache.held().await?;
    let slab_bytes = (tally.stored * shape.value_bytes) as f64 / (flood.cache.grants() - grants).max(1) as f64;
    flood.cache.stop().await?;
    for _ in 0..if session.tiny { 0 } else { 2 } {
        let (flood, rate) = Flood::fill(session, case, shape).await?;
        empty.push(rate);
        flood.cache.stop().await?;
    }
    empty.sort_by(f64::total_cmp);
    let rate = Row::cost(case, "put", Unit::GibPerSecond, full).against("empty", empty[empty.len() / 2]);
    session.push(rate.aiming(Aim::RatioAtLeast(RATIO_MIN)));
    let slowest = slowest_row(case, tally.slowest.max(slowest_filling));
    session.push(slowest.against("empty", slowest_empty.as_secs_f64() * 1e6));
    session.push(tally.hits_row(case));
    session.push(Row::cost(case, "memory", Unit::Percent, held));
    session.push(Row::cost(case, "slab", Unit::Bytes, slab_bytes));
    Ok(())
}
