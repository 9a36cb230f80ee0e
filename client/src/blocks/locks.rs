//! The blocks that lookups have reported and that the engine has not unlocked yet.
//!
//! `lookup.rs` locks each hit here, and a block load takes it from here. A lock that the engine forgets expires.

use super::{hit::Hit, keeper::Kept};
use crate::Key;
use std::{collections::HashMap, sync::Arc};
use tokio::time::Instant;

struct Lock {
    block: Arc<Hit>,
    /// Lookups minus unlocks.
    count: usize,
    expires: Instant,
}

/// Locks by head key. A pin is released when its last lock and its last load have ended.
#[derive(Default)]
pub(super) struct Locks(HashMap<Key, Lock>);

impl Locks {
    /// Locks `hit`, and returns the hit that the lock holds now. A new hit replaces the old one, unless it only leases
    /// the same block. The old hit then stays, because earlier lookups may rely on its pin.
    pub(super) fn lock(&mut self, head: Key, hit: Arc<Hit>, times: usize, expires: Instant) -> &Arc<Hit> {
        let lock = self.0.entry(head).or_insert_with(|| Lock { block: Arc::clone(&hit), count: 0, expires });
        if lock.count > 0 && hit.is_leased() && lock.block.is_same(&hit) {
            lock.block.absorb(&hit);
        } else {
            lock.block = hit;
        }
        lock.count += times;
        lock.expires = expires;
        &lock.block
    }

    /// Whether `head` is locked with a pin that cannot serve `hit`: the block has been moved or stored again, or the
    /// pin's renewals have failed, so that it ends before the lease.
    pub(super) fn has_other_pin(&self, head: &Key, hit: &Hit) -> bool {
        let Some(Lock { block, .. }) = self.0.get(head) else { return false };
        !block.is_leased() && (block.kept().end() < hit.kept().end() || !block.is_same(hit))
    }

    pub(super) fn unlock(&mut self, head: &Key) {
        match self.0.get_mut(head) {
            Some(lock) if lock.count > 1 => lock.count -= 1,
            _ => drop(self.0.remove(head)),
        }
    }

    pub(super) fn get(&self, head: &Key) -> Option<Arc<Hit>> {
        self.0.get(head).map(|lock| Arc::clone(&lock.block))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, lock| now < lock.expires);
    }

    /// The locked parts of each pin that has fewer than `parts_min` of them. `lookup.rs` merges such pins, because an
    /// older cluster allows a client only a few.
    pub(super) fn sparse_pins(&self, parts_min: usize) -> Vec<Vec<Key>> {
        let mut by_pin: HashMap<_, Vec<&Key>> = HashMap::new();
        for Lock { block, .. } in self.0.values() {
            by_pin.entry(Arc::as_ptr(&block.kept())).or_default().extend(block.parts.iter().take(parts_min));
        }
        by_pin
            .into_values()
            .filter(|parts| parts.len() < parts_min)
            .map(|it| it.into_iter().cloned().collect())
            .collect()
    }

    /// Moves a block to `pin` if `pin` holds all its parts, in the same versions as the block's current pin.
    pub(super) fn move_to(&self, pin: &Arc<Kept>) {
        for lock in self.0.values() {
            lock.block.adopt(pin);
        }
    }
}
