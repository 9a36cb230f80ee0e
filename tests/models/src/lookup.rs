//! *Leases hold* and *Nothing leaks* for a lookup that pins slots instead of keys.
//!
//! The leader finds the key's slot in one step, and its entry is applied in a later one. Meanwhile the key may be
//! replaced, evicted or created under another leader. A lookup has no request ID, so a lost reply leaves a pin that its
//! client does not know.

use crate::{Model, check, require};

const SLOTS: usize = 3;
const PINS: usize = 2;

const FREED: &str = "a lookup reported a slot whose memory is freed";
const FALSE_MISS: &str = "a lookup missed a key that existed throughout the call";
const LEAK: &str = "a pin that its client does not know was renewed";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    PinsStaleSlots,
    RepliesBeforeApply,
    StaleSlotIsAMiss,
    MissWithoutConfirmation,
    RenewsAllPinsOfTheOwner,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Pin {
    slot: usize,
    /// Whether the client has its ID.
    is_known: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Call {
    Arrived,
    /// The slot that the leader found, and whether it still led at that time.
    Planned(Option<usize>, bool),
    /// The index of the pin.
    Applied(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    /// Slots are written in order, and each only once.
    written: usize,
    current: Option<usize>,
    is_freed: [bool; SLOTS],
    /// The key's slot in the replica of a deposed leader.
    deposed_sees: Option<Option<usize>>,
    pins: [Option<Pin>; PINS],
    call: Option<Call>,
    /// Whether the key was absent at some time of the call.
    was_absent: bool,
    /// The slot that the client may read.
    reported: Option<usize>,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Put,
    Delete,
    /// Ends the quarantine of a slot that is neither current nor pinned.
    Free(usize),
    Depose,
    Call,
    Plan,
    Apply,
    Reply,
    LoseReply,
    Release(usize),
    /// One term passes, and the client renews.
    Renew,
}

impl State {
    fn apply(&mut self, rules: Rules) -> Option<()> {
        let Some(Call::Planned(slot, led)) = self.call.take() else { return None };
        let is_confirmed = led || slot.is_none() && rules == Rules::MissWithoutConfirmation;
        match slot {
            _ if !is_confirmed => (self.call, self.deposed_sees) = (Some(Call::Arrived), None),
            Some(slot) if self.current == Some(slot) || rules == Rules::PinsStaleSlots => {
                let index = self.pins.iter().position(Option::is_none)?;
                self.pins[index] = Some(Pin { slot, is_known: false });
                self.call = Some(Call::Applied(index));
            }
            Some(_) if rules != Rules::StaleSlotIsAMiss => self.call = Some(Call::Arrived),
            _ => self.violation = (!self.was_absent).then_some(FALSE_MISS),
        }
        Some(())
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{Apply, Call, Delete, Depose, Free, LoseReply, Plan, Put, Release, Renew, Reply};
        let plain = [Put, Delete, Depose, Call, Plan, Apply, Reply, LoseReply, Renew];
        plain.into_iter().chain((0..SLOTS).map(Free)).chain((0..PINS).map(Release)).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::Put => {
                require(before.written < SLOTS)?;
                (state.current, state.written) = (Some(before.written), before.written + 1);
            }
            Action::Delete => (state.current, state.was_absent) = (None, true),
            Action::Free(slot) => {
                let is_pinned = before.pins.iter().flatten().any(|pin| pin.slot == slot);
                require(slot < before.written && before.current != Some(slot) && !is_pinned)?;
                state.is_freed[slot] = true;
            }
            Action::Depose => state.deposed_sees = Some(before.current),
            Action::Call => {
                require(before.call.is_none())?;
                (state.call, state.was_absent) = (Some(Call::Arrived), before.current.is_none());
            }
            Action::Plan => {
                require(before.call == Some(Call::Arrived))?;
                let slot = before.deposed_sees.unwrap_or(before.current);
                state.call = Some(Call::Planned(slot, before.deposed_sees.is_none()));
                if *self == Self::RepliesBeforeApply {
                    state.reported = slot;
                }
            }
            Action::Apply => state.apply(*self)?,
            Action::Reply | Action::LoseReply => {
                let Some(Call::Applied(index)) = state.call.take() else { return None };
                if matches!(action, Action::Reply) {
                    let pin = state.pins[index].as_mut()?;
                    (pin.is_known, state.reported) = (true, Some(pin.slot));
                }
            }
            Action::Release(index) => {
                state.pins[index].take().filter(|pin| pin.is_known)?;
                state.reported = None;
            }
            Action::Renew => {
                require(before.call.is_none())?;
                let is_renewed = |pin: &Pin| pin.is_known || *self == Self::RenewsAllPinsOfTheOwner;
                state.pins = before.pins.map(|pin| pin.filter(is_renewed));
                state.violation = state.pins.iter().flatten().any(|pin| !pin.is_known).then_some(LEAK);
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation.or_else(|| state.reported.is_some_and(|slot| state.is_freed[slot]).then_some(FREED))
    }
}

#[test]
fn a_lookup_reports_only_pinned_slots_and_true_misses() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn each_guard_of_a_lookup_is_needed() {
    for (rules, violation) in [
        (Rules::PinsStaleSlots, FREED),
        (Rules::RepliesBeforeApply, FREED),
        (Rules::StaleSlotIsAMiss, FALSE_MISS),
        (Rules::MissWithoutConfirmation, FALSE_MISS),
        (Rules::RenewsAllPinsOfTheOwner, LEAK),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
