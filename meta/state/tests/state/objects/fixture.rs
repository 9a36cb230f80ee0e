//! Test fixture: a [`Bench`] with a namespace of objects, on three nodes whose extents fit full pages.

use crate::bench::{Bench, META, SPACE, attested, extent, region, version};
use quarry_meta_state::{
    Shard,
    directory::{FeedChange, FeedEntry, FeedSlice, Namespace, Policy, RegionState},
    shard::{
        CommitEntry, CommitOutcome, Committed, GrantRefusal, GrantRequest, Mode, Proposed, Publish, ShardCommand,
        ShardOutcome,
        durable::{DurableCommand, DurableOutcome, InventoryStep, Report, Terms, Verdict},
        objects::{
            Detail, LeaseId, NextStep, ObjectCommand, ObjectId, ObjectOutcome, ObjectRecord, ObjectRefusal,
            ObjectResult, ObjectTerms, OriginRequest, OriginRules, Seen, SeenObject, UploadEnd,
        },
    },
};
use quarry_wire::{
    frame::{self, FrameKind},
    grant::Class,
    ids::{FeedNumber, Generation, Incarnation, LendNumber, NodeId, SlotIndex},
    key::Key,
    object::{Checksum, DigestKind, Digests, Layout, ObjectKey, OriginKind, UploadMode, UploadState},
    page::Page,
    units::{LogTime, Offset},
    version::Version,
};
use std::{
    collections::BTreeSet,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

pub(crate) const NODES: [u64; 3] = [1, 2, 3];
pub(crate) const BULK: Terms = Terms { copies: None, hold: None, bulk: true };
/// The length of an object that [`Store::put`] writes, and the bytes of its page's slot.
pub(crate) const LENGTH: u64 = 1_000;
pub(crate) const PAGE_SLOT: u64 = 1_216;
const REGION_BYTES: u64 = 1 << 30;
pub(crate) const POLICY: Policy = Policy::new(Class::Durable, 2);

pub(crate) struct Store {
    bench: Bench,
    policy: Policy,
    reports: u64,
    /// Whether each command is followed by the invariant checks and a snapshot round trip.
    pub(crate) checked: bool,
}

impl Deref for Store {
    type Target = Bench;
    fn deref(&self) -> &Bench {
        &self.bench
    }
}

impl DerefMut for Store {
    fn deref_mut(&mut self) -> &mut Bench {
        &mut self.bench
    }
}

pub(crate) fn id(name: &str, clock: u64) -> ObjectId {
    ObjectId { namespace: SPACE, key: ObjectKey::new(name).unwrap(), version: version(clock) }
}

pub(crate) fn terms(upload: UploadMode, hold_ms: Option<u64>) -> ObjectTerms {
    ObjectTerms { upload, hold: hold_ms.map(Duration::from_millis), copies: None, content_type: "text/plain".into() }
}

fn page_crc(number: u32) -> u32 {
    0x9e37_79b9_u32.wrapping_mul(number.wrapping_add(1))
}

/// The checksum of the pages that [`Store::write`] commits.
pub(crate) fn checksum(length: u64) -> u32 {
    let layout = Layout::new(length).unwrap();
    let append = |sum: Checksum, page| sum.append(page_crc(page), layout.page(page).end - layout.page(page).start);
    (0..layout.pages()).fold(Checksum::default(), append).0
}

/// Requests end after 60 s, and clocks differ by up to 30 minutes.
pub(crate) const fn rules(kind: OriginKind) -> OriginRules {
    OriginRules { kind, request_ttl: Duration::from_secs(60), clock_margin: Duration::from_secs(1_800) }
}

/// What an origin stores after the upload of an object from [`Store::put`].
pub(crate) fn uploaded(id: &ObjectId) -> SeenObject {
    let uploaded_as = Some((id.version, checksum(LENGTH)));
    SeenObject { etag: "e1".into(), length: LENGTH, uploaded_as }
}

pub(crate) fn pending(ms: u64) -> UploadEnd {
    UploadEnd::Pending { after: Duration::from_millis(ms), detail: Detail::new("503") }
}

pub(crate) fn failed(ms: u64) -> UploadEnd {
    UploadEnd::Failed { after: Duration::from_millis(ms), detail: Detail::new("403") }
}

pub(crate) fn unrecoverable() -> UploadEnd {
    UploadEnd::Unrecoverable { after: Duration::from_secs(60), detail: Detail::new("a part is missing") }
}

pub(crate) fn digests(byte: u8) -> Digests {
    Digests::new().with(DigestKind::Md5, &[byte; 16])
}

pub(crate) fn found() -> UploadEnd {
    UploadEnd::Uploaded { etag: "e1".into() }
}

pub(crate) fn names<'a>(records: impl Iterator<Item = &'a Arc<ObjectRecord>>) -> Vec<&'a str> {
    records.map(|record| record.id.key.as_str()).collect()
}

impl Store {
    pub(crate) fn new() -> Self {
        Self::with(POLICY, 1)
    }

    pub(crate) fn with_quota(bytes: u64) -> Self {
        Self::with(Policy { quota_bytes: Some(bytes), ..POLICY }, 1)
    }

    pub(crate) fn with(policy: Policy, shards: u32) -> Self {
        let mut store = Self::before_objects(Bench::with(0, policy, shards), policy);
        store.run(ObjectCommand::Enable { namespace: SPACE }).unwrap();
        store
    }

    /// Adds the nodes to `bench`, whose namespace holds no objects yet.
    pub(crate) fn before_objects(bench: Bench, policy: Policy) -> Self {
        let mut store = Self { bench, policy, reports: 0, checked: true };
        store.register_nodes();
        for node in NODES {
            store.inventory(node, Vec::new());
        }
        store
    }

    /// Starts the next generation from `backup`. All nodes register, but none has begun its inventory.
    pub(crate) fn restore(&mut self, backup: Shard) {
        let generation = Generation(self.shard.generation().0 + 1);
        (self.at, self.shard) = (self.at.max(backup.log_time().0), backup);
        let namespace = Namespace { id: SPACE, name: "saved".into(), policy: self.policy };
        self.follow(generation, vec![FeedChange::NewGeneration, FeedChange::Namespace(namespace)]);
        self.register_nodes();
    }

    fn register_nodes(&mut self) {
        let (generation, shard) = (self.shard.generation(), self.shard.id());
        for node in NODES {
            self.raise_incarnation(node, true);
            let (extent, lend) = (extent(node, 0), LendNumber::new(generation, 1));
            self.follow(generation, vec![FeedChange::Lent { extent, shard, lend, region_bytes: REGION_BYTES }]);
        }
    }

    /// Restarts a node, or declares it dead.
    pub(crate) fn raise_incarnation(&mut self, node: u64, up: bool) {
        let (generation, region) = (self.shard.generation(), region(node));
        let number = self.shard.region(region).map_or(0, |old| old.incarnation.0.number) + 1;
        let state = RegionState { region, incarnation: Incarnation::new(generation, number), bytes: REGION_BYTES, up };
        self.follow(generation, vec![FeedChange::Region(state)]);
    }

    fn follow(&mut self, generation: Generation, changes: Vec<FeedChange>) {
        let from = self.shard.feed_position();
        let numbers = (from.0.number + 1..).map(|number| FeedNumber::new(generation, number));
        let entries: Vec<_> = numbers.zip(changes).map(|(number, change)| FeedEntry { number, change }).collect();
        let to = entries.last().unwrap().number;
        assert_eq!(self.apply(ShardCommand::ApplyFeed(FeedSlice { from, entries, to })), ShardOutcome::Feed(Ok(to)));
    }

    /// The pages that the catalog lists on `node`.
    pub(crate) fn journal(&self, node: u64) -> Vec<Page> {
        let page = |key: &Key| {
            let value = self.shard.locate(SPACE, key, &BTreeSet::new())?;
            let copy = value.journaled.into_iter().find(|copy| copy.node == NodeId(node))?;
            Some(Page { name: copy.name, content: value.content })
        };
        self.shard.list(SPACE, b"", None).filter_map(|listed| page(listed.key)).collect()
    }

    /// Runs an inventory, in which `node` loses all pages but these.
    pub(crate) fn inventory(&mut self, node: u64, offered: Vec<Page>) -> Vec<Verdict> {
        self.report(node, InventoryStep::Begin, Vec::new());
        self.report(node, InventoryStep::End, offered)
    }

    fn report(&mut self, node: u64, step: InventoryStep, offered: Vec<Page>) -> Vec<Verdict> {
        self.reports += 1;
        let report = Report {
            node: NodeId(node),
            incarnation: self.shard.region(region(node)).unwrap().incarnation,
            sequence: self.reports,
            inventory: Some(step),
            offered,
            forgotten: Vec::new(),
            dropped: Vec::new(),
        };
        match self.apply(ShardCommand::Durable(DurableCommand::Report(report))) {
            ShardOutcome::Durable(DurableOutcome::Report(verdicts)) => verdicts.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn apply(&mut self, command: ShardCommand) -> ShardOutcome {
        if !self.checked {
            return self.bench.shard.apply(LogTime(self.bench.at), command);
        }
        let outcome = self.bench.apply(command);
        assert_eq!(Shard::decode(&self.shard.encode()).unwrap(), self.shard);
        outcome
    }

    pub(crate) fn run(&mut self, command: ObjectCommand) -> ObjectResult {
        self.apply(command.into()).into_object().unwrap()
    }

    pub(crate) fn open(&mut self, id: &ObjectId, terms: ObjectTerms) -> Result<(), ObjectRefusal> {
        let request = self.request();
        self.run(ObjectCommand::Open { request, object: id.clone(), terms }).map(drop)
    }

    /// Commits a value under a grant of its own, on two nodes.
    pub(crate) fn commit_value(
        &mut self,
        entry: CommitEntry,
        nodes: [u64; 2],
        terms: Terms,
    ) -> Result<CommitOutcome, GrantRefusal> {
        let slot_size = frame::slot_size(entry.key.as_bytes().len(), entry.payload_bytes).unwrap();
        let asked = GrantRequest { slot_size, ..self.grant_request(1) };
        // A bulk slab is freed at its commit, so each one can have the same place.
        let holders = nodes.map(|node| Proposed { extent: extent(node, 0), base: Offset(0) }).into();
        let command = DurableCommand::Grant { meta: META, asked, holders, terms };
        let ShardOutcome::Grant(grant) = self.apply(ShardCommand::Durable(command)) else { unreachable!() };
        let publish = Publish { grant: grant?.id, entries: vec![entry], attested: nodes.map(attested).into() };
        let ShardOutcome::Publish(outcomes) = self.apply(ShardCommand::Publish(publish)) else { unreachable!() };
        Ok(outcomes[0])
    }

    pub(crate) fn page_entry(id: &ObjectId, number: u32, payload_bytes: u64) -> CommitEntry {
        CommitEntry {
            slot: SlotIndex(0),
            key: id.key.page(id.version, number).to_key(),
            version: id.version,
            kind: FrameKind::Value,
            payload_bytes,
            payload_crc: page_crc(number),
            mode: Mode::Create,
        }
    }

    /// Commits one page on nodes 1 and 2.
    pub(crate) fn write(&mut self, id: &ObjectId, number: u32, bytes: u64) -> CommitOutcome {
        self.commit_value(Self::page_entry(id, number, bytes), [1, 2], BULK).unwrap()
    }

    pub(crate) fn publish(&mut self, id: &ObjectId, length: u64) -> Result<Arc<ObjectRecord>, ObjectRefusal> {
        match self.run(ObjectCommand::Publish { object: id.clone(), length, checksum: checksum(length) })? {
            ObjectOutcome::Published(record) => Ok(record),
            other => panic!("{other:?}"),
        }
    }

    /// Like `publish` of one page, with digests.
    pub(crate) fn publish_with(&mut self, id: &ObjectId, digests: Digests) -> ObjectResult {
        self.run(ObjectCommand::PublishWith { object: id.clone(), length: LENGTH, checksum: checksum(LENGTH), digests })
    }

    /// Publishes an object of one page.
    pub(crate) fn put(&mut self, name: &str, clock: u64, upload: UploadMode, hold_ms: Option<u64>) -> ObjectId {
        let id = id(name, clock);
        self.open(&id, terms(upload, hold_ms)).unwrap();
        assert_eq!(self.write(&id, 0, LENGTH), Ok(Committed::Applied));
        self.publish(&id, LENGTH).unwrap();
        id
    }

    /// Publishes an object without a hold and begins its upload "u1".
    pub(crate) fn put_uploading(&mut self, name: &str, clock: u64) -> ObjectId {
        let id = self.put(name, clock, UploadMode::Auto, None);
        self.begin(&id, "u1").unwrap();
        id
    }

    pub(crate) fn begin(&mut self, id: &ObjectId, upload_id: &str) -> Result<(), ObjectRefusal> {
        self.run(ObjectCommand::BeginUpload { object: id.clone(), upload_id: upload_id.into() }).map(drop)
    }

    pub(crate) fn end(&mut self, id: &ObjectId, end: UploadEnd) -> Result<(), ObjectRefusal> {
        self.run(ObjectCommand::EndUpload { object: id.clone(), end }).map(drop)
    }

    pub(crate) fn lease(&mut self, id: &ObjectId, request: OriginRequest, ms: u64) -> Result<LeaseId, ObjectRefusal> {
        match self.run(ObjectCommand::TakeLease { object: id.clone(), request, not_after_ms: ms })? {
            ObjectOutcome::Leased(lease) => Ok(lease),
            other => panic!("{other:?}"),
        }
    }

    /// Takes a lease for a commit of the upload "u1".
    pub(crate) fn lease_commit(&mut self, id: &ObjectId, ms: u64) -> Result<LeaseId, ObjectRefusal> {
        self.lease(id, OriginRequest::Commit { upload_id: "u1".into() }, ms)
    }

    pub(crate) fn give_back(&mut self, id: &ObjectId, lease: LeaseId) {
        self.run(ObjectCommand::ReturnLease { object: id.clone(), lease }).unwrap();
    }

    pub(crate) fn persist(&mut self, id: &ObjectId) {
        self.run(ObjectCommand::Persist(vec![id.clone()])).unwrap();
    }

    pub(crate) fn evict(&mut self, id: &ObjectId) {
        self.run(ObjectCommand::Evict(vec![id.clone()])).unwrap();
    }

    pub(crate) fn remove(&mut self, id: &ObjectId) -> Option<Version> {
        let request = self.request();
        match self.run(ObjectCommand::Delete { request, namespace: SPACE, keys: vec![id.key.clone()] }) {
            Ok(ObjectOutcome::Deleted(versions)) => versions[0],
            other => panic!("{other:?}"),
        }
    }

    /// The leader's decision after a HEAD that is dated `origin_ms`.
    pub(crate) fn judge(
        &self,
        id: &ObjectId,
        kind: OriginKind,
        origin_ms: u64,
        object: Option<SeenObject>,
    ) -> NextStep {
        self.record(id).judge(&Seen { sent_at: LogTime(self.at), origin_ms, object }, &rules(kind))
    }

    /// Applies the decision after a HEAD, which must be a command.
    pub(crate) fn head(&mut self, id: &ObjectId, kind: OriginKind, origin_ms: u64, object: Option<SeenObject>) {
        let NextStep::Propose(command) = self.judge(id, kind, origin_ms, object) else { panic!("not a command") };
        self.run(command).unwrap();
    }

    /// Whether an empty HEAD that is dated `origin_ms` would end the leader's work for the object.
    pub(crate) fn settles(&self, id: &ObjectId, kind: OriginKind, origin_ms: u64) -> bool {
        matches!(self.judge(id, kind, origin_ms, None), NextStep::Propose(ObjectCommand::Settle { .. }))
    }

    pub(crate) fn record(&self, id: &ObjectId) -> Arc<ObjectRecord> {
        Arc::clone(self.shard.object_version(id).unwrap())
    }

    pub(crate) fn exists(&self, id: &ObjectId) -> bool {
        self.shard.object_version(id).is_some()
    }

    pub(crate) fn state(&self, id: &ObjectId) -> UploadState {
        self.record(id).state().unwrap()
    }

    /// The number of pages in the catalog.
    pub(crate) fn pages(&self) -> u64 {
        self.shard.census().values
    }

    pub(crate) fn unuploaded(&self) -> [u64; 3] {
        NODES.map(|node| self.shard.unuploaded_bytes(NodeId(node)))
    }
}
