//! Clusters, values and waits that the tests of this suite share.

use quarry_client::{Class, Client, Key, Namespace, NamespaceSpec, PutItem};
use quarry_proto::v1;
use quarry_tests::{
    LocalSpec, Member, Signal, TestCluster, calls,
    cluster::{SHARD, fresh_name},
    limited,
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use std::{fs, ops::Range, path::PathBuf};

pub(crate) const FIRST: Member = Member::Data(101);
pub(crate) const SECOND: Member = Member::Data(102);
pub(crate) const THIRD: Member = Member::Data(103);

/// The settings of a test cluster. By default it has one meta node and two data nodes, and detects a death quickly.
pub(crate) struct Setup {
    pub(crate) data_nodes: u32,
    pub(crate) node_silence_ms: u64,
    /// Configuration keys and their values.
    pub(crate) config: &'static [(&'static str, &'static str)],
    pub(crate) change: fn(&mut LocalSpec),
}

impl Default for Setup {
    fn default() -> Self {
        Self { data_nodes: 2, node_silence_ms: 3_000, config: &[], change: |_| {} }
    }
}

impl Setup {
    /// For tests that wait for no death: a stalled data node keeps its memory and gets new grants.
    pub(crate) fn without_deaths() -> Self {
        Self { node_silence_ms: 120_000, ..Self::default() }
    }

    pub(crate) async fn start(self) -> TestCluster {
        let change = |spec: &mut LocalSpec| {
            spec.metas = 1;
            spec.data_nodes = self.data_nodes;
            spec.region_bytes = vec![64 << 20];
            spec.heartbeat_ms = 200;
            spec.node_silence_ms = self.node_silence_ms;
            (self.change)(spec);
        };
        TestCluster::start_configured(self.config, change).await
    }
}

/// Connects a client and creates a durable namespace, and waits until the first shard has every node's inventory.
pub(crate) async fn durable(cluster: &TestCluster, copies: u8) -> (Client, Namespace) {
    let client = cluster.client().await;
    let name = fresh_name("durable");
    let mut spec = NamespaceSpec::cache(&name);
    spec.class = Class::Durable;
    spec.copies = copies;
    let namespace = limited::create_namespace(&client, spec).await.unwrap();
    wait_for_census(cluster, "no node is recovering", |census| census.recovering.is_empty()).await;
    (client, namespace)
}

pub(crate) fn key(number: u64) -> Key {
    Key::new(format!("key-{number}")).unwrap()
}

/// Creates the numbered keys. Each value is the pattern of its number.
pub(crate) async fn put_all(namespace: &Namespace, numbers: Range<u64>, bytes: usize) {
    let items = numbers.map(|number| PutItem::create(key(number), pattern(number, bytes))).collect();
    for outcome in namespace.put_many(items).await {
        outcome.unwrap();
    }
}

/// Reads values of [`put_all`], bypassing cached descriptors, and compares every byte.
pub(crate) async fn assert_values(namespace: &Namespace, numbers: impl IntoIterator<Item = u64>, bytes: usize) {
    let numbers: Vec<u64> = numbers.into_iter().collect();
    for numbers in numbers.chunks(32) {
        let keys: Vec<Key> = numbers.iter().copied().map(key).collect();
        for (number, found) in numbers.iter().zip(namespace.fresh().get_many(&keys).await) {
            let value = found.unwrap().unwrap_or_else(|| panic!("key-{number} is not found"));
            assert!(value.bytes == pattern(*number, bytes), "key-{number} has other bytes");
        }
    }
}

pub(crate) async fn delete_all(namespace: &Namespace, numbers: impl IntoIterator<Item = u64>) {
    let keys: Vec<Key> = numbers.into_iter().map(key).collect();
    for outcome in namespace.delete_many(&keys).await {
        assert!(outcome.unwrap().is_some());
    }
}

/// The status of a data node's journal, once the node responds.
pub(crate) async fn journal(cluster: &TestCluster, node: Member) -> v1::JournalStatus {
    soon(format!("{node} responds"), async || calls::node_status(&cluster.address(node)).await.ok()?.journal).await
}

/// Waits until the journals of the running data nodes hold `pages` pages together.
pub(crate) async fn wait_for_pages(cluster: &TestCluster, pages: u64) {
    soon(format!("the journals hold {pages} pages"), async || {
        let mut found = 0;
        for node in cluster.data_nodes().into_iter().filter(|node| cluster.is_running(*node)) {
            found += journal(cluster, node).await.pages;
        }
        (found == pages).then_some(())
    })
    .await;
}

/// Waits until the leader of the first shard reports counts that satisfy `holds`.
pub(crate) async fn wait_for_census(cluster: &TestCluster, what: &str, holds: impl Fn(&v1::DurableStatus) -> bool) {
    soon(what, async || {
        let status = cluster.status(cluster.leader(SHARD, TIMEOUT).await.ok()?).await.ok()?;
        status.durable.iter().any(|census| census.shard == SHARD && holds(census)).then_some(())
    })
    .await;
}

pub(crate) async fn wait_until_replicated(cluster: &TestCluster) {
    let is_replicated =
        |it: &v1::DurableStatus| it.under_replicated + it.waiting + it.lost == 0 && it.recovering.is_empty();
    wait_for_census(cluster, "every value has all its copies", is_replicated).await;
}

pub(crate) fn journal_dir(cluster: &TestCluster, node: Member) -> PathBuf {
    cluster.member_dir(node).join("data/journal")
}

/// Kills a data node and removes its journal.
pub(crate) async fn lose_disk(cluster: &mut TestCluster, node: Member) {
    cluster.kill(node, Signal::KILL).await.unwrap();
    fs::remove_dir_all(journal_dir(cluster, node)).unwrap();
}

/// Kills all processes. They are stopped first, so that none reacts to the death of another.
pub(crate) async fn kill_all(cluster: &mut TestCluster) {
    let running: Vec<Member> = cluster.members().into_iter().filter(|member| cluster.is_running(*member)).collect();
    for signal in [Signal::STOP, Signal::KILL] {
        for member in &running {
            cluster.kill(*member, signal).await.unwrap();
        }
    }
}

/// Kills all processes and starts them again.
pub(crate) async fn crash(cluster: &mut TestCluster) {
    kill_all(cluster).await;
    cluster.start(TIMEOUT).await.unwrap();
}
