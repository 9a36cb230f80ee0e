//! Limits the bytes that a slab pool has in flight, so that overload makes puts wait before they have cost anything.
//!
//! In the queues of links and disks they would all time out together (decision 0086). The *limit* is what the pool has
//! lately stored in its target time. Each pool has its own, so a stuck shard or a full namespace delays no other.
//!
//! While the pool advances, a page waits for as long as it takes, and a value is *shed* when too little of its time is
//! left. If the pool is stuck, pages and one value finally start in spite of the limit, so that their own attempt names
//! the cause.

use super::progress::PoolProgress;
use crate::limits::{
    deadline::Deadline,
    limiter::{Limiter, Sample, Share},
};
use futures::poll;
use parking_lot::Mutex;
use std::{pin::pin, task::Poll, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Small, so that the first puts of many clients end in time. Quick puts double the limit each round trip.
const LIMIT_FIRST: usize = 4 << 20;
/// Pages can begin with more, because they also queue at their shard.
const PAGE_LIMIT_FIRST: usize = 16 << 20;
/// Fewer bytes are slow because of a latency, which waiting does not shorten.
const LIMIT_MIN: usize = 1 << 20;
/// The target time of pages, and the longest of values.
const TARGET_MAX: Duration = Duration::from_secs(2);
/// The target time of a value is 1/N of its timeout. Every put keeps at least that part for its attempt.
const TIMEOUT_PARTS: u32 = 8;

#[derive(Debug)]
pub(crate) struct Throttle {
    limiter: Limiter,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// How long a put is expected to take under the current limit.
    expected: Duration,
    /// When the last put began.
    began_at: Option<Instant>,
}

/// One put's share of the limit, until it is dropped.
#[derive(Debug)]
pub(crate) struct Admitted<'a> {
    throttle: &'a Throttle,
    share: Share<'a>,
    target: Duration,
    slowest: Mutex<Option<Duration>>,
}

impl Throttle {
    pub(crate) fn new(is_for_pages: bool) -> Self {
        let limit = if is_for_pages { PAGE_LIMIT_FIRST } else { LIMIT_FIRST };
        Self { limiter: Limiter::rounded(limit), state: Mutex::default() }
    }

    /// Waits until values of `bytes` may start. Returns `None` if they are shed.
    pub(crate) async fn admit_values(
        &self,
        bytes: usize,
        progress: &PoolProgress,
        deadline: Instant,
    ) -> Option<Admitted<'_>> {
        let time = deadline - Instant::now();
        let part = time / TIMEOUT_PARTS;
        let target = part.min(TARGET_MAX);
        let last_start = || deadline - (self.state.lock().expected * 3 / 2 + part).min(time - part);

        let mut turn = pin!(async { self.start(self.limiter.admit(bytes).await, target) });
        if let Poll::Ready(admitted) = poll!(&mut turn) {
            return Some(admitted);
        }
        while Instant::now() < last_start() {
            if let Ok(admitted) = timeout_at(last_start(), &mut turn).await {
                // The put that has just ended may have shown that the rest of the time is too short.
                return (Instant::now() <= last_start()).then_some(admitted);
            }
        }

        // Only one put passes a stuck pool, because it may merely be very slow.
        let active_at = progress.last().max(self.state.lock().began_at);
        let is_stuck = active_at.is_none_or(|at| at.elapsed() >= time - part);
        if is_stuck { Some(self.start(self.limiter.begin(bytes), target)) } else { None }
    }

    /// Waits until a page or weights of `bytes` may start, for as long as the work ahead advances. A repeated put has had
    /// its turn.
    pub(crate) async fn admit_patiently(
        &self,
        bytes: usize,
        advanced_at: impl Fn() -> Option<Instant>,
        deadline: &Deadline,
    ) -> Admitted<'_> {
        let mut share = None;
        if !deadline.has_failed() {
            let margin = deadline.left() / TIMEOUT_PARTS;
            share = deadline.in_queue(margin, advanced_at, self.limiter.admit(bytes)).await;
        }
        self.start(share.unwrap_or_else(|| self.limiter.begin(bytes)), TARGET_MAX)
    }

    fn start<'a>(&'a self, share: Share<'a>, target: Duration) -> Admitted<'a> {
        self.state.lock().began_at = Some(Instant::now());
        Admitted { throttle: self, share, target, slowest: Mutex::default() }
    }
}

impl Admitted<'_> {
    /// Records the time of one batch. The slowest one counts, because the put has waited for it.
    pub(crate) fn record(&self, took: Duration) {
        let mut slowest = self.slowest.lock();
        *slowest = slowest.max(Some(took));
    }
}

/// Adapts the limit to the time that the put took.
impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let Some(took) = *self.slowest.get_mut() else { return };
        let Throttle { limiter, state } = self.throttle;
        let Share { amount: bytes, queued, .. } = self.share;
        let sample = Sample { amount: queued, took, target: self.target };
        limiter.resize(|limit| sample.fit(limit, LIMIT_MIN..=limit.saturating_add(bytes)));

        // The estimate falls slowly, because a put that starts too late wastes what it has sent.
        let expected = took.mul_f64((limiter.limit().max(bytes) as f64 / queued as f64).min(1.0));
        let mut state = state.lock();
        state.expected = expected.max((3 * state.expected + expected) / 4);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{config::options::Options, limits::TimeLimit};
    use futures::future::join_all;
    use tokio::{sync::Mutex as AsyncMutex, time::sleep};

    const MIB: usize = 1 << 20;
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A pool before a disk of 10 MiB/s, which also writes what its writers have given up.
    struct Pool {
        throttle: Throttle,
        progress: PoolProgress,
        disk: AsyncMutex<()>,
    }

    impl Pool {
        fn new() -> Self {
            Self { throttle: Throttle::new(false), progress: PoolProgress::default(), disk: AsyncMutex::default() }
        }

        async fn store(&self, admitted: Admitted<'_>) {
            let began = Instant::now();
            let _disk = self.disk.lock().await;
            sleep(Duration::from_millis((100 * admitted.share.amount / MIB) as u64)).await;
            self.progress.record_stored(Instant::now());
            admitted.record(began.elapsed());
        }
    }

    fn page_deadline() -> Deadline {
        Deadline::moving(TimeLimit::new(&Options::default(), Some(TIMEOUT)))
    }

    #[tokio::test(start_paused = true)]
    async fn excess_values_are_shed_and_all_others_end_in_time() {
        let pool = Pool::new();
        // 160 MiB/s for 20 s.
        let put = async |number: u64| {
            sleep(Duration::from_micros(6250 * number)).await;
            let deadline = Instant::now() + TIMEOUT;
            pool.store(pool.throttle.admit_values(MIB, &pool.progress, deadline).await?).await;
            Some(Instant::now() <= deadline)
        };
        let in_time: Vec<bool> = join_all((0..3200).map(put)).await.into_iter().flatten().collect();
        assert!(in_time.len() >= 250, "{}", in_time.len());
        assert_eq!(in_time.iter().filter(|it| !**it).count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn pages_wait_beyond_their_timeout_while_the_pool_advances() {
        let (pool, began) = (Pool::new(), Instant::now());
        let put = async |_| {
            let deadline = page_deadline();
            pool.store(pool.throttle.admit_patiently(4 * MIB, || pool.progress.last(), &deadline).await).await;
            assert!(Instant::now() + TIMEOUT / 2 < deadline.at());
        };
        join_all((0..150).map(put)).await;
        assert_eq!(began.elapsed().as_secs(), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn pages_and_one_value_behind_a_stuck_put_start_before_their_deadline() {
        let (pool, of_page) = (Pool::new(), page_deadline());
        let deadline = of_page.at();
        let _stuck = pool.throttle.limiter.begin(LIMIT_FIRST);
        let (value, second, _page) = tokio::join!(
            biased;
            pool.throttle.admit_values(MIB, &pool.progress, deadline),
            pool.throttle.admit_values(MIB, &pool.progress, deadline),
            pool.throttle.admit_patiently(MIB, || pool.progress.last(), &of_page),
        );
        assert!(value.is_some() && second.is_none() && Instant::now() < deadline && of_page.at() == deadline);
    }
}
