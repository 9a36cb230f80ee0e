//! The leader's record of the drains of data nodes. The administrator's command polls it by the call `DrainProgress`.
//!
//! The drain task (`copies/drain`) updates a tally for each draining node. A *pass* is one scan of the shard with the
//! moves that follow. A new leader starts counting from zero.

use parking_lot::Mutex;
use quarry_raft::Term;
use quarry_wire::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// What this leader has done for one draining node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) moved: u64,
    pub(crate) moved_bytes: u64,
    /// Values of the node that were evicted for lack of room.
    pub(crate) dropped: u64,
    /// Other values that were evicted while the drain was under way, for its moves or for writers.
    pub(crate) evicted: u64,
    /// Whether the drain has done all that it can for now: the latest pass made no progress for the node, and no grant
    /// there can still add a value. The node need not be empty.
    pub(crate) is_settled: bool,
    /// Why that pass left values behind.
    pub(crate) blocked: Option<Blocked>,
}

/// An obstacle to a drain.
#[derive(Clone, Debug)]
pub(crate) struct Blocked {
    pub(crate) why: String,
    /// A failing node causes it, and may recover or be declared dead.
    pub(crate) is_transient: bool,
}

/// The tallies of the nodes that are draining now.
#[derive(Default)]
pub(crate) struct Drains(Mutex<BTreeMap<NodeId, (Term, Tally)>>);

impl Drains {
    /// Keeps one tally of `term` for each of `nodes`, and no others.
    pub(crate) fn follow(&self, term: Term, nodes: &BTreeSet<NodeId>) {
        let mut tallies = self.0.lock();
        tallies.retain(|node, (tally_term, _)| *tally_term == term && nodes.contains(node));
        for node in nodes {
            tallies.entry(*node).or_insert_with(|| (term, Tally::default()));
        }
    }

    pub(crate) fn update(&self, nodes: &[NodeId], change: impl Fn(&mut Tally)) {
        let mut tallies = self.0.lock();
        for node in nodes {
            if let Some((_, tally)) = tallies.get_mut(node) {
                change(tally);
            }
        }
    }

    /// Counts values that regular eviction has removed, and not the drain task. Every unsettled drain counts them,
    /// because its moves may have used up the room.
    pub(crate) fn record_eviction(&self, values: u64) {
        for (_, tally) in self.0.lock().values_mut().filter(|(_, tally)| !tally.is_settled) {
            tally.evicted += values;
        }
    }

    pub(crate) fn of(&self, term: Term, node: NodeId) -> Tally {
        let tallies = self.0.lock();
        tallies
            .get(&node)
            .filter(|(tally_term, _)| *tally_term == term)
            .map(|(_, tally)| tally.clone())
            .unwrap_or_default()
    }
}
