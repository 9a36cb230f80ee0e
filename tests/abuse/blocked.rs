//! A data node whose fabric traffic is dropped while its heartbeats continue.
//!
//! The test runs itself again in a new network namespace, which disappears with its last process.

use quarry_client::{GetError, Namespace, Options, PutError, PutItem};
use quarry_local::LocalCluster;
use quarry_tests::{
    Member, TestCluster, calls,
    cluster::{create_namespace, small},
    eventually,
    network::{drop_packets, is_inside, unblock},
    seed::pattern,
    soon,
    wait::{TIMEOUT, patiently},
};
use quarry_wire::key::Key;
use std::time::Duration;

pub(crate) const BLOCKED: Member = Member::Data(103);
/// The fabric address of the blocked node. Everything else uses 127.0.0.1.
pub(crate) const FABRIC: &str = "127.0.0.2";
const VALUES: usize = 120;
const BYTES: usize = 20_000;

/// Silently drops every packet to and from the blocked node's fabric address.
fn block() {
    drop_packets(&format!("ip daddr {FABRIC}"));
    drop_packets(&format!("ip saddr {FABRIC}"));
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
/// `read/fetch/plan.rs`). Writers exclude unreachable nodes from their grant requests (`client/src/write`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_fabric_fails_only_operations_that_need_the_node() {
    if !is_inside().await {
        return;
    }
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
