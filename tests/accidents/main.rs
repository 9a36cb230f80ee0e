//! Ordinary faults of machines and networks, on real processes. Each may cost a failover, and must show in health.

mod clients;
mod disks;
mod links;
mod logs;
mod machines;
mod names;
mod panics;
mod rails;

use quarry_tests::{TestCluster, soon};

/// Waits until `raft-admin health` says `text`.
async fn health_says(cluster: &TestCluster, text: &str) {
    let says = async || cluster.raft_admin(&["health"]).await.stdout.contains(text).then_some(());
    soon(format!("health says {text:?}"), says).await;
}
