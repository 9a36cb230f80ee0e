//! Calls about objects with one copy, one after the other: small objects, a large one, and ranges of it.
//!
//! A row is the time of all its calls. `tools/bench/breadth.py` makes the same calls to another store.

use super::key;
use crate::bench::{
    Session,
    error::BenchError,
    measure::{Measured, Round},
    report::{Row, Unit},
    suites::durable::{MIB, Shape, Store},
    values::{ValueSource, xorshift},
};
use bytes::Bytes;
use quarry_client::{ObjectKey, Objects, ObjectsSpec};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const ROWS: [&str; 5] = [
    "object/calls/put-small",
    "object/calls/get-small",
    "object/calls/put-large",
    "object/calls/get-large",
    "object/calls/ranges",
];
const SMALL_BYTES: usize = 2000;
const RANGE_BYTES: usize = 4096;

pub(super) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let (calls, large_bytes, rounds) = if session.tiny { (4, 8 * MIB, 1) } else { (200, 256 * MIB, super::ROUNDS) };
    let shape =
        Shape { copies: 1, region_bytes: 3 * large_bytes.max(32 * MIB), journal_bytes: 8 * large_bytes.max(32 * MIB) };
    let store = Store::start(&session.env, shape).await?;
    let objects = store.client.create_objects(ObjectsSpec::new("objects").copies(1)).await?;
    let large = ValueSource::new(large_bytes).value(0);
    let workload = Calls { objects, calls, small: ValueSource::new(SMALL_BYTES), large };
    let mut target = vec![0; large_bytes];

    let mut measured: [Measured; ROWS.len()] = Default::default();
    for round in 0..rounds {
        for (row, elapsed) in measured.iter_mut().zip(workload.round(round, &mut target).await?) {
            let mut round = Round::default();
            round.add(1.0, elapsed);
            row.add(round);
        }
    }
    for (case, measured) in ROWS.into_iter().zip(&measured) {
        session.push(Row::plain(case.to_owned(), Unit::Micros, Unit::Micros.of(measured)));
    }
    store.stop().await
}

struct Calls {
    objects: Objects,
    /// The number of small objects, and of ranges.
    calls: usize,
    small: ValueSource,
    large: Bytes,
}

impl Calls {
    /// Returns the time of each of the [`ROWS`].
    async fn round(&self, round: usize, target: &mut [u8]) -> Result<[Duration; ROWS.len()], BenchError> {
        let small_key = |at| key("small", round * self.calls + at);
        let started = Instant::now();
        for at in 0..self.calls {
            self.objects.put(small_key(at), self.small.value(at)).await?;
        }
        let put_small = started.elapsed();

        let started = Instant::now();
        for at in 0..self.calls {
            check(&small_key(at), self.objects.get(small_key(at)).await? == Some(self.small.value(at)))?;
        }
        let get_small = started.elapsed();

        let key = key("large", round);
        let started = Instant::now();
        self.objects.put(key.clone(), self.large.clone()).await?;
        let put_large = started.elapsed();

        target.fill(1);
        let started = Instant::now();
        let lost = || BenchError::Lost { case: "object".to_owned(), key: key.to_string() };
        let object = self.objects.open(key.clone()).await?.ok_or_else(lost)?;
        object.read_into(0, target).await?;
        let get_large = started.elapsed();
        check(&key, *target == *self.large)?;

        let mut random = 1 + round as u64;
        let started = Instant::now();
        for _ in 0..self.calls {
            let start = xorshift(&mut random) % (self.large.len() - RANGE_BYTES) as u64;
            let found = object.read(start..start + RANGE_BYTES as u64).await?;
            let start = usize::try_from(start).expect("the object is in memory");
            check(&key, *found == self.large[start..][..RANGE_BYTES])?;
        }
        let ranges = started.elapsed();

        self.objects.delete(key).await?;
        Ok([put_small, get_small, put_large, get_large, ranges])
    }
}

fn check(key: &ObjectKey, is_equal: bool) -> Result<(), BenchError> {
    if is_equal { Ok(()) } else { Err(BenchError::Different { case: "object".to_owned(), key: key.to_string() }) }
}
