//! *Lost history is noticed*, with one shard, one data node and two puts.
//!
//! The shard's state is copied once. The copy may later replace the state as a rollback, or twice as a restore, which
//! repeats a generation. Random history IDs and skipped grant numbers are modelled as values that never repeat.

use crate::{Model, check, require};

const TERMS_MAX: u8 = 3;

const ERASED: &str = "the node forgot an acknowledged page that its position or its grant number protects";
const FALSE_ALARM: &str = "the shard recorded a witness although it was not rolled back";
const UNNOTICED: &str = "a rolled-back shard answered a node that holds an acknowledged page, and has no witness";

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Rules {
    AsBuilt,
    GrantNumbersRepeat,
    PositionHasNoId,
    WitnessStillForgets,
    PagesAreNoEvidence,
    RestoreExcusesNothing,
    ExcuseIsNotRemembered,
}

/// A history ID and a count of changes.
type Position = (u8, u8);
/// A history ID, or 0 if numbers repeat, and a count of grants.
type Grant = (u8, u8);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Shard {
    id: u8,
    /// The history ID of each change.
    changes: [Option<u8>; 2],
    issued: [Option<Grant>; 2],
    open: [bool; 2],
    listed: [bool; 2],
    is_restored: bool,
    /// Whether the node has finished an inventory since the restore.
    has_heard: bool,
    excused: Option<Position>,
    has_witness: bool,
}

impl Shard {
    fn position(&self) -> Position {
        (self.changes.iter().flatten().last().copied().unwrap_or(0), count(&self.changes))
    }

    fn knows(&self, (id, changes): Position, rules: Rules) -> bool {
        let is_same = |found| found == id || rules == Rules::PositionHasNoId;
        changes == 0 || self.changes[usize::from(changes - 1)].is_some_and(is_same)
    }
}

fn count<T>(items: &[Option<T>; 2]) -> u8 {
    items.iter().map(|it| u8::from(it.is_some())).sum()
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Put {
    /// The grant of the page, once the node has journaled it.
    grant: Option<Grant>,
    is_acknowledged: bool,
    is_in_copy: bool,
    /// Whether the node has received a position since the commit.
    is_covered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    shard: Shard,
    copy: Option<Shard>,
    terms: u8,
    restores: u8,
    is_rolled_back: bool,
    puts: [Put; 2],
    position: Position,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Elect,
    Write(usize),
    Commit(usize),
    Expire(usize),
    Copy,
    RollBack,
    Restore,
    Inventory { is_reply_lost: bool },
}

impl State {
    fn elect(&mut self) -> Option<()> {
        require(self.terms < TERMS_MAX)?;
        self.terms += 1;
        self.shard.id = self.terms;
        Some(())
    }

    fn inventory(&mut self, rules: Rules, is_reply_lost: bool) {
        let shard = &mut self.shard;
        let is_excusing = shard.is_restored && !shard.has_heard;
        let is_own = |put: &Put| shard.issued.contains(&put.grant);
        let is_stray = |put: &Put| put.grant.is_some() && !is_own(put);
        let is_gap = if shard.knows(self.position, rules) {
            !shard.is_restored && self.puts.iter().any(is_stray) && rules != Rules::PagesAreNoEvidence
        } else {
            shard.excused != Some(self.position) && (!is_excusing || rules == Rules::RestoreExcusesNothing)
        };
        let has_witness = shard.has_witness || is_gap;
        for (index, put) in self.puts.iter().enumerate().filter(|(_, put)| put.is_acknowledged) {
            // A restored shard keeps what it does not list; the model `durable` covers that.
            let is_unknown = !shard.listed[index] && !shard.is_restored;
            let is_protected = put.is_covered || !put.is_in_copy;
            let forgets = is_own(put) && !shard.open[index] && (!has_witness || rules == Rules::WitnessStillForgets);
            if is_unknown && is_protected && (forgets || !has_witness) {
                self.violation = Some(if forgets { ERASED } else { UNNOTICED });
            }
        }
        if has_witness && !self.is_rolled_back {
            self.violation = Some(FALSE_ALARM);
        }
        if is_excusing && rules != Rules::ExcuseIsNotRemembered {
            shard.excused = Some(self.position);
        }
        (shard.has_witness, shard.has_heard) = (has_witness, true);
        if !has_witness && !is_reply_lost {
            self.position = shard.position();
            for (put, is_listed) in self.puts.iter_mut().zip(shard.listed) {
                put.is_covered |= is_listed;
            }
        }
    }
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State { terms: 1, shard: Shard { id: 1, ..Shard::default() }, ..State::default() }
    }

    fn actions(&self) -> Vec<Action> {
        let puts = (0..2).flat_map(|put| [Action::Write(put), Action::Commit(put), Action::Expire(put)]);
        let inventories = [false, true].map(|is_reply_lost| Action::Inventory { is_reply_lost });
        puts.chain(inventories).chain([Action::Elect, Action::Copy, Action::RollBack, Action::Restore]).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        let shard = &mut state.shard;
        match action {
            Action::Elect => state.elect()?,
            Action::Write(put) => {
                require(before.puts[put].grant.is_none())?;
                let grant = (if *self == Self::GrantNumbersRepeat { 0 } else { shard.id }, count(&shard.issued));
                (state.puts[put].grant, shard.issued[put], shard.open[put]) = (Some(grant), Some(grant), true);
            }
            Action::Commit(put) => {
                require(shard.open[put])?;
                shard.changes[usize::from(count(&shard.changes))] = Some(shard.id);
                (shard.open[put], shard.listed[put], state.puts[put].is_acknowledged) = (false, true, true);
            }
            Action::Expire(put) => shard.open[put] = false,
            Action::Copy => {
                require(before.copy.is_none())?;
                state.copy = Some(*shard);
                for put in &mut state.puts {
                    put.is_in_copy = put.grant.is_some();
                }
            }
            Action::RollBack => {
                require(!before.is_rolled_back && before.restores == 0)?;
                (state.shard, state.is_rolled_back) = (before.copy?, true);
                state.elect()?;
            }
            Action::Restore => {
                require(before.restores < 2)?;
                let copy = before.copy?;
                state.shard = Shard { is_restored: true, has_heard: false, open: [false; 2], ..copy };
                (state.restores, state.is_rolled_back) = (before.restores + 1, false);
                state.elect()?;
            }
            Action::Inventory { is_reply_lost } => state.inventory(*self, is_reply_lost),
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

#[test]
fn a_rollback_is_noticed_and_an_election_or_restore_raises_no_alarm() {
    let states = check(&Rules::AsBuilt).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn every_guard_against_lost_history_is_needed() {
    let mutants = [
        (Rules::GrantNumbersRepeat, &[ERASED][..]),
        (Rules::PositionHasNoId, &[ERASED, UNNOTICED]),
        (Rules::WitnessStillForgets, &[ERASED]),
        (Rules::PagesAreNoEvidence, &[UNNOTICED]),
        (Rules::RestoreExcusesNothing, &[FALSE_ALARM]),
        (Rules::ExcuseIsNotRemembered, &[FALSE_ALARM]),
    ];
    for (rules, expected) in mutants {
        let found = check(&rules).unwrap_err();
        assert!(expected.contains(&found.violation), "{rules:?}: {found:?}");
    }
}
