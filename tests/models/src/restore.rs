//! *No number twice*: no two histories of a cluster serve clients in one generation.
//!
//! The first backup is restored again and again, and always begins generation 2. Each of two data nodes remembers the
//! last generation that it has joined. The model assumes that one node which has joined the highest generation answers
//! the roll call.

use crate::{Model, check, require};

const RESTORES_MAX: u8 = 3;
const RESTORED: u8 = 2;

const REPEATED: &str = "two histories served clients in one generation";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    OnlyTheSameGenerationCounts,
    ClientsDoNotWait,
    NoRollCall,
    ARestartForgets,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    restores: u8,
    generation: u8,
    /// Whether no data node has registered since the restore.
    awaits: bool,
    joined: [u8; 2],
    has_answered: [bool; 2],
    /// The generations in which this history and the earlier ones have served, as bit masks.
    served: u8,
    served_earlier: u8,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Restore,
    Answer(usize),
    Register(usize),
    Restart(usize),
    Serve,
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        let (joined, has_answered) = ([1; 2], [true; 2]);
        State { restores: 0, generation: 1, awaits: false, joined, has_answered, served: 0, served_earlier: 0 }
    }

    fn actions(&self) -> Vec<Action> {
        let of_node = |node| [Action::Answer(node), Action::Register(node), Action::Restart(node)];
        (0..2).flat_map(of_node).chain([Action::Restore, Action::Serve]).collect()
    }

    fn step(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Restore => {
                require(state.restores < RESTORES_MAX)?;
                next.restores += 1;
                (next.generation, next.awaits, next.has_answered) = (RESTORED, true, [false; 2]);
                (next.served, next.served_earlier) = (0, state.served_earlier | state.served);
            }
            Action::Answer(node) => {
                next.has_answered[node] = true;
                let joined = state.joined[node];
                let is_later = joined > state.generation && *self != Self::OnlyTheSameGenerationCounts;
                if state.awaits && (joined == state.generation || is_later) {
                    next.generation = joined + 1;
                }
            }
            Action::Register(node) => {
                let highest = state.joined.into_iter().max();
                let is_heard = (0..2).any(|it| state.has_answered[it] && Some(state.joined[it]) == highest);
                require(state.has_answered[node] && (is_heard || !state.awaits || *self == Self::NoRollCall))?;
                next.awaits = false;
                next.joined[node] = state.joined[node].max(state.generation);
            }
            Action::Restart(node) => {
                require(*self == Self::ARestartForgets)?;
                next.joined[node] = 0;
            }
            Action::Serve => {
                require(!state.awaits || *self == Self::ClientsDoNotWait)?;
                next.served |= 1 << state.generation;
            }
        }
        Some(next)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        (state.served & state.served_earlier != 0).then_some(REPEATED)
    }
}

#[test]
fn a_restored_cluster_passes_every_generation_that_its_data_nodes_have_joined() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 100, "only {states} states were reached");
}

#[test]
fn without_any_one_guard_a_generation_is_repeated() {
    use Rules::{ARestartForgets, ClientsDoNotWait, NoRollCall, OnlyTheSameGenerationCounts};
    for rules in [OnlyTheSameGenerationCounts, ClientsDoNotWait, NoRollCall, ARestartForgets] {
        assert_eq!(check(&rules).unwrap_err().violation, REPEATED, "{rules:?}");
    }
}
