//! Memory corruption: flipped bits in committed values and misplaced frames (*No wrong value*).

use quarry_client::GetError;
use quarry_proto::v1::{self, commit_outcome::Code};
use quarry_tests::{
    Seed, TestCluster,
    raw::{Armed, Framed, GrantParams, Granted, RawWriter},
    seed::pattern,
    shared,
    wait::soon,
};
use quarry_wire::{
    frame::FrameHeader,
    ids::{NodeId, SlotIndex},
};
use std::{collections::BTreeMap, time::Duration};

const SLOT: u32 = 4096;
const BYTES: usize = 3_000;

/// Committed values whose slab is still open for writing.
struct Values {
    raw: RawWriter,
    granted: Granted,
    armed: BTreeMap<NodeId, Armed>,
    frames: Vec<Framed>,
}

impl Values {
    async fn write(cluster: &TestCluster, blocks: &quarry_client::Namespace, count: u32) -> Self {
        let mut raw = cluster.raw().await;
        let ttl = Duration::from_secs(30);
        let params = GrantParams { namespace: blocks.info().id, slot_size: SLOT, slots: count, ttl, avoid: Vec::new() };
        let granted = raw.grant(&params).await.unwrap();
        let armed = raw.arm_all(&granted).await;
        let mut frames = Vec::new();
        for slot in 0..count {
            let frame = raw.frame(&granted, slot, &key(slot), &pattern(u64::from(slot), BYTES));
            raw.write_frame(&granted, &armed, &frame).await;
            frames.push(frame);
        }
        let entries = frames.iter().map(|frame| frame.entry.clone()).collect();
        let outcomes = raw.commit(NodeId(101), &granted, armed.keys().copied(), entries).await.unwrap();
        assert!(outcomes.iter().all(|outcome| outcome.code() == Code::Committed), "{outcomes:?}");
        Self { raw, granted, armed, frames }
    }

    /// Builds the damage report that a reader would send for `slot`.
    fn damage_report(&self, blocks: &quarry_client::Namespace, node: NodeId, slot: u32) -> v1::ReportDamageRequest {
        let grant = &self.granted.grant;
        let holder = grant.holder(node).unwrap();
        let header = FrameHeader::read_from(&self.frames[slot as usize].bytes).unwrap();
        v1::ReportDamageRequest {
            shard: grant.id.shard.0,
            namespace: blocks.info().id.0,
            key: key(slot).into(),
            version: Some(header.version.into()),
            region: holder.region.index.0,
            incarnation: Some(holder.incarnation.into()),
            offset: grant.offset(holder, SlotIndex(slot)).unwrap().0,
        }
    }

    async fn copies(&self, blocks: &quarry_client::Namespace, slot: u32) -> usize {
        self.raw.copies(blocks.info().id, &key(slot)).await.len()
    }

    /// Overwrites a committed frame.
    async fn overwrite(&self, node: NodeId, slot: u32, bytes: &[u8]) {
        self.raw.write(&self.armed[&node], u64::from(slot) * u64::from(SLOT), bytes).await.unwrap();
    }
}

fn key(slot: u32) -> String {
    format!("key-{slot:03}")
}

#[tokio::test]
async fn get_skips_a_copy_with_a_flipped_bit() {
    let cluster = shared().await;
    let (client, blocks) = cluster.namespace().await;
    let values = Values::write(&cluster, &blocks, 64).await;
    let mut seed = Seed::draw();
    for (slot, frame) in (0..).zip(&values.frames) {
        // Damage both headers and payloads, and alternate between the nodes.
        let mut bytes = frame.bytes.clone();
        let at = if slot < 16 { seed.below(128) } else { seed.below(bytes.len()) };
        bytes[at] ^= 1 << seed.below(8);
        values.overwrite(NodeId(101 + u64::from(slot % 2)), slot, &bytes).await;
    }
    for slot in 0..64 {
        let value = blocks.get(key(slot)).await.unwrap().unwrap();
        assert!(value.bytes == pattern(u64::from(slot), BYTES), "{} has wrong contents", key(slot));
    }
    assert!(client.stats().damaged_copies > 0, "no damaged copy was read: {:?}", client.stats());
}

#[tokio::test]
async fn holder_drops_a_reported_copy_only_if_it_is_damaged() {
    let cluster = TestCluster::start_configured(&[("repair.cache", "false")], |spec| spec.metas = 1).await;
    let (_client, blocks) = cluster.namespace().await;
    let values = Values::write(&cluster, &blocks, 2).await;
    let mut bytes = values.frames[1].bytes.clone();
    bytes[BYTES / 2] ^= 1;
    values.overwrite(NodeId(101), 1, &bytes).await;

    // A false report about an intact copy has no effect.
    let node = NodeId(101);
    let damage_report = values.damage_report(&blocks, node, 0);
    assert!(!values.raw.report_damage(node, damage_report).await.unwrap().dropped);
    assert_eq!(values.copies(&blocks, 0).await, 2);

    // Each client picks its first copy at random, so add readers until one finds and reports the damaged copy.
    let mut clients = Vec::new();
    while values.copies(&blocks, 1).await == 2 {
        assert!(clients.len() < 40, "forty clients read the other copy, or none reported the damage");
        let reader = cluster.client().await;
        let theirs = reader.namespace(&blocks.info().name).await.unwrap().cached();
        assert!(theirs.get(key(1)).await.unwrap().unwrap().bytes == pattern(1, BYTES));
        if reader.stats().damaged_copies > 0 {
            soon("the holder drops the copy", async || (reader.stats().dropped_copies == 1).then_some(())).await;
        }
        clients.push(reader);
    }
    assert_eq!(values.copies(&blocks, 1).await, 1);
    assert!(blocks.fresh().get(key(1)).await.unwrap().unwrap().bytes == pattern(1, BYTES));
    // Dropping the last copy removes the value and frees the key.
    values.overwrite(NodeId(102), 1, &bytes).await;
    let damage_report = values.damage_report(&blocks, NodeId(102), 1);
    assert!(values.raw.report_damage(NodeId(102), damage_report).await.unwrap().dropped);
    assert!(blocks.fresh().get(key(1)).await.unwrap().is_none());
    blocks.put(key(1), pattern(3, BYTES)).await.unwrap();
}

#[tokio::test]
async fn a_dropped_copy_is_restored_only_from_an_intact_one() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let values = Values::write(&cluster, &blocks, 3).await;
    for (node, slot) in [(102, 0), (101, 0), (101, 1), (101, 2)] {
        let mut bytes = values.frames[slot as usize].bytes.clone();
        bytes[BYTES / 2] ^= 1;
        values.overwrite(NodeId(node), slot, &bytes).await;
    }
    for slot in 0..3 {
        let report = values.damage_report(&blocks, NodeId(101), slot);
        assert!(values.raw.report_damage(NodeId(101), report).await.unwrap().dropped);
    }
    for slot in [1, 2] {
        soon("the copy is restored", async || (values.copies(&blocks, slot).await == 2).then_some(())).await;
        assert!(blocks.get(key(slot)).await.unwrap().unwrap().bytes == pattern(slot.into(), BYTES));
    }
    assert_eq!(values.copies(&blocks, 0).await, 1, "a damaged frame was copied");
}

#[tokio::test]
async fn get_fails_if_all_copies_are_damaged() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let values = Values::write(&cluster, &blocks, 8).await;
    let mut seed = Seed::draw();
    for (slot, frame) in (0..).zip(&values.frames) {
        for node in [NodeId(101), NodeId(102)] {
            let mut bytes = frame.bytes.clone();
            let at = seed.below(bytes.len());
            bytes[at] ^= 1 << seed.below(8);
            values.overwrite(node, slot, &bytes).await;
        }
    }
    for slot in 0..8 {
        let damaged = blocks.get(key(slot)).await;
        assert!(matches!(damaged, Err(GetError::Corrupt { .. })), "{damaged:?}");
    }
}

#[tokio::test]
async fn get_rejects_a_valid_frame_of_another_key_or_version() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let mut values = Values::write(&cluster, &blocks, 4).await;
    let nodes = [NodeId(101), NodeId(102)];
    // Three well-formed but wrong frames: another key, another version, and another payload whose CRC matches the
    // header but not the attestation.
    let neighbour = values.frames[1].bytes.clone();
    let version = values.raw.frame(&values.granted, 1, &key(1), &pattern(1, BYTES)).bytes;
    let mut header = FrameHeader::read_from(&values.frames[2].bytes).unwrap();
    let other = pattern(99, BYTES);
    header.payload_crc = crc32c::crc32c(&other);
    let mut payload = vec![0; header.bytes()];
    header.write_to(&mut payload);
    payload.extend_from_slice(&other);
    for node in nodes {
        values.overwrite(node, 0, &neighbour).await;
        values.overwrite(node, 1, &version).await;
        values.overwrite(node, 2, &payload).await;
    }
    for slot in 0..3 {
        let result = blocks.get(key(slot)).await;
        assert!(matches!(result, Err(GetError::Corrupt { .. })), "{result:?}");
    }
    assert!(blocks.get(key(3)).await.unwrap().unwrap().bytes == pattern(3, BYTES));
}
