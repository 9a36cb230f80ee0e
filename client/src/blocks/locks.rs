//! The blocks that lookups have reported and that the engine has not unlocked yet.

use super::{keeper::Kept, layout::Manifest};
use crate::Key;
use std::{collections::HashMap, sync::Arc};
use tokio::time::Instant;

/// A complete block, and the pin that keeps its parts.
#[derive(Clone)]
pub(super) struct Pinned {
    pub(super) pin: Arc<Kept>,
    pub(super) manifest: Option<Manifest>,
    pub(super) parts: Arc<[Key]>,
}

struct Lock {
    block: Pinned,
    /// Lookups minus unlocks.
    count: usize,
    expires: Instant,
}

/// Locks by head key. A pin is released when its last lock and its last load have ended.
#[derive(Default)]
pub(super) struct Locks(HashMap<Key, Lock>);

impl Locks {
    pub(super) fn lock(&mut self, head: Key, block: Pinned, expires: Instant) {
        let count = self.0.get(&head).map_or(0, |lock| lock.count) + 1;
        self.0.insert(head, Lock { block, count, expires });
    }

    pub(super) fn unlock(&mut self, head: &Key) {
        match self.0.get_mut(head) {
            Some(lock) if lock.count > 1 => lock.count -= 1,
            _ => drop(self.0.remove(head)),
        }
    }

    pub(super) fn get(&self, head: &Key) -> Option<Pinned> {
        self.0.get(head).map(|lock| lock.block.clone())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, lock| now < lock.expires);
    }

    /// The locked parts of each pin that has fewer than `parts_min` of them.
    pub(super) fn sparse_pins(&self, parts_min: usize) -> Vec<Vec<Key>> {
        let mut by_pin: HashMap<_, Vec<&Key>> = HashMap::new();
        for Lock { block, .. } in self.0.values() {
            by_pin.entry(Arc::as_ptr(&block.pin)).or_default().extend(block.parts.iter().take(parts_min));
        }
        by_pin
            .into_values()
            .filter(|parts| parts.len() < parts_min)
            .map(|it| it.into_iter().cloned().collect())
            .collect()
    }

    /// Moves a block to `pin` if `pin` holds all its parts, in the same versions as the block's current pin.
    pub(super) fn move_to(&mut self, pin: &Arc<Kept>) {
        for Lock { block, .. } in self.0.values_mut() {
            if block.parts.iter().all(|part| pin.version(part).is_some_and(|it| block.pin.version(part) == Some(it))) {
                block.pin = Arc::clone(pin);
            }
        }
    }
}
