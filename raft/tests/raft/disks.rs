//! Slow and failing disks, and folder ownership.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use quarry_raft::{DiskSync, Group, GroupId, Host, HostConfig, ProposeError, RaftError, RaftNodeId, Role};
use std::sync::{Condvar, Mutex};

use crate::cluster::{GROUP, Ledger, TIMEOUT, command, test_config, test_deadline, until};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum DiskMode {
    Healthy,
    Stuck,
    Broken,
}

/// A disk whose syncs can be held up or made to fail.
pub(crate) struct FaultyDisk {
    mode: Mutex<DiskMode>,
    changed: Condvar,
    sync_count: std::sync::atomic::AtomicU64,
}

impl FaultyDisk {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { mode: Mutex::new(DiskMode::Healthy), changed: Condvar::new(), sync_count: 0.into() })
    }

    pub(crate) fn set(&self, mode: DiskMode) {
        *self.mode.lock().unwrap() = mode;
        self.changed.notify_all();
    }

    fn sync_count(&self) -> u64 {
        self.sync_count.load(std::sync::atomic::Ordering::SeqCst)
    }
}

impl DiskSync for FaultyDisk {
    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.sync_count.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        let mode = self.mode.lock().unwrap();
        let (mode, waited) =
            self.changed.wait_timeout_while(mode, Duration::from_secs(60), |mode| *mode == DiskMode::Stuck).unwrap();
        assert!(!waited.timed_out(), "the test never unblocked the disk");
        match *mode {
            DiskMode::Broken => Err(io::Error::other("the medium is gone")),
            DiskMode::Healthy | DiskMode::Stuck => file.sync_data(),
        }
    }
}

async fn single_node(disk: Arc<FaultyDisk>, dir: &std::path::Path) -> (Host, Group<Ledger>) {
    let host = Host::open(HostConfig { disk, ..test_config(RaftNodeId(1), dir) }).await.unwrap();
    let group = leading(&host, GROUP).await;
    (host, group)
}

/// Starts a single-node group and waits until it leads.
async fn leading(host: &Host, id: GroupId) -> Group<Ledger> {
    let group = host.start_group(id, Ledger::default()).await.unwrap();
    group.initialize(BTreeMap::from([(RaftNodeId(1), "127.0.0.1:1".to_owned())])).await.unwrap();
    until("a leader", || group.status().leader_since.is_some()).await;
    group
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledgement_waits_for_the_sync_of_the_log() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::new());
    let (host, group) = single_node(Arc::clone(&disk), dir.path()).await;
    group.propose(command(1, 10)).await.unwrap();

    disk.set(DiskMode::Stuck);
    let sync_count = disk.sync_count();
    let mut write = Box::pin(tokio::spawn({
        let group = group.clone();
        async move { group.propose(command(2, 10)).await }
    }));
    until("a sync starts", || disk.sync_count() > sync_count).await;
    // After this wait, only the sync is outstanding.
    until("the entry is in the log", || group.status().last_log > group.status().applied).await;
    assert!((&mut write).now_or_never().is_none());
    assert!(!group.with(|ledger, _| ledger.lines.contains_key(&2)), "applied before it was durable on a majority");
    disk.set(DiskMode::Healthy);
    write.await.unwrap().unwrap();
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_sync_is_never_acknowledged_and_ends_the_groups_service() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::new());
    let (host, group) = single_node(Arc::clone(&disk), dir.path()).await;
    group.propose(command(1, 10)).await.unwrap();

    disk.set(DiskMode::Broken);
    let failed = group.propose(command(2, 10)).await;
    assert!(matches!(failed, Err(ProposeError::Indeterminate { .. })), "{failed:?}");
    until("the group has stopped", || group.status().role == Role::Stopped).await;
    assert!(group.status().fault.is_some_and(|why| why.contains("the medium is gone")));
    assert!(host.fault().is_some_and(|why| why.contains("the medium is gone")));

    // The failure is final even if the disk recovers.
    disk.set(DiskMode::Healthy);
    let sync_count = disk.sync_count();
    assert_eq!(group.propose(command(3, 10)).await, Err(ProposeError::ShuttingDown));
    assert_eq!(group.propose(command(4, 10)).await, Err(ProposeError::ShuttingDown));
    assert_eq!(disk.sync_count(), sync_count, "a failed sync was tried again");
    assert!(!group.with(|ledger, _| ledger.lines.contains_key(&2)));
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_sync_also_stops_idle_groups() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::new());
    let (host, busy) = single_node(Arc::clone(&disk), dir.path()).await;
    let idle = leading(&host, GroupId(7)).await;
    let mut failed = Box::pin(host.failed());
    assert!((&mut failed).now_or_never().is_none(), "a disk that works has not failed");

    disk.set(DiskMode::Broken);
    busy.propose(command(1, 10)).await.unwrap_err();
    let why = tokio::time::timeout(TIMEOUT, failed).await.expect("the fault is reported");
    assert!(why.contains("the medium is gone"), "{why}");
    for group in [&busy, &idle] {
        // Nothing is written any more: only the host can have stopped the idle group.
        let stopped = async { group.watch().wait_for(|it| it.role == Role::Stopped).await.map(|it| it.clone()) };
        let status = tokio::time::timeout(TIMEOUT, stopped).await.expect("every group stops").unwrap();
        assert!(status.fault.is_some_and(|why| why.contains("the medium is gone")));
        assert_eq!(status.leader, None);
        assert!(group.read_index(test_deadline()).await.is_err(), "it still answers for the group");
    }
    let late = host.start_group(GroupId(8), Ledger::default()).await.map(drop);
    assert!(matches!(late, Err(RaftError::Failed { .. })), "{late:?}");
    host.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_is_for_one_process_one_node_and_one_format() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a/b");
    let host = Host::open(test_config(RaftNodeId(1), &path)).await.unwrap();
    let locked = Host::open(test_config(RaftNodeId(1), &path)).await.unwrap_err();
    assert!(matches!(locked, RaftError::Locked { .. }), "{locked}");
    host.shutdown().await;

    let foreign = Host::open(test_config(RaftNodeId(2), &path)).await.unwrap_err();
    let (expected, found) = (RaftNodeId(2), RaftNodeId(1));
    assert!(matches!(&foreign, RaftError::WrongNode { expected: e, found: f, .. } if (*e, *f) == (expected, found)));

    std::fs::write(path.join("FORMAT"), "quarry-raft 4\nnode 1\n").unwrap();
    let newer = Host::open(test_config(RaftNodeId(1), &path)).await.unwrap_err();
    assert!(matches!(&newer, RaftError::WrongVersion { found, .. } if found == "quarry-raft 4"), "{newer}");
    std::fs::remove_file(path.join("FORMAT")).unwrap();
    let unnamed = Host::open(test_config(RaftNodeId(1), &path)).await.unwrap_err();
    assert!(unnamed.to_string().contains("FORMAT is absent: replace this node"), "{unnamed}");
}

#[tokio::test]
async fn settings_that_cannot_work_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = test_config(RaftNodeId(1), dir.path());
    config.timing.heartbeat = config.timing.election_min;
    let refused = Host::open(config).await.unwrap_err();
    assert!(matches!(refused, RaftError::Settings { .. }), "{refused}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
