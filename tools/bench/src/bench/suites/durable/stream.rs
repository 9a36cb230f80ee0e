//! Bulk writes of much more than the data node's memory, and the journal bytes that they cost.

use super::{MIB, Shape, Store, disk::Appends, gib_per_second, writers::Writers};
use crate::bench::{
    Session,
    error::BenchError,
    measure::Workload as _,
    report::{Aim, Row, Unit},
    values::ValueSource,
};
use quarry_client::PutOptions;
use std::time::Duration;

const RATE: &str = "durable/stream/rate";
const OVERHEAD: &str = "durable/stream/journal-bytes";
const WRITERS: usize = 64;

pub(super) async fn run(session: &mut Session) -> Result<(), BenchError> {
    if !session.wants_any(&[RATE, OVERHEAD].map(str::to_owned)) {
        return Ok(());
    }
    let (region_bytes, bytes) = if session.tiny { (32 * MIB, 48 * MIB) } else { (256 * MIB, session.stream_bytes) };
    let source = ValueSource::new(MIB);
    let values_max = bytes.div_ceil(MIB);
    let mut appends = Appends { dir: &session.env.dir, source: &source, copies: 1, group: WRITERS, values_max };
    let raw = appends.round(Duration::MAX).await?;
    let label = appends.label();

    // The journal keeps a part of its size for cleaning, and open grants reserve up to the size of the memory.
    let journal_bytes = bytes + bytes / 4 + 2 * region_bytes;
    let store = Store::start(&session.env, Shape { copies: 1, region_bytes, journal_bytes }).await?;
    let namespace = store.namespace.with_put_options(PutOptions::new().bulk(true));
    let writers = Writers { namespace, source, count: WRITERS, batch: 1, values_max };
    let (ours, _) = writers.run(RATE, Duration::MAX).await?;
    let overhead = store.journal().await?.written_bytes as f64 / ours.amount;

    let rate = Row::plain(RATE.to_owned(), Unit::GibPerSecond, gib_per_second(ours.amount, ours.elapsed));
    session.push(rate.against(label, gib_per_second(raw.amount, raw.elapsed)).aiming(Aim::RatioAtLeast(0.85)));
    session.push(Row::plain(OVERHEAD.to_owned(), Unit::BytesPerByte, overhead).aiming(Aim::ValueAtMost(1.02)));
    store.stop().await
}
