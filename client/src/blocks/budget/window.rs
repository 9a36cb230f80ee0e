//! Limits the work in flight, so that concurrent steps do not exceed their budgets together.
//!
//! A step waits here in order, before its budget starts. Transfers count KiB, and lookups count values. The window of
//! transfers grows while they are fast, and returns to its smallest size when one is late or after a pause.

use crate::{
    blocks::BlockError,
    limits::limiter::{Limiter, Share},
};
use parking_lot::Mutex;
use std::{ops::RangeInclusive, time::Duration};
use tokio::time::{Instant, timeout};

/// The longest wait for room, in budgets.
pub(crate) const QUEUE_BUDGETS: u32 = 10;
/// A transfer is fast if it takes less than this fraction of its budget.
pub(crate) const FAST_DIVISOR: u32 = 4;

pub(crate) struct Window {
    /// The kind of its steps, for errors.
    what: &'static str,
    sizes: RangeInclusive<usize>,
    budget: Duration,
    limiter: Limiter,
    /// When a fast transfer last justified the size.
    confirmed_at: Mutex<Instant>,
}

impl Window {
    pub(crate) fn new(what: &'static str, sizes: RangeInclusive<usize>, budget: Duration) -> Self {
        let limiter = Limiter::new(*sizes.start());
        Self { what, sizes, budget, limiter, confirmed_at: Mutex::new(Instant::now()) }
    }

    pub(crate) fn fixed(what: &'static str, size: usize, budget: Duration) -> Self {
        Self::new(what, size..=size, budget)
    }

    pub(crate) fn free(&self) -> usize {
        self.limiter.free()
    }

    /// Waits for room. A step that exceeds the smallest size takes only that much.
    pub(crate) async fn admit(&self, amount: usize) -> Result<Share<'_>, BlockError> {
        // The path may have become slower since it was last measured.
        if self.confirmed_at.lock().elapsed() > self.budget {
            self.shrink();
        }
        let share = self.limiter.admit(amount.min(*self.sizes.start()));
        timeout(QUEUE_BUDGETS * self.budget, share).await.map_err(|_| BlockError::Queued { what: self.what })
    }

    /// Adapts the size to a transfer that still has its room. A failure may be quick on any path, so it counts as late.
    pub(crate) fn record(&self, amount: usize, took: Duration, has_succeeded: bool) {
        // A window that is half empty shows nothing about a larger one.
        let is_used = self.free() < self.limiter.limit() / 2;
        if !has_succeeded || took >= self.budget / FAST_DIVISOR {
            self.shrink();
        } else if is_used {
            *self.confirmed_at.lock() = Instant::now();
            self.limiter.resize(|size| (size + amount).min(*self.sizes.end()));
        }
    }

    fn shrink(&self) {
        self.limiter.resize(|_| *self.sizes.start());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::cell::Cell;
    use tokio::{sync::Semaphore, time::sleep};

    const MS: Duration = Duration::from_millis(1);

    fn window() -> Window {
        Window::new("transfers", 64..=512, 1_000 * MS)
    }

    /// Sends slices of 32 over a link that needs `ms` for each. Returns the most in flight, and the longest time.
    async fn send(window: &Window, slices: usize, ms: u32, succeeds: bool) -> (usize, Duration) {
        let (link, in_flight, most) = (Semaphore::new(1), Cell::new(0), Cell::new(0));
        let slice = async |_| {
            let _room = window.admit(32).await.unwrap();
            let began = Instant::now();
            in_flight.set(in_flight.get() + 32);
            most.set(most.get().max(in_flight.get()));
            let _turn = link.acquire().await;
            sleep(ms * MS).await;
            in_flight.set(in_flight.get() - 32);
            window.record(32, began.elapsed(), succeeds);
            began.elapsed()
        };
        let longest = join_all((0..slices).map(slice)).await.into_iter().max().unwrap();
        (most.get(), longest)
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_link_gets_the_largest_window_until_it_pauses() {
        let window = window();
        assert_eq!(send(&window, 100, 2, true).await.0, 512);
        sleep(1_001 * MS).await;
        assert_eq!(send(&window, 20, 450, true).await.0, 64);
    }

    #[tokio::test(start_paused = true)]
    async fn growth_makes_no_link_exceed_the_budget() {
        for ms in [10, 30, 60, 120, 240, 260, 490] {
            let (_, longest) = send(&window(), 9_000 / ms as usize, ms, true).await;
            assert!(longest < 1_000 * MS, "{longest:?} at {ms} ms per slice");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn quick_failures_do_not_grow_the_window() {
        assert_eq!(send(&window(), 100, 2, false).await.0, 64);
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_waits_for_ten_budgets() {
        let (window, began) = (window(), Instant::now());
        let _all = window.admit(1_000).await.unwrap();
        assert!(matches!(window.admit(1).await, Err(BlockError::Queued { .. })));
        assert_eq!(began.elapsed(), 10_000 * MS);
    }
}
