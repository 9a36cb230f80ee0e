//! *Namespaces stay apart* and *Fenced writers* while a data node zeroes the slab of a limited writer.
//!
//! The slab has two pieces, which hold another namespace's values. The node zeroes them one by one, outside its lock.
//! Meanwhile the writer may repeat its Arm, commit or close its claim, and a later grant may take the slab.

use crate::{Model, check, require};

const PIECES: usize = 2;

const LEAKED: &str = "a limited writer reached the bytes of another namespace";
const ERASED: &str = "the node zeroed bytes that a writer had written";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    IssuesEarly,
    ConfirmsEarly,
    OutlastsClaim,
    ZeroesAtEachArm,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Piece {
    #[default]
    Foreign,
    Zero,
    Written,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    pieces: [Piece; PIECES],
    /// The next piece to zero.
    next: usize,
    has_key: bool,
    is_closed: bool,
    is_superseded: bool,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    ZeroPiece,
    Issue,
    ArmAgain,
    Write,
    /// The writer reads its slab with the write key.
    Read,
    /// The node attests a frame that spans the slab, which the writer may then read.
    Confirm,
    Close,
    /// A later grant takes the slab, and its writer fills it.
    Regrant,
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::*;
        vec![ZeroPiece, Issue, ArmAgain, Write, Read, Confirm, Close, Regrant]
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        let leak = before.pieces.contains(&Piece::Foreign).then_some(LEAKED);
        match action {
            Action::ZeroPiece => {
                require(!before.is_closed || *self == Self::OutlastsClaim)?;
                state.violation = (*before.pieces.get(before.next)? == Piece::Written).then_some(ERASED);
                state.pieces[before.next] = Piece::Zero;
                state.next += 1;
            }
            Action::Issue => {
                require(!before.is_closed && (before.next == PIECES || *self == Self::IssuesEarly))?;
                state.has_key = true;
            }
            Action::ArmAgain => {
                require(!before.is_closed && *self == Self::ZeroesAtEachArm)?;
                state.next = 0;
            }
            Action::Write => {
                require(before.has_key && !before.is_closed)?;
                state.pieces[0] = Piece::Written;
            }
            Action::Read => {
                require(before.has_key && !before.is_closed)?;
                state.violation = leak;
            }
            Action::Confirm => {
                require(!before.is_superseded && (before.has_key || *self == Self::ConfirmsEarly))?;
                state.violation = leak;
            }
            Action::Close => state.is_closed = true,
            Action::Regrant => {
                state.is_closed = true;
                state.is_superseded = true;
                state.pieces = [Piece::Written; PIECES];
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

#[test]
fn zeroing_hides_the_earlier_values_and_erases_no_later_ones() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 10, "only {states} states were reached");
}

#[test]
fn each_guard_of_zeroing_is_needed() {
    for (rules, violation) in [
        (Rules::IssuesEarly, LEAKED),
        (Rules::ConfirmsEarly, LEAKED),
        (Rules::OutlastsClaim, ERASED),
        (Rules::ZeroesAtEachArm, ERASED),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
