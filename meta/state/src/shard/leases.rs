//! Read leases. The shard stores only the lease horizon, a replicated upper bound on every lease's expiry.
//!
//! The leader issues leases up to the horizon without a log entry. A new leader inherits the horizon, so earlier leases
//! remain valid. Pins (`pins.rs`) are individually replicated leases; their memory enters quarantine only after they
//! end. Keeps *Leases hold*.

use super::{Shard, Slab};
use quarry_wire::units::LogTime;

impl Shard {
    /// No lease ends after this log time. The leader caps each lease at this minus its running log clock.
    #[must_use]
    pub const fn horizon(&self) -> LogTime {
        self.horizon
    }

    /// Raises the horizon, to at most `horizon_ahead_max` past log time. Never lowers it.
    pub(super) fn raise_horizon(&mut self, requested: Option<LogTime>) -> LogTime {
        if let Some(requested) = requested {
            self.horizon = self.horizon.max(requested.min(self.now.after(self.settings.horizon_ahead_max)));
        }
        self.horizon
    }

    /// The end of the quarantine for memory that `slab` frees now: one quarantine period after the last possible lease.
    ///
    /// The quarantine also outlasts an open grant. Otherwise a new grant overlapping the armed slab would make the data
    /// node close a healthy writer's claim and lane.
    pub(super) fn quarantine_until(&self, slab: &Slab) -> LogTime {
        let last_lease = self.now.max(self.horizon);
        let last_use = if slab.phase.is_live() { last_lease.max(slab.expires_at) } else { last_lease };
        last_use.after(self.settings.quarantine)
    }
}
