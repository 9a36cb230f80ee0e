//! A client that cannot reach the leader of its shard.

use quarry_admin::Health;
use quarry_client::with_deadline;
use quarry_tests::{
    TestCluster,
    cluster::{SHARD, create_namespace},
    network::{drop_packets, is_inside, unblock},
    soon,
    wait::TIMEOUT,
};
use std::time::Duration;
use tokio::time::Instant;

#[tokio::test]
async fn health_names_a_meta_node_that_a_client_cannot_reach() {
    if !is_inside().await {
        return;
    }
    let cluster = TestCluster::start_with(|spec| spec.raft.balance = false).await;
    let client = cluster.patient_client().await;
    let values = create_namespace(&client, 2, None).await;
    values.put("key", "value").await.unwrap();

    // On loopback, the cut also hits the health check. It therefore uses this earlier reply of the leader.
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    let mut of_leader = cluster.status(leader).await.unwrap();
    of_leader.client_reports = None;
    let follower = cluster.metas().into_iter().find(|meta| *meta != leader).unwrap();
    let addresses = [leader, follower].map(|meta| cluster.address(meta));
    let finding = async || {
        let answers = [Ok(of_leader.clone()), Ok(cluster.status(follower).await.unwrap())];
        let expected = format!("at {} does not answer the calls of 1 client (at 127.0.0.1)", addresses[0]);
        Health::judge(&addresses, &answers).problems.into_iter().find(|it| it.contains(&expected))
    };

    drop_packets(&format!("tcp dport {}", addresses[0].rsplit_once(':').unwrap().1));
    // One call with a short budget is enough, because the client then probes by itself.
    drop(with_deadline(Instant::now() + Duration::from_millis(500), values.get("other")).await);
    let named = soon("health names the path", async || finding().await).await;
    assert!(named.contains(&format!("raft-admin drain {}", leader.node().0)), "{named}");

    unblock();
    soon("the report is withdrawn", async || finding().await.is_none().then_some(())).await;
}
