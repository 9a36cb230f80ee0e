//! Disks that fail, stall or change bytes. strace injects the errors and delays into a running data node.

use crate::support::{
    FIRST, SECOND, Setup, assert_values, delete_all, durable, journal, journal_dir, key, lose_disk, put_all,
    wait_for_pages, wait_until_replicated,
};
use quarry_client::{Availability, Options};
use quarry_proto::v1::journal_status::State;
use quarry_tests::{
    Member, Signal, TestCluster,
    seed::pattern,
    soon,
    strace::Strace,
    wait::{TIMEOUT, patiently},
};
use std::{fs, os::unix::fs::FileExt as _, time::Duration};
use tokio::time::Instant;

const BYTES: usize = 20_000;

/// Applies `fault` to the first node's disk calls, and records them in the file `trace` of the cluster's folder.
async fn inject(cluster: &TestCluster, fault: &str) -> Strace {
    let arguments = ["-e", "trace=/^pwrite,fdatasync,fsync", "-e", &format!("inject={fault}")];
    Strace::attach(cluster.pid(FIRST).unwrap(), &cluster.dir().join("trace"), &arguments).await
}

#[tokio::test]
async fn after_a_failed_write_or_sync_nothing_is_acknowledged_and_no_sync_is_retried() {
    let mut cluster = Setup::without_deaths().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    let (_cache_client, cache) = cluster.namespace().await;
    let impatient = cluster.client_with(Options { timeout: Duration::from_secs(2), ..Options::default() }).await;
    let impatient = impatient.namespace(&values.info().name).await.unwrap();
    for (number, fault) in (0..).zip(["fdatasync:error=EIO", "fdatasync:error=ENOSPC", "/^pwrite:error=EIO"]) {
        put_all(&values, number..number + 1, BYTES).await;
        // Only the first call fails, so a retry would succeed.
        let strace = inject(&cluster, &format!("{fault}:when=1")).await;
        // A put may time out before it reaches the disk.
        soon(format!("{fault} fails the journal"), async || {
            impatient.put("refused", pattern(0, BYTES)).await.unwrap_err();
            (journal(&cluster, FIRST).await.state() == State::Failed).then_some(())
        })
        .await;
        assert!(!values.exists("refused").await.unwrap());
        assert!(!cluster.raft_admin(&["health"]).await.succeeded());

        // Reads and cache values are unaffected.
        assert_values(&values, 0..=number, BYTES).await;
        put_all(&cache, number..number + 1, BYTES).await;
        strace.detach().await;
        let trace = fs::read_to_string(cluster.dir().join("trace")).unwrap();
        assert!(!trace.split_once("(INJECTED)").unwrap().1.contains("sync("), "{trace}");

        cluster.kill(FIRST, Signal::KILL).await.unwrap();
        cluster.start(TIMEOUT).await.unwrap();
        wait_for_pages(&cluster, 2 * (number + 1)).await;
    }
}

#[tokio::test]
async fn writes_continue_on_other_nodes_when_a_disk_fails() {
    let cluster = Setup { data_nodes: 3, ..Setup::without_deaths() }.start().await;
    let (_client, values) = durable(&cluster, 3).await;
    put_all(&values, 0..1, BYTES).await;
    wait_for_pages(&cluster, 3).await;
    let _strace = inject(&cluster, "fdatasync:error=EIO").await;
    for number in 1..20 {
        put_all(&values, number..number + 1, BYTES + 1_000 * usize::try_from(number).unwrap()).await;
    }
    assert_eq!(journal(&cluster, FIRST).await.pages, 1);
    delete_all(&values, 0..20).await;
}

#[tokio::test]
async fn a_put_waits_for_the_sync_of_a_slow_holder_that_it_needs() {
    let cluster = Setup::default().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..1, BYTES).await;
    let _strace = inject(&cluster, "fdatasync:delay_enter=5s").await;
    let began = Instant::now();
    put_all(&values, 1..2, BYTES).await;
    assert!(began.elapsed() >= Duration::from_secs(4), "the put was acknowledged before the sync ended");
}

#[tokio::test]
async fn a_put_moves_to_other_holders_when_a_disk_hangs() {
    let cluster = Setup { data_nodes: 3, ..Setup::without_deaths() }.start().await;
    let _strace = inject(&cluster, "fdatasync,fsync:delay_enter=600s").await;
    // Writers take turns over the holders, so one of them meets the disk before it is known to hang.
    soon("health names the disk", async || {
        let (_client, values) = durable(&cluster, 2).await;
        patiently(put_all(&values, 0..1, BYTES)).await;
        assert_values(&values, 0..1, BYTES).await;
        cluster.raft_admin(&["health"]).await.stdout.contains("the journal of data node 101 is slow").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_slow_disk_is_passed_over_and_its_copy_joins_later() {
    let cluster = Setup { data_nodes: 3, ..Setup::without_deaths() }.start().await;
    let (_client, three) = durable(&cluster, 3).await;
    put_all(&three, 0..1, BYTES).await;
    wait_for_pages(&cluster, 3).await;

    // The sync does not end while strace is attached.
    let strace = inject(&cluster, "fdatasync:delay_enter=600s").await;
    put_all(&three, 1..10, BYTES).await;
    soon("the meta node knows that the disk is slow", async || {
        let status = cluster.status(Member::Meta(1)).await.ok()?;
        (status.data_nodes.first()?.journal.as_ref()?.state() == State::Slow).then_some(())
    })
    .await;
    for _ in 0..5 {
        let (_client, two) = durable(&cluster, 2).await;
        put_all(&two, 0..1, BYTES).await;
    }
    assert_eq!(journal(&cluster, FIRST).await.pages, 1);

    strace.detach().await;
    wait_for_pages(&cluster, 3 * 10 + 2 * 5).await;
    wait_until_replicated(&cluster).await;
}

#[tokio::test]
async fn health_names_a_disk_only_while_it_is_slower_than_the_others() {
    const SLOW_SYNCS: &str = "fdatasync:delay_enter=300ms";
    let cluster = Setup::without_deaths().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    let named = async || {
        let health = cluster.raft_admin(&["health"]).await.stdout;
        [101, 102].map(|node| health.contains(&format!("the journal of data node {node} is slow")))
    };
    let _first = inject(&cluster, SLOW_SYNCS).await;
    put_all(&values, 0..1, 1 << 20).await;
    soon("health names the first disk", async || (named().await == [true, false]).then_some(())).await;

    let arguments = ["-e", "trace=fdatasync", "-e", &format!("inject={SLOW_SYNCS}")];
    let _second = Strace::attach(cluster.pid(SECOND).unwrap(), &cluster.dir().join("second"), &arguments).await;
    put_all(&values, 1..2, 1 << 20).await;
    soon("probes show that the disks are equal", async || (named().await == [false, false]).then_some(())).await;
}

/// Changes one byte of a value's payload in a node's journal.
fn damage(cluster: &TestCluster, node: Member, number: u64) {
    let start = pattern(number, 32);
    for entry in fs::read_dir(journal_dir(cluster, node)).unwrap() {
        let path = entry.unwrap().path();
        if let Some(at) = fs::read(&path).unwrap().windows(start.len()).position(|bytes| bytes == start) {
            return fs::File::options().write(true).open(path).unwrap().write_all_at(&[!start[0]], at as u64).unwrap();
        }
    }
    panic!("{node} has no page of {}", key(number));
}

#[tokio::test]
async fn damage_in_the_middle_of_a_journal_is_reported_and_repaired_without_a_reader() {
    let mut cluster = Setup { config: &[("journal.size", "16MiB")], ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 2).await;
    for number in 0..10 {
        put_all(&values, number..number + 1, BYTES).await;
    }
    // The restart scan finds the first damage. The second follows the scan, so only the scrub can find it.
    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    damage(&cluster, FIRST, 3);
    cluster.restart(FIRST).unwrap();
    journal(&cluster, FIRST).await;
    damage(&cluster, FIRST, 6);
    soon("both pages are found damaged", async || (journal(&cluster, FIRST).await.damaged == 2).then_some(())).await;
    wait_for_pages(&cluster, 20).await;
    wait_until_replicated(&cluster).await;

    lose_disk(&mut cluster, SECOND).await;
    assert_values(&values, 0..10, BYTES).await;
}

#[tokio::test]
async fn a_commit_whose_writer_gave_up_is_whole_or_absent_and_leaks_no_page() {
    let cluster = Setup::default().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    let options = Options { timeout: Duration::from_secs(2), grant_ttl: Duration::from_secs(4), ..Options::default() };
    let impatient = cluster.client_with(options).await;
    let impatient = impatient.namespace(&values.info().name).await.unwrap();
    put_all(&values, 0..1, BYTES).await;

    let strace = inject(&cluster, "fdatasync:delay_enter=600s").await;
    impatient.put(key(1), pattern(1, BYTES)).await.unwrap_err();
    strace.detach().await;
    soon("the grants have ended", async || (cluster.space().await.granted == 0).then_some(())).await;
    let count = 1 + u64::from(values.exists(key(1)).await.unwrap());
    wait_for_pages(&cluster, 2 * count).await;
    assert_values(&values, 0..count, BYTES).await;
}

#[tokio::test]
async fn moving_the_folder_of_a_running_node_destroys_no_page() {
    let mut cluster = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 1).await;
    put_all(&values, 0..10, BYTES).await;
    let (dir, moved) = (journal_dir(&cluster, FIRST), cluster.dir().join("moved"));
    fs::rename(&dir, &moved).unwrap();
    soon("the journal fails", async || (journal(&cluster, FIRST).await.state() == State::Failed).then_some(())).await;

    cluster.kill(FIRST, Signal::TERM).await.unwrap();
    fs::rename(&moved, &dir).unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    assert_values(&values, 0..10, BYTES).await;
}

#[tokio::test]
async fn a_node_on_an_empty_folder_waits_until_its_disk_is_back() {
    let mut cluster = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 1).await;
    put_all(&values, 0..10, BYTES).await;
    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    let (dir, unmounted) = (cluster.member_dir(FIRST).join("data"), cluster.dir().join("unmounted"));
    fs::rename(&dir, &unmounted).unwrap();
    cluster.restart(FIRST).unwrap();
    soon("health names the missing disk", async || {
        let health = cluster.raft_admin(&["health"]).await.stdout;
        assert!(!health.contains("values lost"), "{health}");
        (health.contains("waits for its disk with 10 pages") && health.contains("10 durable values waiting"))
            .then_some(())
    })
    .await;
    assert_eq!(values.status(key(0)).await.unwrap().unwrap().availability, Availability::Waiting);
    for command in ["forget", "forget-disk"] {
        let refusal = cluster.raft_admin(&["node", command, "101"]).await.expect_failure();
        assert!(refusal.contains("10 durable values") && refusal.contains("--force"), "{refusal}");
    }

    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&unmounted, &dir).unwrap();
    cluster.start(TIMEOUT).await.unwrap();
    assert_values(&values, 0..10, BYTES).await;
}

#[tokio::test]
async fn the_copies_on_an_unreadable_disk_are_replaced_while_its_node_runs() {
    let cluster = Setup { data_nodes: 3, ..Setup::default() }.start().await;
    cluster.raft_admin(&["node", "drain", "103"]).await.expect_success();
    let (_client, values) = durable(&cluster, 2).await;
    let arguments = ["-e", "trace=pread64", "-e", "inject=pread64:error=EIO"];
    put_all(&values, 0..10, BYTES).await;
    let _strace = Strace::attach(cluster.pid(FIRST).unwrap(), &cluster.dir().join("trace"), &arguments).await;
    cluster.raft_admin(&["node", "drain", "103", "--undo"]).await.expect_success();
    wait_for_pages(&cluster, 30).await;
    assert_eq!(journal(&cluster, FIRST).await.state(), State::Failed);
}

#[tokio::test]
async fn a_node_refuses_the_journal_of_another_node() {
    let mut cluster = Setup::default().start().await;
    lose_disk(&mut cluster, FIRST).await;
    cluster.kill(SECOND, Signal::KILL).await.unwrap();
    fs::rename(journal_dir(&cluster, SECOND), journal_dir(&cluster, FIRST)).unwrap();
    let error = cluster.start(TIMEOUT).await.unwrap_err().to_string();
    assert!(error.contains("owner belongs to node-102"), "{error}");
}
