//! A leader answers lease reads without its followers, and stops before any successor is elected.

use crate::{Groups, NoopMachine, TIMING, leader};
use quarry_raft::{
    GroupId, Host, HostConfig, RaftNodeId, Role,
    sim::{self, Disk, DiskProfile, Net, NetworkFaults},
};
use std::{collections::BTreeMap, time::Duration};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

const MS: Duration = Duration::from_millis(1);

struct Cluster {
    folder: TempDir,
    net: Net,
    disks: BTreeMap<u64, Disk>,
    hosts: BTreeMap<u64, Host>,
    groups: Groups,
}

impl Cluster {
    /// Returns the cluster, its leader and its two followers.
    async fn start() -> (Self, [u64; 3]) {
        let disks = (1..=3).map(|node| (node, Disk::new(DiskProfile::default()))).collect();
        let (folder, net) = (TempDir::new().unwrap(), Net::default());
        let mut cluster = Self { folder, net, disks, hosts: BTreeMap::new(), groups: Groups::new() };
        for node in 1..=3 {
            cluster.start_node(node).await;
        }
        let members = (1..=3).map(|node| (RaftNodeId(node), format!("meta-{node}:1"))).collect();
        cluster.groups[&1].initialize(members).await.unwrap();
        sleep(3 * TIMING.election_max).await;
        let first = leader(&cluster.groups).await;
        (cluster, [first, first % 3 + 1, (first + 1) % 3 + 1])
    }

    /// Starts or restarts a node.
    async fn start_node(&mut self, node: u64) {
        if let Some(old) = self.hosts.remove(&node) {
            self.net.leave(RaftNodeId(node));
            old.shutdown().await;
        }
        let dir = self.folder.path().join(format!("{node}-{}", sim::now().as_millis()));
        let config = HostConfig { timing: TIMING, ..HostConfig::new(RaftNodeId(node), dir) };
        let host = Host::simulated(config, &self.disks[&node], &self.net).unwrap();
        self.groups.insert(node, host.start_group(GroupId(1), NoopMachine).await.unwrap());
        self.hosts.insert(node, host);
    }

    fn cut(&self, one: u64, other: u64) {
        self.net.cut(RaftNodeId(one), RaftNodeId(other));
        self.net.cut(RaftNodeId(other), RaftNodeId(one));
    }

    async fn serves_alone(&self, node: u64) -> bool {
        self.groups[&node].lease_read(Instant::now() + MS).await.is_ok()
    }

    /// Waits until `successor` leads, and asserts that `old` serves no lease read from then on.
    async fn expect_succession(&self, old: u64, successor: u64) {
        let deadline = Instant::now() + 10 * TIMING.election_max;
        while self.groups[&successor].status().role != Role::Leader {
            assert!(Instant::now() < deadline, "node {successor} is not elected");
            sleep(MS).await;
        }
        assert!(!self.serves_alone(old).await, "node {old} still serves reads");
    }

    async fn stop(self) {
        for host in self.hosts.values() {
            host.shutdown().await;
        }
    }
}

#[test]
fn a_leader_that_is_cut_off_serves_lease_reads_for_one_lease_and_no_read_index() {
    sim::run(1, false, async {
        let (cluster, [old, first, second]) = Cluster::start().await;
        cluster.cut(old, first);
        cluster.cut(old, second);
        assert!(cluster.serves_alone(old).await && !cluster.serves_alone(first).await);
        assert!(cluster.groups[&old].read_index(Instant::now() + TIMING.leader_lease()).await.is_err());
        assert!(!cluster.serves_alone(old).await);
        cluster.stop().await;
    });
}

#[test]
fn a_restarted_follower_elects_no_successor_during_the_lease() {
    sim::run(2, false, async {
        let (mut cluster, [old, restarted, successor]) = Cluster::start().await;
        cluster.groups[&successor].allow_campaign(false);
        cluster.cut(old, successor);
        sleep(2 * TIMING.election_max).await;
        assert!(cluster.serves_alone(old).await);
        cluster.cut(old, restarted);
        cluster.start_node(restarted).await;
        cluster.groups[&restarted].allow_campaign(false);
        cluster.groups[&successor].trigger_election().await.unwrap();
        cluster.groups[&successor].allow_campaign(true);
        cluster.expect_succession(old, successor).await;
        cluster.stop().await;
    });
}

#[test]
fn one_lost_heartbeat_causes_no_election() {
    sim::run(5, false, async {
        let (cluster, [old, first, second]) = Cluster::start().await;
        let term = cluster.groups[&old].status().term;
        cluster.cut(old, first);
        cluster.cut(old, second);
        sleep(TIMING.heartbeat + 20 * MS).await;
        cluster.net.heal();
        let healed = Instant::now();
        while healed.elapsed() < 3 * TIMING.election_max {
            assert!(cluster.groups[&first].silence() < TIMING.election_max);
            sleep(10 * MS).await;
        }
        assert!(cluster.groups.values().all(|group| group.status().term == term));
        cluster.stop().await;
    });
}

#[test]
fn a_transfer_ends_the_lease() {
    sim::run(3, false, async {
        let (cluster, [old, successor, third]) = Cluster::start().await;
        // The old leader must not hear of its successor.
        cluster.net.cut(RaftNodeId(successor), RaftNodeId(old));
        cluster.net.cut(RaftNodeId(third), RaftNodeId(old));
        assert!(cluster.groups[&old].transfer_leader(RaftNodeId(successor), Instant::now() + MS).await.is_err());
        cluster.expect_succession(old, successor).await;
        cluster.stop().await;
    });
}

/// The first reply commits the entry, which makes the leader send the commit index. The second reply is older than
/// that message, and must not count as its acknowledgement.
#[test]
fn late_replies_to_an_entry_confirm_neither_a_later_read_nor_a_lease() {
    sim::run(4, false, async {
        let (cluster, [old, first, second]) = Cluster::start().await;
        let delay = |least, most| cluster.net.set(NetworkFaults { least, most, lost_per_mille: 0 });
        let group = &cluster.groups[&old];
        delay(10 * MS, 10 * MS);
        let late_read = async {
            sleep(5 * MS).await;
            delay(TIMING.election_min, TIMING.election_min + 100 * MS);
            sleep(10 * MS).await;
            // The entry has arrived. No later request does.
            cluster.net.cut(RaftNodeId(old), RaftNodeId(first));
            cluster.net.cut(RaftNodeId(old), RaftNodeId(second));
            group.read_index(Instant::now() + TIMING.election_min + 150 * MS).await
        };
        let (written, read) = tokio::join!(group.propose("entry".into()), late_read);
        assert!(written.is_ok() && read.is_err(), "{written:?}, {read:?}");
        assert!(!cluster.serves_alone(old).await);
        cluster.stop().await;
    });
}
