//! A group as its peers reach it: their calls, their snapshots, the pulse that tells them who leads, and has followers succeed a leader that tells
//! nothing.
//! Decides nothing: hands on to openraft what comes, and answers what it says.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::config::Timing;
use crate::group::Node;
use crate::ids::GroupId;
use crate::machine::Machine;
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::succession::{stands_after, turn};
use crate::transport::{Boxed, Port, at_once, decode, encode, pb};
use crate::types::{Metrics, Snapshot, Types, Vote};

/// When a leader was last heard here.
#[derive(Clone)]
pub(crate) struct Heard {
    /// When the group was started, and the last append.
    times: Arc<Mutex<(Instant, Option<Instant>)>>,
}

impl Heard {
    /// Nobody was heard yet.
    pub(crate) fn nobody() -> Self {
        Self { times: Arc::new(Mutex::new((Instant::now(), None))) }
    }

    fn now(&self) {
        self.times.lock().1 = Some(Instant::now());
    }

    pub(crate) fn silence(&self) -> Duration {
        let (start, last) = *self.times.lock();
        last.unwrap_or(start).elapsed()
    }

    /// How long ago a leader spoke, if one did since the group was started.
    pub(crate) fn last(&self) -> Option<Duration> {
        self.times.lock().1.map(|last| last.elapsed())
    }
}

/// What peers reach of a group.
pub(crate) struct GroupPort<M: Machine> {
    pub(crate) raft: Node<M>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) heard: Heard,
    pub(crate) group: GroupId,
    pub(crate) timing: Timing,
    /// Whether this node stands for election by itself.
    pub(crate) stands: Arc<AtomicBool>,
    /// When it last stood because its turn had come.
    pub(crate) stood: Mutex<Option<Instant>>,
}

impl<M: Machine> GroupPort<M> {
    /// Stands for election if this node's leader fell silent and it is its turn to succeed.
    fn succeed(&self, metrics: &Metrics, silence: Duration) {
        if silence <= self.timing.election_max || !self.stands.load(Ordering::SeqCst) {
            return;
        }
        // Without a leader there is an election already.
        let Some(leader) = metrics.current_leader else { return };
        let voters = metrics.membership_config.membership().voter_ids();
        let Some(turn) = turn(self.group, voters, leader, metrics.id) else { return };
        let mut stood = self.stood.lock();
        if silence >= stands_after(self.timing, turn)
            && stood.is_none_or(|before| before.elapsed() >= self.timing.election_min)
        {
            *stood = Some(Instant::now());
            if let Some(Err(fatal)) = at_once(self.raft.trigger().elect(true)) {
                tracing::debug!(%fatal, "no election");
            }
        }
    }
}

impl<M: Machine> Port for GroupPort<M> {
    fn call(&self, kind: pb::Kind, body: Bytes) -> Boxed<Result<Bytes, pb::Reason>> {
        fn answer<T: Serialize, E>(answer: Result<T, E>) -> Result<Bytes, pb::Reason> {
            encode(&answer.map_err(|_| pb::Reason::Stopped)?).map_err(|_| pb::Reason::Malformed)
        }
        let raft = self.raft.clone();
        if kind == pb::Kind::Append {
            self.heard.now();
        }
        Box::pin(async move {
            let malformed = |_| pb::Reason::Malformed;
            match kind {
                pb::Kind::Append => {
                    let request: AppendEntriesRequest<Types> = decode(&body).map_err(malformed)?;
                    answer(raft.append_entries(request).await)
                }
                pb::Kind::Vote => {
                    let request: VoteRequest<Types> = decode(&body).map_err(malformed)?;
                    answer(raft.vote(request).await)
                }
                pb::Kind::PreVote => {
                    let request: VoteRequest<Types> = decode(&body).map_err(malformed)?;
                    answer(raft.pre_vote(request).await)
                }
                pb::Kind::TransferLeader => {
                    let request: TransferLeaderRequest<Types> = decode(&body).map_err(malformed)?;
                    answer(raft.handle_transfer_leader(request).await)
                }
                pb::Kind::Unspecified => Err(pb::Reason::Malformed),
            }
        })
    }

    fn pulse(&self) {
        let metrics = self.raft.metrics();
        let leads = metrics.borrow_watched().state == openraft::ServerState::Leader;
        if !leads {
            let silence = self.heard.last();
            // A follower whose leader spoke lately has no need to look at its election timer.
            self.raft.runtime_config().tick(silence.is_none_or(|silence| silence >= self.timing.election_min / 2));
            if let Some(silence) = silence {
                self.succeed(&metrics.borrow_watched(), silence);
            }
            return;
        }
        self.raft.runtime_config().tick(false);
        // A group that is too busy to take it in sends entries, which say the same.
        if let Some(Err(fatal)) = at_once(self.raft.trigger().heartbeat()) {
            tracing::debug!(%fatal, "no heartbeat");
        }
    }

    fn snapshots(&self) -> Arc<Snapshots> {
        Arc::clone(&self.snapshots)
    }

    fn install(&self, vote: Vote, snapshot: SnapshotFile) -> Boxed<Result<Bytes, pb::Reason>> {
        let raft = self.raft.clone();
        Box::pin(async move {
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
                tracing::warn!(%error, "a group ended by itself");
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
    use crate::fault::FaultCause;
    use crate::group::Group;
    use crate::host::Host;
    use crate::ids::{LogIndex, RaftNodeId};
    use crate::machine::SnapshotWriter;
    use crate::types::{Command, Entry, StoredMembership, log_id};

    const GROUP: GroupId = GroupId(1);
    const PATIENCE: Duration = Duration::from_secs(30);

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
        port: Arc<dyn Port>,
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
            let port = host.port(GROUP).unwrap();
            let nodes = BTreeMap::from([1, 2, 3].map(|id| (id, BasicNode::new("127.0.0.1:1"))));
            let members = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
            Self { dir, disk, host, group, port, vote: Vote::new_committed(1, 2), members }
        }

        /// The answer to the entries `from..to`, of which `committed` are.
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
            self.port.call(pb::Kind::Append, encode(&request).unwrap())
        }

        /// The answer to a snapshot with this state, whose last entry is at `last`.
        fn install(&self, last: u64, state: &[u8]) -> Boxed<Result<Bytes, pb::Reason>> {
            let elsewhere = Snapshots::open(self.dir.path().join("leader"), GROUP).unwrap();
            let members = StoredMembership::new(Some(log_id(1, 0)), self.members.clone());
            let snapshot = elsewhere.write(Some(&log_id(1, last)), &members, Box::new(State(state.to_vec()))).unwrap();
            self.port.install(self.vote, snapshot)
        }

        /// The cause of the fault that its status comes to tell.
        async fn fault(&self, why: &str) -> FaultCause {
            let mut watch = self.group.watch();
            let told = tokio::time::timeout(PATIENCE, watch.wait_for(|status| status.fault.is_some())).await;
            let status = told.expect("a fault is told").unwrap().clone();
            assert!(status.fault.as_ref().is_some_and(|told| told.contains(why)), "{:?}", status.fault);
            assert_eq!((status.role, self.group.leads()), (crate::status::Role::Stopped, None));
            self.group.fault().unwrap().cause
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_group_that_ends_tells_whether_the_disk_the_program_or_another_build_was_the_cause() {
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

        let well = Follower::start().await;
        well.append(0, 2, 2, b"").await.unwrap();
        well.host.shutdown().await;
        assert_eq!(well.group.fault(), None, "a shutdown is no fault");
        for follower in [machine, core, state] {
            assert_eq!(follower.host.fault(), None, "the disk does its work");
            follower.host.shutdown().await;
        }
    }
}
