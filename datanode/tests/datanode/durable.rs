//! Durable grants: reservations, journaled commits, the offer dialogue, reads, loads and repairs.

use crate::support::{
    FakeMeta, Frame, JOURNAL_BYTES, Peer, SLOT, TestNode, arm, commit, config, frame, grant, node, node_in, node_with,
    refusal, sign, status, until, write,
};
use bytes::Bytes;
use futures::{TryStreamExt as _, future::join_all};
use quarry_datanode::journal;
use quarry_proto::{
    protocol::Announce,
    refusal::Refusal,
    v1::{self, commit_outcome::Code, journal_client::JournalClient, report_pages_request::Inventory},
};
use quarry_wire::{
    grant::{Class, Grant, Purpose},
    ids::{ExtentIndex, GrantId, SlotIndex, WriterId},
    page::Page,
    units::{Offset, SlotSize},
};
use tokio::net::{TcpListener, TcpStream};
use tonic::{service::interceptor::InterceptedService, transport::Channel};

/// A durable grant of 8 slots that needs all of `holders`.
fn durable(meta: &FakeMeta, holders: &[&TestNode], sequence: u64) -> Grant {
    let ids: Vec<_> = holders.iter().map(|holder| holder.id).collect();
    Grant { class: Class::Durable, least: u8::try_from(ids.len()).unwrap(), ..grant(meta, &ids, sequence, 7, 0, 8) }
}

/// Commits one value on `node` alone.
pub(crate) async fn put(meta: &FakeMeta, node: &TestNode) -> (Grant, Frame) {
    let grant = durable(meta, &[node], 1);
    let frame = frame(&grant, 3, "value");
    write(meta, &[node], &grant, &[&frame]).await;
    assert_eq!(commit(node, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
    (grant, frame)
}

pub(crate) fn page(grant: GrantId, frame: &Frame) -> v1::Page {
    (&Page::of_frame(frame.header.clone(), grant, SlotIndex(frame.slot))).into()
}

async fn confirms(node: &TestNode, grant: &Grant, frame: &Frame) -> bool {
    let writer = Bytes::copy_from_slice(&grant.writer.0);
    let request = v1::ConfirmRequest { grant: Some(grant.id.into()), writer, entries: vec![frame.entry()] };
    node.client.clone().confirm(request).await.unwrap().into_inner().refused.is_empty()
}

async fn close(node: &TestNode, grant: &Grant) {
    let request = v1::CloseRequest {
        grant: Some(grant.id.into()),
        writer: Bytes::copy_from_slice(&grant.writer.0),
        drained: false,
    };
    node.client.clone().close(request).await.unwrap();
}

async fn journal_status(node: &TestNode) -> v1::JournalStatus {
    status(node).await.journal.unwrap()
}

fn journal_of(node: &TestNode) -> JournalClient<InterceptedService<Channel, Announce>> {
    let channel = Channel::from_shared(format!("http://{}", node.node.address())).unwrap().connect_lazy();
    JournalClient::with_interceptor(channel, Announce)
}

pub(crate) async fn read(node: &TestNode, page: &v1::Page) -> Option<Vec<u8>> {
    let parts =
        journal_of(node).read_page(v1::ReadPageRequest { name: page.name.clone(), options: None }).await.unwrap();
    let parts: Vec<_> = parts.into_inner().try_collect().await.unwrap();
    if parts[0].missing {
        return None;
    }
    Some(parts.into_iter().flat_map(|part| part.chunk).collect())
}

async fn until_reported(meta: &FakeMeta, matches: impl Fn(&v1::ReportPagesRequest) -> bool) {
    until("the report has arrived", async || meta.state.lock().reports.iter().any(&matches)).await;
}

#[tokio::test]
async fn a_node_with_only_cache_values_sends_no_report_and_writes_no_journal() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let grant = grant(&meta, &[a.id], 1, 7, 0, 8);
    let frame = frame(&grant, 0, "cache");
    write(&meta, &[&a], &grant, &[&frame]).await;
    commit(&a, &grant, &[&frame]).await.unwrap();
    until("some heartbeats have passed", async || meta.state.lock().heartbeats.get(&a.id) > Some(&10)).await;
    a.node.shutdown().await;
    assert!(meta.state.lock().reports.is_empty());
    assert!(!a.folder.path().join(journal::FOLDER).join("checkpoint").exists());
}

#[tokio::test]
async fn arm_reserves_journal_space_once_and_close_releases_it() {
    let meta = FakeMeta::start().await;
    let a = node_with(&meta, 10, |config| config.region_bytes = vec![16 * JOURNAL_BYTES]).await.unwrap();
    let grant = durable(&meta, &[&a], 1);
    let frame = frame(&grant, 0, "late");
    write(&meta, &[&a], &grant, &[&frame]).await;
    let reserved = journal_status(&a).await.reserved_bytes;
    assert!(reserved >= 8 * u64::from(SLOT));
    arm(&a, &sign(&meta, &grant), 7).await.unwrap();

    let slot_size = SlotSize(u32::try_from(JOURNAL_BYTES / 8).unwrap());
    let mut large = Grant { slot_size, ..durable(&meta, &[&a], 2) };
    (large.holders[0].extent, large.holders[0].base) = (ExtentIndex(1), Offset(JOURNAL_BYTES));
    let refused = arm(&a, &sign(&meta, &large), 7).await.unwrap_err();
    assert!(matches!(refused, Refusal::NoSpace(_)) && refused.resource() == "journal", "{refused}");
    assert_eq!(journal_status(&a).await.reserved_bytes, reserved);

    close(&a, &grant).await;
    assert_eq!(journal_status(&a).await.reserved_bytes, 0);
    assert_eq!(commit(&a, &grant, &[&frame]).await.unwrap(), [Code::Committed]);
}

#[tokio::test]
async fn hundreds_of_short_slabs_leave_no_lane_or_reservation() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    for sequence in 1..=300 {
        let grant = durable(&meta, &[&a], sequence);
        arm(&a, &sign(&meta, &grant), 7).await.unwrap();
        // The next grant fences the slabs that stay open.
        if sequence % 2 == 0 {
            close(&a, &grant).await;
        }
    }
    let status = status(&a).await;
    assert_eq!((status.lanes, status.claims_open, status.journal.unwrap().reserved_bytes), (0, 0, 0));
}

#[tokio::test]
async fn concurrent_commits_journal_an_intact_frame_once_and_a_damaged_one_never() {
    let meta = FakeMeta::start().await;
    let (a, b) = (node(&meta, 10).await, node(&meta, 11).await);
    let grant = durable(&meta, &[&a, &b], 1);
    let (mut damaged, intact) = (frame(&grant, 0, "damaged"), frame(&grant, 1, "intact"));
    damaged.payload[9] ^= 1;
    let frames = [&damaged, &intact];
    write(&meta, &[&a, &b], &grant, &frames).await;
    for codes in join_all([&a, &b, &a].map(|node| commit(node, &grant, &frames))).await {
        assert_eq!(codes.unwrap(), [Code::NotEnoughHolders, Code::Committed]);
    }
    let page = page(grant.id, &intact);
    for holder in [&a, &b] {
        assert_eq!(journal_status(holder).await.pages, 1);
        assert_eq!(read(holder, &page).await.as_ref(), Some(&intact.payload));
        until_reported(&meta, |report| report.node == holder.id.0 && report.offered.contains(&page)).await;
    }
}

#[tokio::test]
async fn a_retried_commit_gets_its_recorded_outcome_after_the_slot_was_overwritten_or_reused() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let (grant, committed) = put(&meta, &a).await;
    for overwriting in [grant.clone(), durable(&meta, &[&a], 2)] {
        write(&meta, &[&a], &overwriting, &[&frame(&overwriting, committed.slot, "other")]).await;
        assert_eq!(commit(&a, &grant, &[&committed]).await.unwrap(), [Code::Committed]);
    }
}

#[tokio::test]
async fn a_forgotten_page_is_neither_journaled_nor_attested_again() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let (grant, frame) = put(&meta, &a).await;
    meta.state.lock().orders.extend(page(grant.id, &frame).name);
    until("the order is acknowledged", async || meta.state.lock().orders.is_empty()).await;
    assert!(!confirms(&a, &grant, &frame).await);
    assert_eq!(journal_status(&a).await.pages, 0);
}

#[tokio::test]
async fn a_late_holder_is_passed_over_and_joins_by_a_second_publish() {
    let meta = FakeMeta::start().await;
    let gate = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let advertise = Some(gate.local_addr().unwrap().to_string());
    let late = node_with(&meta, 11, |config| config.advertise = advertise).await.unwrap();
    let a = node(&meta, 10).await;
    let grant = Grant { least: 1, ..durable(&meta, &[&a, &late], 1) };
    let frame = frame(&grant, 0, "value");
    write(&meta, &[&a, &late], &grant, &[&frame]).await;
    // Sync in advance, so that only the gate delays a confirmation.
    assert!(confirms(&a, &grant, &frame).await && confirms(&late, &grant, &frame).await);
    assert_eq!(commit(&a, &grant, &[&frame]).await.unwrap(), [Code::Committed]);

    let (mut from, mut to) = (gate.accept().await.unwrap().0, TcpStream::connect(late.node.address()).await.unwrap());
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
    until("the late holder is published", async || meta.state.lock().published.len() == 2).await;
    assert!(meta.state.lock().batches.values().map(|batch| batch.statement.node).eq([a.id, late.id]));
}

#[tokio::test]
async fn a_restarted_node_offers_and_loads_its_pages_and_reports_a_missing_one() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let (written, value) = put(&meta, &a).await;
    let (held, missing) = (page(written.id, &value), page(written.id, &frame(&written, 4, "missing")));
    drop(a.node);
    let a = node_in(config(&meta, a.id, a.folder.path()), a.folder).await.unwrap();
    let incarnation = Some(meta.record(a.id).incarnation.into());
    until_reported(&meta, |it| it.incarnation == incarnation && it.offered.contains(&held)).await;

    let load = Grant { purpose: Purpose::Load, writer: WriterId::HOLDERS, ..durable(&meta, &[&a], 2) };
    let request = v1::LoadPagesRequest { grant: sign(&meta, &load), pages: vec![missing.clone(), held] };
    assert_eq!(journal_of(&a).load_pages(request).await.unwrap().into_inner().refused, [0]);
    assert_eq!(Peer::new().get(&meta.record(a.id), &load, 1, value.bytes().len()).await, value.bytes());
    until_reported(&meta, |report| report.dropped == missing.name.as_slice()).await;
}

#[tokio::test]
async fn after_a_restore_the_inventory_follows_the_new_shard_count() {
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let (grant, frame) = put(&meta, &a).await;
    {
        let mut state = meta.state.lock();
        (state.generation, state.shards) = (2, 5);
    }
    for shard in 1..=5 {
        let offers = usize::from(frame.header.key.shard(grant.namespace, 5).0 == shard);
        until_reported(&meta, |it| {
            let generation = it.incarnation.unwrap().generation;
            (generation, it.shard, it.inventory(), it.offered.len()) == (2, shard, Inventory::End, offers)
        })
        .await;
    }
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test damages a file")]
async fn a_page_that_a_reader_finds_damaged_is_dropped_for_good() {
    use std::os::unix::fs::FileExt as _;
    let meta = FakeMeta::start().await;
    let a = node(&meta, 10).await;
    let (grant, frame) = put(&meta, &a).await;
    let folder = a.folder.path().join(journal::FOLDER);
    let stored = journal::inspect(&folder).unwrap().pages.remove(0);
    let segment = std::fs::OpenOptions::new().write(true).open(folder.join(stored.file)).unwrap();
    segment.write_all_at(b"damage", stored.payload_offset).unwrap();
    let page = page(grant.id, &frame);
    assert_eq!(read(&a, &page).await, None);
    until_reported(&meta, |report| report.dropped == page.name.as_slice()).await;
    assert!(!confirms(&a, &grant, &frame).await);
}

#[tokio::test]
async fn a_repair_copies_only_the_attested_page_and_offers_it_before_it_replies() {
    let meta = FakeMeta::start().await;
    let a = node_with(&meta, 10, |config| config.region_bytes = vec![128 << 20]).await.unwrap();
    let b = node(&meta, 11).await;
    let grant = Grant { slot_size: SlotSize(640 << 10), ..durable(&meta, &[&a], 1) };
    let mut large = frame(&grant, 0, "three parts");
    large.payload = large.payload.repeat(150);
    (large.header.payload_bytes, large.header.payload_crc) = (600_000, crc32c::crc32c(&large.payload));
    write(&meta, &[&a], &grant, &[&large]).await;
    assert_eq!(commit(&a, &grant, &[&large]).await.unwrap(), [Code::Committed]);
    until("the target knows the shards", async || meta.state.lock().heartbeats.get(&b.id) > Some(&2)).await;

    let (original, repair) = (page(grant.id, &large), durable(&meta, &[&b], 2).id);
    let sources = [original.clone(), v1::Page { payload_crc: 1, ..original }];
    let request = v1::RepairPagesRequest {
        grant: Some(repair.into()),
        incarnation: Some(meta.record(b.id).incarnation.into()),
        sources: sources.map(|page| v1::HeldPage { node: a.id.0, page: Some(page) }).into(),
    };
    assert_eq!(journal_of(&b).repair_pages(request.clone()).await.unwrap().into_inner().failed, [1]);
    let copy = page(repair, &large);
    assert!(meta.state.lock().reports.iter().any(|report| report.offered.contains(&copy)));
    assert!(read(&b, &copy).await == Some(large.payload));
    let repeated = journal_of(&b).repair_pages(request).await.unwrap_err();
    assert!(matches!(refusal(&repeated), Refusal::Malformed(it) if it.field == "grant"));
}
