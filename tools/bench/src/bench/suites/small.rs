//! `quarry bench small`: compares batches of small values, typical of inference servers, with Redis.

use crate::bench::{
    Session,
    baselines::redis::{Calls, NOT_INSTALLED, Persistence, Redis},
    bench_cluster::{BenchCluster, delete},
    error::BenchError,
    measure::{Measured, Round, Workload, alone, alternate},
    report::{Row, Unit},
    values::{ValueSource, check_puts, key},
};
use quarry_client::{Client, Key, Namespace, Options};
use std::time::Duration;
use tokio::time::Instant;

/// Bytes per value.
const SIZE: usize = 4 << 10;
/// Values per call.
const BATCH: usize = 100;
/// Batches written in advance. A cold round ends early once it has read them all.
const BATCHES: usize = 200;
/// Batches that a warm round cycles through.
const WARM_BATCHES: usize = 20;
/// The number of slabs that a shuffled batch spans.
const SLABS: usize = 100;
/// The slab size limit for the shuffled case, so that each slab holds only a few values.
const SMALL_SLAB_BYTES: u64 = 8 * (4 << 10);
/// Enough values to fill at least [`SLABS`] small slabs.
const SHUFFLED_VALUES: usize = 16 * SLABS;
/// Memory of each data node.
const REGION_BYTES: u64 = 1 << 30;
/// The values of [`REGION_BYTES`] and [`PUT_BYTES`] with `--tiny`.
const TINY_REGION_BYTES: u64 = 256 << 20;
const TINY_PUT_BYTES: u64 = 8 << 20;
/// Once a put case has written this much, each remaining round makes only one call.
const PUT_BYTES: u64 = 256 << 20;

const GET_WARM: &str = "get/4KiB/batch100/warm";
const GET_COLD: &str = "get/4KiB/batch100/cold";
const GET_SHUFFLED: &str = "get/4KiB/batch100/shuffled100slabs/warm";
const PUTS: [(u8, &str); 2] = [(1, "put/4KiB/batch100/copies1"), (2, "put/4KiB/batch100/copies2")];

pub(crate) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let cases: Vec<String> =
        [GET_WARM, GET_COLD, GET_SHUFFLED].into_iter().chain(PUTS.map(|(_, case)| case)).map(str::to_owned).collect();
    if !session.wants_any(&cases) {
        return Ok(());
    }
    let (region_bytes, put_bytes) =
        if session.tiny { (TINY_REGION_BYTES, TINY_PUT_BYTES) } else { (REGION_BYTES, PUT_BYTES) };
    let cluster = BenchCluster::start(&session.env, 2, region_bytes).await?;
    let redis = Redis::start(cluster.handle().dir(), Persistence::Off).await?;
    let bench = Bench { cluster: &cluster, redis: redis.as_ref(), source: ValueSource::new(SIZE), put_bytes };
    Box::pin(bench.gets(session)).await?;
    Box::pin(bench.puts(session)).await?;
    drop(redis);
    cluster.stop().await
}

struct Bench<'a> {
    cluster: &'a BenchCluster,
    redis: Option<&'a Redis>,
    source: ValueSource,
    put_bytes: u64,
}

impl Bench<'_> {
    /// Measures a case against the equivalent Redis call, or alone if Redis is not installed.
    async fn against_redis(
        &self,
        session: &mut Session,
        case: &str,
        ours: &mut impl Workload,
        calls: impl FnOnce(&Redis) -> Result<(Calls, &'static str), BenchError>,
    ) -> Result<(), BenchError> {
        let row = match self.redis {
            Some(redis) => {
                let (mut theirs, call) = calls(redis)?;
                let (ours, theirs) = alternate(session.timing, ours, &mut theirs).await?;
                let reference = format!("Redis {} {call}", redis.version());
                Row::compared(case, Unit::Micros, &ours, reference, &theirs)?
            }
            None => {
                let ours: Measured = alone(session.timing, ours).await?;
                Row::alone(case, Unit::Micros, &ours)?.without_reference(NOT_INSTALLED)
            }
        };
        session.push(row);
        Ok(())
    }

    async fn gets(&self, session: &mut Session) -> Result<(), BenchError> {
        let mget = |redis: &Redis| {
            redis.set(&self.source, BATCH, WARM_BATCHES)?.once_each()?;
            Ok((redis.get(&self.source, BATCH, WARM_BATCHES)?, "MGET 100"))
        };
        let client = self.cluster.client().await?;
        let namespace = self.cluster.namespace(&client, "gets", 1).await?;
        if session.wants(GET_WARM) || session.wants(GET_COLD) {
            self.source.write(&namespace, "b", 0..BATCH * BATCHES).await?;
        }
        if session.wants(GET_WARM) {
            let batches: Vec<Batch> = (0..WARM_BATCHES).map(Batch::of).collect();
            let mut ours = Warm { case: GET_WARM, source: &self.source, namespace: &namespace, batches, next: 0 };
            self.against_redis(session, GET_WARM, &mut ours, mget).await?;
        }
        if session.wants(GET_COLD) {
            self.source.write(&namespace, "warm-up", 0..1).await?;
            let mut ours = Cold { source: &self.source, cluster: self.cluster };
            self.against_redis(session, GET_COLD, &mut ours, mget).await?;
        }
        if session.wants(GET_SHUFFLED) {
            let writer =
                self.cluster.client_with(|options| Options { slab_bytes_max: SMALL_SLAB_BYTES, ..options }).await?;
            let written = writer.namespace("gets").await?;
            self.source.write(&written, "s", 0..SHUFFLED_VALUES).await?;
            writer.close().await?;
            let mut ours = Warm {
                case: GET_SHUFFLED,
                source: &self.source,
                namespace: &namespace,
                batches: (0..SHUFFLED_VALUES / SLABS).map(Batch::shuffled).collect(),
                next: 0,
            };
            self.against_redis(session, GET_SHUFFLED, &mut ours, mget).await?;
        }
        Ok(client.close().await?)
    }

    async fn puts(&self, session: &mut Session) -> Result<(), BenchError> {
        let set = |redis: &Redis| Ok((redis.set(&self.source, BATCH, WARM_BATCHES)?, "MSET 100, nothing synced"));
        for (copies, case) in PUTS {
            if !session.wants(case) {
                continue;
            }
            self.cluster.wait_for_space(2 * self.put_bytes).await?;
            let client = self.cluster.client().await?;
            let namespace = self.cluster.namespace(&client, &format!("puts-{copies}"), copies).await?;
            let mut ours = Puts {
                case,
                source: &self.source,
                namespace: &namespace,
                written: Vec::new(),
                put_bytes: self.put_bytes,
            };
            self.against_redis(session, case, &mut ours, set).await?;
            delete(&namespace, &ours.written).await?;
            client.close().await?;
        }
        Ok(())
    }
}

/// The value indices and keys of one call.
struct Batch {
    prefix: &'static str,
    numbers: Vec<usize>,
    keys: Vec<Key>,
}

impl Batch {
    fn new(prefix: &'static str, numbers: Vec<usize>) -> Self {
        let keys = numbers.iter().map(|at| key(prefix, *at)).collect();
        Self { prefix, numbers, keys }
    }
    /// Consecutively written values.
    fn of(number: usize) -> Self {
        Self::new("b", (number * BATCH..(number + 1) * BATCH).collect())
    }
    /// One value from each of 100 slabs, in scrambled order.
    fn shuffled(number: usize) -> Self {
        let stride = SHUFFLED_VALUES / SLABS;
        // 37 is coprime to 100, so each slab occurs once.
        Self::new("s", (0..SLABS).map(|at| at * 37 % SLABS * stride + number).collect())
    }
}

/// Gets that use cached descriptors with valid leases.
struct Warm<'a> {
    case: &'static str,
    source: &'a ValueSource,
    namespace: &'a Namespace,
    batches: Vec<Batch>,
    next: usize,
}

impl Workload for Warm<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        // Renew leases that may have expired during the baseline's round.
        for batch in &self.batches {
            let got = self.namespace.get_many(&batch.keys).await;
            self.source.check(self.case, batch.prefix, batch.numbers.iter().copied(), got)?;
        }
        let mut round = Round::default();
        let until = Instant::now() + time.min(WARM_ROUND_MAX);
        loop {
            let batch = &self.batches[self.next];
            self.next = (self.next + 1) % self.batches.len();
            let started = Instant::now();
            let got = self.namespace.get_many(&batch.keys).await;
            round.add(BATCH as f64, started.elapsed());
            self.source.check(self.case, batch.prefix, batch.numbers.iter().copied(), got)?;
            if Instant::now() >= until {
                return Ok(round);
            }
        }
    }
}

/// Keeps a round within the leases acquired before it.
const WARM_ROUND_MAX: Duration = Duration::from_secs(2);

/// Gets of uncached keys over already open connections.
struct Cold<'a> {
    source: &'a ValueSource,
    cluster: &'a BenchCluster,
}

impl Workload for Cold<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let client: Client = self.cluster.client().await?;
        let namespace = client.namespace("gets").await?;
        self.source.check(GET_COLD, "warm-up", 0..1, namespace.get_many(&[key("warm-up", 0)]).await)?;
        let mut round = Round::default();
        let until = Instant::now() + time;
        for number in 0..BATCHES {
            let batch = Batch::of(number);
            let started = Instant::now();
            let got = namespace.get_many(&batch.keys).await;
            round.add(BATCH as f64, started.elapsed());
            self.source.check(GET_COLD, batch.prefix, batch.numbers, got)?;
            if Instant::now() >= until {
                break;
            }
        }
        client.close().await?;
        Ok(round)
    }
}

/// Puts of new keys.
struct Puts<'a> {
    case: &'static str,
    source: &'a ValueSource,
    namespace: &'a Namespace,
    written: Vec<Key>,
    put_bytes: u64,
}

impl Workload for Puts<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let mut round = Round::default();
        let until = Instant::now() + time;
        loop {
            let first = self.written.len();
            let items = self.source.items("p", first..first + BATCH);
            self.written.extend(items.iter().map(|item| item.key.clone()));
            let started = Instant::now();
            let results = self.namespace.put_many(items).await;
            round.add(BATCH as f64, started.elapsed());
            check_puts(self.case, results)?;
            if Instant::now() >= until || (self.written.len() * SIZE) as u64 >= self.put_bytes {
                return Ok(round);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn shuffled_batches_span_all_slabs_and_cover_all_values() {
        let stride = SHUFFLED_VALUES / SLABS;
        let mut all = BTreeSet::new();
        for number in 0..stride {
            let numbers = Batch::shuffled(number).numbers;
            let parts: BTreeSet<usize> = numbers.iter().map(|at| at / stride).collect();
            assert_eq!(parts.len(), SLABS);
            all.extend(numbers);
        }
        assert_eq!(all.len(), SHUFFLED_VALUES);
    }

    // A slab must hold no more values than the stride of a shuffled batch.
    const _: () = assert!(SMALL_SLAB_BYTES / SIZE as u64 <= (SHUFFLED_VALUES / SLABS) as u64);
}
