//! *Whole or absent* and *Nothing leaks* for one part of a multipart upload.
//!
//! Two attempts write two pages each. Every request may arrive at any time after its attempt began, and more than once.
//! A page holds the number of its attempt, and a checksum is exact.

use crate::{Model, check, require};

const WRONG: &str = "a recorded or published part lacks the bytes that its writer named";
const LEAKED: &str = "a page belongs to neither an open attempt nor the part";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    RepeatedOpenResetsTheNumbers,
    RecordTrustsTheWriter,
    DropFreesARecordedPart,
    CompletionIgnoresChecksums,
    ClosedAttemptTakesPages,
    ReplacedPartStays,
    CompletionKeepsOpenAttempts,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    /// The range of page numbers that each attempt got.
    ranges: [Option<usize>; 2],
    taken: usize,
    /// By range.
    pages: [[Option<usize>; 2]; 2],
    is_open: [bool; 2],
    /// The range of the part, and the attempt whose bytes it should have.
    part: Option<(usize, usize)>,
    is_completed: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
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
        use Action::{Begin, Commit, Complete, Drop, Record, RepeatOpen};
        let of_attempt = |it| [Begin(it), Commit(it, 0), Commit(it, 1), Record(it), Drop(it), Complete(it)];
        (0..2).flat_map(of_attempt).chain([RepeatOpen]).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        require(!before.is_completed)?;
        let mut state = *before;
        match action {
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
                state.pages[range][page].get_or_insert(attempt);
            }
            Action::Record(attempt) => {
                let range = before.ranges[attempt].filter(|range| before.is_open[*range])?;
                require(before.pages[range] == [Some(attempt); 2] || *self == Self::RecordTrustsTheWriter)?;
                state.is_open[range] = false;
                if let Some((old, _)) = state.part.replace((range, attempt))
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
                let (range, attempt) = before.part?;
                require(attempt == named || *self == Self::CompletionIgnoresChecksums)?;
                (state.part, state.is_open, state.is_completed) = (Some((range, named)), [false; 2], true);
                if before.is_open[1 - range] && *self != Self::CompletionKeepsOpenAttempts {
                    state.pages[1 - range] = [None; 2];
                }
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.part.is_some_and(|(range, attempt)| state.pages[range] != [Some(attempt); 2]) {
            return Some(WRONG);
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
        (Rules::CompletionIgnoresChecksums, WRONG),
        (Rules::ClosedAttemptTakesPages, LEAKED),
        (Rules::ReplacedPartStays, LEAKED),
        (Rules::CompletionKeepsOpenAttempts, LEAKED),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation, "{rules:?}");
    }
}
