//! Renews and releases the pins of lookups, many by one log entry.
//!
//! A release waits a moment for the next lookup, whose entry then carries it. The counts of hits travel the same way.
//! A renewal lists its pins, so one that this client never learned of expires (*Nothing leaks*).
//!
//! `find.rs` hands each lookup's pins to the [`Keeper`], and gets a [`Kept`], which the hits share. Dropping it
//! releases them.

use crate::{CallError, Pin, session::Session};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_proto::{rpc, v1};
use quarry_wire::{
    ids::{NamespaceId, PinId, ShardId},
    limits::PINS_PER_CALL_MAX,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Deref,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

/// How long the pins of a crashed engine keep their memory.
pub(crate) const PIN_MS: u32 = 30_000;
/// A pin survives two failed renewals.
const RENEWAL_PERIOD: Duration = Duration::from_millis(PIN_MS as u64 / 4);
/// How long a release waits for a lookup.
const RELEASE_DELAY: Duration = Duration::from_millis(200);

/// The pins of one block client.
pub(crate) struct Keeper {
    session: Arc<Session>,
    namespace: NamespaceId,
    live: Mutex<Vec<Weak<Kept>>>,
    unsent: Mutex<Unsent>,
    has_unsent: Notify,
}

#[derive(Default)]
struct Unsent {
    releases: BTreeMap<ShardId, Vec<PinId>>,
    tally: Option<v1::Tally>,
}

/// The values that a lookup has found. Its pins are renewed until it is dropped, and its leases are not.
pub(crate) struct Kept {
    pin: Pin,
    /// One for each part of `pin`.
    parts: Vec<ShardPins>,
    keeper: Arc<Keeper>,
}

/// The pins of one reply.
pub(crate) struct ShardPins {
    pub(crate) shard: ShardId,
    pub(crate) pins: Vec<PinId>,
}

/// The releases and counts that one call carries. Those that are left when it is dropped wait for another.
pub(crate) struct Piggyback<'a> {
    keeper: &'a Keeper,
    shard: ShardId,
    pub(crate) releases: Vec<PinId>,
    pub(crate) tally: Option<v1::Tally>,
}

impl Keeper {
    /// Starts the task that renews and releases pins. It ends with the session, after a last release.
    pub(crate) fn start(session: &Arc<Session>, namespace: NamespaceId) -> Arc<Self> {
        let keeper = Arc::new(Self {
            session: Arc::clone(session),
            namespace,
            live: Mutex::default(),
            unsent: Mutex::default(),
            has_unsent: Notify::new(),
        });
        session.tasks.spawn(Arc::clone(&keeper).run());
        keeper
    }

    pub(crate) fn keep(self: &Arc<Self>, pin: Pin, parts: Vec<ShardPins>) -> Arc<Kept> {
        let kept = Arc::new(Kept { pin, parts, keeper: Arc::clone(self) });
        if !kept.parts.is_empty() {
            self.live.lock().push(Arc::downgrade(&kept));
        }
        kept
    }

    /// Adds a lookup's result to the next report.
    pub(crate) fn count(&self, blocks: usize, hits: usize) {
        let [blocks, hits] = [blocks, hits].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        self.postpone(ShardId(1), &[], Some(v1::Tally { blocks, hits }));
    }

    /// Takes the counts, and up to `releases` of the releases that wait for `shard`.
    pub(crate) fn piggyback(&self, shard: ShardId, releases: usize) -> Piggyback<'_> {
        let mut unsent = self.unsent.lock();
        let take = |waiting: &mut Vec<PinId>| waiting.split_off(waiting.len().saturating_sub(releases));
        let releases = unsent.releases.get_mut(&shard).map(take).unwrap_or_default();
        Piggyback { keeper: self, shard, releases, tally: unsent.tally.take() }
    }

    /// Queues releases for `shard`, and counts for any shard, until a lookup or [`Self::flush`] sends them.
    fn postpone(&self, shard: ShardId, releases: &[PinId], tally: Option<v1::Tally>) {
        if releases.is_empty() && tally.is_none() {
            return;
        }
        let mut unsent = self.unsent.lock();
        unsent.releases.entry(shard).or_default().extend(releases);
        if let Some(v1::Tally { blocks, hits }) = tally {
            let sum = unsent.tally.get_or_insert_default();
            sum.blocks = sum.blocks.saturating_add(blocks);
            sum.hits = sum.hits.saturating_add(hits);
        }
        self.has_unsent.notify_one();
    }

    async fn run(self: Arc<Self>) {
        let releases = async {
            while !self.session.is_closing() {
                let due = async {
                    self.has_unsent.notified().await;
                    sleep(RELEASE_DELAY).await;
                };
                tokio::select! {
                    () = due => {}
                    () = self.session.closing() => {}
                }
                self.flush().await;
            }
            self.flush().await;
        };
        let renewals = async {
            loop {
                sleep(RENEWAL_PERIOD).await;
                self.renew().await;
            }
        };
        tokio::select! {
            () = releases => {}
            () = renewals => {}
        }
    }

    /// Sends what no lookup has carried. A pin whose release fails expires.
    async fn flush(&self) {
        let Unsent { releases, mut tally } = mem::take(&mut *self.unsent.lock());
        let mut calls = Vec::new();
        for (shard, pins) in &releases {
            for pins in pins.chunks(PINS_PER_CALL_MAX) {
                calls.push(self.call(*shard, &[], pins, tally.take()));
            }
        }
        if tally.is_some() {
            // No release has carried the counts, so they go to the first shard alone.
            calls.push(self.call(ShardId(1), &[], &[], tally));
        }
        for error in join_all(calls).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "pins not released, they will expire");
        }
    }

    /// Renews all pins. A failure is not returned: if a pin expires, the read through it fails.
    async fn renew(&self) {
        let mut live = Vec::new();
        self.live.lock().retain(|kept| {
            let Some(kept) = kept.upgrade() else { return false };
            live.push(kept);
            true
        });
        let mut by_shard: BTreeMap<ShardId, Vec<PinId>> = BTreeMap::new();
        for ShardPins { shard, pins } in live.iter().flat_map(|kept| &kept.parts) {
            by_shard.entry(*shard).or_default().extend(pins);
        }
        let sent = self.session.options.clock.boot();
        let mut calls = Vec::new();
        for (shard, pins) in &by_shard {
            calls.extend(pins.chunks(PINS_PER_CALL_MAX).map(|pins| self.renew_in(*shard, pins)));
        }
        let renewed: BTreeSet<(ShardId, PinId)> = join_all(calls).await.into_iter().flatten().collect();
        for kept in &live {
            for (part, ShardPins { shard, pins }) in kept.parts.iter().enumerate() {
                if pins.iter().all(|pin| renewed.contains(&(*shard, *pin))) {
                    kept.pin.record_renewal(part, sent, PIN_MS);
                }
            }
        }
    }

    /// Returns the pins that were renewed.
    async fn renew_in(&self, shard: ShardId, pins: &[PinId]) -> Vec<(ShardId, PinId)> {
        let ended = match self.call(shard, pins, &[], None).await {
            Ok(reply) => BTreeSet::from_iter(reply.ended.into_iter().map(PinId::from)),
            Err(error) => {
                tracing::debug!(%error, "pins not renewed");
                return Vec::new();
            }
        };
        pins.iter().filter(|pin| !ended.contains(pin)).map(|pin| (shard, *pin)).collect()
    }

    async fn call(
        &self,
        shard: ShardId,
        renew: &[PinId],
        release: &[PinId],
        tally: Option<v1::Tally>,
    ) -> Result<v1::KeepPinsReply, CallError> {
        let [renew, release] = [renew, release].map(|pins| pins.iter().map(|pin| (*pin).into()).collect());
        let owner = self.session.writer_bytes.clone();
        let namespace = self.namespace.0;
        let request = v1::KeepPinsRequest { shard: shard.0, namespace, owner, pin_ms: PIN_MS, renew, release, tally };
        self.session.control.call_leader(shard.0, rpc::keep_pins(&request), Instant::now() + RENEWAL_PERIOD).await
    }
}

impl Kept {
    /// Whether some of the values are only leased.
    pub(crate) fn is_leased(&self) -> bool {
        !self.pin.runs.is_empty()
    }
}

impl Deref for Kept {
    type Target = Pin;

    fn deref(&self) -> &Pin {
        &self.pin
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        for ShardPins { shard, pins } in &self.parts {
            self.keeper.postpone(*shard, pins, None);
        }
    }
}

impl Drop for Piggyback<'_> {
    fn drop(&mut self) {
        self.keeper.postpone(self.shard, &self.releases, self.tally);
    }
}
