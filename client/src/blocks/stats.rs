//! The counts of a block client.

use super::{BlockError, Outcome, budget::guard::Route};
use std::time::Duration;

/// The finished jobs of one block client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct BlockStats {
    /// Lookups. Their blocks that succeeded are the hits.
    pub lookups: JobStats,
    /// Loads.
    pub loads: JobStats,
    /// Stores. A block that existed counts as stored.
    pub stores: JobStats,
    /// Jobs that the limits of pins cut short.
    pub limited: u64,
    /// Loads that failed with [`BlockError::Lapsed`].
    pub lapsed: u64,
}

/// The finished jobs of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct JobStats {
    /// Their number.
    pub jobs: u64,
    /// Those with an error.
    pub errors: u64,
    /// The blocks that they named.
    pub blocks: u64,
    /// The blocks that succeeded.
    pub succeeded: u64,
    /// The bytes of those blocks. Zero for lookups.
    pub bytes: u64,
    /// The sum of their durations.
    pub time: Duration,
}

impl BlockStats {
    /// `sizes` has the bytes of each block, or is empty.
    pub(super) fn record(&mut self, route: Route, outcome: &Outcome, sizes: &[usize], time: Duration) {
        let stats = match route {
            Route::Lookup => &mut self.lookups,
            Route::Load => &mut self.loads,
            Route::Store => &mut self.stores,
        };
        stats.jobs += 1;
        stats.errors += u64::from(outcome.error.is_some());
        stats.blocks += outcome.ok.len() as u64;
        stats.succeeded += outcome.ok.iter().filter(|ok| **ok).count() as u64;
        stats.bytes += sizes.iter().zip(&outcome.ok).filter(|(_, ok)| **ok).map(|(size, _)| *size as u64).sum::<u64>();
        stats.time += time;
        self.limited += u64::from(matches!(outcome.error, Some(BlockError::Limited)));
        self.lapsed += u64::from(matches!(outcome.error, Some(BlockError::Lapsed)));
    }
}
