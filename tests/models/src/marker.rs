//! *Parts precede their marker*: a marker, the two objects that it names in other shards, and the marker's leader.
//!
//! The leader asks each part's shard in turn, and uploads after a round in which all were uploaded. It may stop between
//! any two steps. A delete that comes after the start of that round is not prevented, so it excuses a missing part.

use crate::{Model, check, require};

const PARTS: usize = 2;

const EARLY: &str = "the origin got the marker without a part that was not deleted during that attempt";
const STUCK: &str = "a due marker is neither uploaded nor failed, although nothing else goes wrong";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    AnyVersionCounts,
    MissingCountsAsUploaded,
    MissingIsAwaited,
    PersistSuffices,
    ReadsTheLocalReplica,
    ReportsOutliveTheRound,
    SuccessorSkipsTheRound,
    PartsAreNotPersisted,
}

/// What a shard has under the key of a part. The origin has the named version exactly while it is `Uploaded`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Part {
    #[default]
    Manual,
    Pending,
    Uploaded,
    /// Expired or in conflict.
    Abandoned,
    Deleted,
    /// Another version, which is uploaded.
    Replaced,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Marker {
    #[default]
    Manual,
    Pending,
    Uploading,
    Failed,
    Uploaded,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Leader {
    #[default]
    Idle,
    Asking {
        next: usize,
        waits: bool,
        is_broken: bool,
    },
    Uploading,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    parts: [Part; PARTS],
    /// The parts in the lagging replicas on the leader's node.
    replicas: [Part; PARTS],
    /// The parts that any round has found uploaded.
    reported: [bool; PARTS],
    /// The parts that left the origin after the current attempt began.
    excused: [bool; PARTS],
    marker: Marker,
    leader: Leader,
    is_early: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Persist,
    /// The next step of the marker's leader.
    Lead,
    LeaderStops,
    Upload(usize),
    Abandon(usize),
    Delete(usize),
    Replace(usize),
    Replicate(usize),
}

impl Rules {
    fn lead(self, state: &mut State) -> Option<()> {
        require(matches!(state.marker, Marker::Pending | Marker::Uploading | Marker::Failed))?;
        state.leader = match state.leader {
            Leader::Idle => {
                state.excused = [false; PARTS];
                let skips = self == Self::SuccessorSkipsTheRound && state.marker == Marker::Uploading;
                if skips { Leader::Uploading } else { Leader::Asking { next: 0, waits: false, is_broken: false } }
            }
            Leader::Asking { next: PARTS, waits, is_broken } => {
                let (marker, leader) = match (is_broken, waits) {
                    (true, _) => (Marker::Failed, Leader::Idle),
                    (false, true) => (Marker::Pending, Leader::Idle),
                    (false, false) => (Marker::Uploading, Leader::Uploading),
                };
                state.marker = marker;
                leader
            }
            Leader::Asking { next, waits, is_broken } => {
                let (waits_now, is_broken_now) = self.ask(state, next);
                Leader::Asking { next: next + 1, waits: waits || waits_now, is_broken: is_broken || is_broken_now }
            }
            Leader::Uploading => {
                state.is_early = (0..PARTS).any(|part| state.parts[part] != Part::Uploaded && !state.excused[part]);
                state.marker = Marker::Uploaded;
                Leader::Idle
            }
        };
        Some(())
    }

    /// Persists a part. Returns whether the marker must wait for it, and whether it fails the marker.
    fn ask(self, state: &mut State, part: usize) -> (bool, bool) {
        let seen = if self == Self::ReadsTheLocalReplica { state.replicas[part] } else { state.parts[part] };
        if state.parts[part] == Part::Manual && self != Self::PartsAreNotPersisted {
            state.parts[part] = Part::Pending;
        }
        state.reported[part] |= seen == Part::Uploaded && self == Self::ReportsOutliveTheRound;
        match (seen, self) {
            _ if state.reported[part] => (false, false),
            (Part::Uploaded, _)
            | (Part::Replaced, Self::AnyVersionCounts)
            | (Part::Deleted, Self::MissingCountsAsUploaded)
            | (Part::Manual | Part::Pending, Self::PersistSuffices) => (false, false),
            (Part::Manual | Part::Pending, _) | (Part::Deleted, Self::MissingIsAwaited) => (true, false),
            (Part::Abandoned | Part::Deleted | Part::Replaced, _) => (false, true),
        }
    }

    /// Whether the marker ends uploaded or failed if only the cluster acts.
    fn settles(self, mut state: State) -> bool {
        for _ in 0..4 * (PARTS + 3) {
            let parts = (0..PARTS).flat_map(|part| [Action::Upload(part), Action::Replicate(part)]);
            state = parts.chain([Action::Lead]).fold(state, |state, action| self.step(&state, action).unwrap_or(state));
        }
        matches!(state.marker, Marker::Manual | Marker::Uploaded | Marker::Failed)
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        let of_part = |part| [Action::Upload, Action::Abandon, Action::Delete, Action::Replace].map(|it| it(part));
        let parts = (0..PARTS).flat_map(of_part).chain((0..PARTS).map(Action::Replicate));
        parts.chain([Action::Persist, Action::Lead, Action::LeaderStops]).collect()
    }

    fn step(&self, state: &State, action: Action) -> Option<State> {
        let mut state = *state;
        match action {
            Action::Persist => {
                require(matches!(state.marker, Marker::Manual | Marker::Failed))?;
                state.marker = Marker::Pending;
            }
            Action::Lead => self.lead(&mut state)?,
            Action::LeaderStops => state.leader = Leader::Idle,
            Action::Upload(part) => {
                state.parts[part] = (state.parts[part] == Part::Pending).then_some(Part::Uploaded)?
            }
            Action::Abandon(part) => {
                require(matches!(state.parts[part], Part::Manual | Part::Pending))?;
                state.parts[part] = Part::Abandoned;
            }
            Action::Delete(part) | Action::Replace(part) => {
                state.excused[part] |= state.parts[part] == Part::Uploaded;
                state.parts[part] = if matches!(action, Action::Delete(_)) { Part::Deleted } else { Part::Replaced };
            }
            Action::Replicate(part) => state.replicas[part] = state.parts[part],
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.is_early { Some(EARLY) } else { (!self.settles(*state)).then_some(STUCK) }
    }
}

#[test]
fn a_marker_follows_its_parts_or_fails_when_one_is_deleted() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 500, "only {states} states were reached");
    for (mutant, expected) in [
        (Rules::AnyVersionCounts, EARLY),
        (Rules::MissingCountsAsUploaded, EARLY),
        (Rules::PersistSuffices, EARLY),
        (Rules::ReadsTheLocalReplica, EARLY),
        (Rules::ReportsOutliveTheRound, EARLY),
        (Rules::SuccessorSkipsTheRound, EARLY),
        (Rules::MissingIsAwaited, STUCK),
        (Rules::PartsAreNotPersisted, STUCK),
    ] {
        assert_eq!(check(&mutant).map_err(|found| found.violation), Err(expected), "{mutant:?}");
    }
}
