//! A linearizability checker for the history of one key (*Linearizable*).
//!
//! Versions are unique, so most replies identify the state they observed, which keeps the search short. An operation
//! without a reply may take effect at any time after its start, or never.

use quarry_wire::version::Version;
use std::collections::HashSet;

/// A request for one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Request {
    Create(Version),
    Replace(Version),
    Compare { expected: Option<Version>, version: Version },
    Delete { expected: Option<Version> },
    Get,
}

/// The reply to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    /// A put took effect.
    Committed,
    /// A create was refused because the key exists.
    Exists(Version),
    Stale(Version),
    CompareFailed(Option<Version>),
    Deleted(Version),
    NotFound,
    /// A get.
    Found(Option<Version>),
    /// No reply: the operation may have taken effect, or may still do so.
    Unknown,
}

/// One operation. Its times are positions in the global order of client events.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    pub(crate) request: Request,
    pub(crate) reply: Reply,
    pub(crate) began: u64,
    /// `u64::MAX` if there was no reply.
    pub(crate) ended: u64,
}

/// The next state, or `None` if `reply` is impossible in `state`.
fn step(state: Option<Version>, request: Request, reply: Reply) -> Option<Option<Version>> {
    let fits = |holds: bool, next: Option<Version>| holds.then_some(next);
    let newer = |version: Version| state.is_none_or(|current| current < version);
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
fn effect(state: Option<Version>, request: Request) -> Option<Version> {
    let newer = |version: Version| state.is_none_or(|current| current < version);
    match request {
        Request::Create(version) if state.is_none() => Some(version),
        Request::Replace(version) if newer(version) => Some(version),
        Request::Compare { expected, version } if state == expected && newer(version) => Some(version),
        Request::Delete { expected } if state.is_some() && expected.is_none_or(|it| Some(it) == state) => None,
        _ => state,
    }
}

/// The search is inconclusive after this many states.
const SEARCH_MAX: usize = 400_000;

/// The result of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Linearizable,
    Impossible,
    Inconclusive,
}

/// Searches for an order of `operations` that explains every reply (Wing and Gong, with memoization).
pub(crate) fn check_linearizable(operations: &[Operation]) -> Verdict {
    let mut operations = operations.to_vec();
    operations.sort_by_key(|operation| operation.began);
    let words = operations.len().div_ceil(64);
    let mut seen: HashSet<(Vec<u64>, Option<Version>)> = HashSet::new();
    let mut open = vec![(vec![0_u64; words], None)];
    while let Some((done, state)) = open.pop() {
        let is_done = |index: usize| done[index / 64] >> (index % 64) & 1 == 1;
        let left = || operations.iter().enumerate().filter(|(index, _)| !is_done(*index));
        // Respect real-time order: the next operation must start before any remaining one ends.
        let first_end = left().map(|(_, operation)| operation.ended).min().unwrap_or(u64::MAX);
        if left().all(|(_, operation)| operation.reply == Reply::Unknown) {
            return Verdict::Linearizable;
        }
        for (index, operation) in left().take_while(|(_, operation)| operation.began <= first_end) {
            let Some(next) = step(state, operation.request, operation.reply) else { continue };
            if operation.reply == Reply::Unknown && next == state {
                // Equivalent to never taking effect.
                continue;
            }
            let mut after = done.clone();
            after[index / 64] |= 1 << (index % 64);
            if seen.insert((after.clone(), next)) {
                open.push((after, next));
            }
        }
        if seen.len() > SEARCH_MAX {
            return Verdict::Inconclusive;
        }
    }
    Verdict::Impossible
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{ids::WriterId, version::HybridClock};

    fn version(clock: u64) -> Version {
        Version { clock: HybridClock(clock), writer: WriterId([1; 16]) }
    }

    fn operation(began: u64, ended: u64, request: Request, reply: Reply) -> Operation {
        Operation { request, reply, began, ended }
    }

    #[test]
    fn only_concurrent_operations_may_be_reordered() {
        let put = |began, ended| operation(began, ended, Request::Create(version(1)), Reply::Committed);
        let miss = |began, ended| operation(began, ended, Request::Get, Reply::Found(None));
        let hit = |began, ended| operation(began, ended, Request::Get, Reply::Found(Some(version(1))));
        assert_eq!(check_linearizable(&[put(1, 4), miss(2, 3)]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[put(1, 4), hit(2, 3)]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[put(1, 2), miss(3, 4)]), Verdict::Impossible);
        // A value must not disappear after a read has seen it.
        assert_eq!(check_linearizable(&[put(1, 6), hit(2, 3), miss(4, 5)]), Verdict::Impossible);
    }

    #[test]
    fn an_operation_without_a_reply_may_apply_late_or_never() {
        let lost = operation(1, u64::MAX, Request::Replace(version(7)), Reply::Unknown);
        let found = |began, ended, it| operation(began, ended, Request::Get, Reply::Found(it));
        assert_eq!(
            check_linearizable(&[lost, found(2, 3, None), found(4, 5, Some(version(7)))]),
            Verdict::Linearizable
        );
        assert_eq!(check_linearizable(&[lost, found(2, 3, None)]), Verdict::Linearizable);
        let early = operation(2, u64::MAX, Request::Replace(version(7)), Reply::Unknown);
        assert_eq!(
            check_linearizable(&[found(0, 1, Some(version(7))), early]),
            Verdict::Impossible,
            "read before the write began"
        );
    }

    #[test]
    fn refusals_must_be_true_when_they_are_given() {
        let put = operation(1, 2, Request::Create(version(5)), Reply::Committed);
        let refused = |current| operation(3, 4, Request::Create(version(6)), Reply::Exists(version(current)));
        assert_eq!(check_linearizable(&[put, refused(5)]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[put, refused(4)]), Verdict::Impossible);
        let stale = operation(3, 4, Request::Replace(version(9)), Reply::Stale(version(5)));
        assert_eq!(check_linearizable(&[put, stale]), Verdict::Impossible, "9 is not older than 5");
        let deleted = operation(3, 4, Request::Delete { expected: None }, Reply::Deleted(version(5)));
        let missing = operation(5, 6, Request::Delete { expected: None }, Reply::NotFound);
        assert_eq!(check_linearizable(&[put, deleted, missing]), Verdict::Linearizable);
        assert_eq!(check_linearizable(&[put, missing]), Verdict::Impossible);
    }
}
