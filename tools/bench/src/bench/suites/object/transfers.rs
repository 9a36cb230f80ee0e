//! Puts and gets of objects, in turn with the raw fabric and the raw disk. Each also reports its CPU time.

use super::{Bench, COPIES, key, rate, rate_row, read};
use crate::bench::{
    Session,
    cpu::CpuMeter,
    error::BenchError,
    measure::{Measured, Workload as _},
    raw_fabric::Raw,
    report::{Aim, Row, Unit},
    suites::durable::{MIB, disk::Appends},
    values::ValueSource,
};
use quarry_client::ObjectKey;
use quarry_fabric::baseline::TransferDirection::{Read, Write};
use std::time::Duration;
use tokio::task::JoinSet;

/// The put and the get of each number of [`STREAMS`].
pub(super) const ROWS: [&str; 4] =
    ["object/put/streams1", "object/get/streams1", "object/put/streams8", "object/get/streams8"];
const STREAMS: [usize; 2] = [1, 8];
/// The size of a raw fabric operation: a page's slot.
const OPERATION_BYTES: usize = 4 * MIB;
/// MiB per sync of the raw disk.
const GROUP: usize = 64;
/// The aims: the share of the slower of fabric and disk for a put, and that of the fabric for a get.
const PUT_RATIO: f64 = 0.8;
const GET_RATIO: f64 = 0.55;
/// The aims in CPU seconds per GiB.
const PUT_CPU: f64 = 2.4;
const GET_CPU: f64 = 1.2;

pub(super) async fn run(session: &mut Session, bench: &Bench) -> Result<(), BenchError> {
    let mut raw = Raw::start(128 * MIB)?;
    let write_depth = raw.best_depth(Write, OPERATION_BYTES)?;
    let read_depth = raw.best_depth(Read, OPERATION_BYTES)?;
    let dir = session.env.dir.clone();
    let source = ValueSource::new(MIB);
    let time = session.timing.round();
    let values_max = bench.data.len() / MIB;
    let mut disk = Appends { dir: &dir, source: &source, copies: COPIES, group: GROUP, values_max };

    for (streams, &[put_row, get_row]) in STREAMS.into_iter().zip(ROWS.as_chunks().0) {
        if !session.wants(put_row) && !session.wants(get_row) {
            continue;
        }
        let mut put = Sides::default();
        let mut get = Sides::default();
        let cluster = bench.store.cluster.handle();
        let mut put_cpu = CpuMeter::new(cluster).await?;
        let mut get_cpu = CpuMeter::new(cluster).await?;
        for round in 0..bench.rounds {
            let keys: Vec<_> = (0..streams).map(|stream| key(put_row, round * streams + stream)).collect();
            put.ours.add(metered(&mut put_cpu, bench.timed(put_all(bench, &keys))).await?);
            get.ours.add(metered(&mut get_cpu, bench.timed(get_all(bench, &keys))).await?);
            bench.delete(&keys).await?;

            // The client sends each copy itself.
            let mut writes = raw.workload(Write, OPERATION_BYTES, write_depth).round(time).await?;
            writes.amount /= f64::from(COPIES);
            put.fabric.add(writes);
            get.fabric.add(raw.workload(Read, OPERATION_BYTES, read_depth).round(time).await?);
            put.disk.add(disk.round(Duration::MAX).await?);
            get.disk.add(bench.round(disk.read_back()?));
        }
        let twice = |label: String| format!("{label}, {COPIES} copies");
        let [slower, fabric, disk] =
            put.rows(put_row, twice(raw.name(Write, write_depth)), twice("append + fdatasync".to_owned()));
        let put_rows = [slower.aiming(Aim::RatioAtLeast(PUT_RATIO)), fabric, disk];
        let [slower, fabric, disk] = get.rows(get_row, raw.name(Read, read_depth), "sequential read".to_owned());
        let get_rows = [slower, fabric.aiming(Aim::RatioAtLeast(GET_RATIO)), disk];
        let put_rows = put_rows.into_iter().chain(cpu_row(bench, put_row, &put_cpu, PUT_CPU));
        for row in put_rows.chain(get_rows).chain(cpu_row(bench, get_row, &get_cpu, GET_CPU)) {
            session.push(row);
        }
    }
    Ok(())
}

async fn metered<T>(meter: &mut CpuMeter, work: impl Future<Output = T>) -> T {
    meter.begin();
    let output = meter.call(work).await;
    meter.end();
    output
}

/// The mean of the rounds. `None` if the kernel does not count CPU time.
fn cpu_row(bench: &Bench, case: &str, meter: &CpuMeter, aim: f64) -> Option<Row> {
    let per_gib = meter.total_seconds()? * f64::from(1 << 30) / bench.data.len() as f64;
    Some(Row::plain(format!("{case}/cpu"), Unit::CpuSecondsPerGib, per_gib).aiming(Aim::ValueAtMost(aim)))
}

/// Puts an equal share of the data under each key, all at once.
async fn put_all(bench: &Bench, keys: &[ObjectKey]) -> Result<(), BenchError> {
    let mut tasks = JoinSet::new();
    for (key, share) in keys.iter().cloned().zip(bench.data.chunks(bench.data.len() / keys.len())) {
        let objects = bench.objects.clone();
        let share = bench.data.slice_ref(share);
        tasks.spawn(async move { objects.put(key, share).await.map(drop) });
    }
    Ok(tasks.join_all().await.into_iter().collect::<Result<(), _>>()?)
}

async fn get_all(bench: &Bench, keys: &[ObjectKey]) -> Result<(), BenchError> {
    let mut tasks = JoinSet::new();
    let length = bench.data.len() / keys.len();
    for key in keys.iter().cloned() {
        let objects = bench.objects.clone();
        tasks.spawn(async move { read(&objects, key, length).await });
    }
    tasks.join_all().await.into_iter().collect()
}

/// The rounds of one case and of its two references.
#[derive(Default)]
struct Sides {
    ours: Measured,
    fabric: Measured,
    disk: Measured,
}

impl Sides {
    /// The case against the slower reference, against the fabric, and against the disk.
    fn rows(&self, case: &str, fabric_label: String, disk_label: String) -> [Row; 3] {
        let slower = rate(&self.fabric).min(rate(&self.disk));
        [
            rate_row(case, &self.ours).against("the slower of fabric and disk", slower),
            rate_row(&format!("{case}/fabric"), &self.ours).against(fabric_label, rate(&self.fabric)),
            rate_row(&format!("{case}/disk"), &self.ours).against(disk_label, rate(&self.disk)),
        ]
    }
}
