//! What this meta node has heard from the data nodes.
//!
//! Every meta node receives all heartbeats and keeps their times in memory. A silence of half the timeout excludes a node
//! from new grants. `judge.rs` decides on deaths.

use crate::{
    datanodes::{
        cache_disks::CacheDisks,
        client_reports::ClientReports,
        disks::MissingDisks,
        duplicates::Duplicates,
        judge::{Findings, Silences},
        pace::UsualPace,
        paths::PathReports,
        refused_starts::RefusedStarts,
    },
    replica::hosted::Hosted,
};
use parking_lot::Mutex;
use quarry_meta_state::Directory;
use quarry_proto::v1::{self, journal_status::State};
use quarry_wire::{certificate::Role, ids::NodeId, units::millis};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// A data node's latest report about its journal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum JournalReport {
    /// This process has no report yet.
    Pending,
    Status(v1::JournalStatus),
}

impl JournalReport {
    /// The status of a journal that accepts pages while it has room.
    pub(crate) fn writable(&self) -> Option<&v1::JournalStatus> {
        match self {
            Self::Status(status) if matches!(status.state(), State::Writable | State::Slow) && !status.is_volatile => {
                Some(status)
            }
            Self::Status(_) | Self::Pending => None,
        }
    }
}

/// The latest signs of life of one data node.
#[derive(Clone, Copy)]
struct Heard {
    /// The last heartbeat or registration, or else when this process first saw the node up.
    last: Instant,
    /// The last three heartbeats, the oldest first.
    heartbeats: [Option<Instant>; 3],
    /// Whether the node has deregistered since.
    has_stopped: bool,
}

impl Heard {
    const fn since(last: Instant) -> Self {
        Self { last, heartbeats: [None; 3], has_stopped: false }
    }
}

/// The time of each data node's last heartbeat to this process, and the status of its journal.
pub(crate) struct NodeLiveness {
    heard: Mutex<BTreeMap<NodeId, Heard>>,
    /// The nodes with a registration in flight.
    registering: Mutex<BTreeSet<NodeId>>,
    journals: Mutex<BTreeMap<NodeId, JournalReport>>,
    usual_pace: UsualPace,
    pub(crate) paths: PathReports,
    pub(crate) client_reports: ClientReports,
    pub(crate) cache_disks: CacheDisks,
    pub(crate) missing_disks: MissingDisks,
    pub(crate) duplicates: Duplicates,
    pub(crate) refused_starts: RefusedStarts,
    findings: Mutex<Findings>,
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
        let (heard, registering, journals, cache_disks, missing_disks, duplicates, findings) = Default::default();
        let paths = PathReports::new(now);
        Self {
            heard,
            registering,
            journals,
            usual_pace: UsualPace::default(),
            paths,
            client_reports: ClientReports::new(now),
            cache_disks,
            missing_disks,
            duplicates,
            refused_starts: RefusedStarts::default(),
            findings,
            started: now,
            silence,
        }
    }

    /// The silence after which a data node is normally declared dead.
    pub(crate) const fn timeout(&self) -> Duration {
        self.silence
    }

    /// Covers a registration, which brings a region up before it counts as a heartbeat. It cannot count earlier: a
    /// process that is refused again and again would keep its predecessor's regions up.
    ///
    /// The caller serializes the registrations of a node.
    pub(crate) fn registering(&self, node: NodeId) -> Registering<'_> {
        self.registering.lock().insert(node);
        self.paths.forget(node);
        Registering { liveness: self, node }
    }

    /// Records a heartbeat of a registered node.
    pub(crate) fn record_heartbeat(&self, node: NodeId, now: Instant) {
        let mut heard = self.heard.lock();
        let [_, second_last, last] = heard.get(&node).map_or([None; 3], |it| it.heartbeats);
        heard.insert(node, Heard { heartbeats: [second_last, last, Some(now)], ..Heard::since(now) });
    }

    /// Records a registration. It ends the silence, but is no heartbeat that the other meta nodes have missed.
    pub(crate) fn record_registration(&self, node: NodeId, now: Instant) {
        self.heard.lock().insert(node, Heard::since(now));
    }

    /// Records that `node` has stopped in order.
    pub(crate) fn record_stop(&self, node: NodeId, now: Instant) {
        self.heard.lock().insert(node, Heard { has_stopped: true, ..Heard::since(now) });
    }

    pub(crate) fn has_stopped(&self, node: NodeId) -> bool {
        self.heard.lock().get(&node).is_some_and(|it| it.has_stopped)
    }

    /// The result of the failure detector's latest check.
    pub(crate) fn findings(&self) -> Findings {
        self.findings.lock().clone()
    }

    /// Returns the previous findings.
    pub(crate) fn replace_findings(&self, findings: Findings) -> Findings {
        std::mem::replace(&mut *self.findings.lock(), findings)
    }

    /// Records the journal status of a registered node.
    pub(crate) fn record_journal(&self, node: NodeId, status: Option<v1::JournalStatus>) {
        self.journals.lock().insert(node, status.map_or(JournalReport::Pending, JournalReport::Status));
    }

    pub(crate) fn journal_report(&self, node: NodeId) -> JournalReport {
        self.journals.lock().get(&node).cloned().unwrap_or(JournalReport::Pending)
    }

    /// The latest journal status of `node`, if it has reported one.
    pub(crate) fn journal(&self, node: NodeId) -> Option<v1::JournalStatus> {
        match self.journal_report(node) {
            JournalReport::Status(status) => Some(status),
            JournalReport::Pending => None,
        }
    }

    /// The median pace of the journals that can receive pages.
    pub(crate) fn usual_pace(&self, now: Instant) -> v1::JournalPace {
        self.usual_pace.get(now, || {
            let pace_of = |(node, report): (&NodeId, &JournalReport)| Some((*node, report.writable()?.pace?));
            let paces: Vec<_> = self.journals.lock().iter().filter_map(pace_of).collect();
            let silent = self.avoided(paces.iter().map(|(node, _)| *node), now);
            paces.into_iter().filter(|(node, _)| !silent.contains(node)).map(|(_, pace)| pace).collect()
        })
    }

    /// The time since the last heartbeat of `node`, or since startup if there was none.
    pub(crate) fn silent_for(&self, node: NodeId, now: Instant) -> Duration {
        now.saturating_duration_since(self.heard.lock().get(&node).map_or(self.started, |it| it.last))
    }

    /// The data nodes that new grants must avoid: silent, revoked, or unreachable for the caller.
    pub(crate) fn unusable_nodes(&self, directory: &Hosted<Directory>, unreachable: &[u64]) -> BTreeSet<NodeId> {
        let mut avoided = directory.read(|directory| {
            let up = directory.live_data_nodes();
            let mut avoided = self.avoided(up, Instant::now());
            if directory.revocations().is_some() {
                // A node without a valid certificate cannot attest a commit.
                let nodes = directory.live_data_nodes();
                avoided.extend(nodes.filter(|node| !directory.is_certified(*node, Role::DataNode)));
            }
            avoided
        });
        avoided.extend(unreachable.iter().copied().map(NodeId));
        avoided
    }

    /// The nodes that have been silent for more than half the timeout.
    fn avoided(&self, nodes: impl Iterator<Item = NodeId>, now: Instant) -> BTreeSet<NodeId> {
        let mut heard = self.heard.lock();
        // A node without any heartbeat may have just joined, so its timer starts now.
        let mut silent =
            |node: &NodeId| now.saturating_duration_since(heard.entry(*node).or_insert_with(|| Heard::since(now)).last);
        nodes.filter(|node| silent(node) > self.silence / 2).collect()
    }

    /// The reply to `Silences`.
    pub(crate) fn report(&self, directory: &Directory, now: Instant) -> v1::SilencesReply {
        let nodes = self.silences(directory, now).into_values().collect();
        v1::SilencesReply { generation: directory.generation().0, nodes, wall_ms: 0, capacity: None }
    }

    /// The silence at `now` of each node that is up. It is zero for a node that was heard later, or is registering.
    pub(crate) fn silences(&self, directory: &Directory, now: Instant) -> Silences {
        let up = directory.live_data_nodes();
        up.map(|node| (node.0, self.silence_of(node, now))).collect()
    }

    fn silence_of(&self, node: NodeId, now: Instant) -> v1::Silence {
        // In this order, because a registration is recorded before it ends.
        let is_registering = self.registering.lock().contains(&node);
        let heard = *self.heard.lock().entry(node).or_insert_with(|| Heard::since(now));
        let age = |at: Instant| millis(now.saturating_duration_since(at));
        let silent_ms = if is_registering { 0 } else { age(heard.last) };
        v1::Silence { node: node.0, silent_ms, third_last_ms: heard.heartbeats[0].map(age) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn only_heartbeats_show_that_a_node_is_heard_steadily() {
        let start = Instant::now();
        let (liveness, node) = (NodeLiveness::new(SILENCE, start), NodeId(1));
        liveness.record_registration(node, start);
        for (second, expected) in [(1, None), (2, None), (3, Some(2_000)), (9, Some(7_000))] {
            let now = start + Duration::from_secs(second);
            liveness.record_heartbeat(node, now);
            assert_eq!(liveness.silence_of(node, now), v1::Silence { node: 1, silent_ms: 0, third_last_ms: expected });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_not_declared_dead_during_its_registration() {
        let start = Instant::now();
        let (liveness, node) = (NodeLiveness::new(SILENCE, start), NodeId(1));
        liveness.record_heartbeat(node, start);
        let registering = liveness.registering(node);
        assert_eq!(liveness.silence_of(node, start + SILENCE).silent_ms, 0);
        drop(registering);
        assert_eq!(liveness.silence_of(node, start + SILENCE).silent_ms, 10_000, "a refused one is no heartbeat");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_nodes_do_not_set_the_usual_pace() {
        let start = Instant::now();
        let liveness = NodeLiveness::new(SILENCE, start);
        for (node, mib_us, heard_at) in
            [(1, 5, start), (2, 5, start), (3, 900, start + SILENCE), (4, 950, start + SILENCE)]
        {
            let pace = Some(v1::JournalPace { small_write_us: 0, mib_us });
            let status = v1::JournalStatus { state: State::Writable.into(), pace, ..Default::default() };
            liveness.record_heartbeat(NodeId(node), heard_at);
            liveness.record_journal(NodeId(node), Some(status));
        }
        assert_eq!([start, start + SILENCE].map(|now| liveness.usual_pace(now).mib_us), [5, 900]);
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
