//! The disk tier's write limit. Before `writes.rs` appends frames to the ring, it asks here how much their namespace
//! may write. This file uses no I/O and no clock.
//!
//! The budget is a token bucket of bytes. Drives are rated by their writes per day, so unused bytes are saved, up to a
//! cap (see `Budget::new`).
//!
//! The bucket is refilled every ten minutes, at the same wall time on every node. That matters because the blocks of a
//! prompt lie on many nodes. If those were out of budget at different times, every prompt would have a gap on disk,
//! which makes it useless. This way, they all write the same prompts and skip the same prompts.
//!
//! Any namespace may spend the balance. Once that is used up, a namespace that has had less than an equal share of a
//! refill borrows the difference from the next one. A busy namespace thus gets all that the others do not want, and
//! nothing is reserved for an idle one.

use quarry_wire::ids::NamespaceId;
use std::collections::BTreeMap;

const PERIOD_SECONDS: u64 = 600;
const PERIODS_PER_DAY: f64 = 144.0;

#[derive(Debug)]
pub(super) struct Budget {
    /// The bytes that each period adds. `None` if writes are not limited.
    refill_bytes: Option<f64>,
    /// The most bytes that can be saved.
    balance_max: f64,
    /// The bytes that may still be written. It is negative after a write has exceeded it or borrowed.
    balance: f64,
    /// The number of the current period, counted from the Unix epoch.
    period: u64,
    /// The bytes of this period, for each namespace that has written in it or in the one before.
    spent: BTreeMap<NamespaceId, u64>,
}

#[expect(clippy::cast_possible_truncation, reason = "fractions of a byte do not matter, and a debt becomes 0")]
impl Budget {
    /// Creates a full budget for a ring of `size_bytes`, which may be overwritten `writes_per_day` times a day. A rate
    /// of 0 means no limit. `now` is in seconds of wall time.
    pub(super) fn new(size_bytes: u64, writes_per_day: f64, now: u64) -> Self {
        let refill_bytes =
            if writes_per_day > 0.0 { Some(size_bytes as f64 * writes_per_day / PERIODS_PER_DAY) } else { None };
        // The bucket saves one day's writes or the size of the ring, whichever is less.
        let savings_max = size_bytes as f64 * writes_per_day.min(1.0);
        // At a very high rate one refill exceeds that. It must still fit, or the cap would lower the rate.
        let balance_max = savings_max.max(refill_bytes.unwrap_or(0.0));
        Self { refill_bytes, balance_max, balance: balance_max, period: now / PERIOD_SECONDS, spent: BTreeMap::new() }
    }

    pub(super) fn bytes_per_day(&self) -> Option<u64> {
        self.refill_bytes.map(|bytes| (bytes * PERIODS_PER_DAY).round() as u64)
    }

    /// Adds the refills that are due at `now`.
    pub(super) fn renew(&mut self, now: u64) {
        let before = std::mem::replace(&mut self.period, now / PERIOD_SECONDS);
        if self.period > before {
            self.balance =
                self.balance_max.min(self.balance + self.refill_bytes.unwrap_or(0.0) * (self.period - before) as f64);
            // A namespace that wrote nothing in its last period no longer counts when the shares are computed.
            self.spent.retain(|_, bytes| *bytes > 0);
            for bytes in self.spent.values_mut() {
                *bytes = 0;
            }
        }
    }

    /// Whether less than one byte is left, so that a namespace can only write by borrowing.
    pub(super) fn is_used_up(&self) -> bool {
        self.refill_bytes.is_some() && self.balance < 1.0
    }

    /// The bytes that `namespace` may write now; `None` without a limit.
    pub(super) fn allowance(&self, namespace: NamespaceId) -> Option<u64> {
        let refill_bytes = self.refill_bytes?;
        // The refill is shared among the recent writers and the caller. A namespace that writes alone does not borrow,
        // because no other has taken its share.
        let spent = self.spent.get(&namespace).copied();
        let writers = self.spent.len() + usize::from(spent.is_none());
        if !self.is_used_up() || writers == 1 {
            return Some(self.balance as u64);
        }
        let share = refill_bytes / writers as f64 - spent.unwrap_or(0) as f64;
        // The debt of all namespaces together is limited to one refill.
        Some(share.min(self.balance + refill_bytes) as u64)
    }

    /// Lists the namespaces that have written their share, while the balance is used up but borrowing is possible.
    /// Heartbeats carry the list, so that the leaders still spill the values of the other namespaces.
    ///
    /// Returns `None` if all namespaces are in the same position: all may write, or none may. `is_used_up` tells which.
    pub(super) fn exhausted(&self) -> Option<Vec<NamespaceId>> {
        let is_next_refill_spent = self.refill_bytes.is_some_and(|refill_bytes| self.balance + refill_bytes < 1.0);
        if !self.is_used_up() || is_next_refill_spent {
            return None;
        }
        Some(self.spent.keys().copied().filter(|namespace| self.allowance(*namespace) == Some(0)).collect())
    }

    pub(super) fn spend(&mut self, namespace: NamespaceId, bytes: u64) {
        self.balance -= bytes as f64;
        *self.spent.entry(namespace).or_default() += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MiB that each namespace writes in a day. In every period, each in turn writes what it can of its `wanted`
    /// MiB.
    fn day<const N: usize>(size_mib: u64, writes_per_day: f64, wanted: [u64; N]) -> [u64; N] {
        let (mut budget, mut written) = (Budget::new(size_mib << 20, writes_per_day, 0), [0; N]);
        for period in 0..144 {
            budget.renew(period * PERIOD_SECONDS);
            for ((namespace, wanted), written) in (1..).map(NamespaceId).zip(wanted).zip(&mut written) {
                let mib = budget.allowance(namespace).map_or(wanted, |bytes| wanted.min(bytes >> 20));
                budget.spend(namespace, mib << 20);
                *written += mib;
            }
        }
        written
    }

    #[test]
    fn a_day_of_writing_takes_the_limit_and_what_was_saved() {
        let written = [3.0, 0.5, 0.0].map(|writes_per_day| day(2880, writes_per_day, [5000])[0]);
        assert_eq!(written, [2880 + 143 * 60, 1440 + 143 * 10, 144 * 5000]);
    }

    #[test]
    fn a_flood_gets_only_what_the_shares_of_the_others_leave() {
        // Each period brings 60 MiB, and the first namespace always comes first.
        assert_eq!(day(2880, 3.0, [5000, 5]), [2880 + 143 * 55, 144 * 5]);
        assert_eq!(day(2880, 3.0, [5000, 5000]), [2880 + 143 * 30, 144 * 30]);
    }

    #[test]
    fn refills_go_on_after_the_clock_has_jumped_ahead_and_back() {
        let mut budget = Budget::new(2880 << 20, 3.0, 0);
        budget.renew(1000 * PERIOD_SECONDS);
        budget.renew(0);
        budget.spend(NamespaceId(1), 2880 << 20);
        budget.renew(PERIOD_SECONDS);
        assert_eq!(budget.allowance(NamespaceId(1)), Some(60 << 20));
    }

    #[test]
    fn many_namespaces_borrow_at_most_one_period() {
        assert!(day(2880, 3.0, [5000; 20]).iter().sum::<u64>() <= 2880 + 144 * 60);
    }
}
