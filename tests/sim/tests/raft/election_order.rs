//! After a leader fails, followers campaign in a fixed order, so the winner and the outage are predictable.

use crate::{Groups, NoopMachine, TIMING, leader};
use quarry_raft::{
    GroupId, Host, HostConfig, RaftNodeId,
    sim::{self, Disk, DiskProfile, Net},
};
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::sleep;

const NODES: u64 = 5;
/// A pre-vote and a vote round trip at up to 10 ms per message, plus two syncs.
const ELECTED_WITHIN: Duration = Duration::from_millis(60);

/// Disconnects the leader of five nodes and the first `gone` candidates. Returns the winner's rank and the outage.
async fn fail_over(group: GroupId, gone: usize) -> (usize, Duration) {
    let (folder, net) = (TempDir::new().unwrap(), Net::default());
    let (mut hosts, mut groups) = (Vec::new(), Groups::new());
    for node in 1..=NODES {
        let config =
            HostConfig { timing: TIMING, ..HostConfig::new(RaftNodeId(node), folder.path().join(node.to_string())) };
        let host = Host::simulated(config, &Disk::new(DiskProfile::default()), &net).unwrap();
        groups.insert(node, host.start_group(group, NoopMachine).await.unwrap());
        hosts.push(host);
    }
    let members = (1..=NODES).map(|node| (RaftNodeId(node), format!("meta-{node}:1"))).collect();
    groups[&1].initialize(members).await.unwrap();
    let first = leader(&groups).await;
    // Let all nodes learn the leader, and randomize the phase of the heartbeat.
    sleep(TIMING.election_max + sim::between(Duration::ZERO, TIMING.heartbeat)).await;
    assert_eq!(leader(&groups).await, first, "the leader is stable");
    let mut candidates: Vec<u64> = (1..=NODES).filter(|node| *node != first).collect();
    let begins = group.0 as usize % candidates.len();
    candidates.rotate_left(begins);
    for node in std::iter::once(first).chain(candidates.iter().copied().take(gone)) {
        net.leave(RaftNodeId(node));
        groups.remove(&node);
    }
    let silent = sim::now();
    let next = leader(&groups).await;
    let outage = sim::now() - silent;
    for host in &hosts {
        host.shutdown().await;
    }
    (candidates.iter().position(|candidate| *candidate == next).unwrap(), outage)
}

#[test]
fn the_first_live_follower_in_election_order_becomes_leader() {
    for seed in 0..6_u32 {
        // For odd seeds, the first candidate fails too.
        let gone = seed % 2;
        let group = GroupId(seed);
        let (rank, outage) = sim::run(seed.into(), false, fail_over(group, gone as usize)).result;
        assert_eq!(rank, gone as usize, "seed {seed}: after {outage:?}");
        // Random timeouts would take up to twice `election_max`. Followers check for a timeout once per heartbeat.
        let most = TIMING.election_max + TIMING.heartbeat / 4 + TIMING.heartbeat * (gone + 1) + ELECTED_WITHIN;
        assert!(outage <= most, "seed {seed}: {outage:?} instead of {most:?}");
    }
}
