//! *Fenced writers* and *Leases hold* for bulk slabs, which the shard frees without quarantine.
//!
//! One data node has two slots, which successive grants reuse. A grant's index is its token. A posted write may land
//! at any time while its lane is open, and a writer may post a frame again at any time. The node never tells the shard
//! that a lane has closed: the next claim closes it. Quarantine takes no time, because fencing uses no clock.

use crate::{Model, check, is_long_form, require, set::Set};

const SLOTS: usize = 2;
const GRANTS_MAX: usize = 4;

const OVERWRITTEN: &str = "a write landed in memory that a later grant has claimed";
const CUT_OFF: &str = "a claim closed the lane of a writer whose frames the shard still awaits";
const LEASE_BROKEN: &str = "a slot was granted again while a reader could hold a lease on it";

struct Bulk {
    grants: usize,
    rules: Rules,
}

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    AsBuilt,
    FenceLeavesLaneOpen,
    ArmIgnoresToken,
    SharedLane,
    SlotsFreedOneByOne,
    SlotsReadable,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Grant {
    slab: Set,
    /// The slots that the shard has not freed.
    held: Set,
    /// The slots below the fill level that are not settled.
    awaited: Set,
    claim: Claim,
    in_flight: Set,
    /// The awaited slots whose frame has landed, so that the node can attest it.
    landed: Set,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Claim {
    #[default]
    Unarmed,
    Open,
    Closed,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    grants: [Grant; GRANTS_MAX],
    leased: Set,
    violation: Option<&'static str>,
}

/// A step of one grant.
#[derive(Clone, Copy, Debug)]
enum Action {
    Grant(Set),
    Arm,
    Post(usize),
    Land(usize),
    Commit(usize),
    /// The slot is settled without an attestation: its commit is refused, or the seal leaves it above the fill level.
    Skip(usize),
    Expire,
}

impl State {
    fn is_claimed_after(&self, token: usize, slots: Set) -> bool {
        self.grants[token + 1..].iter().any(|later| later.claim != Claim::Unarmed && later.slab.intersects(slots))
    }

    fn arm(&mut self, rules: Rules, token: usize) -> Option<()> {
        let Grant { slab, claim, .. } = self.grants[token];
        require(!slab.is_empty() && claim == Claim::Unarmed)?;
        require(rules == Rules::ArmIgnoresToken || !self.is_claimed_after(token, slab))?;
        let overlaps = |older: &Grant| older.claim == Claim::Open && older.slab.intersects(slab);
        let closes_all = rules == Rules::SharedLane && self.grants[..token].iter().any(overlaps);
        for older in self.grants[..token].iter_mut().filter(|it| overlaps(it) || closes_all && it.claim == Claim::Open)
        {
            older.claim = Claim::Closed;
            if rules != Rules::FenceLeavesLaneOpen {
                older.in_flight = Set::EMPTY;
            }
            if older.awaited != older.landed {
                self.violation = Some(CUT_OFF);
            }
        }
        self.grants[token].claim = Claim::Open;
        Some(())
    }
}

impl Model for Bulk {
    type State = State;
    type Action = (usize, Action);

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<(usize, Action)> {
        use Action::{Arm, Commit, Expire, Grant, Land, Post, Skip};
        let per_slot = (0..SLOTS).flat_map(|slot| [Post(slot), Land(slot), Commit(slot), Skip(slot)]);
        let actions = per_slot.chain(Set::subsets(SLOTS).map(Grant)).chain([Arm, Expire]);
        actions.flat_map(|action| (0..self.grants).map(move |token| (token, action))).collect()
    }

    fn step(&self, before: &State, (token, action): (usize, Action)) -> Option<State> {
        let mut state = *before;
        let grant = &mut state.grants[token];
        match action {
            Action::Grant(slab) => {
                require(before.grants.iter().position(|it| it.slab.is_empty()) == Some(token))?;
                require(before.grants.iter().all(|it| !it.held.intersects(slab)))?;
                *grant = Grant { slab, held: slab, awaited: slab, ..Grant::default() };
                state.violation = before.leased.intersects(slab).then_some(LEASE_BROKEN);
            }
            Action::Arm => state.arm(self.rules, token)?,
            Action::Post(slot) => {
                require(grant.claim == Claim::Open && grant.slab.contains(slot))?;
                grant.in_flight |= Set::of(slot);
            }
            Action::Land(slot) => {
                grant.in_flight.take(slot)?;
                grant.landed |= Set::of(slot);
                state.violation = before.is_claimed_after(token, Set::of(slot)).then_some(OVERWRITTEN);
            }
            Action::Commit(slot) => {
                grant.landed.take(slot)?;
                grant.awaited -= Set::of(slot);
                if self.rules == Rules::SlotsReadable {
                    state.leased |= Set::of(slot);
                }
            }
            Action::Skip(slot) => grant.awaited.take(slot)?,
            Action::Expire => grant.awaited = Set::EMPTY,
        }
        let grant = &mut state.grants[token];
        grant.landed = grant.landed & grant.awaited;
        if grant.awaited.is_empty() || self.rules == Rules::SlotsFreedOneByOne {
            grant.held = grant.awaited;
        }
        Some(state)
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        state.violation
    }
}

fn violation_of(rules: Rules) -> &'static str {
    check(&Bulk { grants: 3, rules }).unwrap_err().violation
}

#[test]
fn a_settled_slab_can_be_granted_again_at_once() {
    let grants = if is_long_form() { GRANTS_MAX } else { 3 };
    let states = check(&Bulk { grants, rules: Rules::AsBuilt }).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn if_the_fence_leaves_the_lane_open_a_late_write_lands() {
    assert_eq!(violation_of(Rules::FenceLeavesLaneOpen), OVERWRITTEN);
}

#[test]
fn if_arm_ignores_the_token_an_old_grant_overwrites_a_new_one() {
    assert_eq!(violation_of(Rules::ArmIgnoresToken), OVERWRITTEN);
}

#[test]
fn with_a_shared_lane_a_busy_writer_is_cut_off() {
    assert_eq!(violation_of(Rules::SharedLane), CUT_OFF);
}

#[test]
fn if_slots_are_freed_one_by_one_a_busy_writer_is_cut_off() {
    assert_eq!(violation_of(Rules::SlotsFreedOneByOne), CUT_OFF);
}

#[test]
fn if_bulk_slots_are_readable_a_lease_is_broken() {
    assert_eq!(violation_of(Rules::SlotsReadable), LEASE_BROKEN);
}
