//! *No repeated keys* on a card that gives every slab the same key, with two ports and two slabs.
//!
//! The node has one lane at a time. A writer that does not drain its claim keeps the port, the key and the address of
//! its slab, and may write at any later time, also through a new connection and to a later process of the node.

use crate::{Model, check, require};

const PORTS: usize = 2;
const SLABS: usize = 2;
const RESTARTS_MAX: u8 = 2;
/// A writer that keeps its deadlines gives up after this many ticks, for which a spent port also rests.
const REST: u8 = 2;

const IN_TIME: &str = "a write within its deadline landed in a later slab";
const STALLED: &str = "a stalled write landed in a later slab although the node had an unspent port";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    NoPortIsSpent,
    OnlyTheLastClaimCounts,
    SpentPortNeedsNoRest,
    RestedPortIsAsGoodAsAnUnspentOne,
    RestartMapsTheSameAddresses,
    CardTakesOffsets,
}

/// What a write names besides the key.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Target {
    port: usize,
    mapping: u8,
    slab: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Lane {
    port: usize,
    /// The slab of the open claim.
    open: Option<usize>,
    undrained: [bool; SLABS],
    is_last_undrained: bool,
    /// Whether every port was spent when it opened.
    had_no_choice: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    restarts: u8,
    lane: Option<Lane>,
    /// The ticks since each port was spent.
    spent: [Option<u8>; PORTS],
    /// One of the writers that did not drain, and the ticks since its claim closed.
    stale: Option<(Target, u8)>,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    OpenLane { port: usize },
    Arm { slab: usize },
    Drain,
    Abandon { is_watched: bool },
    CloseLane,
    Tick,
    Restart,
    LateWrite,
}

impl Rules {
    fn target(self, state: &State) -> Option<Target> {
        let lane = state.lane?;
        let mapping = if self == Self::RestartMapsTheSameAddresses { 0 } else { state.restarts };
        let slab = lane.open.map(|slab| if self == Self::CardTakesOffsets { 0 } else { slab })?;
        Some(Target { port: lane.port, mapping, slab })
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        let mut actions = vec![Action::Drain, Action::CloseLane, Action::Tick, Action::Restart, Action::LateWrite];
        actions.extend((0..PORTS).map(|port| Action::OpenLane { port }));
        actions.extend((0..SLABS).map(|slab| Action::Arm { slab }));
        actions.extend([false, true].map(|is_watched| Action::Abandon { is_watched }));
        actions
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::OpenLane { port } => {
                require(before.lane.is_none())?;
                let had_no_choice = before.spent.iter().all(Option::is_some);
                if let Some(ticks) = before.spent[port] {
                    require(ticks >= REST || *self == Self::SpentPortNeedsNoRest)?;
                    require(had_no_choice || *self == Self::RestedPortIsAsGoodAsAnUnspentOne)?;
                }
                let undrained = [false; SLABS];
                state.lane = Some(Lane { port, open: None, undrained, is_last_undrained: false, had_no_choice });
            }
            Action::Arm { slab } => {
                // Arming over an undrained claim closes its lane first.
                state.lane.as_mut().filter(|lane| lane.open.is_none() && !lane.undrained[slab])?.open = Some(slab);
            }
            Action::Drain => {
                let lane = state.lane.as_mut()?;
                lane.open.take()?;
                lane.is_last_undrained = false;
            }
            Action::Abandon { is_watched } => {
                let lane = state.lane.as_mut()?;
                let slab = lane.open.take()?;
                lane.undrained[slab] = true;
                lane.is_last_undrained = true;
                if is_watched {
                    state.stale = Some((self.target(before)?, 0));
                }
            }
            Action::CloseLane => {
                let lane = state.lane.take().filter(|lane| lane.open.is_none())?;
                let is_spent = match self {
                    Self::NoPortIsSpent => false,
                    Self::OnlyTheLastClaimCounts => lane.is_last_undrained,
                    _ => lane.undrained.contains(&true),
                };
                if is_spent {
                    state.spent[lane.port] = Some(0);
                }
            }
            Action::Tick => {
                let ages = state.spent.iter_mut().flatten().chain(state.stale.as_mut().map(|(_, ticks)| ticks));
                ages.for_each(|ticks| *ticks = REST.min(*ticks + 1));
            }
            Action::Restart => {
                require(before.restarts < RESTARTS_MAX)?;
                state = State { restarts: before.restarts + 1, stale: before.stale, ..State::default() };
            }
            Action::LateWrite => {
                let (_, ticks) = before.stale.filter(|(target, _)| self.target(before) == Some(*target))?;
                let had_choice = !before.lane?.had_no_choice;
                state.violation = if ticks < REST { Some(IN_TIME) } else { had_choice.then_some(STALLED) };
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

#[test]
fn no_port_key_and_address_repeat_while_a_writer_can_use_them() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn each_guard_against_a_repeated_key_is_needed() {
    for (rules, violation) in [
        (Rules::NoPortIsSpent, IN_TIME),
        (Rules::OnlyTheLastClaimCounts, IN_TIME),
        (Rules::SpentPortNeedsNoRest, IN_TIME),
        (Rules::RestedPortIsAsGoodAsAnUnspentOne, STALLED),
        (Rules::RestartMapsTheSameAddresses, IN_TIME),
        (Rules::CardTakesOffsets, IN_TIME),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
