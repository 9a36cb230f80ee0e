//! Measures how long a step could not run, because its process lacked CPU time or was paused.
//!
//! The timeout of such a step says nothing about the cluster. A timer ticks beside the step, and its delays add up.

use std::{cell::Cell, time::Duration};
use tokio::time::{Instant, sleep_until};

const TICKS_PER_BUDGET: u32 = 16;
/// Well above the millisecond by which even an idle runtime's timers are late.
const TICK_MIN: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
struct Ticks {
    next: Instant,
    /// The sum of the delays of the earlier ticks.
    delays: Duration,
}

tokio::task_local! {
    static TICKS: Cell<Ticks>;
}

/// Runs `step`, which may call [`so_far`].
pub(super) async fn measure<T>(budget: Duration, step: impl Future<Output = T>) -> T {
    let period = TICK_MIN.max(budget / TICKS_PER_BUDGET);
    let measured = async {
        tokio::select! {
            biased;
            result = step => result,
            never = tick(period) => never,
        }
    };
    TICKS.scope(Cell::new(Ticks { next: Instant::now() + period, delays: Duration::ZERO }), measured).await
}

/// How long the current step has been stalled. Zero outside [`measure`].
pub(super) fn so_far() -> Duration {
    TICKS.try_with(Cell::get).map_or(Duration::ZERO, |ticks| ticks.delays + ticks.next.elapsed())
}

async fn tick(period: Duration) -> ! {
    loop {
        sleep_until(TICKS.with(Cell::get).next).await;
        let ticks = Ticks { next: Instant::now() + period, delays: so_far() };
        TICKS.with(|cell| cell.set(ticks));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{advance, sleep};

    #[tokio::test(start_paused = true)]
    async fn waiting_is_no_stall_and_missed_ticks_add_up() {
        let budget = Duration::from_millis(1_600);
        let step = async {
            sleep(budget).await;
            assert!(so_far() < budget / 16);
            for _ in 0..4 {
                advance(budget / 4).await;
            }
            assert!((budget / 2..=budget).contains(&so_far()));
        };
        measure(budget, step).await;
    }
}
