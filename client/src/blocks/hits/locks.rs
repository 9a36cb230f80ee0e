//! The blocks that lookups have reported and that the engine has not unlocked yet.
//!
//! `read/lookup.rs` locks each hit here, and a block load takes it from here. A lock that the engine forgets expires.
//!
//! An unlock names no group, so locks are indexed by the block's name. If a key without a group matches locks in several
//! groups, none of them ends early: all stay until the name has had as many unlocks as lookups.

use super::hit::Hit;
use crate::{
    Key,
    blocks::values::key::{BlockKey, NameHash, name_hash},
};
use std::{collections::HashMap, mem, sync::Arc};
use tokio::time::Instant;

/// Locks by name. A pin is released when its last lock and its last load have ended.
#[derive(Default)]
pub(crate) struct Locks(HashMap<NameHash, Name>);

/// The locks of one name.
#[derive(Default)]
struct Name {
    /// One per group.
    locks: Vec<Lock>,
    /// The unlocks that may belong to any of `locks`. Invariant: fewer than the sum of their counts.
    unassigned: usize,
}

struct Lock {
    head: Key,
    block: Arc<Hit>,
    /// Lookups minus unlocks.
    count: usize,
    expires: Instant,
}

impl Locks {
    /// Locks `hit`, and returns the hit that the lock holds now. A new hit replaces the old one, unless it only leases
    /// the same block. The old hit then stays, because earlier lookups may rely on its pin.
    pub(crate) fn lock(&mut self, head: Key, hit: Arc<Hit>, times: usize, expires: Instant) -> &Arc<Hit> {
        let locks = &mut self.0.entry(*name_hash(&head)).or_default().locks;
        let index = locks.iter().position(|lock| lock.head == head).unwrap_or_else(|| {
            // Nearly every name has one lock, and a plain push would make room for four.
            locks.reserve_exact(1);
            locks.push(Lock { head, block: Arc::clone(&hit), count: 0, expires });
            locks.len() - 1
        });
        let lock = &mut locks[index];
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
    pub(crate) fn has_other_pin(&self, head: &Key, hit: &Hit) -> bool {
        let Some(Lock { block, .. }) = self.find(head) else { return false };
        !block.is_leased() && (block.kept().end() < hit.kept().end() || !block.is_same(hit))
    }

    pub(crate) fn unlock(&mut self, key: &BlockKey) {
        let Some(name) = self.0.get_mut(name_hash(&key.head)) else { return };
        if key.is_plain {
            name.unassigned += 1;
        } else if let Some(lock) = name.locks.iter_mut().find(|lock| lock.head == key.head) {
            lock.count -= 1;
        }
        if !name.settle() {
            self.0.remove(name_hash(&key.head));
        }
    }

    pub(crate) fn get(&self, head: &Key) -> Option<Arc<Hit>> {
        self.find(head).map(|lock| Arc::clone(&lock.block))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.values().map(|name| name.locks.len()).sum()
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, name| {
            for lock in name.locks.iter_mut().filter(|lock| lock.expires <= now) {
                // The unassigned unlocks may have been this lock's, so they must not end another.
                name.unassigned = name.unassigned.saturating_sub(mem::take(&mut lock.count));
            }
            name.settle()
        });
    }

    fn find(&self, head: &Key) -> Option<&Lock> {
        self.0.get(name_hash(head))?.locks.iter().find(|lock| lock.head == *head)
    }
}

impl Name {
    /// Removes the locks that have ended, and assigns all unlocks to a sole lock. Returns whether the name is still locked.
    fn settle(&mut self) -> bool {
        self.locks.retain(|lock| lock.count > 0);
        if let [only] = &mut self.locks[..] {
            only.count = only.count.saturating_sub(mem::take(&mut self.unassigned));
        }
        self.locks.iter().map(|lock| lock.count).sum::<usize>() > self.unassigned
    }
}
