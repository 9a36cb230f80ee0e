//! Quarantine and the other deadlines driven by log time.
//!
//! One ordered index holds all deadlines, and every apply first processes those that are due.
//!
//! - *Leases hold*: only this module frees quarantined memory, unless its contents are lost.
//! - *Nothing leaks*: all memory in use has a deadline, holds a current value, or is held by an expiring pin.

use super::space::QuarantinedRange;
use crate::{
    ordered::Set,
    shard::{GrantPhase, Phase, Shard, Slab},
};
use quarry_wire::{
    ids::{ExtentId, Generation, Ordinal, PinId, WriterId},
    units::LogTime,
};

/// The action at a deadline. Variant order breaks ties: grants and pins expire before space is freed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::shard) enum Deadline {
    /// A grant expires.
    Expire(Ordinal),
    /// A pin ends.
    Unpin(PinId),
    /// The quarantined range at this extent and offset becomes free.
    Free(ExtentId, u64),
    /// The outcomes of a grant are forgotten.
    Forget(Ordinal),
}

impl Shard {
    /// The number of open or sealed grants.
    #[must_use]
    pub fn live_grants(&self) -> usize {
        self.writers.len()
    }

    /// The slabs of the open and sealed grants.
    pub(in crate::shard) fn live_slabs(&self) -> impl Iterator<Item = &Slab> {
        self.writers.iter().map(|(_, id)| &*self.slabs[id])
    }

    /// The earliest pending deadline. The leader proposes an entry at that time.
    #[must_use]
    pub fn next_deadline(&self) -> Option<LogTime> {
        let own = self.deadlines.first().map(|(at, _)| *at);
        let requests = self.requests.next_deadline(self.settings.outcome_kept);
        let hold = self.durable.catalog.next_hold_end().map(|(end, _)| *end);
        let clears = self.purges.requests.next_deadline(self.settings.outcome_kept);
        [own, requests, clears, hold, self.next_object_deadline()].into_iter().flatten().min()
    }

    /// Advances log time to `at` and processes the due deadlines.
    pub(in crate::shard) fn advance(&mut self, at: LogTime) {
        self.now = self.now.max(at);
        while let Some((due, deadline)) = self.deadlines.first().copied() {
            if due > self.now {
                break;
            }
            self.deadlines.pop_first();
            match deadline {
                Deadline::Expire(grant) => self.expire(grant),
                Deadline::Unpin(pin) => self.unpin(pin),
                Deadline::Free(extent, start) => self.memory.release_quarantined(extent, start),
                Deadline::Forget(grant) => self.forget(grant),
            }
        }
        self.expire_holds();
        self.advance_objects();
        self.requests.forget(self.now, self.settings.outcome_kept);
        self.purges.requests.forget(self.now, self.settings.outcome_kept);
        self.charges.forget_outcomes(self.now, self.settings.outcome_kept);
    }

    /// Quarantines a range, merging it with adjacent ranges that have the same deadline.
    pub(in crate::shard) fn quarantine_range(&mut self, extent: ExtentId, start: u64, bytes: u64, until: LogTime) {
        let held = self.memory.extents.get(&extent).expect("the shard holds the extent of a live slot");
        let mut from = start;
        let mut total = bytes;
        if let Some((before, range)) = held.quarantined.before(&start)
            && before + range.bytes == start
            && range.until == until
        {
            from = *before;
            total += range.bytes;
        }
        let after = start + bytes;
        if let Some(range) = held.quarantined.get(&after).copied().filter(|range| range.until == until) {
            self.deadlines.remove(&(until, Deadline::Free(extent, after)));
            total += range.bytes;
        }
        self.memory.put_quarantined(extent, from, QuarantinedRange { bytes: total, until }, bytes);
        self.deadlines.insert((until, Deadline::Free(extent, from)));
    }

    /// Recomputes the deadline index.
    pub(in crate::shard) fn deadlines_of_state(&self) -> Set<(LogTime, Deadline)> {
        let mut deadlines = Set::default();
        for (id, slab) in &self.slabs {
            match slab.phase {
                Phase::Open | Phase::Sealed => deadlines.insert((slab.expires_at, Deadline::Expire(*id))),
                Phase::Closed { at } | Phase::Expired { at } => {
                    deadlines.insert((at.after(self.settings.outcome_kept), Deadline::Forget(*id)))
                }
                Phase::Forgotten => {}
            };
        }
        for (id, extent) in &self.memory.extents {
            let quarantined = extent.quarantined.iter();
            deadlines.extend(quarantined.map(|(start, range)| (range.until, Deadline::Free(*id, *start))));
        }
        deadlines.extend(self.pins.by_id.iter().map(|(id, pin)| (pin.end, Deadline::Unpin(*id))));
        deadlines
    }

    /// Recomputes the index of open and sealed grants by writer.
    pub(in crate::shard) fn writers_of_state(&self) -> Set<(WriterId, Ordinal)> {
        let mut writers = Set::default();
        for (id, slab) in self.slabs.iter().filter(|(_, slab)| slab.phase.is_live()) {
            writers.insert((slab.grant.writer, *id));
        }
        writers
    }

    /// The grants of `writer` that are open or sealed.
    pub fn grants_of(&self, writer: WriterId) -> impl Iterator<Item = crate::shard::GrantView<'_>> {
        let first = Ordinal::default();
        let last = Ordinal { generation: Generation(u32::MAX), number: u64::MAX };
        let ids = self.writers.range((writer, first)..=(writer, last));
        ids.filter_map(|(_, id)| self.slabs.get(id))
            .map(|slab| slab.view())
            .filter(|view| matches!(view.phase, GrantPhase::Open | GrantPhase::Sealed))
    }
}
