//! Decides whether a plain journal can be encrypted: its records grow, and must still fit.

use super::{
    disk::{Disk, buffer::Pool},
    error::{JournalError, Result},
    format::encrypted::Access,
    log::{files::Files, space::margin_bytes},
    recover::{Depth, recover},
};
use quarry_encryption::KeyStore;
use std::sync::Arc;

/// Checks that the pages on `disk` fit once they are encrypted. Changes nothing.
///
/// # Errors
/// [`JournalError::Unusable`] with the room that is needed, or as [`Log::open_with`](super::Log::open_with).
pub fn check_room_for_encryption(disk: Arc<dyn Disk>, capacity_bytes: u64, keys: Option<&KeyStore>) -> Result<()> {
    let found = recover(&*disk, &Pool::default(), Depth::SinceCheckpoint, Access::with(keys))?;
    let file_system = disk.space().map_err(JournalError::io("measure", "the file system"))?;
    let mut files = Files::new(disk, found.listing, capacity_bytes, false, Pool::default())?;
    files.space.checkpoint_bytes = found.index.checkpoint_bytes();
    let growth_bytes = found.index.growth_bytes();
    let usable_bytes = files.space.usable_bytes();
    let grown_bytes = found.index.live_bytes() + growth_bytes;
    if growth_bytes == 0 || grown_bytes <= usable_bytes {
        return Ok(());
    }
    let room_bytes = files.space.room_for(grown_bytes, file_system);
    let wanted_free = room_bytes.saturating_sub(files.own_bytes()) + margin_bytes(file_system);
    let missing_free = wanted_free.saturating_sub(file_system.available_bytes);
    let mut remedies = Vec::new();
    if room_bytes > capacity_bytes {
        remedies.push(format!("raise journal.size to at least {room_bytes} bytes"));
    }
    if missing_free > 0 {
        remedies.push(format!("free {missing_free} bytes on its file system"));
    }
    let remedy = remedies.join(" and ");
    Err(JournalError::Unusable(format!(
        "encryption would grow its pages to {grown_bytes} bytes, but its capacity is {usable_bytes}; nothing was \
         changed: {remedy}, or start without [encryption] and delete values"
    )))
}
