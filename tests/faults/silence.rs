//! With one copy, a client that skips silent data nodes loses only the values of a frozen or killed one.

use quarry_client::{Client, GetError, Key, Namespace, Options, PutError, PutItem, Value};
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::create_namespace,
    seed::pattern,
    wait::{TIMEOUT, soon},
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::timeout;

const FAILING: Member = Member::Data(102);
/// Far beyond the time of the test, so that no call ends by a timeout.
const NEVER: Duration = Duration::from_secs(3_600);
const SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// Each size has its own slab, so the values spread over both nodes.
fn value(number: usize) -> Vec<u8> {
    pattern(number as u64, 400 << (number % 11))
}

fn keys(prefix: &str) -> Vec<Key> {
    (0..44).map(|number| Key::new(format!("{prefix}-{number}")).unwrap()).collect()
}

/// Writes `keys`, and returns the positions of those that went to the failing node.
async fn put(blocks: &Namespace, keys: &[Key]) -> BTreeSet<usize> {
    let items = keys.iter().enumerate().map(|(number, key)| PutItem::create(key.clone(), value(number)));
    blocks.put_many(items.collect()).await.into_iter().collect::<Result<Vec<_>, PutError>>().unwrap();
    let stats = blocks.stat_many(keys).await.into_iter().map(|stat| stat.unwrap().unwrap());
    stats.enumerate().filter(|(_, stat)| stat.copies[0].node == FAILING.node()).map(|(number, _)| number).collect()
}

/// Checks the values that were read, and returns the positions of the others.
fn misses(results: Vec<Result<Option<Value>, GetError>>) -> BTreeSet<usize> {
    let is_miss = |(number, result): &(usize, Result<Option<Value>, GetError>)| match result {
        Ok(Some(found)) => {
            assert!(found.bytes == value(*number), "value {number} has wrong contents");
            false
        }
        Err(GetError::Unreachable { node, .. }) if *node == FAILING.node() => true,
        other => panic!("value {number}: {other:?}"),
    };
    results.into_iter().enumerate().filter(is_miss).map(|(number, _)| number).collect()
}

/// A client whose slabs stay open.
async fn connect(cluster: &TestCluster, name: &str) -> (Client, Namespace) {
    let options = Options { timeout: NEVER, attempt_timeout: NEVER, idle: NEVER, ..Options::default() };
    let client = cluster.client_with(options).await;
    client.skip_silent_nodes(SILENCE_LIMIT);
    let blocks = client.namespace(name).await.unwrap().cached();
    (client, blocks)
}

#[tokio::test]
async fn a_frozen_or_killed_node_costs_only_its_own_values() {
    // The cluster never declares the node dead, so the clients alone must route around it.
    let mut cluster = TestCluster::start_with(|spec| (spec.metas, spec.node_silence_ms) = (1, 120_000)).await;
    let name = create_namespace(&cluster.client().await, 1, None).await.info().name.clone();
    for fault in ["frozen", "killed"] {
        let ((reader, read), (writer, written)) = (connect(&cluster, &name).await, connect(&cluster, &name).await);
        let old = keys(fault);
        let lost = put(&written, &old).await;
        assert!(!lost.is_empty() && lost.len() < old.len(), "both nodes hold values: {lost:?}");
        let pin = read.pin(&old, Duration::from_secs(60)).await.unwrap();
        assert_eq!(misses(pin.get_many(&old).await), BTreeSet::new());
        if fault == "frozen" {
            cluster.pause(FAILING).await.unwrap();
        } else {
            cluster.kill(FAILING, Signal::KILL).await.unwrap();
        }

        // Each client finds the node silent by itself: one by a read, the other by a write.
        let new = keys(&format!("while-{fault}"));
        let both = async { tokio::join!(pin.get_many(&old), put(&written, &new)) };
        let (got, misplaced) = timeout(TIMEOUT, Box::pin(both)).await.expect("a call waits for the node");
        assert_eq!((misses(got), misplaced), (lost.clone(), BTreeSet::new()), "{fault}");
        soon("the node is silent", async || reader.silent_nodes().keys().eq([&FAILING.node()]).then_some(())).await;
        assert_eq!((0..old.len()).filter(|at| !pin.is_reachable(&old[*at])).collect::<BTreeSet<_>>(), lost);
        assert_eq!(misses(timeout(TIMEOUT, read.get_many(&old)).await.unwrap()), lost);
        assert_eq!(misses(read.get_many(&new).await), BTreeSet::new());

        if fault == "frozen" {
            cluster.resume(FAILING).await.unwrap();
            let is_back = || reader.silent_nodes().is_empty() && writer.silent_nodes().is_empty();
            soon("the node answers again", async || is_back().then_some(())).await;
            assert_eq!(misses(read.get_many(&old).await), BTreeSet::new());
        }
    }
}
