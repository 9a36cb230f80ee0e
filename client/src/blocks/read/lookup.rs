//! Runs lookups piece by piece, and keeps their hits locked.
//!
//! A miss writes no log entry, whereas pinning the hits writes one per shard. With the option `lease_hits`, the leaders
//! may lease the hits instead, and a hit is then pinned only if it has to wait for its block load.
//!
//! The block client calls [`Finder`] for each lookup, and `load.rs` for blocks that are not locked. `search.rs` makes
//! the calls.

use super::search::Search;
use crate::{
    Key,
    blocks::{
        BlockError, BlockOptions, Outcome,
        budget::{
            guard::{Guard, Route},
            pieces::{Distinct, PIECE_BLOCKS, PIECE_VALUES},
            window::Window,
        },
        hits::{hit::Hit, late_pins::LatePins, locks::Locks},
        index::find::{HIT_LEASE, Index},
        uses::{prompts::Known, tracker::Uses},
    },
};
use parking_lot::Mutex;
use quarry_wire::manifest::Manifest;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// The values that concurrent pieces may ask for.
const WINDOW_VALUES: usize = 2 * PIECE_VALUES;
/// A piece counts as at least this many values, so that at most 16 run at once.
const VALUES_MIN: usize = WINDOW_VALUES / 16;
/// A cautious guess at the values of a block, until a lookup has found one.
const FIRST_VALUES_PER_BLOCK: usize = 16;

/// Runs the lookups of one block client, and owns their locks.
pub(crate) struct Finder {
    pub(crate) index: Arc<Index>,
    guard: Arc<Guard>,
    uses: Arc<Uses>,
    pub(crate) locks: Arc<Mutex<Locks>>,
    lock_ttl: Duration,
    lease_hits: bool,
    late_pins: LatePins,
    window: Window,
    /// The values of the largest block in the last piece with a hit. It predicts the work of the next piece.
    values_per_block: AtomicUsize,
    _expiry: AbortOnDropHandle<()>,
}

impl Finder {
    pub(crate) fn new(index: Arc<Index>, guard: Arc<Guard>, uses: Arc<Uses>, options: &BlockOptions) -> Self {
        let BlockOptions { lock_ttl, lease_hits, .. } = *options;
        let late_pins = LatePins::start(Arc::clone(&index));
        let locks = Arc::default();
        let expiry = AbortOnDropHandle::new(tokio::spawn(expire(Arc::clone(&locks), lock_ttl / 8)));
        Self {
            index,
            guard,
            uses,
            locks,
            lock_ttl,
            lease_hits,
            late_pins,
            window: Window::fixed("lookups", WINDOW_VALUES, options.budget),
            values_per_block: AtomicUsize::new(FIRST_VALUES_PER_BLOCK),
            _expiry: expiry,
        }
    }

    /// Locks the blocks that exist, once for each time that `heads` names them.
    pub(crate) async fn lookup(&self, heads: Vec<Key>) -> Outcome {
        let mut outcome = Outcome::misses(0);
        let distinct = Distinct::of(&heads);
        let found = self.find(&distinct, &mut outcome, |first, hits| self.lock(&distinct, first, hits)).await;
        outcome.ok = distinct.indices.iter().map(|index| found[*index].is_some()).collect();

        // `Uses` remembers the hits before the first miss, to touch the prompt in order once the rest is stored.
        let as_existing = |(head, block): (&Key, &Option<Arc<Hit>>)| {
            Some(Known { head: head.clone(), manifest: block.as_ref()?.manifest })
        };
        let known = Vec::from_iter(distinct.keys.iter().zip(&found).map_while(as_existing));
        let is_rest_absent = outcome.error.is_none() && found[known.len()..].iter().all(Option::is_none);
        self.uses.looked_up(&distinct.keys, known, is_rest_absent);
        outcome
    }

    /// Locks the `hits` of the piece that begins at the index `first` of `heads`.
    fn lock(&self, heads: &Distinct, first: usize, hits: &[Option<Arc<Hit>>]) {
        let mut locks = self.locks.lock();
        let expires = Instant::now() + self.lock_ttl;
        let mut to_pin = Vec::new();
        for (index, hit) in (first..).zip(hits) {
            let Some(hit) = hit else { continue };
            let locked = locks.lock(heads.keys[index].clone(), Arc::clone(hit), heads.counts[index], expires);
            // The lock may still have an earlier pin, and gets a new one anyway. A pin is released only as a whole,
            // so a prefix that is always locked would otherwise keep the other blocks of that pin forever.
            if hit.is_leased() {
                to_pin.push(Arc::clone(locked));
            }
        }
        self.late_pins.schedule(&to_pin);
    }

    /// Like [`Self::lookup`], for a load that holds the hits itself.
    pub(crate) async fn find_unlocked(&self, heads: &[Key], outcome: &mut Outcome) -> Vec<Option<Arc<Hit>>> {
        if heads.is_empty() {
            return Vec::new();
        }
        let distinct = Distinct::of(heads);
        let pin_later = |_, hits: &[Option<Arc<Hit>>]| {
            self.late_pins.schedule(&Vec::from_iter(hits.iter().flatten().filter(|hit| hit.is_leased()).cloned()));
        };
        let found = self.find(&distinct, outcome, pin_later).await;
        distinct.indices.iter().map(|index| found[*index].clone()).collect()
    }

    /// Returns one entry per distinct head. Stops at the first piece that fails, and records errors in `outcome`.
    ///
    /// `keep` gets each piece's first index and hits at once, because their lease may end before the last piece does.
    async fn find(
        &self,
        heads: &Distinct,
        outcome: &mut Outcome,
        keep: impl Fn(usize, &[Option<Arc<Hit>>]),
    ) -> Vec<Option<Arc<Hit>>> {
        let mut found = Vec::with_capacity(heads.keys.len());
        let mut length = PIECE_BLOCKS;
        while found.len() < heads.keys.len() {
            let rest = &heads.keys[found.len()..];
            let (piece, later) = rest.split_at(length.min(rest.len()));
            let mut hits = vec![None; piece.len()];
            let result = self.find_piece(piece, later.len(), &mut hits, outcome).await;
            keep(found.len(), &hits);

            // After large blocks, do not ask for many more heads than will fit.
            length = PIECE_BLOCKS.min(2 * hits.len());
            found.extend(hits);
            if outcome.check(result).is_none() {
                found.resize(heads.keys.len(), None);
            }
        }

        if !found.is_empty() {
            self.index.count(heads.indices.len(), heads.indices.iter().filter(|it| found[**it].is_some()).count());
        }
        found
    }

    /// Searches the leading `heads` that fit a piece within one budget, and shortens `hits` to them.
    async fn find_piece(
        &self,
        heads: &[Key],
        later: usize,
        hits: &mut Vec<Option<Arc<Hit>>>,
        outcome: &mut Outcome,
    ) -> Result<(), BlockError> {
        let values = (heads.len() * self.values_per_block.load(Ordering::Relaxed)).clamp(VALUES_MIN, PIECE_VALUES);
        let step =
            async { self.search(heads, later, hits, outcome).await.map_err(|error| self.guard.report(heads, error)) };
        let searched = self.guard.run(Route::Lookup, &self.window, values, Box::pin(step)).await??;

        if let Some(parts) = hits.iter().flatten().map(|hit| hit.manifest.map_or(0, Manifest::parts)).max() {
            self.values_per_block.store(1 + parts, Ordering::Relaxed);
        }
        if hits.len() < searched { Err(BlockError::Limited) } else { Ok(()) }
    }

    /// Runs a [`Search`], and a second one if its leases do not suffice.
    async fn search(
        &self,
        heads: &[Key],
        later: usize,
        hits: &mut Vec<Option<Arc<Hit>>>,
        outcome: &mut Outcome,
    ) -> Result<usize, BlockError> {
        let Self { index, guard, .. } = self;
        if self.lease_hits {
            let began = Instant::now();
            let searched = Search { index, guard, heads, later, leases_hits: true, hits, outcome }.run().await?;
            if !self.needs_pins(heads, hits, began.elapsed()) {
                return Ok(searched);
            }
            *hits = vec![None; heads.len()];
        }
        Search { index, guard, heads, later, leases_hits: false, hits, outcome }.run().await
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
    pub(crate) async fn unlock_all(&self) {
        *self.locks.lock() = Locks::default();
        self.late_pins.finish().await;
    }
}

async fn expire(locks: Arc<Mutex<Locks>>, interval: Duration) {
    loop {
        sleep(interval).await;
        locks.lock().expire(Instant::now());
    }
}
