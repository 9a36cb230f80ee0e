//! A durable namespace at its limit in the metadata budget (*Metadata is bounded*).

use crate::support::{Setup, assert_values, crash, durable, put_all};
use quarry_client::{Key, Namespace, PutError, PutItem};
use quarry_tests::{Member, seed::pattern, soon};

const BYTES: usize = 8;
const BATCH: u64 = 100;

fn long_key(number: u64) -> Key {
    Key::new(format!("{number:500}")).unwrap()
}

/// Puts batches until one is refused for good. Returns the number of values before it, and the cause.
async fn fill(values: &Namespace) -> (u64, String) {
    for stored in (0..50).map(|batch| batch * BATCH) {
        let items = (stored..stored + BATCH).map(|number| PutItem::create(long_key(number), pattern(number, BYTES)));
        match values.put_many(items.collect()).await.into_iter().find_map(Result::err) {
            None => {}
            Some(PutError::NoSpace { resource, retry_after: None }) => return (stored, resource),
            Some(other) => panic!("after {stored} values: {other}"),
        }
    }
    panic!("no put was refused");
}

#[tokio::test]
async fn a_full_namespace_is_refused_but_keeps_its_reads_its_deletes_and_its_neighbour() {
    let mut cluster = Setup {
        config: &[("metadata.budget", "1MiB")],
        change: |spec| spec.raft.shards = 1,
        ..Setup::without_deaths()
    }
    .start()
    .await;
    let log = std::fs::read_to_string(cluster.log_file(Member::Meta(1))).unwrap();
    assert!(log.contains("the metadata has a budget"), "{log}");
    let (_client, greedy) = durable(&cluster, 2).await;
    let (_client, modest) = durable(&cluster, 2).await;
    let (stored, cause) = fill(&greedy).await;
    assert!(stored >= 500 && cause.contains("the metadata budget"), "{stored}: {cause}");
    put_all(&modest, 0..10, BYTES).await;
    let health = cluster.raft_admin(&["health"]).await.stdout;
    assert!(health.contains("there is no capacity for more in"), "{health}");

    crash(&mut cluster).await;
    for number in (0..stored).step_by(100) {
        assert_eq!(greedy.fresh().get(long_key(number)).await.unwrap().unwrap().bytes, pattern(number, BYTES));
    }
    assert_values(&modest, 0..10, BYTES).await;
    for deleted in greedy.delete_many(&Vec::from_iter((0..200).map(long_key))).await {
        assert!(deleted.unwrap().is_some());
    }
    soon("the deletes make room", async || greedy.put(long_key(0), "again").await.ok()).await;
}
