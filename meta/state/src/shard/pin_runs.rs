//! State version 10: the pins of lookups, which name slots instead of keys.
//!
//! The leader finds the slot of each key before it proposes a command. Values that were stored together tend to lie in
//! adjacent slots of one slab. Such a *run* takes only a few bytes of the log, however many keys it covers.
//!
//! A value may be replaced, moved or deleted before the command is applied. A slot never gets a second version, so the
//! state machine only checks that each slot still holds a current value, and skips it otherwise. The leader then looks
//! up the keys of the skipped slots again, and proposes another command. `tests/models/src/lookup.rs` models this.
//!
//! These commands have no request ID, so a duplicate makes a second pin that no client knows. That pin expires, because
//! a client renews only the pins that it names (*Nothing leaks*).
//!
//! A pin keeps its whole slab from eviction. Lookups therefore get only a share of the memory, and the leading runs
//! that fit are pinned.

use super::{Resolved, Shard, SlotRef, ValueKey, ValueRef, pins::is_valid_duration};
use quarry_wire::{
    ids::{NamespaceId, Ordinal, PinId, SlotIndex, WriterId},
    key::Key,
    limits::{KEYS_PER_CALL_MAX, PINNED_SLOTS_MAX, SLOTS_PER_SLAB_MAX},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, time::Duration};

/// Adjacent slots of one slab.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SlotRun {
    /// The slab's grant.
    pub slab: Ordinal,
    /// The first slot.
    pub first: SlotIndex,
    /// The number of slots.
    pub count: u32,
}

/// Pins the slots that still hold current values.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PinRuns {
    /// The reading client.
    pub owner: WriterId,
    /// Duration from the command's log time; at most [`quarry_wire::limits::PIN_MAX`].
    pub duration: Duration,
    /// Earlier pins of the owner, which end first.
    pub release: Vec<PinId>,
    /// The slots in the order of their keys, at most [`KEYS_PER_CALL_MAX`].
    pub runs: Vec<SlotRun>,
}

/// The result of [`PinRuns`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PinnedRuns {
    /// The pin; `None` if it would be empty.
    pub pin: Option<PinId>,
    /// How many leading runs were within the limits.
    pub runs: u32,
}

/// Renews and releases pins of one owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeepPins {
    /// The pins' owner.
    pub owner: WriterId,
    /// New duration from the command's log time. Never shortens a pin.
    pub duration: Duration,
    /// The pins to extend.
    pub renew: Vec<PinId>,
    /// The pins to end.
    pub release: Vec<PinId>,
}

impl SlotRun {
    /// Joins `places` into runs, and keeps their order.
    #[must_use]
    pub fn join(places: impl IntoIterator<Item = SlotRef>) -> Vec<Self> {
        let mut runs: Vec<Self> = Vec::new();
        for SlotRef { grant, slot } in places {
            match runs.last_mut().filter(|run| run.slab == grant.sequence && run.first.0 + run.count == slot.0) {
                Some(run) => run.count += 1,
                None => runs.push(Self { slab: grant.sequence, first: slot, count: 1 }),
            }
        }
        runs
    }

    fn values(self) -> impl Iterator<Item = ValueRef> {
        let end = self.first.0.saturating_add(self.count).min(SLOTS_PER_SLAB_MAX);
        (self.first.0..end).map(move |slot| ValueRef::new(self.slab, SlotIndex(slot)))
    }
}

impl Shard {
    pub(super) fn pin_runs(&mut self, PinRuns { owner, duration, release, runs }: PinRuns) -> PinnedRuns {
        self.enter_version_10();
        for pin in release {
            self.release(owner, pin);
        }
        // An invalid duration pins nothing.
        let taken = if is_valid_duration(duration) { self.runs_within_limits(owner, &runs) } else { 0 };
        let is_current = |value: &ValueRef| self.slabs.get(&value.grant()).is_some_and(|it| it.copies(value.slot) > 0);
        let values: Vec<ValueRef> = runs[..taken].iter().flat_map(|run| run.values()).filter(is_current).collect();
        let pin = if values.is_empty() { None } else { Some(self.hold(owner, self.now.after(duration), values)) };
        PinnedRuns { pin, runs: u32::try_from(taken).expect("a command has few runs") }
    }

    /// Releases and renews pins. Returns those that it could not renew.
    pub(super) fn keep_pins(&mut self, KeepPins { owner, duration, renew, release }: KeepPins) -> Vec<PinId> {
        self.enter_version_10();
        for pin in release {
            self.release(owner, pin);
        }
        if !is_valid_duration(duration) {
            return renew;
        }
        let mut ended = Vec::new();
        for pin in renew {
            if self.extend(owner, pin, duration).is_none() {
                ended.push(pin);
            }
        }
        ended
    }

    /// How many leading `runs` a lookup may pin now.
    #[must_use]
    pub fn runs_within_limits(&self, owner: WriterId, runs: &[SlotRun]) -> usize {
        if !self.has_room_for_pin(owner) {
            return 0;
        }
        // All runs are of one namespace. If their slabs are gone, they need no bytes.
        let slab = runs.iter().find_map(|run| self.slabs.get(&run.slab));
        let mut bytes_left = slab.map_or(0, |slab| self.pin_share(slab.grant.namespace).left_bytes());
        // Lookups get half of the pinned slots. The rest is for pins by key (`pins.rs`), which cannot take only a
        // prefix.
        let mut slots_left = (PINNED_SLOTS_MAX / 2).saturating_sub(self.pins.slots).min(KEYS_PER_CALL_MAX as u64);
        let mut counted = BTreeSet::new();
        for (admitted, run) in runs.iter().enumerate() {
            let slots = u64::from(run.count);
            if slots > slots_left {
                return admitted;
            }
            slots_left -= slots;
            // A slab counts once, however many of its slots are pinned.
            let is_first_run_of_slab = counted.insert(run.slab);
            if is_first_run_of_slab && !self.pins.holds_slab(run.slab) {
                let bytes = self.occupied_bytes(run.slab);
                if bytes > bytes_left {
                    return admitted;
                }
                bytes_left -= bytes;
            }
        }
        runs.len()
    }

    /// The slot and the payload length of the current value of `key`.
    #[must_use]
    pub fn sized_place_of(&self, namespace: NamespaceId, key: &Key) -> Option<(SlotRef, u64)> {
        let value = self.values.get(&ValueKey::new(namespace, key.clone()))?;
        let slab = self.slabs.get(&value.grant())?;
        Some((SlotRef { grant: slab.grant.id, slot: value.slot }, slab.records.get(&value.slot)?.payload_bytes))
    }

    /// The value at `place`, if `pin` holds it and it has a copy.
    #[must_use]
    pub fn pinned_at(&self, pin: PinId, place: SlotRef) -> Option<Resolved> {
        let value = ValueRef::new(place.grant.sequence, place.slot);
        self.pins.by_id.get(&pin)?.values.binary_search(&value).ok()?;
        self.resolved(value).filter(|found| !found.copies.is_empty())
    }
}
