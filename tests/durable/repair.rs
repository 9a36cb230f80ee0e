//! Holders that leave, return or lose their disk.

use crate::support::{
    FIRST, SECOND, Setup, THIRD, assert_values, delete_all, durable, journal, key, lose_disk, put_all, wait_for_census,
    wait_for_pages, wait_until_replicated,
};
use quarry_client::{Availability, CallError, GetError, Namespace, Options, PutError, PutMode};
use quarry_tests::{Signal, TestCluster, cluster::small, seed::pattern, soon, wait::TIMEOUT};
use std::time::Duration;

const BYTES: usize = 20_000;
const VALUES: u64 = 40;

/// Three data nodes, of which the first two hold all values.
async fn with_a_spare_node(config: &'static [(&str, &str)]) -> (TestCluster, quarry_client::Client, Namespace) {
    let mut cluster = Setup { data_nodes: 3, config, ..Setup::default() }.start().await;
    cluster.kill(THIRD, Signal::KILL).await.unwrap();
    let (client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..VALUES, BYTES).await;
    cluster.start(TIMEOUT).await.unwrap();
    (cluster, client, values)
}

#[tokio::test]
async fn neither_a_new_node_nor_one_that_returns_within_the_grace_causes_copying() {
    let (mut cluster, _client, values) = with_a_spare_node(&[("repair.holder_grace", "10m")]).await;
    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    assert_values(&values, 0..VALUES, BYTES).await;
    wait_for_census(&cluster, "the node is declared dead", |census| census.under_replicated == VALUES).await;
    soon("health expects the repair", async || {
        cluster.raft_admin(&["health"]).await.stdout.contains("too few copies: wait for repair").then_some(())
    })
    .await;
    assert_values(&values, 0..VALUES, BYTES).await;

    cluster.start(TIMEOUT).await.unwrap();
    wait_until_replicated(&cluster).await;
    for node in [FIRST, THIRD] {
        assert!(journal(&cluster, node).await.written_bytes < BYTES as u64, "{node} received a page");
    }
}

#[tokio::test]
async fn a_node_that_returns_after_the_grace_brings_back_no_deleted_or_surplus_page() {
    let (mut cluster, _client, values) = with_a_spare_node(&[("repair.holder_grace", "1s")]).await;
    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    wait_for_pages(&cluster, 2 * VALUES).await;
    delete_all(&values, 0..20).await;
    put_all(&values, 10..20, BYTES / 2).await;

    cluster.start(TIMEOUT).await.unwrap();
    wait_for_pages(&cluster, 2 * (VALUES - 10)).await;
    assert_eq!(journal(&cluster, FIRST).await.pages, 0);
    assert_eq!(values.list("", None, 100).await.unwrap().entries.len() as u64, VALUES - 10);
    assert_values(&values, 10..20, BYTES / 2).await;
    assert_values(&values, 20..VALUES, BYTES).await;
}

#[tokio::test]
async fn deletes_and_replaces_during_a_slow_repair_stand() {
    let (mut cluster, _client, values) =
        with_a_spare_node(&[("repair.holder_grace", "1s"), ("repair.rate", "128KiB/s")]).await;
    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    soon("the repair begins", async || (journal(&cluster, THIRD).await.pages > 0).then_some(())).await;
    for number in (0..VALUES).step_by(2) {
        delete_all(&values, [number]).await;
        values.put_with(key(number + 1), pattern(number + 1, 99), PutMode::Replace).await.unwrap();
    }
    wait_for_pages(&cluster, VALUES).await;
    wait_for_census(&cluster, "half of the values exist", |census| census.values == VALUES / 2).await;
    assert_values(&values, (1..VALUES).step_by(2), 99).await;
}

#[tokio::test]
async fn values_survive_the_loss_of_two_of_three_holders_in_turn() {
    let mut cluster = Setup { data_nodes: 3, ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 3).await;
    put_all(&values, 0..VALUES, BYTES).await;
    wait_until_replicated(&cluster).await;
    for node in [FIRST, SECOND] {
        lose_disk(&mut cluster, node).await;
        assert_values(&values, 0..VALUES, BYTES).await;
    }

    // The empty nodes say what they have lost, so repair does not wait for the grace.
    for node in [FIRST, SECOND] {
        cluster.start_on_new_disk(node).await;
    }
    wait_for_pages(&cluster, 3 * VALUES).await;
    lose_disk(&mut cluster, THIRD).await;
    assert_values(&values, 0..VALUES, BYTES).await;
}

#[tokio::test]
async fn callers_can_tell_waiting_from_lost_and_not_found() {
    let mut cluster = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 1).await;
    let wait_until = async |expected: Availability| {
        let is_reached = async || (values.status(key(0)).await.unwrap()?.availability == expected).then_some(());
        soon(format!("the value is {expected:?}"), is_reached).await;
    };
    put_all(&values, 0..1, BYTES).await;
    wait_until(Availability::Present).await;
    assert!(values.status(key(1)).await.unwrap().is_none());

    lose_disk(&mut cluster, FIRST).await;
    wait_until(Availability::Waiting).await;
    let impatient = cluster.client_with(Options { timeout: Duration::from_secs(2), ..Options::default() }).await;
    let impatient = impatient.namespace(&values.info().name).await.unwrap();
    soon("a get reaches the shard within its timeout", async || match impatient.get(key(0)).await {
        Err(GetError::Waiting { .. }) => Some(()),
        Err(GetError::Deadline { .. } | GetError::Call(CallError::Unreachable { .. })) => None,
        other => panic!("{other:?}"),
    })
    .await;

    cluster.start_on_new_disk(FIRST).await;
    wait_until(Availability::Lost).await;
    assert!(matches!(values.fresh().get(key(0)).await, Err(GetError::Lost { .. })));
    assert!(matches!(values.put(key(0), "new").await, Err(PutError::Exists { .. })));
    values.put_with(key(0), pattern(0, 10), PutMode::Replace).await.unwrap();
    assert_values(&values, [0], 10).await;
}

#[tokio::test]
async fn copies_move_from_two_full_journals_to_a_new_node() {
    const BYTES: usize = 60_000;
    let config = &[("journal.size", "4MiB")];
    let mut cluster = Setup { data_nodes: 3, config, ..Setup::default() }.start().await;
    cluster.raft_admin(&["node", "drain", "103"]).await.expect_success();
    let (_client, values) = durable(&cluster, 2).await;
    let count = journal(&cluster, FIRST).await.free_bytes * 8 / 10 / BYTES as u64;
    for number in 0..count {
        put_all(&values, number..number + 1, BYTES).await;
    }
    cluster.raft_admin(&["node", "drain", "103", "--undo"]).await.expect_success();
    soon("the journals are even, and hold two copies of each value", async || {
        let mut pages = Vec::new();
        for node in [FIRST, SECOND, THIRD] {
            pages.push(journal(&cluster, node).await.pages);
        }
        (pages.iter().sum::<u64>() == 2 * count && pages.iter().all(|it| it.abs_diff(pages[2]) <= count / 6))
            .then_some(())
    })
    .await;

    // The restart empties the memory, so the reads prove the moved pages.
    cluster.kill(SECOND, Signal::KILL).await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    wait_until_replicated(&cluster).await;
    lose_disk(&mut cluster, FIRST).await;
    assert_values(&values, 0..count, BYTES).await;
}

#[tokio::test]
async fn copies_that_were_put_on_one_host_degrade_the_cluster_until_repair_has_separated_them() {
    let (mut cluster, _client, values) = with_a_spare_node(&[("labels.host", "a"), ("repair.rate", "0")]).await;
    cluster.configure(THIRD, "labels.host", "b").unwrap();
    cluster.kill(THIRD, Signal::TERM).await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    let finding = "40 durable values with copies on one host or in one zone: repair is off";
    soon("health counts the values", async || {
        let health = cluster.raft_admin(&["health"]).await;
        (health.code != Some(0) && health.stdout.contains(finding)).then_some(())
    })
    .await;

    let meta = cluster.metas()[0];
    cluster.configure(meta, "repair.rate", "64MiB/s").unwrap();
    cluster.kill(meta, Signal::TERM).await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    soon("the other host has the values", async || (journal(&cluster, THIRD).await.pages == VALUES).then_some(()))
        .await;
    wait_for_census(&cluster, "the copies are apart", |it| (it.values, it.crowded) == (VALUES, 0)).await;
    wait_for_pages(&cluster, 2 * VALUES).await;
    for node in [FIRST, SECOND] {
        cluster.kill(node, Signal::KILL).await.unwrap();
    }
    assert_values(&values, 0..VALUES, BYTES).await;
}

#[tokio::test]
async fn data_nodes_without_a_host_label_find_their_machine_and_drain_at_a_stop() {
    // With a cluster file of their own, the nodes do not have the defaults of a local cluster.
    let elsewhere = tempfile::tempdir().unwrap();
    let file = elsewhere.path().join("cluster.toml");
    let mut cluster = TestCluster::start_prepared(
        |spec| small(spec, 3, 32 << 20),
        |local| {
            std::fs::copy(local.cluster_file(), &file).unwrap();
            for node in [FIRST, SECOND] {
                local.configure(node, "node.cluster", &format!("{file:?}")).unwrap();
                local.configure(node, "journal.allow_volatile", "true").unwrap();
            }
            local.configure(THIRD, "labels.host", "b").unwrap();
        },
    )
    .await;
    let listed = cluster.raft_admin(&["node", "list"]).await.expect_success();
    let hosts: Vec<_> =
        listed["data_nodes"].as_array().unwrap().iter().map(|it| it["host"].as_str().unwrap()).collect();
    assert!(hosts[0].starts_with("boot-") && hosts[0] == hosts[1], "{hosts:?}");
    let (client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..VALUES, BYTES).await;
    client.close().await.unwrap();
    // A put just after the start may have missed the third node. Repair then separates its copies.
    soon("the other host has the values", async || (journal(&cluster, THIRD).await.pages == VALUES).then_some(()))
        .await;
    wait_for_census(&cluster, "the copies are apart", |it| (it.values, it.crowded) == (VALUES, 0)).await;

    cluster.kill(FIRST, Signal::TERM).await.unwrap();
    let log = std::fs::read_to_string(cluster.log_file(FIRST)).unwrap();
    assert!(log.contains("moves its cache values to other nodes before it stops"), "{log}");
    cluster.kill(SECOND, Signal::KILL).await.unwrap();
    assert_values(&cluster.client().await.namespace(&values.info().name).await.unwrap(), 0..VALUES, BYTES).await;
}
