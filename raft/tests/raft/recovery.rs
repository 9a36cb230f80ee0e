//! Offline recovery: groups restart from one node's data in a new generation.

use std::collections::BTreeMap;
use std::io;

use quarry_raft::{FoundKind, GroupId, LogIndex, Machine, Offline, RaftError, RaftNodeId, Role, Seed, create_folder};

use crate::cluster::{Cluster, GROUP, Ledger, test_deadline, until};

const FIRST: RaftNodeId = RaftNodeId(1);
const SECOND: RaftNodeId = RaftNodeId(2);
const THIRD: RaftNodeId = RaftNodeId(3);
const FOURTH: RaftNodeId = RaftNodeId(4);

/// Replays a stopped node's snapshot and log, and builds a seed from the result.
fn replayed(offline: &Offline) -> (Ledger, Seed) {
    let mut ledger = Ledger::default();
    let snapshot = offline.state(GROUP).unwrap().map(|(last, mut bytes)| {
        ledger.restore(&mut bytes).unwrap();
        last.unwrap().index
    });
    let from = LogIndex(snapshot.map_or(0, |last| last.0 + 1));
    let seen = offline.entries::<RaftError>(GROUP, from, LogIndex(u64::MAX), |entry| {
        if let FoundKind::Command(command) = entry.kind {
            ledger.apply(entry.place.index, &command);
        }
        Ok(())
    });
    seen.unwrap();
    let last = offline.group(GROUP).unwrap().last.unwrap();
    let seed = Seed { group: GROUP, last, state: ledger.snapshot() };
    (ledger, seed)
}

#[tokio::test(flavor = "multi_thread")]
async fn recovered_groups_exclude_nodes_of_the_old_generation() {
    // Snapshot every ten entries, so that recovery reads both a snapshot and a log tail.
    let mut cluster = Cluster::formed(3, |mut config| {
        (config.snapshot_after_entries, config.entries_kept) = (10, 2);
        config
    })
    .await;
    for number in 0..25 {
        cluster.write(number, 100).await;
    }
    cluster.converge().await;
    for id in [FIRST, SECOND, THIRD] {
        cluster.stop(id).await;
    }
    let dir = |id: RaftNodeId| cluster.config(id).dir;
    let members: BTreeMap<RaftNodeId, String> = cluster.members().into_iter().filter(|(id, _)| *id != THIRD).collect();
    for id in [FIRST, SECOND] {
        let old = dir(id).with_extension("old");
        std::fs::rename(dir(id), &old).unwrap();
        let offline = Offline::open(&old, None).unwrap();
        assert_eq!((offline.node(), offline.generation()), (id, 1));
        assert_eq!(offline.groups().unwrap(), [GROUP]);
        assert_eq!(offline.group(GROUP).unwrap().members.len(), 3);
        let (ledger, seed) = replayed(&offline);
        assert_eq!(ledger.numbers(), (0..25).collect());
        create_folder(&dir(id), id, 2, &members, vec![seed], None).unwrap();
    }
    // The third node restarts unchanged, as the only voter left in the old generation.
    for id in [THIRD, FIRST, SECOND] {
        cluster.restart(id).await;
    }
    until("one of the two leads", || cluster.leader_now().is_some_and(|leader| leader != THIRD)).await;
    for number in 25..30 {
        cluster.write(number, 100).await;
    }
    for id in [FIRST, SECOND] {
        assert_eq!(cluster.nodes[&id].host.generation(), 2);
        until("both nodes catch up", || cluster.group(id).with(|ledger, _| ledger.numbers().len() == 30)).await;
    }
    let third = cluster.group(THIRD);
    assert_eq!(third.with(|ledger, _| ledger.numbers().len()), 25);
    assert_ne!(third.status().role, Role::Leader);

    // An empty folder permanently adopts the generation of the cluster that it joins.
    cluster.add(FOURTH).await;
    let address = cluster.addrs[&FOURTH].to_string();
    let leader = cluster.leader().await;
    cluster.group(leader).add_learner(FOURTH, address, test_deadline()).await.unwrap();
    until("the learner catches up", || cluster.group(FOURTH).with(|ledger, _| ledger.numbers().len() == 30)).await;
    cluster.stop(FOURTH).await;
    cluster.restart(FOURTH).await;
    assert_eq!(cluster.nodes[&FOURTH].host.generation(), 2);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_is_frozen_at_the_requested_index_during_writes() {
    let cluster = Cluster::formed(1, |config| config).await;
    cluster.write(0, 10).await;
    let group = cluster.group(FIRST);
    let at = LogIndex(group.with(|_, applied| applied.0) + 3);
    let (frozen, ()) = tokio::join!(group.frozen_at(at, test_deadline()), async {
        for number in 1..9 {
            cluster.write(number, 10).await;
        }
    });
    assert_eq!(frozen.last, at);
    let mut bytes = Vec::new();
    frozen.state.write_to(&mut bytes).unwrap();
    let mut ledger = Ledger::default();
    ledger.restore(&mut io::Cursor::new(bytes)).unwrap();
    assert_eq!(ledger.numbers(), (0..4).collect());
    // A past index returns immediately, an unreached one at the deadline. Both report the actual index.
    let now = group.with(|_, applied| applied);
    assert_eq!(group.frozen_at(at, test_deadline()).await.last, now);
    assert_eq!(group.frozen_at(LogIndex(u64::MAX), tokio::time::Instant::now()).await.last, now);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_folder_in_use_or_without_a_node_is_not_opened() {
    let mut cluster = Cluster::start(1, |config| config).await;
    let dir = cluster.config(FIRST).dir;
    assert!(matches!(Offline::open(&dir, None), Err(RaftError::Locked { .. })));
    cluster.stop(FIRST).await;
    assert_eq!(Offline::open(&dir, None).unwrap().groups().unwrap(), [] as [GroupId; 0]);
    assert!(matches!(Offline::open(cluster.dir.path(), None), Err(RaftError::WrongVersion { .. })));
}
