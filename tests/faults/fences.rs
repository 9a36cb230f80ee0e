//! Fencing: the scope of fabric keys, and the rejection of lower tokens.

use crate::NODE;
use quarry_fabric::{FabricAddress, OperationError};
use quarry_proto::{
    refusal::Refusal,
    v1::{arm_refused::Reason, commit_outcome::Code},
};
use quarry_tests::{
    TestCluster,
    calls::refusal,
    cluster::create_namespace,
    raw::{Armed, GrantParams, Granted, RawWriter, reader},
    shared,
};
use quarry_wire::{grant::Grant, ids::NamespaceId, region::RegionRecord};
use std::time::Duration;

/// Long enough for a refusal to arrive, and short enough that a silently dropped write does not stall the suite.
const REFUSED_WITHIN: Duration = Duration::from_secs(5);
/// The fill byte of writes that must be refused.
const REFUSED: u8 = 0xee;
const SLOT: u32 = 4096;

const TTL: Duration = Duration::from_secs(20);

async fn granted(raw: &RawWriter, namespace: NamespaceId) -> Granted {
    raw.grant(&GrantParams { namespace, slot_size: SLOT, slots: 8, ttl: TTL, avoid: Vec::new() }).await.unwrap()
}

/// A writer with an armed grant at [`NODE`], and the region record for reading the slab back.
struct Writer {
    raw: RawWriter,
    granted: Granted,
    armed: Armed,
    record: RegionRecord,
    base: u64,
}

impl Writer {
    async fn new(cluster: &TestCluster, namespace: NamespaceId) -> Self {
        let raw = cluster.raw().await;
        let granted = granted(&raw, namespace).await;
        let armed = raw.arm(NODE, &granted).await.unwrap();
        let holder = *granted.grant.holder(NODE).unwrap();
        let record = raw.record(holder.region).await;
        Self { raw, granted, armed, record, base: holder.base.0 }
    }

    /// Reads the slab. The memory after it may belong to another test, so it is only checked for [`REFUSED`] bytes.
    async fn memory(&self) -> Vec<u8> {
        let slab = usize::try_from(self.granted.grant.slab_bytes()).unwrap();
        let behind = self.raw.read(&self.record, self.base + slab as u64, 32).await.unwrap();
        assert_ne!(behind, [REFUSED; 32], "a refused write landed behind the slab");
        self.raw.read(&self.record, self.base, slab).await.unwrap()
    }

    /// Asserts that a write fails.
    async fn refused_write(&self, peer: &FabricAddress, key: u64, address: u64, length: usize) {
        let result = self.raw.write_to(peer, key, address, &vec![REFUSED; length], REFUSED_WITHIN).await;
        assert!(is_refused(&result), "{result:?}");
    }

    /// Asserts that a read fails.
    async fn refused_read(&self, peer: &FabricAddress, key: u64, address: u64) {
        let result = self.raw.read_from(peer, key, address, 64).await;
        assert!(is_refused(&result), "{result:?}");
    }

    /// Positive control: the write key works on its own slab.
    async fn works(&self) {
        self.raw.write(&self.armed, 0, &[0x11; 64]).await.unwrap();
        assert_eq!(self.raw.read(&self.record, self.base, 64).await.unwrap(), [0x11; 64]);
    }
}

fn is_refused<T>(result: &Result<T, OperationError>) -> bool {
    matches!(
        result,
        Err(OperationError::Failed { .. }
            | OperationError::Closed
            | OperationError::NotStarted
            | OperationError::Deadline)
    )
}

#[tokio::test]
async fn wrong_keys_and_out_of_bounds_addresses_are_refused() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let writer = Writer::new(&cluster, blocks.info().id).await;
    let Armed { lane, key, base } = writer.armed.clone();
    let slab = writer.granted.grant.slab_bytes();
    writer.works().await;
    let before = writer.memory().await;
    for bad_key in [key ^ 1, key.rotate_left(17), 0, u64::MAX] {
        writer.refused_write(&lane, bad_key, base, 64).await;
    }
    writer.refused_write(&lane, key, base + slab, 64).await;
    writer.refused_write(&lane, key, base + slab - 32, 64).await;
    writer.refused_write(&lane, key, base + (1 << 40), 64).await;
    if let Some(below) = base.checked_sub(64) {
        writer.refused_write(&lane, key, below, 128).await;
    }
    writer.refused_read(&lane, key, base).await;
    assert!(writer.memory().await == before, "a refused operation changed memory");
    writer.works().await;
}

#[tokio::test]
async fn a_stale_key_is_refused_and_the_memory_is_untouched() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let writer = Writer::new(&cluster, blocks.info().id).await;
    let Armed { lane, key, base } = writer.armed.clone();
    writer.works().await;
    writer.raw.close(NODE, &writer.granted).await.unwrap();
    let before = writer.memory().await;
    writer.refused_write(&lane, key, base, 64).await;
    // The writer's next lane rejects the old key too.
    let next = granted(&writer.raw, blocks.info().id).await;
    let armed = writer.raw.arm(NODE, &next).await.unwrap();
    writer.refused_write(&armed.lane, key, armed.base, 64).await;
    assert!(writer.memory().await == before, "a stale key changed memory");
}

#[tokio::test]
async fn write_key_works_only_on_its_own_lane() {
    let cluster = shared().await;
    let (_client, blocks) = cluster.namespace().await;
    let one = Writer::new(&cluster, blocks.info().id).await;
    let other = Writer::new(&cluster, blocks.info().id).await;
    assert_ne!(one.armed.lane, other.armed.lane, "each writer has a lane of its own");
    one.works().await;
    other.works().await;
    let before = (one.memory().await, other.memory().await);
    let readers = reader(&one.record);
    for address in [one.armed.base, one.record.base + one.base] {
        one.refused_write(&readers, one.armed.key, address, 64).await;
        one.refused_read(&readers, one.armed.key, address).await;
        one.refused_write(&other.armed.lane, one.armed.key, address, 64).await;
        one.refused_read(&other.armed.lane, one.armed.key, address).await;
    }
    // The read key allows no writes and no access through a lane.
    one.refused_write(&readers, one.record.read_key, one.record.base + one.base, 64).await;
    one.refused_write(&one.armed.lane, one.record.read_key, one.armed.base, 64).await;
    one.refused_read(&one.armed.lane, one.record.read_key, one.record.base + one.base).await;
    assert!((one.memory().await, other.memory().await) == before, "a refused operation changed memory");
    one.works().await;
    other.works().await;
}

/// A cluster whose memory [`overlapping`] exhausts quickly.
async fn small_cluster() -> TestCluster {
    TestCluster::start_small(1, 64 << 20).await
}

/// Returns a grant that overlaps `earlier` at [`NODE`]. `earlier` must be sealed.
async fn overlapping(raw: &RawWriter, earlier: &Granted) -> Granted {
    let span_of = |grant: &Grant| grant.span(grant.holder(NODE).unwrap());
    let span = span_of(&earlier.grant);
    raw.take_until(earlier.grant.namespace, |next| span_of(next).start < span.end && span.start < span_of(next).end)
        .await
}

fn arm_refused(found: Refusal) -> Reason {
    match found {
        Refusal::ArmRefused(it) => it.reason(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn lower_and_equal_tokens_are_refused() {
    let cluster = small_cluster().await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let mut raw = cluster.raw().await;

    // Equal token: arming an open grant again returns the same key, and arming a closed one is refused.
    let live = granted(&raw, blocks.info().id).await;
    let first = raw.arm(NODE, &live).await.unwrap();
    let again = raw.arm(NODE, &live).await.unwrap();
    assert_eq!((first.key, first.base, &first.lane), (again.key, again.base, &again.lane));
    raw.close(NODE, &live).await.unwrap();
    assert_eq!(arm_refused(refusal(raw.arm(NODE, &live).await)), Reason::GrantClosed);

    // Lower token: a later grant on the same bytes supersedes a grant that was never armed.
    let overtaken = granted(&raw, blocks.info().id).await;
    raw.seal(&overtaken, 0).await.unwrap();
    let next = overlapping(&raw, &overtaken).await;
    let armed = raw.arm(NODE, &next).await.unwrap();
    assert_eq!(arm_refused(refusal(raw.arm(NODE, &overtaken).await)), Reason::LowerToken);
    // The later grant is unaffected.
    let frame = raw.frame(&next, 0, "key", b"of the later grant");
    raw.write(&armed, 0, &frame.bytes).await.unwrap();
    let outcomes = raw.commit(NODE, &next, [NODE], vec![frame.entry]).await.unwrap();
    assert_eq!(outcomes[0].code(), Code::Committed);
    // The lower token is still refused after the later grant is closed.
    raw.close(NODE, &next).await.unwrap();
    assert_eq!(arm_refused(refusal(raw.arm(NODE, &overtaken).await)), Reason::LowerToken);
    assert_eq!(&blocks.get("key").await.unwrap().unwrap().bytes[..], b"of the later grant");
}

#[tokio::test]
async fn later_grant_fences_the_earlier_writer() {
    let cluster = small_cluster().await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let mut raw = cluster.raw().await;
    let earlier = granted(&raw, blocks.info().id).await;
    let armed = raw.arm(NODE, &earlier).await.unwrap();
    let frame = raw.frame(&earlier, 0, "earlier", b"too late");
    raw.write(&armed, 0, &frame.bytes).await.unwrap();
    // The shard grants the space again while the data node's claim is still open.
    raw.seal(&earlier, 0).await.unwrap();
    let mut later = cluster.raw().await;
    let next = overlapping(&later, &earlier).await;
    raw.write(&armed, 0, &frame.bytes).await.expect("until the later grant is armed, the claim is open");
    let next_armed = later.arm(NODE, &next).await.unwrap();
    let late = raw.write_to(&armed.lane, armed.key, armed.base, &frame.bytes, REFUSED_WITHIN).await;
    assert!(is_refused(&late), "{late:?}");
    let outcomes = raw.commit(NODE, &earlier, [NODE], vec![frame.entry]).await.unwrap();
    assert_ne!(outcomes[0].code(), Code::Committed, "{outcomes:?}");
    let frame = later.frame(&next, 0, "later", b"in time");
    later.write(&next_armed, 0, &frame.bytes).await.unwrap();
    let outcomes = later.commit(NODE, &next, [NODE], vec![frame.entry]).await.unwrap();
    assert_eq!(outcomes[0].code(), Code::Committed, "{outcomes:?}");
    assert!(blocks.get("earlier").await.unwrap().is_none());
    assert_eq!(&blocks.get("later").await.unwrap().unwrap().bytes[..], b"in time");
}
