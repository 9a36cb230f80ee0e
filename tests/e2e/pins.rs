//! Pinned values survive while the memory around them is reused (*Leases hold*, *Nothing leaks*).

use quarry_client::{Key, PinError, PutError};
use quarry_tests::{
    Signal, TestCluster,
    cluster::{SHARD, create_namespace},
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use quarry_wire::limits::{PIN_MAX, extent_bytes};
use std::time::Duration;

/// One value fills an extent of the smallest region. Each grant then has one slot and ends at its commit, so deleted
/// memory waits only for quarantine and not for the grant's expiry.
const BYTES: usize = 50_000;
const REGION: u64 = 1 << 20;

/// A new leader renews the pin and reuses all other memory of the region. The pinned value must stay readable.
#[tokio::test]
async fn pinned_value_survives_delete_and_leader_change_until_released() {
    let mut cluster = TestCluster::start_with(|spec| {
        spec.data_nodes = 1;
        spec.region_bytes = vec![REGION];
    })
    .await;
    let client = cluster.patient_client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let (pinned, left) = (Key::new("{k}pinned").unwrap(), Key::new("{k}left").unwrap());
    for (seed, key) in [(1, &pinned), (2, &left)] {
        blocks.put(key, pattern(seed, BYTES)).await.unwrap();
    }
    let pin = blocks.pin(std::slice::from_ref(&pinned), 4 * TIMEOUT).await.unwrap();
    // Simulates a crashed client, which never releases its pin.
    std::mem::forget(blocks.pin(std::slice::from_ref(&left), Duration::from_secs(2)).await.unwrap());
    let deleted = blocks.delete_many(&[pinned.clone(), left.clone()]).await;
    assert!(deleted.iter().all(|outcome| matches!(outcome, Ok(Some(_)))));
    assert!(cluster.space().await.pinned >= BYTES as u64);
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    cluster.kill(leader, Signal::KILL).await.unwrap();
    pin.renew(4 * TIMEOUT).await.unwrap();
    let extents = REGION / extent_bytes(REGION);
    let mut written = 0;
    let mut round = 10;
    while written < extents + extents / 4 {
        let key = format!("{{k}}churn-{round}");
        match blocks.put(&key, pattern(round, BYTES)).await {
            Ok(_) => written += 1,
            // All unpinned memory is in quarantine.
            Err(PutError::NoSpace { .. } | PutError::Deadline { .. }) => {}
            Err(other) => panic!("{other}"),
        }
        blocks.delete(&key).await.unwrap();
        round += 1;
    }
    // Use `exists`, because the lease of a get would extend the quarantine.
    assert!(!blocks.exists(&pinned).await.unwrap());
    assert!(pin.get(&pinned).await.unwrap().unwrap().bytes == pattern(1, BYTES), "the value was overwritten");
    let space = cluster.space().await;
    assert!(space.pinned >= BYTES as u64 && space.pinned < 2 * BYTES as u64, "the other pin is over: {space:?}");
    pin.release().await.unwrap();
    client.close().await.unwrap();
    soon("all memory comes back", async || {
        let space = cluster.space().await;
        let used = [space.granted, space.committed, space.pinned, space.resting];
        (used == [0; 4]).then_some(())
    })
    .await;
    cluster.restart(leader).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    cluster.assert_converged().await;
}

#[tokio::test]
async fn the_duration_of_a_pin_is_limited() {
    let cluster = quarry_tests::cluster::shared().await;
    let (client, blocks) = cluster.namespace().await;
    let names = [Key::new("key").unwrap()];
    blocks.put(&names[0], "value").await.unwrap();
    let long = blocks.pin(&names, PIN_MAX + Duration::from_secs(1)).await;
    assert!(matches!(long, Err(PinError::Duration { .. })), "{long:?}");
    blocks.pin(&names, PIN_MAX).await.unwrap().release().await.unwrap();
    client.close().await.unwrap();
}
