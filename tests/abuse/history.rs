//! Records operation histories and checks them for *Linearizable*, as far as versions show it.
//!
//! An operation that begins after an acknowledged write or a fresh read must see that version or a later one.
//! Timestamps come from a shared counter, so the order does not depend on a clock.

use quarry_wire::version::Version;
use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

/// The outcome of one operation on one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// A create or replace of payload `attempt` was acknowledged.
    Written { attempt: u64, version: Version },
    /// A write of payload `attempt` definitely failed, so no read may return it.
    Refused { attempt: u64 },
    /// A create was refused because of this version.
    Existed { attempt: u64, version: Version },
    /// A fresh read saw this payload in this version, or nothing.
    Seen(Option<(u64, Version)>),
}

/// One operation with its start time, end time and outcome.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    pub(crate) began: u64,
    pub(crate) ended: u64,
    pub(crate) what: Outcome,
}

/// The events of all keys.
#[derive(Debug, Default)]
pub(crate) struct History {
    tick: AtomicU64,
    events: Mutex<BTreeMap<String, Vec<Event>>>,
}

impl History {
    /// Returns the next logical timestamp.
    pub(crate) fn tick(&self) -> u64 {
        self.tick.fetch_add(1, Ordering::SeqCst)
    }

    /// Records an operation on `key` that started at `began` and ends now.
    pub(crate) fn ended(&self, key: &str, began: u64, what: Outcome) {
        let event = Event { began, ended: self.tick(), what };
        self.events.lock().unwrap().entry(key.to_owned()).or_default().push(event);
    }

    /// The total number of events.
    pub(crate) fn count(&self) -> usize {
        self.events.lock().unwrap().values().map(Vec::len).sum()
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.events.lock().unwrap().keys().cloned().collect()
    }

    /// Returns all consistency violations. Keys that match `create_once` may have at most one version.
    pub(crate) fn violations(&self, create_once: impl Fn(&str) -> bool) -> Vec<String> {
        let events = self.events.lock().unwrap();
        events.iter().flat_map(|(key, of_key)| violations(key, of_key, create_once(key))).collect()
    }
}

fn version(event: &Event) -> Option<Version> {
    match event.what {
        Outcome::Written { version, .. } | Outcome::Existed { version, .. } | Outcome::Seen(Some((_, version))) => {
            Some(version)
        }
        Outcome::Refused { .. } | Outcome::Seen(None) => None,
    }
}

fn violations(key: &str, events: &[Event], create_once: bool) -> Vec<String> {
    let mut violations = Vec::new();
    let mut of_attempt: BTreeMap<u64, Version> = BTreeMap::new();
    for event in events {
        let (Outcome::Written { attempt, version } | Outcome::Seen(Some((attempt, version)))) = event.what else {
            continue;
        };
        let known = *of_attempt.entry(attempt).or_insert(version);
        if known != version {
            violations.push(format!("{key}: one payload in two versions, {known} and {version}: {event:?}"));
        }
    }
    for event in events {
        if let Outcome::Refused { attempt } | Outcome::Existed { attempt, .. } = event.what
            && of_attempt.contains_key(&attempt)
        {
            violations.push(format!("{key}: a refused write is visible: {event:?}"));
        }
    }
    if create_once {
        let mut versions: Vec<Version> = events.iter().filter_map(version).collect();
        versions.sort_unstable();
        versions.dedup();
        let winners = events.iter().filter(|event| matches!(event.what, Outcome::Written { .. })).count();
        if versions.len() > 1 || winners > 1 {
            violations.push(format!("{key}: created {winners} times, in versions {versions:?}"));
        }
    }
    let mut by_end: Vec<&Event> = events.iter().collect();
    by_end.sort_unstable_by_key(|event| event.ended);
    let mut by_begin = by_end.clone();
    by_begin.sort_unstable_by_key(|event| event.began);
    let (mut ended, mut newest) = (by_end.into_iter().peekable(), None);
    for event in by_begin {
        while let Some(before) = ended.next_if(|before| before.ended < event.began) {
            newest = newest.max(version(before));
        }
        let fits = match event.what {
            Outcome::Written { version, .. } => newest.is_none_or(|newest| version > newest),
            Outcome::Existed { version, .. } => newest.is_none_or(|newest| version >= newest),
            Outcome::Seen(seen) => seen.map(|(_, version)| version) >= newest,
            Outcome::Refused { .. } => true,
        };
        if !fits {
            violations.push(format!("{key}: after version {newest:?} was known, {event:?}"));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{ids::WriterId, version::HybridClock};

    fn at(clock: u64) -> Version {
        Version { clock: HybridClock(clock), writer: WriterId([1; 16]) }
    }
    fn event(began: u64, ended: u64, what: Outcome) -> Event {
        Event { began, ended, what }
    }
    fn written(attempt: u64, clock: u64) -> Outcome {
        Outcome::Written { attempt, version: at(clock) }
    }
    fn seen(attempt: u64, clock: u64) -> Outcome {
        Outcome::Seen(Some((attempt, at(clock))))
    }

    #[test]
    fn valid_history_has_no_violations() {
        let events = [
            event(0, 3, written(1, 10)),
            event(1, 2, Outcome::Seen(None)),
            event(1, 4, seen(1, 10)),
            event(4, 9, written(2, 11)),
        ];
        let concurrent = [event(5, 6, seen(2, 11)), event(7, 8, seen(2, 11)), event(10, 11, seen(2, 11))];
        assert_eq!(violations("k", &[&events[..], &concurrent].concat(), false), Vec::<String>::new());
    }

    #[test]
    fn every_kind_of_violation_is_detected() {
        let cases: [(&str, Vec<Event>, bool); 7] = [
            ("a lost value", vec![event(0, 1, written(1, 10)), event(2, 3, Outcome::Seen(None))], false),
            (
                "a read that goes back",
                vec![
                    event(0, 1, written(1, 10)),
                    event(0, 9, written(2, 11)),
                    event(2, 3, seen(2, 11)),
                    event(4, 5, seen(1, 10)),
                ],
                false,
            ),
            ("a version that does not grow", vec![event(0, 1, written(1, 10)), event(2, 3, written(2, 9))], false),
            ("a refused value", vec![event(0, 1, Outcome::Refused { attempt: 1 }), event(2, 3, seen(1, 10))], false),
            ("two winners", vec![event(0, 2, written(1, 10)), event(1, 3, written(2, 11))], true),
            ("two versions of one attempt", vec![event(0, 1, written(1, 10)), event(2, 3, seen(1, 12))], false),
            (
                "two versions of a create-once key",
                vec![event(0, 2, written(1, 10)), event(1, 3, Outcome::Existed { attempt: 2, version: at(12) })],
                true,
            ),
        ];
        for (what, events, create_once) in cases {
            assert!(!violations("k", &events, create_once).is_empty(), "{what} is not found");
        }
    }
}
