//! The time of a batch of gets when one of its two data nodes freezes in the middle of it.
//!
//! The benchmark stops a node with SIGSTOP at a random moment of a batch. The batch has "met" the freeze if a hedge won
//! or a read failed. Only those batches count, since the others no longer needed the node.

use crate::bench::{
    Session,
    bench_cluster::BenchCluster,
    error::BenchError,
    measure::{Measured, Round},
    report::{Aim, Row, Unit},
    values::{ValueSource, key, xorshift},
};
use quarry_client::{Client, Key, Namespace};
use rustix::process::{Pid, Signal, kill_process};
use std::{io, time::Duration};
use tokio::time::Instant;

const ROW: &str = "frozen/64KiB/batch100/p99.9";
const VALUES: usize = 100;
const REGION_BYTES: u64 = 256 << 20;
/// Freezes that a batch must have met, per second of `--seconds`.
const FREEZES_PER_SECOND: f64 = 100.0;
const FREEZES_MIN: f64 = 5.0;
/// Fewer freezes have no 99.9th percentile, so the row then shows their maximum and no verdict.
const VERDICT_FREEZES_MIN: f64 = 1_000.0;
/// Healthy batches between two freezes. They outlast the client's avoidance of the node.
const RECOVERY: Duration = Duration::from_millis(70);
/// A client that prefers the other node is replaced after this many freezes in a row that it did not meet.
const MISSES_MAX: u32 = 5;
const CLIENTS_MAX: u32 = 1_000;

pub(in crate::bench) async fn run(session: &mut Session) -> Result<(), BenchError> {
    if !session.wants(ROW) {
        return Ok(());
    }
    let cluster = BenchCluster::start(&session.env, 2, REGION_BYTES).await?;
    let writer = cluster.client().await?;
    let source = ValueSource::new(64 << 10);
    source.write(&cluster.namespace(&writer, "frozen", 2).await?, ROW, 0..VALUES).await?;
    writer.close().await?;
    let pids = cluster.handle().data_nodes().into_iter().filter_map(|node| cluster.handle().pid(node));
    let pids: Vec<Pid> = pids.filter_map(|pid| Pid::from_raw(pid.cast_signed())).collect();
    let wanted = FREEZES_MIN.max(session.timing.duration.as_secs_f64() * FREEZES_PER_SECOND);
    let mut frozen = Round::default();
    let mut healthy = Round::default();
    let mut random = 1;
    for pid in pids.into_iter().cycle().take(CLIENTS_MAX as usize) {
        let client = cluster.client().await?;
        let batch = Batch { namespace: client.namespace("frozen").await?.cached(), client: &client, source: &source };
        let mut misses = 0;
        while misses < MISSES_MAX && frozen.amount < wanted {
            let until = Instant::now() + RECOVERY;
            let mut usual = Duration::ZERO;
            while Instant::now() < until {
                usual = batch.read().await?;
                healthy.add(1.0, usual);
            }
            let after = usual * u32::try_from(xorshift(&mut random) % 100).expect("below 100") / 100;
            match batch.read_and_freeze(pid, after).await? {
                Some(took) => {
                    frozen.add(1.0, took);
                    misses = 0;
                }
                None => misses += 1,
            }
        }
        client.close().await?;
        if frozen.amount >= wanted {
            break;
        }
    }
    let has_verdict = frozen.amount >= VERDICT_FREEZES_MIN;
    let mut ours = Measured::default();
    let mut reference = Measured::default();
    ours.add(frozen);
    reference.add(healthy);
    let row = Row { value: ours.percentile_us(0.999), ..Row::alone(ROW, Unit::Micros, &ours)? };
    let row = row.against(format!("healthy nodes; {} freezes", ours.calls()), reference.percentile_us(0.999));
    session.push(if has_verdict { row.aiming(Aim::ValueAtMost(25_000.0)) } else { row });
    cluster.stop().await
}

struct Batch<'a> {
    client: &'a Client,
    namespace: Namespace,
    source: &'a ValueSource,
}

impl Batch<'_> {
    /// Reads and checks all values, and returns the time of the call.
    async fn read(&self) -> Result<Duration, BenchError> {
        let keys: Vec<Key> = (0..VALUES).map(|at| key(ROW, at)).collect();
        let started = Instant::now();
        let got = self.namespace.get_many(&keys).await;
        let took = started.elapsed();
        self.source.check(ROW, ROW, 0..VALUES, got).map(|()| took)
    }

    /// Stops the process `after` the start of the batch. Returns `None` if no read was left waiting for it.
    async fn read_and_freeze(&self, pid: Pid, after: Duration) -> Result<Option<Duration>, BenchError> {
        let signal = move |signal| kill_process(pid, signal).map_err(io::Error::from);
        let met = || self.client.hedge_stats().wins + self.client.stats().fabric_failures;
        let met_before = met();
        let freeze = tokio::task::spawn_blocking(move || {
            #[expect(clippy::disallowed_methods, reason = "the runtime's timers are too coarse for one batch")]
            std::thread::sleep(after);
            signal(Signal::STOP)
        });
        let took = self.read().await;
        let stopped = freeze.await.map_err(io::Error::from).flatten();
        stopped.and_then(|()| signal(Signal::CONT)).map_err(BenchError::io("a signal to a data node"))?;
        let took = took?;
        if met() > met_before { Ok(Some(took)) } else { Ok(None) }
    }
}
