//! Invariant checks for shard states and transitions.
//!
//! Decoding a snapshot checks its state. A `step` check compares the states before and after a log entry.

use super::{
    Committed, Resolved, Shard, ValueKey, ValueRef,
    memory::{occupancy::Occupancy, unused::Unused},
    writes::{
        commits::attestation,
        grants::{Phase, Slab, Slot},
    },
};
use crate::{
    directory::RegionState,
    invariant::{Invariant, Violation},
};
use quarry_wire::{
    grant::Purpose,
    ids::{ExtentId, Ordinal, SlotIndex},
    limits::{KEYS_PER_CALL_MAX, PIN_MAX},
    merkle,
    units::{LogTime, Offset},
};
use std::collections::BTreeMap;

/// The `(start, bytes)` spans of each extent.
type Spans = BTreeMap<ExtentId, Vec<(u64, u64)>>;

impl Shard {
    /// Checks the state invariants. Recomputes every Merkle leaf, which is expensive for a large state.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn check(&self) -> Result<(), Violation> {
        self.check_space()?;
        self.check_slabs()?;
        self.check_values()?;
        self.check_batches()?;
        self.check_deadlines()?;
        self.check_pins()?;
        self.check_durable()?;
        self.check_objects()?;
        self.check_cold()?;
        self.check_purges()?;
        self.check_tier()?;
        self.check_metadata()?;
        self.check_feed()
    }

    /// *Fresh space* and *Nothing leaks*: free, granted, committed and quarantined spans cover each extent exactly
    /// once.
    fn check_space(&self) -> Result<(), Violation> {
        let mut spans: Spans = BTreeMap::new();
        for (id, held) in &self.memory.extents {
            let own = spans.entry(*id).or_default();
            own.extend(held.free.iter());
            own.extend(held.quarantined.iter().map(|(start, range)| (*start, range.bytes)));
            let free: u64 = held.free.iter().map(|(_, bytes)| bytes).sum();
            Violation::unless(free == held.free.total(), Invariant::NothingLeaks, || {
                format!("{id}: the free total differs from its ranges")
            })?;
        }
        for (id, slab) in &self.slabs {
            for (holder, slots) in slab.grant.holders.iter().zip(&slab.slots) {
                let extent = Slab::extent(holder);
                for (slot, _) in (0..).zip(slots).filter(|(_, state)| **state != Slot::Gone) {
                    let held = self.memory.extents.get(&extent).filter(|held| held.lend == holder.lend);
                    Violation::unless(held.is_some(), Invariant::FreshSpace, || {
                        format!("grant {id} has a live slot in {extent}, which is not held under {}", holder.lend)
                    })?;
                    let Some(Offset(start)) = slab.grant.offset(holder, SlotIndex(slot)) else { continue };
                    spans.entry(extent).or_default().push((start, u64::from(slab.grant.slot_size.0)));
                }
            }
        }
        for (id, mut own) in spans {
            let Some(held) = self.memory.extents.get(&id) else { continue };
            own.sort_unstable();
            let mut next = held.start;
            for (start, bytes) in own {
                Violation::unless(start >= next, Invariant::FreshSpace, || format!("{id}: two owners at {start}"))?;
                Violation::unless(start == next, Invariant::NothingLeaks, || format!("{id}: no owner at {next}"))?;
                next = start.saturating_add(bytes);
            }
            Violation::unless(next == held.start.saturating_add(held.bytes), Invariant::NothingLeaks, || {
                format!("{id}: no owner at {next}")
            })?;
        }
        Violation::unless(self.memory.index == self.memory.index_of_state(), Invariant::IndexAgrees, || {
            "totals or free ranges".to_owned()
        })?;
        Violation::unless(self.occupancy == Occupancy::of(self.slabs.values()), Invariant::IndexAgrees, || {
            "slabs by region".to_owned()
        })?;
        Violation::unless(self.knows_all_short_slabs(), Invariant::IndexAgrees, || {
            "slabs that lack copies".to_owned()
        })?;
        Violation::unless(self.used == self.used_of_state(), Invariant::IndexAgrees, || {
            "bytes per namespace".to_owned()
        })?;
        Violation::unless(self.unused == Unused::of(self.slabs.values()), Invariant::IndexAgrees, || {
            "bytes granted without a value".to_owned()
        })
    }

    fn check_slabs(&self) -> Result<(), Violation> {
        for (id, slab) in &self.slabs {
            let grant = &slab.grant;
            let row_length = if slab.receipts.is_some() { 0 } else { grant.slots.0 as usize };
            let is_well_formed = grant.id.sequence == *id
                && grant.id.shard == self.id
                && slab.slots.len() == grant.holders.len()
                && slab.slots.iter().all(|slots| slots.len() == row_length)
                && slab.fill <= grant.slots
                && id.number <= self.sequence_last;
            Violation::unless(is_well_formed, Invariant::FreshSpace, || {
                format!("the slab of grant {id} is malformed")
            })?;
            let granted = slab.slots.iter().flatten().any(|slot| *slot == Slot::Granted);
            let is_phase_valid = match slab.phase {
                Phase::Open | Phase::Sealed => slab.expires_at > self.now && slab.receipts.is_none(),
                Phase::Closed { .. } | Phase::Expired { .. } => !granted,
                Phase::Forgotten => !granted && slab.has_copies(),
            };
            Violation::unless(is_phase_valid, Invariant::NothingLeaks, || {
                format!("grant {id} in {:?} at {}", slab.phase, self.now)
            })?;
            for (holder, slots) in grant.holders.iter().zip(&slab.slots) {
                let live = slots.iter().any(|slot| *slot != Slot::Gone);
                let region_state = self.memory.regions.get(&holder.region);
                let present = region_state.is_some_and(|region| region.incarnation == holder.incarnation);
                Violation::unless(!live || present, Invariant::EpochsMonotonic, || {
                    format!("grant {id} has a live slot in {} of {}", holder.incarnation, holder.region)
                })?;
            }
            for (slot, record) in slab.records.iter() {
                let states = slab.slots.iter().filter_map(|slots| slots.get(slot.0 as usize));
                let mut states = states.copied();
                let value = self.values.get(&ValueKey::new(grant.namespace, record.key.clone()));
                let current = value == Some(&ValueRef::new(*id, slot));
                let is_pinned = self.pins.holds(ValueRef::new(*id, slot));
                let slots_match_outcome = match record.outcome() {
                    _ if self.is_bulk(*id) => !current,
                    Ok(Committed::Applied) if current => states.any(|state| matches!(state, Slot::Committed { .. })),
                    Ok(Committed::Applied) if is_pinned => {
                        states.all(|state| matches!(state, Slot::Gone | Slot::Pinned { .. }))
                    }
                    Ok(Committed::Applied | Committed::AlreadyCurrent) | Err(_) => {
                        states.all(|state| state == Slot::Gone)
                    }
                };
                Violation::unless(slots_match_outcome, Invariant::IdempotentCommits, || {
                    format!("grant {id}, {slot}: {:?}, current: {current}", record.outcome())
                })?;
            }
        }
        Ok(())
    }

    fn check_values(&self) -> Result<(), Violation> {
        for (namespace, key, value) in self.values.iter() {
            let slab = self.slabs.get(&value.grant());
            let record = slab.and_then(|slab| slab.records.get(&value.slot));
            let fits = slab.zip(record).is_some_and(|(slab, record)| {
                slab.grant.namespace == namespace && record.key == *key && record.outcome() == Ok(Committed::Applied)
            });
            Violation::unless(fits, Invariant::NoPartialCopies, || {
                format!("{key} is at {value:?}, which is not its record")
            })?;
            let key_shard = key.shard(namespace, self.settings.shards);
            Violation::unless(key_shard == self.id, Invariant::NoPartialCopies, || {
                format!("{key} belongs to {key_shard}")
            })?;
        }
        Ok(())
    }

    /// *No partial copies*: every copy matches a leaf of a batch signed by its holder.
    fn check_batches(&self) -> Result<(), Violation> {
        let mut live = BTreeMap::new();
        for (id, slab) in &self.slabs {
            for (holder, slots) in slab.grant.holders.iter().zip(&slab.slots) {
                for (slot, state) in (0..).map(SlotIndex).zip(slots) {
                    let (Slot::Committed { batch, leaf } | Slot::Pinned { batch, leaf }) = *state else { continue };
                    *live.entry(batch).or_insert(0) += 1;
                    let expected = slab
                        .records
                        .get(&slot)
                        .and_then(|record| Some(attestation(&slab.grant, holder, &record.entry())?.leaf()));
                    let held = self.batches.get(&batch);
                    let found = held.and_then(|held| held.leaves.get(leaf as usize)).copied();
                    let signer = held.map(|held| held.node);
                    Violation::unless(
                        expected.is_some() && found == expected && signer == Some(holder.region.node),
                        Invariant::NoPartialCopies,
                        || format!("grant {id}, {slot} at {}: leaf {leaf} of {batch:?}", holder.region),
                    )?;
                }
            }
        }
        for (id, batch) in &self.batches {
            let counted = live.get(id).copied().unwrap_or(0_u32);
            Violation::unless(counted > 0 && counted == batch.live, Invariant::NothingLeaks, || {
                format!("{id:?} counts {} live leaves of {counted}", batch.live)
            })?;
            let root = !batch.leaves.is_empty() && merkle::root(&batch.leaves) == batch.root;
            Violation::unless(root && id.0 <= self.batch_last, Invariant::NoPartialCopies, || {
                format!("root of {id:?}")
            })?;
        }
        Ok(())
    }

    fn check_deadlines(&self) -> Result<(), Violation> {
        let same = self.deadlines == self.deadlines_of_state() && self.writers == self.writers_of_state();
        Violation::unless(same, Invariant::IndexAgrees, || "deadlines or writers".to_owned())?;
        let due = self.deadlines.first().is_some_and(|(at, _)| *at <= self.now);
        Violation::unless(!due, Invariant::NothingLeaks, || {
            format!("{:?} is due at {}", self.deadlines.first(), self.now)
        })?;
        let ahead = self.now.after(self.settings.horizon_ahead_max);
        Violation::unless(self.horizon <= ahead, Invariant::LeasesHold, || {
            format!("the horizon {} is too far ahead of {}", self.horizon, self.now)
        })?;
        let remembered = self.requests.ids().all(|id| id.at <= self.now);
        Violation::unless(remembered, Invariant::IdempotentCommits, || {
            "a request from the future is recorded".to_owned()
        })
    }

    /// *Leases hold* and *Nothing leaks*: every pin expires, and only pins retain superseded values.
    fn check_pins(&self) -> Result<(), Violation> {
        let same = self.pins == self.pins.recounted(|slab| self.occupied(slab));
        Violation::unless(same, Invariant::IndexAgrees, || "pinned values, or owners or totals of pins".to_owned())?;
        for (id, pin) in &self.pins.by_id {
            let fits = id.0.number <= self.pins.last
                && id.0.generation == self.generation
                && pin.end <= self.now.after(PIN_MAX)
                && (1..=KEYS_PER_CALL_MAX).contains(&pin.values.len())
                && pin.values.is_sorted_by(|one, next| one < next);
            Violation::unless(fits, Invariant::NothingLeaks, || format!("{id} until {} at {}", pin.end, self.now))?;
        }
        let bounded = self.pins.is_within(self.pin_limits());
        Violation::unless(bounded, Invariant::NothingLeaks, || format!("{} pins", self.pins.by_id.len()))?;
        for (id, slab) in &self.slabs {
            for (slot, _) in slab.slots.iter().flat_map(|slots| {
                (0..).map(SlotIndex).zip(slots).filter(|(_, state)| matches!(state, Slot::Pinned { .. }))
            }) {
                let value = ValueRef::new(*id, slot);
                let record = slab.records.get(&slot).is_some_and(|record| record.outcome() == Ok(Committed::Applied));
                Violation::unless(record && self.pins.holds(value), Invariant::NothingLeaks, || {
                    format!("grant {id}, {slot} is retained without a pin")
                })?;
            }
        }
        Ok(())
    }

    fn check_feed(&self) -> Result<(), Violation> {
        for (id, held) in &self.memory.extents {
            let seen = self.memory.lends_seen.get(id);
            Violation::unless(
                seen == Some(&held.lend)
                    && held.lend.0.generation == self.generation
                    && !self.memory.returned.contains_key(id),
                Invariant::EpochsMonotonic,
                || format!("{id} is held under {}, the highest seen is {seen:?}", held.lend),
            )?;
        }
        for (id, lend) in &self.memory.returned {
            let seen = self.memory.lends_seen.get(id);
            Violation::unless(seen == Some(lend), Invariant::EpochsMonotonic, || {
                format!("{id} was returned under {lend}")
            })?;
        }
        Ok(())
    }

    /// Checks the invariants of the transition from `before` to this state.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn check_step(&self, before: &Self) -> Result<(), Violation> {
        let monotonic = self.now >= before.now && self.horizon >= before.horizon && self.feed >= before.feed;
        Violation::unless(monotonic, Invariant::LogTimeMonotonic, || format!("{} after {}", self.now, before.now))?;
        let grows = self.generation >= before.generation
            && self.sequence_last >= before.sequence_last
            && self.batch_last >= before.batch_last
            && self.pins.last >= before.pins.last
            && before.memory.lends_seen.iter().all(|(id, lend)| self.memory.lends_seen.get(id) >= Some(lend))
            && before.memory.regions.iter().all(|(id, old)| {
                // The regions of a retired node have length zero.
                let is_as_long = |new: &RegionState| new.bytes == old.bytes || (new.bytes == 0 && !new.up);
                self.memory.regions.get(id).is_some_and(|new| new.incarnation >= old.incarnation && is_as_long(new))
            });
        Violation::unless(grows, Invariant::EpochsMonotonic, || "a monotonic counter decreased".to_owned())?;
        self.check_outcomes_stay(before)?;
        self.check_quarantine_holds(before)?;
        self.check_pins_hold(before)?;
        self.check_moves(before)?;
        self.check_durable_step(before)?;
        self.check_objects_step(before)?;
        self.check_freed_is_quarantined(before)
    }

    /// *Idempotent commits*: recorded outcomes stay unchanged for the whole retention period.
    fn check_outcomes_stay(&self, before: &Self) -> Result<(), Violation> {
        for (id, old) in &before.slabs {
            let kept_until = match old.phase {
                Phase::Closed { at } | Phase::Expired { at } => at.after(self.settings.outcome_kept),
                Phase::Open | Phase::Sealed => LogTime(u64::MAX),
                Phase::Forgotten => continue,
            };
            let Some(new) = self.slabs.get(id).filter(|new| new.phase != Phase::Forgotten) else {
                Violation::unless(self.now >= kept_until, Invariant::IdempotentCommits, || {
                    format!("grant {id} was forgotten at {}, before {kept_until}", self.now)
                })?;
                continue;
            };
            Violation::unless(
                old.receipts.is_none() || new.receipts == old.receipts,
                Invariant::IdempotentCommits,
                || format!("the receipts of grant {id} changed"),
            )?;
            for (slot, record) in old.records.iter() {
                let is_kept = new.records.get(&slot) == Some(record)
                    || new.receipted_outcome(&record.entry()) == Some(record.outcome());
                Violation::unless(is_kept, Invariant::IdempotentCommits, || {
                    format!("the outcome of grant {id}, {slot} changed")
                })?;
            }
        }
        Ok(())
    }

    /// Whether the contents of an extent are still those of `before`.
    fn is_same_memory(&self, before: &Self, extent: ExtentId) -> bool {
        let lend = |shard: &Self| shard.memory.extents.get(&extent).map(|held| held.lend);
        let incarnation = |shard: &Self| shard.memory.regions.get(&extent.region).map(|region| region.incarnation);
        lend(self) == lend(before) && incarnation(self) == incarnation(before)
    }

    fn is_quarantined(&self, extent: ExtentId, start: u64, bytes: u64, until: LogTime) -> bool {
        let held = self.memory.extents.get(&extent).and_then(|held| held.quarantined.at_or_before(&start));
        held.is_some_and(|(from, range)| from + range.bytes >= start + bytes && range.until >= until)
    }

    /// *Leases hold*: no range leaves quarantine early.
    fn check_quarantine_holds(&self, before: &Self) -> Result<(), Violation> {
        for (id, held) in &before.memory.extents {
            if !self.memory.extents.contains_key(id) {
                let voided = self.generation > before.generation
                    || held.quarantined.values().all(|range| range.until <= self.now);
                Violation::unless(voided, Invariant::LeasesHold, || format!("{id} was dropped during quarantine"))?;
                continue;
            }
            if !self.is_same_memory(before, *id) {
                continue;
            }
            for (start, range) in held.quarantined.iter().filter(|(_, range)| range.until > self.now) {
                Violation::unless(
                    self.is_quarantined(*id, *start, range.bytes, range.until),
                    Invariant::LeasesHold,
                    || format!("{id} at {start} should be quarantined until {}, log time is {}", range.until, self.now),
                )?;
            }
        }
        Ok(())
    }

    /// *Leases hold*: while a pin exists, its copies stay in place and its expiry never moves earlier.
    fn check_pins_hold(&self, before: &Self) -> Result<(), Violation> {
        for (id, old) in &before.pins.by_id {
            let Some(new) = self.pins.by_id.get(id) else { continue };
            Violation::unless(new.end >= old.end && new.values == old.values, Invariant::LeasesHold, || {
                format!("{id} changed: its expiry was {} and is now {}", old.end, new.end)
            })?;
            for value in &old.values {
                let Some(slab) = before.slabs.get(&value.grant()) else { continue };
                for (place, holder) in slab.grant.holders.iter().enumerate() {
                    let was = slab.slot(place, value.slot).is_some_and(Slot::is_copy);
                    let is_same = self.is_same_memory(before, Slab::extent(holder));
                    let stays = !was || !is_same || self.is_copy(value.grant(), place, value.slot);
                    Violation::unless(stays, Invariant::LeasesHold, || {
                        format!("{id} is on {value:?}, which left {} at {}", holder.region, self.now)
                    })?;
                }
            }
        }
        Ok(())
    }

    /// *No partial copies*: a moved value (new slot, same version) keeps its frame and copy count, and no pin forbade
    /// the move.
    fn check_moves(&self, before: &Self) -> Result<(), Violation> {
        for (namespace, key, ref old) in before.values.iter() {
            let value = &ValueKey::new(namespace, key.clone());
            let Some(new) = self.values.get(value).filter(|new| *new != old) else { continue };
            if self.slabs.get(&new.grant()).is_some_and(|slab| slab.grant.purpose == Purpose::Load) {
                continue;
            }
            let copies_of = |shard: &Self, at: &ValueRef| shard.slabs.get(&at.grant()).map(|slab| slab.copies(at.slot));
            let (Some(was), Some(is)) = (before.resolved(*old), self.resolved(*new)) else { continue };
            let frame = |it: &Resolved| (it.version, it.kind, it.payload_bytes, it.payload_crc);
            let is_immovable = before.slabs.get(&old.grant()).is_some_and(|slab| self.is_immovable(slab, *old));
            let kept = frame(&was) == frame(&is) && copies_of(self, new) >= copies_of(before, old) && !is_immovable;
            Violation::unless(was.version != is.version || kept, Invariant::NoPartialCopies, || {
                format!("{} changed or was pinned while moving from {old:?} to {new:?}", value.key)
            })?;
        }
        Ok(())
    }

    /// *Leases hold*: every freed copy is quarantined past the lease horizon. The state does not know the leases of a
    /// cold victim, so it must only outlast its pins.
    fn check_freed_is_quarantined(&self, before: &Self) -> Result<(), Violation> {
        let past_horizon = self.now.max(before.horizon).after(self.settings.quarantine);
        let has_evicted = self.cold.evictions > before.cold.evictions;
        for (id, slab) in &before.slabs {
            let is_victim = has_evicted && !self.slabs.get(id).is_some_and(|slab| slab.has_copies());
            let until = if is_victim { before.slab_view().free_at(*id, None) } else { past_horizon };
            if is_victim && until <= self.now {
                continue;
            }
            for (place, (holder, slots)) in slab.grant.holders.iter().zip(&slab.slots).enumerate() {
                let extent = Slab::extent(holder);
                if !self.is_same_memory(before, extent) {
                    continue;
                }
                for (slot, _) in (0..).map(SlotIndex).zip(slots).filter(|(_, state)| state.is_copy()) {
                    if self.is_copy(*id, place, slot) {
                        continue;
                    }
                    let Some(Offset(start)) = slab.grant.offset(holder, slot) else { continue };
                    let bytes = u64::from(slab.grant.slot_size.0);
                    Violation::unless(self.is_quarantined(extent, start, bytes, until), Invariant::LeasesHold, || {
                        format!("grant {id}, {slot} at {} should be quarantined until {until}", holder.region)
                    })?;
                }
            }
        }
        Ok(())
    }

    fn is_copy(&self, id: Ordinal, holder: usize, slot: SlotIndex) -> bool {
        self.slabs.get(&id).and_then(|slab| slab.slot(holder, slot)).is_some_and(Slot::is_copy)
    }
}
