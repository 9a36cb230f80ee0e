//! Tests the client against an in-process fake cluster with fault injection.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod basics;
mod counts;
mod damage;
mod dealing;
mod durable_reads;
mod durable_writes;
mod fake_cluster;
mod faults;
mod large_puts;
mod lifecycle;
mod locality;
mod pins;
mod probes;
mod reads;
mod reserve;
mod rotations;
mod stages;

use fake_cluster::FakeCluster;
use quarry_client::{Client, Namespace, NamespaceSpec, Options, with_deadline};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Timeout of a step that must succeed, with a margin for busy machines.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until `condition` holds; panics after [`TIMEOUT`].
async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "condition not met in time: {what}");
        sleep(Duration::from_millis(2)).await;
    }
}

/// Gives [`TIMEOUT`] to calls that must succeed on a client with a short timeout.
fn patiently<F: Future>(calls: F) -> impl Future<Output = F::Output> {
    with_deadline(Instant::now() + TIMEOUT, Box::pin(calls))
}

/// Starts a fake cluster with `nodes` data nodes, connects a client and creates a namespace with two copies.
async fn cluster(nodes: u64, options: Options) -> (FakeCluster, Client, Namespace) {
    cluster_with(nodes, options, NamespaceSpec::cache("kv")).await
}

/// Like [`cluster`], with a durable namespace.
async fn durable_cluster(nodes: u64, options: Options) -> (FakeCluster, Client, Namespace) {
    cluster_with(nodes, options, NamespaceSpec::durable("kv")).await
}

/// Options under which neither a lease nor an idle slab ends during a test.
fn timeless() -> Options {
    let clock = Arc::new(reads::JumpingClock::default());
    Options { clock, idle: Duration::from_secs(3600), ..Options::default() }
}

/// A namespace with one copy, for tests that count reads. On a busy host, hedges would add to the count.
fn unhedged() -> NamespaceSpec {
    NamespaceSpec { copies: 1, ..NamespaceSpec::cache("kv") }
}

async fn cluster_with(nodes: u64, options: Options, spec: NamespaceSpec) -> (FakeCluster, Client, Namespace) {
    let fake = FakeCluster::start(nodes).await;
    let client = fake.connect(options).await;
    let blocks = patiently(client.create_namespace(spec)).await.unwrap().cached();
    (fake, client, blocks)
}

/// Deterministic pseudo-random bytes.
fn content(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}
