//! Durable values: the current version of each key, and the journals that hold it.
//!
//! The catalog decides whether a durable value exists. Its copies in memory are only a cache, which the rest of the
//! shard manages like any other slots. Losing them never removes the value.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `command`, `apply` | the commands, and their dispatch |
//! | `catalog` | the values with their journaled copies, and totals |
//! | `unuploaded` | the bytes of pages that await an upload |
//! | `holders` | which copies each node has confirmed |
//! | `writes` | grants and commits |
//! | `reports` | deciding which offered pages a node keeps |
//! | `orphans` | pages that a restored shard does not know |
//! | `history` | noticing that the state was rolled back |
//! | `names` | the namespace that an orphan was written to |
//! | `view` | the parts of a shard that the planners read |
//! | `loads` | copying pages back into memory |
//! | `repair` | planning new copies |
//! | `balance` | moving copies between journals |
//! | `read` | availability of values |
//! | `reshard` | distributing values over another number of shards |
//!
//! Keeps *Durable means durable*: the shard orders a node to forget a listed page only if its version is no longer
//! current, or if enough other nodes have confirmed it.

mod apply;
mod balance;
mod catalog;
mod check;
mod command;
mod history;
mod holders;
mod loads;
mod names;
mod orphans;
mod read;
mod repair;
mod reports;
mod reshard;
mod unuploaded;
mod view;
mod writes;

pub use balance::{BalanceLimits, JournalUse, MovedPages};
pub(super) use catalog::Value;
pub use command::{
    DurableCommand, DurableOutcome, InventoryStep, OrphanDecision, OrphanRefusal, Report, StaleReport, Terms, Verdict,
    VersionId,
};
pub(super) use history::History;
pub use history::{BRANCHES_MAX, HistoryCommand, Position, Testimony};
pub(super) use loads::size_class;
pub use loads::{LoadLimits, PlannedLoad};
pub use names::{NAMES_MAX, WrittenTo};
pub use orphans::Orphan;
pub use read::{Availability, Census, HeldPages, JournaledCopy, Located};
pub use repair::{PlannedRepair, RepairLimits};
pub(super) use unuploaded::PutId;

use crate::{cow_arc::CowArc, ordered::Map};
use catalog::Catalog;
use holders::Holder;
use orphans::OrphanPage;
use quarry_wire::ids::{NodeId, Ordinal};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use writes::OpenWrite;

/// The part of a shard's state that version 7 adds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Durable {
    /// Set by the first [`DurableCommand`]. Until then, all other fields are empty and snapshots omit them.
    pub(super) enabled: bool,
    pub(super) catalog: Catalog,
    holders: BTreeMap<NodeId, Holder>,
    /// The open write grants.
    pub(super) writes: Map<Ordinal, CowArc<OpenWrite>>,
    orphans: Map<VersionId, Vec<OrphanPage>>,
    /// Versions of earlier generations that were removed before every node finished an inventory in this one. Their
    /// remaining pages are forgotten instead of becoming orphans.
    removed: Map<VersionId, ()>,
    /// The number of values removed at the end of their hold.
    expired: u64,
}
