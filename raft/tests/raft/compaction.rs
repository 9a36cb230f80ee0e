//! The log's limit in bytes, with followers that are stopped, slow or short of memory.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use parking_lot::Mutex;
use quarry_raft::{Group, HostConfig, ProcessMemory, RaftNodeId};

use crate::cluster::{Cluster, Ledger, command, steady, test_deadline, until};
use crate::disks::{DiskMode, FaultyDisk};

const LEADER: RaftNodeId = RaftNodeId(1);
const FOLLOWER: RaftNodeId = RaftNodeId(2);

fn short_log(config: HostConfig) -> HostConfig {
    HostConfig { snapshot_after_bytes: 512 << 10, ..config }
}

async fn leader_and_follower(configure: fn(HostConfig) -> HostConfig) -> Cluster {
    let mut cluster = Cluster::formed(1, configure).await;
    cluster.add(FOLLOWER).await;
    cluster.group(LEADER).add_learner(FOLLOWER, cluster.addrs[&FOLLOWER].to_string(), test_deadline()).await.unwrap();
    cluster.write(0, 100).await;
    cluster.converge().await;
    cluster
}

/// Overwrites one line with more than the log's limit, and waits for the snapshot.
async fn overflow_log(group: &Group<Ledger>) {
    let before = group.status().applied;
    for _ in 0..40 {
        group.propose(command(0, 30_000)).await.unwrap();
    }
    until("a snapshot", || group.status().snapshot > before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_follower_gets_a_snapshot_instead_of_holding_the_log() {
    static DISK: LazyLock<Arc<FaultyDisk>> = LazyLock::new(FaultyDisk::new);
    let cluster = leader_and_follower(|mut config| {
        if config.node == FOLLOWER {
            config.disk = DISK.clone();
        }
        short_log(steady(config))
    })
    .await;

    // The follower answers before any append times out, so openraft alone would send it every entry.
    DISK.set(DiskMode::Stuck);
    for _ in 0..3 {
        overflow_log(cluster.group(LEADER)).await;
    }
    DISK.set(DiskMode::Healthy);

    cluster.converge().await;
    assert_ne!(cluster.nodes[&FOLLOWER].restored.load(Ordering::SeqCst), 0);
    cluster.shutdown().await;
}

/// Memory that is always short. Each release records how many snapshots the watched ledger has restored, and whether
/// the watched line of its old state is freed.
#[derive(Debug, Default)]
struct ShortMemory {
    watched: Mutex<Option<(Arc<AtomicU64>, Bytes)>>,
    releases: Mutex<Vec<(u64, bool)>>,
}

impl ProcessMemory for ShortMemory {
    fn total_bytes(&self) -> Option<u64> {
        Some(100)
    }

    fn resident_bytes(&self) -> Option<u64> {
        Some(60)
    }

    fn release_freed(&self) {
        if let Some((restored, line)) = &*self.watched.lock() {
            self.releases.lock().push((restored.load(Ordering::SeqCst), line.is_unique()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_is_short_of_memory_frees_its_state_before_it_loads_a_snapshot() {
    static MEMORY: LazyLock<Arc<ShortMemory>> = LazyLock::new(Arc::default);
    let mut cluster = leader_and_follower(|config| HostConfig { memory: MEMORY.clone(), ..short_log(config) }).await;
    cluster.stop(FOLLOWER).await;
    let last = cluster.group(LEADER).status().applied;
    overflow_log(cluster.group(LEADER)).await;
    until("a purge despite the stopped follower", || cluster.group(LEADER).status().purged > last).await;

    // Without its leader, the follower keeps its old state until it is watched.
    cluster.stop(LEADER).await;
    cluster.restart(FOLLOWER).await;
    let line = cluster.group(FOLLOWER).with(|ledger, _| ledger.lines[&0].clone());
    *MEMORY.watched.lock() = Some((Arc::clone(&cluster.nodes[&FOLLOWER].restored), line));
    cluster.restart(LEADER).await;

    cluster.converge().await;
    assert!(MEMORY.releases.lock().contains(&(0, true)), "{:?}", MEMORY.releases);
    cluster.shutdown().await;
}
