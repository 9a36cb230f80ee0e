//! Sends a call to the leader of a Raft group, and caches each group's leader. A [`LeaderSearch`] decides which meta
//! node to try next and how long to pause, and the loop here carries that out.
//!
//! During a failover, many calls wait for the same group. The first becomes the group's *poller*, whose pauses are
//! capped. The others back off, and the poller wakes them when it succeeds. To *evict* here is to drop a cached leader.
//!
//! The loop repeats attempts whose outcome is unknown, so requests must be idempotent.

use crate::{
    failure::{AttemptError, AttemptFailure},
    search::{AttemptLimit, BACKOFF, LeaderSearch, Step},
};
use parking_lot::Mutex;
use quarry_proto::{refusal::Refusal, v1};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

/// Where and how long one call tries. Its attempts fail with `E`.
pub trait CallPolicy<E> {
    /// Maximum pause between the poller's attempts. One call per group polls for a new leader and wakes the others.
    const POLL_INTERVAL: Duration = BACKOFF.max;
    /// Whether heartbeat replies keep the cache current. If so, a leader stays cached when it is busy or the call's
    /// deadline cuts an attempt short. If not, every retryable failure evicts it, so that calls with short deadlines
    /// move on from a hanging node.
    const HAS_HEARTBEATS: bool = false;

    /// The meta nodes in order of preference; at least one.
    fn candidates(&self) -> Vec<String>;

    /// How long one attempt may take.
    fn attempt_limit(&self) -> AttemptLimit;

    /// Observes a failure that is not final, to report it later.
    fn record(&mut self, address: &str, error: &E);

    /// Adjusts a pause, for example by jitter. `None` ends the call before its deadline.
    fn pause(&self, pause: Duration, _remaining: Duration) -> Option<Duration> {
        Some(pause)
    }
}

/// How a call failed.
#[derive(Debug)]
pub struct CallFailed<E> {
    /// The error of the last attempt.
    pub last: E,
    /// True if that error is final, false if time ran out.
    pub is_final: bool,
}

/// The last known leader of each group.
#[derive(Debug, Default)]
pub struct Leaders {
    addresses: Mutex<BTreeMap<u32, String>>,
    /// Groups that have a [`Poller`].
    polled: Mutex<BTreeSet<u32>>,
    /// Wakes paused calls when a poller succeeds.
    found: Notify,
}

impl Leaders {
    /// The cached leader of `group`.
    pub fn get(&self, group: u32) -> Option<String> {
        self.addresses.lock().get(&group).cloned()
    }

    /// Caches the leader of `group`.
    pub fn set(&self, group: u32, address: String) {
        self.addresses.lock().insert(group, address);
    }

    /// Caches the leaders that a meta node reported.
    pub fn learn(&self, groups: &[v1::GroupInfo]) {
        let led = groups.iter().filter(|group| group.leader != 0 && !group.address.is_empty());
        self.addresses.lock().extend(led.map(|group| (group.group, group.address.clone())));
    }

    /// Whether a call is polling for the leader of `group`.
    pub fn is_polled(&self, group: u32) -> bool {
        self.polled.lock().contains(&group)
    }

    /// Calls the leader of `group`, at least once. `attempt` gets an address and the instant by which it must end.
    ///
    /// # Errors
    /// [`CallFailed`] after a final failure or at the deadline. `search` then says whether the outcome is ambiguous.
    pub async fn call<T, E: AttemptError, C: CallPolicy<E>, F: Future<Output = Result<T, E>>>(
        &self,
        group: u32,
        deadline: Instant,
        search: &mut LeaderSearch,
        policy: &mut C,
        attempt: impl Fn(String, Instant) -> F,
    ) -> Result<T, CallFailed<E>> {
        let began = Instant::now();
        let mut poller = None;
        // The last refusal that was no redirect, with its sender. Boxed, because most calls have none.
        let mut refused: Option<Box<(String, E)>> = None;
        loop {
            // Subscribe first, so that a leader found during the attempt is not missed.
            let found = self.found.notified();
            let address = search.next_node(self.get(group), || policy.candidates());
            let now = Instant::now();
            let until = now + search.timeout(policy.attempt_limit(), &address, deadline - now).min(deadline - now);
            let last = match attempt(address.clone(), until).await {
                Ok(reply) => {
                    self.set(group, address);
                    if poller.is_some() {
                        self.found.notify_waiters();
                    }
                    return Ok(reply);
                }
                Err(error) => error,
            };
            let failure = match last.failure() {
                // The transport reports its own timeout as a broken call.
                AttemptFailure::Unreachable if Instant::now() >= until => AttemptFailure::TimedOut,
                failure => failure,
            };
            let step = search.failed(began.elapsed(), &address, failure, &policy.candidates());
            let pause = match step {
                Step::Stop => return Err(CallFailed { last, is_final: true }),
                // A throttled call must wait its full pause, so it leaves the polling to another call.
                Step::Throttle(pause) => {
                    poller = None;
                    pause
                }
                Step::Retry(pause) => {
                    poller = poller.or_else(|| self.start_polling(group));
                    if poller.is_some() { pause.min(C::POLL_INTERVAL) } else { pause }
                }
            };
            policy.record(&address, &last);
            self.evict(group, &address, eviction(failure, until < deadline, C::HAS_HEARTBEATS));
            if let Some(leader) = search.hint() {
                self.set(group, leader.to_owned());
            }
            let pause = policy.pause(pause, deadline - Instant::now());
            if let Some(pause) = pause.filter(|pause| !pause.is_zero()) {
                let follows_poller = poller.is_none() && matches!(step, Step::Retry(_));
                let was_woken = tokio::select! {
                    () = sleep_until(deadline.min(Instant::now() + pause)) => false,
                    () = found, if follows_poller => true,
                };
                // The poller that woke this call may belong to another group.
                if was_woken && self.get(group).is_some() {
                    search.start_round();
                }
            }
            if pause.is_none() || Instant::now() >= deadline {
                // A redirect to a leader that has refused would hide the cause.
                let cause = refused.filter(|earlier| search.hint() == Some(earlier.0.as_str()));
                return Err(CallFailed { last: cause.map_or(last, |cause| cause.1), is_final: false });
            }
            match failure {
                AttemptFailure::Refused(Refusal::NotLeader(_)) => {}
                AttemptFailure::Refused(_) => refused = Some(Box::new((address, last))),
                _ if refused.as_ref().is_some_and(|earlier| earlier.0 == address) => refused = None,
                _ => {}
            }
        }
    }

    fn start_polling(&self, group: u32) -> Option<Poller<'_>> {
        let is_first = self.polled.lock().insert(group);
        if is_first { Some(Poller { leaders: self, group }) } else { None }
    }

    fn evict(&self, group: u32, address: &str, eviction: Eviction) {
        match eviction {
            Eviction::None => {}
            Eviction::Group => self.addresses.lock().retain(|other, leader| *other != group || leader != address),
            Eviction::AllGroups => self.addresses.lock().retain(|_, leader| leader != address),
        }
    }
}

/// Marks the one call that polls for a group's leader.
struct Poller<'a> {
    leaders: &'a Leaders,
    group: u32,
}

impl Drop for Poller<'_> {
    fn drop(&mut self) {
        self.leaders.polled.lock().remove(&self.group);
    }
}

/// The groups for which a node stops being the cached leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Eviction {
    None,
    Group,
    AllGroups,
}

/// `had_full_timeout` is false if the call's deadline shortened the attempt; a timeout then says little about the node.
fn eviction(failure: AttemptFailure<'_>, had_full_timeout: bool, has_heartbeats: bool) -> Eviction {
    match failure {
        AttemptFailure::Unreachable | AttemptFailure::TimedOut if had_full_timeout => Eviction::AllGroups,
        AttemptFailure::Refused(Refusal::NotLeader(_)) => Eviction::Group,
        AttemptFailure::Refused(_) | AttemptFailure::TimedOut if has_heartbeats => Eviction::None,
        _ => Eviction::Group,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::v1;

    const ATTEMPT: Duration = Duration::from_secs(1);

    #[derive(Debug)]
    struct TimedOut;

    impl AttemptError for TimedOut {
        fn failure(&self) -> AttemptFailure<'_> {
            AttemptFailure::TimedOut
        }
    }

    struct TwoNodes<const HEARTBEATS: bool>;

    impl<const HEARTBEATS: bool> CallPolicy<TimedOut> for TwoNodes<HEARTBEATS> {
        const HAS_HEARTBEATS: bool = HEARTBEATS;

        fn candidates(&self) -> Vec<String> {
            vec!["hangs".to_owned(), "leads".to_owned()]
        }

        fn attempt_limit(&self) -> AttemptLimit {
            AttemptLimit::Fixed(ATTEMPT)
        }

        fn record(&mut self, _: &str, _: &TimedOut) {}
    }

    /// Calls group 0 while a hanging node is cached for groups 0 and 1. Returns the result and both cached leaders.
    async fn call(
        mut policy: impl CallPolicy<TimedOut>,
        timeout: Duration,
    ) -> (Result<(), CallFailed<TimedOut>>, [String; 2]) {
        let leaders = Leaders::default();
        for group in [0, 1] {
            leaders.set(group, "hangs".to_owned());
        }
        let attempt = |address: String, until| async move {
            if address == "leads" {
                return Ok(());
            }
            sleep_until(until).await;
            Err(TimedOut)
        };
        let deadline = Instant::now() + timeout;
        let result = leaders.call(0, deadline, &mut LeaderSearch::default(), &mut policy, attempt).await;
        assert!(Instant::now() <= deadline + Duration::from_millis(1));
        assert!(!leaders.is_polled(0));
        (result, [0, 1].map(|group| leaders.get(group).unwrap_or_default()))
    }

    struct Refused(Refusal);

    impl AttemptError for Refused {
        fn failure(&self) -> AttemptFailure<'_> {
            AttemptFailure::Refused(&self.0)
        }
    }

    struct BusyLeader;

    impl CallPolicy<Refused> for BusyLeader {
        const HAS_HEARTBEATS: bool = false;

        fn candidates(&self) -> Vec<String> {
            vec!["follows".to_owned(), "leads".to_owned()]
        }

        fn attempt_limit(&self) -> AttemptLimit {
            AttemptLimit::Fixed(ATTEMPT)
        }

        fn record(&mut self, _: &str, _: &Refused) {}
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_ends_at_a_redirect_reports_the_refusal_of_the_leader() {
        let attempt = |address: String, _| async move {
            Err::<(), _>(Refused(if address == "leads" {
                Refusal::TooManyRequests(v1::TooManyRequests::default())
            } else {
                Refusal::NotLeader(v1::NotLeader { address: "leads".to_owned(), ..Default::default() })
            }))
        };
        for tenths in 1..20 {
            let deadline = Instant::now() + tenths * ATTEMPT / 10;
            let failed =
                Leaders::default().call(0, deadline, &mut LeaderSearch::default(), &mut BusyLeader, attempt).await;
            assert!(matches!(failed.unwrap_err().last.0, Refusal::TooManyRequests(_)), "after {tenths} tenths");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_leader_costs_one_attempt_and_loses_all_its_groups() {
        let (result, cached) = call(TwoNodes::<false>, 2 * ATTEMPT).await;
        result.unwrap();
        assert_eq!(cached, ["leads", ""]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_deadline_evicts_the_leader_of_one_group_and_only_without_heartbeats() {
        let (result, cached) = call(TwoNodes::<false>, ATTEMPT / 2).await;
        assert!(!result.unwrap_err().is_final);
        assert_eq!(cached, ["", "hangs"]);
        assert_eq!(call(TwoNodes::<true>, ATTEMPT / 2).await.1, ["hangs", "hangs"]);
    }
}
