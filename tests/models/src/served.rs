//! *The served version stays*, for live weights. `weights.rs` shows that what a head names is not deleted.
//!
//! A trainer lists the servers' reports, and then commits. The head keeps the last version, and the newest one that a report
//! has named. Reports live only in the memory of the directory's leader, and the server renews its own within a new leader's
//! grace. A trainer of release 0.5.0 keeps only the last version, and a leader of that release lets it.

use crate::{Model, check, require};

const VERSIONS: usize = 4;

const NO_WAY_BACK: &str = "the served version was retired before a newer one was served";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    HeadHasNoRecord,
    TrustsANewLeader,
    OldTrainerSwaps,
    RecordsBeforeTheUpgrade,
}

/// What a trainer learns from the leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Reports {
    version: Option<usize>,
    /// During a leader's grace, the number of versions from before it led.
    inherited: usize,
    is_upgraded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    published: usize,
    kept: [bool; VERSIONS],
    recorded: Option<usize>,
    leader: Reports,
    /// The reports that the trainer has listed, and what the server served then.
    listed: Option<(Reports, Option<usize>)>,
    serving: Option<usize>,
    was_served: [bool; VERSIONS],
    /// The newest version that was served and kept when a commit began.
    promised: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    List,
    Commit,
    OldCommit,
    Switch(usize),
    Renew,
    Stop,
    ChangeLeader,
    EndGrace,
    FinishUpgrade,
}

impl State {
    fn publish(&mut self, stays: impl Fn(usize) -> bool) -> Option<()> {
        require(self.published < VERSIONS)?;
        self.kept = std::array::from_fn(|it| it == self.published || (self.kept[it] && stays(it)));
        self.published += 1;
        Some(())
    }
}

impl Rules {
    fn commit(self, state: &mut State) -> Option<()> {
        let (reports, serving) = state.listed.take()?;
        if !reports.is_upgraded && self != Self::RecordsBeforeTheUpgrade {
            return state.publish(|_| false);
        }
        state.promised = state.promised.max(serving.filter(|it| state.kept[*it]));
        let earlier = if self == Self::HeadHasNoRecord { None } else { state.recorded };
        let recorded = earlier.max(reports.version.filter(|it| state.kept[*it]));
        state.recorded = recorded;
        let unsure = if self == Self::TrustsANewLeader { 0 } else { reports.inherited };
        state.publish(|it| Some(it) == recorded || (Some(it) > recorded && it < unsure))
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{ChangeLeader, Commit, EndGrace, FinishUpgrade, List, OldCommit, Renew, Stop, Switch};
        let fixed = [List, Commit, OldCommit, Renew, Stop, ChangeLeader, EndGrace, FinishUpgrade];
        fixed.into_iter().chain((0..VERSIONS).map(Switch)).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        match action {
            Action::List => state.listed = Some((before.leader, before.serving)),
            Action::Commit => self.commit(&mut state)?,
            Action::OldCommit => {
                let is_guarded = before.recorded.is_some() && before.leader.is_upgraded;
                require(!is_guarded || *self == Self::OldTrainerSwaps)?;
                state.publish(|_| false)?;
                // It fences the other trainer, and promises nothing of its own.
                (state.listed, state.recorded, state.promised) = (None, None, before.recorded);
            }
            Action::Switch(version) => {
                // A slow server may switch to a version that is retired by then.
                require(before.serving < Some(version) && version < before.published)?;
                (state.serving, state.leader.version) = (Some(version), Some(version));
                state.was_served[version] = true;
            }
            Action::Renew => state.leader.version = before.serving,
            Action::Stop => {
                // Without the record, nothing could know what a stopped server has served.
                require(before.recorded == before.serving)?;
                (state.serving, state.leader.version) = (None, None);
            }
            Action::ChangeLeader => (state.leader.version, state.leader.inherited) = (None, before.published),
            Action::EndGrace => {
                require(before.leader.version == before.serving)?;
                state.leader.inherited = 0;
            }
            Action::FinishUpgrade => state.leader.is_upgraded = true,
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let is_replaced = |promised| state.was_served[promised + 1..].contains(&true);
        let promise = state.promised.filter(|it| !state.kept[*it] && !is_replaced(*it));
        promise.or_else(|| state.recorded.filter(|it| !state.kept[*it])).map(|_| NO_WAY_BACK)
    }
}

#[test]
fn the_served_version_stays_until_a_newer_one_is_served() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn each_guard_of_the_served_version_is_needed() {
    use Rules::{HeadHasNoRecord, OldTrainerSwaps, RecordsBeforeTheUpgrade, TrustsANewLeader};
    for rules in [HeadHasNoRecord, TrustsANewLeader, OldTrainerSwaps, RecordsBeforeTheUpgrade] {
        assert_eq!(check(&rules).unwrap_err().violation, NO_WAY_BACK);
    }
}
