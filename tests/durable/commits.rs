//! The steps of a durable commit, driven one by one: unpublished pages, damaged frames and takeovers.

use crate::support::{FIRST, SECOND, Setup, assert_values, crash, durable, journal, key, put_all, wait_for_pages};
use quarry_client::{Namespace, NodeId};
use quarry_proto::v1::{self, commit_outcome::Code};
use quarry_tests::{
    Member, Signal, TestCluster, calls,
    raw::{Armed, Framed, GrantParams, Granted, RawWriter},
    seed::pattern,
    soon,
};
use std::{collections::BTreeMap, time::Duration};

const BYTES: usize = 3_000;

/// A frame for `key-0` in the memory of all holders, not committed yet.
struct Written {
    raw: RawWriter,
    granted: Granted,
    armed: BTreeMap<NodeId, Armed>,
    frame: Framed,
}

impl Written {
    async fn new(cluster: &TestCluster, values: &Namespace, payload: &[u8], ttl_seconds: u64) -> Self {
        Self::try_new(cluster, values, payload, ttl_seconds).await.expect("an armed slab can be written")
    }

    async fn try_new(cluster: &TestCluster, values: &Namespace, payload: &[u8], ttl_seconds: u64) -> Option<Self> {
        let mut raw = cluster.raw().await;
        let ttl = Duration::from_secs(ttl_seconds);
        let params = GrantParams { namespace: values.info().id, slot_size: 4096, slots: 2, ttl, avoid: Vec::new() };
        let granted = raw.grant(&params).await.unwrap();
        let armed = raw.arm_all(&granted).await;
        let frame = raw.frame(&granted, 0, "key-0", payload);
        for slab in armed.values() {
            raw.write(slab, 0, &frame.bytes).await.ok()?;
        }
        Some(Self { raw, granted, armed, frame })
    }

    async fn commit(&self, coordinator: Member) -> Code {
        let (holders, entries) = (self.armed.keys().copied(), vec![self.frame.entry.clone()]);
        self.raw.commit(coordinator.node(), &self.granted, holders, entries).await.unwrap()[0].code()
    }

    /// Makes a holder journal the frame, as a coordinator does before it publishes.
    async fn confirm(&self, holder: Member) {
        assert!(self.try_confirm(holder).await, "{holder} refuses the frame");
    }

    async fn try_confirm(&self, holder: Member) -> bool {
        let request = v1::ConfirmRequest {
            grant: Some(self.granted.grant.id.into()),
            writer: calls::id_bytes(self.granted.grant.writer.0),
            entries: vec![self.frame.entry.clone()],
        };
        let mut node = calls::data_node(self.raw.address(holder.node())).await.unwrap();
        calls::reply(node.confirm(request)).await.is_ok_and(|reply| reply.refused.is_empty())
    }

    async fn flip_a_bit(&self, holder: Member) {
        self.raw.write(&self.armed[&holder.node()], 1_000, &[self.frame.bytes[1_000] ^ 1]).await.unwrap();
    }
}

/// Only data nodes may call Confirm, so these clusters run without TLS.
async fn start(data_nodes: u32) -> TestCluster {
    Setup { data_nodes, change: |spec| spec.plaintext = true, ..Setup::without_deaths() }.start().await
}

/// Makes both nodes journal a second version of `key-0`. Returns `None` if its grant expires before both show the page.
async fn journal_a_replace(cluster: &TestCluster, values: &Namespace, ttl_seconds: u64) -> Option<()> {
    let newer = Written::try_new(cluster, values, &pattern(7, BYTES), ttl_seconds).await?;
    for holder in [FIRST, SECOND] {
        if !newer.try_confirm(holder).await || journal(cluster, holder).await.pages != 2 {
            return None;
        }
    }
    Some(())
}

#[tokio::test]
async fn a_replace_that_both_nodes_journaled_but_never_published_leaves_the_old_value() {
    let mut cluster = start(2).await;
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..1, BYTES).await;
    for ends_in_a_crash in [false, true] {
        let mut ttl_seconds = 3;
        while journal_a_replace(&cluster, &values, ttl_seconds).await.is_none() {
            // A busy machine needs a longer TTL.
            assert!(ttl_seconds < 12, "the nodes do not journal the frame within its grant");
            ttl_seconds *= 2;
            wait_for_pages(&cluster, 2).await;
        }
        if ends_in_a_crash {
            crash(&mut cluster).await;
        }
        wait_for_pages(&cluster, 2).await;
        assert_values(&values, [0], BYTES).await;
    }
}

#[tokio::test]
async fn another_holder_takes_over_a_commit_and_a_repeat_keeps_its_pages() {
    let mut cluster = start(3).await;
    let (_client, values) = durable(&cluster, 3).await;
    let written = Written::new(&cluster, &values, &pattern(0, BYTES), 30).await;
    written.confirm(FIRST).await;
    written.confirm(SECOND).await;
    cluster.kill(FIRST, Signal::KILL).await.unwrap();
    for _ in 0..2 {
        assert_eq!(written.commit(SECOND).await, Code::Committed);
    }
    crash(&mut cluster).await;
    assert_values(&values, [0], BYTES).await;
    wait_for_pages(&cluster, 3).await;
}

#[tokio::test]
async fn a_patient_commit_keeps_its_frame_while_a_holder_is_silent() {
    let mut cluster = start(2).await;
    let (_client, values) = durable(&cluster, 2).await;
    let Written { raw, granted, armed, frame } = Written::new(&cluster, &values, &pattern(0, BYTES), 30).await;
    let request = v1::CommitRequest {
        grant: Some(granted.grant.id.into()),
        writer: calls::id_bytes(granted.grant.writer.0),
        written: armed.keys().map(|node| node.0).collect(),
        entries: vec![frame.entry],
        patience_ms: 8_000,
    };
    let mut coordinator = calls::data_node(raw.address(FIRST.node())).await.unwrap();

    // Without patience, the holder would be excluded after 3 s.
    cluster.pause(SECOND).await.unwrap();
    let resume = async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        cluster.kill(SECOND, Signal::CONT).await.unwrap();
    };
    let (reply, ()) = tokio::join!(calls::reply(coordinator.commit(request)), resume);
    assert_eq!(reply.unwrap().outcomes[0].code(), Code::Committed);
}

#[tokio::test]
async fn a_frame_that_is_damaged_on_one_of_two_holders_is_not_acknowledged() {
    let cluster = start(2).await;
    let (_client, values) = durable(&cluster, 2).await;
    let written = Written::new(&cluster, &values, &pattern(0, BYTES), 30).await;
    written.flip_a_bit(SECOND).await;
    assert_eq!(written.commit(FIRST).await, Code::NotEnoughHolders);
    assert_eq!(values.get(key(0)).await.unwrap(), None);
    wait_for_pages(&cluster, 0).await;
}

#[tokio::test]
async fn a_value_with_both_copies_in_memory_damaged_is_read_from_a_journal() {
    let cluster = start(2).await;
    let (client, values) = durable(&cluster, 2).await;
    let written = Written::new(&cluster, &values, &pattern(0, BYTES), 30).await;
    assert_eq!(written.commit(FIRST).await, Code::Committed);
    written.flip_a_bit(FIRST).await;
    written.flip_a_bit(SECOND).await;
    assert_eq!(written.commit(FIRST).await, Code::Committed, "a repeated commit has the first outcome");

    soon("both damaged copies are dropped", async || {
        assert_values(&values, [0], BYTES).await;
        (client.stats().dropped_copies == 2).then_some(())
    })
    .await;
    assert_values(&values, [0], BYTES).await;
    wait_for_pages(&cluster, 2).await;
}
