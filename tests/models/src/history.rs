//! A linearizability checker for the history of one key (*Linearizable*). The simulator and the cluster tests use it.
//!
//! Versions (`V`) are unique, so most replies identify the state they observed, which keeps the search short. An
//! operation without a reply may take effect at any time after its start, or never.

use std::{collections::HashSet, hash::Hash};

/// A request for one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request<V> {
    /// Puts this version if the key is absent.
    Create(V),
    /// Puts this version unless the key has a newer one.
    Replace(V),
    /// Puts `version` if the key has the version `expected`.
    Compare { expected: Option<V>, version: V },
    /// Deletes the key if it has the version `expected`, or without a condition.
    Delete { expected: Option<V> },
    /// Reads the key's version.
    Get,
}

/// The reply to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply<V> {
    /// A put took effect.
    Committed,
    /// A create was refused because the key exists.
    Exists(V),
    /// A put was refused because of this newer version.
    Stale(V),
    /// The key had this version instead of the expected one.
    CompareFailed(Option<V>),
    /// A delete removed this version.
    Deleted(V),
    /// A delete found no value.
    NotFound,
    /// The result of a get.
    Found(Option<V>),
    /// No reply: the operation may have taken effect, or may still do so.
    Unknown,
}

/// One operation. Its times are positions in the global order of client events.
#[derive(Clone, Copy, Debug)]
pub struct Operation<V> {
    pub request: Request<V>,
    pub reply: Reply<V>,
    pub began: u64,
    /// `u64::MAX` if there was no reply.
    pub ended: u64,
}

/// The next state, or `None` if `reply` is impossible in `state`.
fn step<V: Copy + Ord>(state: Option<V>, request: Request<V>, reply: Reply<V>) -> Option<Option<V>> {
    let fits = |holds: bool, next: Option<V>| holds.then_some(next);
    let newer = |version: V| state.is_none_or(|current| current < version);
    match (request, reply) {
        (Request::Create(version), Reply::Committed) => fits(state.is_none(), Some(version)),
        (Request::Replace(version), Reply::Committed) => fits(newer(version), Some(version)),
        (Request::Compare { expected, version }, Reply::Committed) => {
            fits(state == expected && newer(version), Some(version))
        }
        (Request::Create(_), Reply::Exists(current)) => fits(state == Some(current), state),
        (Request::Replace(version) | Request::Compare { version, .. }, Reply::Stale(current)) => {
            fits(state == Some(current) && current > version, state)
        }
        (Request::Compare { expected, .. }, Reply::CompareFailed(current)) => {
            fits(state == current && expected != current, state)
        }
        (Request::Delete { expected }, Reply::Deleted(version)) => {
            fits(state == Some(version) && expected.is_none_or(|it| it == version), None)
        }
        (Request::Delete { .. }, Reply::NotFound) => fits(state.is_none(), None),
        (Request::Delete { expected }, Reply::CompareFailed(current)) => {
            fits(state == current && expected.is_some() && expected != current, state)
        }
        (Request::Get, Reply::Found(found)) => fits(state == found, state),
        // Without a reply, the state alone determines the effect.
        (request, Reply::Unknown) => Some(effect(state, request)),
        _ => None,
    }
}

/// The state after an operation without a reply.
fn effect<V: Copy + Ord>(state: Option<V>, request: Request<V>) -> Option<V> {
    let newer = |version: V| state.is_none_or(|current| current < version);
    match request {
        Request::Create(version) if state.is_none() => Some(version),
        Request::Replace(version) if newer(version) => Some(version),
        Request::Compare { expected, version } if state == expected && newer(version) => Some(version),
        Request::Delete { expected } if state.is_some() && expected.is_none_or(|it| Some(it) == state) => None,
        _ => state,
    }
}

/// The search is inconclusive after this many states. A long history gets more, in proportion to its length.
const STATES_MAX: usize = 400_000;
const STATES_PER_OPERATION_MAX: usize = 100;

/// The result of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// An order explains every reply.
    Linearizable,
    /// No order does.
    Impossible,
    /// The search reached its limit.
    Inconclusive,
}

/// A state of the search. Its size depends on the number of concurrent operations, not on the length of the history.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Prefix<V> {
    /// The number of operations, in the order of their starts, that are ordered or are candidates.
    started: usize,
    /// The operations that may come next.
    candidates: Vec<usize>,
    /// The key's version after the ordered operations.
    state: Option<V>,
}

impl<V> Prefix<V> {
    /// Adds the operations that start before any candidate ends. This preserves the real-time order.
    fn with_candidates(mut self, operations: &[Operation<V>]) -> Self {
        while let Some(next) = operations.get(self.started)
            && self.candidates.iter().all(|index| next.began <= operations[*index].ended)
        {
            self.candidates.push(self.started);
            self.started += 1;
        }
        self
    }
}

/// Searches for an order of `operations` that explains every reply (Wing and Gong, with memoization).
#[must_use]
pub fn check_linearizable<V: Copy + Ord + Hash>(operations: &[Operation<V>]) -> Verdict {
    let mut operations = operations.to_vec();
    operations.sort_by_key(|operation| operation.began);
    let states_max = STATES_MAX.max(operations.len() * STATES_PER_OPERATION_MAX);
    let mut seen = HashSet::new();
    let mut open = vec![Prefix { started: 0, candidates: Vec::new(), state: None }.with_candidates(&operations)];
    while let Some(Prefix { started, candidates, state }) = open.pop() {
        if started == operations.len() && candidates.iter().all(|index| operations[*index].reply == Reply::Unknown) {
            return Verdict::Linearizable;
        }
        for &index in &candidates {
            let Operation { request, reply, .. } = operations[index];
            let Some(next) = step(state, request, reply) else { continue };
            if reply == Reply::Unknown && next == state {
                // Equivalent to never taking effect.
                continue;
            }
            let candidates = candidates.iter().copied().filter(|other| *other != index).collect();
            let after = Prefix { started, candidates, state: next }.with_candidates(&operations);
            if seen.insert(after.clone()) {
                open.push(after);
            }
        }
        if seen.len() > states_max {
            return Verdict::Inconclusive;
        }
    }
    Verdict::Impossible
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(began: u64, ended: u64, request: Request<u64>, reply: Reply<u64>) -> Operation<u64> {
        Operation { request, reply, began, ended }
    }

    #[test]
    fn only_concurrent_operations_may_be_reordered() {
        let put = |began, ended| operation(began, ended, Request::Create(1), Reply::Committed);
        let miss = |began, ended| operation(began, ended, Request::Get, Reply::Found(None));
        let hit = |began, ended| operation(began, ended, Request::Get, Reply::Found(Some(1)));
        assert_eq!(check_linearizable(&[put(1, 4), miss(2, 3)]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[put(1, 4), hit(2, 3)]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[put(1, 2), miss(3, 4)]), Verdict::Impossible);
        // A value must not disappear after a read has seen it.
        assert_eq!(check_linearizable(&[put(1, 6), hit(2, 3), miss(4, 5)]), Verdict::Impossible);
    }

    #[test]
    fn an_operation_without_a_reply_may_apply_late_or_never() {
        let lost = operation(1, u64::MAX, Request::Replace(7), Reply::Unknown);
        let found = |began, ended, it| operation(began, ended, Request::Get, Reply::Found(it));
        assert_eq!(check_linearizable(&[lost, found(2, 3, None), found(4, 5, Some(7))]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[lost, found(2, 3, None)]), Verdict::Linearizable);
        let early = operation(2, u64::MAX, Request::Replace(7), Reply::Unknown);
        assert_eq!(
            check_linearizable(&[found(0, 1, Some(7)), early]),
            Verdict::Impossible,
            "read before the write began"
        );
    }

    #[test]
    fn refusals_must_be_true_when_they_are_given() {
        let put = operation(1, 2, Request::Create(5), Reply::Committed);
        let refused = |current| operation(3, 4, Request::Create(6), Reply::Exists(current));
        assert_eq!(check_linearizable(&[put, refused(5)]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[put, refused(4)]), Verdict::Impossible);
        let stale = operation(3, 4, Request::Replace(9), Reply::Stale(5));
        assert_eq!(check_linearizable(&[put, stale]), Verdict::Impossible, "9 is not older than 5");
        let deleted = operation(3, 4, Request::Delete { expected: None }, Reply::Deleted(5));
        let missing = operation(5, 6, Request::Delete { expected: None }, Reply::NotFound);
        assert_eq!(check_linearizable(&[put, deleted, missing]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[put, missing]), Verdict::Impossible);
    }

    #[test]
    fn versions_only_grow_and_a_key_is_created_once() {
        let put = |began, ended, request| operation(began, ended, request, Reply::Committed);
        let hit = |began, ended, version| operation(began, ended, Request::Get, Reply::Found(Some(version)));
        let first = put(0, 3, Request::Replace(10));
        let histories = [
            vec![first, put(4, 5, Request::Replace(9))],
            vec![first, put(0, 9, Request::Replace(11)), hit(4, 5, 11), hit(6, 7, 10)],
            vec![put(0, 2, Request::Create(10)), put(1, 3, Request::Create(11))],
            vec![first, hit(4, 5, 12)],
        ];
        for history in histories {
            assert_eq!(check_linearizable(&history), Verdict::Impossible, "{history:?}");
        }
    }

    #[test]
    fn one_stale_read_is_found_at_the_end_of_a_long_history() {
        const ROUNDS: u64 = 20_000;
        let round = |round: u64| {
            let (began, ended) = (round * 10, round * 10 + 5);
            let put = |version| operation(began, ended, Request::Replace(version), Reply::Committed);
            let hit = |version| operation(began, ended, Request::Get, Reply::Found(Some(version)));
            [put(2 * round), put(2 * round + 1), hit(2 * round), hit(2 * round + 1)]
        };
        let mut history: Vec<_> = (1..ROUNDS).flat_map(round).collect();
        history.push(operation(0, u64::MAX, Request::Replace(1), Reply::Unknown));
        assert_eq!(check_linearizable(&history), Verdict::Linearizable);
        history.push(operation(ROUNDS * 10, ROUNDS * 10 + 1, Request::Get, Reply::Found(Some(2))));
        assert_eq!(check_linearizable(&history), Verdict::Impossible);
    }
}
