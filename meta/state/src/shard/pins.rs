//! Pins: individually replicated leases for long reads.
//!
//! A pin holds specific versions until an expiry in log time. Their copies stay in place even if the key is replaced or
//! deleted. When the last pin on a superseded value ends, its copies enter quarantine (*Leases hold*).
//!
//! A pin expires after at most [`PIN_MAX`] unless renewed, and pins are limited per shard and per owner, so a dead
//! client cannot hold memory indefinitely (*Nothing leaks*).
//!
//! A pin does not protect against the loss of a holder's memory, and it ends with the generation.

use super::{
    PinMiss, PinRefusal, PinRequest, PinTerm, Pinned, RenewRefusal, RequestOutcome, Resolved, Shard, ValueKey,
    ValueRef,
    memory::quarantine::Deadline,
    pin_table::{Pin, PinLimits},
    writes::grants::{Slab, Slot, SlotRelease},
};
use crate::{
    Feature,
    requests::{RequestId, RequestRefusal},
};
use quarry_wire::{
    ids::{NamespaceId, Ordinal, PinId, WriterId},
    key::Key,
    limits::{
        KEYS_PER_PIN_MAX, OLD_PINS_PER_OWNER_MAX, OLD_PINS_PER_SHARD_MAX, PIN_MAX, PINNED_SLOTS_MAX,
        PINS_PER_OWNER_MAX, PINS_PER_SHARD_MAX,
    },
    units::{LogTime, millis},
    version::Version,
};
use std::time::Duration;

/// Whether `duration` is a whole number of milliseconds from 1 ms to [`PIN_MAX`].
pub(super) fn is_valid_duration(duration: Duration) -> bool {
    millis(duration) > 0 && duration <= PIN_MAX && duration.subsec_nanos().is_multiple_of(1_000_000)
}

impl Shard {
    pub(super) fn pin(&mut self, requested: &PinRequest) -> Result<Pinned, PinRefusal> {
        match self.requests.lookup(self.now, self.settings.outcome_kept, requested.request)? {
            Some(RequestOutcome::Pin(pinned)) => return Ok(pinned),
            Some(RequestOutcome::Grant(_) | RequestOutcome::Delete(_) | RequestOutcome::Renew(_)) => {
                return Err(RequestRefusal::Taken.into());
            }
            None => {}
        }
        self.admit_pin(requested)?;
        let term = PinTerm { duration: requested.duration, until: self.now.after(requested.duration) };
        let mut values = Vec::new();
        let mut keys = Vec::with_capacity(requested.keys.len());
        for key in &requested.keys {
            match self.find_to_pin(requested.namespace, key) {
                Ok((value, version)) => {
                    values.push(value);
                    keys.push(Ok(version));
                }
                Err(miss) => keys.push(Err(miss)),
            }
        }
        let pin = if values.is_empty() { None } else { Some(self.hold(requested.owner, term.until, values)) };
        let pinned = Pinned { pin, term, keys };
        self.record_outcome(requested.namespace, requested.request, &RequestOutcome::Pin(pinned.clone()));
        Ok(pinned)
    }

    fn admit_pin(&self, requested: &PinRequest) -> Result<(), PinRefusal> {
        if !is_valid_duration(requested.duration) {
            return Err(PinRefusal::Duration { most: PIN_MAX, found: requested.duration });
        }
        if requested.keys.is_empty() || requested.keys.len() > KEYS_PER_PIN_MAX {
            let found = u32::try_from(requested.keys.len()).unwrap_or(u32::MAX);
            return Err(PinRefusal::Keys { most: count(KEYS_PER_PIN_MAX), found });
        }
        let retry_after = |next_end: Option<LogTime>| next_end.map_or(Duration::ZERO, |end| end.since(self.now));
        let PinLimits { per_owner, per_shard } = self.pin_limits();
        if self.pins.count_of(requested.owner) >= per_owner {
            let own = self.pins.by_id.values().filter(|pin| pin.owner == requested.owner);
            let retry_after = retry_after(own.map(|pin| pin.end).min());
            return Err(PinRefusal::OwnersPins { limit: count(per_owner), retry_after });
        }
        if !self.has_room_for_pin(requested.owner) {
            let retry_after = retry_after(self.pins.by_id.values().map(|pin| pin.end).min());
            return Err(PinRefusal::ShardsPins { limit: count(per_shard.min(self.pins.by_id.len())), retry_after });
        }
        Ok(())
    }

    /// The most pins of one owner, and of the shard.
    pub(super) const fn pin_limits(&self) -> PinLimits {
        if self.supports(Feature::Lookup) {
            PinLimits { per_owner: PINS_PER_OWNER_MAX, per_shard: PINS_PER_SHARD_MAX }
        } else {
            PinLimits { per_owner: OLD_PINS_PER_OWNER_MAX, per_shard: OLD_PINS_PER_SHARD_MAX }
        }
    }

    pub(super) fn has_room_for_pin(&self, owner: WriterId) -> bool {
        let PinLimits { per_owner, per_shard } = self.pin_limits();
        self.pins.count_of(owner) < per_owner && self.pins.by_id.len() < per_shard && self.pins.slots < PINNED_SLOTS_MAX
    }

    fn find_to_pin(&self, namespace: NamespaceId, key: &Key) -> Result<(ValueRef, Version), PinMiss> {
        let shard = key.shard(namespace, self.settings.shards);
        if shard != self.id {
            return Err(PinMiss::WrongShard { expected: shard, found: self.id });
        }
        let current = self.version(namespace, key).ok_or(PinMiss::NotFound)?;
        let value = self.values.get(&ValueKey::new(namespace, key.clone())).copied().ok_or(PinMiss::NotResident)?;
        Ok((value, current))
    }

    /// Creates a pin on `values` until `end`. The caller has checked the limits.
    pub(super) fn hold(&mut self, owner: WriterId, end: LogTime, mut values: Vec<ValueRef>) -> PinId {
        values.sort_unstable();
        values.dedup();
        values.shrink_to_fit();
        for slab in values.chunk_by(|one, next| one.grant() == next.grant()).map(|chunk| chunk[0].grant()) {
            if !self.pins.holds_slab(slab)
                && let Some((namespace, bytes)) = self.occupied(slab)
            {
                self.pins.slab_bytes.add(namespace, bytes);
            }
        }
        let id = self.pins.insert(self.generation, Pin { owner, end, values });
        self.deadlines.insert((end, Deadline::Unpin(id)));
        self.charge_pin(id);
        id
    }

    pub(super) fn renew(
        &mut self,
        request: RequestId,
        owner: WriterId,
        id: PinId,
        duration: Duration,
    ) -> Result<PinTerm, RenewRefusal> {
        match self.requests.lookup(self.now, self.settings.outcome_kept, request)? {
            Some(RequestOutcome::Renew(term)) => return Ok(term),
            Some(RequestOutcome::Grant(_) | RequestOutcome::Delete(_) | RequestOutcome::Pin(_)) => {
                return Err(RequestRefusal::Taken.into());
            }
            None => {}
        }
        if !is_valid_duration(duration) {
            return Err(RenewRefusal::Duration { most: PIN_MAX, found: duration });
        }
        let until = self.extend(owner, id, duration).ok_or(RenewRefusal::UnknownPin { pin: id })?;
        let term = PinTerm { duration, until };
        let length = self.requests.record(request, &RequestOutcome::Renew(term));
        if let Some(namespace) = self.namespace_of_pin(id) {
            self.charge_outcome(namespace, request, length);
        }
        Ok(term)
    }

    /// Makes a pin last for at least `duration`, and returns its end. Returns `None` if `owner` holds no such pin.
    pub(super) fn extend(&mut self, owner: WriterId, id: PinId, duration: Duration) -> Option<LogTime> {
        // A reader that renews forever must not hold the memory of a deleted namespace.
        let is_deleted =
            |value: &ValueRef| self.slabs.get(&value.grant()).is_some_and(|it| self.is_deleted(it.grant.namespace));
        let is_over = self.pins.by_id.get(&id).is_some_and(|pin| pin.values.iter().any(is_deleted));
        let pin = self.pins.by_id.get_mut(&id).filter(|pin| pin.owner == owner && !is_over)?;
        self.deadlines.remove(&(pin.end, Deadline::Unpin(id)));
        pin.end = pin.end.max(self.now.after(duration));
        self.deadlines.insert((pin.end, Deadline::Unpin(id)));
        Some(pin.end)
    }

    /// Ends a pin early. Returns false if `owner` holds no such pin.
    pub(super) fn release(&mut self, owner: WriterId, id: PinId) -> bool {
        let Some(pin) = self.pins.by_id.get(&id).filter(|pin| pin.owner == owner) else { return false };
        self.deadlines.remove(&(pin.end, Deadline::Unpin(id)));
        self.unpin(id);
        true
    }

    /// Removes a pin and quarantines the copies that only it retained.
    pub(super) fn unpin(&mut self, id: PinId) {
        let pin = self.pins.remove(id);
        self.charges.release_pin(id);
        for value in pin.values.iter().copied() {
            let was_last_pin = self.pins.release_value(value);
            if was_last_pin {
                if !self.pins.holds_slab(value.grant())
                    && let Some((namespace, bytes)) = self.occupied(value.grant())
                {
                    self.pins.slab_bytes.subtract(namespace, bytes);
                }
                self.record_unpinned(value.grant());
                self.release_unpinned(value);
            }
        }
    }

    /// Quarantines a value's copies after its last pin ends, unless the value is current.
    fn release_unpinned(&mut self, value: ValueRef) {
        // The slab may have been removed after its memory was lost.
        let Some(slab) = self.slabs.get(&value.grant()) else { return };
        let until = self.quarantine_until(slab);
        for holder in 0..slab.grant.holders.len() {
            if matches!(self.slabs[&value.grant()].slot(holder, value.slot), Some(Slot::Pinned { .. })) {
                self.release_slot(value.grant(), holder, value.slot, SlotRelease::Quarantine(until));
            }
        }
        self.settle(value.grant());
    }

    /// Drops all pins at a new generation, which invalidates their memory.
    pub(super) fn drop_pins(&mut self) {
        for (id, pin) in &self.pins.by_id {
            self.deadlines.remove(&(pin.end, Deadline::Unpin(*id)));
            self.charges.release_pin(*id);
        }
        self.pins.clear();
    }

    /// The memory that a pin on `slab` keeps from eviction: its slots below the fill level, at all holders.
    pub(super) fn occupied_bytes(&self, slab: Ordinal) -> u64 {
        self.occupied(slab).map_or(0, |(_, bytes)| bytes)
    }

    /// The namespace of `slab`, and its [`Self::occupied_bytes`].
    pub(super) fn occupied(&self, slab: Ordinal) -> Option<(NamespaceId, u64)> {
        let Slab { grant, fill, .. } = &**self.slabs.get(&slab)?;
        Some((grant.namespace, u64::from(fill.0) * u64::from(grant.slot_size.0) * grant.holders.len() as u64))
    }

    /// Records that `slab` has shrunk or gone. `before` is what it [occupied](Self::occupied) until then.
    pub(super) fn record_shrunk(&mut self, slab: Ordinal, before: Option<(NamespaceId, u64)>) {
        if self.pins.holds_slab(slab)
            && let Some((namespace, bytes)) = before
        {
            let freed = bytes - self.occupied_bytes(slab);
            self.pins.slab_bytes.subtract(namespace, freed);
        }
    }

    /// Whether `request` has been executed, and its outcome is still kept.
    #[must_use]
    pub fn has_outcome(&self, request: RequestId) -> bool {
        matches!(self.requests.lookup(self.now, self.settings.outcome_kept, request), Ok(Some(_)))
    }

    /// The number of pins.
    #[must_use]
    pub fn pins(&self) -> usize {
        self.pins.by_id.len()
    }

    /// A pin's values with their remaining copies, in unspecified order; `None` if `owner` holds no such pin.
    #[must_use]
    pub fn pinned(&self, owner: WriterId, pin: PinId) -> Option<Vec<Resolved>> {
        let pin = self.pins.by_id.get(&pin).filter(|pin| pin.owner == owner)?;
        Some(pin.values.iter().filter_map(|value| self.resolved(*value)).collect())
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).expect("limits are small")
}
