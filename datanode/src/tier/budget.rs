//! The limit on the bytes that the disk tier writes. No I/O and no clock.
//!
//! Drives are rated by their writes per day, so unused budget is saved, up to one filling of the ring. New budget comes in
//! lumps, at the same wall time on every node. The nodes then all write the same prompts, and not a part of each.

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
}

impl Budget {
    /// A budget with all that can be saved. `now` is in seconds of wall time.
    pub(super) fn new(size_bytes: u64, writes_per_day: f64, now: u64) -> Self {
        let per_period = (writes_per_day > 0.0).then(|| size_bytes as f64 * writes_per_day / PERIODS_PER_DAY);
        let most = (size_bytes as f64 * writes_per_day.min(1.0)).max(per_period.unwrap_or(0.0));
        Self { per_period, most, left: most, period: now / PERIOD_SECONDS }
    }

    pub(super) fn is_used_up(&mut self, now: u64) -> bool {
        let Some(per_period) = self.per_period else { return false };
        let before = std::mem::replace(&mut self.period, now / PERIOD_SECONDS);
        self.left = self.most.min(self.left + per_period * self.period.saturating_sub(before) as f64);
        self.left <= 0.0
    }

    pub(super) fn spend(&mut self, bytes: u64) {
        self.left -= bytes as f64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_of_writing_takes_the_limit_and_what_was_saved() {
        let written = |writes_per_day| {
            let (mut budget, mut bytes) = (Budget::new(1 << 30, writes_per_day, 0), 0_u64);
            for second in 0..=86_400 {
                if !budget.is_used_up(second) {
                    budget.spend(1 << 20);
                    bytes += 1 << 20;
                }
            }
            (bytes + (64 << 20)) >> 30
        };
        assert_eq!([3.0, 0.5, 0.0].map(written), [4, 1, 84]);
    }
}
