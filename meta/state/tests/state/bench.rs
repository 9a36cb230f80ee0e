//! Test fixture: a shard with lent memory that checks the invariants after every command.

use quarry_meta_state::{
    RequestId, Shard,
    directory::{FeedChange, FeedEntry, FeedSlice, Namespace, Policy, RegionState, Removal},
    shard::{
        Ages, Attested, ColdVictim, CommitEntry, CommitOutcome, Covers, DeleteKey, DeleteRefusal, Deleted,
        GrantRefusal, GrantRequest, Mode, Need, Pace, PinRefusal, PinRequest, PinTerm, Pinned, Publish, PurgeCommand,
        Purged, RenewRefusal, Settings, ShardCommand, ShardOutcome, SlabUse, Version9Command, Victim,
    },
};
use quarry_wire::{
    frame::FrameKind,
    grant::{Class, Grant},
    ids::{
        CertificateSerial, ExtentId, ExtentIndex, FeedNumber, Generation, GrantId, Incarnation, LendNumber,
        NamespaceId, NodeId, Ordinal, PinId, RegionId, RegionIndex, ShardId, SlotIndex, WriterId,
    },
    key::Key,
    signed::Signature,
    units::{LogTime, SlotCount, SlotSize},
    version::{HybridClock, Version},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub(crate) const GEN: Generation = Generation(1);
pub(crate) const SPACE: NamespaceId = NamespaceId(1);
pub(crate) const REGION_BYTES: u64 = 1 << 20;
pub(crate) const EXTENTS: u32 = 16;
pub(crate) const SLOT: u32 = 4096;
pub(crate) const TTL: u64 = 10_000;
pub(crate) const META: NodeId = NodeId(100);

/// Random histories per test: 128, or half of `PROPTEST_CASES`.
pub(crate) fn cases() -> u32 {
    proptest::test_runner::Config::default().cases / 2
}

/// The eviction of slabs that are leased up to the horizon.
pub(crate) fn evict_leased(slabs: Vec<GrantId>) -> ShardCommand {
    let victims = slabs.into_iter().map(|grant| ColdVictim { grant, leased_until: Some(LogTime(u64::MAX)) }).collect();
    ShardCommand::Version9(Version9Command::Evict { victims })
}

/// The victims that a new leader of an idle shard chooses at `at`, if no slab is under a lease.
pub(crate) fn plan_eviction(shard: &Shard, at: u64, need: Need<'_>, last_used: impl Fn(Ordinal) -> u64) -> Vec<Victim> {
    let pace = Pace { now: LogTime(at), ..Pace::default() };
    let uses = |slab| SlabUse { last_used: LogTime(last_used(slab)), leased_until: None };
    shard.cold_victims(need, pace, &BTreeMap::new(), &BTreeSet::new(), &mut Ages::default(), uses)
}

pub(crate) struct Bench {
    pub(crate) shard: Shard,
    pub(crate) at: u64,
    pub(crate) feed: u64,
    request_count: u64,
    namespace: Namespace,
}

pub(crate) fn region(node: u64) -> RegionId {
    RegionId { node: NodeId(node), index: RegionIndex(0) }
}
pub(crate) fn extent(node: u64, index: u32) -> ExtentId {
    ExtentId { region: region(node), index: ExtentIndex(index) }
}
pub(crate) fn lend(number: u64) -> LendNumber {
    LendNumber::new(GEN, number)
}
pub(crate) fn region_change(node: u64, incarnation: u64, up: bool) -> FeedChange {
    let incarnation = Incarnation::new(GEN, incarnation);
    FeedChange::Region(RegionState { region: region(node), incarnation, bytes: REGION_BYTES, up })
}
pub(crate) fn lent(node: u64, index: u32, shard: u32, number: u64) -> FeedChange {
    FeedChange::Lent {
        extent: extent(node, index),
        shard: ShardId(shard),
        lend: lend(number),
        region_bytes: REGION_BYTES,
    }
}
pub(crate) fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}
pub(crate) fn version(clock: u64) -> Version {
    Version { clock: HybridClock(clock), writer: WriterId([7; 16]) }
}
pub(crate) fn writer(number: u8) -> WriterId {
    WriterId([number; 16])
}
pub(crate) fn entry(slot: u32, name: &str, clock: u64, mode: Mode) -> CommitEntry {
    CommitEntry {
        slot: SlotIndex(slot),
        key: key(name),
        version: version(clock),
        kind: FrameKind::Value,
        payload_bytes: 1_000,
        payload_crc: 0x1234_5678,
        mode,
    }
}
pub(crate) fn attested(node: u64) -> Attested {
    Attested {
        node: NodeId(node),
        covers: Covers::All,
        generation: GEN,
        serial: CertificateSerial(node),
        signature: Signature([u8::try_from(node).unwrap(); 64]),
    }
}

impl Bench {
    /// A single shard that holds one 1 MiB region on each node. The namespace targets `min(nodes, 3)` copies and
    /// requires one.
    pub(crate) fn new(nodes: u64) -> Self {
        let copies = u8::try_from(nodes.min(3)).unwrap();
        Self::with(nodes, Policy { least: 1, ..Policy::new(Class::Cache, copies) }, 1)
    }
    pub(crate) fn with(nodes: u64, policy: Policy, shards: u32) -> Self {
        Self::on(Shard::newest(ShardId(1), Settings::new(GEN, shards)), nodes, policy)
    }
    /// Gives the empty `shard` its namespace and its memory.
    pub(crate) fn on(shard: Shard, nodes: u64, policy: Policy) -> Self {
        let namespace = Namespace { id: SPACE, name: "blocks".into(), policy };
        let mut bench = Self { shard, at: 1_000, feed: 0, request_count: 0, namespace: namespace.clone() };
        bench.apply_feed(vec![FeedChange::NewGeneration, FeedChange::Namespace(namespace)]);
        for node in 1..=nodes {
            bench.apply_feed(vec![region_change(node, 1, true)]);
            bench.apply_feed((0..EXTENTS).map(|index| lent(node, index, 1, 1)).collect());
        }
        bench
    }
    pub(crate) fn apply(&mut self, command: ShardCommand) -> ShardOutcome {
        let before = self.shard.clone();
        let shown = format!("{command:?}");
        let outcome = self.shard.apply(LogTime(self.at), command);
        self.shard.check().unwrap_or_else(|violation| panic!("{violation}\nafter {shown}"));
        self.shard.check_step(&before).unwrap_or_else(|violation| panic!("{violation}\nafter {shown}"));
        outcome
    }
    pub(crate) fn slice(&mut self, changes: Vec<FeedChange>) -> FeedSlice {
        let from = FeedNumber::new(GEN, self.feed);
        let entries = changes.into_iter().map(|change| {
            self.feed += 1;
            FeedEntry { number: FeedNumber::new(GEN, self.feed), change }
        });
        let entries = entries.collect();
        FeedSlice {
            from: if from.0.number == 0 { FeedNumber::default() } else { from },
            entries,
            to: FeedNumber::new(GEN, self.feed),
        }
    }
    pub(crate) fn apply_feed(&mut self, changes: Vec<FeedChange>) {
        let slice = self.slice(changes);
        let to = slice.to;
        assert_eq!(self.apply(ShardCommand::ApplyFeed(slice)), ShardOutcome::Feed(Ok(to)));
    }
    /// Tells the shard the phase of the namespace's delete; `None` calls it off.
    pub(crate) fn follow_removal(&mut self, phase: Option<Removal>) {
        let (from, namespace) = (self.shard.feed_position(), self.namespace.clone());
        let change = match phase {
            Some(phase) => FeedChange::Removal(namespace, phase),
            None => FeedChange::Namespace(namespace),
        };
        self.feed = from.0.number + 1;
        let to = FeedNumber::new(from.0.generation, self.feed);
        self.apply(ShardCommand::ApplyFeed(FeedSlice { from, entries: vec![FeedEntry { number: to, change }], to }));
    }
    /// Applies the batches of a delete, as the leader does.
    pub(crate) fn purge(&mut self) {
        while let Some(namespace) = self.shard.next_purge() {
            self.apply(ShardCommand::Purge(PurgeCommand::Continue(namespace)));
        }
    }
    /// Applies the first batch of a clear.
    pub(crate) fn clear(&mut self, drop_unuploaded: bool) -> Purged {
        let command = PurgeCommand::Clear { request: self.request(), namespace: SPACE, after: None, drop_unuploaded };
        let ShardOutcome::Purge(outcome) = self.apply(ShardCommand::Purge(command)) else { unreachable!() };
        outcome.unwrap()
    }
    pub(crate) fn request(&mut self) -> RequestId {
        self.request_count += 1;
        RequestId { at: self.shard.log_time(), random: self.request_count }
    }
    pub(crate) fn grant_request(&mut self, slots: u32) -> GrantRequest {
        GrantRequest {
            request: self.request(),
            writer: writer(1),
            namespace: SPACE,
            slot_size: SlotSize(SLOT),
            slots: SlotCount(slots),
            ttl: Duration::from_millis(TTL),
        }
    }
    pub(crate) fn plan(&mut self, slots: u32) -> Result<ShardCommand, GrantRefusal> {
        let requested = self.grant_request(slots);
        let avoid = BTreeSet::new();
        self.shard.planner(LogTime(self.at), &avoid).grant(META, requested)
    }
    pub(crate) fn try_grant(&mut self, command: ShardCommand) -> Result<Grant, GrantRefusal> {
        match self.apply(command) {
            ShardOutcome::Grant(outcome) => outcome,
            other => panic!("{other:?}"),
        }
    }
    pub(crate) fn grant(&mut self, slots: u32) -> Grant {
        let command = self.plan(slots).unwrap();
        self.try_grant(command).unwrap()
    }
    pub(crate) fn publish_with(
        &mut self,
        grant: &Grant,
        entries: Vec<CommitEntry>,
        attested: Vec<Attested>,
    ) -> Vec<CommitOutcome> {
        match self.apply(ShardCommand::Publish(Publish { grant: grant.id, entries, attested })) {
            ShardOutcome::Publish(outcomes) => outcomes,
            other => panic!("{other:?}"),
        }
    }
    /// Publishes one entry, attested by all holders.
    pub(crate) fn commit(&mut self, grant: &Grant, entry: CommitEntry) -> CommitOutcome {
        let nodes = grant.holders.iter().map(|holder| attested(holder.region.node.0)).collect();
        self.publish_with(grant, vec![entry], nodes)[0]
    }
    pub(crate) fn seal(&mut self, grant: &Grant, fill: u32) {
        let outcome = self.apply(ShardCommand::Seal { grant: grant.id, fill: SlotCount(fill) });
        assert_eq!(outcome, ShardOutcome::Seal(Ok(SlotCount(fill))));
    }
    pub(crate) fn delete(&mut self, name: &str) -> Result<Deleted, DeleteRefusal> {
        let request = self.request();
        self.delete_as(request, name)
    }
    pub(crate) fn delete_as(&mut self, request: RequestId, name: &str) -> Result<Deleted, DeleteRefusal> {
        let keys = vec![DeleteKey { key: key(name), expected: None }];
        match self.apply(ShardCommand::Delete { request, namespace: SPACE, keys }) {
            ShardOutcome::Delete(Ok(outcomes)) => outcomes[0],
            other => panic!("{other:?}"),
        }
    }
    pub(crate) fn pin_request(&mut self, owner: u8, names: &[&str], ms: u64) -> PinRequest {
        PinRequest {
            request: self.request(),
            owner: writer(owner),
            namespace: SPACE,
            keys: names.iter().map(|name| key(name)).collect(),
            duration: Duration::from_millis(ms),
        }
    }
    pub(crate) fn pin_as(&mut self, requested: PinRequest) -> Result<Pinned, PinRefusal> {
        match self.apply(ShardCommand::Pin(requested)) {
            ShardOutcome::Pin(outcome) => outcome,
            other => panic!("{other:?}"),
        }
    }
    pub(crate) fn pin(&mut self, owner: u8, names: &[&str], ms: u64) -> PinId {
        let requested = self.pin_request(owner, names, ms);
        self.pin_as(requested).unwrap().pin.unwrap()
    }
    pub(crate) fn renew(&mut self, owner: u8, pin: PinId, ms: u64) -> Result<PinTerm, RenewRefusal> {
        let request = self.request();
        self.renew_as(request, owner, pin, ms)
    }
    pub(crate) fn renew_as(
        &mut self,
        request: RequestId,
        owner: u8,
        pin: PinId,
        ms: u64,
    ) -> Result<PinTerm, RenewRefusal> {
        let duration = Duration::from_millis(ms);
        match self.apply(ShardCommand::Renew { request, owner: writer(owner), pin, duration }) {
            ShardOutcome::Renew(outcome) => outcome,
            other => panic!("{other:?}"),
        }
    }
    pub(crate) fn release(&mut self, owner: u8, pin: PinId) -> bool {
        match self.apply(ShardCommand::Release { owner: writer(owner), pin }) {
            ShardOutcome::Release { held } => held,
            other => panic!("{other:?}"),
        }
    }
    pub(crate) fn tick(&mut self, horizon: Option<u64>) -> LogTime {
        match self.apply(ShardCommand::Tick { horizon: horizon.map(LogTime) }) {
            ShardOutcome::Tick { horizon } => horizon,
            other => panic!("{other:?}"),
        }
    }
    pub(crate) fn victims(&self, need: Need<'_>, last_used: impl Fn(Ordinal) -> u64) -> Vec<Victim> {
        plan_eviction(&self.shard, self.at, need, last_used)
    }
    pub(crate) fn wait(&mut self, ms: u64) {
        self.at += ms;
        self.tick(None);
    }
    pub(crate) fn free_bytes(&self) -> u64 {
        self.shard.space().total.free_bytes
    }
    pub(crate) fn current(&self, name: &str) -> Option<Version> {
        self.shard.version(SPACE, &key(name))
    }
    /// Deletes every key, runs all deadlines and asserts that all memory is free.
    pub(crate) fn drain(&mut self) {
        let keys: Vec<_> = self.shard.list(SPACE, b"", None).map(|listed| listed.key.clone()).collect();
        let request = self.request();
        let keys = keys.into_iter().map(|key| DeleteKey { key, expected: None }).collect();
        self.apply(ShardCommand::Delete { request, namespace: SPACE, keys });
        let mut steps = 0;
        while let Some(due) = self.shard.next_deadline() {
            assert!(due > self.shard.log_time(), "the next deadline is in the future");
            self.at = due.0;
            self.tick(None);
            steps += 1;
            assert!(steps < 10_000, "deadlines never run out");
        }
        let space = self.shard.space().total;
        assert_eq!(space.free_bytes, space.bytes, "Nothing leaks: {space:?}");
        assert_eq!(self.shard.values(), 0);
        assert_eq!(self.shard.metadata_bytes().next(), None, "no namespace is left with metadata");
        let idle = self.shard.idle_extents().collect::<Vec<_>>();
        assert_eq!(idle.len() as u64, space.extents);
        for (extent, lend) in idle {
            assert_eq!(self.apply(ShardCommand::DropExtent { extent, lend }), ShardOutcome::DropExtent(Ok(())));
        }
        assert_eq!(self.shard.space().total.bytes, 0);
    }
}
