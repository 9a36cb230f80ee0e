//! *Leases hold* for a slab that is evicted with a quarantine that counts from its own last lease.
//!
//! Two meta nodes lead in turn and each remembers only the leases that it gave. A resolve is confirmed in one step and
//! reads in another, from a replica that may lag. An eviction waits in the proposer's queue, enters the log, and commits
//! at any later time or is lost with its term. Log time is real time here: `lease.rs` covers clocks that drift.

use crate::{Model, check, is_long_form, require};

const LEASE: u8 = 2;
const QUARANTINE: u8 = 1;
const TERMS_MAX: u8 = 3;

const REUSED: &str = "memory was free within a quarantine of a lease or pin on it";
const SLOW: &str = "a slab without leases or pins was not free at once";

struct Cold {
    time_max: u8,
    rules: Rules,
}

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    NoBlock,
    BlockEndsAtTimeout,
    BlockEndsWithLeadership,
    ProposedInAnyTerm,
    HorizonNotInherited,
    InheritsLessThanALease,
    PinsForgotten,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Node {
    /// The bound on earlier leases at the start of its last term: the horizon, or one lease if that is less.
    inherited: u8,
    /// The end of the last lease that it has given since then.
    leased_until: u8,
    is_blocked: bool,
    /// Whether its replica has applied the eviction.
    sees_eviction: bool,
    /// The lease end of a resolve that is confirmed and has not read yet.
    resolving: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Proposal {
    node: usize,
    term: u8,
    until: u8,
    is_logged: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    now: u8,
    term: u8,
    nodes: [Node; 2],
    horizon: u8,
    is_pinned: bool,
    /// When the last pin ended.
    unpinned: Option<u8>,
    proposal: Option<Proposal>,
    /// When the evicted slab's memory is free.
    free_at: Option<u8>,
    /// Until when a reader may use the memory.
    read_until: Option<u8>,
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Tick,
    Confirm,
    Read(usize),
    Pin,
    Unpin,
    Propose,
    Append,
    Commit,
    /// The proposer stops waiting for the entry.
    Timeout,
    Apply(usize),
    /// The other node takes over. Its log may lack an entry that is not committed.
    Elect {
        keeps_entry: bool,
    },
}

/// The time until which memory must stay unused after an access that ends at `end`.
fn quarantined(end: Option<u8>) -> u8 {
    end.map_or(0, |end| end + QUARANTINE)
}

impl State {
    const fn leader(&self) -> usize {
        self.term as usize % 2
    }

    fn commit(&mut self, rules: Rules) -> Option<()> {
        let Proposal { node, term, until, .. } = self.proposal.take().filter(|it| it.is_logged)?;
        if !self.is_pinned && self.free_at.is_none() {
            let pin = if rules == Rules::PinsForgotten { None } else { self.unpinned };
            self.free_at = Some(until.max(quarantined(pin)).max(self.now));
            if self.horizon == 0 && self.unpinned.is_none() && self.free_at != Some(self.now) {
                self.violation = Some(SLOW);
            }
        }
        let leader = self.leader();
        self.nodes[leader].sees_eviction = self.free_at.is_some();
        self.nodes[node].is_blocked &= term != self.term;
        Some(())
    }

    fn elect(&mut self, rules: Rules, keeps_entry: bool) -> Option<()> {
        require(self.term + 1 < TERMS_MAX)?;
        let old = self.leader();
        self.nodes[old].is_blocked &= rules != Rules::BlockEndsWithLeadership;
        self.term += 1;
        // A leader serves only after it has applied the entries of earlier terms.
        if !keeps_entry || self.proposal.is_none_or(|it| !it.is_logged) {
            self.proposal = self.proposal.filter(|it| !it.is_logged);
        } else {
            self.commit(rules)?;
        }
        let inherited = match rules {
            Rules::HorizonNotInherited => 0,
            Rules::InheritsLessThanALease => self.horizon.min(self.now + LEASE - 1),
            _ => self.horizon.min(self.now + LEASE),
        };
        let sees_eviction = self.free_at.is_some();
        let leader = &mut self.nodes[self.term as usize % 2];
        *leader = Node { inherited, sees_eviction, resolving: leader.resolving, ..Node::default() };
        Some(())
    }
}

impl Model for Cold {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{Append, Apply, Commit, Confirm, Elect, Pin, Propose, Read, Tick, Timeout, Unpin};
        let per_node = (0..2).flat_map(|node| [Read(node), Apply(node)]);
        let elections = [true, false].map(|keeps_entry| Elect { keeps_entry });
        per_node.chain(elections).chain([Tick, Confirm, Pin, Unpin, Propose, Append, Commit, Timeout]).collect()
    }

    fn step(&self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        let leader = &mut state.nodes[before.leader()];
        match action {
            Action::Tick => {
                require(before.now < self.time_max)?;
                state.now += 1;
            }
            Action::Confirm => {
                require(leader.resolving.is_none())?;
                leader.resolving = Some(before.now + LEASE);
                state.horizon = before.now + 2 * LEASE;
            }
            Action::Read(node) => {
                let node = &mut state.nodes[node];
                let end = node.resolving.take()?;
                if !node.sees_eviction {
                    require(!node.is_blocked)?;
                    node.leased_until = before.now + LEASE;
                    state.read_until = before.read_until.max(Some(end));
                }
            }
            Action::Pin => {
                require(before.free_at.is_none())?;
                state.is_pinned = true;
            }
            Action::Unpin => {
                require(before.is_pinned)?;
                (state.is_pinned, state.unpinned) = (false, Some(before.now));
                state.read_until = before.read_until.max(state.unpinned);
            }
            Action::Propose => {
                require(before.proposal.is_none() && !leader.sees_eviction)?;
                leader.is_blocked = self.rules != Rules::NoBlock;
                let until = quarantined(Some(leader.leased_until.max(leader.inherited)).filter(|end| *end > 0));
                state.proposal = Some(Proposal { node: before.leader(), term: before.term, until, is_logged: false });
            }
            Action::Append => {
                let proposal = before.proposal.filter(|it| !it.is_logged && it.node == before.leader())?;
                let is_valid = proposal.term == before.term || self.rules == Rules::ProposedInAnyTerm;
                state.proposal = is_valid.then_some(Proposal { is_logged: true, ..proposal });
            }
            Action::Commit => state.commit(self.rules)?,
            Action::Timeout => leader.is_blocked &= self.rules != Rules::BlockEndsAtTimeout,
            Action::Apply(node) => state.nodes[node].sees_eviction = before.free_at.is_some(),
            Action::Elect { keeps_entry } => state.elect(self.rules, keeps_entry)?,
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let is_early = state.free_at.is_some_and(|free_at| free_at < quarantined(state.read_until));
        state.violation.or_else(|| is_early.then_some(REUSED))
    }
}

fn violation_of(rules: Rules) -> &'static str {
    check(&Cold { time_max: 3, rules }).unwrap_err().violation
}

#[test]
fn a_cold_slab_is_free_at_once_and_a_leased_one_after_its_quarantine() {
    let time_max = if is_long_form() { 7 } else { 4 };
    let states = check(&Cold { time_max, rules: Rules::AsBuilt }).unwrap();
    assert!(states > 10_000, "only {states} states were reached");
}

#[test]
fn without_the_block_a_victim_is_leased_again() {
    assert_eq!(violation_of(Rules::NoBlock), REUSED);
}

#[test]
fn if_a_timeout_ends_the_block_a_late_entry_breaks_a_lease() {
    assert_eq!(violation_of(Rules::BlockEndsAtTimeout), REUSED);
}

#[test]
fn if_the_block_ends_with_the_leadership_a_confirmed_resolve_leases_evicted_memory() {
    assert_eq!(violation_of(Rules::BlockEndsWithLeadership), REUSED);
}

#[test]
fn an_eviction_proposed_in_a_later_term_misses_the_leases_in_between() {
    assert_eq!(violation_of(Rules::ProposedInAnyTerm), REUSED);
}

#[test]
fn without_the_inherited_horizon_a_new_leader_breaks_earlier_leases() {
    assert_eq!(violation_of(Rules::HorizonNotInherited), REUSED);
    assert_eq!(violation_of(Rules::InheritsLessThanALease), REUSED);
}

#[test]
fn without_the_end_of_the_last_pin_its_quarantine_is_skipped() {
    assert_eq!(violation_of(Rules::PinsForgotten), REUSED);
}
