//! Failure detection for data nodes.
//!
//! Every meta node receives all heartbeats and keeps their times in memory. The directory's leader declares a node dead
//! after `node_silence` without a heartbeat, but only once it has led for twice that long, so every node gets a full
//! timeout after an election. A shorter silence only excludes a node from new grants.

use crate::{
    datanodes::{disks::MissingDisks, duplicates::Duplicates},
    groups::hosted::{Hosted, PROPOSAL_TIMEOUT},
};
use parking_lot::Mutex;
use quarry_meta_state::{
    Directory,
    directory::{DirectoryCommand, DirectoryOutcome},
};
use quarry_proto::v1::{self, journal_status::State};
use quarry_raft::Term;
use quarry_wire::{certificate::Role, ids::NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// A data node's latest report about its journal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum JournalReport {
    /// This process has no report yet.
    Pending,
    /// The node's build has no journal.
    Absent,
    Status(v1::JournalStatus),
}

impl JournalReport {
    /// The status of a journal that accepts pages while it has room.
    pub(crate) fn writable(&self) -> Option<&v1::JournalStatus> {
        match self {
            Self::Status(status) if matches!(status.state(), State::Writable | State::Slow) => Some(status),
            Self::Status(_) | Self::Pending | Self::Absent => None,
        }
    }
}

/// The time of each data node's last heartbeat to this process, and the status of its journal.
pub(crate) struct NodeLiveness {
    last_heartbeat: Mutex<BTreeMap<NodeId, Instant>>,
    /// The nodes with a registration in flight.
    registering: Mutex<BTreeSet<NodeId>>,
    journals: Mutex<BTreeMap<NodeId, JournalReport>>,
    pub(crate) missing_disks: MissingDisks,
    pub(crate) duplicates: Duplicates,
    started: Instant,
    silence: Duration,
}

/// Keeps a node from being declared dead until dropped.
pub(crate) struct Registering<'a> {
    liveness: &'a NodeLiveness,
    node: NodeId,
}

impl Drop for Registering<'_> {
    fn drop(&mut self) {
        self.liveness.registering.lock().remove(&self.node);
    }
}

impl NodeLiveness {
    pub(crate) fn new(silence: Duration, now: Instant) -> Self {
        let (last_heartbeat, registering, journals, missing_disks, duplicates) = Default::default();
        Self { last_heartbeat, registering, journals, missing_disks, duplicates, started: now, silence }
    }

    /// Covers a registration, which brings a region up before it counts as a heartbeat. It cannot count earlier: a
    /// process that is refused again and again would keep its predecessor's regions up.
    ///
    /// The caller serializes the registrations of a node.
    pub(crate) fn registering(&self, node: NodeId) -> Registering<'_> {
        self.registering.lock().insert(node);
        Registering { liveness: self, node }
    }

    /// Records a heartbeat of a registered node.
    pub(crate) fn record_heartbeat(&self, node: NodeId, now: Instant) {
        self.last_heartbeat.lock().insert(node, now);
    }

    /// Records the journal status of a registered node. Older builds send none.
    pub(crate) fn record_journal(&self, node: NodeId, status: Option<v1::JournalStatus>) {
        self.journals.lock().insert(node, status.map_or(JournalReport::Absent, JournalReport::Status));
    }

    pub(crate) fn journal_report(&self, node: NodeId) -> JournalReport {
        self.journals.lock().get(&node).cloned().unwrap_or(JournalReport::Pending)
    }

    /// The latest journal status of `node`, if it has reported one.
    pub(crate) fn journal(&self, node: NodeId) -> Option<v1::JournalStatus> {
        match self.journal_report(node) {
            JournalReport::Status(status) => Some(status),
            JournalReport::Pending | JournalReport::Absent => None,
        }
    }

    /// The time since the last heartbeat of `node`, or since startup if there was none.
    pub(crate) fn silent_for(&self, node: NodeId, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_heartbeat.lock().get(&node).copied().unwrap_or(self.started))
    }

    /// The data nodes that new grants must avoid: silent, revoked, or unreachable for the caller.
    pub(crate) fn unusable_nodes(&self, directory: &Hosted<Directory>, unreachable: &[u64]) -> BTreeSet<NodeId> {
        let mut avoided = directory.read(|directory| {
            let up = directory.regions().filter(|it| it.state.up).map(|it| it.state.region.node);
            let mut avoided = self.avoided(up, Instant::now());
            if directory.revocations().is_some() {
                // A node without a valid certificate cannot attest a commit.
                let nodes = directory.regions().filter(|it| it.state.up).map(|it| it.state.region.node);
                avoided.extend(nodes.filter(|node| !directory.is_certified(*node, Role::DataNode)));
            }
            avoided
        });
        avoided.extend(unreachable.iter().copied().map(NodeId));
        avoided
    }

    /// The nodes that have been silent for more than half the timeout.
    fn avoided(&self, nodes: impl Iterator<Item = NodeId>, now: Instant) -> BTreeSet<NodeId> {
        let mut last_heartbeat = self.last_heartbeat.lock();
        // A node without any heartbeat may have just joined, so its timer starts now.
        let mut silent = |node: &NodeId| now.saturating_duration_since(*last_heartbeat.entry(*node).or_insert(now));
        nodes.filter(|node| silent(node) > self.silence / 2).collect()
    }

    /// Whether a leader elected at `since` may declare `node` dead at `now`.
    fn is_dead(&self, node: NodeId, since: Instant, now: Instant) -> bool {
        // The grace period is a second timeout: heartbeats continue during an election, but a node may have to find the
        // new leader first.
        let is_after_grace = now.saturating_duration_since(since) > 2 * self.silence;
        is_after_grace && !self.registering.lock().contains(&node) && self.silent_for(node, now) > self.silence
    }

    /// Declares silent nodes dead while this node leads the directory. Runs until dropped.
    pub(crate) async fn declare_dead_nodes(self: Arc<Self>, directory: Arc<Hosted<Directory>>) {
        let mut leadership: Option<(Term, Instant)> = None;
        loop {
            sleep(self.silence / 8).await;
            let now = Instant::now();
            leadership = match (directory.leads(), leadership) {
                (Ok(term), Some(leadership)) if leadership.0 == term => Some(leadership),
                (Ok(term), _) => Some((term, now)),
                (Err(_), _) => None,
            };
            let Some((_, since)) = leadership else { continue };
            let dead: Vec<DirectoryCommand> = directory.read(|directory| {
                let up: BTreeSet<NodeId> =
                    directory.regions().filter(|it| it.state.up).map(|it| it.state.region.node).collect();
                let dead = up.into_iter().filter(|node| self.is_dead(*node, since, now));
                dead.filter_map(|node| directory.plan_death(node)).collect()
            });
            for command in dead {
                match directory.propose(command, Instant::now() + PROPOSAL_TIMEOUT).await.map(|done| done.outcome) {
                    Ok(DirectoryOutcome::Dead(Ok(regions))) => tracing::warn!(?regions, "declared dead"),
                    Ok(other) => tracing::warn!(outcome = ?other, "declare-dead command not applied"),
                    Err(refusal) => tracing::debug!(%refusal, "declare-dead command not applied"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_waits_two_timeouts_before_declaring_a_node_dead() {
        let start = Instant::now();
        let liveness = NodeLiveness::new(SILENCE, start);
        let (alive, silent) = (NodeId(1), NodeId(2));
        let elected = start + 100 * SILENCE;
        let later = elected + 2 * SILENCE;
        liveness.record_heartbeat(alive, later);
        assert!(!liveness.is_dead(silent, elected, later), "the leader is too new");
        let after_grace = later + Duration::from_millis(1);
        assert!(liveness.is_dead(silent, elected, after_grace));
        assert!(!liveness.is_dead(alive, elected, after_grace));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_not_declared_dead_during_its_registration() {
        let start = Instant::now();
        let liveness = NodeLiveness::new(SILENCE, start);
        let (node, later) = (NodeId(1), start + 100 * SILENCE);
        let registering = liveness.registering(node);
        assert!(!liveness.is_dead(node, start, later));
        assert!(liveness.is_dead(NodeId(2), start, later));
        drop(registering);
        assert!(liveness.is_dead(node, start, later), "a refused registration is no heartbeat");
    }

    #[tokio::test(start_paused = true)]
    async fn a_newly_seen_node_is_not_avoided() {
        let start = Instant::now();
        let liveness = NodeLiveness::new(SILENCE, start);
        let nodes = [NodeId(1), NodeId(2)];
        assert!(liveness.avoided(nodes.into_iter(), start).is_empty());
        let later = start + SILENCE;
        liveness.record_heartbeat(NodeId(1), later);
        assert_eq!(liveness.avoided(nodes.into_iter(), later), BTreeSet::from([NodeId(2)]));
        assert!(liveness.avoided([NodeId(3)].into_iter(), later).is_empty(), "the node has just joined");
    }
}
