//! Which nodes a get reads from.

use crate::{cluster_with, content, patiently, timeless, unhedged, until};
use quarry_client::{Client, Key, Locality, NamespaceSpec, Options};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_client_reads_the_copy_on_its_host_and_else_one_in_its_zone() {
    let spec = NamespaceSpec { copies: 3, least: Some(3), ..NamespaceSpec::cache("kv") };
    let (fake, writer, blocks) = cluster_with(3, Options::default(), spec).await;
    // Node 11 is in zone 5, and nodes 12 and 13 are in zone 6. Only the near copy of each value is intact.
    for (key, host, zone, far) in [("by host", "host-13", "zone-6", [0, 1]), ("by zone", "other", "zone-5", [1, 2])] {
        patiently(blocks.put(key, "value")).await.unwrap();
        far.into_iter().for_each(|holder| fake.damage(key, holder));
        for _ in 0..6 {
            let locality = Locality::new(host, zone).unwrap();
            let client = patiently(Client::builder(fake.cluster()).options(timeless()).locality(locality).connect())
                .await
                .unwrap();
            let theirs = patiently(client.namespace("kv")).await.unwrap().cached();
            assert_eq!(patiently(theirs.get(key)).await.unwrap().unwrap().bytes, "value");
            // On a busy host, a hedge or a timeout leads to a far copy.
            let is_delayed = client.hedge_stats().reads + client.stats().fabric_failures > 0;
            assert!(is_delayed || client.stats().damaged_copies == 0, "{key}: a far copy was read");
            client.close().await.unwrap();
        }
    }
    writer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_node_does_not_delay_the_reads_of_a_call_at_another() {
    const EACH: u64 = 12;
    let (fake, first, _) = cluster_with(2, Options::default(), unhedged()).await;
    let keys: Vec<Key> = (0..2 * EACH).map(|number| Key::new(format!("{{tag}}{number}")).unwrap()).collect();
    for (keys, other_node) in keys.chunks(keys.len() / 2).zip([12, 11]) {
        fake.faults().no_arm = [other_node].into();
        let writer = fake.connect(Options::default()).await;
        let blocks = patiently(writer.namespace("kv")).await.unwrap();
        for key in keys {
            patiently(blocks.put(key.as_bytes(), content(1, 300_000))).await.unwrap();
        }
        writer.close().await.unwrap();
    }
    fake.close_reader(0);
    let hour = Duration::from_secs(3600);
    let reader = fake.connect(Options { timeout: hour, attempt_timeout: hour, ..timeless() }).await;
    let blocks = reader.namespace("kv").await.unwrap().cached();
    let get = tokio::spawn(async move { blocks.get_many(&keys).await });
    until("the values of the healthy node are read", || reader.stats().fabric_reads >= EACH).await;
    get.abort();
    reader.close().await.unwrap();
    first.close().await.unwrap();
}
