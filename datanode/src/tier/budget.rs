//! The limit on the bytes that the disk tier writes. No I/O and no clock.
//!
//! Drives are rated by their writes per day, so unused budget is saved, up to one filling of the ring. New budget comes in
//! lumps, at the same wall time on every node. The nodes then all write the same prompts, and not a part of each.
//!
//! Any namespace may spend what is left. Once nothing is, those that have had less than an equal share of a lump borrow it
//! from the next one. A flood thus gets all that the others do not want, and nothing is held back for an idle namespace.

use quarry_wire::ids::NamespaceId;
use std::collections::BTreeMap;

const PERIOD_SECONDS: u64 = 600;
const PERIODS_PER_DAY: f64 = 144.0;

#[derive(Debug)]
pub(super) struct Budget {
    /// `None` without a limit.
    per_period: Option<f64>,
    most: f64,
    /// Negative after a write that exceeded it.
    left: f64,
    period: u64,
    /// The bytes of this period, for each namespace that has written in it or in the one before.
    spent: BTreeMap<NamespaceId, u64>,
}

#[expect(clippy::cast_possible_truncation, reason = "fractions of a byte do not matter, and a debt becomes 0")]
impl Budget {
    /// A budget with all that can be saved. `now` is in seconds of wall time.
    pub(super) fn new(size_bytes: u64, writes_per_day: f64, now: u64) -> Self {
        let per_period = (writes_per_day > 0.0).then(|| size_bytes as f64 * writes_per_day / PERIODS_PER_DAY);
        let most = (size_bytes as f64 * writes_per_day.min(1.0)).max(per_period.unwrap_or(0.0));
        Self { per_period, most, left: most, period: now / PERIOD_SECONDS, spent: BTreeMap::new() }
    }

    pub(super) fn bytes_per_day(&self) -> Option<u64> {
        self.per_period.map(|bytes| (bytes * PERIODS_PER_DAY).round() as u64)
    }

    /// Adds the lumps that are due at `now`.
    pub(super) fn renew(&mut self, now: u64) {
        let before = std::mem::replace(&mut self.period, now / PERIOD_SECONDS);
        if self.period > before {
            self.left = self.most.min(self.left + self.per_period.unwrap_or(0.0) * (self.period - before) as f64);
            self.spent.retain(|_, bytes| *bytes > 0);
            self.spent.values_mut().for_each(|bytes| *bytes = 0);
        }
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.per_period.is_some() && self.left < 1.0
    }

    /// The bytes that `namespace` may write now; `None` without a limit.
    pub(super) fn allowance(&self, namespace: NamespaceId) -> Option<u64> {
        let per_period = self.per_period?;
        let spent = self.spent.get(&namespace).copied();
        let writers = self.spent.len() + usize::from(spent.is_none());
        if !self.is_used_up() || writers == 1 {
            return Some(self.left as u64);
        }
        let share = per_period / writers as f64 - spent.unwrap_or(0) as f64;
        Some(share.min(self.left + per_period) as u64)
    }

    /// The namespaces that may write no more, if the budget is used up and others can still borrow.
    pub(super) fn exhausted(&self) -> Option<Vec<NamespaceId>> {
        if !self.is_used_up() || self.left + self.per_period? < 1.0 {
            return None;
        }
        Some(self.spent.keys().copied().filter(|namespace| self.allowance(*namespace) == Some(0)).collect())
    }

    pub(super) fn spend(&mut self, namespace: NamespaceId, bytes: u64) {
        self.left -= bytes as f64;
        *self.spent.entry(namespace).or_default() += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MiB that each namespace writes in a day. In every period, each in turn writes what it can of its `wanted` MiB.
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
    fn many_namespaces_borrow_at_most_one_period() {
        assert!(day(2880, 3.0, [5000; 20]).iter().sum::<u64>() <= 2880 + 144 * 60);
    }
}
