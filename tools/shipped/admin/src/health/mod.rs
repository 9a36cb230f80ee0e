//! Derives the cluster's health and a list of problems from the meta nodes' status replies.
//!
//! - `checkup.rs` runs the full check, which also connects to each data node.
//! - `judge.rs` is its first step, and judges the status replies without I/O.
//! - `disks.rs` describes the problems of disk tiers, and `paths.rs` those of paths and rails.
//! - `clients.rs` describes the meta nodes that clients cannot reach, and expiring credentials.
//! - `largest_users.rs` names the namespace that uses most of a full resource.
//! - `budget.rs` judges the use of the metadata budget.
//! - `objects.rs` fetches and interprets the counts of objects.
//! - `weights.rs` describes lost versions of live weights, and their servers.
//! - `outsiders.rs` diagnoses meta nodes that reply but take no part in the cluster.
//!
//! A data node is *late* if it still counts as alive, but has been silent for long enough to report. The directory
//! declares it dead only after the whole *liveness timeout*, `node_silence_ms`.

mod budget;
pub(super) mod checkup;
mod clients;
mod disks;
mod judge;
mod largest_users;
pub(super) mod objects;
pub(super) mod outsiders;
mod paths;
pub(super) mod weights;

use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use serde::Serialize;
use std::collections::BTreeSet;

/// The role of a group whose disk or log failed on a node.
const STOPPED: &str = "stopped";

/// The fewest voters that keep a majority when one fails.
const VOTERS_MIN: usize = 3;

/// A data node is late after this many tenths of the liveness timeout. By default that is three heartbeats (3 s of 10
/// s), so one lost heartbeat has no effect.
const LATE_TENTHS: u64 = 3;
/// Lower bound of the lateness threshold.
const LATE_MS_MIN: u64 = 1_000;

/// Milliseconds without a heartbeat after which a data node is late, given the directory leader's status.
#[must_use]
pub fn late_after_ms(directory: &v1::StatusReply) -> u64 {
    (directory.node_silence_ms / 10 * LATE_TENTHS).max(LATE_MS_MIN)
}

/// The overall health of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// No problem was found.
    Healthy,
    /// The cluster serves requests, but has a fault or tolerates no failure.
    Degraded,
    /// A group has no leader and accepts no writes, or a namespace has too few data nodes in use.
    Unavailable,
}

/// The health of a cluster, with the reasons.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Health {
    /// The overall state.
    pub state: State,
    /// One sentence per problem.
    pub problems: Vec<String>,
}

/// How many voters of a group confirm a leader. A leader that lost its majority still reports itself as leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Support {
    /// The voters, as the leader knows them.
    pub voters: usize,
    /// The voters that replied and name it as their leader, itself included.
    pub following: usize,
}

impl Support {
    /// Counts the support for `leader` in `group` among these replies. Returns `None` if the leader has not replied for
    /// that group, so that its voters are unknown.
    #[must_use]
    pub fn of(replies: &[&v1::StatusReply], group: u32, leader: NodeId) -> Option<Self> {
        let replicas =
            || replies.iter().filter_map(|reply| Some((reply.node, reply.groups.iter().find(|it| it.group == group)?)));
        if !replicas().any(|(node, _)| node == leader.0) {
            return None;
        }
        let voters: BTreeSet<u64> = replicas()
            .filter(|(node, _)| *node == leader.0)
            .flat_map(|(_, it)| it.members.iter().copied().filter(|node| !it.learners.contains(node)))
            .collect();
        let following =
            replicas().filter(|(node, it)| voters.contains(node) && it.leader == leader.0 && it.role != STOPPED);
        Some(Self { voters: voters.len(), following: following.count() })
    }

    /// Whether the leader can commit.
    #[must_use]
    pub const fn is_majority(self) -> bool {
        self.following * 2 > self.voters
    }
}

#[cfg(test)]
mod tests;
