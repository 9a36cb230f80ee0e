//! Meta nodes that still answer their peers, but cannot do their work.

use crate::health_says;
use quarry_tests::{
    Member, TestCluster,
    cluster::{SHARD, create_namespace},
    network::{drop_packets, is_inside, unblock},
    soon,
    strace::Strace,
    wait::TIMEOUT,
};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

/// Returns a cluster, a namespace of it, and the leader and a follower of its shard.
async fn cluster() -> (TestCluster, String, [Member; 2]) {
    let cluster = TestCluster::start().await;
    let name = create_namespace(&cluster.patient_client().await, 2, None).await.info().name.clone();
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    let follower = cluster.metas().into_iter().find(|meta| *meta != leader).unwrap();
    (cluster, name, [leader, follower])
}

/// A client without a connection writes and reads.
async fn serve_a_new_client(cluster: &TestCluster, name: &str) {
    let client = cluster.patient_client().await;
    let values = client.namespace(name).await.unwrap();
    let key = quarry_tests::cluster::fresh_name("key");
    values.put(&key, "value").await.unwrap();
    assert_eq!(values.get(&key).await.unwrap().unwrap().bytes, "value");
}

async fn recover(cluster: &TestCluster) {
    soon("the cluster is healthy", async || cluster.raft_admin(&["health"]).await.succeeded().then_some(())).await;
}

#[tokio::test]
async fn a_node_without_free_descriptors_locks_no_client_out() {
    let (mut cluster, name, nodes) = cluster().await;
    for node in nodes {
        let pid = Pid::from_raw(cluster.pid(node).unwrap().try_into().unwrap());
        let none = Rlimit { current: Some(3), ..getrlimit(Resource::Nofile) };
        let usual = prlimit(pid, Resource::Nofile, none).unwrap();
        serve_a_new_client(&cluster, &name).await;
        // A node that had to open a file has ended, as after any failure of its disk.
        if cluster.ended().unwrap().is_empty() {
            prlimit(pid, Resource::Nofile, usual).unwrap();
        } else {
            cluster.restart(node).unwrap();
        }
        recover(&cluster).await;
    }
}

#[tokio::test]
async fn a_node_with_a_full_accept_queue_locks_no_client_out() {
    if !is_inside().await {
        return;
    }
    let (cluster, name, nodes) = cluster().await;
    for node in nodes {
        // That is what Linux does when the queue is full.
        let address = cluster.address(node);
        drop_packets(&format!("tcp dport {} tcp flags syn / syn,ack", address.rsplit_once(':').unwrap().1));
        serve_a_new_client(&cluster, &name).await;
        unblock();
        recover(&cluster).await;
    }
}

#[tokio::test]
async fn a_leader_whose_sync_hangs_keeps_serving_until_it_has_handed_over() {
    let (cluster, name, [leader, _]) = cluster().await;
    let arguments = ["-e", "trace=fdatasync,fsync", "-e", "inject=fdatasync,fsync:delay_enter=600s"];
    let strace = Strace::attach(cluster.pid(leader).unwrap(), &cluster.dir().join("trace"), &arguments).await;
    serve_a_new_client(&cluster, &name).await;
    health_says(&cluster, &format!("at {} is impaired (its log has waited", cluster.address(leader))).await;
    let has_moved = async || (cluster.leader(SHARD, TIMEOUT).await.ok()? != leader).then_some(());
    soon("another node leads", has_moved).await;
    // It cannot store its vote for that node, and must still redirect its callers.
    health_says(&cluster, "check that disk): it leads nothing").await;
    serve_a_new_client(&cluster, &name).await;
    strace.detach().await;
    recover(&cluster).await;
    cluster.assert_converged().await;
}
