//! Checks that a full journal on a full file system can be emptied and filled again.

use super::{
    store::{allocated_bytes, append},
    values,
};
use crate::client::{NAMESPACE, key};
use quarry_datanode::journal::{JournalError, Log, SimDisk};
use quarry_wire::{
    ids::{GrantId, Ordinal, ShardId, SlotIndex, WriterId},
    page::{Page, PageName},
    version::{HybridClock, Version},
};
use std::ops::RangeFrom;

/// Fills the journal and its file system. Then frees every second page, which needs cleaning, and then all pages. Each
/// time the journal must admit at least half as many pages as were freed.
pub(super) fn check(log: &mut Log, disk: &SimDisk) -> Result<(), String> {
    let mut slots = 0..;
    let mut cycle = |step| refill(log, step, &mut slots).map_err(|error| error.to_string());
    cycle(1)?;
    disk.set_size(allocated_bytes(disk));
    for step in [2, 1] {
        let (freed, admitted) = cycle(step)?;
        if admitted == 0 || admitted < freed / 2 {
            return Err(format!("only {admitted} pages fit after {freed} were forgotten"));
        }
    }
    Ok(())
}

/// Forgets one page in every `step`, and appends pages until there is no space. Returns both counts.
fn refill(log: &mut Log, step: usize, slots: &mut RangeFrom<u32>) -> Result<(usize, usize), JournalError> {
    let pages = log.contents().pages(None, usize::MAX);
    log.forget(pages.iter().step_by(step).map(|page| page.name.clone()))?;
    log.tick()?;
    let payload = [7; 600];
    let mut admitted = 0;
    let version = Version { clock: HybridClock::default(), writer: WriterId([0; 16]) };
    let grant = GrantId { shard: ShardId(1), sequence: Ordinal::default() };
    for slot in slots.map(SlotIndex) {
        let name = PageName { namespace: NAMESPACE, key: key(0), version, number: 0, grant, slot };
        match append(log, &Page { name, content: values::content(&payload) }, &payload) {
            Ok(()) => admitted += 1,
            Err(JournalError::NoSpace { .. }) => break,
            Err(error) => return Err(error),
        }
    }
    Ok((pages.len().div_ceil(step), admitted))
}
