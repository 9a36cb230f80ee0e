//! The leader's side of objects, against fake journals and a fake origin.

use crate::{
    cluster::{Cluster, Node, refusal, unique_number, until},
    durable::{Journaled, writable},
    fakes::{DataNode, Writer, entry, wall_ms},
    origin::{self, Store},
    upgrade,
};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_meta_state::{
    RequestId,
    directory::{DirectoryCommand, Policy},
};
use quarry_proto::{
    convert,
    refusal::Refusal,
    v1::{
        self, UploadMode, UploadState, open_object_reply::Outcome as Opened, origin_failure::Kind,
        publish_object_reply::Outcome as Published,
    },
};
use quarry_wire::{
    grant::{Class, Grant},
    object::{Checksum, Layout, ObjectKey, PAGE_PAYLOAD_BYTES},
    version::{HybridClock, Version},
};
use std::{sync::Arc, time::Duration};

const PAGE_SLOT: u32 = 4 << 20;

/// A cluster with one data node and a namespace of objects with one copy.
pub(crate) struct Fixture {
    pub(crate) cluster: Cluster,
    pub(crate) node: Journaled,
    pub(crate) writer: Writer,
    store: Arc<Mutex<Store>>,
}

async fn create_request(cluster: &Cluster, name: &str, quota_bytes: u64) -> v1::CreateObjectNamespaceRequest {
    let (request, class) = (Some(cluster.request(0).await), v1::Class::Durable.into());
    let namespace = v1::CreateNamespaceRequest { request, name: name.into(), class, copies: 1, least: 0, quota_bytes };
    let policy = v1::ObjectPolicy { origin: "az://account/saved".into(), upload_parts: 4, ..Default::default() };
    v1::CreateObjectNamespaceRequest { namespace: Some(namespace), policy: Some(policy), overwrite: false }
}

async fn create(cluster: &Cluster, name: &str, quota_bytes: u64) -> Result<v1::CreateNamespaceReply, Refusal> {
    let request = create_request(cluster, name, quota_bytes).await;
    cluster.call_leader(async |node: &Node| node.objects().create_object_namespace(request.clone()).await).await
}

impl Fixture {
    pub(crate) async fn start(metas: u64, quota_bytes: u64) -> Self {
        Self::on(Cluster::blank_of(metas, 1, |_| {}).await, quota_bytes).await
    }

    async fn on(cluster: Cluster, quota_bytes: u64) -> Self {
        cluster.bootstrap().await;
        let writer = Writer::new(&create(&cluster, "saved", quota_bytes).await.unwrap().namespace.unwrap());
        let store = Arc::default();
        let node = Journaled::join_with(&cluster, 101, 1 << 30, origin::service(&store)).await;
        Self { cluster, node, writer, store }
    }

    /// One meta node, and a namespace with this origin, which `store` plays.
    async fn with_origin(url: &str, store: Store) -> Self {
        let cluster = Cluster::blank_of(1, 1, |config| {
            (config.call_deadline, config.node_silence) = (Duration::from_secs(2), Duration::from_secs(600));
        })
        .await;
        cluster.bootstrap().await;
        let mut request = create_request(&cluster, "saved", 0).await;
        url.clone_into(&mut request.policy.as_mut().unwrap().origin);
        let create = async |node: &Node| node.objects().create_object_namespace(request.clone()).await;
        let writer = Writer::new(&cluster.call_leader(create).await.unwrap().namespace.unwrap());
        let store = Arc::new(Mutex::new(store));
        let node = Journaled::join_with(&cluster, 101, 1 << 30, origin::service(&store)).await;
        Self { cluster, node, writer, store }
    }

    async fn seen(&self) -> Option<v1::Ordinal> {
        self.cluster.describe().await.changes.unwrap().at
    }

    pub(crate) async fn open_request(&self, key: &str, upload: UploadMode) -> v1::OpenObjectRequest {
        let clock = HybridClock(HybridClock::at(wall_ms()).0 + unique_number());
        let (namespace, version) = (self.writer.namespace.0, Some(Version { clock, writer: self.writer.id }.into()));
        v1::OpenObjectRequest {
            session: Some(v1::ObjectSession { shard: 1, namespace, key: key.to_owned().into(), version }),
            request: Some(self.cluster.request(1).await),
            upload: upload.into(),
            condition: Some(v1::open_object_request::Condition::IfAbsent(false)),
            seen: self.seen().await,
            ..Default::default()
        }
    }

    async fn open(&self, request: &v1::OpenObjectRequest) -> Result<Opened, Refusal> {
        let reply = self.cluster.call_leader(async |node: &Node| node.objects().open_object(request.clone()).await);
        Ok(reply.await?.outcome.unwrap())
    }

    async fn grant(&self) -> Result<Grant, Refusal> {
        let grant =
            v1::GrantRequest { slots: 1, slot_size: PAGE_SLOT, ..self.writer.grant_request(&self.cluster, 1).await };
        let request = v1::GrantWithRequest { grant: Some(grant), copies: 0, hold_ms: 0, bulk: true, waited_ms: None };
        let reply = self.cluster.call_leader(async |node: &Node| node.objects().grant_pages(request.clone()).await);
        Ok(convert::signed::<Grant>(&reply.await?.grant)?.statement)
    }

    /// Publishes an object of full pages.
    async fn put(&self, key: &str, pages: u32, upload: UploadMode) {
        let request = self.open_request(key, upload).await;
        assert!(matches!(self.open(&request).await, Ok(Opened::TtlMs(_))));
        let version = request.session.clone().unwrap().version.unwrap().try_into().unwrap();
        let mut checksum = Checksum::default();
        for number in 0..pages {
            let page = ObjectKey::new(key).unwrap().page(version, number).to_key();
            let entry = entry(0, str::from_utf8(page.as_bytes()).unwrap());
            checksum = checksum.append(entry.payload_crc, PAGE_PAYLOAD_BYTES);
            let grant = until("a grant", async || self.grant().await.ok()).await;
            let entry = v1::CommitEntry { payload_bytes: PAGE_PAYLOAD_BYTES, ..entry };
            self.node.commit(&self.cluster, &self.writer, &grant, entry).await;
        }
        let length = u64::from(pages) * PAGE_PAYLOAD_BYTES;
        let request =
            v1::PublishObjectRequest { session: request.session, length, checksum: checksum.0, ..Default::default() };
        let reply = self.cluster.call_leader(async |node: &Node| node.objects().publish_object(request.clone()).await);
        assert!(matches!(reply.await.unwrap().outcome, Some(Published::Published(_))));
    }

    async fn keys(&self, key: &str) -> v1::ObjectKeys {
        let keys = vec![key.to_owned().into()];
        v1::ObjectKeys {
            shard: 1,
            namespace: self.writer.namespace.0,
            keys,
            seen: self.seen().await,
            ..Default::default()
        }
    }

    async fn stat(&self, key: &str) -> Option<v1::ObjectInfo> {
        let keys = self.keys(key).await;
        let reply = self.cluster.call_leader(async |node: &Node| node.objects().stat_objects(keys.clone()).await);
        reply.await.unwrap().items.remove(0).info
    }

    async fn wait_for(&self, key: &str, holds: impl Fn(&v1::ObjectInfo) -> bool) -> v1::ObjectInfo {
        until("the object's state", async || self.stat(key).await.filter(&holds)).await
    }

    async fn wait_uploaded(&self, key: &str) {
        self.wait_for(key, |info| info.state() == UploadState::Uploaded).await;
    }

    async fn persist(&self, key: &str) {
        let keys = self.keys(key).await;
        self.cluster.call_leader(async |node: &Node| node.objects().persist_objects(keys.clone()).await).await.unwrap();
    }

    async fn delete(&self, key: &str) {
        let (keys, request) = (Some(self.keys(key).await), Some(self.cluster.request(1).await));
        let request = v1::DeleteObjectsRequest { keys, request, found: None, only: None };
        let reply = self.cluster.call_leader(async |node: &Node| node.objects().delete_objects(request.clone()).await);
        reply.await.unwrap();
    }

    async fn wait_gone(&self, key: &str) {
        until("the end of the tombstone", async || self.stat(key).await.is_none().then_some(())).await;
    }
}

#[track_caller]
fn assert_malformed(refusal: &Refusal, field: &str) {
    assert!(matches!(refusal, Refusal::Malformed(it) if it.field == field), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_accepted_namespace_of_objects_makes_a_shard_keep_objects() {
    let cluster = Cluster::blank_of(1, 1, |_| {}).await;
    cluster.bootstrap().await;
    let namespace = cluster.create_namespace("values", 1).await.id;
    assert!(matches!(create(&cluster, "values", 0).await, Err(Refusal::NamespaceExists(_))));
    assert_malformed(&create(&cluster, "no name", 0).await.unwrap_err(), "name");
    cluster.leader(1).await;
    let session = v1::ObjectSession { shard: 1, namespace, key: "a".into(), version: Some(Version::default().into()) };
    let renewed = cluster.call_leader(async |node: &Node| node.objects().renew_object(session.clone()).await).await;
    assert_eq!(renewed.unwrap().ttl_ms, 0);
    let mut objects = cluster.nodes[0].objects();
    let keys = v1::ObjectKeys { shard: 1, namespace, keys: vec!["a".into()], ..Default::default() };
    assert_malformed(&refusal(objects.persist_objects(keys).await), "namespace");
    assert_eq!(objects.objects_status(v1::ObjectsStatusRequest {}).await.unwrap().into_inner().shards, []);

    create(&cluster, "saved", 0).await.unwrap();
    let status = async || objects.clone().objects_status(v1::ObjectsStatusRequest {}).await.unwrap().into_inner();
    until("the shard's objects", async || status().await.shards.pop()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_puts_and_calls_about_values_are_refused() {
    let fixture = Fixture::start(1, 0).await;
    // The HEADs must also succeed when it is this node's turn.
    let _unreachable = DataNode::join_at(&fixture.cluster, 102, String::from("no address")).await;
    fixture.put("taken", 0, UploadMode::Manual).await;
    let open = async |key| fixture.open(&fixture.open_request(key, UploadMode::Auto).await).await;
    assert!(matches!(open("taken").await, Ok(Opened::Exists(_))));
    fixture.store.lock().objects.insert(b"foreign".to_vec(), v1::OriginObject::default());
    assert!(matches!(open("foreign").await, Ok(Opened::InOrigin(_))));
    fixture.store.lock().failure = Some(Kind::Denied);
    assert!(matches!(open("a").await, Ok(Opened::OriginFailure(it)) if it.kind() == Kind::Denied));
    fixture.put("local", 0, UploadMode::Never).await;

    assert_malformed(&open("a//b").await.unwrap_err(), "key");
    let valid = fixture.open_request("a", UploadMode::Never).await;
    for (field, request) in [
        ("content_type", v1::OpenObjectRequest { content_type: "a\r\nb: c".into(), ..valid.clone() }),
        ("copies", v1::OpenObjectRequest { copies: 4, ..valid.clone() }),
        ("hold", v1::OpenObjectRequest { hold_ms: u64::MAX, ..valid.clone() }),
    ] {
        assert_malformed(&fixture.open(&request).await.unwrap_err(), field);
    }
    let mut ahead = valid;
    ahead.session.as_mut().unwrap().version =
        Some(Version { clock: HybridClock(u64::MAX), ..Default::default() }.into());
    assert!(matches!(fixture.open(&ahead).await, Err(Refusal::VersionAhead(_))));

    let (Fixture { cluster, writer, .. }, mut control) = (&fixture, fixture.cluster.nodes[0].control());
    let (shard, namespace, request) = (1, writer.namespace.0, Some(cluster.request(1).await));
    let keys = vec!["taken".into()];
    let items = vec![v1::DeleteItem { key: "taken".into(), expected: None }];
    for refusal in [
        refusal(cluster.nodes[0].grant(writer.grant_request(cluster, 1).await).await),
        refusal(control.resolve(writer.resolve(&["taken"], 0)).await),
        refusal(control.exists(v1::ExistsRequest { shard, namespace, keys, seen: None }).await),
        refusal(control.list(v1::ListRequest { shard, namespace, limit: 1, ..Default::default() }).await),
        refusal(control.delete(v1::DeleteRequest { shard, request, namespace, items }).await),
    ] {
        assert_malformed(&refusal, "namespace");
        assert!(refusal.to_string().contains("holds objects"), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_stages_only_the_missing_parts() {
    let mut fixture = Fixture::start(3, 0).await;
    fixture.store.lock().parts_allowed = Some(1);
    fixture.put("a", 5, UploadMode::Auto).await;
    let layout = Layout::new(5 * PAGE_PAYLOAD_BYTES).unwrap();
    let is_half_done = |info: &v1::ObjectInfo| info.uploaded_bytes == layout.bytes_of(layout.part(0)).end;
    fixture.wait_for("a", is_half_done).await;
    let leader = fixture.cluster.leader(1).await;
    fixture.cluster.node(leader).kill();
    fixture.wait_for("a", is_half_done).await;
    fixture.store.lock().parts_allowed = None;
    fixture.wait_uploaded("a").await;
    let store = fixture.store.lock();
    // A change of leader before the first part can leave an unused upload, and one during a part can repeat that part.
    assert_eq!(store.uploads.values().filter(|parts| !parts.is_empty()).count(), 1);
    assert_eq!(store.staged.iter().skip_while(|part| **part == 0).find(|part| **part == 0), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_parts_are_staged_again_and_a_delete_ends_an_upload() {
    let fixture = Fixture::start(1, 0).await;
    fixture.store.lock().parts_allowed = Some(1);
    fixture.put("a", 5, UploadMode::Auto).await;
    until("the first part", async || (fixture.store.lock().staged == [0]).then_some(())).await;
    fixture.store.lock().uploads.clear();
    until("the first part again", async || (fixture.store.lock().staged == [0, 0]).then_some(())).await;
    fixture.delete("a").await;
    fixture.wait_gone("a").await;
    assert!(fixture.store.lock().uploads.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tombstone_outlives_an_unanswered_commit_and_deletes_its_object() {
    let fixture = Fixture::start(1, 0).await;
    fixture.store.lock().delays_commits = true;
    fixture.put("a", 1, UploadMode::Auto).await;
    let commit = until("a commit", async || fixture.store.lock().delayed.pop()).await;
    fixture.delete("a").await;
    fixture.wait_for("a", |info| info.deleted && info.detail.contains("may still reach")).await;

    // A repeated delete causes a HEAD at once.
    let not_after_ms = commit.not_after_ms;
    fixture.store.lock().commit(commit);
    fixture.delete("a").await;
    until("the delete", async || fixture.store.lock().objects.is_empty().then_some(())).await;
    fixture.store.lock().now_ms = not_after_ms + 1_799_000;
    fixture.delete("a").await;
    fixture.wait_for("a", |info| info.detail.ends_with("for 1 s")).await;
    fixture.store.lock().now_ms += 1000;
    fixture.wait_gone("a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_during_an_outage_get_no_log_entry_and_a_persist_retries_a_failed_upload() {
    let fixture = Fixture::start(1, 0).await;
    fixture.put("a", 1, UploadMode::Manual).await;
    fixture.store.lock().failure = Some(Kind::Unavailable);
    fixture.persist("a").await;
    fixture.wait_for("a", |info| info.state() == UploadState::Pending && info.detail.contains("UNAVAILABLE")).await;
    let applied = async || {
        let status = fixture.cluster.nodes[0].objects().objects_status(v1::ObjectsStatusRequest {}).await;
        (status.unwrap().into_inner().shards[0].applied, fixture.store.lock().heads)
    };
    let before = applied().await;
    let after = until("100 retries", async || {
        fixture.persist("a").await;
        Some(applied().await).filter(|(_, heads)| *heads >= before.1 + 100)
    });
    // Ticks are entries too.
    assert!(after.await.0 < before.0 + 100);

    for (failure, state) in [(Some(Kind::Denied), UploadState::Failed), (None, UploadState::Uploaded)] {
        fixture.store.lock().failure = failure;
        fixture.persist("a").await;
        fixture.wait_for("a", |info| info.state() == state).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unuploaded_pages_are_limited_to_their_share_and_uploaded_ones_yield_to_a_filling_journal() {
    let mut fixture = Fixture::start(1, 0).await;
    let status = v1::JournalStatus { capacity_bytes: 12 << 20, ..writable(12 << 20) };
    fixture.node.set_status(&fixture.cluster, status.clone()).await;
    fixture.put("a", 1, UploadMode::Manual).await;
    fixture.put("b", 1, UploadMode::Manual).await;
    let is_terminal = async || match fixture.grant().await {
        Err(Refusal::NoSpace(it)) if it.resource.starts_with("journal share") => it.terminal,
        other => panic!("{other:?}"),
    };
    assert!(is_terminal().await);
    fixture.store.lock().parts_allowed = Some(0);
    fixture.persist("a").await;
    assert!(!is_terminal().await, "the upload will make room");
    fixture.store.lock().parts_allowed = None;
    fixture.wait_uploaded("a").await;
    fixture.put("c", 1, UploadMode::Manual).await;
    assert!(fixture.stat("a").await.unwrap().has_pages);

    fixture
        .node
        .set_status(&fixture.cluster, v1::JournalStatus { free_bytes: 0, live_bytes: 12 << 20, ..status })
        .await;
    fixture.wait_for("a", |info| !info.has_pages).await;
    assert!(fixture.stat("b").await.unwrap().has_pages);
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_are_urgent_while_half_of_the_share_is_used_or_a_caller_waits() {
    let mut fixture = Fixture::start(1, 0).await;
    fixture.store.lock().parts_allowed = Some(0);
    fixture.put("a", 1, UploadMode::Auto).await;
    for (mebibytes, urgent) in [(12, false), (9, true), (12, false)] {
        let status = v1::JournalStatus { capacity_bytes: mebibytes << 20, ..writable(12 << 20) };
        fixture.node.set_status(&fixture.cluster, status).await;
        until("the part's urgency", async || (fixture.store.lock().urgent == Some(urgent)).then_some(())).await;
    }
    let keys = v1::ObjectKeys { awaited: true, ..fixture.keys("a").await };
    until("an urgent part", async || {
        let stat = async |node: &Node| node.objects().stat_objects(keys.clone()).await;
        fixture.cluster.call_leader(stat).await.unwrap();
        fixture.store.lock().urgent.filter(|urgent| *urgent)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uploaded_object_loses_its_pages_to_the_quota_or_with_one_lost_page() {
    let mut fixture = Fixture::start(1, 3 * u64::from(PAGE_SLOT)).await;
    for (key, pages) in [("old", 1), ("damaged", 1), ("new", 2)] {
        fixture.put(key, pages, UploadMode::Auto).await;
        fixture.wait_uploaded(key).await;
    }
    assert!(!fixture.stat("old").await.unwrap().has_pages && fixture.stat("damaged").await.unwrap().has_pages);

    // The node returns with an empty journal.
    fixture.node.node.register(&fixture.cluster, unique_number().into()).await;
    fixture.node.finish_inventory(&fixture.cluster).await;
    for key in ["damaged", "new"] {
        assert_eq!(fixture.wait_for(key, |info| !info.has_pages).await.state(), UploadState::Uploaded);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_origin_that_reports_an_evicted_object_absent_frees_its_key() {
    let fixture = Fixture::start(1, u64::from(PAGE_SLOT)).await;
    for key in ["evicted", "cached"] {
        fixture.put(key, 1, UploadMode::Auto).await;
        fixture.wait_uploaded(key).await;
    }
    let is_taken = async |key| {
        let opened = fixture.open(&fixture.open_request(key, UploadMode::Auto).await).await.unwrap();
        assert!(matches!(opened, Opened::Exists(_) | Opened::TtlMs(_)), "{opened:?}");
        matches!(opened, Opened::Exists(_))
    };
    assert!(is_taken("evicted").await);
    fixture.store.lock().objects.clear();
    for failure in [Kind::NoContainer, Kind::Unavailable] {
        fixture.store.lock().failure = Some(failure);
        assert!(is_taken("evicted").await, "{failure:?}");
    }
    fixture.store.lock().failure = None;
    assert!(is_taken("cached").await);
    until("the key to be free", async || (!is_taken("evicted").await).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_reports_a_refused_delete_until_the_origin_allows_it() {
    let mut fixture = Fixture::start(3, 0).await;
    fixture.put("a", 0, UploadMode::Auto).await;
    fixture.wait_uploaded("a").await;
    fixture.store.lock().failure = Some(Kind::Denied);
    fixture.delete("a").await;
    let is_refused = |info: &v1::ObjectInfo| info.refusal.as_ref().is_some_and(|it| it.kind() == Kind::Denied);
    fixture.wait_for("a", is_refused).await;
    let leader = fixture.cluster.leader(1).await;
    fixture.cluster.node(leader).kill();
    fixture.wait_for("a", is_refused).await;
    let shows = async |refused_deletes| {
        let mut found = 0;
        for node in fixture.cluster.running() {
            let status = node.objects().objects_status(v1::ObjectsStatusRequest {}).await.ok()?.into_inner();
            found += status.shards.first()?.refused_deletes;
        }
        (found == refused_deletes).then_some(())
    };
    until("the refusal in the status", async || shows(1).await).await;

    fixture.store.lock().failure = None;
    fixture.delete("a").await;
    fixture.wait_gone("a").await;
    until("a status without refusals", async || shows(0).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_from_before_the_upgrade_keeps_uploading_to_an_unconditional_store_with_a_warning() {
    let policy = v1::ObjectPolicy { origin: "s3://saved".into(), upload_parts: 4, ..Default::default() };
    let create = DirectoryCommand::CreateObjectNamespace {
        request: upgrade::REQUEST,
        name: "saved".to_owned(),
        policy: Policy::new(Class::Durable, 1),
        objects: policy.try_into().unwrap(),
    };
    let cluster = upgrade::start_from(1, vec![create], Vec::new()).await;
    let writer = Writer::new(&cluster.describe().await.changes.unwrap().namespaces[0]);
    let store = Arc::default();
    let node = Journaled::join_with(&cluster, 101, 1 << 30, origin::service(&store)).await;
    let fixture = Fixture { cluster, node, writer, store };

    fixture.put("first", 1, UploadMode::Auto).await;
    let status = async |node: &Node| node.objects().objects_status(v1::ObjectsStatusRequest {}).await;
    let warning = until("a warning", async || fixture.cluster.call_leader(status).await.ok()?.origin_warnings.pop());
    assert!(warning.await.starts_with("namespace saved uploads to s3://saved, which ignores If-None-Match"));
    fixture.put("second", 1, UploadMode::Auto).await;
    fixture.wait_uploaded("second").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn of_concurrent_namespaces_with_overlapping_origins_only_one_is_created() {
    let cluster = Cluster::blank_of(1, 1, |_| {}).await;
    cluster.bootstrap().await;
    let mut requests = Vec::new();
    for depth in 0..8 {
        let mut request = create_request(&cluster, &format!("team-{depth}"), 0).await;
        request.policy.as_mut().unwrap().origin += &"/a".repeat(depth);
        request.overwrite = depth % 2 == 0;
        requests.push(request);
    }
    let send = async |request: &v1::CreateObjectNamespaceRequest| {
        cluster.call_leader(async |node: &Node| node.objects().create_object_namespace(request.clone()).await).await
    };
    let results = join_all(requests.iter().map(send)).await;
    let winner = results.iter().position(Result::is_ok).unwrap();
    let named = format!("of the namespace \"team-{winner}\"");
    assert_eq!(results.iter().filter(|it| it.as_ref().is_err_and(|why| why.to_string().contains(&named))).count(), 7);

    let repeated = send(&requests[winner]).await.unwrap();
    assert_eq!(repeated.namespace, results[winner].as_ref().unwrap().namespace);
    let again = create(&cluster, &format!("team-{winner}"), 0).await;
    assert!(matches!(again, Err(Refusal::NamespaceExists(_))), "{again:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_pair_of_overlapping_origins_is_reported_and_deletes_no_unknown_object_that_it_shares() {
    let create = |(random, name, origin): (u64, &str, &str)| {
        let policy = v1::ObjectPolicy { origin: origin.into(), upload_parts: 4, ..Default::default() };
        DirectoryCommand::CreateObjectNamespace {
            request: RequestId { random, ..upgrade::REQUEST },
            name: name.to_owned(),
            policy: Policy::new(Class::Durable, 1),
            objects: policy.try_into().unwrap(),
        }
    };
    let all = [(1, "inner", "s3://saved/a"), (2, "apart", "s3://saved-2"), (3, "outer", "s3://saved")];
    let cluster = upgrade::start_from(1, all.map(create).into(), Vec::new()).await;
    let changes = cluster.describe().await.changes.unwrap();
    let status = async |node: &Node| node.objects().objects_status(v1::ObjectsStatusRequest {}).await;
    let warnings = cluster.call_leader(status).await.unwrap().origin_warnings;
    let pair = "outer (s3://saved) and inner (s3://saved/a) overlap";
    assert!(matches!(&warnings[..], [only] if only.contains(pair)), "{warnings:?}");

    for (name, key, is_shared) in
        [("inner", "x", true), ("outer", "a/x", true), ("outer", "ab/x", false), ("apart", "a/x", false)]
    {
        let namespace = changes.namespaces.iter().find(|it| it.name == name).unwrap().id;
        let keys = v1::ObjectKeys { shard: 1, namespace, keys: vec![key.into()], ..Default::default() };
        let version = Version { clock: HybridClock::at(wall_ms()), ..Version::default() };
        let found = Some(v1::OriginObject { version: Some(version.into()), ..Default::default() });
        let request = Some(cluster.request(1).await);
        let request = v1::DeleteObjectsRequest { keys: Some(keys), request, found, only: None };
        let reply = cluster.call_leader(async |node: &Node| node.objects().delete_objects(request.clone()).await).await;
        let refusal = reply.err().map(|refusal| refusal.to_string().contains("two namespaces share"));
        assert_eq!(refusal, is_shared.then_some(true), "{name}/{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_key_is_listed_only_on_request() {
    let fixture = Fixture::with_origin("s3://saved", Store::default()).await;
    for key in ["a", "b./c", "d/", "e"] {
        fixture.put(key, 0, UploadMode::Never).await;
    }
    let list = async |limit, folders| {
        let namespace = fixture.writer.namespace.0;
        let request = v1::ListRequest { shard: 1, namespace, limit, folders, ..Default::default() };
        let list = async |node: &Node| node.objects().list_objects(request.clone()).await;
        let reply = fixture.cluster.call_leader(list).await.unwrap();
        assert!(!reply.more);
        reply.entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>()
    };
    assert_eq!(list(3, false).await, ["a", "b./c", "e"]);
    assert_eq!(list(4, true).await, ["a", "b./c", "d/", "e"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_outlasts_a_store_that_does_not_answer_its_check_but_is_not_uploaded_unchecked() {
    let fixture = Fixture::with_origin("s3://saved", Store { delays_checks: true, ..Store::default() }).await;
    fixture.put("a", 0, UploadMode::Auto).await;
    fixture.store.lock().delays_checks = false;
    let info = fixture.wait_for("a", |info| info.state() == UploadState::Failed).await;
    assert!(info.detail.contains("ignores If-None-Match"), "{info:?}");
    assert_eq!(fixture.store.lock().begun, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_fails_its_inspections_does_not_answer_for_a_folder_that_another_misses() {
    let fixture = Fixture::with_origin("folder://saved", Store { identity: Some("a"), ..Store::default() }).await;
    fixture.put("deleted", 0, UploadMode::Auto).await;
    fixture.wait_uploaded("deleted").await;
    fixture.store.lock().failure = Some(Kind::Unavailable);
    let mount_point = Arc::default();
    let _uninspected = Journaled::join_with(&fixture.cluster, 102, 1 << 30, origin::service(&mount_point)).await;
    let status = async |node: &Node| node.objects().objects_status(v1::ObjectsStatusRequest {}).await;
    until("the mismatch", async || fixture.cluster.call_leader(status).await.ok()?.origin_problems.pop()).await;

    // The nodes take turns, so one of two HEADs would reach the uninspected node.
    for key in ["first", "second"] {
        fixture.put(key, 0, UploadMode::Auto).await;
    }
    fixture.delete("deleted").await;
    fixture.wait_for("deleted", |info| info.deleted && info.detail.contains("UNAVAILABLE")).await;
    assert_eq!(mount_point.lock().heads, 0);

    fixture.store.lock().failure = None;
    fixture.delete("deleted").await;
    fixture.wait_gone("deleted").await;
    assert!(!fixture.store.lock().objects.contains_key(&b"deleted"[..]));
}
