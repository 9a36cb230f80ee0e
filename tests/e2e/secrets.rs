//! A limited client makes every call that it may make, and finds no secret in any reply (*Namespaces stay apart*).

use crate::trust::{Authority, DAY, raw_writer_as, server_addresses};
use bytes::Bytes;
use prost::Message;
use quarry_client::{Client, Cluster, NamespaceSpec, ObjectsSpec, Options};
use quarry_proto::{calls::CALLS, multiplex, protocol::HEADER, refusal::Refusal, rpc::Verbatim, v1};
use quarry_tests::{
    TestCluster,
    bare::BareStream,
    calls::{self, CallFailure},
    cluster::{SHARD, small},
    raw::{GrantParams, RawWriter},
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use quarry_trust::{Trust, permissions::callers};
use quarry_wire::{certificate::Role, ids::NamespaceId, limits::PROTOCOL_MAX, region::RegionRecord, signed::Signed};
use std::{collections::BTreeSet, time::Duration};
use tonic::{Code, Request, Status, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};

/// The other team's namespaces and keys contain this, and its values consist of it.
const THEIRS: &str = "their-own-secret";
const REGION_BYTES: u64 = 32 << 20;
const MIB: u32 = 1 << 20;
/// Large enough for the staging area.
const PAGE_BYTES: usize = 200_000;
const TTL: Duration = Duration::from_secs(30);

/// Calls the nodes with one client's credentials, and keeps everything that they send.
struct Listener {
    channels: Vec<Channel>,
    called: BTreeSet<&'static str>,
    heard: Vec<(&'static str, Bytes)>,
}

impl Listener {
    async fn connect(cluster: &TestCluster, trust: &Trust) -> Self {
        let mut channels = Vec::new();
        for address in server_addresses(cluster) {
            channels.push(calls::channel_as(trust, &address).await.unwrap());
        }
        Self { channels, called: BTreeSet::new(), heard: Vec::new() }
    }

    /// Makes a call that must succeed, and returns the first message of its reply.
    async fn call<R: Message + Default>(&mut self, method: &str, request: impl Message) -> R {
        let path = CALLS.iter().find(|it| it.path.ends_with(&format!("/{method}"))).unwrap().path;
        self.called.insert(path);
        for channel in &self.channels {
            match send(channel.clone(), path, request.encode_to_vec().into()).await {
                // The other kind of node serves it.
                Err(status) if status.code() == Code::Unimplemented => {}
                Err(status) => panic!("{method}: {status}"),
                Ok(messages) => {
                    self.heard.extend(messages.iter().map(|message| (path, message.clone())));
                    return R::decode(messages[0].clone()).unwrap();
                }
            }
        }
        panic!("no node serves {method}");
    }

    /// Like [`Self::call`], if the reply is only searched.
    async fn make(&mut self, method: &str, request: impl Message) {
        self.call::<()>(method, request).await;
    }

    /// The calls whose replies contain `wanted`.
    fn calls_with(&self, wanted: &[u8]) -> BTreeSet<&str> {
        let has_it = |reply: &Bytes| reply.windows(wanted.len()).any(|bytes| bytes[0] == wanted[0] && bytes == wanted);
        self.heard.iter().filter(|(_, reply)| has_it(reply)).map(|(path, _)| *path).collect()
    }
}

/// Returns all messages of the reply.
async fn send(channel: Channel, path: &'static str, body: Bytes) -> Result<Vec<Bytes>, Status> {
    let mut request = Request::new(body);
    request.metadata_mut().insert(HEADER, PROTOCOL_MAX.into());
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.unwrap();
    let mut reply = grpc.server_streaming(request, PathAndQuery::from_static(path), Verbatim).await?.into_inner();
    let mut messages = Vec::new();
    while let Some(message) = reply.message().await? {
        messages.push(message);
    }
    Ok(messages)
}

/// A cluster with two rails, whose memory another team has used or still uses.
struct Scene {
    cluster: TestCluster,
    values: NamespaceId,
    durable: NamespaceId,
    objects: NamespaceId,
}

impl Scene {
    async fn start() -> Self {
        let rails = [("fabric.rails", r#"["127.55.0.1", "127.55.0.2"]"#)];
        let cluster = TestCluster::start_configured(&rails, |spec| {
            small(spec, 1, REGION_BYTES);
            spec.plaintext = false;
        })
        .await;
        let admin = Client::connect(Cluster::from_file(cluster.cluster_file()).unwrap(), options()).await.unwrap();
        let theirs = admin.create_namespace(one_copy(NamespaceSpec::cache(THEIRS))).await.unwrap();
        fill_memory(&cluster.raw().await, theirs.info().id).await;
        theirs.put(THEIRS, THEIRS.repeat(1000)).await.unwrap();
        let their_files = admin.create_objects(ObjectsSpec::new(format!("{THEIRS}-files")).copies(1)).await.unwrap();
        their_files.put(THEIRS, THEIRS.repeat(1000)).await.unwrap();

        let folder = cluster.origin_folder().join("ours");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("found"), pattern(1, PAGE_BYTES)).unwrap();
        let objects = ObjectsSpec::new("objects").copies(1).origin("folder://ours".parse().unwrap());
        let objects = admin.create_objects(objects).await.unwrap().info().id;
        let values = admin.create_namespace(one_copy(NamespaceSpec::cache("values"))).await.unwrap();
        // The slab of an unlimited writer is not zeroed, so their bytes surround this value.
        values.put("key", "ours").await.unwrap();
        let durable = admin.create_namespace(one_copy(NamespaceSpec::durable("durable"))).await.unwrap();
        durable.put("key", pattern(2, PAGE_BYTES)).await.unwrap();
        Self { cluster, values: values.info().id, durable: durable.info().id, objects }
    }

    /// The calls that give a trusted client read keys, with their replies.
    async fn ask_for_keys(&self, listener: &mut Listener) -> (v1::RegionRecordReply, v1::DescribeFabricReply, Parts) {
        listener.make("Describe", v1::DescribeRequest { seen: None }).await;
        listener.make("OpenStripes", v1::OpenStripesRequest { region: 0, stripes: 4, rail: 0 }).await;
        let options = Some(v1::ReadOptions { by_rdma: true, ..Default::default() });
        let locate = v1::LocateRequest { shard: SHARD, namespace: self.durable.0, keys: keys(), seen: None };
        let located: v1::LocateReply = listener.call("Locate", locate).await;
        let v1::Located { version, journaled, .. } = located.items[0].clone();
        let v1::JournaledCopy { grant, slot, .. } = journaled[0];
        let name = Some(v1::PageName { namespace: self.durable.0, key: "key".into(), version, number: 0, grant, slot });
        let page = listener.call("ReadPage", v1::ReadPageRequest { name, options: options.clone() }).await;

        let (namespace, key) = (self.objects.0, Bytes::from("found"));
        let mark = Some(v1::MissMark { shard: SHARD, deletes: Some(v1::Ordinal::default()), tag: 0 });
        let stat = v1::StatOriginRequest { namespace, key: key.clone(), mark, fresh: true };
        let v1::OriginObject { etag, length, .. } =
            listener.call::<v1::LookReply>("StatOrigin", stat).await.object.unwrap();
        let read = v1::ReadOriginRequest { namespace, key, etag, length, options, ..Default::default() };
        let found = listener.call("ReadOrigin", read).await;

        let record = listener.call("RegionRecord", v1::RegionRecordRequest { region: 0 }).await;
        let describe = v1::DescribeFabricRequest { opens_probe_target: true, ..Default::default() };
        (record, listener.call("DescribeFabric", describe).await, (page, found))
    }

    /// Writes and commits a value, and returns what its slab held when the write key came.
    async fn write(&self, listener: &mut Listener, raw: &mut RawWriter, record: &RegionRecord) -> Vec<u8> {
        let writer = calls::id_bytes(raw.id.0);
        let request = async || v1::GrantRequest {
            shard: SHARD,
            request: Some(raw.request().await),
            writer: writer.clone(),
            namespace: self.values.0,
            slot_size: 4096,
            slots: 8,
            ttl_ms: 30_000,
            ..Default::default()
        };
        let with = v1::GrantWithRequest { grant: Some(request().await), ..Default::default() };
        listener.make("GrantWith", with).await;
        let pages = Some(v1::GrantRequest { namespace: self.objects.0, ..request().await });
        listener.make("GrantPages", v1::GrantWithRequest { grant: pages, ..Default::default() }).await;

        let params = GrantParams { namespace: self.values, slot_size: 4096, slots: 8, ttl: TTL, avoid: Vec::new() };
        let granted = raw.grant(&params).await.unwrap();
        let arm = v1::ArmRequest { grant: granted.bytes.clone(), writer: writer.clone(), rails: Vec::new() };
        let armed = listener.call::<v1::ArmReply>("Arm", arm).await.try_into().unwrap();
        let slab = raw.read(record, granted.grant.holders[0].base.0, 8 * 4096).await.unwrap();
        let frame = raw.frame(&granted, 0, "other", b"written");
        raw.write(&armed, 0, &frame.bytes).await.unwrap();
        let (grant, entries, written) = (Some(granted.grant.id.into()), vec![frame.entry], vec![record.region.node.0]);
        listener
            .make("Commit", v1::CommitRequest { grant, writer: writer.clone(), written, entries, patience_ms: 0 })
            .await;
        listener.make("Close", v1::CloseRequest { grant, writer: writer.clone(), drained: true }).await;
        listener.make("Seal", v1::SealRequest { grant, fill: 1, writer, abandoned: Vec::new() }).await;
        slab
    }

    async fn use_values(&self, listener: &mut Listener, raw: &RawWriter, record: &RegionRecord) {
        let (shard, namespace, owner) = (SHARD, self.values.0, calls::id_bytes(raw.id.0));
        let incarnation = Some(record.incarnation.into());
        for offset in (0..REGION_BYTES).step_by(MIB as usize) {
            let range = Some(v1::MemoryRange { region: 0, offset, bytes: MIB });
            listener.make("ReadFrames", v1::ReadFramesRequest { namespace, incarnation, range }).await;
        }
        let resolve = v1::ResolveRequest { shard, namespace, keys: keys(), lease_ms: 1000, ..Default::default() };
        let resolved: v1::ResolveReply = listener.call("Resolve", resolve.clone()).await;
        let mut stream = BareStream::open(listener.channels[0].clone()).await.unwrap();
        let multiplexed = stream.call(1, "/quarry.v1.Control/Resolve", resolve.encode_to_vec().into()).await.unwrap();
        listener.called.insert(multiplex::PATH);
        listener.heard.push((multiplex::PATH, multiplexed));
        let (key, version) = (Bytes::from("key"), resolved.items[0].version.clone());
        let damage = v1::ReportDamageRequest { shard, namespace, key, version, region: 0, incarnation, offset: 0 };
        listener.make("ReportDamage", damage).await;
        listener.make("Exists", v1::ExistsRequest { shard, namespace, keys: keys(), seen: None }).await;
        listener.make("List", v1::ListRequest { shard, namespace, limit: 100, ..Default::default() }).await;

        let request = Some(raw.request().await);
        let pin = v1::PinRequest {
            shard,
            request,
            owner: owner.clone(),
            namespace,
            keys: keys(),
            duration_ms: 30_000,
            seen: None,
        };
        let pin = listener.call::<v1::PinReply>("Pin", pin).await.pin;
        let renew = pin.into_iter().collect();
        let keep =
            v1::KeepPinsRequest { shard, namespace, owner: owner.clone(), pin_ms: 30_000, renew, ..Default::default() };
        listener.make("KeepPins", keep).await;
        let lookup = v1::LookupRequest {
            shard,
            namespace,
            keys: keys(),
            owner: owner.clone(),
            pin_ms: 1000,
            lease_ms: 1000,
            ..Default::default()
        };
        listener.make("LookupShards", v1::LookupShardsRequest { items: vec![lookup] }).await;
        let name = "model".to_owned();
        listener
            .make(
                "SwapHead",
                v1::SwapHeadRequest { namespace, name: name.clone(), content: "h".into(), ..Default::default() },
            )
            .await;
        listener
            .make(
                "WatchHead",
                v1::WatchHeadRequest { namespace, name: name.clone(), owner: owner.clone(), ..Default::default() },
            )
            .await;
        listener.make("ListReaders", v1::ListReadersRequest { namespace, name }).await;
        listener.make("ListHeads", v1::ListHeadsRequest { namespace }).await;
        listener.make("ReportPaths", v1::ReportPathsRequest { writer: owner, ..Default::default() }).await;
        listener.make("ReleaseTickets", v1::ReleaseTicketsRequest { tickets: vec![1] }).await;
        listener.make("ReportRead", v1::ReportReadRequest { bytes: 1, took_ms: 1, budget_ms: 1_000 }).await;
        let items = vec![v1::DeleteItem { key: "other".into(), expected: None }];
        listener
            .make("Delete", v1::DeleteRequest { shard, request: Some(raw.request().await), namespace, items })
            .await;
    }

    async fn use_objects(&self, listener: &mut Listener, raw: &RawWriter) {
        let (shard, namespace) = (SHARD, self.objects.0);
        let session = |key: &'static str| {
            let clock = quarry_client::Clock::wall_ms(&quarry_client::SystemClock);
            let clock = quarry_wire::version::HybridClock::default().next(clock).0;
            let version = Some(v1::Version { clock, writer: calls::id_bytes(raw.id.0) });
            v1::ObjectSession { shard, namespace, key: key.into(), version }
        };
        let open = async |session: &v1::ObjectSession, multipart| v1::OpenObjectRequest {
            session: Some(session.clone()),
            request: Some(raw.request().await),
            condition: Some(v1::open_object_request::Condition::IfAbsent(true)),
            multipart,
            ..Default::default()
        };
        let [empty, batched, parted] = ["key", "batched", "parted"].map(session);
        let publish =
            |it: &v1::ObjectSession| v1::PublishObjectRequest { session: Some(it.clone()), ..Default::default() };
        listener.make("DescribeObjects", v1::DescribeObjectsRequest { seen: None }).await;
        listener.make("OpenObject", open(&empty, false).await).await;
        let phase = v1::reserve_room_request::Phase::Waiting.into();
        let room = v1::ReserveRoomRequest { session: Some(empty.clone()), length: 1, stored_bytes: 0, phase };
        listener.make("ReserveRoom", room).await;
        listener.make("RenewObject", empty.clone()).await;
        listener.make("PublishObject", publish(&empty)).await;
        listener.make("StoreMd5", v1::StoreMd5Request { object: Some(empty.clone()), md5: vec![0; 16].into() }).await;
        listener.make("OpenObjects", v1::OpenObjectsRequest { items: vec![open(&batched, false).await] }).await;
        listener.make("AbortObject", batched.clone()).await;
        let objects = vec![v1::NamedObject { key: empty.key.clone(), version: empty.version.clone() }];
        listener
            .make("NameObjects", v1::NameObjectsRequest { session: Some(batched.clone()), offset: 0, objects })
            .await;
        listener.make("PublishObjects", v1::PublishObjectsRequest { items: vec![publish(&batched)] }).await;

        let list = v1::ListRequest { shard, namespace, limit: 100, ..Default::default() };
        listener.make("OpenObject", open(&parted, true).await).await;
        let begin = v1::BeginPartRequest { session: Some(parted.clone()), pages: 1 };
        let first_page = listener.call::<v1::BeginPartReply>("BeginPart", begin).await.first_page.unwrap();
        let part = Some(v1::PartInfo { number: 1, ..Default::default() });
        listener
            .make("EndPart", v1::EndPartRequest { session: Some(parted.clone()), first_page, part, comparison: None })
            .await;
        listener.make("ListParts", parted.clone()).await;
        listener
            .make("ListMultiparts", v1::ListMultipartsRequest { list: Some(list.clone()), after_version: None })
            .await;
        let complete = v1::CompleteMultipartRequest {
            session: Some(parted.clone()),
            numbers: vec![1],
            checksums: vec![0],
            ..Default::default()
        };
        listener.make("CompleteMultipart", complete).await;
        listener.make("ReadPartTable", parted.clone()).await;
        listener.make("AbortMultipart", parted).await;

        let named = v1::ObjectKeys { shard, namespace, keys: keys(), ..Default::default() };
        listener.make("ListObjects", list.clone()).await;
        listener.make("CountPuts", list).await;
        listener.make("ListOrigin", v1::ListOriginRequest { namespace, limit: 100, ..Default::default() }).await;
        listener.make("ListNamed", v1::ListNamedRequest { marker: Some(named.clone()), offset: 0 }).await;
        listener.make("StatObjects", v1::ObjectKeys { lease_ms: 1_000, ..named.clone() }).await;
        listener.make("PersistObjects", named.clone()).await;
        listener
            .make(
                "DeleteObjects",
                v1::DeleteObjectsRequest {
                    keys: Some(named),
                    request: Some(raw.request().await),
                    ..Default::default()
                },
            )
            .await;
    }
}

/// The first parts of a page from the journal, and of one from the origin.
type Parts = (v1::PagePart, v1::OriginPagePart);

fn options() -> Options {
    Options { timeout: TIMEOUT, ..Options::default() }
}

fn one_copy(spec: NamespaceSpec) -> NamespaceSpec {
    NamespaceSpec { copies: 1, ..spec }
}

fn keys() -> Vec<Bytes> {
    vec!["key".into()]
}

/// Writes their bytes to all memory, and frees it again.
async fn fill_memory(raw: &RawWriter, namespace: NamespaceId) {
    let mut slabs = Vec::new();
    loop {
        match raw.take(namespace, 2 * MIB, TTL).await {
            Ok(granted) => slabs.push(granted),
            Err(CallFailure::Refused(Refusal::NoSpace(_))) => break,
            Err(failure) => panic!("{failure:?}"),
        }
    }
    for granted in &slabs {
        let armed = raw.arm(granted.grant.holders[0].region.node, granted).await.unwrap();
        raw.write(&armed, 0, THEIRS.repeat(granted.grant.slot_size.0 as usize / THEIRS.len()).as_bytes())
            .await
            .unwrap();
        raw.seal(granted, 0).await.unwrap();
    }
}

#[tokio::test]
async fn no_call_gives_a_limited_client_or_an_administrator_a_read_key_or_a_byte_of_another_namespace() {
    let scene = Scene::start().await;
    let cluster = &scene.cluster;
    let authority = Authority::of(cluster);

    // A client without a limit gets the secrets by the same calls.
    let mut trusted = Listener::connect(cluster, &authority.trust(&authority.client(&[Role::Reader], "trusted"))).await;
    let (record, fabric, (page, found)) = soon("both rails are readable", async || {
        let replies = scene.ask_for_keys(&mut trusted).await;
        replies.1.rails.iter().all(|rail| !rail.readers.is_empty()).then_some(replies)
    })
    .await;
    let signed = Signed::<RegionRecord>::decode(&record.record).unwrap();
    let record = &signed.statement;
    let mut read_keys = vec![record.read_key, page.staged.unwrap().read_key, found.staged.unwrap().read_key];
    read_keys.extend(fabric.rails.iter().map(|rail| rail.readers[0].read_key));
    let mut secrets = vec![THEIRS.as_bytes().to_vec(), signed.signature.0.to_vec()];
    secrets.extend(read_keys.iter().map(|key| key.to_le_bytes().to_vec()));
    assert!(secrets.iter().all(|secret| !trusted.calls_with(secret).is_empty()));

    let identity = authority.client(&[Role::Writer], "limited").limited_to(&["values", "durable", "objects"]).unwrap();
    let mut limited = Listener::connect(cluster, &authority.trust(&identity)).await;
    let mut raw = raw_writer_as(cluster, &authority, &identity).await;
    let (_, _, (page, found)) = scene.ask_for_keys(&mut limited).await;
    assert!(page.staged.is_none() && found.staged.is_none());
    for (seed, call) in [(2, "/quarry.v1.Journal/ReadPage"), (1, "/quarry.v1.Origins/ReadOrigin")] {
        assert!(limited.calls_with(&pattern(seed, PAGE_BYTES)[PAGE_BYTES - 32..]).contains(call), "pages are streamed");
    }
    let slab = scene.write(&mut limited, &mut raw, record).await;
    assert!(slab.iter().all(|byte| *byte == 0));
    scene.use_values(&mut limited, &raw, record).await;
    scene.use_objects(&mut limited, &raw).await;
    let is_for_writers = |path: &&str| callers(path).unwrap().contains(&Role::Writer);
    let allowed: BTreeSet<&str> = CALLS.iter().map(|call| call.path).filter(is_for_writers).collect();
    assert_eq!(
        allowed.difference(&limited.called).collect::<Vec<_>>(),
        [&""; 0],
        "this test must make these calls too"
    );
    assert!(limited.calls_with(b"written").contains("/quarry.v1.DataNode/ReadFrames"), "its own frames are served");
    for secret in &secrets {
        assert_eq!(limited.calls_with(secret), BTreeSet::new());
    }

    let mut admin = Listener::connect(cluster, &authority.trust(&authority.client(&[Role::Admin], "admin"))).await;
    admin.make("Describe", v1::DescribeRequest { seen: None }).await;
    admin.make("DescribeFabric", v1::DescribeFabricRequest::default()).await;
    admin.make("NodeStatus", v1::NodeStatusRequest {}).await;
    admin.make("Status", v1::StatusRequest::default()).await;
    let destination = v1::save_group_request::Destination::Plain.into();
    admin.make("SaveGroup", v1::SaveGroupRequest { group: 0, stale: false, destination }).await;
    // A backup encodes numbers as varints.
    let varint = |key: &u64| key.encode_to_vec()[1..].to_vec();
    for secret in secrets[1..].iter().cloned().chain(read_keys.iter().map(varint)) {
        assert_eq!(admin.calls_with(&secret), BTreeSet::new());
    }
}

#[tokio::test]
async fn a_limited_reader_gets_values_of_all_sizes_without_a_one_sided_read() {
    let cluster = quarry_tests::shared().await;
    let authority = Authority::of(&cluster);
    let written = quarry_tests::cluster::create_namespace(&cluster.patient_client().await, 2, None).await;
    let name = &written.info().name;
    let identity = authority.client(&[Role::Reader], "served").limited_to(&[name]).unwrap();
    let file = Cluster::from_file(cluster.cluster_file()).unwrap().with_credentials(authority.file(&identity, DAY));
    let client = Client::connect(file, options()).await.unwrap();
    let served = client.namespace(name).await.unwrap();

    let values = [0, 1, 1, 4000, 4000, 70_000, 300_000, (3 << 20) + 5].into_iter().zip(0..);
    let values: Vec<(String, Vec<u8>)> = values.map(|(bytes, it)| (it.to_string(), pattern(it, bytes))).collect();
    for (key, bytes) in &values {
        written.put(key, bytes.clone()).await.unwrap();
    }
    let keys: Vec<_> = values.iter().map(|(key, _)| quarry_client::Key::new(key.clone()).unwrap()).collect();
    let buffers = client.buffers(4 << 20).unwrap();
    for ((key, bytes), got) in values.iter().zip(served.get_many(&keys).await) {
        assert!(got.unwrap().unwrap().bytes == bytes, "{key}");
        let (mut buffer, got) = served.get_into(key, buffers.take(bytes.len() + 1).await.unwrap()).await;
        assert!(buffer.bytes()[..got.unwrap().unwrap().len] == bytes[..], "{key}");
    }
    let stats = client.stats();
    assert!(stats.fabric_reads == 0 && stats.control_calls["ReadFrames"] > 0, "{stats:?}");
}
