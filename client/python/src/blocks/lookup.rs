//! Finds complete blocks, pins them and keeps them locked. A block that needs a silent node counts as missing.

use super::{
    clear::accepts,
    guard::{Guard, Route},
    layout::{Group, MANIFEST_BYTES, Manifest},
    locks::{Locks, Pinned},
    outcome::Outcome,
};
use crate::{
    failure::{Exception, Kind},
    pin::RenewedPin,
};
use parking_lot::Mutex;
use quarry_client::{Key, Namespace};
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

/// How long the pins of a crashed engine keep their memory.
const PIN_TTL: Duration = Duration::from_secs(30);
/// A shard grants a client 128 pins, and each lookup takes its own. These limits keep many small lookups below that.
const CONCURRENT_MAX: usize = 16;
const SPARSE_PINS_MAX: usize = 16;
/// A pin with fewer locked parts than this is *sparse*. One pin of a shard holds about twice as many.
const DENSE_PARTS: usize = 210;

pub(super) struct Finder {
    namespace: Namespace,
    guard: Arc<Guard>,
    pub(super) locks: Arc<Mutex<Locks>>,
    budget: Duration,
    lock_ttl: Duration,
    running: Semaphore,
    lookups: AtomicUsize,
    _expiry: AbortOnDropHandle<()>,
}

impl Finder {
    pub(super) fn new(namespace: Namespace, guard: Arc<Guard>, budget: Duration, lock_ttl: Duration) -> Self {
        let locks = Arc::default();
        let expiry = AbortOnDropHandle::new(tokio::spawn(expire(Arc::clone(&locks), lock_ttl / 8)));
        let running = Semaphore::new(CONCURRENT_MAX);
        let lookups = AtomicUsize::new(0);
        Self { namespace, guard, locks, budget, lock_ttl, running, lookups, _expiry: expiry }
    }

    /// Locks the blocks that exist.
    pub(super) async fn lookup(&self, heads: Vec<Key>, group: Option<Group>) -> Outcome {
        let mut outcome = Outcome::misses(heads.len());
        let found = self.find(&heads, group, &mut outcome).await;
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
        if !heads.is_empty() {
            let step = async {
                let _turn = self.turn().await?;
                let (pinned, ()) = tokio::join!(self.pin_blocks(heads, group, &mut found, outcome), self.merge_pins());
                pinned.map_err(|failure| self.guard.report(heads, failure))
            };
            let result = self.guard.run(Route::Lookup, 0, Box::pin(step)).await.flatten();
            outcome.check(result);
        }
        found
    }

    /// Waits for a permit to run a lookup. Gives up after half the budget: a lookup that started later could time out
    /// on a healthy cluster and open the breaker.
    async fn turn(&self) -> Result<SemaphorePermit<'_>, Exception> {
        let turn = timeout(self.budget / 2, self.running.acquire()).await;
        let turn = turn.map_err(|_| Exception::new(Kind::Deadline, "too many lookups are waiting"))?;
        Ok(turn.expect("the semaphore is never closed"))
    }

    /// Pins the heads, and then the parts that their manifests name. Enters each complete block into `found`.
    async fn pin_blocks(
        &self,
        heads: &[Key],
        group: Option<Group>,
        found: &mut [Option<Pinned>],
        outcome: &mut Outcome,
    ) -> Result<(), Exception> {
        let head_pin = RenewedPin::new(&self.namespace, heads, PIN_TTL).await?;
        let blocks = self.read_heads(heads, &head_pin, outcome).await;
        let manifests: Vec<_> = blocks.iter().map(|(_, manifest)| *manifest).collect();
        let accepted = accepts(&self.namespace, group, &manifests).await?;
        let mut with_parts = Vec::new();
        for ((index, manifest), _) in blocks.into_iter().zip(accepted).filter(|(_, is_accepted)| *is_accepted) {
            match manifest {
                Some(manifest) => with_parts.push((index, manifest.part_keys())),
                None => {
                    found[index] = Some(Pinned { pin: Arc::clone(&head_pin), parts: [heads[index].clone()].into() });
                }
            }
        }
        let keys: Vec<Key> = with_parts.iter().flat_map(|(_, parts)| parts.clone()).collect();
        let part_pin = RenewedPin::new(&self.namespace, &keys, PIN_TTL).await?;
        for (index, parts) in with_parts {
            if parts.iter().all(|part| part_pin.is_reachable(part)) {
                found[index] = Some(Pinned { pin: Arc::clone(&part_pin), parts: parts.into() });
            }
        }
        Ok(())
    }

    /// The index of each usable head, with its manifest if the block has parts.
    async fn read_heads(
        &self,
        heads: &[Key],
        head_pin: &RenewedPin,
        outcome: &mut Outcome,
    ) -> Vec<(usize, Option<Manifest>)> {
        let mut blocks = Vec::new();
        let mut manifests = Vec::new();
        for (index, head) in heads.iter().enumerate() {
            match head_pin.payload_bytes(head).filter(|_| head_pin.is_reachable(head)) {
                None => {}
                Some(MANIFEST_BYTES) => manifests.push((index, head.clone())),
                Some(_) => blocks.push((index, None)),
            }
        }
        let keys: Vec<Key> = manifests.iter().map(|(_, head)| head.clone()).collect();
        for ((index, head), read) in manifests.into_iter().zip(head_pin.get_many(&keys).await) {
            let value = outcome.check(read.map_err(|error| self.guard.report_manifest(&head, error))).flatten();
            blocks.extend(value.and_then(|it| Manifest::decode(&it.bytes)).map(|it| (index, Some(it))));
        }
        blocks
    }

    /// Replaces the sparse pins by one if there are [`SPARSE_PINS_MAX`] or more. Checks only once in that many lookups.
    /// After a failure the blocks keep their old pins.
    async fn merge_pins(&self) {
        if !self.lookups.fetch_add(1, Ordering::Relaxed).is_multiple_of(SPARSE_PINS_MAX) {
            return;
        }
        let sparse = self.locks.lock().sparse_pins(DENSE_PARTS);
        if sparse.len() >= SPARSE_PINS_MAX
            && let Ok(pin) = RenewedPin::new(&self.namespace, &sparse.concat(), PIN_TTL).await
        {
            self.locks.lock().move_to(&pin);
        }
    }
}

async fn expire(locks: Arc<Mutex<Locks>>, interval: Duration) {
    loop {
        sleep(interval).await;
        locks.lock().expire(Instant::now());
    }
}
