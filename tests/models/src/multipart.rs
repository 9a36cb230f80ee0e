//! *Whole or absent*, *The later attempt stays* and *Nothing leaks* for one part of a multipart upload.
//!
//! Two attempts write two pages each. Every request may arrive at any time after its attempt began, and more than once.
//! The attempts have equal or different bytes. Their checksums are always equal, as CRCs of different bytes can be.

use crate::{Model, check, require};

const WRONG: &str = "a recorded or published part lacks the bytes that its writer named";
const REVERTED: &str = "an earlier attempt has replaced a later one";
const UNNAMED: &str = "a writer cannot name the part although it has that writer's bytes";
const LEAKED: &str = "a page belongs to neither an open attempt nor the part";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    RepeatedOpenResetsTheNumbers,
    RecordTrustsTheWriter,
    DropFreesARecordedPart,
    CompletionNamesOnlyChecksums,
    LastRecordWins,
    EqualChecksumsShareAName,
    EqualBytesGetANewName,
    ClosedAttemptTakesPages,
    ReplacedPartStays,
    CompletionKeepsOpenAttempts,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    /// The range of page numbers that each attempt got.
    ranges: [Option<usize>; 2],
    taken: usize,
    have_equal_bytes: bool,
    /// The name that each attempt got when it was recorded.
    names: [Option<usize>; 2],
    /// The bytes, by range.
    pages: [[Option<usize>; 2]; 2],
    is_open: [bool; 2],
    /// The range of the part, and the bytes that it should have.
    part: Option<(usize, usize)>,
    part_name: Option<usize>,
    /// The highest range that has been recorded.
    latest: Option<usize>,
    is_completed: bool,
}

impl State {
    const fn bytes(&self, attempt: usize) -> usize {
        if self.have_equal_bytes { 0 } else { attempt }
    }
}

#[derive(Clone, Copy, Debug)]
enum Action {
    ChooseEqualBytes,
    RepeatOpen,
    Begin(usize),
    Commit(usize, usize),
    Record(usize),
    Drop(usize),
    Complete(usize),
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{Begin, ChooseEqualBytes, Commit, Complete, Drop, Record, RepeatOpen};
        let of_attempt = |it| [Begin(it), Commit(it, 0), Commit(it, 1), Record(it), Drop(it), Complete(it)];
        (0..2).flat_map(of_attempt).chain([ChooseEqualBytes, RepeatOpen]).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        require(!before.is_completed)?;
        let mut state = *before;
        match action {
            Action::ChooseEqualBytes => {
                require(before.ranges == [None; 2])?;
                state.have_equal_bytes = true;
            }
            Action::RepeatOpen if *self == Self::RepeatedOpenResetsTheNumbers => state.taken = 0,
            Action::RepeatOpen => {}
            Action::Begin(attempt) => {
                require(before.ranges[attempt].is_none())?;
                (state.ranges[attempt], state.is_open[before.taken]) = (Some(before.taken), true);
                state.taken += 1;
            }
            Action::Commit(attempt, page) => {
                let range = before.ranges[attempt]?;
                require(before.is_open[range] || *self == Self::ClosedAttemptTakesPages)?;
                state.pages[range][page].get_or_insert_with(|| before.bytes(attempt));
            }
            Action::Record(attempt) => {
                let range = before.ranges[attempt].filter(|range| before.is_open[*range])?;
                require(!before.pages[range].contains(&None) || *self == Self::RecordTrustsTheWriter)?;
                // The writer compares its pages with those of the recorded part.
                let is_equal = before.part.is_some_and(|(old, _)| {
                    before.pages[old] == before.pages[range] || *self == Self::EqualChecksumsShareAName
                });
                let keeps_name = is_equal && *self != Self::EqualBytesGetANewName;
                let name = if keeps_name { before.part_name.or(Some(range)) } else { Some(range) };
                (state.is_open[range], state.names[attempt]) = (false, name);
                if before.part.is_some_and(|(old, _)| old > range) && *self != Self::LastRecordWins {
                    require(is_equal)?;
                    state.pages[range] = [None; 2];
                    return Some(state);
                }
                (state.part_name, state.latest) = (name, before.latest.max(Some(range)));
                if let Some((old, _)) = state.part.replace((range, before.bytes(attempt)))
                    && *self != Self::ReplacedPartStays
                {
                    state.pages[old] = [None; 2];
                }
            }
            Action::Drop(attempt) => {
                let range = before.ranges[attempt]?;
                require(before.is_open[range] || *self == Self::DropFreesARecordedPart)?;
                (state.is_open[range], state.pages[range]) = (false, [None; 2]);
            }
            Action::Complete(named) => {
                let (range, _) = before.part?;
                require(before.names[named]? == before.part_name? || *self == Self::CompletionNamesOnlyChecksums)?;
                (state.part, state.is_open, state.is_completed) =
                    (Some((range, before.bytes(named))), [false; 2], true);
                if before.is_open[1 - range] && *self != Self::CompletionKeepsOpenAttempts {
                    state.pages[1 - range] = [None; 2];
                }
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.part.is_some_and(|(range, bytes)| state.pages[range] != [Some(bytes); 2]) {
            return Some(WRONG);
        }
        if state.part.map(|(range, _)| range) < state.latest {
            return Some(REVERTED);
        }
        if state.have_equal_bytes && state.names.iter().any(|name| name.is_some() && *name != state.part_name) {
            return Some(UNNAMED);
        }
        let is_owned = |range: usize| state.is_open[range] || state.part.is_some_and(|(own, _)| own == range);
        (0..2).any(|range| state.pages[range] != [None; 2] && !is_owned(range)).then_some(LEAKED)
    }
}

#[test]
fn a_part_has_the_bytes_of_one_attempt_and_no_other_page_remains() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 50, "only {states} states were reached");
}

#[test]
fn each_guard_of_an_attempt_is_needed() {
    for (rules, violation) in [
        (Rules::RepeatedOpenResetsTheNumbers, WRONG),
        (Rules::RecordTrustsTheWriter, WRONG),
        (Rules::DropFreesARecordedPart, WRONG),
        (Rules::CompletionNamesOnlyChecksums, WRONG),
        (Rules::EqualChecksumsShareAName, WRONG),
        (Rules::EqualBytesGetANewName, UNNAMED),
        (Rules::LastRecordWins, REVERTED),
        (Rules::ClosedAttemptTakesPages, LEAKED),
        (Rules::ReplacedPartStays, LEAKED),
        (Rules::CompletionKeepsOpenAttempts, LEAKED),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation, "{rules:?}");
    }
}
