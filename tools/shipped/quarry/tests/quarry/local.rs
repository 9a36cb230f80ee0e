//! The lifecycle of a `LocalCluster`.

use crate::{DEADLINE, runs};
use quarry_admin as admin;
use quarry_admin::{BootstrapPlan, CallError, DIRECTORY, FIRST_SHARD, Health, State, status_all};
use quarry_local::{LocalCluster, LocalError, LocalSpec, Member, PanicCheck, Signal};
use quarry_proto::{protocol::Announce, refusal::Refusal, v1};
use quarry_trust::Expect;
use std::time::Duration;
use tonic::transport::Endpoint;

fn spec() -> LocalSpec {
    LocalSpec { region_bytes: vec![16 << 20], ..LocalSpec::new(env!("CARGO_BIN_EXE_quarry").into()) }
}

async fn health(cluster: &LocalCluster) -> Health {
    let metas: Vec<String> = cluster.metas().into_iter().map(|member| cluster.address(member)).collect();
    Health::judge(&metas, &status_all(cluster.trust(), &metas, Duration::from_secs(5)).await)
}

/// Waits until the cluster is healthy and has counted a heartbeat. A single status may time out or meet an election.
async fn wait_healthy(cluster: &LocalCluster) {
    let until = tokio::time::Instant::now() + DEADLINE;
    loop {
        let (found, traffic) = (health(cluster).await, cluster.traffic().await);
        let heartbeats = traffic.map_or(0, |it| it.sum(|method| method.ends_with("/Heartbeat")).calls);
        if found.state == State::Healthy && heartbeats > 0 {
            return;
        }
        assert!(tokio::time::Instant::now() < until, "{heartbeats} heartbeats, {found:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn members_can_be_killed_paused_and_restarted_and_exit_on_drop() {
    let dir = tempfile::tempdir().unwrap();
    let _panics = PanicCheck::new(dir.path());
    let mut cluster = LocalCluster::create(&dir.path().join("cluster"), spec()).unwrap();
    cluster.start(DEADLINE).await.unwrap();
    wait_healthy(&cluster).await;

    let leader = cluster.leader(FIRST_SHARD, DEADLINE).await.unwrap();
    cluster.kill(leader, Signal::KILL).await.unwrap();
    assert!(!cluster.is_running(leader));
    assert!(matches!(cluster.pause(leader).await, Err(LocalError::NotRunning { member }) if member == leader));
    let next = cluster.leader(FIRST_SHARD, DEADLINE).await.unwrap();
    assert_ne!(next, leader);
    cluster.restart(leader).unwrap();
    cluster.wait_ready(DEADLINE).await.unwrap();

    let follower = cluster.metas().into_iter().find(|member| *member != next).unwrap();
    cluster.pause(follower).await.unwrap();
    assert_ne!(health(&cluster).await.state, State::Healthy);
    cluster.resume(follower).await.unwrap();

    let pids: Vec<u32> = cluster.members().into_iter().map(|member| cluster.pid(member).unwrap()).collect();
    assert_eq!(pids.len(), 5);
    drop(cluster);
    assert!(!pids.into_iter().any(runs));
}

#[tokio::test]
async fn a_startup_failure_quotes_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let _panics = PanicCheck::new(dir.path());
    let spec = LocalSpec { environment: vec![("QUARRY_RAFT__HARTBEAT_MS".to_owned(), "1".to_owned())], ..spec() };
    let mut cluster = LocalCluster::create(&dir.path().join("cluster"), spec).unwrap();
    let error = cluster.start(DEADLINE).await.unwrap_err();
    match error {
        LocalError::Ended { member: Member::Meta(_) | Member::Data(_), log, .. } => {
            assert!(log.contains("unknown key raft"), "{log}");
        }
        other => panic!("{other}"),
    }
}

/// Ensures that a meta node other than `not` leads the directory.
async fn led_by_another(cluster: &LocalCluster, not: Member) -> Member {
    let to = cluster.metas().into_iter().find(|meta| *meta != not).unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address(not))).unwrap();
    let channel = endpoint.timeout(DEADLINE).connect_with_connector_lazy(cluster.trust().connector(Expect::META));
    let mut calls = v1::admin_client::AdminClient::with_interceptor(channel, Announce);
    let until = tokio::time::Instant::now() + DEADLINE;
    loop {
        let leader = cluster.leader(DIRECTORY, DEADLINE).await.unwrap();
        if leader != not {
            return leader;
        }
        // An election may overtake the transfer.
        let transferred = calls.transfer_leader(v1::TransferLeaderRequest { group: DIRECTORY, to: to.node().0 }).await;
        assert!(tokio::time::Instant::now() < until, "{not} leads the directory still: {transferred:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn bootstrap_and_reopen_work_with_any_leader() {
    let dir = tempfile::tempdir().unwrap();
    let _panics = PanicCheck::new(dir.path());
    let folder = dir.path().join("cluster");
    let mut cluster = LocalCluster::create(&folder, LocalSpec { data_nodes: 1, ..spec() }).unwrap();
    cluster.start(DEADLINE).await.unwrap();
    let plan = BootstrapPlan::read(&folder.join("bootstrap.toml")).unwrap();
    let first = cluster.metas()[0];
    led_by_another(&cluster, first).await;
    admin::bootstrap(&plan, cluster.trust(), DEADLINE).await.unwrap();

    // With the plan's first node down, bootstrap tries the others.
    cluster.kill(first, Signal::KILL).await.unwrap();
    admin::bootstrap(&plan, cluster.trust(), DEADLINE).await.unwrap();

    // Without a majority the error is a node's refusal, not a bare timeout.
    let second = cluster.metas()[1];
    cluster.kill(second, Signal::KILL).await.unwrap();
    let error = admin::bootstrap(&plan, cluster.trust(), Duration::from_secs(8)).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    match error {
        CallError::Refused { refusal, .. } => assert!(
            matches!(*refusal, Refusal::NotLeader(_) | Refusal::NotReady(_) | Refusal::Indeterminate(_)),
            "{refusal}"
        ),
        other => panic!("{other}"),
    }
    cluster.stop().await.unwrap();
    drop(cluster);

    let mut cluster = LocalCluster::open(&folder, spec()).unwrap();
    cluster.start(DEADLINE).await.unwrap();
    wait_healthy(&cluster).await;
}
