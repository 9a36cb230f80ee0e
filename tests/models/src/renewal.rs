//! *Leases hold* for a read that outlasts its lease.
//!
//! A reader fetches a value from slot 0 in two parts, and may resolve the key again at any time. Meanwhile the value is
//! moved, replaced or loaded again, always under a new grant, and another value may use a free slot. Leases end at any
//! time, and no slot is written while one covers it. The CRC is left out, so that it hides no reuse.

use crate::{Model, check, require};

const GRANTS_MAX: u8 = 3;
const PARTS: u8 = 2;

const REUSED: &str = "a reader accepted bytes of a slot that was reused";

/// What a later lease must have in common with the first one.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    OnlyTheVersion,
    OnlyTheVersionAndTheSlot,
    ItMayHaveEnded,
}

/// A copy of the key's current version.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Location {
    version: u8,
    slot: usize,
    grant: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    current: Option<Location>,
    grants: u8,
    version: u8,
    /// The version whose bytes each slot has, or `None` for those of another value.
    slots: [Option<u8>; 2],
    /// What the reader's last lease names, and whether that lease still lasts.
    lease: (Location, bool),
    parts_read: u8,
    is_intact: bool,
    is_accepted: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Read,
    Expire,
    Resolve,
    Accept,
    Evict,
    Place { slot: usize, replaces: bool },
    Reuse(usize),
}

impl State {
    fn is_free(&self, slot: usize) -> bool {
        let (leased, lasts) = self.lease;
        self.current.is_none_or(|copy| copy.slot != slot) && !(lasts && leased.slot == slot)
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        let first = Location::default();
        State {
            current: Some(first),
            grants: 0,
            version: 0,
            slots: [Some(0), None],
            lease: (first, true),
            parts_read: 0,
            is_intact: true,
            is_accepted: false,
        }
    }

    fn actions(&self) -> Vec<Action> {
        let place = |slot| [false, true].map(|replaces| Action::Place { slot, replaces });
        let reader = [Action::Read, Action::Expire, Action::Resolve, Action::Accept];
        (0..2).flat_map(place).chain((0..2).map(Action::Reuse)).chain([Action::Evict]).chain(reader).collect()
    }

    fn step(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Read => {
                require(state.parts_read < PARTS)?;
                next.parts_read += 1;
                next.is_intact &= state.slots[0] == Some(0);
            }
            Action::Expire => next.lease.1 = false,
            Action::Resolve => next.lease = (state.current?, true),
            Action::Accept => {
                let (named, lasts) = state.lease;
                let first = Location::default();
                let vouches = match self {
                    Self::AsBuilt => lasts && named == first,
                    Self::OnlyTheVersion => lasts && named.version == first.version,
                    Self::OnlyTheVersionAndTheSlot => lasts && Location { grant: first.grant, ..named } == first,
                    Self::ItMayHaveEnded => named == first,
                };
                require(state.parts_read == PARTS && vouches)?;
                next.is_accepted = true;
            }
            Action::Evict => next.current = None,
            Action::Place { slot, replaces } => {
                require(state.grants < GRANTS_MAX && state.is_free(slot))?;
                next.grants += 1;
                next.version += u8::from(replaces);
                next.current = Some(Location { version: next.version, slot, grant: next.grants });
                next.slots[slot] = Some(next.version);
            }
            Action::Reuse(slot) => {
                require(state.is_free(slot))?;
                next.slots[slot] = None;
            }
        }
        Some(next)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        (state.is_accepted && !state.is_intact).then_some(REUSED)
    }
}

#[test]
fn a_later_lease_on_the_same_slot_of_the_same_grant_covers_the_time_between() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 500, "only {states} states were reached");
}

#[test]
fn a_later_lease_that_names_less_or_has_ended_lets_a_reused_slot_pass() {
    for rules in [Rules::OnlyTheVersion, Rules::OnlyTheVersionAndTheSlot, Rules::ItMayHaveEnded] {
        assert_eq!(check(&rules).unwrap_err().violation, REUSED, "{rules:?}");
    }
}
