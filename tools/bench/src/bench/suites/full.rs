//! A cache that is full: its rate of stores, its slowest call, its hit rate and how much of its memory holds values.
//!
//! Readers store their misses again, as inference servers do. A refused put or a write that loses its lane is an error.

mod cache;
mod paced;
mod traces;

use crate::bench::{Session, error::BenchError};
use cache::Shape;

pub(in crate::bench) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let (memory, value_bytes) = if session.tiny { (64 << 20, 64 << 10) } else { (2 << 30, 1 << 20) };
    let plain = Shape { memory, value_bytes, mix: None };
    if session.wants("full/zipf") {
        paced::replay(session, "full/zipf", plain).await?;
    }
    let mixes =
        [("full/mixed/narrow", value_bytes, 2 * value_bytes), ("full/mixed/wide", value_bytes / 16, 8 * value_bytes)];
    for (case, least, most) in mixes {
        if session.wants(case) {
            let shape = Shape { memory: plain.memory / 2, ..plain }.mixed(least, most);
            paced::replay(session, case, shape).await?;
        }
    }
    if session.wants("full/read-after-write") {
        paced::read_after_write(session, "full/read-after-write", plain).await?;
    }
    Ok(())
}
