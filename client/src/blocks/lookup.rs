//! Runs lookups within their budget, and keeps their hits locked.
//!
//! A miss writes no log entry, whereas pinning the hits writes one per shard. With the option `lease_hits`, the leaders
//! may lease the hits instead, and a hit is then pinned only if it has to wait for its block load.
//!
//! The block client calls [`Finder`] for each lookup, and `load.rs` for blocks that are not locked. `search.rs` makes
//! the calls.

use super::{
    BlockError, BlockOptions, Outcome,
    guard::{Guard, Route},
    hit::Hit,
    index::{Access, HIT_LEASE, Index},
    late_pins::LatePins,
    layout::Group,
    locks::Locks,
    search::Search,
    uses::{Known, Uses},
};
use crate::Key;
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

/// Runs the lookups of one block client, and owns their locks.
pub(super) struct Finder {
    pub(super) index: Arc<Index>,
    guard: Arc<Guard>,
    uses: Arc<Uses>,
    pub(super) locks: Arc<Mutex<Locks>>,
    lock_ttl: Duration,
    lease_hits: bool,
    late_pins: LatePins,
    running: Semaphore,
    lookups: AtomicUsize,
    _expiry: AbortOnDropHandle<()>,
}

impl Finder {
    pub(super) fn new(index: Arc<Index>, guard: Arc<Guard>, uses: Arc<Uses>, options: &BlockOptions) -> Self {
        let BlockOptions { lock_ttl, lease_hits, .. } = *options;
        let late_pins = LatePins::start(Arc::clone(&index));
        let locks = Arc::default();
        let expiry = AbortOnDropHandle::new(tokio::spawn(expire(Arc::clone(&locks), lock_ttl / 8)));
        let running = Semaphore::new(CONCURRENT_MAX);
        Self {
            index,
            guard,
            uses,
            locks,
            lock_ttl,
            lease_hits,
            late_pins,
            running,
            lookups: AtomicUsize::new(0),
            _expiry: expiry,
        }
    }

    /// Locks the blocks that exist.
    pub(super) async fn lookup(&self, heads: Vec<Key>, group: Option<Group>) -> Outcome {
        let mut outcome = Outcome::misses(heads.len());
        let found = self.find(&heads, group, &mut outcome).await;
        // `uses.rs` remembers the hits before the first miss, to touch the prompt in order once the rest is stored.
        let as_existing = |(head, block): (&Key, &Option<Arc<Hit>>)| {
            Some(Known { head: head.clone(), manifest: block.as_ref()?.manifest })
        };
        self.uses.looked_up(&heads, heads.iter().zip(&found).map_while(as_existing).collect());
        let mut locks = self.locks.lock();
        let expires = Instant::now() + self.lock_ttl;
        let mut to_pin = Vec::new();
        for ((head, block), ok) in heads.into_iter().zip(found).zip(&mut outcome.ok) {
            if let Some(block) = block {
                let is_leased = block.is_leased();
                let locked = locks.lock(head, block, expires);
                // The lock may still have an earlier pin, and gets a new one anyway. A pin is released only as a whole,
                // so a prefix that is always locked would otherwise keep the other blocks of that pin forever.
                if is_leased {
                    to_pin.push(Arc::clone(locked));
                }
                *ok = true;
            }
        }
        self.late_pins.schedule(&to_pin);
        outcome
    }

    /// Like [`Self::lookup`], for a load that holds the hits itself.
    pub(super) async fn find_unlocked(
        &self,
        heads: &[Key],
        group: Option<Group>,
        outcome: &mut Outcome,
    ) -> Vec<Option<Arc<Hit>>> {
        let found = self.find(heads, group, outcome).await;
        self.late_pins.schedule(&Vec::from_iter(found.iter().flatten().filter(|hit| hit.is_leased()).cloned()));
        found
    }

    /// Finds the blocks that exist, within one budget. Returns one entry per head, and records errors in `outcome`.
    async fn find(&self, heads: &[Key], group: Option<Group>, outcome: &mut Outcome) -> Vec<Option<Arc<Hit>>> {
        let mut found = vec![None; heads.len()];
        if heads.is_empty() {
            return found;
        }
        let step = async {
            let _permit = self.acquire_permit().await?;
            let (searched, ()) = tokio::join!(self.search(heads, group, &mut found, outcome), self.merge_pins());
            searched.map_err(|error| self.guard.report(heads, error))
        };
        let result = self.guard.run(Route::Lookup, 0, Box::pin(step)).await.flatten();
        outcome.check(result);
        if found.len() < heads.len() {
            found.resize(heads.len(), None);
            outcome.fail(BlockError::Limited);
        }
        self.index.count(heads.len(), found.iter().flatten().count());
        found
    }

    /// Waits for a permit to run a lookup. Gives up after half the budget: a lookup that started later could time out
    /// on a healthy cluster and open the breaker.
    async fn acquire_permit(&self) -> Result<SemaphorePermit<'_>, BlockError> {
        let permit = timeout(self.guard.budget / 2, self.running.acquire()).await;
        Ok(permit.map_err(|_| BlockError::Queued { what: "lookups" })?.expect("the semaphore is never closed"))
    }

    /// Fills `hits`, and cuts it off at the first block that a shard refused to pin because too much is pinned.
    async fn search(
        &self,
        heads: &[Key],
        group: Option<Group>,
        hits: &mut Vec<Option<Arc<Hit>>>,
        outcome: &mut Outcome,
    ) -> Result<(), BlockError> {
        let Self { index, guard, .. } = self;
        if self.lease_hits {
            let began = Instant::now();
            Search { index, guard, heads, group, leases_hits: true, hits, outcome }.run().await?;
            if !self.needs_pins(heads, hits, began.elapsed()) {
                return Ok(());
            }
            *hits = vec![None; heads.len()];
        }
        Search { index, guard, heads, group, leases_hits: false, hits, outcome }.run().await
    }

    /// Whether a search that has leased its hits must be repeated with pins. That is so if it has used up half of the
    /// lease, as during an election or a load from disk. It is also so if a leased hit would replace a lock's pin, on
    /// which an earlier lookup relies.
    fn needs_pins(&self, heads: &[Key], hits: &[Option<Arc<Hit>>], elapsed: Duration) -> bool {
        let locks = self.locks.lock();
        heads.iter().zip(hits).any(|(head, hit)| match hit {
            Some(hit) if hit.is_leased() => elapsed >= HIT_LEASE / 2 || locks.has_other_pin(head, hit),
            _ => false,
        })
    }

    /// Ends all locks, also those whose pins are on their way.
    pub(super) async fn unlock_all(&self) {
        *self.locks.lock() = Locks::default();
        self.late_pins.finish().await;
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
            self.locks.lock().move_to(&found.kept);
        }
    }
}

async fn expire(locks: Arc<Mutex<Locks>>, interval: Duration) {
    loop {
        sleep(interval).await;
        locks.lock().expire(Instant::now());
    }
}
