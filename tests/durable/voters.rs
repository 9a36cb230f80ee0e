//! Damage in the log that a meta node has synced.

use crate::support::{Setup, assert_values, durable, put_all, wait_until_replicated};
use quarry_tests::{Member, Signal, calls, cluster::DIRECTORY, soon, wait::TIMEOUT};
use std::{fs, path::Path};

const VALUES: u64 = 60;
const BYTES: usize = 1_000;

/// Flips a bit in the second frame of the newest journal file, which many good frames follow.
fn flip_a_bit(raft: &Path) {
    const FRAMES_AT: usize = 512;
    const HEAD: usize = 16;
    let files = ["journal-0", "journal-1"].map(|name| (raft.join(name), fs::read(raft.join(name)).unwrap()));
    let first_frame = |bytes: &[u8]| u64::from_le_bytes(*bytes[FRAMES_AT..].first_chunk().unwrap());
    let (path, mut bytes) = files.into_iter().max_by_key(|(_, bytes)| first_frame(bytes)).unwrap();
    let length = u32::from_le_bytes(*bytes[FRAMES_AT + 8..].first_chunk().unwrap()) as usize;
    bytes[FRAMES_AT + HEAD + length + HEAD] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_with_a_flipped_bit_elects_no_lagging_node_and_is_replaced() {
    let mut cluster =
        Setup { change: |spec| (spec.metas, spec.node_silence_ms) = (3, 120_000), ..Setup::default() }.start().await;
    let [intact, damaged, lagging] = [1, 2, 3].map(Member::Meta);
    let (_client, values) = durable(&cluster, 2).await;
    cluster.kill(lagging, Signal::TERM).await.unwrap();
    put_all(&values, 0..VALUES, BYTES).await;
    for meta in [intact, damaged] {
        cluster.kill(meta, Signal::KILL).await.unwrap();
    }
    flip_a_bit(&cluster.member_dir(damaged).join("data/raft"));

    cluster.restart(damaged).unwrap();
    cluster.restart(lagging).unwrap();
    let (member, status) = soon("the damaged node exits", async || cluster.ended().unwrap().pop()).await;
    assert!(member == damaged && !status.success(), "{member}: {status}");
    let log = fs::read_to_string(cluster.log_file(damaged)).unwrap();
    assert!(log.contains("is damaged at frame") && log.contains("raft-admin member replace"), "{log}");

    cluster.restart(intact).unwrap();
    cluster.leader(DIRECTORY, TIMEOUT).await.unwrap();
    wait_until_replicated(&cluster).await;
    assert_values(&values, 0..VALUES, BYTES).await;

    let (new, address) = cluster.add_meta().unwrap();
    let address = address.to_string();
    calls::register_trust([address.clone()], cluster.trust());
    soon("the new node listens", async || cluster.status(new).await.ok()).await;
    cluster.raft_admin(&["member", "replace", "2", "4", &address]).await.expect_success();
    cluster.assert_converged().await;
    soon("the cluster is healthy", async || cluster.raft_admin(&["health"]).await.succeeded().then_some(())).await;
    assert_values(&values, 0..VALUES, BYTES).await;
}
