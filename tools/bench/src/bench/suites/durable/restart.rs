//! Recovery after SIGKILL of every process, with the cluster's files evicted from the page cache.
//!
//! The clock starts with the processes, so the times include startup and elections.

use super::{
    MIB, NAMESPACE, Shape, Store,
    disk::{Appends, drop_from_page_cache},
    gib_per_second, wait_until,
};
use crate::bench::{
    Session,
    error::BenchError,
    report::{Aim, Row, Unit},
    values::{ValueSource, key},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quarry_client::{Availability, Key, Namespace};
use std::time::Duration;
use tokio::time::Instant;

const PREFIX: &str = "durable/restart";
const ROWS: [&str; 4] = ["present", "verified", "rate", "read-rate"];
const AIM: Duration = Duration::from_secs(5);
/// Concurrent reads, and the values in each.
const READERS: usize = 4;
const READ_BATCH: usize = 16;

pub(super) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let names = ROWS.map(|row| format!("{PREFIX}/{row}"));
    if !session.wants_any(&names) {
        return Ok(());
    }
    let (region_bytes, values) = if session.tiny { (64 * MIB, 8) } else { (1024 * MIB, 2048) };
    let source = ValueSource::new(MIB);
    let bytes = values * MIB;
    let appends = Appends { dir: &session.env.dir, source: &source, copies: 1, group: values, values_max: values };
    let raw = gib_per_second(bytes as f64, appends.read_back()?);

    let shape = Shape { copies: 2, region_bytes, journal_bytes: bytes + 2 * region_bytes };
    let Store { mut cluster, client, namespace } = Store::start(&session.env, shape).await?;
    source.write(&namespace, PREFIX, 0..values).await?;
    for member in cluster.handle().members() {
        cluster.handle_mut().kill(member).await?;
    }
    drop((namespace, client));
    drop_from_page_cache(cluster.handle().dir()).map_err(BenchError::io("evicting the cluster's files"))?;

    let keys: Vec<Key> = (0..values).map(|at| key(PREFIX, at)).collect();
    let started = Instant::now();
    // This waits for the new incarnations. Until then the shards describe the state before the crash.
    cluster.launch().await?;
    let client = cluster.client().await?;
    let namespace = client.namespace(NAMESPACE).await?;
    wait_until("all values to be present", async || are_present(&namespace, &keys).await).await?;
    let present = started.elapsed();
    verify(&namespace, &source, &keys).await?;
    let verified = started.elapsed();

    let micros = |time: Duration| time.as_secs_f64() * 1e6;
    let time = |name, time| Row::plain(name, Unit::Micros, micros(time)).aiming(Aim::ValueAtMost(micros(AIM)));
    let rate = |name, time| {
        Row::plain(name, Unit::GibPerSecond, gib_per_second(bytes as f64, time)).against("sequential read", raw)
    };
    let [present_row, verified_row, rate_row, read_rate_row] = names;
    session.push(time(present_row, present));
    session.push(time(verified_row, verified));
    session.push(rate(rate_row, verified).aiming(Aim::RatioAtLeast(0.8)));
    session.push(rate(read_rate_row, verified - present));
    Store { cluster, client, namespace }.stop().await
}

async fn are_present(namespace: &Namespace, keys: &[Key]) -> Result<bool, BenchError> {
    for (key, status) in keys.iter().zip(namespace.status_many(keys).await) {
        let status = status.map_err(|source| BenchError::Get { case: PREFIX.to_owned(), source })?;
        match status.map(|status| status.availability) {
            Some(Availability::Present) => {}
            None | Some(Availability::Lost) => {
                return Err(BenchError::Lost { case: PREFIX.to_owned(), key: key.to_string() });
            }
            Some(_) => return Ok(false),
        }
    }
    Ok(true)
}

/// Reads every value and compares it byte for byte.
async fn verify(namespace: &Namespace, source: &ValueSource, keys: &[Key]) -> Result<(), BenchError> {
    let reads = keys.chunks(READ_BATCH).enumerate().map(|(batch, keys)| async move {
        source.check(PREFIX, PREFIX, batch * READ_BATCH.., namespace.get_many(keys).await)
    });
    stream::iter(reads).buffer_unordered(READERS).try_collect().await
}
