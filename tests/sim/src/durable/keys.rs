//! Turns encryption on for a journal, and rotates and destroys its data keys.
//!
//! Keys, their ids and salts are random. No decision or trace line may depend on their values.

use quarry_datanode::journal::{Contents, SimDisk, check_room_for_encryption};
use quarry_encryption::{KeyError, KeyStorage as _, KeyStore, MasterKeys};
use quarry_raft::sim;
use std::sync::Arc;

/// Opens the keys on `disk`. A plain journal gets its first key at half of its starts, if there is room.
pub(super) fn open(disk: &SimDisk, capacity_bytes: u64) -> Option<Arc<KeyStore>> {
    disk.garble_lost_writes();
    let master = Arc::new(MasterKeys::parse("11".repeat(32).as_bytes()).expect("this is a key"));
    let open = || KeyStore::open(Box::new(disk.clone()), master).map(Arc::new);
    if disk.read().is_ok_and(|file| file.is_some()) {
        return Some(open().expect("the file of keys survives every fault"));
    }
    let enables = sim::chance(500) && check_room_for_encryption(Arc::new(disk.clone()), capacity_bytes, None).is_ok();
    if enables { open().ok() } else { None }
}

/// Does what a data node and its operator do with the keys. Returns the event, if there was one.
pub(super) fn maintain(keys: &KeyStore, contents: &Contents) -> Result<Option<&'static str>, KeyError> {
    if sim::chance(10) {
        return keys.rotate().map(|_| Some("rotated data key"));
    }
    let destroyed = keys.destroy_unused(|key| contents.usage().by_key.contains_key(&key))?;
    Ok((!destroyed.is_empty()).then_some("destroyed data key"))
}
