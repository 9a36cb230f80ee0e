//! *Fenced writers* when a `cache` slab is reused while its writer's lane carries other slabs.
//!
//! A writer fills one slab and closes its claim. The close says whether all writes have completed. A write that the
//! writer gave up on, after an error or a cancellation, may still land while the lane is open. Another writer then arms
//! the same memory.
//!
//! A writer that is limited to namespaces may lie in its close. It can then damage only its own namespace.

use crate::{Model, check, require};

const WRITES_MAX: u8 = 3;

const OVERWRITTEN: &str = "a write landed in memory that a later grant has claimed";
const CUT_OFF: &str = "the lane of a writer was closed although all its writes to the slab had completed";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    AlwaysFences,
    EveryCloseIsDrained,
    FailedWriteCountsAsEnded,
    KeyStaysValid,
    BelievesLimitedWriters,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    posted: u8,
    /// Writes that the writer waits for.
    awaited: u8,
    /// Writes that the writer gave up on and that may still land.
    stray: u8,
    has_given_up: bool,
    /// `Some` once the claim is closed: whether it was drained.
    closed: Option<bool>,
    /// Whether the close came from a limited writer, which claimed that it was drained.
    is_doubted: bool,
    /// Whether the memory holds a value that this writer could not replace anyway.
    is_reused: bool,
    is_lane_closed: bool,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Post,
    Complete,
    GiveUp,
    LandStray,
    Close,
    /// A limited writer says that all its writes have completed, whether that is true or not.
    CloseLimited,
    /// A grant of the writer's own namespace takes the memory.
    Reuse,
    /// A grant of another namespace takes it.
    ReuseElsewhere,
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::*;
        vec![Post, Complete, GiveUp, LandStray, Close, CloseLimited, Reuse, ReuseElsewhere]
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        require(!before.is_lane_closed)?;
        match action {
            Action::Post => {
                require(before.posted < WRITES_MAX && (before.closed.is_none() || *self == Self::KeyStaysValid))?;
                state.posted += 1;
                state.awaited += 1;
            }
            Action::Complete => {
                state.awaited = before.awaited.checked_sub(1)?;
                state.violation = before.is_reused.then_some(OVERWRITTEN);
            }
            Action::GiveUp => {
                state.awaited = before.awaited.checked_sub(1)?;
                state.stray += 1;
                state.has_given_up = true;
            }
            Action::LandStray => {
                state.stray = before.stray.checked_sub(1)?;
                state.violation = before.is_reused.then_some(OVERWRITTEN);
            }
            Action::Close => {
                require(before.closed.is_none())?;
                let is_drained = match self {
                    Self::EveryCloseIsDrained => true,
                    Self::FailedWriteCountsAsEnded => before.awaited == 0,
                    _ => before.awaited == 0 && !before.has_given_up,
                };
                state.closed = Some(is_drained);
            }
            Action::CloseLimited => {
                require(before.closed.is_none())?;
                (state.closed, state.is_doubted) = (Some(true), true);
            }
            Action::Reuse if before.is_doubted => {}
            Action::ReuseElsewhere if before.is_doubted => {
                state.is_reused = true;
                state.is_lane_closed = *self != Self::BelievesLimitedWriters;
            }
            Action::Reuse | Action::ReuseElsewhere => {
                require(!before.is_reused)?;
                state.is_reused = true;
                state.is_lane_closed = before.closed != Some(true) || *self == Self::AlwaysFences;
                state.violation = (state.is_lane_closed && before.closed == Some(true)).then_some(CUT_OFF);
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

#[test]
fn a_drained_claim_needs_no_fence() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 50, "only {states} states were reached");
}

#[test]
fn fencing_every_closed_claim_cuts_off_a_healthy_writer() {
    assert_eq!(check(&Rules::AlwaysFences).unwrap_err().violation, CUT_OFF);
}

#[test]
fn a_claim_with_an_unfinished_write_needs_the_fence() {
    for rules in [Rules::EveryCloseIsDrained, Rules::FailedWriteCountsAsEnded, Rules::KeyStaysValid] {
        assert_eq!(check(&rules).unwrap_err().violation, OVERWRITTEN);
    }
}

#[test]
fn memory_that_leaves_the_namespace_of_a_limited_writer_needs_the_fence() {
    assert_eq!(check(&Rules::BelievesLimitedWriters).unwrap_err().violation, OVERWRITTEN);
}
