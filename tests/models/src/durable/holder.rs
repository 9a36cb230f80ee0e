//! The shard's record of one node.
//!
//! The shard only compares a copy's round with the node's current round and with the first of its incarnation, so two
//! sets stand in for the round numbers.

use super::Name;
use crate::set::Set;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Holder {
    pub(super) phase: Phase,
    pub(super) evacuating: bool,
    /// The directory's leader has found that no value needs the node, and has proposed to decommission it.
    pub(super) dispensable: bool,
    /// The pages whose attestation still counts.
    pub(super) awaited: Set,
    pub(super) copies: Set,
    pub(super) orphans: Set,
    /// The copies and orphans that the node vouched for in this incarnation.
    pub(super) confirmed: Set,
    /// Those that it vouched for in this round.
    pub(super) in_round: Set,
    pub(super) orders: Set,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum Phase {
    #[default]
    Recovered,
    Recovering,
    Down,
    Decommissioned,
}

impl Holder {
    pub(super) fn listed(&self) -> Set {
        self.copies | self.orphans
    }

    pub(super) fn list_copy(&mut self, name: Name) {
        self.copies |= Set::of(name);
        self.confirm(name);
    }

    pub(super) fn list_orphan(&mut self, name: Name) {
        self.orphans |= Set::of(name);
        self.confirm(name);
    }

    fn confirm(&mut self, name: Name) {
        self.confirmed |= Set::of(name);
        self.in_round |= Set::of(name);
        self.awaited -= Set::of(name);
    }

    pub(super) fn unlist(&mut self, names: Set) {
        for set in [&mut self.copies, &mut self.orphans, &mut self.confirmed, &mut self.in_round] {
            *set -= names;
        }
    }

    pub(super) fn order(&mut self, names: Set) {
        self.unlist(names);
        self.orders |= names;
    }

    /// Enters a new incarnation, which voids the node's slots and marks its pages as unconfirmed.
    pub(super) fn doubt(&mut self, phase: Phase) {
        *self = Self { phase, awaited: Set::EMPTY, confirmed: Set::EMPTY, in_round: Set::EMPTY, ..*self };
    }
}
