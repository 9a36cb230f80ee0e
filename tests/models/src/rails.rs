//! *Fenced writers* and *Epochs are monotonic* on a node with two rails, one slab and one region.
//!
//! A link may go down and return at any time. Meanwhile it holds the writes that were sent, and delivers them later.
//! A rail may also lose its address and get it back. Meanwhile no endpoint opens on it, but the open ones stay.

use crate::{Model, check, require};

const RAILS: usize = 2;
const GRANTS_MAX: u8 = 3;
const EPOCHS_MAX: u8 = 3;

const LATE_WRITE: &str = "a write landed after its slab was granted again";
const OLD_KEY: &str = "a key worked after the record of a later epoch was signed";
const NO_RECORD: &str = "a rail has an address, but the region cannot get a record";
const CUT_OFF: &str = "a client that knows only the record cannot use the rail that it names";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    FenceCoversOnlyTheNewRail,
    FenceSkipsADeadRail,
    FailoverCountsAsDrained,
    RepeatedArmMovesTheClaim,
    RotationEndsOnlyTheFirstRail,
    RotationSkipsADeadRail,
    RotationSkipsARailWithoutAddress,
    RecordsNameOnlyTheFirstRail,
    OlderClientsGetOnlyTheFirstRail,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Rail {
    is_down: bool,
    lacks_address: bool,
    /// The grant whose writes the open lane accepts.
    lane: Option<u8>,
    /// The grant of a write that is on its way.
    write: Option<u8>,
    /// The epoch of the key that the open read endpoint accepts.
    reader: Option<u8>,
}

impl Rail {
    const fn is_usable(&self) -> bool {
        !self.is_down && !self.lacks_address
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    rails: [Rail; RAILS],
    grant: u8,
    /// The rail of the newest claim, until its writer has called it drained.
    claim: Option<usize>,
    is_writing: bool,
    epoch: u8,
    /// The rail that the record of the epoch names. `None` between two epochs.
    record: Option<usize>,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Toggle(usize),
    ToggleAddress(usize),
    Arm(usize),
    /// By a client that knows no rails. The node chooses one.
    ArmAnywhere,
    ArmAgain(usize),
    Send,
    Land(usize),
    /// The writer closes its claim, after its write has completed or when it gives up on the rail.
    Close,
    /// Opens the first reader of an epoch, and signs its record.
    BeginEpoch(usize),
    OpenReader(usize),
    Rotate,
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        let of_rail = [
            Action::Toggle,
            Action::ToggleAddress,
            Action::Arm,
            Action::ArmAgain,
            Action::Land,
            Action::BeginEpoch,
            Action::OpenReader,
        ];
        let of_rails = (0..RAILS).flat_map(|rail| of_rail.map(|action| action(rail)));
        of_rails.chain([Action::ArmAnywhere, Action::Send, Action::Close, Action::Rotate]).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::Toggle(rail) => state.rails[rail].is_down ^= true,
            Action::ToggleAddress(rail) => state.rails[rail].lacks_address ^= true,
            Action::ArmAnywhere => {
                let usable = before.rails.iter().position(Rail::is_usable);
                let rail = if *self == Self::OlderClientsGetOnlyTheFirstRail { 0 } else { usable.unwrap_or(0) };
                if before.rails[rail].is_usable() || !before.record.is_some_and(|it| before.rails[it].is_usable()) {
                    return self.step(before, Action::Arm(rail));
                }
                state.violation = Some(CUT_OFF);
            }
            Action::Arm(rail) => {
                require(before.grant < GRANTS_MAX && !before.rails[rail].lacks_address)?;
                let is_skipped = |old: &usize| match self {
                    Self::FenceCoversOnlyTheNewRail => *old != rail,
                    Self::FenceSkipsADeadRail => before.rails[*old].is_down,
                    _ => false,
                };
                if let Some(old) = before.claim.filter(|old| !is_skipped(old)) {
                    state.rails[old].lane = None;
                }
                state.grant += 1;
                state.rails[rail].lane = Some(state.grant);
                (state.claim, state.is_writing) = (Some(rail), true);
            }
            Action::ArmAgain(rail) => {
                require(before.is_writing && *self == Self::RepeatedArmMovesTheClaim)?;
                (state.claim, state.rails[rail].lane) = (Some(rail), Some(before.grant));
            }
            Action::Send => {
                let rail = before.claim.filter(|rail| before.is_writing && before.rails[*rail].write.is_none())?;
                state.rails[rail].write = Some(before.grant);
            }
            Action::Land(rail) => {
                require(before.rails[rail].is_usable())?;
                let grant = state.rails[rail].write.take()?;
                if before.rails[rail].lane == Some(grant) && grant < before.grant {
                    state.violation = Some(LATE_WRITE);
                }
            }
            Action::Close => {
                require(before.is_writing)?;
                let rail = before.claim?;
                state.is_writing = false;
                if before.rails[rail].write.is_none() || *self == Self::FailoverCountsAsDrained {
                    state.claim = None;
                }
            }
            Action::BeginEpoch(rail) => {
                require(before.record.is_none() && !before.rails[rail].lacks_address)?;
                require(rail == 0 || *self != Self::RecordsNameOnlyTheFirstRail)?;
                (state.record, state.rails[rail].reader) = (Some(rail), Some(before.epoch));
            }
            Action::OpenReader(rail) => {
                require(before.record.is_some() && before.rails[rail].reader.is_none())?;
                require(!before.rails[rail].lacks_address)?;
                state.rails[rail].reader = Some(before.epoch);
            }
            Action::Rotate => {
                require(before.epoch < EPOCHS_MAX)?;
                state.record.take()?;
                for (number, rail) in state.rails.iter_mut().enumerate() {
                    rail.reader.take_if(|_| match self {
                        Self::RotationEndsOnlyTheFirstRail => number == 0,
                        Self::RotationSkipsADeadRail => !rail.is_down,
                        Self::RotationSkipsARailWithoutAddress => !rail.lacks_address,
                        _ => true,
                    });
                }
                state.epoch += 1;
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let serves_old_key = |rail: &Rail| rail.is_usable() && rail.reader.is_some_and(|epoch| epoch < state.epoch);
        if state.rails.iter().any(serves_old_key) {
            return Some(OLD_KEY);
        }
        let can_begin = (0..RAILS).any(|rail| self.step(state, Action::BeginEpoch(rail)).is_some());
        if state.record.is_none() && !can_begin && state.rails.iter().any(Rail::is_usable) {
            return Some(NO_RECORD);
        }
        state.violation
    }
}

#[test]
fn fences_and_rotations_hold_on_every_rail() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn each_guard_of_the_rails_is_needed() {
    for (rules, violation) in [
        (Rules::FenceCoversOnlyTheNewRail, LATE_WRITE),
        (Rules::FenceSkipsADeadRail, LATE_WRITE),
        (Rules::FailoverCountsAsDrained, LATE_WRITE),
        (Rules::RepeatedArmMovesTheClaim, LATE_WRITE),
        (Rules::RotationEndsOnlyTheFirstRail, OLD_KEY),
        (Rules::RotationSkipsADeadRail, OLD_KEY),
        (Rules::RotationSkipsARailWithoutAddress, OLD_KEY),
        (Rules::RecordsNameOnlyTheFirstRail, NO_RECORD),
        (Rules::OlderClientsGetOnlyTheFirstRail, CUT_OFF),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
