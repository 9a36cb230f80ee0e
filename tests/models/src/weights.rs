//! *Whole versions* and *Holds hold* for live weights.
//!
//! Two trainers publish in turn, and either may stall at any step. Anyone may collect. A server holds a version while it
//! reads. The head keeps one version here, so that versions retire sooner. Holds live only in the memory of the directory's
//! leader. A server renews its hold within a new leader's grace, or else the hold counts as lapsed.

use crate::{Model, check, require};

const TRAINERS: usize = 2;
const ATTEMPTS: usize = 3;

const PARTIAL: &str = "the head names a version that lacks a tile";
const TAKEN: &str = "a version was deleted under a server that holds it";
const UNFENCED: &str = "a trainer published after its successor had begun";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    CommitsEarly,
    CommitIgnoresTheAttempt,
    FencedTrainerBegins,
    CollectorIgnoresTheAttempt,
    ReadsTheHeadBeforeTheKeys,
    ListsHoldsBeforeTheHead,
    ServerTrustsItsHold,
    NewLeaderHasNoGrace,
}

/// A set of attempts.
type Attempts = [bool; ATTEMPTS];

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Head {
    claim: usize,
    attempt: Option<usize>,
    current: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Trainer {
    has_claimed: bool,
    attempt: Option<usize>,
    has_written: bool,
}

/// What the collector has read so far.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Collector {
    stored: Option<Attempts>,
    head: Option<Head>,
    held: Option<Attempts>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Server {
    #[default]
    Idle,
    Chose(usize),
    Reads(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    head: Head,
    begun: usize,
    stored: Attempts,
    trainers: [Trainer; TRAINERS],
    collector: Collector,
    server: Server,
    /// The hold that the leader knows.
    hold: Option<usize>,
    /// During a leader's grace, the number of attempts that began before it led.
    inherited: usize,
    is_unfenced: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Begin(usize),
    Write(usize),
    Commit(usize),
    ListKeys,
    ReadHead,
    ListHolds,
    Delete(usize),
    EndCollection,
    Choose,
    Hold,
    Renew,
    Release,
    ChangeLeader,
    EndGrace,
}

impl Rules {
    fn train(self, state: &mut State, action: Action, index: usize) -> Option<()> {
        let is_superseded = state.trainers[index + 1..].iter().any(|it| it.has_claimed);
        let trainer = &mut state.trainers[index];
        if matches!(action, Action::Begin(_)) {
            let is_fenced = if trainer.has_claimed { state.head.claim != index } else { is_superseded };
            require(state.begun < ATTEMPTS && (!is_fenced || self == Self::FencedTrainerBegins))?;
            *trainer = Trainer { has_claimed: true, attempt: Some(state.begun), has_written: false };
            state.head = Head { claim: index, attempt: trainer.attempt, ..state.head };
            state.begun += 1;
        } else if matches!(action, Action::Write(_)) {
            require(!trainer.has_written)?;
            state.stored[trainer.attempt?] = true;
            trainer.has_written = true;
        } else {
            let attempt = Some(trainer.attempt.take()?);
            require(trainer.has_written || self == Self::CommitsEarly)?;
            require(state.head.attempt == attempt || self == Self::CommitIgnoresTheAttempt)?;
            state.head = Head { attempt: None, current: attempt, ..state.head };
            state.is_unfenced = is_superseded;
        }
        Some(())
    }

    fn is_garbage(self, collector: Collector, attempt: usize) -> Option<bool> {
        let head = collector.head?;
        let is_running = head.attempt == Some(attempt) && self != Self::CollectorIgnoresTheAttempt;
        Some(collector.stored?[attempt] && !collector.held?[attempt] && head.current != Some(attempt) && !is_running)
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{Begin, ChangeLeader, Choose, Commit, Delete, EndCollection, EndGrace, Hold, Write};
        let mut actions = vec![Action::ListKeys, Action::ReadHead, Action::ListHolds, EndCollection];
        actions.extend([Choose, Hold, Action::Renew, Action::Release, ChangeLeader, EndGrace]);
        actions.extend((0..TRAINERS).flat_map(|trainer| [Begin(trainer), Write(trainer), Commit(trainer)]));
        actions.extend((0..ATTEMPTS).map(Delete));
        actions
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        let Collector { stored, head, held } = before.collector;
        let reading = if let Server::Reads(version) = before.server { Some(version) } else { None };
        match action {
            Action::Begin(index) | Action::Write(index) | Action::Commit(index) => {
                self.train(&mut state, action, index)?;
            }
            Action::ListKeys => {
                require(stored.is_none())?;
                state.collector.stored = Some(before.stored);
            }
            Action::ReadHead => {
                require(head.is_none() && (stored.is_some() || *self == Self::ReadsTheHeadBeforeTheKeys))?;
                state.collector.head = Some(before.head);
            }
            Action::ListHolds => {
                require(held.is_none() && (head.is_some() || *self == Self::ListsHoldsBeforeTheHead))?;
                let unknown = if *self == Self::NewLeaderHasNoGrace { 0 } else { before.inherited };
                state.collector.held = Some(std::array::from_fn(|it| it < unknown || before.hold == Some(it)));
            }
            Action::Delete(attempt) => {
                require(self.is_garbage(before.collector, attempt)?)?;
                state.stored[attempt] = false;
            }
            Action::EndCollection => state.collector = Collector::default(),
            Action::Choose => {
                require(before.server == Server::Idle)?;
                state.server = Server::Chose(before.head.current?);
            }
            Action::Hold => {
                let Server::Chose(version) = before.server else { return None };
                // The leader records the hold, and then reads the head for its reply.
                state.hold = Some(version);
                let is_kept = before.head.current == Some(version) || *self == Self::ServerTrustsItsHold;
                state.server = if is_kept { Server::Reads(version) } else { Server::Idle };
            }
            Action::Renew => state.hold = Some(reading?),
            Action::Release => (state.server, state.hold) = (Server::Idle, None),
            Action::ChangeLeader => (state.hold, state.inherited) = (None, before.begun),
            Action::EndGrace => {
                require(reading.is_none() || reading == before.hold)?;
                state.inherited = 0;
            }
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        match state.server {
            _ if state.is_unfenced => Some(UNFENCED),
            _ if state.head.current.is_some_and(|version| !state.stored[version]) => Some(PARTIAL),
            Server::Reads(version) if !state.stored[version] => Some(TAKEN),
            _ => None,
        }
    }
}

#[test]
fn a_version_is_whole_while_the_head_names_it_or_a_server_holds_it() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 10_000, "only {states} states were reached");
}

#[test]
fn each_guard_of_live_weights_is_needed() {
    for (rules, violation) in [
        (Rules::CommitsEarly, PARTIAL),
        (Rules::CommitIgnoresTheAttempt, UNFENCED),
        (Rules::FencedTrainerBegins, UNFENCED),
        (Rules::CollectorIgnoresTheAttempt, PARTIAL),
        (Rules::ReadsTheHeadBeforeTheKeys, PARTIAL),
        (Rules::ListsHoldsBeforeTheHead, TAKEN),
        (Rules::ServerTrustsItsHold, TAKEN),
        (Rules::NewLeaderHasNoGrace, TAKEN),
    ] {
        assert_eq!(check(&rules).unwrap_err().violation, violation);
    }
}
