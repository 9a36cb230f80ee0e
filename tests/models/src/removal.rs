//! The delete of a namespace of objects that must not lose an object which is not uploaded.
//!
//! Each of two shards holds at most one object, and follows the directory's phase with a delay. The directory's leader
//! reads lagging replicas of the shards, and its decision may be applied at any later time.

use crate::{Model, check, require};

/// The most changes of the phase.
const CHANGES_MAX: u8 = 5;

const LOST: &str = "an acknowledged object was dropped before its upload";
const LEAKED: &str = "the name is free while a shard has a record of the namespace";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    ClosingShardPublishes,
    CountsBeforeTheFeed,
    StaleDecisionApplies,
    PurgingShardPublishes,
    IgnoresTombstones,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Phase {
    #[default]
    InUse,
    Closing,
    Purging,
    Gone,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Record {
    #[default]
    None,
    Unuploaded,
    Uploaded,
    Tombstone,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Shard {
    /// The number of the last change that it has followed.
    feed: u8,
    phase: Phase,
    record: Record,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    changed: u8,
    phase: Phase,
    shards: [Shard; 2],
    replicas: [Shard; 2],
    /// The next phase, with the change that it was decided for.
    decided: Option<(u8, Phase)>,
    has_lost: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Delete,
    Decide,
    Advance,
    CallOff,
    Follow(usize),
    Replicate(usize),
    Publish(usize),
    Upload(usize),
    DeleteObject(usize),
    Settle(usize),
    Purge(usize),
}

impl Rules {
    fn decide(self, state: &State) -> Option<Phase> {
        let has = |record| state.replicas.iter().any(|shard| shard.record == record);
        require(self == Self::CountsBeforeTheFeed || state.replicas.iter().all(|shard| shard.feed == state.changed))?;
        match state.phase {
            Phase::Closing => Some(if has(Record::Unuploaded) { Phase::InUse } else { Phase::Purging }),
            Phase::Purging => {
                let is_settled = !has(Record::Tombstone) || self == Self::IgnoresTombstones;
                (is_settled && !has(Record::Unuploaded) && !has(Record::Uploaded)).then_some(Phase::Gone)
            }
            Phase::InUse | Phase::Gone => None,
        }
    }

    fn publishes_in(self, phase: Phase) -> bool {
        match phase {
            Phase::InUse => true,
            Phase::Closing => self == Self::ClosingShardPublishes,
            Phase::Purging | Phase::Gone => self == Self::PurgingShardPublishes,
        }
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
            Advance, CallOff, Decide, Delete, DeleteObject, Follow, Publish, Purge, Replicate, Settle, Upload,
        };
        let of_shard = |it| [Follow, Replicate, Publish, Upload, DeleteObject, Settle, Purge].map(|action| action(it));
        [Delete, Decide, Advance, CallOff].into_iter().chain((0..2).flat_map(of_shard)).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        let mut change = |shard: usize, from, to| {
            require(before.shards[shard].record == from).map(|()| state.shards[shard].record = to)
        };
        match action {
            Action::Publish(shard) => {
                require(self.publishes_in(before.shards[shard].phase))?;
                change(shard, Record::None, Record::Unuploaded)?;
            }
            Action::Upload(shard) => change(shard, Record::Unuploaded, Record::Uploaded)?,
            Action::DeleteObject(shard) => change(shard, Record::Uploaded, Record::Tombstone)?,
            Action::Settle(shard) => change(shard, Record::Tombstone, Record::None)?,
            Action::Purge(shard) => {
                let Shard { phase, record, .. } = before.shards[shard];
                require(phase == Phase::Purging && record != Record::Tombstone)?;
                state.shards[shard].record = Record::None;
                state.has_lost |= record == Record::Unuploaded;
            }
            Action::Follow(shard) => {
                (state.shards[shard].feed, state.shards[shard].phase) = (before.changed, before.phase)
            }
            Action::Replicate(shard) => state.replicas[shard] = before.shards[shard],
            Action::Delete => {
                require(before.phase == Phase::InUse && before.changed < CHANGES_MAX - 2)?;
                (state.changed, state.phase) = (before.changed + 1, Phase::Closing);
            }
            Action::Decide => state.decided = Some((before.changed, self.decide(before)?)),
            // An earlier leader has counted an object that was uploaded later.
            Action::CallOff => {
                require(before.phase == Phase::Closing)?;
                (state.changed, state.phase) = (before.changed + 1, Phase::InUse);
            }
            Action::Advance => {
                let (changed, to) = before.decided?;
                let from = if to == Phase::Gone { Phase::Purging } else { Phase::Closing };
                require(before.phase == from && (changed == before.changed || *self == Self::StaleDecisionApplies))?;
                (state.changed, state.phase) = (before.changed + 1, to);
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let has_record = state.shards.iter().any(|shard| shard.record != Record::None);
        state.has_lost.then_some(LOST).or_else(|| (state.phase == Phase::Gone && has_record).then_some(LEAKED))
    }
}

#[test]
fn a_delete_loses_no_object_and_leaves_no_record() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn each_guard_is_needed() {
    let violation = |rules| check(&rules).unwrap_err().violation;
    assert_eq!([Rules::ClosingShardPublishes, Rules::StaleDecisionApplies].map(violation), [LOST; 2]);
    assert_eq!(violation(Rules::IgnoresTombstones), LEAKED);
    // These break both invariants.
    assert!(check(&Rules::CountsBeforeTheFeed).is_err() && check(&Rules::PurgingShardPublishes).is_err());
}
