//! Hosts with many groups: idle cost, heartbeats and failover.

use std::collections::BTreeMap;
use std::time::Duration;

use quarry_raft::{Group, GroupId, Host, RaftNodeId, Role, Timing};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tonic::transport::server::TcpIncoming;

use crate::cluster::{Ledger, command, test_config, test_deadline, until};

/// Three hosts in this process, each with all groups.
struct MultiGroupCluster {
    _dir: tempfile::TempDir,
    hosts: Vec<Host>,
    /// By node, then by number.
    groups: Vec<Vec<Group<Ledger>>>,
}

impl MultiGroupCluster {
    /// Initializes the groups round-robin, to spread the leaders.
    async fn form(count: u32, timing: Timing) -> Self {
        Self::form_at(count, timing, |group| group % 3).await
    }

    /// Initializes each group at node `at(group)`, which becomes its first leader.
    async fn form_at(count: u32, timing: Timing, at: impl Fn(usize) -> usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (mut hosts, mut groups, mut members) = (Vec::new(), Vec::new(), BTreeMap::new());
        for id in (1..=3).map(RaftNodeId) {
            let mut config = test_config(id, dir.path().join(format!("node-{id}")));
            config.timing = timing;
            let host = Host::open(config).await.unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            members.insert(id, listener.local_addr().unwrap().to_string());
            let server = tonic::transport::Server::builder()
                .add_service(host.service())
                .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
            tokio::spawn(server);
            let mut here = Vec::new();
            for group in 0..count {
                here.push(host.start_group(GroupId(group), Ledger::default()).await.unwrap());
            }
            hosts.push(host);
            groups.push(here);
        }
        for group in 0..count as usize {
            groups[at(group)][group].initialize(members.clone()).await.unwrap();
        }
        let cluster = Self { _dir: dir, hosts, groups };
        until("leaders of all groups", || cluster.leaders().iter().all(Option::is_some)).await;
        cluster
    }

    /// The node that leads each group and its term.
    fn leaders(&self) -> Vec<Option<(usize, u64)>> {
        let leads = |group: usize| {
            let statuses = self.groups.iter().map(|here| here[group].status()).enumerate();
            let led = statuses.filter(|(_, status)| status.role == Role::Leader && status.leader_since.is_some());
            led.map(|(node, status)| (node, status.term.0)).next()
        };
        (0..self.groups[0].len()).map(leads).collect()
    }

    async fn shutdown(self) {
        for host in self.hosts {
            host.shutdown().await;
        }
    }
}

/// The CPU time of this process, in hundredths of a second.
fn ticks() -> u64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat.rsplit(") ").next().unwrap().split(' ').collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

/// The default timing of a meta node.
const DEFAULT_TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(200),
    election_min: Duration::from_millis(600),
    election_max: Duration::from_millis(1_200),
};

/// `cargo test --release -p quarry-raft --test raft -- --ignored --nocapture idle`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures for a minute on a quiet machine"]
async fn measure_cpu_cost_of_idle_groups() {
    for count in [1, 9, 65, 257] {
        let cluster = MultiGroupCluster::form(count, DEFAULT_TIMING).await;
        sleep(Duration::from_secs(2)).await;
        let (leaders, before) = (cluster.leaders(), ticks());
        sleep(Duration::from_secs(10)).await;
        let (moved, used) = (leaders != cluster.leaders(), ticks() - before);
        let percent = used / 10;
        eprintln!("{count} groups: {percent}.{} % of one core, all three nodes; leaders moved: {moved}", used % 10);
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures for a minute on a quiet machine"]
async fn measure_failover_time() {
    let mut outages = Vec::new();
    for _ in 0..8 {
        let mut cluster = MultiGroupCluster::form(9, DEFAULT_TIMING).await;
        let dead = cluster.leaders()[0].expect("formed").0;
        let led: Vec<usize> =
            (0..9).filter(|group| cluster.leaders()[*group].is_some_and(|(node, _)| node == dead)).collect();
        cluster.groups.remove(dead);
        cluster.hosts.remove(dead).shutdown().await;
        let began = tokio::time::Instant::now();
        let mut waiting = led;
        while !waiting.is_empty() {
            waiting.retain(|group| {
                let back = cluster.leaders()[*group].is_some();
                if back {
                    outages.push(began.elapsed());
                }
                !back
            });
            sleep(Duration::from_millis(2)).await;
        }
        cluster.shutdown().await;
    }
    outages.sort();
    let at = |part: usize| outages[(outages.len() - 1) * part / 100];
    eprintln!("{} groups lost their leader: p50 {:?}, p90 {:?}, longest {:?}", outages.len(), at(50), at(90), at(100));
}

#[tokio::test(flavor = "multi_thread")]
async fn all_groups_elect_a_leader_after_a_node_fails() {
    const COUNT: u32 = 9;
    let mut cluster = MultiGroupCluster::form(COUNT, test_config(RaftNodeId(1), "unused").timing).await;
    let leaders = cluster.leaders();
    let dead = leaders[0].expect("formed").0;
    cluster.hosts.remove(dead).shutdown().await;
    cluster.groups.remove(dead);
    until("new leaders", || cluster.leaders().iter().all(Option::is_some)).await;
    for (number, group) in (0..).zip(0..COUNT as usize) {
        let deadline = test_deadline();
        loop {
            let (leader, _) = cluster.leaders()[group].unwrap_or((0, 0));
            if cluster.groups[leader][group].propose(command(number, 8)).await.is_ok() {
                break;
            }
            assert!(tokio::time::Instant::now() < deadline, "group {group} accepts no proposal");
            sleep(Duration::from_millis(5)).await;
        }
    }
    cluster.shutdown().await;
}

/// Sleeps for `span` in short steps, and returns how long the slowest step took.
async fn longest_stall(span: Duration) -> Duration {
    let (began, mut longest) = (tokio::time::Instant::now(), Duration::ZERO);
    while began.elapsed() < span {
        let step = tokio::time::Instant::now();
        sleep(Duration::from_millis(20)).await;
        longest = longest.max(step.elapsed());
    }
    longest
}

/// This test must sleep, because only elapsed time could trigger an election.
#[tokio::test(flavor = "multi_thread")]
async fn idle_groups_hold_no_elections_and_append_nothing() {
    const COUNT: u32 = 9;
    let timing = Timing {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(1_500),
        election_max: Duration::from_millis(2_000),
    };
    let cluster = MultiGroupCluster::form(COUNT, timing).await;
    let logs_at = |node: usize| cluster.groups[node].iter().map(|group| group.status().last_log).collect::<Vec<_>>();
    let observe = || (cluster.leaders(), [0, 1, 2].map(logs_at));
    let deadline = test_deadline();
    loop {
        until("all followers catch up", || {
            let (leaders, logs) = observe();
            leaders.iter().all(Option::is_some) && logs.iter().all(|here| *here == logs[0])
        })
        .await;
        let before = observe();
        let stall = longest_stall(2 * timing.election_max).await;
        let follows = |group: &&Group<Ledger>| group.status().role != Role::Leader;
        let silent = cluster.groups.iter().flatten().filter(follows).map(Group::silence).max().unwrap();
        let after = observe();
        if after == before && silent < timing.election_min {
            break;
        }
        // Only a stall of this process excuses missed heartbeats.
        let is_excused = stall > timing.election_min / 3 && tokio::time::Instant::now() < deadline;
        assert!(is_excused, "{before:?} became {after:?}, and a follower had no leader contact for {silent:?}");
    }
    cluster.shutdown().await;
}

/// 200 groups exceed tokio's cooperative budget of 128 operations per poll.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_of_200_groups_sends_heartbeats_in_all() {
    const COUNT: u32 = 200;
    let timing = Timing {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_secs(20),
        election_max: Duration::from_secs(21),
    };
    let cluster = MultiGroupCluster::form_at(COUNT, timing, |_| 0).await;
    let leaders = cluster.leaders();
    assert!(leaders.iter().all(|leader| leader.is_some_and(|(node, _)| node == 0)), "{leaders:?}");
    // A decrease in `silence` indicates a heartbeat.
    let mut received = vec![(Duration::ZERO, 0); 2 * COUNT as usize];
    until("three heartbeats at every follower", || {
        for (silence, (before, beats)) in cluster.groups[1..].iter().flatten().map(Group::silence).zip(&mut received) {
            *beats += u32::from(silence < *before);
            *before = silence;
        }
        received.iter().all(|(_, beats)| *beats >= 3)
    })
    .await;
    assert_eq!(cluster.leaders(), leaders);
    cluster.shutdown().await;
}
