//! Reads that meet a frozen data node take their values from the other copy, without waiting for a timeout.

use quarry_client::{Client, Key, Namespace, PutItem};
use quarry_tests::{Member, TestCluster, seed::pattern};

const FROZEN: Member = Member::Data(102);

struct Values {
    keys: Vec<Key>,
    contents: Vec<Vec<u8>>,
}

impl Values {
    async fn write(blocks: &Namespace, count: u64, bytes: usize) -> Self {
        let keys: Vec<Key> = (0..count).map(|index| Key::new(format!("{bytes}-{index}")).unwrap()).collect();
        let contents: Vec<Vec<u8>> = (0..count).map(|index| pattern(index, bytes)).collect();
        let items = keys.iter().zip(&contents).map(|(key, bytes)| PutItem::create(key.clone(), bytes.clone()));
        assert!(blocks.put_many(items.collect()).await.iter().all(Result::is_ok));
        Self { keys, contents }
    }

    async fn read(&self, client: &Client, blocks: &Namespace, into_buffers: bool) {
        let found: Vec<Vec<u8>> = if into_buffers {
            let bytes = self.contents[0].len();
            let buffers = client.buffers(self.keys.len() * bytes).unwrap();
            let items = self.keys.iter().map(|key| (key.clone(), buffers.try_take(bytes).unwrap())).collect();
            let filled = blocks.get_into_many(items).await.into_iter();
            filled.map(|(mut buffer, got)| buffer.bytes()[..got.unwrap().unwrap().len].to_vec()).collect()
        } else {
            blocks.get_many(&self.keys).await.into_iter().map(|got| got.unwrap().unwrap().bytes.to_vec()).collect()
        };
        assert!(found == self.contents, "a value has wrong contents");
    }
}

#[tokio::test]
async fn every_kind_of_read_is_hedged_past_a_frozen_node() {
    let mut cluster = TestCluster::start_with(|spec| (spec.metas, spec.node_silence_ms) = (1, 120_000)).await;
    let (_writer, blocks) = cluster.namespace().await;
    // Small values go through the window, and large ones directly into a pool or the caller's buffers.
    for values in [Values::write(&blocks, 100, 64 << 10).await, Values::write(&blocks, 12, 320 << 10).await] {
        for (into_buffers, is_connected) in [(false, true), (true, true), (false, false), (true, false)] {
            // A client may prefer the other holder, and a busy host can delay a hedge past the timeout.
            let mut is_hedged = false;
            for _ in 0..40 {
                let client = cluster.client().await;
                let theirs = client.namespace(&blocks.info().name).await.unwrap().cached();
                if is_connected {
                    values.read(&client, &theirs, into_buffers).await;
                }
                let wins = client.hedge_stats().wins;
                cluster.pause(FROZEN).await.unwrap();
                values.read(&client, &theirs, into_buffers).await;
                cluster.resume(FROZEN).await.unwrap();
                is_hedged = client.hedge_stats().wins > wins && client.stats().fabric_failures == 0;
                // The node's late replies must reach no memory that is in use again.
                values.read(&client, &theirs, into_buffers).await;
                if is_hedged {
                    break;
                }
            }
            assert!(is_hedged, "no read of {} values was hedged (connected: {is_connected})", values.keys.len());
        }
    }
}
