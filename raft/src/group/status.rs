//! The status of a group on this node.

use std::collections::BTreeMap;

use openraft::ServerState;

use crate::error::LeaderHint;
use crate::group::fault::Fault;
use crate::group::replica::Cell;
use crate::ids::{GroupId, LogIndex, RaftNodeId, Term};
use crate::types::{LogId, Metrics};

/// A node's role in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Receives the log, does not vote. Also a node that belongs to no group yet.
    Learner,
    /// Votes and follows.
    Follower,
    /// Campaigns for leadership.
    Candidate,
    /// Considers itself leader. Only a read index or a proposal confirms it.
    Leader,
    /// Stopped on this node.
    Stopped,
}

/// One member of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its `host:port`.
    pub addr: String,
    /// Whether it votes; learners do not.
    pub voter: bool,
}

/// A group as this node sees it. Except in `matched`, indexes refer to this node's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// The group.
    pub group: GroupId,
    /// This node.
    pub node: RaftNodeId,
    /// The last known leader.
    pub leader: LeaderHint,
    /// The current term.
    pub term: Term,
    /// This node's role.
    pub role: Role,
    /// The last entry in the log.
    pub last_log: Option<LogIndex>,
    /// The last entry known to be committed.
    pub committed: Option<LogIndex>,
    /// The last entry applied to the machine.
    pub applied: Option<LogIndex>,
    /// The last entry in the newest snapshot.
    pub snapshot: Option<LogIndex>,
    /// The last entry removed from the log.
    pub purged: Option<LogIndex>,
    /// The newest membership in the log, committed or not. In a joint configuration, voters of both sets count.
    pub members: BTreeMap<RaftNodeId, Member>,
    /// Whether that membership is known to be committed and is not a joint configuration.
    pub settled: bool,
    /// The first entry of this node's term as leader. Once it is applied, the machine contains all commits of earlier
    /// leaders. `None` before that, and on other nodes.
    pub leader_since: Option<LogIndex>,
    /// On a leader, the last entry that each other member is known to hold.
    pub matched: BTreeMap<RaftNodeId, Option<LogIndex>>,
    /// Why the group stopped on this node, if it or the node's disk failed.
    pub fault: Option<String>,
}

impl GroupStatus {
    /// `fault` is the host's disk failure, which stops all groups.
    pub(crate) fn new(group: GroupId, metrics: &Metrics, cell: &Cell, fault: Option<&str>) -> Self {
        let members = metrics.membership_config.membership();
        let voters: Vec<u64> = members.voter_ids().collect();
        let addr = |id: u64| members.get_node(&id).map(|node| node.addr.clone());
        let index = |id: &Option<LogId>| id.as_ref().map(|id| LogIndex(id.index()));
        // A newer leader may have called while openraft, waiting for the disk, still shows this node as the leader. The
        // status then shows this node as its follower.
        let successor = cell.newest_leader.successor(metrics);
        let role = match metrics.state {
            _ if successor.is_some() => Role::Follower,
            ServerState::Learner => Role::Learner,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Leader => Role::Leader,
            ServerState::Shutdown => Role::Stopped,
        };
        let fault = Fault::of(fault, cell.faults().first(), &metrics.running_state).map(|fault| fault.why);
        let role = if fault.is_some() || metrics.running_state.is_err() { Role::Stopped } else { role };
        // A stopped leader must not report itself as leader.
        let led = metrics.current_leader.filter(|id| *id != metrics.id || role != Role::Stopped);
        Self {
            group,
            node: RaftNodeId(metrics.id),
            leader: match successor {
                Some(successor) => successor.hint,
                None => led.and_then(|id| addr(id).map(|addr| (RaftNodeId(id), addr))),
            },
            term: Term(metrics.current_term),
            role,
            last_log: metrics.last_log_index.map(LogIndex),
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            members: members
                .nodes()
                .map(|(id, node)| (RaftNodeId(*id), Member { addr: node.addr.clone(), voter: voters.contains(id) }))
                .collect(),
            settled: members.get_joint_config().len() <= 1
                && metrics.membership_config.log_id().as_ref().map(LogId::index)
                    <= metrics.local_committed.as_ref().map(LogId::index),
            leader_since: if role == Role::Leader { cell.term_began(metrics.current_term) } else { None },
            matched: metrics
                .replication
                .iter()
                .flatten()
                .filter(|(id, _)| **id != metrics.id)
                .map(|(id, matched)| (RaftNodeId(*id), index(matched)))
                .collect(),
            fault,
        }
    }
}
