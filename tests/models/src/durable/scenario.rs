//! The bounds of one run, and the guards that a run can omit.

use super::{Content, Name, Version};

#[derive(Clone, Copy)]
pub(super) struct Scenario {
    pub(super) nodes: usize,
    /// The copies that repair maintains.
    pub(super) wanted: usize,
    /// The write grants, in the order in which they are issued.
    pub(super) writes: &'static [Write],
    /// The run starts after the first write was committed and offered by all its holders.
    pub(super) starts_committed: bool,
    /// Appending and syncing are separate steps, which multiplies the states.
    pub(super) syncs_apart: bool,
    /// The events that may happen, in any order, each as often as it is listed.
    pub(super) events: &'static [Event],
    pub(super) mutant: Option<Mutant>,
}

impl Scenario {
    pub(super) fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(super) fn is_object(&self, version: Version) -> bool {
        self.writes.iter().any(|write| write.content == Content { version, number: 1 })
    }

    /// The earlier write of the same page, which must be refused before the client retries it as `name`.
    pub(super) fn first_attempt(&self, name: Name) -> Option<Name> {
        self.writes[..name].iter().position(|write| write.content == self.writes[name].content)
    }
}

pub(super) struct Write {
    pub(super) content: Content,
    pub(super) holders: &'static [usize],
}

/// The kinds of actions whose number a scenario limits.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Event {
    Crash,
    PowerCut,
    Death,
    DiskLoss,
    DiskAbsence,
    Damage,
    Timeout,
    DailyInventory,
    Delete,
    Repair,
    PageMove,
    Evacuation,
    Move,
    MemoryLoss,
    Restore,
    OrphanDecision,
}

/// The protocol without one guard.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Mutant {
    AttestsBeforeSync,
    OffersBeforeSync,
    CommitsWithOneCopy,
    NewPageDisplacesOld,
    NewPageIsNotOffered,
    EnumeratesBeforeBegin,
    InventoryEndsEarly,
    InventoryUnlistsNothing,
    IgnoresSequence,
    IgnoresIncarnation,
    RestartKeepsConfirmations,
    WithdrawnPageStaysAwaited,
    ForgetsAwaitedPage,
    ListsOrderedPage,
    OfferCreatesValue,
    RemovalOrdersNothing,
    OrdersNameVersions,
    SurplusCountsDoubted,
    SurplusCountsEvacuating,
    CountsWithoutDrain,
    EmptyFolderRegisters,
    PageMoveIgnoresLostCopy,
    PageMoveIgnoresEvacuation,
    MoveRenamesPages,
    MoveIgnoresVersion,
    MemoryLossRemovesValue,
    RestoreForgetsUnknown,
    RestoreForgetsRemovals,
    RestoreKeepsSession,
    ObjectCountsDoubted,
}
