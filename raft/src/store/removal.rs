//! Removes entries from the log database: old ones for a purge, and the newest ones when a log is truncated.

use std::io;

use super::database::{Batch, Tree};
use super::keys;
use crate::ids::GroupId;

/// Removes the first `limit` keys of a range in one batch. Returns whether more may follow.
pub(super) fn remove_batch(
    tree: &Tree,
    keys: impl Iterator<Item = io::Result<sled::IVec>>,
    limit: usize,
) -> io::Result<bool> {
    let mut batch = Batch::default();
    let mut count = 0;
    for key in keys.take(limit) {
        batch.remove(key?);
        count += 1;
    }
    tree.apply(batch)?;
    Ok(count == limit)
}

/// Removes a group's entries from `from` on. One atomic batch ensures that a crash leaves no gap or partial entry. The
/// batch is small, because only uncommitted entries are removed.
pub(super) fn cut(log: &Tree, group: GroupId, from: u64) -> io::Result<()> {
    let range = keys::log_key(group, from, 0)..=keys::log_key(group, u64::MAX, u8::MAX);
    remove_batch(log, log.keys(range), usize::MAX).map(drop)
}
