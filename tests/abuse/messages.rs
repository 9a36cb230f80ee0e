//! Sends every request type truncated and with flipped bits. The server must return a typed refusal or handle the
//! request as decoded. It must never panic, hang or accept a forged statement.

use crate::mutants::mutants;
use bytes::Bytes;
use prost::Message;
use quarry_keys::identity::Root;
use quarry_local::{LocalCluster, LocalSpec};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, commit_outcome::Code as Outcome},
};
use quarry_tests::{
    Member, Seed, TestCluster, bare, calls,
    cluster::{DIRECTORY, SHARD, create_namespace, fresh_name},
    memory::resident,
    raw::{Framed, GrantParams, Granted, RawWriter},
    rounds::rounds,
    seed::{pattern, random},
    wait::TIMEOUT,
};
use quarry_wire::{
    certificate::Role,
    ids::{CertificateSerial, NodeId},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::{task::JoinSet, time::timeout};
use tonic::{Code, Status};

/// Default limit of mutants per message. It covers all mutants of a message of up to 100 bytes.
const MUTANTS: usize = 900;
/// Concurrent calls.
const CONCURRENCY: usize = 48;
/// Allowed growth of a process's resident memory during a test.
const GROWTH_MAX: u64 = 192 << 20;

/// The server's responses to the mutants of one message.
struct Responses {
    /// Description and reply of each accepted mutant.
    accepted: Vec<(String, Bytes)>,
    refused: usize,
}

/// Sends the mutants of `message` and asserts that each gets a reply or a typed refusal.
async fn send_mutants(address: &str, method: &'static str, message: &impl Message, seed: &mut Seed) -> Responses {
    send_mutants_matching(address, method, message, seed, |_| true).await
}

/// Like [`send_mutants`], restricted to the mutants that match `chosen`.
async fn send_mutants_matching(
    address: &str,
    method: &'static str,
    message: &impl Message,
    seed: &mut Seed,
    chosen: impl Fn(&Bytes) -> bool,
) -> Responses {
    // A mutant that waits is refused just before the server's default deadline, which equals the usual call timeout.
    let channel = calls::channel_within(address, TIMEOUT).await.unwrap();
    let mut responses = Responses { accepted: Vec::new(), refused: 0 };
    let mut in_flight: JoinSet<(String, Result<Bytes, Status>)> = JoinSet::new();
    let mut settle = |done: (String, Result<Bytes, Status>)| match done {
        (what, Ok(reply)) => responses.accepted.push((what, reply)),
        (what, Err(status)) => {
            // The transport rejects an undecodable body with `Internal` before the service sees it.
            let typed = Refusal::from_status(&status).is_some() || status.code() == Code::Internal;
            assert!(typed && !status.message().contains("panic"), "{method} {what}: {status:?}");
            responses.refused += 1;
        }
    };
    let mutants = mutants(&message.encode_to_vec(), rounds(MUTANTS), seed);
    for mutant in mutants.into_iter().filter(|mutant| chosen(&mutant.bytes)) {
        if in_flight.len() == CONCURRENCY {
            settle(in_flight.join_next().await.unwrap().unwrap());
        }
        let channel = channel.clone();
        in_flight.spawn(async move {
            let result = timeout(TIMEOUT, bare::call(channel, method, mutant.bytes)).await;
            let result = result.unwrap_or_else(|_| panic!("{method} {}: no answer", mutant.what));
            (mutant.what, result)
        });
    }
    while let Some(done) = in_flight.join_next().await {
        settle(done.unwrap());
    }
    responses
}

/// Asserts that the server accepts the original message. Otherwise refusing its mutants would prove nothing.
async fn expect_reply<T: Message + Default>(address: &str, method: &'static str, message: &impl Message) -> T {
    let channel = calls::channel_within(address, TIMEOUT).await.unwrap();
    let body = Bytes::from(message.encode_to_vec());
    let result = timeout(TIMEOUT, bare::call(channel, method, body)).await.unwrap();
    T::decode(result.unwrap_or_else(|status| panic!("{method}: {status:?}"))).unwrap()
}

/// A cluster with one value that must survive the test.
struct Fixture {
    cluster: TestCluster,
    raw: RawWriter,
    blocks: quarry_client::Namespace,
    pids: Vec<(Member, u32)>,
    resident: Vec<u64>,
}

const NODE: NodeId = NodeId(101);

impl Fixture {
    async fn start() -> Self {
        Self::start_prepared(|_| ()).await
    }

    async fn start_prepared(prepare: impl FnOnce(&LocalCluster)) -> Self {
        let change = |spec: &mut LocalSpec| {
            (spec.data_nodes, spec.plaintext) = (1, true);
            // The mutants go to fixed addresses, so a busy machine must not change the leaders.
            (spec.raft.election_ms_min, spec.raft.election_ms_max, spec.raft.balance) = (3_000, 4_000, false);
        };
        let cluster = TestCluster::start_prepared(change, prepare).await;
        let client = cluster.client().await;
        let blocks = create_namespace(&client, 1, None).await;
        blocks.put("kept", pattern(1, 5_000)).await.unwrap();
        let raw = cluster.raw().await;
        let pids: Vec<(Member, u32)> =
            cluster.members().into_iter().map(|member| (member, cluster.pid(member).unwrap())).collect();
        let resident = pids.iter().map(|(_, pid)| resident(*pid)).collect();
        Self { cluster, raw, blocks, pids, resident }
    }

    async fn leader(&self, group: u32) -> String {
        self.cluster.address(self.cluster.leader(group, TIMEOUT).await.unwrap())
    }

    fn node(&self) -> &str {
        self.raw.address(NODE)
    }

    async fn granted(&self) -> Granted {
        let params = GrantParams {
            namespace: self.blocks.info().id,
            slot_size: 4096,
            slots: 4,
            ttl: Duration::from_secs(30),
            avoid: Vec::new(),
        };
        self.raw.grant(&params).await.unwrap()
    }

    /// Writes a frame under a new grant without committing it.
    async fn written(&mut self, key: &str) -> (Granted, Framed) {
        let granted = self.granted().await;
        let armed = self.raw.arm_all(&granted).await;
        let frame = self.raw.frame(&granted, 0, key, &pattern(2, 1_000));
        self.raw.write_frame(&granted, &armed, &frame).await;
        (granted, frame)
    }

    fn writer(&self) -> Bytes {
        calls::id_bytes(self.raw.id.0)
    }

    /// Asserts that no process has restarted or grown much, that the replicas agree and that the value is intact.
    async fn check(self) {
        let Self { mut cluster, blocks, pids, resident: before, .. } = self;
        for ((member, pid), before) in pids.into_iter().zip(before) {
            assert_eq!(cluster.pid(member), Some(pid), "{member} is still running");
            let now = resident(pid);
            assert!(now < before + GROWTH_MAX, "{member} grew from {before} to {now} bytes");
        }
        cluster.wait_ready(TIMEOUT).await.unwrap();
        assert!(cluster.ended().unwrap().is_empty());
        assert!(blocks.fresh().get("kept").await.unwrap().unwrap().bytes == pattern(1, 5_000));
        blocks.put("after", "all that").await.unwrap();
        cluster.assert_converged().await;
    }
}

/// Without the signature check in Arm, a mutated grant would be armed.
#[tokio::test]
async fn data_node_survives_mutated_requests_and_arms_no_mutated_grant() {
    let mut fixture = Fixture::start().await;
    let mut seed = Seed::draw();
    let writer = fixture.writer();
    let node = fixture.node().to_owned();

    let granted = fixture.granted().await;
    let arm = v1::ArmRequest { grant: granted.bytes.clone(), writer: writer.clone(), rails: Vec::new() };
    let responses = send_mutants(&node, "/quarry.v1.DataNode/Arm", &arm, &mut seed).await;
    let armed: Vec<&String> = responses.accepted.iter().map(|(what, _)| what).collect();
    assert!(armed.is_empty() && responses.refused > 0, "a changed grant was armed: {armed:?}");
    let _: v1::ArmReply = expect_reply(&node, "/quarry.v1.DataNode/Arm", &arm).await;

    let (granted, frame) = fixture.written("by-hand").await;
    let grant = Some(granted.grant.id.into());
    let confirm = v1::ConfirmRequest { grant, writer: writer.clone(), entries: vec![frame.entry.clone()] };
    send_mutants(&node, "/quarry.v1.DataNode/Confirm", &confirm, &mut seed).await;
    let commit = v1::CommitRequest {
        grant,
        writer: writer.clone(),
        written: vec![NODE.0],
        entries: vec![frame.entry.clone()],
        patience_ms: 1,
    };
    let first: v1::CommitReply = expect_reply(&node, "/quarry.v1.DataNode/Commit", &commit).await;
    assert_eq!(first.outcomes[0].code(), Outcome::Committed, "{first:?}");
    send_mutants(&node, "/quarry.v1.DataNode/Commit", &commit, &mut seed).await;
    // The mutants have not changed the recorded outcome.
    let again: v1::CommitReply = expect_reply(&node, "/quarry.v1.DataNode/Commit", &commit).await;
    assert_eq!(again.outcomes, first.outcomes);
    let value = fixture.blocks.fresh().get("by-hand").await.unwrap().unwrap();
    assert!(value.version == frame.version && value.bytes == pattern(2, 1_000));

    let close = v1::CloseRequest { grant, writer, drained: false };
    send_mutants(&node, "/quarry.v1.DataNode/Close", &close, &mut seed).await;
    let _: v1::CloseReply = expect_reply(&node, "/quarry.v1.DataNode/Close", &close).await;
    fixture.check().await;
}

/// Publish accepts a mutant only if the signed fields are unchanged. Without the batch check, a mutant would commit an
/// unattested entry.
#[tokio::test]
async fn mutated_control_requests_commit_nothing_unattested() {
    let mut fixture = Fixture::start().await;
    let mut seed = Seed::draw();
    let writer = fixture.writer();
    let shard = fixture.leader(SHARD).await;
    let (granted, frame) = fixture.written("attested").await;
    let confirm = v1::ConfirmRequest {
        grant: Some(granted.grant.id.into()),
        writer: writer.clone(),
        entries: vec![frame.entry.clone()],
    };
    let confirmed: v1::ConfirmReply = expect_reply(fixture.node(), "/quarry.v1.DataNode/Confirm", &confirm).await;
    let publish = v1::PublishRequest {
        grant: confirm.grant,
        writer: writer.clone(),
        entries: confirm.entries.clone(),
        attested: vec![confirmed.attested],
        ..Default::default()
    };
    // Skip mutants without an attestation for now: they would record a failure, and the first outcome is final.
    let has_attestation =
        |bytes: &Bytes| v1::PublishRequest::decode(bytes.clone()).is_ok_and(|it| !it.attested.is_empty());
    // The put mode is not signed, but replacing an absent key equals this create. The checks below detect any other
    // commit.
    send_mutants_matching(&shard, "/quarry.v1.Control/Publish", &publish, &mut seed, has_attestation).await;
    let published: v1::PublishReply = expect_reply(&shard, "/quarry.v1.Control/Publish", &publish).await;
    assert_eq!(published.outcomes[0].code(), Outcome::Committed, "{published:?}");
    send_mutants(&shard, "/quarry.v1.Control/Publish", &publish, &mut seed).await;
    let again: v1::PublishReply = expect_reply(&shard, "/quarry.v1.Control/Publish", &publish).await;
    assert_eq!(again.outcomes, published.outcomes);
    let value = fixture.blocks.fresh().get("attested").await.unwrap().unwrap();
    assert!(value.version == frame.version && value.bytes == pattern(2, 1_000));
    let listed = fixture.blocks.list("", None, 100).await.unwrap();
    let keys: Vec<&[u8]> = listed.entries.iter().map(|it| it.key.as_bytes()).collect();
    assert_eq!(keys, [&b"attested"[..], b"kept"], "only attested values exist");

    let namespace = fixture.blocks.info().id.0;
    let known = calls::describe(&shard).await.unwrap();
    let applied_ms = known.groups.iter().find(|it| it.group == SHARD).unwrap().applied_ms;
    let request = || Some(v1::RequestId { applied_ms, random: random() });
    let key = Bytes::from_static(b"kept");
    let keys = vec![key.clone(), Bytes::from_static(b"absent")];
    let seen = known.changes.and_then(|changes| changes.at);
    let describe = v1::DescribeRequest { seen };
    send_mutants(&shard, "/quarry.v1.Control/Describe", &describe, &mut seed).await;
    let resolve = v1::ResolveRequest { shard: SHARD, namespace, keys: keys.clone(), lease_ms: 500, stale: false, seen };
    send_mutants(&shard, "/quarry.v1.Control/Resolve", &resolve, &mut seed).await;
    let _: v1::ResolveReply = expect_reply(&shard, "/quarry.v1.Control/Resolve", &resolve).await;
    let exists = v1::ExistsRequest { shard: SHARD, namespace, keys, seen };
    send_mutants(&shard, "/quarry.v1.Control/Exists", &exists, &mut seed).await;
    let reply: v1::ExistsReply = expect_reply(&shard, "/quarry.v1.Control/Exists", &exists).await;
    assert_eq!(reply.present, &b"\x01"[..]);
    let list = v1::ListRequest { shard: SHARD, namespace, prefix: key.clone(), limit: 9, seen, ..Default::default() };
    send_mutants(&shard, "/quarry.v1.Control/List", &list, &mut seed).await;
    let _: v1::ListReply = expect_reply(&shard, "/quarry.v1.Control/List", &list).await;
    // No such data node exists, so no mutant degrades the cluster's health.
    let paths = vec![v1::FailedPath { node: 1 << 40, fault: v1::PathFault::NoData.into() }];
    let report = v1::ReportPathsRequest { writer: writer.clone(), paths, ..Default::default() };
    send_mutants(&shard, "/quarry.v1.Control/ReportPaths", &report, &mut seed).await;
    let withdrawal = v1::ReportPathsRequest { paths: Vec::new(), ..report };
    let _: v1::ReportPathsReply = expect_reply(&shard, "/quarry.v1.Control/ReportPaths", &withdrawal).await;
    // Neither the key nor the pin exists.
    let owner = writer.clone();
    let pin = v1::PinRequest {
        shard: SHARD,
        request: request(),
        owner: owner.clone(),
        namespace,
        keys: vec![Bytes::from_static(b"absent")],
        duration_ms: 500,
        seen,
    };
    send_mutants(&shard, "/quarry.v1.Control/Pin", &pin, &mut seed).await;
    let reply: v1::PinReply = expect_reply(&shard, "/quarry.v1.Control/Pin", &pin).await;
    assert_eq!(reply.pin, None);
    let never = Some(v1::Ordinal { generation: 1, number: 1_000 });
    let (pins, tally) = (Vec::from_iter(never), Some(v1::Tally { blocks: 2, hits: 1 }));
    let lookup = v1::LookupRequest {
        shard: SHARD,
        namespace,
        keys: vec![Bytes::from_static(b"absent")],
        owner: owner.clone(),
        pin_ms: 500,
        lease_ms: 500,
        manifest_bytes: Some(23),
        following: 1,
        release: pins.clone(),
        tally,
        seen,
        repeats_below: 2,
        were_loading: 2,
        lease_hits: true,
        accepts_runs: true,
        group_tag: Bytes::from_static(b"groups"),
    };
    let lookups = v1::LookupShardsRequest { items: vec![lookup] };
    send_mutants(&shard, "/quarry.v1.Control/LookupShards", &lookups, &mut seed).await;
    let (renew, release) = (pins.clone(), pins);
    let keep = v1::KeepPinsRequest { shard: SHARD, namespace, owner, pin_ms: 500, renew, release, tally };
    send_mutants(&shard, "/quarry.v1.Control/KeepPins", &keep, &mut seed).await;
    // The delete is conditional, so a mutant with another version deletes nothing.
    let delete = v1::DeleteRequest {
        shard: SHARD,
        request: request(),
        namespace,
        items: vec![v1::DeleteItem { key: Bytes::from_static(b"attested"), expected: Some(frame.version.into()) }],
    };
    send_mutants(&shard, "/quarry.v1.Control/Delete", &delete, &mut seed).await;
    let seal = v1::SealRequest {
        grant: Some(granted.grant.id.into()),
        fill: 1,
        writer: writer.clone(),
        abandoned: Vec::new(),
    };
    send_mutants(&shard, "/quarry.v1.Control/Seal", &seal, &mut seed).await;
    let grant = v1::GrantRequest {
        needed_slots: 1,
        host: "host".to_owned(),
        slabs: 2,
        turn: 1,
        on_host: true,
        shard: SHARD,
        request: request(),
        writer,
        namespace,
        slot_size: 1024,
        slots: 2,
        // Accepted mutants release their memory quickly.
        ttl_ms: 1_000,
        avoid: vec![77],
        seen,
    };
    let grant = v1::GrantWithRequest { grant: Some(grant), ..Default::default() };
    send_mutants(&shard, "/quarry.v1.Durability/GrantWith", &grant, &mut seed).await;
    fixture.check().await;
}

/// Without the signature checks on certificates and region records, a mutant would enter the directory.
#[tokio::test]
async fn directory_accepts_no_mutated_certificate_or_region_record() {
    let fixture = Fixture::start().await;
    let mut seed = Seed::draw();
    let directory = fixture.leader(DIRECTORY).await;
    let known = calls::describe(&directory).await.unwrap();
    let applied_ms = known.groups.iter().find(|it| it.group == DIRECTORY).unwrap().applied_ms;
    let records = calls::node_status(fixture.node()).await.unwrap().records;
    let record = v1::RecordRegionRequest { record: records[0].clone() };
    let responses = send_mutants(&directory, "/quarry.v1.Registry/RecordRegion", &record, &mut seed).await;
    assert!(responses.accepted.is_empty(), "a changed record was accepted: {:?}", responses.accepted[0].0);
    let _: v1::RecordRegionReply = expect_reply(&directory, "/quarry.v1.Registry/RecordRegion", &record).await;
    // A valid certificate for a node that does not exist.
    let root = Root::read(&fixture.cluster.dir().join("root.key")).unwrap();
    let phantom = root.certify(CertificateSerial(1_000), NodeId(177), Role::DataNode).unwrap();
    let certificate = Bytes::from(phantom.certificate.encode());
    let register = v1::RegisterRegionRequest {
        certificate: certificate.clone(),
        region: Some(v1::RegionId { node: 177, index: 0 }),
        length: 64 << 20,
        boot: Bytes::from_static(&[9; 16]),
        // The leader probes a registered address, so no mutation of this one may name a host.
        address: " ".repeat(11),
        instance: u64::from_le_bytes([9; 8]),
        ..Default::default()
    };
    let responses = send_mutants(&directory, "/quarry.v1.Registry/RegisterRegion", &register, &mut seed).await;
    // The certificate is the first field, after a tag and a two-byte length.
    let end = 3 + certificate.len();
    for (what, _) in &responses.accepted {
        let byte =
            what.split_once("of byte ").map(|(_, rest)| rest.split_once(' ').unwrap().0.parse::<usize>().unwrap());
        assert!(byte.is_none_or(|byte| byte >= end), "{what}: a changed certificate was accepted");
    }
    let incarnation = v1::RegionLife {
        region: Some(v1::RegionId { node: 101, index: 0 }),
        incarnation: Some(v1::Ordinal { generation: 1, number: 1 }),
    };
    let heartbeat = v1::HeartbeatRequest { node: 101, regions: vec![incarnation], ..Default::default() };
    send_mutants(&directory, "/quarry.v1.Registry/Heartbeat", &heartbeat, &mut seed).await;
    // No mutant of this generation and number is current, so none stops the node.
    let ended = v1::RegionLife { incarnation: Some(v1::Ordinal { generation: 77, number: 77 }), ..incarnation };
    let stop = v1::AnnounceStopRequest { node: 101, regions: vec![ended] };
    send_mutants(&directory, "/quarry.v1.Registry/AnnounceStop", &stop, &mut seed).await;
    let deregister = v1::DeregisterRequest { node: 101, regions: vec![ended] };
    send_mutants(&directory, "/quarry.v1.Registry/Deregister", &deregister, &mut seed).await;
    let bootstrap = v1::BootstrapRequest {
        cluster: known.cluster.clone(),
        root: Bytes::from_static(&[7; 32]),
        shards: 1,
        metas: vec![v1::MetaMember { node: 1, address: "127.0.0.1:1".to_owned(), certificate }],
    };
    let responses = send_mutants(&directory, "/quarry.v1.Admin/Bootstrap", &bootstrap, &mut seed).await;
    assert!(responses.accepted.is_empty(), "a second bootstrap succeeded: {:?}", responses.accepted[0].0);
    let create = v1::CreateNamespaceRequest {
        request: Some(v1::RequestId { applied_ms, random: random() }),
        name: fresh_name("m"),
        class: v1::Class::Cache.into(),
        copies: 1,
        least: 1,
        quota_bytes: 1 << 30,
    };
    send_mutants(&directory, "/quarry.v1.Control/CreateNamespace", &create, &mut seed).await;
    // This runs last because it moves leaders.
    let transfer = v1::TransferLeaderRequest { group: 1, to: 1 };
    send_mutants(&directory, "/quarry.v1.Admin/TransferLeader", &transfer, &mut seed).await;
    fixture.check().await;
}

#[tokio::test]
async fn mutated_durable_requests_lose_no_page() {
    let fixture = Fixture::start().await;
    let (seed, shard, node) = (&mut Seed::draw(), &fixture.leader(SHARD).await, fixture.node());
    let client = fixture.cluster.client().await;
    let spec = quarry_client::NamespaceSpec { copies: 1, ..quarry_client::NamespaceSpec::durable("d") };
    let values = client.create_namespace(spec).await.unwrap();
    let version: Option<v1::Version> = Some(values.put("k", "value").await.unwrap().into());
    let (namespace, key) = (values.info().id.0, Bytes::from_static(b"k"));

    let locate = v1::LocateRequest { shard: SHARD, namespace, keys: vec![key.clone()], seen: None };
    send_mutants(shard, "/quarry.v1.Durability/Locate", &locate, seed).await;
    let before: v1::LocateReply = expect_reply(shard, "/quarry.v1.Durability/Locate", &locate).await;
    let v1::JournaledCopy { grant, slot, .. } = before.items[0].journaled[0];
    let name = v1::PageName { namespace, key: key.clone(), version: version.clone(), number: 0, grant, slot };
    let options = v1::ReadOptions {
        rail: 0,
        by_rdma: true,
        range: Some(v1::PageRange { offset: 0, bytes: 5 }),
        released: vec![7],
        notice_ms: 1_000,
        received: 2,
        reader: 9,
        stripe: 1,
    };
    let read = v1::ReadPageRequest { name: Some(name.clone()), options: Some(options) };
    send_mutants(node, "/quarry.v1.Journal/ReadPage", &read, seed).await;
    send_mutants(node, "/quarry.v1.Journal/ReleaseTickets", &v1::ReleaseTicketsRequest { tickets: vec![7] }, seed)
        .await;
    let report = v1::ReportReadRequest { bytes: 5, took_ms: 1, budget_ms: 1_000 };
    send_mutants(node, "/quarry.v1.Journal/ReportRead", &report, seed).await;
    let page = v1::Page { name: Some(name), payload_bytes: 5, ..Default::default() };
    // The node has used higher sequence numbers, so the shard must ignore the wrong checksum.
    let incarnation = calls::node_status(node).await.unwrap().regions[0].incarnation;
    let offered = vec![page.clone()];
    let report = v1::ReportPagesRequest { shard: SHARD, node: NODE.0, incarnation, offered, ..Default::default() };
    send_mutants(shard, "/quarry.v1.Durability/ReportPages", &report, seed).await;
    let sources = vec![v1::HeldPage { node: NODE.0, page: Some(page) }];
    send_mutants(node, "/quarry.v1.Journal/RepairPages", &v1::RepairPagesRequest { grant, incarnation, sources }, seed)
        .await;
    let ranges = v1::ReadRangesRequest { ranges: vec![v1::MemoryRange { region: 0, offset: 1 << 29, bytes: 4096 }] };
    send_mutants(node, "/quarry.v1.Replenish/ReadRanges", &ranges, seed).await;
    send_mutants(
        node,
        "/quarry.v1.Stripes/OpenStripes",
        &v1::OpenStripesRequest { region: 0, stripes: 2, rail: 0 },
        seed,
    )
    .await;
    let (decision, orphans) =
        (v1::decide_orphans_request::Decision::Discard.into(), vec![v1::OrphanId { namespace, key, version }]);
    let discard = v1::DecideOrphansRequest { shard: SHARD, decision, orphans };
    send_mutants(shard, "/quarry.v1.Durability/DecideOrphans", &discard, seed).await;
    send_mutants(shard, "/quarry.v1.Durability/Evacuate", &v1::EvacuateRequest { shard: SHARD, node: NODE.0 }, seed)
        .await;
    let progress = v1::DrainProgressRequest { shard: SHARD, node: NODE.0, move_disk: true };
    send_mutants(shard, "/quarry.v1.Durability/DrainProgress", &progress, seed).await;
    let forget = v1::ForgetDiskRequest { node: 177, instance: 1, abandon_durable: false };
    send_mutants(shard, "/quarry.v1.Durability/ForgetDisk", &forget, seed).await;

    let after: v1::LocateReply = expect_reply(shard, "/quarry.v1.Durability/Locate", &locate).await;
    assert_eq!(after.items[0].journaled, before.items[0].journaled);
    let part: v1::PagePart = expect_reply(node, "/quarry.v1.Journal/ReadPage", &read).await;
    // Only a stream from the disk skips the bytes that the reader has. The mutants decide whether the page is staged.
    assert_eq!((part.skipped, &part.chunk[..]), if part.skipped == 0 { (0, &b"value"[..]) } else { (2, &b"lue"[..]) });
    fixture.check().await;
}

/// Sends the mutants of `message`, and then the message itself, which the server must accept.
async fn send_with_mutants(address: &str, method: &'static str, message: &impl Message, seed: &mut Seed) {
    send_mutants(address, method, message, seed).await;
    let () = expect_reply(address, method, message).await;
}

/// A namespace with a folder origin and the uploaded object "k". No single flipped bit names another kind of origin.
async fn uploaded_object(fixture: &Fixture) -> (quarry_client::Objects, quarry_client::ObjectStat) {
    std::fs::create_dir_all(fixture.cluster.origin_folder().join("o")).unwrap();
    let spec = quarry_client::ObjectsSpec::new("o").copies(1).origin("folder://o".parse().unwrap());
    let objects = fixture.cluster.client().await.create_objects(spec).await.unwrap();
    let waiting = objects.with_options(quarry_client::ObjectOptions::new().wait_for_origin(TIMEOUT));
    let stat = waiting.put("k", "object").await.unwrap();
    (objects, stat)
}

async fn assert_object_is_unchanged(
    fixture: &Fixture,
    objects: &quarry_client::Objects,
    stat: quarry_client::ObjectStat,
) {
    assert_eq!(objects.list("", None, 9).await.unwrap().entries, [stat]);
    assert_eq!(objects.get("k").await.unwrap().unwrap(), "object");
    assert_eq!(std::fs::read(fixture.cluster.origin_folder().join("o/k")).unwrap(), b"object");
}

/// The upload has no parts, so only a completion that names none could publish it.
async fn send_multipart_calls(shard: &str, open: v1::OpenObjectRequest, list: v1::ListRequest, seed: &mut Seed) {
    let session = open.session.clone().unwrap();
    // The calls before this one may have outlasted the stamp of the first open.
    let applied_ms =
        calls::describe(shard).await.unwrap().groups.iter().find(|it| it.group == SHARD).unwrap().applied_ms;
    let request = Some(v1::RequestId { applied_ms, random: random() });
    let open = v1::OpenObjectRequest { multipart: true, named: 0, request, ..open };
    let () = expect_reply(shard, "/quarry.v1.Objects/OpenObject", &open).await;
    let begin = v1::BeginPartRequest { session: Some(session.clone()), pages: 2 };
    send_with_mutants(shard, "/quarry.v1.Objects/BeginPart", &begin, seed).await;
    let digests = [("crc32".to_owned(), Bytes::from_static(b"1234"))].into();
    let part = Some(v1::PartInfo { number: 1, length: 7, checksum: 7, recorded_ms: 7, attempt: 7, digests });
    let comparison = Some(v1::end_part_request::Comparison::Equals(7));
    let end = v1::EndPartRequest { session: Some(session.clone()), first_page: 1 << 20, part, comparison };
    send_with_mutants(shard, "/quarry.v1.Objects/EndPart", &end, seed).await;
    let complete = v1::CompleteMultipartRequest {
        session: Some(session.clone()),
        numbers: vec![1],
        checksums: vec![7],
        attempts: vec![7],
        ..Default::default()
    };
    let has_parts =
        |bytes: &Bytes| v1::CompleteMultipartRequest::decode(bytes.clone()).map_or(true, |it| !it.numbers.is_empty());
    send_mutants_matching(shard, "/quarry.v1.Objects/CompleteMultipart", &complete, seed, has_parts).await;
    let list = v1::ListMultipartsRequest { list: Some(list), after_version: session.version.clone() };
    send_with_mutants(shard, "/quarry.v1.Objects/ListMultiparts", &list, seed).await;
    send_with_mutants(shard, "/quarry.v1.Objects/ListParts", &session, seed).await;
    send_with_mutants(shard, "/quarry.v1.Objects/ReadPartTable", &session, seed).await;
    let md5 = v1::StoreMd5Request { object: Some(session.clone()), md5: vec![7; 16].into() };
    send_with_mutants(shard, "/quarry.v1.Objects/StoreMd5", &md5, seed).await;
    send_with_mutants(shard, "/quarry.v1.Objects/AbortMultipart", &session, seed).await;
}

#[tokio::test]
async fn mutated_object_requests_publish_and_remove_nothing() {
    let fixture = Fixture::start().await;
    let (seed, shard, directory) = (&mut Seed::draw(), &fixture.leader(SHARD).await, &fixture.leader(DIRECTORY).await);
    let (objects, stat) = uploaded_object(&fixture).await;
    let known = calls::describe(shard).await.unwrap();
    let request = |group| {
        let applied_ms = known.groups.iter().find(|it| it.group == group).unwrap().applied_ms;
        Some(v1::RequestId { applied_ms, random: random() })
    };
    // A feed number from the future makes a call wait, so only one request has one.
    let (namespace, seen) = (objects.info().id.0, None);
    let keys = |key: &'static str| v1::ObjectKeys {
        shard: SHARD,
        namespace,
        keys: vec![key.into()],
        seen,
        recheck: true,
        awaited: true,
        includes_never: true,
        lease_ms: 500,
    };

    let describe = v1::DescribeObjectsRequest { seen: known.changes.and_then(|changes| changes.at) };
    send_with_mutants(shard, "/quarry.v1.Objects/DescribeObjects", &describe, seed).await;
    send_with_mutants(shard, "/quarry.v1.Objects/StatObjects", &keys("k"), seed).await;
    send_with_mutants(shard, "/quarry.v1.Objects/PersistObjects", &keys("k"), seed).await;
    let list = v1::ListRequest {
        shard: SHARD,
        namespace,
        prefix: "k".into(),
        after: "a".into(),
        limit: 9,
        seen,
        all_keys: true,
        folders: true,
    };
    send_with_mutants(shard, "/quarry.v1.Objects/ListObjects", &list, seed).await;
    let delete =
        v1::DeleteObjectsRequest { keys: Some(keys("absent")), request: request(SHARD), found: None, only: None };
    send_with_mutants(shard, "/quarry.v1.Objects/DeleteObjects", &delete, seed).await;

    let version = Some(v1::Version { writer: fixture.writer(), ..stat.version.unwrap().into() });
    let session = v1::ObjectSession { shard: SHARD, namespace, key: "open".into(), version };
    let open = v1::OpenObjectRequest {
        session: Some(session.clone()),
        request: request(SHARD),
        upload: v1::UploadMode::Manual.into(),
        hold_ms: 1_000,
        copies: 1,
        content_type: "a/b".to_owned(),
        seen,
        multipart: false,
        needs_check: true,
        condition: Some(v1::open_object_request::Condition::IfAbsent(false)),
        named: 1,
        metadata: [("a".to_owned(), "b".to_owned())].into(),
    };
    let opened: v1::OpenObjectReply = expect_reply(shard, "/quarry.v1.Objects/OpenObject", &open).await;
    assert!(matches!(opened.outcome, Some(v1::open_object_reply::Outcome::TtlMs(_))), "{opened:?}");
    send_mutants(shard, "/quarry.v1.Objects/OpenObject", &open, seed).await;
    let opens = v1::OpenObjectsRequest { items: vec![open.clone()] };
    send_with_mutants(shard, "/quarry.v1.Objects/OpenObjects", &opens, seed).await;
    send_with_mutants(shard, "/quarry.v1.Objects/RenewObject", &session, seed).await;
    // Only this call is refused once the session has expired, so it follows the renewal.
    let phase = v1::reserve_room_request::Phase::Waiting.into();
    let reserve = v1::ReserveRoomRequest { session: Some(session.clone()), length: 7, stored_bytes: 1, phase };
    send_with_mutants(directory, "/quarry.v1.Objects/ReserveRoom", &reserve, seed).await;
    let named = vec![v1::NamedObject { key: "k".into(), version: session.version.clone() }];
    let name = v1::NameObjectsRequest { session: Some(session.clone()), offset: 0, objects: named.clone() };
    send_with_mutants(shard, "/quarry.v1.Objects/NameObjects", &name, seed).await;
    let list_named = v1::ListNamedRequest { marker: Some(keys("k")), offset: 1 };
    send_with_mutants(shard, "/quarry.v1.Objects/ListNamed", &list_named, seed).await;
    let keeper = v1::Keeper { namespace, marker: named.first().cloned(), revision: 1 };
    send_with_mutants(shard, "/quarry.v1.Objects/CheckKeeper", &keeper, seed).await;
    let keep =
        v1::KeepNamedRequest { shard: SHARD, namespace, objects: named, keeper: Some(keeper), missing_counts: true };
    send_with_mutants(shard, "/quarry.v1.Objects/KeepNamed", &keep, seed).await;
    let persist = v1::PersistNamedRequest {
        shard: SHARD,
        namespace,
        objects: keep.objects,
        restart: true,
        awaited: true,
        keeper: keep.keeper,
    };
    send_with_mutants(shard, "/quarry.v1.Objects/PersistNamed", &persist, seed).await;
    send_with_mutants(shard, "/quarry.v1.Objects/CountPuts", &list, seed).await;
    // The session has no pages, so only a length of 0 could publish it.
    let digests = [("crc32".to_owned(), Bytes::from_static(b"1234"))].into();
    let publish = v1::PublishObjectRequest { session: Some(session.clone()), length: 7, checksum: 7, digests };
    let has_length = |bytes: &Bytes| v1::PublishObjectRequest::decode(bytes.clone()).map_or(true, |it| it.length > 0);
    send_mutants_matching(shard, "/quarry.v1.Objects/PublishObject", &publish, seed, has_length).await;
    let publishes = v1::PublishObjectsRequest { items: vec![publish] };
    let have_lengths = |bytes: &Bytes| {
        v1::PublishObjectsRequest::decode(bytes.clone()).map_or(true, |it| it.items.iter().all(|it| it.length > 0))
    };
    send_mutants_matching(shard, "/quarry.v1.Objects/PublishObjects", &publishes, seed, have_lengths).await;
    send_with_mutants(shard, "/quarry.v1.Objects/AbortObject", &session, seed).await;
    send_multipart_calls(shard, open, list, seed).await;
    let grant = v1::GrantRequest {
        shard: SHARD,
        request: request(SHARD),
        writer: fixture.writer(),
        namespace,
        slot_size: 1024,
        slots: 2,
        ttl_ms: 1_000,
        avoid: vec![77],
        seen,
        ..Default::default()
    };
    let grant = v1::GrantWithRequest { grant: Some(grant), copies: 1, hold_ms: 0, bulk: true, waited_ms: Some(1) };
    send_mutants(shard, "/quarry.v1.Objects/GrantPages", &grant, seed).await;

    let namespace = v1::CreateNamespaceRequest {
        request: request(DIRECTORY),
        name: "m".to_owned(),
        class: v1::Class::Durable.into(),
        copies: 1,
        least: 1,
        quota_bytes: 1 << 30,
    };
    let create = v1::CreateObjectNamespaceRequest {
        namespace: Some(namespace),
        policy: Some(objects.policy().into()),
        overwrite: true,
    };
    send_mutants(directory, "/quarry.v1.Objects/CreateObjectNamespace", &create, seed).await;
    assert_object_is_unchanged(&fixture, &objects, stat).await;
    fixture.check().await;
}

#[tokio::test]
async fn mutated_origin_requests_neither_replace_nor_delete_an_object() {
    let fixture = Fixture::start().await;
    let (seed, node) = (&mut Seed::draw(), fixture.node());
    let (objects, stat) = uploaded_object(&fixture).await;
    let (namespace, key, etag) = (objects.info().id.0, Bytes::from_static(b"k"), stat.etag.clone().unwrap());

    let mark = Some(v1::MissMark { shard: SHARD, deletes: Some(v1::Ordinal { generation: 1, number: 1 }), tag: 1 });
    let request = v1::StatOriginRequest { namespace, key: key.clone(), mark, fresh: false };
    send_with_mutants(node, "/quarry.v1.Origins/StatOrigin", &request, seed).await;
    let read = v1::ReadOriginRequest { namespace, key: key.clone(), etag, length: stat.length, ..Default::default() };
    send_mutants(node, "/quarry.v1.Origins/ReadOrigin", &read, seed).await;
    let part: v1::OriginPagePart = expect_reply(node, "/quarry.v1.Origins/ReadOrigin", &read).await;
    assert_eq!(part.chunk, "object", "a mutant has left other bytes in the cache");
    let list =
        v1::ListOriginRequest { namespace, prefix: key.clone(), after: "a".into(), limit: 9, resume: "a".into() };
    send_with_mutants(node, "/quarry.v1.Origins/ListOrigin", &list, seed).await;
    let check = v1::CheckOriginRequest { origin: "folder://o".to_owned(), read_only: true, find_object: true };
    send_with_mutants(node, "/quarry.v1.Origins/CheckOrigin", &check, seed).await;
    let create_once = v1::CheckCreateOnceRequest { origin: "folder://o".to_owned() };
    send_with_mutants(node, "/quarry.v1.Origins/CheckCreateOnce", &create_once, seed).await;
    let folders = vec![v1::ExpectedFolder { name: "unused".to_owned(), ..Default::default() }];
    let inspect = v1::InspectFoldersRequest { folders, create: false };
    send_with_mutants(node, "/quarry.v1.Origins/InspectFolders", &inspect, seed).await;
    let look = v1::LookRequest { namespace, key: key.clone(), writable: true };
    send_with_mutants(node, "/quarry.v1.Origins/Look", &look, seed).await;

    // An upload of another version under the same key. Its page does not exist.
    let version = Some(v1::Version { writer: fixture.writer(), ..stat.version.unwrap().into() });
    let mut target = v1::UploadTarget { namespace, key: key.clone(), version, length: 7, ..Default::default() };
    let begin = v1::BeginUploadRequest { target: Some(target.clone()) };
    send_mutants(node, "/quarry.v1.Origins/BeginUpload", &begin, seed).await;
    let begun: v1::BeginUploadReply = expect_reply(node, "/quarry.v1.Origins/BeginUpload", &begin).await;
    assert_eq!(begun.failure, None);
    target.upload_id = begun.upload_id;
    let page = stat.key.page(target.version.clone().unwrap().try_into().unwrap(), 0).to_key();
    let (page, version) = (Bytes::copy_from_slice(page.as_bytes()), target.version.clone());
    let grant = Some(fixture.granted().await.grant.id.into());
    let name = Some(v1::PageName { namespace, key: page, version, number: 0, grant, slot: 0 });
    let page = Some(v1::Page { name, payload_bytes: 7, ..Default::default() });
    let pages =
        vec![v1::stage_part_request::Source { holders: vec![v1::HeldPage { node: NODE.0, page }], slice: None }];
    let (target, not_after_ms) = (Some(target), u64::MAX / 2);
    let stage = v1::StagePartRequest { target: target.clone(), number: 0, pages, urgent: true, receipt: String::new() };
    send_with_mutants(node, "/quarry.v1.Origins/StagePart", &stage, seed).await;
    let commit = v1::CommitUploadRequest {
        target: target.clone(),
        receipts: vec!["0".to_owned()],
        not_after_ms,
        page_crcs: Vec::new(),
    };
    send_with_mutants(node, "/quarry.v1.Origins/CommitUpload", &commit, seed).await;
    let put = v1::PutOriginRequest {
        commit: Some(commit),
        pages: vec![v1::stage_part_request::Source::default()],
        urgent: false,
    };
    send_with_mutants(node, "/quarry.v1.Origins/PutOrigin", &put, seed).await;
    let find = v1::FindAbsentRequest { namespace, keys: vec![key.clone(), "absent".into()] };
    send_with_mutants(node, "/quarry.v1.Origins/FindAbsent", &find, seed).await;
    send_with_mutants(node, "/quarry.v1.Origins/AbortUpload", &v1::AbortUploadRequest { target }, seed).await;
    let delete = v1::DeleteOriginRequest { namespace, key, etag: "other".to_owned(), not_after_ms, version: None };
    send_with_mutants(node, "/quarry.v1.Origins/DeleteOrigin", &delete, seed).await;

    assert_object_is_unchanged(&fixture, &objects, stat).await;
    fixture.check().await;
}

#[tokio::test]
async fn mutated_requests_about_heads_harm_nothing() {
    let fixture = Fixture::start().await;
    let (seed, directory) = (&mut Seed::draw(), &fixture.leader(DIRECTORY).await);
    let spec = quarry_client::NamespaceSpec { copies: 1, ..quarry_client::NamespaceSpec::durable("models") };
    let namespace = fixture.cluster.client().await.create_namespace(spec).await.unwrap().info().id.0;
    let name = "model".to_owned();
    let swap =
        v1::SwapHeadRequest { namespace, name: name.clone(), expected: 0, content: "head".into(), write_format: 1 };
    send_with_mutants(directory, "/quarry.v1.Heads/SwapHead", &swap, seed).await;
    let reader = Some(v1::HeadReader {
        version: 7,
        server: "server".into(),
        step: 1,
        error: "none".into(),
        refused: 8,
        follows: "prod".into(),
        lags: false,
    });
    let owner = vec![1; 16].into();
    let watch = v1::WatchHeadRequest { namespace, name: name.clone(), known: 1, wait_ms: 1, owner, number: 1, reader };
    send_with_mutants(directory, "/quarry.v1.Heads/WatchHead", &watch, seed).await;
    send_with_mutants(directory, "/quarry.v1.Heads/ListHeads", &v1::ListHeadsRequest { namespace }, seed).await;
    send_with_mutants(directory, "/quarry.v1.Heads/ListReaders", &v1::ListReadersRequest { namespace, name }, seed)
        .await;
    fixture.check().await;
}

/// A rotation names the key that it replaces, so only one of all these requests adds a key.
#[tokio::test]
async fn mutated_rotations_add_one_data_key_and_lose_nothing() {
    const ROTATE: &str = "/quarry.v1.Encryption/RotateDataKey";
    let fixture = Fixture::start_prepared(|cluster| cluster.encrypt().unwrap()).await;
    let seed = &mut Seed::draw();
    let current = |status: v1::EncryptionStatusReply| status.data_keys.last().unwrap().id;
    for address in [fixture.node(), &fixture.leader(SHARD).await] {
        let first = current(expect_reply(address, "/quarry.v1.Encryption/RotateMasterKey", &()).await);
        let rotate = v1::RotateDataKeyRequest { replaces: first };
        let names_first =
            |bytes: &Bytes| v1::RotateDataKeyRequest::decode(bytes.clone()).is_ok_and(|it| it.replaces == first);
        send_mutants_matching(address, ROTATE, &rotate, seed, |bytes| !names_first(bytes)).await;
        assert_eq!(current(expect_reply(address, "/quarry.v1.Encryption/EncryptionStatus", &()).await), first);
        let second = current(expect_reply(address, ROTATE, &rotate).await);
        assert_ne!(second, first);
        assert_eq!(current(expect_reply(address, ROTATE, &rotate).await), second);
    }
    fixture.check().await;
}

/// An unknown path returns `Unimplemented`, which [`send_mutants`] rejects. A typo in a path therefore fails a test.
#[tokio::test]
async fn unknown_method_returns_unimplemented() {
    let cluster = quarry_tests::shared_without_tls().await;
    let mut found = BTreeMap::new();
    for (member, method) in [
        (cluster.metas()[0], "/quarry.v1.Control/Nothing"),
        (cluster.data_nodes()[0], "/quarry.v1.DataNode/Nothing"),
        (cluster.data_nodes()[0], "/quarry.v1.Durability/GrantWith"),
    ] {
        let channel = calls::channel(&cluster.address(member)).await.unwrap();
        let status = bare::call(channel, method, Bytes::new()).await.unwrap_err();
        found.insert(method, status.code());
    }
    assert!(found.values().all(|code| *code == Code::Unimplemented), "{found:?}");
}
