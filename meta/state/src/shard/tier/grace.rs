//! Decides which victims of eviction get a moment to be written to disk first. No I/O.
//!
//! A slab is *due* once the leader may spill it. Normally a new slab first waits for up to `DELAY`, so that values
//! which are soon deleted wear no drive (`backlog.rs`).
//!
//! Eviction prefers slabs without a lease. When nearly all other memory was just read, it therefore chooses the newest
//! slabs, which are not on disk yet. That starts a *hurry*, in which new slabs are due at once. Eviction spares such a
//! victim for up to `GRACE`, so that its spill can finish.

use super::{SpillPlanner, SpillTargets, Writing, backlog::DELAY};
use quarry_wire::{ids::Ordinal, units::LogTime};
use std::time::Duration;

/// Eviction spares a slab for this long after it has become due. A disk that hangs thus delays no put for longer.
const GRACE: Duration = Duration::from_secs(1);
/// New slabs are due at once for this long after eviction has last reached an unwritten one.
const HURRY_FOR: Duration = Duration::from_secs(60);

/// What a leader's eviction and its writes to disk know about each other.
#[derive(Debug, Default)]
pub struct WriteGrace {
    /// The disks that keep up with the new values. Waiting for any other would slow puts to its rate.
    disks: SpillTargets,
    hurry: Option<Hurry>,
}

/// A period in which slabs are due as soon as they are filled.
#[derive(Clone, Copy, Debug)]
struct Hurry {
    since: LogTime,
    until: LogTime,
}

impl WriteGrace {
    /// Sets the disks that are worth waiting for.
    pub fn set_disks(&mut self, disks: SpillTargets) {
        self.disks = disks;
    }

    /// Whether slabs should be written without the usual delay.
    #[must_use]
    pub fn is_hurried(&self, now: LogTime) -> bool {
        self.hurry.is_some_and(|hurry| now < hurry.until)
    }

    /// Returns whether eviction must spare its victim `id` for now. If that slab still awaits its spill and is not
    /// overdue, this call also starts or extends the hurry.
    pub fn postpone_eviction(&mut self, planner: SpillPlanner<'_>, id: Ordinal, now: LogTime) -> bool {
        if self.disks.is_empty() {
            return false;
        }
        let Some(filled_at) = planner.slabs.get(&id).map(|slab| slab.filled_at()) else { return false };
        // A slab whose regular write was due a whole grace ago gets no further time.
        let is_overdue = now >= filled_at.after(DELAY + GRACE);
        // `unspilled` is `None` if the slab needs no first write, or if none of `disks` would take it. Waiting would
        // then save no value.
        if is_overdue || planner.unspilled(id, &self.disks, Writing::First).is_none() {
            return false;
        }
        let since = match self.hurry {
            Some(hurry) if now < hurry.until => hurry.since,
            Some(_) | None => now,
        };
        self.hurry = Some(Hurry { since, until: now.after(HURRY_FOR) });
        // The slab became due when it was filled or when the hurry began, whichever was later.
        now < filled_at.max(since).after(GRACE)
    }
}
