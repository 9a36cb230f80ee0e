//! The disk tier, with one key, one place on disk, and a spill, a load and a move that each take two steps.
//!
//! The disk is not trusted: at any time it may return to an old image or have its bytes damaged.

use crate::{Model, check, require};

const VERSIONS_MAX: u8 = 3;

const CAME_BACK: &str = "a deleted or replaced value is readable";
const WRONG_BYTES: &str = "memory holds other bytes than its record says";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    RecordIgnoresTheSlot,
    DeleteKeepsTheEntry,
    DeleteSkipsANodeThatIsDown,
    ReplaceKeepsTheEntry,
    LoadIgnoresTheEntry,
    LoadTrustsTheDisk,
    MoveIgnoresTheEntry,
}

/// The bytes of a version, or damaged ones.
type Bytes = Option<u8>;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    written: u8,
    /// The last version that was put, unless it was deleted since.
    current: Option<u8>,
    /// The shard's record of the copy in memory, and its bytes.
    memory: Option<(u8, Bytes)>,
    /// The shard's record of the copy on disk.
    entry: Option<u8>,
    disk: Bytes,
    is_down: bool,
    /// The version that was written to disk, and is yet to be recorded.
    spill: Option<u8>,
    /// The version that a load was asked for and the bytes that it has attested, until they are published.
    load: Option<(u8, Bytes)>,
    /// The version that another disk has copied and its bytes there, until that disk takes the place of this one.
    moving: Option<(u8, Bytes)>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Put,
    Delete,
    Evict,
    Crash,
    Restart,
    Spill,
    Record,
    Load,
    Publish,
    Trim,
    Move,
    RecordMove,
    Corrupt(Bytes),
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{
            Corrupt, Crash, Delete, Evict, Load, Move, Publish, Put, Record, RecordMove, Restart, Spill, Trim,
        };
        vec![
            Put,
            Delete,
            Evict,
            Crash,
            Restart,
            Spill,
            Record,
            Load,
            Publish,
            Trim,
            Move,
            RecordMove,
            Corrupt(None),
            Corrupt(Some(1)),
        ]
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::Put => {
                require(before.written < VERSIONS_MAX)?;
                state.written += 1;
                (state.current, state.memory) = (Some(state.written), Some((state.written, Some(state.written))));
                state.entry.take_if(|_| *self != Self::ReplaceKeepsTheEntry);
            }
            Action::Delete => {
                let is_kept =
                    *self == Self::DeleteKeepsTheEntry || *self == Self::DeleteSkipsANodeThatIsDown && before.is_down;
                (state.current, state.memory) = (None, None);
                if !is_kept {
                    state.entry = None;
                }
            }
            Action::Evict => state.memory = None,
            Action::Crash => (state.is_down, state.memory, state.load) = (true, None, None),
            Action::Restart => state.is_down = false,
            Action::Spill => {
                require(!before.is_down)?;
                let (version, bytes) = before.memory?;
                (state.spill, state.disk) = (Some(version), bytes);
            }
            Action::Record => {
                let version = state.spill.take()?;
                if before.memory.is_some_and(|(held, _)| held == version) || *self == Self::RecordIgnoresTheSlot {
                    state.entry = Some(version);
                }
            }
            Action::Load => {
                require(!before.is_down)?;
                let version = before.entry?;
                if before.disk == Some(version) || *self == Self::LoadTrustsTheDisk {
                    state.load = Some((version, before.disk));
                } else {
                    state.entry = None;
                }
            }
            Action::Publish => {
                let (version, bytes) = state.load.take()?;
                if before.memory.is_none() && (before.entry == Some(version) || *self == Self::LoadIgnoresTheEntry) {
                    state.memory = Some((version, bytes));
                }
            }
            Action::Move => state.moving = Some((before.entry?, before.disk)),
            Action::RecordMove => {
                let (version, bytes) = state.moving.take()?;
                if *self == Self::MoveIgnoresTheEntry {
                    state.entry = Some(version);
                }
                // The command names only positions, which an old image may have given to another version.
                state.disk = bytes;
            }
            Action::Trim => state.entry = None,
            Action::Corrupt(bytes) => state.disk = bytes,
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let (version, bytes) = state.memory?;
        if Some(version) != state.current { Some(CAME_BACK) } else { (bytes != Some(version)).then_some(WRONG_BYTES) }
    }
}

#[test]
fn only_the_current_value_returns_from_disk() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 300, "only {states} states were reached");
}

#[test]
fn each_guard_of_the_disk_tier_is_needed() {
    for (rules, violation) in [
        (Rules::RecordIgnoresTheSlot, CAME_BACK),
        (Rules::DeleteKeepsTheEntry, CAME_BACK),
        (Rules::DeleteSkipsANodeThatIsDown, CAME_BACK),
        (Rules::ReplaceKeepsTheEntry, CAME_BACK),
        (Rules::LoadIgnoresTheEntry, CAME_BACK),
        (Rules::MoveIgnoresTheEntry, CAME_BACK),
        (Rules::LoadTrustsTheDisk, WRONG_BYTES),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
