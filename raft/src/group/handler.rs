//! The peer-facing side of a group: forwards peer calls and snapshots to openraft, sends heartbeats, and campaigns when
//! the leader times out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::config::Timing;
use crate::group::Node;
use crate::group::divergence::contradiction;
use crate::group::election_order::{campaign_delay, election_rank};
use crate::group::fault::{Fault, FaultCause};
use crate::group::replica::Cell;
use crate::ids::GroupId;
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::transport::messages::{AppendReply, VoteCall, decode, encode};
use crate::transport::{Boxed, PeerHandler, pb, poll_once};
use crate::types::{LogId, Metrics, Snapshot, Types, Vote, term_of};

/// Tracks when a leader last contacted this node.
#[derive(Clone)]
pub(crate) struct LeaderContact {
    group_started: Instant,
    last_append: Arc<Mutex<Option<Instant>>>,
}

impl LeaderContact {
    pub(crate) fn new() -> Self {
        Self { group_started: Instant::now(), last_append: Arc::default() }
    }

    fn record(&self) {
        *self.last_append.lock() = Some(Instant::now());
    }

    pub(crate) fn silence(&self) -> Duration {
        let last_append = *self.last_append.lock();
        last_append.unwrap_or(self.group_started).elapsed()
    }

    /// The time since the last contact; `None` if there was none since the group started.
    pub(crate) fn last(&self) -> Option<Duration> {
        self.last_append.lock().map(|last| last.elapsed())
    }
}

/// The [`PeerHandler`] of a running group.
pub(crate) struct GroupHandler {
    pub(crate) raft: Node,
    pub(crate) cell: Arc<Cell>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) leader_contact: LeaderContact,
    pub(crate) group: GroupId,
    pub(crate) timing: Timing,
    /// Whether this node may start elections.
    pub(crate) may_campaign: Arc<AtomicBool>,
    /// When `campaign_if_due` last started an election.
    pub(crate) last_campaign: Mutex<Option<Instant>>,
}

impl GroupHandler {
    /// Starts an election if the leader has been silent for this node's campaign delay. The followers have a fixed
    /// order, and each waits one heartbeat longer than the one before it, so that they do not split the vote.
    fn campaign_if_due(&self, metrics: &Metrics, silence: Duration) {
        if silence <= self.timing.election_max || !self.may_campaign.load(Ordering::SeqCst) {
            return;
        }
        // No known leader means that an election is already in progress.
        let Some(leader) = metrics.current_leader else { return };
        let voters = metrics.membership_config.membership().voter_ids();
        let Some(rank) = election_rank(self.group, voters, leader, metrics.id) else { return };
        let mut last_campaign = self.last_campaign.lock();
        if silence >= campaign_delay(self.timing, rank)
            && last_campaign.is_none_or(|before| before.elapsed() >= self.timing.election_min)
        {
            *last_campaign = Some(Instant::now());
            if let Some(Err(fatal)) = poll_once(self.raft.trigger().elect(true)) {
                tracing::debug!(%fatal, "cannot trigger an election");
            }
        }
    }
}

/// Removes a commit position that is from a later term than the request's vote.
///
/// A peer with openraft 0.10.0-alpha.37 that was deposed and re-elected can send its old vote with its new position. The
/// follower would then commit all its entries of the old term, including those that the later term has replaced.
fn without_later_term_commit(mut request: AppendEntriesRequest<Types>) -> AppendEntriesRequest<Types> {
    request.leader_commit.take_if(|commit| term_of(commit) > request.vote.leader_id.term);
    request
}

/// Fails the group if `entries` of the leader with `vote` contradict its committed log, before openraft sees them.
fn check_history(
    raft: &Node,
    cell: &Cell,
    vote: &Vote,
    entries: impl IntoIterator<Item = LogId>,
) -> Result<(), pb::Reason> {
    let metrics = raft.metrics();
    let (term, committed) = {
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.local_committed)
    };
    let Some(committed) = committed else { return Ok(()) };
    let Some(entry) = contradiction((term, committed), vote.leader_id.term, entries) else { return Ok(()) };
    let describe = |id: LogId| format!("entry {} of term {}", id.index(), term_of(&id));
    let why = format!("the leader's {} contradicts the committed {}", describe(entry), describe(committed));
    cell.faults().record(Fault::new(FaultCause::Diverged, why));
    Err(pb::Reason::Stopped)
}

impl PeerHandler for GroupHandler {
    fn call(&self, kind: pb::Kind, body: Bytes) -> Boxed<Result<Bytes, pb::Reason>> {
        fn answer<T: Serialize, E>(answer: Result<T, E>) -> Result<Bytes, pb::Reason> {
            encode(&answer.map_err(|_| pb::Reason::Stopped)?).map_err(|_| pb::Reason::Malformed)
        }
        let raft = self.raft.clone();
        let cell = Arc::clone(&self.cell);
        if kind == pb::Kind::Append {
            self.leader_contact.record();
        }
        Box::pin(async move {
            let malformed = |_| pb::Reason::Malformed;
            match kind {
                pb::Kind::Append => {
                    let request: AppendEntriesRequest<Types> = decode(&body).map_err(malformed)?;
                    let request = without_later_term_commit(request);
                    let entries = request.entries.iter().map(|entry| entry.log_id);
                    let leader_positions = request.prev_log_id.into_iter().chain(entries).chain(request.leader_commit);
                    check_history(&raft, &cell, &request.vote, leader_positions)?;
                    cell.newest_leader.record(request.vote);
                    answer(raft.append_entries(request).await.map(AppendReply::from))
                }
                pb::Kind::Vote | pb::Kind::PreVote => {
                    let call: VoteCall = decode(&body).map_err(malformed)?;
                    let request = call.into_request(raft.metrics().borrow_watched().vote);
                    answer(if kind == pb::Kind::Vote { raft.vote(request).await } else { raft.pre_vote(request).await })
                }
                pb::Kind::TransferLeader => {
                    let request: TransferLeaderRequest<Types> = decode(&body).map_err(malformed)?;
                    answer(raft.handle_transfer_leader(request).await)
                }
                pb::Kind::Unspecified => Err(pb::Reason::Malformed),
            }
        })
    }

    fn tick(&self) {
        let metrics = self.raft.metrics();
        let leads = metrics.borrow_watched().state == openraft::ServerState::Leader;
        if !leads {
            if let Some(silence) = self.leader_contact.last() {
                self.campaign_if_due(&metrics.borrow_watched(), silence);
            }
            return;
        }
        // A core too busy to accept the trigger is sending entries, which also act as heartbeats.
        if let Some(Err(fatal)) = poll_once(self.raft.trigger().heartbeat()) {
            tracing::debug!(%fatal, "cannot trigger a heartbeat");
        }
    }

    fn snapshots(&self) -> Arc<Snapshots> {
        Arc::clone(&self.snapshots)
    }

    fn install(&self, vote: Vote, snapshot: SnapshotFile) -> Boxed<Result<Bytes, pb::Reason>> {
        let raft = self.raft.clone();
        let cell = Arc::clone(&self.cell);
        Box::pin(async move {
            check_history(&raft, &cell, &vote, snapshot.meta().last_log_id)?;
            let snapshot = Snapshot { meta: snapshot.meta().clone(), snapshot };
            let installed = raft.install_full_snapshot(vote, snapshot).await.map_err(|_| pb::Reason::Stopped)?;
            encode(&installed).map_err(|_| pb::Reason::Malformed)
        })
    }

    fn is_blank(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.last_log_index.is_none() && metrics.membership_config.log_id().is_none()
    }

    fn stop(&self) -> Boxed<()> {
        let raft = self.raft.clone();
        Box::pin(async move {
            if let Err(error) = raft.shutdown().await {
                tracing::warn!(%error, "group had failed before shutdown");
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fs::File;
    use std::io;

    use openraft::{BasicNode, EntryPayload, Membership};

    use super::*;
    use crate::config::{DiskSync, HostConfig};
    use crate::group::Group;
    use crate::host::Host;
    use crate::ids::{LogIndex, RaftNodeId};
    use crate::machine::{Machine, SnapshotWriter};
    use crate::types::{Command, Entry, StoredMembership, log_id};

    const GROUP: GroupId = GroupId(1);
    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Counts commands; the count is its state.
    #[derive(Clone, Default)]
    struct Counter(u64);

    impl Machine for Counter {
        type Outcome = ();

        fn apply(&mut self, _: LogIndex, command: &[u8]) {
            assert_ne!(command, b"unknown", "a command that this build does not know");
            self.0 += 1;
        }

        fn snapshot(&self) -> Box<dyn SnapshotWriter> {
            Box::new(State(self.0.to_le_bytes().to_vec()))
        }

        fn restore(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
            let mut bytes = [0; 8];
            input.read_exact(&mut bytes)?;
            self.0 = u64::from_le_bytes(bytes);
            Ok(())
        }

        fn hash(&self) -> [u8; 32] {
            [0; 32]
        }
    }

    struct State(Vec<u8>);

    impl SnapshotWriter for State {
        fn write_to(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
            out.write_all(&self.0)
        }
    }

    /// A disk that can break.
    #[derive(Default)]
    struct Disk(AtomicBool);

    impl DiskSync for Disk {
        fn sync_data(&self, file: &File) -> io::Result<()> {
            if self.0.load(Ordering::SeqCst) { Err(io::Error::other("no medium")) } else { file.sync_data() }
        }
    }

    /// A node whose leader, node 2 in term 1, is played by the test.
    struct Follower {
        dir: tempfile::TempDir,
        disk: Arc<Disk>,
        host: Host,
        group: Group<Counter>,
        handler: Arc<dyn PeerHandler>,
        vote: Vote,
        members: Membership<u64, BasicNode>,
    }

    impl Follower {
        async fn start() -> Self {
            let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(Disk::default()));
            let config = HostConfig {
                disk: Arc::clone(&disk) as Arc<dyn DiskSync>,
                log_cache_bytes: 8 << 20,
                ..HostConfig::new(RaftNodeId(1), dir.path().join("node"))
            };
            let host = Host::open(config).await.unwrap();
            let group = host.start_group(GROUP, Counter::default()).await.unwrap();
            let handler = host.handler(GROUP).unwrap();
            let nodes = BTreeMap::from([1, 2, 3].map(|id| (id, BasicNode::new("127.0.0.1:1"))));
            let members = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
            Self { dir, disk, host, group, handler, vote: Vote::new_committed(1, 2), members }
        }

        /// Appends the entries `from..to`; all below `committed` are committed.
        fn append(
            &self,
            from: u64,
            to: u64,
            committed: u64,
            command: &'static [u8],
        ) -> Boxed<Result<Bytes, pb::Reason>> {
            let entry = |index| Entry {
                log_id: log_id(1, index),
                payload: match index {
                    0 => EntryPayload::Membership(self.members.clone()),
                    _ => EntryPayload::Normal(Command(Bytes::from_static(command))),
                },
            };
            let request: AppendEntriesRequest<Types> = AppendEntriesRequest {
                vote: self.vote,
                prev_log_id: from.checked_sub(1).map(|before| log_id(1, before)),
                entries: (from..to).map(entry).collect(),
                leader_commit: committed.checked_sub(1).map(|last| log_id(1, last)),
            };
            self.handler.call(pb::Kind::Append, encode(&request).unwrap())
        }

        /// Installs a snapshot of `state` that ends at index `last`.
        fn install(&self, last: u64, state: &[u8]) -> Boxed<Result<Bytes, pb::Reason>> {
            let elsewhere = Snapshots::open(self.dir.path().join("leader"), GROUP, None).unwrap();
            let members = StoredMembership::new(Some(log_id(1, 0)), self.members.clone());
            let snapshot = elsewhere.write(Some(&log_id(1, last)), &members, Box::new(State(state.to_vec()))).unwrap();
            self.handler.install(self.vote, snapshot)
        }

        /// Waits for a fault whose message contains `why`, and returns its cause.
        async fn fault(&self, why: &str) -> FaultCause {
            let mut watch = self.group.watch();
            let reported = tokio::time::timeout(TIMEOUT, watch.wait_for(|status| status.fault.is_some())).await;
            let status = reported.expect("a fault is reported").unwrap().clone();
            assert!(status.fault.as_ref().is_some_and(|reported| reported.contains(why)), "{:?}", status.fault);
            assert_eq!((status.role, self.group.leads()), (crate::group::status::Role::Stopped, None));
            self.group.fault().unwrap().cause
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_old_vote_with_a_later_terms_commit_commits_nothing() {
        let follower = Follower::start().await;
        follower.append(0, 4, 2, b"replaced in term 3").await.unwrap();
        let append = async |term, prev_log_id, entries, commit| {
            let vote = Vote::new_committed(term, 2);
            let request = AppendEntriesRequest::<Types> { vote, prev_log_id, entries, leader_commit: Some(commit) };
            follower.handler.call(pb::Kind::Append, encode(&request).unwrap()).await.unwrap();
        };
        append(1, Some(log_id(1, 3)), Vec::new(), log_id(3, 4)).await;
        let blanks = (2..=4).map(|index| Entry { log_id: log_id(3, index), payload: EntryPayload::Blank });
        append(3, Some(log_id(1, 1)), blanks.collect(), log_id(3, 4)).await;
        let mut watch = follower.group.watch();
        let applied = watch.wait_for(|status| status.applied == Some(LogIndex(4)) || status.fault.is_some());
        assert_eq!(tokio::time::timeout(TIMEOUT, applied).await.unwrap().unwrap().fault, None);
        assert_eq!(follower.group.with(|counter, _| counter.0), 1, "only entry 1 is a committed command");
        follower.host.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_that_lacks_committed_entries_stops_the_group_and_changes_nothing() {
        let follower = Follower::start().await;
        follower.append(0, 5, 5, b"").await.unwrap();
        let mut watch = follower.group.watch();
        let applied = watch.wait_for(|status| status.applied == Some(LogIndex(4)));
        drop(tokio::time::timeout(TIMEOUT, applied).await.unwrap().unwrap());
        // The two other nodes were rolled back to entry 1, and have elected a leader.
        let request = AppendEntriesRequest::<Types> {
            vote: Vote::new_committed(2, 3),
            prev_log_id: Some(log_id(1, 1)),
            entries: (2..=5).map(|index| Entry { log_id: log_id(2, index), payload: EntryPayload::Blank }).collect(),
            leader_commit: Some(log_id(2, 5)),
        };
        follower.handler.call(pb::Kind::Append, encode(&request).unwrap()).await.unwrap_err();
        let why = "entry 2 of term 2 contradicts the committed entry 4 of term 1";
        assert_eq!(follower.fault(why).await, FaultCause::Diverged);
        assert_eq!(follower.group.with(|counter, index| (counter.0, index)), (4, LogIndex(4)));
        follower.host.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_group_reports_the_cause() {
        let disk = Follower::start().await;
        disk.disk.0.store(true, Ordering::SeqCst);
        disk.append(0, 2, 0, b"").await.unwrap_err();
        assert_eq!(disk.fault("no medium").await, FaultCause::Disk);

        let machine = Follower::start().await;
        machine.append(0, 2, 2, b"unknown").await.unwrap();
        assert_eq!(machine.fault("apply entry 1: ").await, FaultCause::Panic);

        let core = Follower::start().await;
        core.append(0, 2, 2, b"").await.unwrap();
        core.group.end_core_by_panic().await;
        assert_eq!(core.fault("panicked").await, FaultCause::Panic);

        let state = Follower::start().await;
        state.install(5, b"short").await.unwrap_err();
        assert_eq!(state.fault("cannot read the state").await, FaultCause::Format);

        let healthy = Follower::start().await;
        healthy.append(0, 2, 2, b"").await.unwrap();
        healthy.host.shutdown().await;
        assert_eq!(healthy.group.fault(), None, "a shutdown is not a fault");
        for follower in [machine, core, state] {
            assert_eq!(follower.host.fault(), None, "the disk is healthy");
            follower.host.shutdown().await;
        }
    }
}
