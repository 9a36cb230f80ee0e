//! *A drain loses nothing*: the only copy of a `cache` value moves off a draining node, which is then stopped.
//!
//! A writer holds an open grant on the node, and readers take leases and pins at any time. The leader's job may be
//! abandoned by a leader change, and its target may restart. The operator's command sees only the shard's counts.

use crate::{Model, check, require};

const LOST: &str = "the stop lost a value";
const CUT_OFF: &str = "the stop broke a lease or a pin";
const FREED: &str = "a pinned slot was freed";
const EMPTY_COPY: &str = "the current slot does not hold the value";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    IgnoresGrants,
    IgnoresPins,
    IgnoresLeases,
    CommitsAfterSeal,
    FreesPinnedSource,
    AcceptsOldIncarnation,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Value {
    #[default]
    Absent,
    OnSource,
    OnTarget,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Job {
    #[default]
    None,
    Granted,
    Attested,
    /// The target has restarted since it attested.
    Voided,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    is_sealed: bool,
    value: Value,
    job: Job,
    /// The leases and pins on the source's slot.
    is_leased: bool,
    is_pinned: bool,
    /// The command has seen that the node needs nothing but the end of its leases.
    is_seen_empty: bool,
    is_stopped: bool,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Commit,
    Seal,
    Delete,
    Lease,
    EndLease,
    Pin,
    EndPin,
    Grant,
    Fetch,
    RestartTarget,
    Abandon,
    Publish,
    Look,
    Stop,
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::*;
        vec![
            Commit,
            Seal,
            Delete,
            Lease,
            EndLease,
            Pin,
            EndPin,
            Grant,
            Fetch,
            RestartTarget,
            Abandon,
            Publish,
            Look,
            Stop,
        ]
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        require(!before.is_stopped)?;
        let is_on_source = before.value == Value::OnSource;
        match action {
            Action::Commit => {
                require(!before.is_sealed || *self == Self::CommitsAfterSeal)?;
                state.value = Value::OnSource;
            }
            Action::Seal => state.is_sealed = true,
            Action::Delete => state.value = Value::Absent,
            Action::Lease => state.is_leased |= is_on_source,
            Action::EndLease => state.is_leased = false,
            Action::Pin => state.is_pinned |= is_on_source,
            Action::EndPin => state.is_pinned = false,
            Action::Grant => {
                require(before.is_sealed && is_on_source && before.job == Job::None)?;
                state.job = Job::Granted;
            }
            Action::Fetch => {
                require(before.job == Job::Granted)?;
                state.job = Job::Attested;
            }
            Action::RestartTarget => {
                require(before.job == Job::Attested)?;
                state.job = Job::Voided;
            }
            Action::Abandon => state.job = Job::None,
            Action::Publish => {
                let is_voided = before.job == Job::Voided;
                require(
                    is_on_source && (before.job == Job::Attested || is_voided && *self == Self::AcceptsOldIncarnation),
                )?;
                (state.value, state.job) = (Value::OnTarget, Job::None);
                let frees_pinned = before.is_pinned && *self == Self::FreesPinnedSource;
                state.violation = is_voided.then_some(EMPTY_COPY).or_else(|| frees_pinned.then_some(FREED));
            }
            Action::Look => {
                state.is_seen_empty = !is_on_source
                    && (before.is_sealed || *self == Self::IgnoresGrants)
                    && (!before.is_pinned || *self == Self::IgnoresPins);
            }
            Action::Stop => {
                // The command waits for the longest lease after it has seen the node empty.
                require(before.is_seen_empty && (!before.is_leased || *self == Self::IgnoresLeases))?;
                state.is_stopped = true;
                let is_read = before.is_leased || before.is_pinned;
                state.violation = is_on_source.then_some(LOST).or_else(|| is_read.then_some(CUT_OFF));
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

#[test]
fn a_drained_node_stops_without_a_loss() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 40, "only {states} states were reached");
}

#[test]
fn each_guard_of_a_drain_is_needed() {
    for (rules, violation) in [
        (Rules::IgnoresGrants, LOST),
        (Rules::CommitsAfterSeal, LOST),
        (Rules::IgnoresPins, CUT_OFF),
        (Rules::IgnoresLeases, CUT_OFF),
        (Rules::FreesPinnedSource, FREED),
        (Rules::AcceptsOldIncarnation, EMPTY_COPY),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
