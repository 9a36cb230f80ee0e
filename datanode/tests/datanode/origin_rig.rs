//! Test helpers for the `Origins` service: a namespace with a real folder origin, and nodes that hold pages.
#![expect(clippy::disallowed_methods, reason = "tests write the origin's files")]

use crate::support::{FakeMeta, NAMESPACE, config, refusal, test_deadline, writer};
use bytes::Bytes;
use futures::TryStreamExt as _;
use metrics_exporter_prometheus::PrometheusRecorder;
use quarry_cluster::with_timeout;
use quarry_datanode::{
    DataNode, JournalConfig, OriginConfig,
    journal::{self, Journal},
};
use quarry_proto::{
    protocol::Announce,
    refusal::Refusal,
    v1::{self, origin_failure::Kind, origins_client::OriginsClient, stage_part_reply::Outcome},
};
use quarry_wire::{
    frame::{FrameHeader, FrameKind},
    ids::{GrantId, NodeId, Ordinal, ShardId, SlotIndex},
    object::{Layout, ObjectKey, ObjectPolicy, PAGE_PAYLOAD_BYTES},
    page::Page,
    version::{HybridClock, Version},
};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use tempfile::TempDir;
use tokio::time::Instant;
use tonic::{Request, service::interceptor::InterceptedService, transport::Channel};

#[expect(clippy::cast_possible_truncation, reason = "a page has 4 MiB")]
pub(crate) const PAGE: usize = PAGE_PAYLOAD_BYTES as usize;
/// The longest timeout that a node accepts. Upload threads get little time on a busy machine.
pub(crate) const PATIENT: Duration = Duration::from_secs(60);

pub(crate) fn call<T>(message: T) -> Request<T> {
    with_timeout(message, Instant::now() + PATIENT)
}

/// Bytes whose pages all differ.
pub(crate) fn pattern(seed: u8, length: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..251).map(|byte| byte ^ seed).collect();
    let mut bytes = period.repeat(length.div_ceil(period.len()));
    bytes.truncate(length);
    bytes
}

/// The value of one series.
pub(crate) fn metric(recorder: &PrometheusRecorder, series: &str) -> u64 {
    let text = recorder.handle().render();
    text.lines().find_map(|line| line.strip_prefix(series)).map_or(0, |value| value.trim().parse().unwrap())
}

/// The number of successful requests to the origin.
pub(crate) fn requests(recorder: &PrometheusRecorder, operation: &str) -> u64 {
    metric(recorder, &format!("quarry_origin_requests_total{{operation=\"{operation}\",result=\"ok\"}}"))
}

/// An object that is divided into pages.
pub(crate) struct Object {
    pub(crate) bytes: Vec<u8>,
    pub(crate) target: v1::UploadTarget,
    pub(crate) pages: Vec<Page>,
}

impl Object {
    pub(crate) fn new(name: &str, seed: u8, length: usize) -> Self {
        let (bytes, key) = (pattern(seed, length), ObjectKey::new(name).unwrap());
        let version = Version { clock: HybridClock::at(seed.into()), writer: writer(7) };
        let grant = GrantId { shard: ShardId(1), sequence: Ordinal { number: seed.into(), ..Ordinal::default() } };
        let page = |(number, payload): (u32, &[u8])| {
            let header = FrameHeader {
                namespace: NAMESPACE,
                key: key.page(version, number).to_key(),
                version,
                kind: FrameKind::Value,
                payload_bytes: payload.len() as u64,
                payload_crc: crc32c::crc32c(payload),
            };
            Page::of_frame(header, grant, SlotIndex(number))
        };
        let target = v1::UploadTarget {
            namespace: NAMESPACE.0,
            key: name.to_owned().into(),
            version: Some(version.into()),
            length: length as u64,
            checksum: crc32c::crc32c(&bytes),
            content_type: "text/plain".to_owned(),
            metadata: [("run".to_owned(), "7".to_owned())].into(),
            ..Default::default()
        };
        Self { pages: (0..).zip(bytes.chunks(PAGE)).map(page).collect(), bytes, target }
    }

    /// The request for a part, which lists `holders` for every page.
    pub(crate) fn part(&self, number: u32, holders: &[u64]) -> v1::StagePartRequest {
        let source = |page: u32| {
            let held = |node: &u64| v1::HeldPage { node: *node, page: Some((&self.pages[page as usize]).into()) };
            v1::stage_part_request::Source { holders: holders.iter().map(held).collect(), slice: None }
        };
        let pages = Layout::new(self.target.length).unwrap().part(number).map(source).collect();
        v1::StagePartRequest { target: Some(self.target.clone()), number, pages, ..Default::default() }
    }
}

/// A fake meta node whose namespace has the origin `folder://saved`.
pub(crate) struct Rig {
    pub(crate) meta: FakeMeta,
    pub(crate) origins: OriginConfig,
    folder: TempDir,
}

impl Rig {
    pub(crate) async fn start(change: impl FnOnce(&mut ObjectPolicy)) -> Self {
        let mut policy = ObjectPolicy::new(Some("folder://saved".parse().unwrap()));
        policy.revalidate_after = Duration::from_secs(3600);
        change(&mut policy);
        let (meta, folder) = (FakeMeta::start().await, tempfile::tempdir().unwrap());
        meta.state.lock().policies.insert(NAMESPACE.0, (&policy).into());
        let mut origins = OriginConfig::default();
        origins.folder = Some(folder.path().join("origin"));
        fs::create_dir_all(folder.path().join("origin/saved")).unwrap();
        Self { meta, origins, folder }
    }

    pub(crate) fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.folder.path().join(path)
    }

    /// Creates or replaces an object as another program would.
    pub(crate) fn put_in_origin(&self, key: &str, bytes: &[u8]) {
        fs::write(self.path("new"), bytes).unwrap();
        fs::rename(self.path("new"), self.path("origin/saved").join(key)).unwrap();
    }

    /// Writes pages into the journal of a node that has not started.
    pub(crate) async fn journal(&self, node: u64, object: &Object, numbers: impl IntoIterator<Item = usize>) {
        let journal = Journal::open(&self.path(node.to_string()).join(journal::FOLDER), &journal_config()).unwrap();
        for number in numbers {
            let (page, payload) = (object.pages[number].clone(), object.bytes.chunks(PAGE).nth(number).unwrap());
            let reservation = journal.reserve(payload.len() as u64, 1).unwrap();
            let mut batch = journal.batch(payload.len() as u64, 1).await;
            batch.push(page, |into| into.copy_from_slice(payload)).unwrap();
            journal.append(batch, &reservation).await.unwrap();
        }
        journal.close().await;
    }

    pub(crate) async fn node(&self, id: u64) -> Node {
        let config = config(&self.meta, NodeId(id), &self.path(id.to_string()));
        let node = DataNode::start_with(config, journal_config(), self.origins.clone(), None).await.unwrap();
        node.ready(test_deadline()).await.unwrap();
        let channel = Channel::from_shared(format!("http://{}", node.address())).unwrap().connect_lazy();
        Node { node, client: OriginsClient::with_interceptor(channel, Announce) }
    }

    pub(crate) fn cached_files(&self, node: u64) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path(format!("{node}/origin-cache"))).into_iter().flatten();
        entries.map(|entry| entry.unwrap().path()).collect()
    }
}

fn journal_config() -> JournalConfig {
    let mut config = JournalConfig::default();
    (config.capacity_bytes, config.scrub_bytes_per_second) = (256 << 20, 0);
    config
}

/// A data node and a client of its `Origins` service.
pub(crate) struct Node {
    pub(crate) node: DataNode,
    client: OriginsClient<InterceptedService<Channel, Announce>>,
}

impl Node {
    pub(crate) fn client(&self) -> OriginsClient<InterceptedService<Channel, Announce>> {
        self.client.clone()
    }

    pub(crate) async fn look(&self, key: &str) -> Result<v1::LookReply, Refusal> {
        let request = v1::LookRequest { namespace: NAMESPACE.0, key: key.to_owned().into(), writable: true };
        self.client().look(call(request)).await.map(|reply| reply.into_inner()).map_err(|status| refusal(&status))
    }

    pub(crate) async fn begin(&self, object: &mut Object) -> Vec<v1::StagedPart> {
        let request = v1::BeginUploadRequest { target: Some(object.target.clone()) };
        let reply = self.client().begin_upload(call(request)).await.unwrap().into_inner();
        assert_eq!(reply.failure, None);
        object.target.upload_id = reply.upload_id;
        reply.staged
    }

    pub(crate) async fn stage_within(&self, request: &v1::StagePartRequest, wait: Duration) -> Outcome {
        let reply = self.client().stage_part(with_timeout(request.clone(), Instant::now() + wait)).await;
        reply.unwrap().into_inner().outcome.unwrap()
    }

    /// Repeats the call while the node asks for that.
    pub(crate) async fn stage(&self, request: v1::StagePartRequest) -> Outcome {
        let deadline = Instant::now() + 3 * PATIENT;
        loop {
            match self.stage_within(&request, PATIENT).await {
                Outcome::RetryAfterMs(_) if Instant::now() < deadline => {}
                outcome => return outcome,
            }
        }
    }

    pub(crate) async fn commit(&self, object: &Object, parts: &[Outcome]) -> v1::change_reply::Outcome {
        let receipt = |outcome: &Outcome| match outcome {
            Outcome::Staged(part) => part.receipt.clone(),
            other => panic!("not staged: {other:?}"),
        };
        let request = v1::CommitUploadRequest {
            target: Some(object.target.clone()),
            receipts: parts.iter().map(receipt).collect(),
            not_after_ms: self.look("any").await.unwrap().origin_ms + 600_000,
            page_crcs: Vec::new(),
        };
        self.client().commit_upload(call(request)).await.unwrap().into_inner().outcome()
    }

    /// Asks as a reader whose shard has seen `deletes` deletes.
    pub(crate) async fn stat(&self, key: &str, deletes: u64) -> Result<Option<v1::OriginObject>, Kind> {
        let mark = v1::MissMark { shard: 1, deletes: Some(v1::Ordinal { generation: 1, number: deletes }), tag: 0 };
        let request = v1::StatOriginRequest {
            namespace: NAMESPACE.0,
            key: key.to_owned().into(),
            mark: Some(mark),
            fresh: false,
        };
        let reply = self.client().stat_origin(call(request)).await.unwrap().into_inner();
        reply.failure.map_or(Ok(reply.object), |failure| Err(failure.kind()))
    }

    pub(crate) async fn read(&self, key: &str, object: &v1::OriginObject, page: u32) -> Result<Vec<u8>, Kind> {
        let (key, etag) = (Bytes::from(key.to_owned()), object.etag.clone());
        let request = v1::ReadOriginRequest {
            namespace: NAMESPACE.0,
            key,
            etag,
            length: object.length,
            page,
            is_foreign: object.version.is_none(),
            ..Default::default()
        };
        let parts = self.client().read_origin(call(request)).await.unwrap().into_inner();
        let parts: Vec<_> = parts.try_collect().await.unwrap();
        if let Some(failure) = &parts[0].failure {
            return Err(failure.kind());
        }
        let bytes = parts.iter().map(|part| &part.chunk[..]).collect::<Vec<_>>().concat();
        assert_eq!(crc32c::crc32c(&bytes), parts[0].crc);
        Ok(bytes)
    }
}
