//! Checks that a full journal on a full file system can be emptied and filled again, and can retire a data key.

use super::{
    store::{allocated_bytes, append},
    values,
};
use crate::client::{NAMESPACE, key};
use quarry_datanode::journal::{Disk as _, JournalError, Log, SimDisk};
use quarry_encryption::KeyStore;
use quarry_wire::{
    ids::{GrantId, Ordinal, ShardId, SlotIndex, WriterId},
    page::{Page, PageName},
    version::{HybridClock, Version},
};
use std::ops::RangeFrom;

/// Fills the journal and its file system. Then frees every second page, which needs cleaning, and then all pages. Each
/// time the journal must admit at least half as many pages as were freed.
pub(super) fn check(log: &mut Log, disk: &SimDisk, keys: Option<&KeyStore>) -> Result<(), String> {
    let mut slots = 0..;
    let mut cycle = |log: &mut Log, step| refill(log, step, &mut slots).map_err(|error| error.to_string());
    cycle(log, 1)?;
    if let Some(keys) = keys {
        rotate(log, keys, || {})?;
        // Remove the damaged files that the journal keeps as evidence: encrypting them again would need free space.
        for file in disk.list().expect("listing never fails").keys().filter(|file| file.contains(".damaged")) {
            disk.remove(file).map_err(|error| error.to_string())?;
        }
        rotate(log, keys, || disk.set_size(allocated_bytes(disk)))?;
    }
    disk.set_size(allocated_bytes(disk));
    for step in [2, 1] {
        let (freed, admitted) = cycle(log, step)?;
        if admitted == 0 || admitted < freed / 2 {
            return Err(format!("only {admitted} pages fit after {freed} were forgotten"));
        }
    }
    Ok(())
}

/// Makes a new data key current, calls `after_rotation`, and runs background work until no file needs another key.
fn rotate(log: &mut Log, keys: &KeyStore, after_rotation: impl FnOnce()) -> Result<(), String> {
    keys.destroy_unused(|key| log.contents().usage().by_key.contains_key(&key)).map_err(|error| error.to_string())?;
    let current = keys.rotate().map_err(|error| error.to_string())?;
    after_rotation();
    for _ in 0..500 {
        if log.maintain() != Ok(true) {
            log.tick().map_err(|error| error.to_string())?;
        }
        let usage = log.contents().usage();
        if usage.plain_bytes == 0 && usage.by_key.keys().eq([&current]) {
            return Ok(());
        }
    }
    Err(format!("a rotation does not finish: {}", log.contents().usage().stalled.unwrap_or_default()))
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
