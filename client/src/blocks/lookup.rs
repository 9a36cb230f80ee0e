//! Finds complete blocks, pins them and keeps them locked. A block that needs a silent node counts as missing.
//!
//! A miss takes one call and no log entry. A hit takes one entry: for whole blocks in that call, and otherwise in a
//! second one, for the parts that the manifests name.

use super::{
    BlockError, Outcome,
    clear::accepts,
    guard::{Guard, Route},
    heads::{self, Head},
    index::{Access, Index},
    layout::Group,
    locks::{Locks, Pinned},
    uses::{Known, Uses},
};
use crate::{Key, read::resolve::cache::Resolved};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

const CONCURRENT_MAX: usize = 16;
/// Below state version 10, a shard grants a client 128 pins. Merging keeps many small lookups below that.
const SPARSE_PINS_MAX: usize = 16;
/// A pin with fewer locked parts than this is *sparse*. One pin of such a shard holds about twice as many.
const DENSE_PARTS: usize = 210;

pub(super) struct Finder {
    index: Arc<Index>,
    guard: Arc<Guard>,
    uses: Arc<Uses>,
    pub(super) locks: Arc<Mutex<Locks>>,
    lock_ttl: Duration,
    running: Semaphore,
    lookups: AtomicUsize,
    _expiry: AbortOnDropHandle<()>,
}

impl Finder {
    pub(super) fn new(index: Arc<Index>, guard: Arc<Guard>, uses: Arc<Uses>, lock_ttl: Duration) -> Self {
        let locks = Arc::default();
        let expiry = AbortOnDropHandle::new(tokio::spawn(expire(Arc::clone(&locks), lock_ttl / 8)));
        let running = Semaphore::new(CONCURRENT_MAX);
        Self { index, guard, uses, locks, lock_ttl, running, lookups: AtomicUsize::new(0), _expiry: expiry }
    }

    /// Locks the blocks that exist.
    pub(super) async fn lookup(&self, heads: Vec<Key>, group: Option<Group>) -> Outcome {
        let mut outcome = Outcome::misses(heads.len());
        let found = self.find(&heads, group, &mut outcome).await;
        let known = |(head, block): (&Key, &Option<Pinned>)| {
            Some(Known { head: head.clone(), manifest: block.as_ref()?.manifest })
        };
        self.uses.looked_up(&heads, heads.iter().zip(&found).map_while(known).collect());
        let mut locks = self.locks.lock();
        let expires = Instant::now() + self.lock_ttl;
        for ((head, block), ok) in heads.into_iter().zip(found).zip(&mut outcome.ok) {
            if let Some(block) = block {
                locks.lock(head, block, expires);
                *ok = true;
            }
        }
        outcome
    }

    /// Pins the blocks that exist, within one budget. Returns one entry per head, and records errors in `outcome`.
    pub(super) async fn find(&self, heads: &[Key], group: Option<Group>, outcome: &mut Outcome) -> Vec<Option<Pinned>> {
        let mut found = vec![None; heads.len()];
        if heads.is_empty() {
            return found;
        }
        let step = async {
            let _turn = self.turn().await?;
            let (pinned, ()) = tokio::join!(self.pin_blocks(heads, group, &mut found, outcome), self.merge_pins());
            pinned.map_err(|error| self.guard.report(heads, error))
        };
        let result = self.guard.run(Route::Lookup, 0, Box::pin(step)).await.flatten();
        if let Some(refused) = outcome.check(result).flatten() {
            found[refused..].fill(None);
            outcome.fail(BlockError::Limited);
        }
        self.index.count(heads.len(), found.iter().flatten().count());
        found
    }

    /// Waits for a permit to run a lookup. Gives up after half the budget: a lookup that started later could time out
    /// on a healthy cluster and open the breaker.
    async fn turn(&self) -> Result<SemaphorePermit<'_>, BlockError> {
        let turn = timeout(self.guard.budget / 2, self.running.acquire()).await;
        Ok(turn.map_err(|_| BlockError::Queued { what: "lookups" })?.expect("the semaphore is never closed"))
    }

    /// Enters each complete block into `found`. Returns the first block that was beyond the limits of pins.
    async fn pin_blocks(
        &self,
        heads: &[Key],
        group: Option<Group>,
        found: &mut [Option<Pinned>],
        outcome: &mut Outcome,
    ) -> Result<Option<usize>, BlockError> {
        let namespace = &self.index.namespace;
        let first = self.index.find(heads, Access::PinHeads).await?;
        let read = heads::read(namespace, heads, first.values, |it| self.guard.is_readable(it)).await;
        let (mut indices, mut manifests) = (Vec::new(), Vec::new());
        for (index, head) in read.into_iter().enumerate().take(first.refused_from.unwrap_or(usize::MAX)) {
            match head {
                // A block that has just replaced a manifest is only leased.
                Head::Block(_, manifest) if manifest.is_some() || first.pin.version(&heads[index]).is_some() => {
                    indices.push(index);
                    manifests.push(manifest);
                }
                Head::Failed(_, error) => outcome.fail(self.guard.report_manifest(&heads[index], error)),
                Head::Absent | Head::Unusable(_) | Head::Block(..) => {}
            }
        }
        let accepted = accepts(namespace, group, &manifests).await?;
        let (mut with_parts, mut keys) = (Vec::new(), Vec::new());
        for ((index, manifest), _) in indices.into_iter().zip(manifests).zip(accepted).filter(|(_, it)| *it) {
            if let Some(manifest) = manifest {
                let start = keys.len();
                keys.extend(manifest.part_keys());
                with_parts.push((index, manifest, start..keys.len()));
            } else {
                found[index] =
                    Some(Pinned { pin: Arc::clone(&first.pin), parts: [heads[index].clone()].into(), manifest });
            }
        }
        if keys.is_empty() {
            return Ok(first.refused_from);
        }
        let second = self.index.find(&keys, Access::PinParts).await?;
        let is_readable = |value: &Resolved| matches!(value, Ok(Some(it)) if self.guard.is_readable(it));
        for (index, manifest, range) in with_parts {
            if second.refused_from.is_some_and(|refused| refused < range.end) {
                return Ok(Some(index));
            }
            if second.values[range.clone()].iter().all(is_readable) {
                let (pin, parts) = (Arc::clone(&second.pin), keys[range].into());
                found[index] = Some(Pinned { pin, parts, manifest: Some(manifest) });
            }
        }
        Ok(first.refused_from)
    }

    /// In an older cluster, replaces the sparse pins by one if there are [`SPARSE_PINS_MAX`] or more. Checks only once in
    /// that many lookups. After a failure the blocks keep their old pins.
    async fn merge_pins(&self) {
        if !self.index.is_old_cluster() || !self.lookups.fetch_add(1, Ordering::Relaxed).is_multiple_of(SPARSE_PINS_MAX)
        {
            return;
        }
        let sparse = self.locks.lock().sparse_pins(DENSE_PARTS);
        if sparse.len() >= SPARSE_PINS_MAX
            && let Ok(found) = Box::pin(self.index.find(&sparse.concat(), Access::PinParts)).await
        {
            self.locks.lock().move_to(&found.pin);
        }
    }
}

async fn expire(locks: Arc<Mutex<Locks>>, interval: Duration) {
    loop {
        sleep(interval).await;
        locks.lock().expire(Instant::now());
    }
}
