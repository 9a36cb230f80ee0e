//! Divides a shard's metadata budget among its namespaces (decision 0073). Decides only; the leader enforces.
//!
//! The budget has a [`Part`] for each kind of metadata, so that one kind never displaces another. Within a part, a
//! namespace may grow to a multiple of what is still free, as the ports of a switch share its buffer. The largest
//! namespace thus stops first, and leaves room for the others. A reserve outside the parts serves small namespaces.

use super::Usage;
use quarry_wire::limits::OUTCOME_KEPT;
use std::time::Duration;

/// A namespace stops growing at this multiple of the free bytes. Alone, it gets 8/9 of a part.
const REFUSE_FACTOR: u64 = 8;
/// Eviction begins earlier, so that the writers of a cache do not wait for it.
const EVICT_FACTOR: u64 = 6;
/// A namespace is small, and may use the reserve, up to 1/N of the budget.
const SMALL_DIVISOR: u64 = 32;
const RESERVE_PERCENT: u64 = 10;
/// Health warns when the records take this much of their part.
const WARN_PERCENT: u64 = 70;
/// Speculative slabs are granted while the records take less than this much of their part, and evicted from this much.
const SPECULATE_PERCENT: u64 = 30;
const RECLAIM_PERCENT: u64 = 50;
/// Paced requests fill 1/N of the part for outcomes in the time for which those are kept.
const PACE_DIVISOR: u64 = 3;

const _: () =
    assert!(Part::Records.percent() + Part::Outcomes.percent() + Part::Pins.percent() + RESERVE_PERCENT == 100);
// The warning must precede the first eviction.
const _: () = assert!(WARN_PERCENT < 100 * EVICT_FACTOR / (EVICT_FACTOR + 1) && EVICT_FACTOR < REFUSE_FACTOR);
// Speculative slabs must cause neither the warning nor the eviction of another slab.
const _: () = assert!(SPECULATE_PERCENT < RECLAIM_PERCENT && RECLAIM_PERCENT < WARN_PERCENT);

/// A part of the budget.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// The records of values and objects, durable or cached.
    Records,
    /// What is kept to answer retries.
    Outcomes,
    /// Pins.
    Pins,
}

impl Part {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::Records, Self::Outcomes, Self::Pins];

    /// Its name in messages and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Records => "records",
            Self::Outcomes => "outcomes",
            Self::Pins => "pins",
        }
    }

    const fn percent(self) -> u64 {
        match self {
            Self::Records => 65,
            Self::Outcomes => 20,
            Self::Pins => 5,
        }
    }

    /// The bytes of `usage` that count here.
    #[must_use]
    pub const fn of(self, usage: Usage) -> u64 {
        match self {
            Self::Records => usage.durable + usage.cached,
            Self::Outcomes => usage.outcomes,
            Self::Pins => usage.pins,
        }
    }
}

/// The bytes of metadata that one shard may have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budget(pub u64);

impl Budget {
    /// The size of one part.
    #[must_use]
    pub const fn of(self, part: Part) -> u64 {
        self.0 / 100 * part.percent()
    }

    /// The size up to which a namespace may use the reserve.
    const fn small_bytes(self) -> u64 {
        self.0 / SMALL_DIVISOR
    }

    /// Whether a shard with `total` is close to evicting or refusing, or does so already.
    #[must_use]
    pub const fn is_near(self, total: Usage) -> bool {
        Part::Records.of(total) >= self.of(Part::Records) / 100 * WARN_PERCENT
    }

    /// Whether a shard with `total` has room for further [speculative](crate::Shard::is_speculative) slabs.
    #[must_use]
    pub const fn admits_speculative(self, total: Usage) -> bool {
        Part::Records.of(total) < self.of(Part::Records) / 100 * SPECULATE_PERCENT
    }

    /// The bytes of speculative slabs that a shard with `total` should evict.
    #[must_use]
    pub const fn speculative_excess(self, total: Usage) -> u64 {
        Part::Records.of(total).saturating_sub(self.of(Part::Records) / 100 * RECLAIM_PERCENT)
    }

    /// The pause after a paced request that leaves `bytes` of outcomes.
    #[must_use]
    pub fn pause(self, bytes: u64) -> Duration {
        let per_second = (self.of(Part::Outcomes) / PACE_DIVISOR / OUTCOME_KEPT.as_secs()).max(1);
        Duration::from_micros(bytes.saturating_mul(1_000_000) / per_second)
    }
}

/// What one namespace uses of a shard's budget.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Account {
    /// The shard's budget.
    pub budget: Budget,
    /// The namespace's metadata.
    pub own: Usage,
    /// The shard's metadata, which includes `own`.
    pub total: Usage,
}

impl Account {
    /// The bytes by which the namespace can safely grow in `part`. At zero, the leader refuses.
    #[must_use]
    pub fn room(&self, part: Part) -> u64 {
        // Each byte that it takes also lowers its limit.
        self.limit(part).saturating_sub(part.of(self.own)).div_ceil(REFUSE_FACTOR + 1)
    }

    /// The bytes of cached records that the namespace must evict.
    #[must_use]
    pub fn excess(&self) -> u64 {
        let above = Part::Records.of(self.own).saturating_sub(self.eviction_limit());
        above.div_ceil(EVICT_FACTOR + 1).min(self.own.cached)
    }

    /// Whether the namespace is at its limit with the records that eviction cannot free.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let total = Usage { cached: self.total.cached - self.own.cached, ..self.total };
        let after_eviction = Self { total, ..*self };
        self.own.durable > after_eviction.eviction_limit()
    }

    /// Whether the namespace's requests are paced, so that their outcomes expire before they would be refused.
    #[must_use]
    pub fn is_paced(&self) -> bool {
        self.own.outcomes > self.free(Part::Outcomes).max(self.small_limit(Part::Outcomes) / 2)
    }

    /// The size at which the namespace stops growing in `part`, as long as the total stays the same.
    fn limit(&self, part: Part) -> u64 {
        self.free(part).saturating_mul(REFUSE_FACTOR).max(self.small_limit(part))
    }

    fn eviction_limit(&self) -> u64 {
        self.limit(Part::Records) / REFUSE_FACTOR * EVICT_FACTOR
    }

    const fn free(&self, part: Part) -> u64 {
        self.budget.of(part).saturating_sub(part.of(self.total))
    }

    /// The limit in a part that is full. It falls with the reserve, so the smallest namespace stops last.
    fn small_limit(&self, part: Part) -> u64 {
        let spare = match part {
            // This ignores the other parts, which must not cause an eviction.
            Part::Records => {
                (self.budget.of(part) + self.budget.0 / 100 * RESERVE_PERCENT).saturating_sub(part.of(self.total))
            }
            // Deletes turn records into outcomes, which may overflow their part without taking more memory.
            Part::Outcomes | Part::Pins => self.budget.0.saturating_sub(self.total.bytes()),
        };
        spare.min(self.budget.small_bytes())
    }
}
