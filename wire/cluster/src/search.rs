//! Failover decisions for one call: which meta node to try next, for how long, and after which pause.
//!
//! A *hint* is the leader's address in a `NotLeader` refusal. `Leaders::call` makes the attempts, and reports each
//! failure here.
//!
//! The search runs in rounds. A round tries every candidate, the unresponsive ones last. A leader hint takes priority
//! unless its target hangs or has denied leading in this round. The search backs off at the end of a round,
//! after a timeout or a stale hint, and when a node cannot serve the request yet.

use crate::failure::AttemptFailure;
use quarry_proto::refusal::Refusal;
use quarry_wire::backoff::Backoff;
use std::{collections::BTreeSet, time::Duration};

/// The pauses between attempts, unless an overloaded node requests more.
pub const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(400));
/// Hints that one call follows without a pause.
const IMMEDIATE_HINTS: u32 = 3;
/// Retries after failed handshakes. They get past a server with an expired certificate, and are limited because a bad
/// client certificate fails on every server.
const UNTRUSTED_RETRIES: u32 = 2;
/// How long a new namespace may take to reach its shard.
const NAMESPACE_PROPAGATION: Duration = Duration::from_secs(2);

/// How long one attempt may take.
#[derive(Clone, Copy, Debug)]
pub enum AttemptLimit {
    /// Always this long.
    Fixed(Duration),
    /// This long at first, doubling with each attempt. For requests that any node can serve.
    Doubling(Duration),
    /// Half of the remaining time, but at least this long. An unresponsive node gets only this long.
    HalfOfRemaining(Duration),
}

/// What to do after a failed attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Retry after this pause, or as soon as another call finds the leader.
    Retry(Duration),
    /// The node is overloaded: retry no sooner than this.
    Throttle(Duration),
    /// The failure is final.
    Stop,
}

/// The failover state of one call. It allocates nothing before the first failure.
#[derive(Debug, Default)]
pub struct LeaderSearch {
    /// Nodes that did not reply to their last attempt.
    unresponsive: BTreeSet<String>,
    /// The unresponsive nodes that timed out. Retrying them is expensive, unlike retrying a broken connection.
    hanging: BTreeSet<String>,
    /// Nodes tried in this round.
    tried: BTreeSet<String>,
    /// Nodes that denied leading or timed out in this round.
    ruled_out: BTreeSet<String>,
    hint: Option<String>,
    attempts: u32,
    pauses: u32,
    hints: u32,
    failed_handshakes: u32,
    is_ambiguous: bool,
}

impl LeaderSearch {
    /// A search that already knows some nodes to be unresponsive.
    pub fn new(unresponsive: BTreeSet<String>) -> Self {
        Self { hanging: unresponsive.clone(), unresponsive, ..Self::default() }
    }

    /// The node to try next: the hinted one, the `cached` leader, or the next candidate of the round.
    ///
    /// # Panics
    /// If there is no candidate.
    pub fn next_node(&mut self, cached: Option<String>, candidates: impl FnOnce() -> Vec<String>) -> String {
        let leader = self.hint.take().or_else(|| cached.filter(|leader| !self.ruled_out.contains(leader)));
        leader.unwrap_or_else(|| {
            // `false` sorts first, so untried nodes come first, and among them the responsive ones.
            let rank = |address: &String| (self.tried.contains(address), self.unresponsive.contains(address));
            candidates().into_iter().min_by_key(rank).expect("callers know at least one meta node")
        })
    }

    /// The timeout of the next attempt at `address`. It may exceed `remaining`.
    pub fn timeout(&self, limit: AttemptLimit, address: &str, remaining: Duration) -> Duration {
        match limit {
            AttemptLimit::Fixed(timeout) => timeout,
            AttemptLimit::Doubling(first) => Backoff::new(first, first.saturating_mul(256)).delay(self.attempts),
            AttemptLimit::HalfOfRemaining(least) if self.unresponsive.contains(address) => least,
            AttemptLimit::HalfOfRemaining(least) => least.max(remaining / 2),
        }
    }

    /// Records a failed attempt at `address`, `elapsed` after the call began.
    pub fn failed(
        &mut self,
        elapsed: Duration,
        address: &str,
        failure: AttemptFailure<'_>,
        candidates: &[String],
    ) -> Step {
        self.record(address, failure);
        let pause = BACKOFF.delay(self.pauses);
        let mut step = match failure {
            AttemptFailure::Refused(refusal) => self.refused(elapsed, refusal, pause),
            AttemptFailure::Untrusted if self.failed_handshakes > UNTRUSTED_RETRIES => Step::Stop,
            AttemptFailure::Untrusted | AttemptFailure::Unreachable => Step::Retry(Duration::ZERO),
            AttemptFailure::TimedOut | AttemptFailure::BadReply => Step::Retry(pause),
            AttemptFailure::Fatal => Step::Stop,
        };
        if self.hint.is_none() && candidates.iter().all(|candidate| self.tried.contains(candidate)) {
            self.start_round();
            if let Step::Retry(after) = &mut step {
                *after = pause.max(*after);
            }
        }
        // An immediate retry does not lengthen the next pause.
        if step != Step::Retry(Duration::ZERO) {
            self.pauses += 1;
        }
        step
    }

    /// Whether any attempt may have taken effect.
    pub fn is_ambiguous(&self) -> bool {
        self.is_ambiguous
    }

    /// The nodes that did not reply to their last attempt.
    pub fn unresponsive(&self) -> &BTreeSet<String> {
        &self.unresponsive
    }

    pub(crate) fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    pub(crate) fn start_round(&mut self) {
        self.tried.clear();
        self.ruled_out.clear();
        self.hint = None;
    }

    fn record(&mut self, address: &str, failure: AttemptFailure<'_>) {
        self.attempts += 1;
        self.failed_handshakes += u32::from(matches!(failure, AttemptFailure::Untrusted));
        self.is_ambiguous |= failure.is_ambiguous();
        self.tried.insert(address.to_owned());
        if failure.is_unresponsive() {
            self.unresponsive.insert(address.to_owned());
        } else {
            self.unresponsive.remove(address);
        }
        if matches!(failure, AttemptFailure::TimedOut) {
            self.hanging.insert(address.to_owned());
        } else {
            self.hanging.remove(address);
        }
        if matches!(failure, AttemptFailure::TimedOut | AttemptFailure::Refused(Refusal::NotLeader(_))) {
            self.ruled_out.insert(address.to_owned());
        }
    }

    fn refused(&mut self, elapsed: Duration, refusal: &Refusal, pause: Duration) -> Step {
        match refusal {
            Refusal::NotLeader(hint) if self.may_lead(&hint.address) => {
                self.hint = Some(hint.address.clone());
                self.hints += 1;
                Step::Retry(if self.hints <= IMMEDIATE_HINTS { Duration::ZERO } else { pause })
            }
            Refusal::NotLeader(_) | Refusal::Indeterminate(_) => Step::Retry(pause),
            Refusal::NotReady(it) => Step::Retry(Duration::from_millis(it.retry_after_ms).clamp(pause, BACKOFF.max)),
            Refusal::TooManyRequests(it) => Step::Throttle(Duration::from_millis(it.retry_after_ms).max(pause)),
            // A shard may not have heard of a new namespace yet, and then refuses it by ID alone. A refusal with a name
            // is final: that namespace was deleted or never existed.
            Refusal::UnknownNamespace(it) if it.name.is_empty() && elapsed < NAMESPACE_PROPAGATION => {
                Step::Retry(pause)
            }
            _ => Step::Stop,
        }
    }

    fn may_lead(&self, address: &str) -> bool {
        !address.is_empty() && !self.ruled_out.contains(address) && !self.hanging.contains(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::v1;

    const SECOND: Duration = Duration::from_secs(1);
    const AT_ONCE: Step = Step::Retry(Duration::ZERO);

    fn nodes() -> Vec<String> {
        ["a", "b", "c"].map(str::to_owned).to_vec()
    }

    fn hint(leader: &str) -> Refusal {
        Refusal::NotLeader(v1::NotLeader { group: 0, leader: 1, address: leader.to_owned() })
    }

    /// Checks that the next attempt goes to `expected`, and fails it.
    #[track_caller]
    fn fail(search: &mut LeaderSearch, expected: &str, failure: AttemptFailure<'_>) -> Step {
        assert_eq!(search.next_node(None, nodes), expected);
        search.failed(Duration::ZERO, expected, failure, &nodes())
    }

    #[track_caller]
    fn redirect(search: &mut LeaderSearch, expected: &str, leader: &str) -> Step {
        fail(search, expected, AttemptFailure::Refused(&hint(leader)))
    }

    fn first_step(elapsed: Duration, refusal: &Refusal) -> Step {
        LeaderSearch::default().failed(elapsed, "a", AttemptFailure::Refused(refusal), &nodes())
    }

    fn timeout(search: &LeaderSearch, address: &str) -> Duration {
        search.timeout(AttemptLimit::HalfOfRemaining(SECOND), address, 4 * SECOND)
    }

    #[test]
    fn a_hanging_node_is_tried_last_and_briefly_and_hints_to_it_are_ignored() {
        let mut search = LeaderSearch::new(["a".to_owned()].into());
        for _ in 0..2 {
            assert_eq!((timeout(&search, "a"), timeout(&search, "b")), (SECOND, 2 * SECOND));
            assert_ne!(redirect(&mut search, "b", "a"), AT_ONCE);
            assert_ne!(redirect(&mut search, "c", "a"), AT_ONCE);
            fail(&mut search, "a", AttemptFailure::TimedOut);
        }
        assert!(search.unresponsive().iter().eq(["a"]));
    }

    #[test]
    fn a_node_that_starts_to_hang_gets_half_of_the_time_only_once() {
        let mut search = LeaderSearch::default();
        assert_eq!(timeout(&search, "a"), 2 * SECOND);
        assert_eq!(fail(&mut search, "a", AttemptFailure::TimedOut), Step::Retry(BACKOFF.first));
        assert_eq!(search.next_node(Some("a".to_owned()), nodes), "b", "a stale cache does not lead back to it");
        for node in ["b", "c", "b", "c"] {
            assert_ne!(redirect(&mut search, node, ""), AT_ONCE);
        }
        assert_eq!(search.next_node(None, nodes), "a");
        assert_eq!(timeout(&search, "a"), SECOND);
    }

    #[test]
    fn a_hint_is_followed_at_once_unless_it_forms_a_cycle() {
        let mut search = LeaderSearch::default();
        assert_eq!(redirect(&mut search, "a", "c"), AT_ONCE);
        assert_ne!(redirect(&mut search, "c", "a"), AT_ONCE);
        assert_eq!(redirect(&mut search, "b", "unknown"), AT_ONCE);
        redirect(&mut search, "unknown", "");
        assert_eq!(search.next_node(None, nodes), "a");
    }

    #[test]
    fn a_long_chain_of_hints_is_followed_with_pauses() {
        let mut search = LeaderSearch::default();
        for (node, leader) in [("a", "d"), ("d", "e"), ("e", "f")] {
            assert_eq!(redirect(&mut search, node, leader), AT_ONCE);
        }
        assert_ne!(redirect(&mut search, "f", "g"), AT_ONCE);
        assert_eq!(search.next_node(None, nodes), "g");
    }

    #[test]
    fn a_hint_leads_back_to_a_leader_whose_connection_broke() {
        let mut search = LeaderSearch::default();
        fail(&mut search, "a", AttemptFailure::Unreachable);
        assert_eq!(redirect(&mut search, "b", "a"), AT_ONCE);
        assert_eq!(search.next_node(None, nodes), "a");
    }

    #[test]
    fn unreachable_nodes_cost_one_pause_per_round() {
        let mut search = LeaderSearch::default();
        for round in 0..3 {
            let steps = ["a", "b", "c"].map(|node| fail(&mut search, node, AttemptFailure::Unreachable));
            assert_eq!(steps, [AT_ONCE, AT_ONCE, Step::Retry(BACKOFF.delay(round))]);
        }
    }

    #[test]
    fn the_only_node_is_tried_again() {
        let (mut search, only) = (LeaderSearch::default(), vec!["a".to_owned()]);
        search.failed(SECOND, "a", AttemptFailure::TimedOut, &only);
        assert_eq!(search.next_node(None, || only), "a");
    }

    #[test]
    fn the_third_failed_handshake_is_final_and_unambiguous() {
        let mut search = LeaderSearch::default();
        let steps = ["a", "b", "c"].map(|node| fail(&mut search, node, AttemptFailure::Untrusted));
        assert_eq!(steps, [AT_ONCE, AT_ONCE, Step::Stop]);
        assert!(!search.is_ambiguous());
    }

    #[test]
    fn ambiguity_outlasts_a_later_final_refusal() {
        let indeterminate = Refusal::Indeterminate(v1::Indeterminate::default());
        for failure in [AttemptFailure::TimedOut, AttemptFailure::Unreachable, AttemptFailure::Refused(&indeterminate)]
        {
            let mut search = LeaderSearch::default();
            redirect(&mut search, "a", "");
            assert!(!search.is_ambiguous());
            assert!(matches!(fail(&mut search, "b", failure), Step::Retry(_)));
            assert_eq!(fail(&mut search, "c", AttemptFailure::Refused(&Refusal::malformed("a", "b", "c"))), Step::Stop);
            assert!(search.is_ambiguous());
        }
    }

    #[test]
    fn an_unknown_namespace_is_retried_only_while_it_may_be_propagating() {
        let unknown = Refusal::UnknownNamespace(v1::UnknownNamespace::default());
        assert_eq!(first_step(Duration::ZERO, &unknown), Step::Retry(BACKOFF.first));
        assert_eq!(first_step(NAMESPACE_PROPAGATION, &unknown), Step::Stop);
    }

    #[test]
    fn an_overloaded_node_sets_the_pause() {
        let full = Refusal::TooManyRequests(v1::TooManyRequests { retry_after_ms: 900, ..Default::default() });
        assert_eq!(first_step(Duration::ZERO, &full), Step::Throttle(Duration::from_millis(900)));
    }

    #[test]
    fn pauses_grow_and_stay_bounded() {
        assert!(BACKOFF.delay(0) < BACKOFF.delay(1));
        assert_eq!(BACKOFF.delay(u32::MAX), BACKOFF.max);
    }
}
