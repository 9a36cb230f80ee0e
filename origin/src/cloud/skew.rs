//! The difference between this host's clock and an origin's, from the date of a reply.

use crate::OriginTime;
use std::{fmt, time::Duration};

/// S3 and Azure refuse a request whose date is further from their clock.
pub(crate) const SKEW_MAX: Duration = Duration::from_secs(15 * 60);
/// Dates have whole seconds and take time to arrive, so a smaller difference proves nothing.
const SKEW_MIN: Duration = Duration::from_secs(3);

/// Milliseconds by which the origin's clock is ahead of this host's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Skew(i64);

impl Skew {
    /// `date` is that of a reply which has just arrived.
    pub(super) fn of(date: OriginTime) -> Self {
        Self(date.0.cast_signed().saturating_sub(OriginTime::local().0.cast_signed()))
    }

    /// An estimate of the origin's time.
    pub(crate) fn origin_time(self) -> OriginTime {
        OriginTime(OriginTime::local().0.saturating_add_signed(self.0))
    }

    pub(crate) fn is_measurable(self) -> bool {
        self.size() >= SKEW_MIN
    }

    pub(super) const fn size(self) -> Duration {
        Duration::from_millis(self.0.unsigned_abs())
    }
}

impl fmt::Display for Skew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = if self.0 > 0 { "behind" } else { "ahead of" };
        write!(f, "the data node's clock is {} s {direction} the origin's: synchronise it", self.size().as_secs())
    }
}
