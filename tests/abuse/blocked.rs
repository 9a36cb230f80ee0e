//! A data node whose fabric traffic is dropped while its heartbeats continue.
//!
//! The test runs itself again in a new network namespace, which disappears with its last process.

use quarry_client::{GetError, Namespace, Options, PutError, PutItem};
use quarry_local::LocalCluster;
use quarry_tests::{
    Member, TestCluster, calls,
    cluster::{create_namespace, small},
    eventually,
    seed::pattern,
    soon,
    wait::{TIMEOUT, patiently},
};
use quarry_wire::key::Key;
use std::{
    process::{Command, Stdio},
    time::Duration,
};

/// Environment variable that is set inside the network namespace.
pub(crate) const INSIDE: &str = "QUARRY_ABUSE_NETWORK";
const NAME: &str = "blocked::blocked_fabric_fails_only_operations_that_need_the_node";
pub(crate) const BLOCKED: Member = Member::Data(103);
/// The fabric address of the blocked node. Everything else uses 127.0.0.1.
pub(crate) const FABRIC: &str = "127.0.0.2";
const VALUES: usize = 120;
const BYTES: usize = 20_000;
/// Timeout of the whole test.
const TEST_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs the test `name` again in a new network namespace.
pub(crate) async fn run_inside(name: &str) {
    let own = std::env::current_exe().unwrap();
    let mut command = tokio::process::Command::new("unshare");
    // An unprivileged user needs a user namespace to configure the network.
    let as_root: &[&str] = if rustix::process::getuid().is_root() { &[] } else { &["--user", "--map-root-user"] };
    command.args(as_root).arg("--net").arg("--").arg(own).args([name, "--exact", "--nocapture"]);
    // In a user namespace every user is root, so the port locks in /tmp would be those of the real root.
    let temporary = tempfile::tempdir().unwrap();
    command.env(INSIDE, "1").env("TMPDIR", temporary.path()).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TEST_TIMEOUT, command.output()).await.expect("it ends in time");
    let output = output.unwrap_or_else(|error| panic!("unshare cannot be run ({error}): tools/setup installs it"));
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && text.contains("1 passed"),
        "in a network of its own ({}; without the right to make one: run as root, or allow user namespaces):\n{text}",
        output.status
    );
}

/// Runs a network configuration command.
pub(crate) fn network(command: &str) {
    let mut words = command.split(' ');
    let program = words.next().unwrap();
    let output = Command::new(program).args(words).output();
    let output = output.unwrap_or_else(|error| panic!("{program} cannot be run ({error}): tools/setup installs it"));
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Silently drops every packet to and from the blocked node's fabric address.
fn block() {
    drop_packets(&format!("ip daddr {FABRIC}"));
    drop_packets(&format!("ip saddr {FABRIC}"));
}

/// Silently drops the packets that `matching` selects, in the syntax of nftables.
pub(crate) fn drop_packets(matching: &str) {
    network("nft add table ip quarry");
    network("nft add chain ip quarry input { type filter hook input priority 0 ; }");
    network(&format!("nft add rule ip quarry input {matching} drop"));
}

pub(crate) fn unblock() {
    network("nft delete table ip quarry");
}

pub(crate) fn bind_fabric(cluster: &LocalCluster) {
    let path = cluster.member_dir(BLOCKED).join("config.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    let bound = text.replace("bind = \"127.0.0.1\"", &format!("bind = \"{FABRIC}\""));
    assert_ne!(bound, text, "the configuration says where the fabric is");
    std::fs::write(&path, bound).unwrap();
}

fn key(index: usize) -> Key {
    Key::new(format!("key-{index}")).unwrap()
}

fn items(from: usize, count: usize) -> Vec<PutItem> {
    (from..from + count).map(|index| PutItem::create(key(index), pattern(index as u64, BYTES))).collect()
}

/// Asserts that the first `count` values are present and intact.
async fn read_all(blocks: &Namespace, count: usize, when: &str) {
    let keys: Vec<Key> = (0..count).map(key).collect();
    for (index, result) in blocks.get_many(&keys).await.into_iter().enumerate() {
        let value = result.unwrap_or_else(|error| panic!("{when}: key-{index}: {error}"));
        let value = value.unwrap_or_else(|| panic!("{when}: key-{index} is gone"));
        assert!(value.bytes == pattern(index as u64, BYTES), "{when}: key-{index} has wrong contents");
    }
}

/// After a fabric timeout, the client avoids the node for a while and reads another copy (`client/src/session/paths`,
/// `read/plan.rs`). Writers exclude unreachable nodes from their grant requests (`client/src/write`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_fabric_fails_only_operations_that_need_the_node() {
    if std::env::var_os(INSIDE).is_none() {
        return run_inside(NAME).await;
    }
    network("ip link set lo up");
    let mut cluster = TestCluster::start_prepared(
        |spec| {
            let silence = spec.node_silence_ms;
            small(spec, 3, 128 << 20);
            // Keep the default liveness timeout, so that missing heartbeats would be noticed.
            spec.node_silence_ms = silence;
        },
        bind_fabric,
    )
    .await;
    let options = || Options { timeout: Duration::from_secs(30), ..Options::default() };
    let client = cluster.client_with(options()).await;
    let blocks = create_namespace(&client, 2, None).await;
    let single_copy = create_namespace(&client, 1, None).await;
    // Use several writers, so that every node gets values of both namespaces.
    for part in 0..6 {
        let writer = cluster.client_with(options()).await;
        let theirs = writer.namespace(&blocks.info().name).await.unwrap();
        let singles = writer.namespace(&single_copy.info().name).await.unwrap();
        for result in theirs.put_many(items(part * VALUES / 6, VALUES / 6)).await {
            result.unwrap();
        }
        singles.put(format!("single-{part}"), pattern(1, BYTES)).await.unwrap();
        writer.close().await.unwrap();
    }
    let raw = cluster.raw().await;
    let mut at_blocked = 0;
    for index in 0..VALUES {
        let copies = raw.copies(blocks.info().id, &format!("key-{index}")).await;
        at_blocked += usize::from(copies.iter().any(|copy| copy.region.node == BLOCKED.node()));
    }
    assert!(at_blocked > 0, "no copy is on the node that will be blocked");
    read_all(&blocks, VALUES, "before").await;

    block();
    // Read with an existing client, cached and fresh, and then with a new client.
    read_all(&blocks, VALUES, "blocked, cached").await;
    read_all(&blocks.fresh(), VALUES, "blocked, fresh").await;
    let newcomer = cluster.client_with(options()).await;
    let theirs = newcomer.namespace(&blocks.info().name).await.unwrap();
    read_all(&theirs, VALUES, "blocked, a new client").await;
    // A get of an unreachable value fails within its deadline.
    let options = Options { timeout: Duration::from_secs(5), ..Options::default() };
    let short_timeout = cluster.client_with(options).await;
    let only_copies = short_timeout.namespace(&single_copy.info().name).await.unwrap();
    let mut lost = 0;
    for part in 0..6 {
        match only_copies.get(format!("single-{part}")).await {
            Ok(Some(value)) => assert!(value.bytes == pattern(1, BYTES)),
            // An unreachable value is an error, not a miss.
            Err(GetError::Unreachable { node, .. }) if node == BLOCKED.node() => lost += 1,
            Err(GetError::Deadline { .. }) => lost += 1,
            other => panic!("single-{part}: {other:?}"),
        }
    }
    // Writes continue on the other two nodes.
    for round in 0..10 {
        for result in theirs.put_many(items(VALUES + round * 10, 10)).await {
            result.unwrap_or_else(|error| panic!("blocked, round {round}: {error}"));
        }
    }
    read_all(&blocks, VALUES + 100, "blocked, with what was written meanwhile").await;
    create_namespace(&client, 3, Some(2)).await.put("two will do", "value").await.unwrap();
    match patiently(create_namespace(&short_timeout, 3, Some(3))).await.put("needs all three", "value").await {
        Err(PutError::TooFewHolders { needed: 3, .. } | PutError::Deadline { .. } | PutError::NoSpace { .. }) => {}
        other => panic!("{other:?}"),
    }
    // The control plane still considers the node alive.
    cluster.wait_ready(TIMEOUT).await.unwrap();
    calls::node_status(&cluster.address(BLOCKED)).await.unwrap();

    unblock();
    eventually(TIMEOUT, "the node is read from again", async || {
        for part in 0..6 {
            match single_copy.get(format!("single-{part}")).await {
                Ok(Some(value)) => assert!(value.bytes == pattern(1, BYTES)),
                Err(GetError::Unreachable { .. } | GetError::Deadline { .. }) => return None,
                other => panic!("single-{part}: {other:?}"),
            }
        }
        Some(())
    })
    .await;
    let all = create_namespace(&client, 3, Some(3)).await;
    soon("the node is written to again", async || match all.put("key", "on all three").await {
        Ok(_) | Err(PutError::Exists { .. }) => Some(()),
        Err(_) => None,
    })
    .await;
    assert_eq!(raw.copies(all.info().id, "key").await.len(), 3);
    read_all(&blocks.fresh(), VALUES + 100, "after").await;
    eprintln!("{at_blocked} of {VALUES} values had a copy at the blocked node, {lost} of 6 single ones their only one");
}
