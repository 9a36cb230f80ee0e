//! A lookup's packed reply, compared with the descriptors of `Resolve`.

use crate::{
    cluster::{Cluster, Node},
    fakes::{DataNode, Writer, entry},
    pins,
};
use proptest::{collection::vec, prelude::*, sample::subsequence, strategy::ValueTree as _, test_runner::TestRunner};
use quarry_proto::v1;
use quarry_wire::{
    key::Key,
    manifest::{MANIFEST_BYTES, Manifest},
    runs::Runs,
    version::{HybridClock, Version},
};

fn draw<T: Strategy>(random: &mut TestRunner, strategy: T) -> T::Value {
    strategy.new_tree(random).unwrap().current()
}

/// A lookup that lets the leader lease its hits.
fn lookup_request(writer: &Writer, heads: &[&str]) -> v1::LookupRequest {
    v1::LookupRequest {
        shard: 1,
        namespace: writer.namespace.0,
        keys: writer.resolve(heads, 0).keys,
        owner: writer.id.0.to_vec().into(),
        pin_ms: 2_000,
        lease_ms: 2_000,
        manifest_bytes: Some(MANIFEST_BYTES),
        lease_hits: true,
        ..Default::default()
    }
}

/// Looks up `heads`, and checks that the reply proves the same copies as `Resolve` does. The leader must add `parts`.
async fn compare(cluster: &Cluster, writer: &Writer, heads: &[&str], parts: &[&str]) -> Runs {
    let request = v1::LookupShardsRequest { items: vec![lookup_request(writer, heads)] };
    let reply = cluster.call_leader(async |node: &Node| node.control().lookup_shards(request.clone()).await).await;
    let packed = Runs::decode(&reply.unwrap().items.remove(0).reply.unwrap().runs).unwrap();
    let names = [heads, parts].concat();
    let request = writer.resolve(&names, 2_000);
    let listed = cluster.call_leader(async |node: &Node| node.control().resolve(request.clone()).await).await.unwrap();
    assert_eq!((packed.positions, listed.items.len()), (names.len(), names.len()));

    let mut is_found = vec![false; names.len()];
    for run in &packed.runs {
        let keys = Vec::from_iter(run.values.iter().map(|value| Key::new(names[value.position]).unwrap()));
        assert!(run.holders.iter().all(|holder| run.is_proven_by(holder, writer.namespace, &keys)), "{run:?}");
        for value in &run.values {
            let item = &listed.items[value.position];
            is_found[value.position] = true;
            assert_eq!(item.version, Some(value.version.into()));
            assert_eq!((item.payload_bytes, item.payload_crc), (value.payload_bytes, value.payload_crc));
            assert_eq!(item.copies.len(), run.holders.len());
            for (copy, holder) in item.copies.iter().zip(&run.holders) {
                assert_eq!(listed.batches[copy.batch as usize].signed, holder.batch.encode());
                assert_eq!((copy.slot, copy.leaf as usize), (value.slot.0, holder.first_leaf + value.leaf_offset));
            }
        }
    }
    assert_eq!(is_found, Vec::from_iter(listed.items.iter().map(|item| item.found)));
    packed
}

/// Commits `entries` to a new slab, `together` at a time.
async fn commit(cluster: &Cluster, writer: &Writer, nodes: &[DataNode], entries: &[v1::CommitEntry], together: usize) {
    let request = v1::GrantRequest { slots: 24, ..writer.grant_request(cluster, 1).await };
    let grant = writer.granted(cluster, &request).await.unwrap();
    for entries in entries.chunks(together) {
        let holders = nodes.iter().filter(|node| grant.holder(node.id).is_some());
        let publish =
            writer.publish(&grant, entries, &Vec::from_iter(holders.map(|node| node.attest(&grant, entries))));
        cluster.call_leader(async |node: &Node| node.control().publish(publish.clone()).await).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn runs_describe_the_same_copies_as_single_descriptors_in_random_states() {
    let cluster = Cluster::new().await;
    let nodes = [DataNode::join(&cluster, 11).await, DataNode::join(&cluster, 12).await];
    let writer = Writer::new(&cluster.create_namespace("kv", 2).await);

    // One block has a manifest, and has lost the second of its three parts.
    let mut head = entry(0, "head");
    let version = Version { clock: HybridClock(head.clock), writer: writer.id };
    let manifest = Manifest::new(&Key::new("head").unwrap(), version, None, 3);
    (head.payload_bytes, head.payload_crc) = (MANIFEST_BYTES, crc32c::crc32c(&manifest.encode()));
    let parts = Vec::from_iter(manifest.part_keys().map(|key| key.to_string()));
    let parts = Vec::from_iter(parts.iter().map(String::as_str));
    commit(&cluster, &writer, &nodes, &[head, entry(1, parts[2]), entry(2, parts[0])], 3).await;
    let packed = compare(&cluster, &writer, &["absent", "head"], &parts).await;
    assert!(matches!(&packed.runs[..], [run] if run.values.len() == 3 && run.holders[0].hashes.is_empty()));

    let names = Vec::from_iter((0..32).map(|number| format!("key-{number}")));
    let named = |numbers: Vec<usize>| Vec::from_iter(numbers.into_iter().map(|number| names[number].as_str()));
    let some = |most: usize| subsequence(Vec::from_iter(0..names.len()), 1..=most);
    let random = &mut TestRunner::deterministic();
    let mut partial_runs = 0;
    for round in 0..16 {
        let written = named(draw(random, some(24)));
        let mut entries = Vec::from_iter((0..).zip(written).map(|(slot, name)| entry(slot, name)));
        if round % 3 == 0 {
            entries = draw(random, Just(entries).prop_shuffle());
        }
        commit(&cluster, &writer, &nodes, &entries, draw(random, 1..=24_usize)).await;

        // A pinned value keeps its slot and its record after its delete.
        let pin = pins::request(&cluster, &writer, &named(draw(random, some(16))), 60_000).await;
        pins::pin(&cluster, &pin).await.unwrap();
        let deleted = writer.resolve(&named(draw(random, some(16))), 0).keys;
        let items = deleted.into_iter().map(|key| v1::DeleteItem { key, expected: None }).collect();
        let request = Some(cluster.request(1).await);
        let delete = v1::DeleteRequest { shard: 1, request, namespace: writer.namespace.0, items };
        cluster.call_leader(async |node: &Node| node.control().delete(delete.clone()).await).await.unwrap();

        for wanted in [Vec::from_iter(0..32), draw(random, some(32)), draw(random, vec(0..32_usize, 1..40))] {
            let packed = compare(&cluster, &writer, &[named(wanted), vec!["head"]].concat(), &parts).await;
            partial_runs +=
                packed.runs.iter().filter(|run| run.values.len() > 1 && !run.holders[0].hashes.is_empty()).count();
        }
    }
    assert!(partial_runs > 20, "only {partial_runs} runs needed a proof of several leaves");
}
