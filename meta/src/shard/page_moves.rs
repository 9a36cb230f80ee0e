//! The running repair jobs that move pages between journals, instead of adding copies.
//!
//! Only the leader that started such a job knows its source. When the target offers the new pages, the handler of
//! `ReportPages` looks the source up here, and proposes that it give up its copies.

use parking_lot::Mutex;
use quarry_meta_state::shard::{
    ShardCommand,
    durable::{MovedPages, Report},
};
use quarry_wire::ids::{GrantId, NodeId};
use std::collections::BTreeMap;

/// The source of each running move, by its repair grant.
#[derive(Default)]
pub(crate) struct PageMoves(Mutex<BTreeMap<GrantId, NodeId>>);

/// A move that lasts until this value is dropped.
pub(crate) struct RunningMove<'a> {
    moves: &'a PageMoves,
    grant: GrantId,
}

impl PageMoves {
    pub(crate) fn begin(&self, grant: GrantId, source: NodeId) -> RunningMove<'_> {
        self.0.lock().insert(grant, source);
        RunningMove { moves: self, grant }
    }

    /// The command that completes the moves whose pages `report` offers.
    pub(crate) fn command(&self, report: &Report) -> Option<ShardCommand> {
        let sources = self.0.lock();
        MovedPages::command(report, |name| sources.get(&name.grant).copied())
    }
}

impl Drop for RunningMove<'_> {
    fn drop(&mut self) {
        self.moves.0.lock().remove(&self.grant);
    }
}
