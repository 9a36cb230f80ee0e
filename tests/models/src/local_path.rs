//! *Fenced writers* and *Epochs are monotonic* on the local path, where the owner of the destination copies.
//!
//! A transfer has two pieces, and each copy takes what its source holds by then. At any time the node may close the
//! endpoint and reuse its memory, or end the channel for another endpoint's sake. The client may cancel and reuse its
//! buffer. It repeats a failed write on the fabric, commits it, and reuses the buffer too. It never commits a cancelled one.

use crate::{Model, check, require};

const PIECES: u8 = 2;

const LATE_WRITE: &str = "a write changed the slot of a later grant";
const LATE_READ: &str = "a read returned what the node stored after its epoch";
const TOUCHED: &str = "a cancelled read changed its buffer";
const CORRUPTED: &str = "a failed write put later contents of its buffer into a committed value";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    /// The node checks the endpoint only when a request arrives.
    FenceOnlyRefuses,
    /// The node ends a channel without stopping the writes that came through it.
    EndLeavesWrites,
    RepeatsAfterTimeout,
    FenceKeepsChannel,
    /// The client looks at the channel before it copies, and not afterwards.
    ChecksBeforeCopy,
    CancelLeavesCopies,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Call {
    #[default]
    Running,
    Cancelled,
    Repeated,
    Returned,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    /// `None` before the request.
    is_write: Option<bool>,
    /// For a read, whether the client has the mapping.
    is_admitted: bool,
    copied: u8,
    has_late_bytes: bool,
    is_closed: bool,
    has_channel_ended: bool,
    call: Call,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Request {
        is_write: bool,
    },
    Admit,
    Copy,
    /// The node closes the endpoint, and a later grant fills the memory.
    Close,
    EndChannel,
    Cancel,
    Repeat,
    Return,
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::*;
        let requests = [true, false].map(|is_write| Request { is_write });
        [&requests[..], &[Admit, Copy, Close, EndChannel, Cancel, Repeat, Return]].concat()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::Request { is_write } => {
                require(before.is_write.is_none())?;
                state.is_write = Some(is_write);
            }
            Action::Admit => {
                require(before.is_write.is_some() && !before.is_closed)?;
                state.is_admitted = true;
            }
            Action::Copy if before.is_write? => {
                require(before.is_admitted && before.copied < PIECES)?;
                require(!before.is_closed || *self == Self::FenceOnlyRefuses)?;
                require(!before.has_channel_ended || *self == Self::EndLeavesWrites)?;
                state.copied += 1;
                if before.is_closed {
                    state.violation = Some(LATE_WRITE);
                } else if before.call == Call::Repeated {
                    state.violation = Some(CORRUPTED);
                }
            }
            Action::Copy => {
                require(before.is_admitted && before.copied < PIECES)?;
                require(before.call == Call::Running || *self == Self::CancelLeavesCopies)?;
                require(*self != Self::ChecksBeforeCopy || before.copied > 0 || !before.has_channel_ended)?;
                state.copied += 1;
                state.has_late_bytes |= before.is_closed;
                if before.call == Call::Cancelled {
                    state.violation = Some(TOUCHED);
                }
            }
            Action::Close => {
                state.is_closed = true;
                let has_mapped = before.is_admitted && before.is_write == Some(false);
                state.has_channel_ended |= has_mapped && *self != Self::FenceKeepsChannel;
            }
            Action::EndChannel => state.has_channel_ended = true,
            Action::Cancel => {
                require(before.is_write.is_some() && before.call == Call::Running)?;
                state.call = Call::Cancelled;
            }
            Action::Repeat => {
                // The fabric refuses a closed endpoint too.
                require(before.is_write? && before.call == Call::Running && !before.is_closed)?;
                require(before.has_channel_ended || *self == Self::RepeatsAfterTimeout)?;
                state.call = Call::Repeated;
            }
            Action::Return => {
                require(before.call == Call::Running && before.copied == PIECES)?;
                require(!before.has_channel_ended || *self == Self::ChecksBeforeCopy)?;
                state.call = Call::Returned;
                if before.has_late_bytes {
                    state.violation = Some(LATE_READ);
                }
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

#[test]
fn no_byte_counts_after_a_fence_or_a_cancellation() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 30, "only {states} states were reached");
}

#[test]
fn each_guard_of_the_local_path_is_needed() {
    for (rules, violation) in [
        (Rules::FenceOnlyRefuses, LATE_WRITE),
        (Rules::EndLeavesWrites, CORRUPTED),
        (Rules::RepeatsAfterTimeout, CORRUPTED),
        (Rules::FenceKeepsChannel, LATE_READ),
        (Rules::ChecksBeforeCopy, LATE_READ),
        (Rules::CancelLeavesCopies, TOUCHED),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
