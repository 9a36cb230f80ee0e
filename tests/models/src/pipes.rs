//! *Fenced writers* and *Epochs are monotonic* on the local path, where a pipe holds references to the sender's pages.
//!
//! A transfer has two pieces, and the pipe has room for one. A lent piece is read when the receiver takes it, so it shows
//! what its page holds by then. At any time the node may close the endpoint and reuse its memory, and the client may
//! cancel and reuse its buffer. A cancelled write is repeated on the fabric, and committed.

use crate::{Model, check, require};

const PIECES: u8 = 2;

const LATE_WRITE: &str = "a write changed the slot of a later grant";
const LATE_READ: &str = "a read returned what the node stored after its epoch";
const TOUCHED: &str = "a cancelled read changed its buffer";
const CORRUPTED: &str = "a cancelled write put later contents of its buffer into a committed value";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    /// The node checks the endpoint only when a request arrives.
    FenceOnlyRefuses,
    NodeLeavesPipe,
    /// The node forgets a read once it has lent the last piece.
    ForgetsLentRead,
    ClientLeavesPipe,
    CancelOnlyDrains,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    /// `None` before the request.
    is_write: Option<bool>,
    is_admitted: bool,
    lent: u8,
    is_pipe_full: bool,
    is_closed: bool,
    has_node_ended: bool,
    has_client_ended: bool,
    is_cancelled: bool,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Request {
        is_write: bool,
    },
    Admit,
    Lend,
    Take,
    /// The node closes the endpoint, and a later grant fills the memory.
    Close,
    /// The client gives up, commits a write through the fabric, and then reuses its buffer.
    Cancel,
}

impl State {
    fn may_node_act(&self) -> bool {
        self.is_admitted && !self.has_node_ended
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::*;
        vec![Request { is_write: true }, Request { is_write: false }, Admit, Lend, Take, Close, Cancel]
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::Request { is_write } => {
                require(before.is_write.is_none() && !before.is_cancelled)?;
                state.is_write = Some(is_write);
            }
            Action::Admit => {
                require(before.is_write.is_some() && !before.is_closed)?;
                state.is_admitted = true;
            }
            Action::Lend => {
                // A writer does not wait to be admitted.
                require(if before.is_write? { !before.has_client_ended } else { before.may_node_act() })?;
                require(before.lent < PIECES && !before.is_pipe_full)?;
                state.lent += 1;
                state.is_pipe_full = true;
            }
            Action::Take => {
                let is_write = before.is_write?;
                require(
                    before.is_pipe_full && if is_write { before.may_node_act() } else { !before.has_client_ended },
                )?;
                state.is_pipe_full = false;
                state.violation = match (before.is_closed, before.is_cancelled) {
                    (true, _) => Some(if is_write { LATE_WRITE } else { LATE_READ }),
                    (_, true) => Some(if is_write { CORRUPTED } else { TOUCHED }),
                    _ => None,
                };
            }
            Action::Close => {
                state.is_closed = true;
                let is_forgotten =
                    *self == Self::ForgetsLentRead && before.is_write == Some(false) && before.lent == PIECES;
                if before.is_admitted && *self != Self::FenceOnlyRefuses && !is_forgotten {
                    state.has_node_ended = true;
                    state.is_pipe_full &= *self == Self::NodeLeavesPipe;
                }
            }
            Action::Cancel => {
                state.is_cancelled = true;
                state.has_client_ended = *self != Self::CancelOnlyDrains || before.is_write == Some(true);
                state.is_pipe_full &= *self == Self::ClientLeavesPipe;
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

#[test]
fn no_byte_moves_after_a_fence_or_a_cancellation() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 30, "only {states} states were reached");
}

#[test]
fn each_guard_of_the_pipes_is_needed() {
    for (rules, violation) in [
        (Rules::FenceOnlyRefuses, LATE_WRITE),
        (Rules::NodeLeavesPipe, LATE_READ),
        (Rules::ForgetsLentRead, LATE_READ),
        (Rules::ClientLeavesPipe, CORRUPTED),
        (Rules::CancelOnlyDrains, TOUCHED),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
