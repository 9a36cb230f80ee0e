//! Loads that store at a set rate: traces against an ideal LRU cache, and values that are read right after their put.
//!
//! A load here is a workload. Its rate is given as a turnover: the time in which it stores as much as the cache holds.

use super::{
    cache::{Cache, Shape, Tally, percent, slowest_row},
    traces::{Lru, Trace},
};
use crate::bench::{
    Session,
    error::BenchError,
    report::{Aim, Row, Unit},
};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The bytes per second that a trace stores.
const TRACE_RATE: f64 = 100.0 * 1024.0 * 1024.0;
/// The time in which a load stores as much as the cache holds, where every value is read at once.
const READ_TURNOVER: Duration = Duration::from_secs(8);
const TINY_TURNOVER: Duration = Duration::from_millis(100);
/// Turnovers before and during the measurement.
const TURNOVERS: usize = 2;
/// Samples of the memory's use per turnover.
const SAMPLES: usize = 16;
const READ_BATCH: usize = 8;
const POINTS_BELOW_LRU_MAX: f64 = 3.0;
const HELD_PERCENT_MIN: f64 = 93.0;
const MIXED_HELD_PERCENT_MIN: f64 = 90.0;

/// A load that keeps to its rate of stores, and catches up after a delay.
struct Paced {
    cache: Cache,
    values: usize,
    turnover: Duration,
    /// The stores of one phase.
    stores: usize,
}

/// One phase of a load.
struct Phase {
    tally: Tally,
    gib_per_second: f64,
    /// The mean share of the memory that held values, in percent.
    held: f64,
}

impl Paced {
    async fn start(
        session: &Session,
        case: &'static str,
        shape: Shape,
        turnover: Duration,
    ) -> Result<Self, BenchError> {
        let cache = Cache::start(&session.env, case, shape).await?;
        let values = shape.values();
        let (turnover, stores) =
            if session.tiny { (TINY_TURNOVER, values / 4) } else { (turnover, TURNOVERS * values) };
        Ok(Self { cache, values, turnover, stores })
    }

    async fn phase(
        &mut self,
        mut step: impl AsyncFnMut(&mut Cache) -> Result<(), BenchError>,
    ) -> Result<Phase, BenchError> {
        self.cache.tally = Tally::default();
        let began = Instant::now();
        let mut held = Vec::new();
        while self.cache.tally.stored < self.stores {
            step(&mut self.cache).await?;
            let stored = self.cache.tally.stored;
            if held.len() <= stored * SAMPLES / self.values {
                held.push(self.cache.held().await?);
            }
            sleep_until(began + self.turnover.mul_f64(stored as f64 / self.values as f64)).await;
        }
        let tally = self.cache.tally;
        let gib_per_second = self.cache.gib_per_second(tally.stored, began.elapsed());
        Ok(Phase { tally, gib_per_second, held: held.iter().sum::<f64>() / held.len() as f64 })
    }

    fn rate_row(&self, case: &str, phase: &Phase) -> Row {
        let offered = self.cache.gib_per_second(self.values, self.turnover);
        Row::cost(case, "put", Unit::GibPerSecond, phase.gib_per_second).against("offered", offered)
    }
}

/// Reads the requests of a trace and stores their misses.
pub(super) async fn replay(session: &mut Session, case: &'static str, shape: Shape) -> Result<(), BenchError> {
    let mut trace = Trace::zipf(shape.values());
    let turnover = Duration::from_secs_f64(shape.memory as f64 / TRACE_RATE);
    let mut paced = Paced::start(session, case, shape, turnover).await?;
    let mut ideal = Lru::new(shape.memory);
    let mut run = async || {
        let mut ideal_hits = 0;
        let step = async |cache: &mut Cache| {
            let request = trace.request();
            ideal_hits +=
                request.iter().filter(|number| ideal.access(**number, cache.source.size_of(**number))).count();
            cache.get_or_put(&request).await
        };
        paced.phase(step).await.map(|phase| (phase, ideal_hits))
    };
    let (warm_up, _) = run().await?;
    let (phase, ideal_hits) = run().await?;
    let ideal = percent(ideal_hits, phase.tally.gets);
    session.push(paced.rate_row(case, &phase));
    session.push(slowest_row(case, phase.tally.slowest.max(warm_up.tally.slowest)));
    let hits = phase.tally.hits_row(case).against("ideal LRU", ideal);
    session.push(hits.aiming(Aim::ValueAtLeast(ideal - POINTS_BELOW_LRU_MAX)));
    let least = if shape.mix.is_some() { MIXED_HELD_PERCENT_MIN } else { HELD_PERCENT_MIN };
    session.push(Row::cost(case, "memory", Unit::Percent, phase.held).aiming(Aim::ValueAtLeast(least)));
    paced.cache.stop().await
}

/// Reads every value right after its put, which leases it.
pub(super) async fn read_after_write(
    session: &mut Session,
    case: &'static str,
    shape: Shape,
) -> Result<(), BenchError> {
    let mut paced = Paced::start(session, case, shape, READ_TURNOVER).await?;
    let mut next = 0;
    let mut step = async |cache: &mut Cache| {
        let numbers = Vec::from_iter(next..next + READ_BATCH);
        next += READ_BATCH;
        cache.put(&numbers).await?;
        cache.get_or_put(&numbers).await
    };
    let warm_up = paced.phase(&mut step).await?;
    let phase = paced.phase(&mut step).await?;
    session.push(paced.rate_row(case, &phase));
    session.push(slowest_row(case, phase.tally.slowest.max(warm_up.tally.slowest)));
    session.push(phase.tally.hits_row(case));
    session.push(Row::cost(case, "memory", Unit::Percent, phase.held));
    paced.cache.stop().await
}
