//! A data node: its journal and its side of the offer dialogue.

use super::{
    Name, Names,
    reports::Report,
    scenario::{Mutant, Scenario},
};
use crate::set::Set;
use std::mem::take;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Node {
    /// The node must register a new incarnation before it reports or takes grants.
    pub(super) unregistered: bool,
    /// The pages that it may journal, once each.
    pub(super) armed: Set,
    appended: Set,
    pub(super) synced: Set,
    /// Pages whose forget record is not synced yet.
    forgetting: Set,
    /// Pages that could not be read. They are readable again after a power cut.
    damaged: Set,
    /// New pages without a final verdict.
    undecided: Set,
    /// Withdrawals that the shard has not answered.
    forgotten: Set,
    dropped: Set,
    inventory: Inventory,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Inventory {
    #[default]
    Idle,
    /// The inventory has not begun. Only [`Mutant::EnumeratesBeforeBegin`] lists the pages this early.
    Due(Option<Set>),
    /// The pages that remain to be offered.
    Running(Set),
}

impl Node {
    pub(super) fn append(&mut self, scenario: &Scenario, names: &Names, name: Name) -> Option<()> {
        self.armed.take(name)?;
        self.appended |= Set::of(name);
        if !scenario.has(Mutant::NewPageIsNotOffered) {
            self.undecided |= Set::of(name);
        }
        if scenario.has(Mutant::NewPageDisplacesOld) {
            self.synced -= names.matching(|old| old.version < names.content(name).version);
        }
        Some(())
    }

    /// Returns the pages that became durable.
    pub(super) fn sync(&mut self) -> Set {
        self.forgotten |= take(&mut self.forgetting);
        self.synced |= self.appended;
        take(&mut self.appended)
    }

    pub(super) fn forget(&mut self, names: Set) {
        self.forgetting |= names & self.synced;
        self.forgotten |= names - self.forgetting;
        self.damaged -= names;
        self.unindex(names);
    }

    pub(super) fn damage(&mut self, name: Name) -> Option<()> {
        self.synced.take(name)?;
        self.damaged |= Set::of(name);
        self.dropped |= Set::of(name);
        self.unindex(Set::of(name));
        Some(())
    }

    fn unindex(&mut self, names: Set) {
        self.appended -= names;
        self.synced -= names;
        self.undecided -= names;
        if let Inventory::Running(left) = &mut self.inventory {
            *left -= names;
        }
    }

    /// The node after its process was killed. Unsynced records survive in the page cache.
    pub(super) fn crashed(self) -> Self {
        let Self { appended, synced, forgetting, damaged, .. } = self;
        Self { appended, synced, forgetting, damaged, ..Self::wiped() }
    }

    pub(super) fn without_power(self) -> Self {
        Self { synced: self.synced | self.forgetting | self.damaged, ..Self::wiped() }
    }

    pub(super) fn wiped() -> Self {
        Self { unregistered: true, ..Self::default() }
    }

    pub(super) fn register(&mut self, scenario: &Scenario) {
        if !scenario.has(Mutant::OffersBeforeSync) {
            self.sync();
        }
        *self = Self { unregistered: false, ..self.crashed() };
        self.schedule_inventory(scenario);
    }

    pub(super) fn schedule_inventory(&mut self, scenario: &Scenario) {
        self.inventory = Inventory::Due(scenario.has(Mutant::EnumeratesBeforeBegin).then_some(self.synced));
    }

    fn offerable(&self, scenario: &Scenario) -> Set {
        if scenario.has(Mutant::OffersBeforeSync) { self.synced | self.appended } else { self.synced }
    }

    pub(super) fn may_send(&self, scenario: &Scenario, report: Report) -> bool {
        match (report, self.inventory) {
            _ if self.unregistered => false,
            (Report::Begin, Inventory::Due(_)) => true,
            (Report::End, Inventory::Running(left)) => left.is_empty() || scenario.has(Mutant::InventoryEndsEarly),
            (Report::Begin | Report::End, _) => false,
            (Report::Offer(name), Inventory::Running(left)) if left.contains(name) => true,
            (Report::Offer(name), _) => (self.undecided & self.offerable(scenario)).contains(name),
            (Report::Forgotten(name), _) => self.forgotten.contains(name),
            (Report::Dropped(name), _) => self.dropped.contains(name),
        }
    }

    pub(super) fn take_reply(&mut self, scenario: &Scenario, report: Report, is_final: bool) {
        match (report, &mut self.inventory) {
            (Report::Begin, Inventory::Due(Some(early))) => self.inventory = Inventory::Running(*early),
            (Report::Begin, _) => self.inventory = Inventory::Running(self.offerable(scenario)),
            (Report::End, _) => self.inventory = Inventory::Idle,
            (Report::Forgotten(name), _) => self.forgotten -= Set::of(name),
            (Report::Dropped(name), _) => self.dropped -= Set::of(name),
            (Report::Offer(name), inventory) => {
                if let Inventory::Running(left) = inventory {
                    *left -= Set::of(name);
                }
                if is_final {
                    self.undecided -= Set::of(name);
                }
            }
        }
    }

    /// The pages that the node holds, or whose loss it is about to report.
    pub(super) fn accounted(&self) -> Set {
        self.synced | self.dropped
    }

    /// Whether the node has nothing left to sync or report.
    pub(super) fn is_idle(&self) -> bool {
        *self == Self { armed: self.armed, synced: self.synced, damaged: self.damaged, ..Self::default() }
    }
}
