//! Limits the work in flight, so that overload makes callers wait before they have cost anything (decision 0086).
//!
//! A [`Limiter`] is a semaphore whose size follows the speed of the work. It leaves the unit, the target time and the
//! length of a wait to its user:
//!
//! | user | limits | of one |
//! | --- | --- | --- |
//! | `endpoints/flow.rs` | bytes of transfers | path |
//! | `write/throttle.rs` | bytes of puts | slab pool |
//! | `limits/queues.rs` | commands about objects | namespace |
//! | `blocks/budget/window.rs` | KiB of slices, or values of lookups | block client |

use parking_lot::Mutex;
use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// A FIFO queue with an adaptive limit. Work that exceeds the whole limit runs alone.
#[derive(Debug)]
pub(crate) struct Limiter {
    state: Mutex<State>,
}

/// Invariant: there is no room for the first waiter.
#[derive(Debug, Default)]
struct State {
    limit: usize,
    /// Set if work starts in parts.
    cut: Option<Cut>,
    /// Whether work starts once half of it fits.
    is_rounded: bool,
    in_flight: usize,
    backed_off_at: Option<Instant>,
    /// By ticket, which is the order of arrival.
    waiters: BTreeMap<Ticket, Waiter>,
    last_ticket: u64,
}

#[derive(Debug)]
struct Waiter {
    amount: usize,
    start: oneshot::Sender<Start>,
}

/// How much of an amount starts at once under a limit, which is the second argument.
pub(crate) type Cut = fn(usize, usize) -> usize;

/// A place in the order of arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Ticket(u64);

/// The fields of a [`Share`] that are known when it starts.
#[derive(Clone, Copy, Debug, Default)]
struct Start {
    amount: usize,
    queued: usize,
}

/// A part of the limit, until it is dropped.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    limiter: &'a Limiter,
    /// Its place in the queue, while it waits.
    waiting: Option<(Ticket, oneshot::Receiver<Start>)>,
    pub(crate) amount: usize,
    /// The work in flight when it began, including its own. Its time covers all of that.
    pub(crate) queued: usize,
    pub(crate) began: Instant,
}

impl Limiter {
    pub(crate) fn new(limit: usize) -> Self {
        Self { state: Mutex::new(State { limit, ..State::default() }) }
    }

    /// Rounds the limit to the nearest number of whole shares, for shares that are a large part of it.
    pub(crate) fn rounded(limit: usize) -> Self {
        Self { state: Mutex::new(State { limit, is_rounded: true, ..State::default() }) }
    }

    /// Admits work in parts, which `cut` sizes at the moment when they start.
    pub(crate) fn in_parts(limit: usize, cut: Cut) -> Self {
        Self { state: Mutex::new(State { limit, cut: Some(cut), ..State::default() }) }
    }

    pub(crate) fn limit(&self) -> usize {
        self.state.lock().limit
    }

    /// How much could start without a wait.
    pub(crate) fn free(&self) -> usize {
        let state = self.state.lock();
        if state.waiters.is_empty() { state.limit.saturating_sub(state.in_flight) } else { 0 }
    }

    /// Waits in order until `amount` fits. Zero never waits. Cancellation gives up the place, and leaks no room.
    pub(crate) async fn admit(&self, amount: usize) -> Share<'_> {
        self.admit_as(self.ticket(), amount).await
    }

    /// The next place in the order, for work that asks for its parts one after another.
    pub(crate) fn ticket(&self) -> Ticket {
        let mut state = self.state.lock();
        state.last_ticket += 1;
        Ticket(state.last_ticket)
    }

    /// Like [`Self::admit`], ahead of all later tickets. A ticket has one wait at a time.
    pub(crate) async fn admit_as(&self, ticket: Ticket, amount: usize) -> Share<'_> {
        let mut share = {
            let mut state = self.state.lock();
            let is_first = state.waiters.first_key_value().is_none_or(|(first, _)| ticket < *first);
            if amount == 0 || (is_first && state.has_room(amount)) {
                return self.share(None, state.start(amount));
            }
            let (start, started) = oneshot::channel();
            state.waiters.insert(ticket, Waiter { amount, start });
            self.share(Some((ticket, started)), Start::default())
        };
        let (_, started) = share.waiting.as_mut().expect("the share waits");
        let Start { amount, queued } = started.await.expect("only its start or its share removes a waiter");
        (share.waiting, share.amount, share.queued, share.began) = (None, amount, queued, Instant::now());
        share
    }

    /// Counts work that starts in spite of the limit.
    pub(crate) fn begin(&self, amount: usize) -> Share<'_> {
        self.share(None, self.state.lock().start(amount))
    }

    /// Replaces the limit by a function of it. After it has shrunk, waiters start only once the excess has ended.
    pub(crate) fn resize(&self, next: impl FnOnce(usize) -> usize) {
        let mut state = self.state.lock();
        state.limit = next(state.limit);
        state.start_waiters();
    }

    fn share(&self, waiting: Option<(Ticket, oneshot::Receiver<Start>)>, Start { amount, queued }: Start) -> Share<'_> {
        Share { limiter: self, waiting, amount, queued, began: Instant::now() }
    }
}

impl State {
    fn part_of(&self, amount: usize) -> usize {
        self.cut.map_or(amount, |cut| cut(amount, self.limit))
    }

    fn has_room(&self, amount: usize) -> bool {
        let needed = if self.is_rounded { amount / 2 } else { self.part_of(amount) };
        self.in_flight == 0 || self.in_flight + needed <= self.limit
    }

    fn start(&mut self, amount: usize) -> Start {
        let amount = self.part_of(amount);
        self.in_flight += amount;
        Start { amount, queued: self.in_flight }
    }

    /// Waiters get their room here and not when they wake, so one whose task is not polled holds up no other.
    fn start_waiters(&mut self) {
        while self.waiters.first_key_value().is_some_and(|(_, first)| self.has_room(first.amount)) {
            let (_, Waiter { amount, start }) = self.waiters.pop_first().expect("there is a first waiter");
            // If the waiter is being cancelled, its share returns the room.
            let _ = start.send(self.start(amount));
        }
    }
}

impl Share<'_> {
    pub(crate) const fn limiter(&self) -> &Limiter {
        self.limiter
    }

    /// Divides the limit, down to `least`, because this work was far too late. Work that is late together counts once.
    pub(crate) fn back_off(&self, divisor: usize, least: usize) {
        let mut state = self.limiter.state.lock();
        if state.backed_off_at.is_none_or(|at| at <= self.began) {
            state.limit = (state.limit / divisor).max(least);
            state.backed_off_at = Some(Instant::now());
        }
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        let mut state = self.limiter.state.lock();
        if let Some((ticket, started)) = &mut self.waiting {
            state.waiters.remove(ticket);
            self.amount = started.try_recv().unwrap_or_default().amount;
        }
        state.in_flight -= self.amount;
        state.start_waiters();
    }
}

/// A measurement: `amount` of work `took` this long, and should take `target`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) amount: usize,
    pub(crate) took: Duration,
    pub(crate) target: Duration,
}

impl Sample {
    /// The successor of `limit`: the work that fits the target time at this speed, within `bounds`.
    pub(crate) fn fit(self, limit: usize, bounds: RangeInclusive<usize>) -> usize {
        let fitting = self.amount as u128 * self.target.as_nanos() / self.took.as_nanos().max(1);
        // Quick work never lowers a limit: its time may be all latency.
        let least = if self.took > self.target { *bounds.start() } else { limit };
        usize::try_from(fitting).unwrap_or(usize::MAX).min(*bounds.end()).max(least)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, poll};
    use std::pin::pin;
    use tokio::time::advance;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn work_starts_in_order_and_alone_if_it_exceeds_the_limit() {
        let limiter = Limiter::new(10);
        let first = limiter.admit(6).await;
        let (mut large, mut small) = (pin!(limiter.admit(20)), pin!(limiter.admit(1)));
        assert!(poll!(&mut large).is_pending() && poll!(&mut small).is_pending());
        assert!(limiter.free() == 0 && limiter.admit(0).now_or_never().is_some());
        drop(first);
        let large = large.await;
        assert!(large.queued == 20 && poll!(&mut small).is_pending());
        drop(large);
        assert_eq!(small.await.queued, 1);
    }

    #[tokio::test]
    async fn a_cancelled_waiter_gives_up_its_place_or_its_room() {
        let limiter = Limiter::new(10);
        let _first = limiter.admit(6).await;
        let (mut large, mut small) = (Box::pin(limiter.admit(5)), Box::pin(limiter.admit(1)));
        assert!(poll!(&mut large).is_pending() && poll!(&mut small).is_pending());
        drop(large);
        assert_eq!(limiter.free(), 3, "the small one has its room before it is polled");
        drop(small);
        assert_eq!(limiter.free(), 4);
    }

    #[tokio::test]
    async fn the_parts_of_earlier_work_go_first_and_fit_the_limit_of_their_start() {
        let limiter = Limiter::in_parts(4, |amount, limit| amount.min(limit));
        let (earlier, later) = (limiter.ticket(), limiter.ticket());
        let first = limiter.admit_as(earlier, 100).await;
        let (mut other, mut second) = (Box::pin(limiter.admit_as(later, 100)), pin!(limiter.admit_as(earlier, 96)));
        assert!(first.amount == 4 && poll!(&mut other).is_pending() && poll!(&mut second).is_pending());
        limiter.resize(|_| 7);
        drop(first);
        assert!(poll!(&mut other).is_pending());
        assert_eq!(second.await.amount, 7);
        drop(other);
        assert_eq!(limiter.free(), 7);
    }

    #[tokio::test]
    async fn a_rounded_limit_admits_work_of_which_half_fits() {
        let admits = |limiter: Limiter, amount| {
            let _first = limiter.begin(6);
            limiter.admit(amount).now_or_never().is_some()
        };
        assert_eq!([4, 5].map(|amount| admits(Limiter::new(10), amount)), [true, false]);
        assert_eq!([8, 10].map(|amount| admits(Limiter::rounded(10), amount)), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_limit_that_has_shrunk_holds_waiters_until_it_grows() {
        let limiter = Limiter::new(16);
        let late = [limiter.begin(4), limiter.begin(4)];
        advance(SECOND).await;
        for share in &late {
            share.back_off(2, 1);
        }
        let mut next = pin!(limiter.admit(1));
        assert!(limiter.limit() == 8 && poll!(&mut next).is_pending());
        limiter.resize(|limit| limit + 1);
        assert_eq!(next.await.queued, 9);
    }

    #[test]
    fn a_limit_becomes_what_fits_the_target_but_quick_work_never_lowers_it() {
        let fit = |amount, ms| Sample { amount, took: Duration::from_millis(ms), target: SECOND }.fit(100, 10..=200);
        assert_eq!([fit(100, 2_000), fit(100, 50_000)], [50, 10]);
        assert_eq!([fit(100, 800), fit(100, 0), fit(1, 800)], [125, 200, 100]);
    }
}
