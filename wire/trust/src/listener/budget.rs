//! A counter with a limit, whose permits are released on drop. A node's gRPC listener keeps one such *budget* for each
//! resource that it limits: connections, calls in flight and buffered bytes.

use metrics::Gauge;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The limit and current usage of one resource.
pub(crate) struct Budget {
    limit: usize,
    taken: AtomicUsize,
    gauge: Gauge,
}

/// A request would exceed the budget.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OverLimit {
    pub(crate) limit: usize,
    /// The usage including the refused amount.
    pub(crate) found: usize,
}

impl Budget {
    /// Creates a budget that reports its usage to `gauge`.
    pub(crate) fn new(limit: usize, gauge: Gauge) -> Arc<Self> {
        Arc::new(Self { limit, taken: AtomicUsize::new(0), gauge })
    }

    pub(crate) fn taken(&self) -> usize {
        self.taken.load(Relaxed)
    }

    /// Takes `amount` if it fits within the limit.
    pub(crate) fn take(self: &Arc<Self>, amount: usize) -> Result<BudgetPermit, OverLimit> {
        let fits = |taken: usize| taken.checked_add(amount).filter(|sum| *sum <= self.limit);
        let found = |taken: usize| OverLimit { limit: self.limit, found: taken.saturating_add(amount) };
        self.taken.try_update(Relaxed, Relaxed, fits).map_err(found)?;
        Ok(self.hold(amount))
    }

    /// Takes `amount` even if that exceeds the limit.
    pub(crate) fn force_take(self: &Arc<Self>, amount: usize) -> BudgetPermit {
        self.taken.fetch_add(amount, Relaxed);
        self.hold(amount)
    }

    /// Fails if the budget is exhausted.
    pub(crate) fn check(&self) -> Result<(), OverLimit> {
        let taken = self.taken();
        if taken < self.limit { Ok(()) } else { Err(OverLimit { limit: self.limit, found: taken }) }
    }

    fn hold(self: &Arc<Self>, amount: usize) -> BudgetPermit {
        self.gauge.increment(as_f64(amount));
        BudgetPermit { budget: Arc::clone(self), amount }
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; what is held stays far below 2^53")]
const fn as_f64(amount: usize) -> f64 {
    amount as f64
}

/// A share of a budget, released on drop.
pub(crate) struct BudgetPermit {
    budget: Arc<Budget>,
    amount: usize,
}

impl BudgetPermit {
    /// Adds `amount` if it fits within the limit.
    pub(crate) fn grow(&mut self, amount: usize) -> Result<(), OverLimit> {
        let mut more = self.budget.take(amount)?;
        self.amount += std::mem::take(&mut more.amount);
        Ok(())
    }

    /// Adds `amount` even if that exceeds the limit.
    pub(crate) fn force_grow(&mut self, amount: usize) {
        let mut more = self.budget.force_take(amount);
        self.amount += std::mem::take(&mut more.amount);
    }
}

impl Drop for BudgetPermit {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.budget.taken.fetch_sub(self.amount, Relaxed);
            self.budget.gauge.decrement(as_f64(self.amount));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_enforces_its_limit_and_permits_release_on_drop() {
        let budget = Budget::new(3, Gauge::noop());
        let (one, mut two) = (budget.take(1).unwrap(), budget.take(1).unwrap());
        assert_eq!(budget.take(2).err(), Some(OverLimit { limit: 3, found: 4 }));
        two.grow(1).unwrap();
        assert_eq!(
            (two.grow(1).err(), budget.check().err().map(|it| it.found)),
            (Some(OverLimit { limit: 3, found: 4 }), Some(3))
        );
        drop(one);
        assert_eq!((budget.taken(), budget.check()), (2, Ok(())));
        let more = budget.force_take(5);
        two.force_grow(1);
        assert_eq!((budget.taken(), budget.take(1).err()), (8, Some(OverLimit { limit: 3, found: 9 })));
        drop((two, more));
        assert_eq!(budget.taken(), 0);
    }
}
