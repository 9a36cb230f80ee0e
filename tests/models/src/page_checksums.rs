//! *Verified origin*: while the origin has a version, it has the page checksums of that version.
//!
//! A key is put, overwritten and deleted. A commit or a delete may be refused, or take effect without a reply. A write or a
//! removal of checksums may arrive at any later time. The model `origin` shows that a version never returns.

use crate::{Model, check, require};

const VERSIONS: usize = 3;
const UNVERIFIED: &str = "the origin has an object without its checksums";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    TheCommitDoesNotWait,
    RemovedAfterAnyReply,
    OneFilePerKey,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    object: Option<usize>,
    /// The versions before this one can no longer be committed.
    next: usize,
    /// The version whose checksums each file has.
    files: [Option<usize>; VERSIONS],
    is_written: [bool; VERSIONS],
    is_removal_sent: [bool; VERSIONS],
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Write(usize),
    /// A commit of this version, or else a delete.
    Change {
        to: Option<usize>,
        is_done: bool,
        is_answered: bool,
    },
    Remove(usize),
}

impl Rules {
    fn file(self, version: usize) -> usize {
        if self == Self::OneFilePerKey { 0 } else { version }
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        let outcomes = [(true, true), (true, false), (false, true)];
        let changes = |to| outcomes.map(|(is_done, is_answered)| Action::Change { to, is_done, is_answered });
        let changes = (0..VERSIONS).map(Some).chain([None]).flat_map(changes);
        (0..VERSIONS).flat_map(|version| [Action::Write(version), Action::Remove(version)]).chain(changes).collect()
    }

    fn step(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Write(version) => {
                next.files[self.file(version)] = Some(version);
                next.is_written[version] = true;
            }
            Action::Change { to, is_done, is_answered } => {
                let may_commit = |version| state.is_written[version] || *self == Self::TheCommitDoesNotWait;
                require(to.is_none_or(|version| version >= state.next && may_commit(version)))?;
                if is_done {
                    next.object = to;
                    next.next = to.map_or(state.next, |version| version + 1);
                }
                if let Some(replaced) = state.object {
                    next.is_removal_sent[replaced] |= is_answered && (is_done || *self == Self::RemovedAfterAnyReply);
                }
            }
            Action::Remove(version) => {
                require(state.is_removal_sent[version])?;
                next.files[self.file(version)] = None;
            }
        }
        Some(next)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.object.is_some_and(|version| state.files[self.file(version)] != Some(version)).then_some(UNVERIFIED)
    }
}

#[test]
fn every_object_in_the_origin_has_its_page_checksums() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 50, "only {states} states were reached");
}

#[test]
fn without_any_one_guard_an_object_lacks_its_page_checksums() {
    for rules in [Rules::TheCommitDoesNotWait, Rules::RemovedAfterAnyReply, Rules::OneFilePerKey] {
        assert_eq!(check(&rules).unwrap_err().violation, UNVERIFIED, "{rules:?}");
    }
}
