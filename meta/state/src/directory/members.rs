//! Meta node membership changes. At most one is in progress, and it applies to all groups.
//!
//! A change records only the goal. Each group's Raft membership records the progress, so any leader can resume it. This
//! module tracks the current change and the retired node IDs. The service checks that a change is safe (quorum, lag)
//! and executes its steps.
//!
//! Keeps *Epochs are monotonic*: change numbers increase, and a retired node never returns. A node ID belongs to either
//! a meta node or a data node, never both.

use super::{
    Directory,
    feed::Topic,
    nodes::{NODE_ADDRESS_BYTES_MAX, NodeRefusal},
};
use quarry_wire::{
    certificate::Role,
    ids::{FeedNumber, Generation, NodeId, Ordinal},
};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A membership change, applied to all groups.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a learner, which receives every group's log but does not vote.
    Add {
        /// The new node.
        node: NodeId,
        /// `host:port` where it listens.
        address: String,
    },
    /// Promotes a learner to voter.
    Promote {
        /// The node.
        node: NodeId,
    },
    /// Removes a member and retires its ID.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// Replaces voter `old` with `new` in a single step per group, so `old` may be dead.
    Replace {
        /// The node that leaves.
        old: NodeId,
        /// The node that joins.
        new: NodeId,
        /// `host:port` where the new one listens.
        address: String,
    },
}

impl MemberChange {
    /// The node that joins or is promoted, if any.
    #[must_use]
    pub const fn joining_node(&self) -> Option<NodeId> {
        match self {
            Self::Add { node, .. } | Self::Promote { node } | Self::Replace { new: node, .. } => Some(*node),
            Self::Remove { .. } => None,
        }
    }

    /// The node that leaves, if any.
    #[must_use]
    pub const fn leaving_node(&self) -> Option<NodeId> {
        match self {
            Self::Remove { node } | Self::Replace { old: node, .. } => Some(*node),
            Self::Add { .. } | Self::Promote { .. } => None,
        }
    }
}

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add { node, address } => write!(f, "add {node} at {address}"),
            Self::Promote { node } => write!(f, "promote {node}"),
            Self::Remove { node } => write!(f, "remove {node}"),
            Self::Replace { old, new, address } => write!(f, "replace {old} by {new} at {address}"),
        }
    }
}

/// A change with its number.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NumberedChange {
    /// Cluster-wide sequence number.
    pub number: Ordinal,
    /// The requested change.
    pub change: MemberChange,
}

/// Why a change could not be started or ended.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum MemberRefusal {
    /// The cluster was not initialised yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// Another change is in progress.
    #[error("change {} ({}) is under way: wait for it, or cancel it", .under_way.number, .under_way.change)]
    UnderWay {
        /// The change in progress.
        under_way: NumberedChange,
    },
    /// The node ID is retired.
    #[error("{node} was removed, and a number is never used again: give the node a new one, and an empty folder")]
    Retired {
        /// The node.
        node: NodeId,
    },
    /// The node has no valid meta node certificate.
    #[error("{node} has no valid certificate as a meta node: admit one first")]
    NotCertified {
        /// The node.
        node: NodeId,
    },
    /// The address is empty or too long.
    #[error("an address has 1 to {NODE_ADDRESS_BYTES_MAX} bytes, this one has {found}")]
    Address {
        /// Length in bytes.
        found: usize,
    },
    /// A node cannot replace itself.
    #[error("{node} cannot replace itself: give the new node a number of its own")]
    Same {
        /// The node.
        node: NodeId,
    },
    /// No such change is in progress.
    #[error("{}", not_under_way(*.found))]
    NotUnderWay {
        /// The requested change number; zero if none was given.
        found: Ordinal,
    },
    /// A removal cannot be cancelled, because it retires the node ID when it starts.
    #[error("the removal of {node} has started and cannot be cancelled")]
    OnlyForward {
        /// The node that leaves.
        node: NodeId,
    },
    /// The ID belongs to a data node.
    #[error("{node} is or was a data node: give the meta node a number of its own")]
    DataNode {
        /// The node.
        node: NodeId,
    },
}

fn not_under_way(found: Ordinal) -> String {
    if found == Ordinal::default() {
        "no change of the meta nodes is under way".to_owned()
    } else {
        format!("change {found} is not under way")
    }
}

/// Replicated state of membership changes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Members {
    /// The highest change number assigned.
    pub(super) last: Ordinal,
    pub(super) under_way: Option<NumberedChange>,
    /// The last completed change.
    pub(super) done: Option<NumberedChange>,
}

impl Members {
    pub(super) const fn new() -> Self {
        Self { last: Ordinal { generation: Generation(0), number: 0 }, under_way: None, done: None }
    }
}

impl Directory {
    /// Starts a change. Repeating the current or the last completed change returns its number.
    pub(super) fn begin_change(&mut self, change: MemberChange) -> Result<Ordinal, MemberRefusal> {
        if self.cluster.is_none() {
            return Err(MemberRefusal::NotInitialised);
        }
        let same = |stored: &&NumberedChange| stored.change == change;
        if let Some(stored) = self.members.under_way.as_ref().filter(same) {
            return Ok(stored.number);
        }
        if let Some(under_way) = self.members.under_way.clone() {
            return Err(MemberRefusal::UnderWay { under_way });
        }
        if let Some(stored) = self.members.done.as_ref().filter(same) {
            return Ok(stored.number);
        }
        if let Some(node) =
            [change.joining_node(), change.leaving_node()].into_iter().flatten().find(|node| self.is_retired(*node))
        {
            return Err(MemberRefusal::Retired { node });
        }
        // Retiring an ID that has regions would orphan their memory.
        let holds_memory = |node: &NodeId| self.regions_of(*node).next().is_some();
        if let Some(node) = [change.joining_node(), change.leaving_node()].into_iter().flatten().find(holds_memory) {
            return Err(MemberRefusal::DataNode { node });
        }
        if let MemberChange::Replace { old, new, .. } = &change
            && old == new
        {
            return Err(MemberRefusal::Same { node: *old });
        }
        match &change {
            MemberChange::Add { node, address } | MemberChange::Replace { new: node, address, .. } => {
                if !self.is_certified(*node, Role::Meta) {
                    return Err(MemberRefusal::NotCertified { node: *node });
                }
                if self.was_certified(*node, Role::DataNode) {
                    return Err(MemberRefusal::DataNode { node: *node });
                }
                self.announce(*node, address).map_err(|refusal| match refusal {
                    NodeRefusal::NotInitialised => MemberRefusal::NotInitialised,
                    NodeRefusal::Address { found } => MemberRefusal::Address { found },
                    NodeRefusal::Retired { node } => MemberRefusal::Retired { node },
                    NodeRefusal::Untrusted { .. }
                    | NodeRefusal::UnknownNode { .. }
                    | NodeRefusal::Alive { .. }
                    | NodeRefusal::Decommissioned { .. }
                    | NodeRefusal::Label { .. } => MemberRefusal::NotCertified { node: *node },
                })?;
            }
            MemberChange::Remove { node } => self.retire(*node),
            MemberChange::Promote { .. } => {}
        }
        let number = Ordinal { generation: self.generation(), number: self.members.last.number + 1 };
        assert!(number > self.members.last, "change numbers increase");
        self.members.last = number;
        self.members.under_way = Some(NumberedChange { number, change });
        Ok(number)
    }

    /// Marks the change as complete in all groups, or cancels it. Cancelling keeps the completed steps.
    pub(super) fn end_change(&mut self, found: Ordinal, cancelled: bool) -> Result<Ordinal, MemberRefusal> {
        if self.members.done.as_ref().is_some_and(|stored| stored.number == found) && !cancelled {
            return Ok(found);
        }
        let ended = self.members.under_way.take_if(|stored| stored.number == found);
        let Some(ended) = ended else { return Err(MemberRefusal::NotUnderWay { found }) };
        if cancelled {
            if let MemberChange::Remove { node } = ended.change {
                self.members.under_way = Some(ended);
                return Err(MemberRefusal::OnlyForward { node });
            }
            return Ok(found);
        }
        if let Some(node) = ended.change.leaving_node() {
            self.retire(node);
            self.forget_announcement(node);
        }
        self.members.done = Some(ended);
        Ok(found)
    }

    /// Drops all changes at a new generation: the restore or recovery has already set the membership.
    pub(super) fn abandon_change(&mut self) {
        self.members.under_way = None;
        self.members.done = None;
    }

    /// Retires the node ID permanently.
    pub(super) fn retire(&mut self, node: NodeId) {
        if !self.is_retired(node) {
            let changed = self.add_to_feed(Topic::Retired(node), None);
            self.retired.insert(node, changed);
        }
    }

    /// The change in progress.
    #[must_use]
    pub const fn change_under_way(&self) -> Option<&NumberedChange> {
        self.members.under_way.as_ref()
    }

    /// The last change completed in this generation.
    #[must_use]
    pub const fn change_done(&self) -> Option<&NumberedChange> {
        self.members.done.as_ref()
    }

    /// The meta nodes that clients and data nodes may contact: announced and not retired.
    pub fn metas(&self) -> impl Iterator<Item = &super::Node> {
        self.nodes.values().filter(|node| self.is_certified(node.id, Role::Meta) && !self.is_retired(node.id))
    }

    /// Whether the node was removed or forgotten. Its ID is never reused.
    #[must_use]
    pub fn is_retired(&self, node: NodeId) -> bool {
        self.retired.contains_key(&node)
    }

    /// The retired node IDs.
    pub fn retired(&self) -> impl Iterator<Item = NodeId> {
        self.retired.keys().copied()
    }

    /// The retired node IDs with the feed number of each retirement.
    pub(super) fn retired_at(&self) -> impl Iterator<Item = (NodeId, FeedNumber)> {
        self.retired.iter().map(|(node, changed)| (*node, *changed))
    }
}
