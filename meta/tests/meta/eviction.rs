//! Eviction: use tracking, victim order, and the refusals that writers get when memory is short.

use crate::{
    cluster::{Cluster, Node, steady, until},
    fakes::{DataNode, Writer, entry},
};
use bytes::Bytes;
use quarry_meta::Watermarks;
use quarry_proto::{refusal::Refusal, v1};

/// Eight slots fill the 1 MiB extent of a fake data node.
const SLOT: u32 = 128 << 10;
const PER_EXTENT: u32 = 8;
const EXTENTS: u32 = 16;

/// Commits a slab of up to `slots` values and returns their keys: `name-0`, `name-1` and so on.
async fn fill_slab(cluster: &Cluster, node: &DataNode, writer: &Writer, name: &str, slots: u32) -> Vec<String> {
    let mut request = writer.grant_request(cluster, 1).await;
    (request.slot_size, request.slots) = (SLOT, slots);
    let grant = writer.granted(cluster, &request).await.unwrap();
    let keys: Vec<String> = (0..grant.slots.0).map(|slot| format!("{name}-{slot}")).collect();
    let entries: Vec<_> = (0..).zip(&keys).map(|(slot, key)| entry(slot, key)).collect();
    let publish = writer.publish(&grant, &entries, &[node.attest(&grant, &entries)]);
    cluster.call_leader(async |node: &Node| node.control().publish(publish.clone()).await).await.unwrap();
    keys
}

/// Whether each key exists. The check does not count as use.
pub(crate) async fn present(cluster: &Cluster, writer: &Writer, keys: &[String]) -> Vec<bool> {
    let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
    let count = keys.len();
    let request = v1::ExistsRequest { shard: 1, namespace: writer.namespace.0, keys, seen: None };
    let reply = cluster.call_leader(async |node: &Node| node.control().exists(request.clone()).await).await.unwrap();
    (0..count).map(|index| reply.present[index / 8] >> (index % 8) & 1 == 1).collect()
}

/// Polls until none of these keys has a value.
pub(crate) async fn wait_for_eviction(cluster: &Cluster, writer: &Writer, keys: &[String]) {
    until("values to be evicted", async || {
        present(cluster, writer, keys).await.into_iter().all(|exists| !exists).then_some(())
    })
    .await;
}

async fn request_slot(cluster: &Cluster, writer: &Writer, slot_size: u32) -> Result<v1::GrantReply, Refusal> {
    let mut request = writer.grant_request(cluster, 1).await;
    (request.slot_size, request.slots) = (slot_size, 1);
    cluster.call_leader(async |node: &Node| node.grant(request.clone()).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn eviction_is_lru_by_lease_and_ignores_probes_and_stale_reads() {
    let cluster = &Cluster::with(1, |config| {
        steady(config);
        config.eviction = Watermarks { low: 125, high: 189 };
    })
    .await;
    let node = DataNode::join(cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let mut slabs = Vec::new();
    // Leave an eighth free, which is the low watermark.
    for number in 0..14 {
        slabs.push(fill_slab(cluster, &node, &writer, &format!("{number}"), PER_EXTENT).await);
    }
    let first = |slab: usize| slabs[slab][0].as_str();
    let read = async |slab: usize, lease_ms: u32, stale: bool| {
        let request = v1::ResolveRequest { stale, ..writer.resolve(&[first(slab)], lease_ms) };
        let reply =
            cluster.call_leader(async |node: &Node| node.control().resolve(request.clone()).await).await.unwrap();
        assert!(reply.items[0].found);
    };
    read(0, 1_000, false).await;
    read(1, 0, false).await;
    read(2, 1_000, true).await;
    assert_eq!(present(cluster, &writer, &slabs.concat()).await, vec![true; 14 * PER_EXTENT as usize], "all are kept");
    // One more slab leaves 1/16 free. The high watermark (18.8%) is just above 3/16, so three slabs are evicted.
    let last = fill_slab(cluster, &node, &writer, "last", PER_EXTENT).await;
    wait_for_eviction(cluster, &writer, &slabs[1..4].concat()).await;
    let kept = [&slabs[0], &slabs[4..].concat(), &last].map(Vec::as_slice).concat();
    assert_eq!(present(cluster, &writer, &kept).await, vec![true; kept.len()]);
    cluster.assert_equal_hashes(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_allocation_evicts_to_free_a_contiguous_range() {
    let cluster = Cluster::with(1, |config| {
        steady(config);
        config.eviction = Watermarks { low: 1, high: 2 };
    })
    .await;
    let node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let mut halves = Vec::new();
    for number in 0..2 * EXTENTS {
        halves.push(fill_slab(&cluster, &node, &writer, &format!("{number}"), PER_EXTENT / 2).await);
    }
    // Free half of the first extent, which is too little for a whole-extent slot. If this came before the last grant, a
    // slow run would outlast the quarantine and fill that half again.
    let items = halves[0].iter().map(|key| v1::DeleteItem { key: key.clone().into(), expected: None });
    let request = Some(cluster.request(1).await);
    let delete = v1::DeleteRequest { shard: 1, request, namespace: writer.namespace.0, items: items.collect() };
    cluster.call_leader(async |node: &Node| node.control().delete(delete.clone()).await).await.unwrap();
    until("room for a whole extent", async || match request_slot(&cluster, &writer, PER_EXTENT * SLOT).await {
        Ok(granted) => Some(granted),
        Err(Refusal::NoSpace(it)) if it.resource.starts_with("memory of data nodes (") && !it.terminal => None,
        Err(other) => panic!("{other}"),
    })
    .await;

    // Whether the first extent or the next is free sooner depends on the quarantine. The headroom takes up to two more.
    let found = present(&cluster, &writer, &halves[2..].concat()).await;
    let evicted = found.iter().filter(|is_present| !**is_present).count();
    assert!(found.is_sorted(), "only the oldest slabs are evicted: {found:?}");
    assert!((0..=3).any(|extents| evicted == (extents * PER_EXTENT) as usize), "only whole extents: {found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_at_its_quota_evicts_only_its_own_values() {
    let cluster = Cluster::with(1, steady).await;
    let node = DataNode::join(&cluster, 11).await;
    let other = Writer::new(&cluster.create_namespace("other", 1).await);
    let others = fill_slab(&cluster, &node, &other, "other", PER_EXTENT).await;
    let quota = u64::from(8 * PER_EXTENT * SLOT);
    let writer = Writer::new(&cluster.create_limited("small", 1, quota).await);
    let old = fill_slab(&cluster, &node, &writer, "old", PER_EXTENT).await;
    let mut new = Vec::new();
    for number in 0..7 {
        new.extend(fill_slab(&cluster, &node, &writer, &format!("new-{number}"), 2 * PER_EXTENT).await);
    }
    assert_eq!(new.len(), 7 * PER_EXTENT as usize, "each an eighth of the quota");
    assert_eq!(present(&cluster, &writer, &old).await, vec![true; old.len()], "the whole quota may be used");
    // The next grant waits for eviction to free three sixteenths of the quota, rounded up to two slabs.
    let mut more = fill_slab(&cluster, &node, &writer, "more", PER_EXTENT).await;
    wait_for_eviction(&cluster, &writer, &old).await;
    wait_for_eviction(&cluster, &writer, &new[..PER_EXTENT as usize]).await;
    assert_eq!(
        present(&cluster, &writer, &new[PER_EXTENT as usize..]).await,
        vec![true; new.len() - PER_EXTENT as usize]
    );
    // Eviction now keeps part of the quota free, so no grant is refused.
    for number in 0..16 {
        more = fill_slab(&cluster, &node, &writer, &format!("more-{number}"), PER_EXTENT).await;
    }
    assert_eq!(present(&cluster, &writer, &more).await, vec![true; more.len()]);
    wait_for_eviction(&cluster, &writer, &new).await;
    assert_eq!(present(&cluster, &other, &others).await, vec![true; others.len()]);
    let Err(Refusal::NoSpace(refused)) = request_slot(&cluster, &writer, 16 * PER_EXTENT * SLOT).await else {
        panic!("no eviction makes room for more than the quota")
    };
    let text = &refused.resource;
    assert!(text.starts_with("quota of namespace small (") && refused.terminal, "{refused:?}");
    assert!(text.contains(&format!("allows {quota} bytes in shard-1, an even share of {quota}; ")), "{text}");
    let found = 16 * PER_EXTENT * SLOT;
    let end = format!(" in 1 copies of {found}; it can never fit: raise the quota, or put a smaller value)");
    assert!(text.ends_with(&end), "{text}");
}

/// Resolves `keys` and returns the lease in milliseconds.
async fn lease(cluster: &Cluster, writer: &Writer, keys: &[String]) -> u32 {
    let request = writer.resolve(&keys.iter().map(String::as_str).collect::<Vec<_>>(), 5_000);
    cluster.call_leader(async |node: &Node| node.control().resolve(request.clone()).await).await.unwrap().lease_ms
}

/// The memory in quarantine.
async fn resting_bytes(cluster: &Cluster) -> u64 {
    let leader = cluster.leader(1).await;
    let mut admin = cluster.running().find(|node| node.id == leader).unwrap().admin();
    admin.status(v1::StatusRequest {}).await.unwrap().into_inner().space.iter().map(|it| it.resting_bytes).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_slabs_are_reused_without_quarantine_while_another_is_leased() {
    let cluster = Cluster::with(1, steady).await;
    let node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let hot = fill_slab(&cluster, &node, &writer, "hot", PER_EXTENT).await;
    for number in 0..3 * EXTENTS {
        lease(&cluster, &writer, &hot).await;
        fill_slab(&cluster, &node, &writer, &format!("{number}"), PER_EXTENT).await;
        assert_eq!(resting_bytes(&cluster).await, 0);
    }
    assert_eq!(present(&cluster, &writer, &hot).await, vec![true; hot.len()]);
    cluster.assert_equal_hashes(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_short_only_while_a_writer_waits_for_leased_memory() {
    // Nothing is evicted until an allocation fails.
    let cluster = Cluster::with(1, |config| {
        steady(config);
        config.eviction = Watermarks { low: 1, high: 2 };
    })
    .await;
    let node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let mut keys = Vec::new();
    for number in 0..EXTENTS {
        keys.extend(fill_slab(&cluster, &node, &writer, &format!("{number}"), PER_EXTENT).await);
        assert!(lease(&cluster, &writer, &keys).await > 1_000);
    }
    until("a short lease", async || {
        let refused = request_slot(&cluster, &writer, PER_EXTENT * SLOT).await;
        assert!(matches!(&refused, Err(Refusal::NoSpace(it)) if !it.terminal), "{refused:?}");
        (lease(&cluster, &writer, &keys).await == 1_000).then_some(())
    })
    .await;
    until("a long lease", async || (lease(&cluster, &writer, &keys).await > 1_000).then_some(())).await;
}
