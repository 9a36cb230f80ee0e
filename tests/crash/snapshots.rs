//! Snapshot transfer to a lagging follower.

use crate::load::Load;
use quarry_tests::{Member, Signal, TestCluster, cluster::SHARD, soon, wait::TIMEOUT};

#[tokio::test]
async fn lagging_follower_catches_up_from_a_snapshot() {
    let mut cluster =
        TestCluster::start_with(|spec| (spec.raft.snapshot_after_entries, spec.raft.entries_kept) = (40, 10)).await;
    let (client, blocks) = cluster.namespace().await;
    let load = Load::start(&blocks);
    load.wait_for_more(50).await;
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    let follower = cluster.metas().into_iter().find(|meta| *meta != leader).unwrap();
    cluster.kill(follower, Signal::KILL).await.unwrap();
    let last = group(&cluster, leader).await.last_log;
    load.wait_for_more(200).await;
    // Once the leader purges the missing entries, the follower can catch up only from a snapshot.
    let purged = soon("the log is purged beyond what the follower has", async || {
        let purged = group(&cluster, cluster.leader(SHARD, TIMEOUT).await.ok()?).await.purged;
        (purged > last).then_some(purged)
    })
    .await;
    cluster.restart(follower).unwrap();
    soon("the follower has caught up", async || {
        let status = cluster.status(follower).await.ok()?;
        let own = status.groups.into_iter().find(|group| group.group == SHARD)?;
        (own.applied >= purged && own.snapshot >= last).then_some(())
    })
    .await;
    load.wait_for_more(50).await;
    let written = load.stop().await;
    client.close().await.unwrap();
    cluster.assert_converged().await;
    // The follower can serve as leader from the installed state.
    transfer_leadership(&cluster, follower).await;
    written.check(&cluster.client().await, &blocks.info().name).await;
}

async fn group(cluster: &TestCluster, meta: Member) -> quarry_proto::v1::GroupStatus {
    let status = cluster.status(meta).await.unwrap();
    status.groups.into_iter().find(|group| group.group == SHARD).expect("every meta node hosts the shard")
}

/// Transfers the shard's leadership until `to` is seen to lead.
async fn transfer_leadership(cluster: &TestCluster, to: Member) {
    soon("the leadership is handed over", async || {
        let leader = cluster.leader(SHARD, TIMEOUT).await.ok()?;
        if leader == to {
            return Some(());
        }
        let calls = quarry_tests::calls::connect(&cluster.address(leader)).await.ok()?;
        let mut admin = quarry_proto::v1::admin_client::AdminClient::new(calls);
        let request = quarry_proto::v1::TransferLeaderRequest { group: SHARD, to: to.node().0 };
        let _ = admin.transfer_leader(request).await;
        None
    })
    .await;
}
