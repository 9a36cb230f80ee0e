//! `quarry bench meta`: the time from killing a shard leader to the completion of the first put started afterwards.

use crate::bench::{
    Session,
    bench_cluster::BenchCluster,
    error::BenchError,
    measure::{Measured, Round},
    report::{Row, Unit},
};
use crate::cluster::FIRST_SHARD;
use bytes::Bytes;
use quarry_client::Namespace;
use std::time::Duration;
use tokio::{sync::watch, time::Instant};

const CASE: &str = "outage/leader-kill";
const KILLS: u32 = 12;
/// Timeout for the cluster to recover from a kill.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const REGION_BYTES: u64 = 256 << 20;
/// Undisturbed writing time between kills.
const KILL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs on a dedicated cluster. Skipped with `--tiny`, because each failover takes seconds.
pub(crate) async fn run(session: &mut Session) -> Result<(), BenchError> {
    if session.tiny || !session.wants(CASE) {
        return Ok(());
    }
    let timeout = session.env.launcher.election_timeout_max;
    let mut cluster = BenchCluster::start_with(&session.env, 2, REGION_BYTES, Some(1)).await?;
    let client = cluster.client().await?;
    let namespace = cluster.namespace(&client, "outage", 1).await?;
    let (last, puts) = watch::channel(None);
    let writer = tokio::spawn(write(namespace, last));
    let measured = measure_failovers(&mut cluster, puts).await;
    writer.abort();
    let measured = measured?;
    client.close().await?;
    let row = Row::alone(CASE, Unit::Micros, &measured)?;
    session.push(row.against("the longest election timeout", timeout.as_secs_f64() * 1e6));
    cluster.stop().await
}

/// The start and end time of the latest put, or its error.
type LastPut = Option<Result<(Instant, Instant), String>>;

/// Puts small values sequentially and publishes each result. Stops on an error or when the receiver is dropped.
async fn write(namespace: Namespace, last: watch::Sender<LastPut>) {
    for number in 0_u32.. {
        let started = Instant::now();
        let put = namespace.put(format!("outage/{number}"), Bytes::from_static(&[7; 256])).await;
        let result = put.map(|_| (started, Instant::now())).map_err(|error| error.to_string());
        let failed = result.is_err();
        if last.send(Some(result)).is_err() || failed {
            break;
        }
    }
}

async fn measure_failovers(
    cluster: &mut BenchCluster,
    mut puts: watch::Receiver<LastPut>,
) -> Result<Measured, BenchError> {
    let mut measured = Measured::default();
    for _ in 0..KILLS {
        first_since(&mut puts, Instant::now() + KILL_INTERVAL).await?;
        let leader = cluster.handle().leader(FIRST_SHARD, READY_TIMEOUT).await?;
        let killed = Instant::now();
        cluster.handle_mut().kill(leader).await?;
        let ended = first_since(&mut puts, killed).await?;
        let mut round = Round::default();
        round.add(1.0, ended - killed);
        measured.add(round);
        cluster.handle_mut().restart(leader)?;
        cluster.handle_mut().wait_ready(READY_TIMEOUT).await?;
    }
    Ok(measured)
}

/// Waits for a put that started at or after `since` and returns its end time.
async fn first_since(puts: &mut watch::Receiver<LastPut>, since: Instant) -> Result<Instant, BenchError> {
    let started =
        |put: &LastPut| put.as_ref().is_some_and(|put| put.as_ref().map_or(true, |(started, _)| *started >= since));
    let found = tokio::time::timeout(READY_TIMEOUT, puts.wait_for(started)).await;
    let result = match found {
        Ok(Ok(put)) => put.clone(),
        Ok(Err(_)) => Some(Err("the writer ended".to_owned())),
        Err(_) => Some(Err(format!("no put within {READY_TIMEOUT:?}"))),
    };
    match result {
        Some(Ok((_, ended))) => Ok(ended),
        Some(Err(why)) => Err(BenchError::Outage { why }),
        None => Err(BenchError::Outage { why: "no put yet".to_owned() }),
    }
}
