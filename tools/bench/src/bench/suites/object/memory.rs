//! The growth of resident memory while one object is put, uploaded and read.

use super::{Bench, read};
use crate::bench::{
    Session,
    error::BenchError,
    machine::value_of,
    report::{Aim, Row, Unit},
};
use std::{fs, io, process};

pub(super) const ROWS: [&str; 2] = ["object/memory/client", "object/memory/datanode"];
/// The most growth that each of [`ROWS`] aims for. A data node also fills its staging area.
const AIM_BYTES: [u32; 2] = [256 << 20, (256 + 128) << 20];

pub(super) async fn run(session: &mut Session, bench: &Bench) -> Result<(), BenchError> {
    let cluster = bench.store.cluster.handle();
    let nodes = cluster.data_nodes().into_iter().filter_map(|node| cluster.pid(node));
    let nodes = nodes.map(Peak::reset).collect::<Result<_, _>>()?;
    let client = vec![Peak::reset(process::id())?];

    let key = bench.put("object/memory", 0).await?;
    bench.upload(&key).await?;
    read(&bench.objects, key.clone(), bench.data.len()).await?;

    for ((case, aim), peaks) in ROWS.into_iter().zip(AIM_BYTES).zip([client, nodes]) {
        let most = peaks.iter().try_fold(0, |most, peak| peak.growth().map(|bytes| bytes.max(most)))?;
        session.push(Row::plain(case.to_owned(), Unit::Bytes, most as f64).aiming(Aim::ValueAtMost(aim.into())));
    }
    bench.delete(&[key]).await
}

/// The kernel's high-water mark of a process's resident memory.
struct Peak {
    pid: u32,
    start_bytes: u64,
}

impl Peak {
    fn reset(pid: u32) -> Result<Self, BenchError> {
        // Writing 5 to `clear_refs` resets the high-water mark to the current size.
        fs::write(format!("/proc/{pid}/clear_refs"), "5").map_err(BenchError::io("resetting a memory peak"))?;
        Ok(Self { pid, start_bytes: mark(pid)? })
    }

    fn growth(&self) -> Result<u64, BenchError> {
        Ok(mark(self.pid)?.saturating_sub(self.start_bytes))
    }
}

fn mark(pid: u32) -> Result<u64, BenchError> {
    let file = format!("/proc/{pid}/status");
    let kib = value_of(&file, "VmHWM").and_then(|text| text.strip_suffix(" kB")?.parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| BenchError::io(file)(io::Error::other("it has no VmHWM line")))
}
