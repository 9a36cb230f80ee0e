//! Snapshot transfer, and restart from a snapshot.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quarry_encryption::{KeyStore, KeyStoreFile, MasterKeys};
use quarry_raft::{Host, HostConfig, LogIndex, RaftNodeId, Span, StateVersions};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::{Cluster, GROUP, Ledger, command, test_deadline, until};

fn small_snapshots(config: HostConfig) -> HostConfig {
    HostConfig { snapshot_after_entries: 40, entries_kept: 5, ..config }
}

/// Starts a proxy to `to` that drops each connection after `breaks_after` bytes, and corrupts one byte once. Returns its
/// address, and whether it has corrupted that byte.
async fn flaky_proxy(to: SocketAddr, breaks_after: u64, changes_at: u64) -> (SocketAddr, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, has_corrupted) = (listener.local_addr().unwrap(), Arc::new(AtomicBool::new(false)));
    let changed = Arc::clone(&has_corrupted);
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(to).await else { continue };
            let changed = Arc::clone(&changed);
            tokio::spawn(async move {
                let ((mut near_read, mut near_write), (mut far_read, mut far_write)) =
                    (near.into_split(), far.into_split());
                let forward = async {
                    let (mut buffer, mut count) = (vec![0; 16 << 10], 0_u64);
                    while count < breaks_after {
                        let read = near_read.read(&mut buffer).await.unwrap_or(0);
                        if read == 0 {
                            break;
                        }
                        if (count..count + read as u64).contains(&changes_at) && !changed.swap(true, Ordering::SeqCst) {
                            buffer[read / 2] ^= 1;
                        }
                        count += read as u64;
                        if far_write.write_all(&buffer[..read]).await.is_err() {
                            break;
                        }
                    }
                };
                tokio::select! {
                    () = forward => {}
                    _ = copy(&mut far_read, &mut near_write) => {}
                }
            });
        }
    });
    (address, has_corrupted)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_transfer_survives_disconnects_and_corruption() {
    const LINES: u64 = 600;
    let mut cluster = Cluster::formed(1, small_snapshots).await;
    let leader = RaftNodeId(1);
    // Ten megabytes.
    for first in (0..LINES).step_by(50) {
        let commands = (first..first + 50).map(|number| command(number, 17_000)).collect();
        for result in cluster.group(leader).propose_many(commands).await {
            result.unwrap();
        }
    }
    // A snapshot that the leader finished during the transfer would be sent as well.
    let (group, deadline) = (cluster.group(leader), test_deadline());
    while group.status().snapshot < Some(LogIndex(LINES)) {
        assert!(tokio::time::Instant::now() < deadline, "the leader wrote no snapshot of all entries");
        group.trigger_snapshot().await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let dropped = || cluster.group(leader).status().purged.is_some_and(|purged| purged > LogIndex(LINES - 100));
    until("the leader drops the beginning of its log", dropped).await;
    let late = RaftNodeId(2);
    cluster.add(late).await;
    // No connection carries a third of the snapshot, so it arrives only if the transfer resumes.
    let (address, has_corrupted) = flaky_proxy(cluster.addrs[&late], 3 << 20, 1_500_000).await;
    cluster.group(leader).add_learner(late, address.to_string(), test_deadline()).await.unwrap();
    let all = || cluster.group(late).with(|ledger, _| ledger.lines.len() as u64 == LINES);
    until("the snapshot is there", all).await;
    assert_eq!(cluster.nodes[&late].restored.load(Ordering::SeqCst), 1);
    assert!(has_corrupted.load(Ordering::SeqCst));
    let lines = |node| cluster.group(node).with(|ledger, _| ledger.lines.clone());
    assert!(lines(late) == lines(leader), "the snapshot arrived changed");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_state_keeps_enough_log_for_a_follower_to_catch_up_after_one_snapshot() {
    let mut cluster = Cluster::formed(1, small_snapshots).await;
    let (leader, late) = (RaftNodeId(1), RaftNodeId(2));
    let group = cluster.group(leader).clone();
    let write = async |numbers: std::ops::Range<u64>, bytes| {
        for first in numbers.step_by(50) {
            let results = group.propose_many((first..first + 50).map(|number| command(number, bytes)).collect()).await;
            assert!(results.iter().all(Result::is_ok));
        }
    };
    // Twenty megabytes.
    write(0..1200, 17_000).await;
    let (last, deadline) = (group.status().applied, test_deadline());
    while group.status().snapshot < Some(LogIndex(1200)).max(last) {
        assert!(tokio::time::Instant::now() < deadline, "the leader wrote no snapshot of all entries");
        group.trigger_snapshot().await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    // A request that came during that snapshot is still open.
    write(1200..1300, 50).await;
    cluster.add(late).await;
    let joins = group.add_learner(late, cluster.addrs[&late].to_string(), test_deadline());
    // This is 25 times the entries after which a small state takes a snapshot.
    let (joined, ()) = tokio::join!(joins, write(1300..2300, 50));
    joined.unwrap();
    until("the follower has caught up", || cluster.group(late).with(|ledger, _| ledger.lines.len() == 2300)).await;
    assert!(group.status().snapshot < Some(LogIndex(1400)), "{:?}", group.status().snapshot);
    assert!(cluster.nodes[&late].restored.load(Ordering::SeqCst) <= 2);

    write(2300..3050, 17_000).await;
    until("a log of half the state's size", || group.status().snapshot > Some(LogIndex(2300))).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_applies_only_entries_after_the_snapshot() {
    let mut cluster = Cluster::formed(1, small_snapshots).await;
    let node = RaftNodeId(1);
    for number in 0..150 {
        cluster.write(number, 50).await;
    }
    until("a snapshot", || cluster.group(node).status().snapshot > Some(LogIndex(100))).await;
    cluster.stop(node).await;
    cluster.restart(node).await;
    let status = cluster.group(node).status();
    let behind = status.applied.unwrap().0 - status.snapshot.unwrap().0;
    let (applied, lines) = cluster.group(node).with(|it, _| (it.applied.load(Ordering::SeqCst), it.lines.len()));
    assert!(
        applied <= behind && behind < 60 && lines == 150,
        "{applied} applied, {behind} behind the snapshot, {lines}"
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_whose_snapshots_are_damaged_does_not_start_on_the_rest_of_its_log() {
    let mut cluster = Cluster::formed(1, small_snapshots).await;
    let node = RaftNodeId(1);
    for number in 0..100 {
        cluster.write(number, 50).await;
    }
    until("the log is purged", || cluster.group(node).status().purged > Some(LogIndex(0))).await;
    cluster.stop(node).await;
    let config = cluster.config(node);
    let folder = config.dir.join(format!("snapshots/group-{GROUP}"));
    let mut newest = String::new();
    for file in std::fs::read_dir(&folder).unwrap().map(|item| item.unwrap().path()) {
        std::fs::write(&file, "half").unwrap();
        newest = newest.max(file.display().to_string());
    }
    let host = Host::open(config).await.unwrap();
    let refused = host.start_group(GROUP, Ledger::default()).await.map(drop).unwrap_err().to_string();
    assert!(refused.contains(&format!("{newest} is damaged: replace this node")), "{refused}");
    host.shutdown().await;
    cluster.shutdown().await;
}

/// Each odd node is encrypted under a master key of its own.
fn odd_nodes_encrypted(config: HostConfig) -> HostConfig {
    let keys = if config.node.0 % 2 == 1 {
        let masters = MasterKeys::parse(format!("{:064}", config.node.0).as_bytes()).unwrap();
        let file = KeyStoreFile(config.dir.with_extension("keys"));
        Some(Arc::new(KeyStore::open(Box::new(file), Arc::new(masters)).unwrap()))
    } else {
        None
    };
    HostConfig { keys, ..small_snapshots(config) }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_and_encrypted_nodes_exchange_snapshots_and_rotate_under_writes() {
    let [first, plain, third] = [1, 2, 3].map(RaftNodeId);
    let mut cluster = Cluster::formed(1, odd_nodes_encrypted).await;
    let commands = (0..100).map(|number| command(number, 5_000)).collect();
    assert!(cluster.group(first).propose_many(commands).await.iter().all(Result::is_ok));
    until("the leader drops the beginning of its log", || cluster.group(first).status().purged.is_some()).await;
    // The encrypted node sends its snapshot to the plain one, which then leads and sends it to the third.
    for (leader, late) in [(first, plain), (plain, third)] {
        cluster.add(late).await;
        cluster.group(leader).add_learner(late, cluster.addrs[&late].to_string(), test_deadline()).await.unwrap();
        until("the snapshot is there", || cluster.nodes[&late].restored.load(Ordering::SeqCst) > 0).await;
        if late == plain {
            cluster.group(first).change_members([plain].into(), test_deadline()).await.unwrap();
            cluster.stop(first).await;
            assert_eq!(cluster.leader().await, plain);
        }
    }
    let host = cluster.nodes[&third].host.clone();
    let keys = Arc::clone(host.keys().unwrap());
    let rotations = tokio::spawn(async move {
        let deadline = test_deadline();
        for _ in 0..3 {
            let new = keys.rotate().unwrap();
            while keys.ids() != [new] {
                assert!(tokio::time::Instant::now() < deadline, "an older key remains");
                host.retire_keys(Vec::new()).await.unwrap();
            }
        }
    });
    let mut lines = 100;
    while !rotations.is_finished() {
        cluster.write(lines, 5_000).await;
        lines += 1;
    }
    rotations.await.unwrap();
    cluster.stop(third).await;
    cluster.restart(third).await;
    assert_eq!(cluster.converge().await.len() as u64, lines);
    let dir = cluster.dir.path().to_owned();
    for id in [plain, third] {
        cluster.stop(id).await;
    }
    let reveals = |id: RaftNodeId| {
        let mut grep = std::process::Command::new("grep");
        grep.args(["-rqaF", &".".repeat(32)]).arg(dir.join(format!("node-{id}"))).status().unwrap().code()
    };
    assert_eq!([first, plain, third].map(reveals), [Some(1), Some(0), Some(1)]);
}

/// Node 1 reads versions 1 and 2 and proposes 1. Node 2 runs the previous build, node 3 the next.
fn three_builds(config: HostConfig) -> HostConfig {
    let both = Span { since: 1, until: 3 };
    let state_versions = match config.node.0 {
        1 => StateVersions { reads: both, proposes: 1 },
        2 => StateVersions::only(1),
        _ => StateVersions { reads: both, proposes: 2 },
    };
    HostConfig { state_versions, ..small_snapshots(config) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_build_replicates_to_the_previous_and_the_next_build() {
    let mut cluster = Cluster::formed(1, three_builds).await;
    let leader = RaftNodeId(1);
    for number in 0..100 {
        cluster.write(number, 50).await;
    }
    until("the leader drops the beginning of its log", || cluster.group(leader).status().purged.is_some()).await;
    for other in [2, 3].map(RaftNodeId) {
        cluster.add(other).await;
        let addr = cluster.addrs[&other].to_string();
        cluster.group(leader).add_learner(other, addr, test_deadline()).await.unwrap();
    }
    cluster.write(100, 50).await;
    assert_eq!(cluster.converge().await.len(), 101);
    for other in [2, 3].map(RaftNodeId) {
        assert_ne!(cluster.nodes[&other].restored.load(Ordering::SeqCst), 0, "node {other} got no snapshot");
    }
    cluster.shutdown().await;
}
