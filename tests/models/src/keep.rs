//! *A due marker keeps its parts*: a marker, a part in another shard, and the TTLs of both, which end at any time.
//!
//! A marker gets a new keeper whenever it becomes due. The part's shard records keepers, and releases one after the
//! marker's shard has reported its end. Keeps and releases arrive late or twice, which covers changes of leader.

use crate::{Model, check, require};

const KEEPERS: usize = 3;

const LOST: &str = "a file expired although its marker is due and the caller was told so";
const LEAK: &str = "the part outlives its TTL for ever although its marker will not be uploaded";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    RepliesBeforeTheKeep,
    IgnoresAnExpiredPart,
    SessionKeepsNothing,
    MarkerExpires,
    ReusesItsKeeper,
    ReleasesOnSilence,
    BrokenMarkerKeeps,
    AsksOnlyOnce,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Marker {
    #[default]
    Absent,
    /// A session with upload mode auto.
    Open,
    Manual,
    Due,
    Broken,
    Expired,
    /// Uploaded, deleted, replaced or aborted.
    Ended,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    marker: Marker,
    /// The marker's latest keeper.
    keeper: usize,
    keep_sent: [bool; KEEPERS],
    release_sent: [bool; KEEPERS],
    released: [bool; KEEPERS],
    /// The keepers in the part's record.
    kept: [bool; KEEPERS],
    is_part_expired: bool,
    /// Whether the call that made the marker due has found the part intact.
    is_promised: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Open,
    Publish,
    PutManual,
    Persist,
    Reply,
    Break,
    End,
    ExpireMarker,
    ExpirePart,
    Keep(usize),
    Ask(usize),
    Release(usize),
}

impl Rules {
    fn is_keeping(self, state: &State) -> bool {
        match state.marker {
            Marker::Due => true,
            Marker::Open => self != Self::SessionKeepsNothing,
            Marker::Broken => self == Self::BrokenMarkerKeeps,
            Marker::Absent | Marker::Manual | Marker::Expired | Marker::Ended => false,
        }
    }

    /// Whether the part expires if only its own shard acts.
    fn frees(self, state: State) -> bool {
        let releases = (0..KEEPERS).flat_map(|keeper| [Action::Ask(keeper), Action::Release(keeper)]);
        let actions = releases.chain([Action::ExpirePart]);
        actions.fold(state, |state, action| self.step(&state, action).unwrap_or(state)).is_part_expired
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{
            Ask, Break, End, ExpireMarker, ExpirePart, Keep, Open, Persist, Publish, PutManual, Release, Reply,
        };
        let messages = (0..KEEPERS).flat_map(|keeper| [Keep(keeper), Ask(keeper), Release(keeper)]);
        messages.chain([Open, Publish, PutManual, Persist, Reply, Break, End, ExpireMarker, ExpirePart]).collect()
    }

    fn step(&self, state: &State, action: Action) -> Option<State> {
        let mut state = *state;
        match (action, state.marker) {
            (Action::Open, Marker::Absent) => (state.marker, state.keep_sent[0]) = (Marker::Open, true),
            (Action::Publish, Marker::Open) if state.is_promised => state.marker = Marker::Due,
            (Action::PutManual, Marker::Absent) => state.marker = Marker::Manual,
            (Action::Persist, Marker::Manual | Marker::Broken) => {
                state.keeper += usize::from(*self != Self::ReusesItsKeeper);
                *state.keep_sent.get_mut(state.keeper)? = true;
                state.marker = Marker::Due;
            }
            (Action::Reply, Marker::Open | Marker::Due) => {
                let excuse =
                    if state.is_part_expired { Self::IgnoresAnExpiredPart } else { Self::RepliesBeforeTheKeep };
                require(state.kept[state.keeper] || *self == excuse)?;
                state.is_promised = true;
            }
            (Action::Break, Marker::Due) => (state.marker, state.is_promised) = (Marker::Broken, false),
            (Action::End, _) => (state.marker, state.is_promised) = (Marker::Ended, false),
            (Action::ExpireMarker, Marker::Manual | Marker::Due | Marker::Broken) => {
                require(!self.is_keeping(&state) || *self == Self::MarkerExpires)?;
                state.marker = Marker::Expired;
            }
            (Action::ExpirePart, _) if !state.kept.contains(&true) => state.is_part_expired = true,
            (Action::Keep(keeper), _) if state.keep_sent[keeper] && !state.is_part_expired => state.kept[keeper] = true,
            (Action::Ask(keeper), _) if state.kept[keeper] => {
                require(keeper != state.keeper || !self.is_keeping(&state) || *self == Self::ReleasesOnSilence)?;
                state.release_sent[keeper] = true;
            }
            (Action::Release(keeper), _) if state.release_sent[keeper] && !state.released[keeper] => {
                state.kept[keeper] = false;
                state.released[keeper] = *self == Self::AsksOnlyOnce;
            }
            _ => return None,
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        if state.is_promised && (state.is_part_expired || state.marker == Marker::Expired) {
            return Some(LOST);
        }
        let may_arrive = matches!(state.marker, Marker::Open | Marker::Due);
        (!may_arrive && !self.frees(*state)).then_some(LEAK)
    }
}

#[test]
fn a_part_outlives_its_ttl_exactly_while_its_marker_is_due() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 300, "only {states} states were reached");
    for (mutant, expected) in [
        (Rules::RepliesBeforeTheKeep, LOST),
        (Rules::IgnoresAnExpiredPart, LOST),
        (Rules::SessionKeepsNothing, LOST),
        (Rules::MarkerExpires, LOST),
        (Rules::ReusesItsKeeper, LOST),
        (Rules::ReleasesOnSilence, LOST),
        (Rules::BrokenMarkerKeeps, LEAK),
        (Rules::AsksOnlyOnce, LEAK),
    ] {
        assert_eq!(check(&mutant).map_err(|found| found.violation), Err(expected), "{mutant:?}");
    }
}
