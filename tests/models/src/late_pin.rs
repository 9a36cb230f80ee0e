//! *Leases hold* and *No wrong value* for a hit that is answered under a lease, and pinned only if it waits.
//!
//! A block has two parts, each with two copies. The lookup describes all copies that exist. Until the pin, a copy may be
//! dropped, the block may vanish, and another writer may store it again. Memory is reused as soon as neither the lease nor
//! the pin covers it. `cold.rs` shows that a lease holds through a change of leader, and `lookup.rs` that a pin does.

use crate::{Model, check, require};

const WRITERS: usize = 2;
const PARTS: usize = 2;
const COPIES: usize = 2;

const REUSED: &str = "a load accepted bytes of memory that was reused";
const MIXED: &str = "a block has the parts of two writers";
const LOST: &str = "a hit was lost although it was leased, pinned or still stored";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    ExtendsTheLeasedDescriptors,
    PinsTheCurrentWriter,
    ReadsPastTheLease,
    LapseIsAMiss,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Slot {
    #[default]
    Unwritten,
    Current,
    /// No key names the copy, but its bytes are intact.
    Dropped,
    Reused,
}

/// Some copies of one writer's block.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Copies {
    writer: usize,
    has: [[bool; COPIES]; PARTS],
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    slots: [[[Slot; COPIES]; PARTS]; WRITERS],
    /// The number of writers that have stored the block.
    stores: usize,
    lease: Option<Copies>,
    pin: Option<Copies>,
    /// The copies that the client may try.
    descriptors: Option<Copies>,
    /// The writer of each part in the engine's buffers.
    loaded: [Option<usize>; PARTS],
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Store,
    /// Damage, a move, an eviction or a delete takes a copy of the latest writer.
    Drop {
        part: usize,
        copy: usize,
    },
    Reuse,
    Lookup,
    EndLease,
    Pin,
    Read {
        part: usize,
        copy: usize,
    },
    /// The load reports a miss.
    Miss,
}

impl State {
    /// The current copies of a writer's block, if each part has one.
    fn complete(&self, writer: usize) -> Option<Copies> {
        let has = self.slots[writer].map(|part| part.map(|slot| slot == Slot::Current));
        require(has.iter().all(|part| part.contains(&true)))?;
        Some(Copies { writer, has })
    }

    fn reuse(&mut self) {
        for (writer, block) in self.slots.iter_mut().enumerate() {
            for (part, copies) in block.iter_mut().enumerate() {
                for (copy, slot) in copies.iter_mut().enumerate() {
                    let covers = |held: Copies| held.writer == writer && held.has[part][copy];
                    if *slot == Slot::Dropped && !self.lease.is_some_and(covers) && !self.pin.is_some_and(covers) {
                        *slot = Slot::Reused;
                    }
                }
            }
        }
    }
}

impl Rules {
    /// What a pin would hold now. Part keys, or else versions, name the writer that the lookup has found.
    fn pinnable(self, state: &State) -> Option<Copies> {
        let found = state.descriptors?.writer;
        state.complete(if self == Self::PinsTheCurrentWriter { state.stores - 1 } else { found })
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{Drop, EndLease, Lookup, Miss, Pin, Read, Reuse, Store};
        let mut actions = vec![Store, Reuse, Lookup, EndLease, Pin, Miss];
        for part in 0..PARTS {
            actions.extend((0..COPIES).flat_map(|copy| [Drop { part, copy }, Read { part, copy }]));
        }
        actions
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        let is_held = before.lease.is_some() || before.pin.is_some();
        match action {
            Action::Store => {
                *state.slots.get_mut(before.stores)? = [[Slot::Current; COPIES]; PARTS];
                state.stores += 1;
            }
            Action::Drop { part, copy } => {
                let slot = &mut state.slots[before.stores.checked_sub(1)?][part][copy];
                require(*slot == Slot::Current)?;
                *slot = Slot::Dropped;
            }
            Action::Reuse => state.reuse(),
            Action::Lookup => {
                require(before.descriptors.is_none())?;
                state.lease = before.complete(before.stores.checked_sub(1)?);
                state.descriptors = state.lease;
            }
            Action::EndLease => state.lease = None,
            Action::Pin => {
                require(before.pin.is_none())?;
                state.pin = Some(self.pinnable(before)?);
                if *self != Self::ExtendsTheLeasedDescriptors {
                    state.descriptors = state.pin;
                }
            }
            Action::Read { part, copy } => {
                let Copies { writer, has } = before.descriptors?;
                require(has[part][copy] && (is_held || *self == Self::ReadsPastTheLease))?;
                state.loaded[part] = Some(writer);
                if before.slots[writer][part][copy] == Slot::Reused {
                    state.violation = Some(REUSED);
                } else if before.loaded.iter().flatten().any(|other| *other != writer) {
                    state.violation = Some(MIXED);
                }
            }
            Action::Miss => {
                require(!is_held && (self.pinnable(before).is_none() || *self == Self::LapseIsAMiss))?;
                let is_replaced = before.descriptors?.writer + 1 < before.stores;
                if !is_replaced && before.complete(before.stores - 1).is_some() {
                    state.violation = Some(LOST);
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
fn a_leased_hit_loads_the_bytes_of_one_writer_or_misses_after_a_lapse() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 10_000, "only {states} states were reached");
}

#[test]
fn each_guard_of_a_late_pin_is_needed() {
    for (rules, violation) in [
        (Rules::ExtendsTheLeasedDescriptors, REUSED),
        (Rules::PinsTheCurrentWriter, MIXED),
        (Rules::ReadsPastTheLease, REUSED),
        (Rules::LapseIsAMiss, LOST),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
