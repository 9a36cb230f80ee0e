//! Simulated clients: they issue random operations with retries and record the results.

use crate::{
    meta::Meta,
    scenario::Mutant,
    world::{Failed, SHARDS, World},
};
use quarry_meta::sim::Done;
use quarry_meta_state::{
    RequestId,
    shard::{
        Attested, ColdVictim, CommitEntry, CommitOutcome, CommitRefusal, Covers, DeleteKey, DeleteRefusal,
        GrantRequest, Mode, Publish, ShardCommand, ShardOutcome, Version9Command, durable::Terms,
    },
};
use quarry_models::history::{Operation, Reply, Request};
use quarry_proto::{confirmation::Confirmation, refusal::Refusal};
use quarry_raft::{RaftNodeId, sim};
use quarry_wire::{
    frame::FrameKind,
    grant::Grant,
    ids::{CertificateSerial, GrantId, NamespaceId, NodeId, ShardId, SlotIndex, WriterId},
    key::Key,
    limits::LEASE_MAX,
    signed::Signature,
    units::{LogTime, SlotCount, SlotSize},
    version::{HybridClock, Version},
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The namespace of values.
pub(crate) const NAMESPACE: NamespaceId = NamespaceId(1);
/// How many keys are written and read.
pub(crate) const KEYS: u64 = 6;
/// Makes each slab fill an extent, so that memory is scarce and reused as early as allowed.
const SLOT_SIZE: SlotSize = SlotSize(16_384);
const SLOTS: SlotCount = SlotCount(4);
/// How long a client retries.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
/// A wall-clock time in 2026, for realistic versions.
const WALL_MS: u64 = 1_790_000_000_000;

pub(crate) fn key(number: u64) -> Key {
    Key::new(format!("key-{number}")).expect("a short key")
}

/// A holder's attestation of all entries. The simulation verifies no signatures.
pub(crate) fn attested(grant: GrantId, node: NodeId) -> Attested {
    Attested {
        node,
        covers: Covers::All,
        generation: grant.sequence.generation,
        serial: CertificateSerial(node.0),
        signature: Signature([7; 64]),
    }
}

/// The results that all clients received.
#[derive(Default)]
pub(crate) struct ClientLog {
    order: Cell<u64>,
    pub(crate) operations: RefCell<BTreeMap<u64, Vec<Operation<Version>>>>,
    /// Commits with their acknowledged outcomes.
    pub(crate) commits: RefCell<Vec<(ShardId, Publish, CommitOutcome)>>,
    pub(crate) grants: RefCell<Vec<Grant>>,
    pub(crate) stop: Cell<bool>,
}

impl ClientLog {
    pub(crate) fn next(&self) -> u64 {
        self.order.set(self.order.get() + 1);
        self.order.get()
    }

    pub(crate) fn record(&self, key: u64, operation: Operation<Version>) {
        sim::note(format_args!("key {key}: {:?} {:?}", operation.request, operation.reply));
        self.operations.borrow_mut().entry(key).or_default().push(operation);
    }
}

/// A slab that is being filled.
struct Slab {
    grant: Grant,
    used: u32,
    until: Instant,
}

pub(crate) struct Client {
    world: Rc<World>,
    log: Rc<ClientLog>,
    /// A reader rarely writes, so it keeps using a deposed leader.
    reader: bool,
    writer: WriterId,
    /// The namespace of its grants.
    namespace: NamespaceId,
    clock: HybridClock,
    leaders: BTreeMap<ShardId, RaftNodeId>,
    stamps: BTreeMap<ShardId, LogTime>,
    slabs: BTreeMap<ShardId, Slab>,
    /// The last version seen of each key.
    seen: BTreeMap<u64, Version>,
}

impl Client {
    pub(crate) fn new(number: u8, world: &Rc<World>, log: &Rc<ClientLog>) -> Self {
        Self {
            world: Rc::clone(world),
            log: Rc::clone(log),
            reader: number.is_multiple_of(2),
            writer: WriterId([number; 16]),
            namespace: NAMESPACE,
            clock: HybridClock::default(),
            leaders: BTreeMap::new(),
            stamps: BTreeMap::new(),
            slabs: BTreeMap::new(),
            seen: BTreeMap::new(),
        }
    }

    pub(crate) fn in_namespace(self, namespace: NamespaceId) -> Self {
        Self { namespace, ..self }
    }

    /// A client for calls that belong to no history.
    pub(crate) fn internal(world: &Rc<World>) -> Self {
        Self::new(100, world, &Rc::default())
    }

    /// Issues operations on this many keys until the stop flag is set.
    pub(crate) async fn work(mut self, keys: u64) {
        while !self.log.stop.get() && !self.world.checks.has_violation() {
            sleep(sim::between(Duration::from_millis(5), Duration::from_millis(150))).await;
            let number = sim::roll(keys);
            let lazy = self.reader && !sim::chance(100);
            match if lazy { 9 } else { sim::roll(10) } {
                0..=3 => self.put(number).await,
                4 => self.delete(number).await,
                _ => self.get(number).await,
            }
        }
    }

    /// Retries a call until it succeeds or is permanently refused; `None` on timeout.
    pub(crate) async fn call_with_retry<T, F>(
        &mut self,
        shard: ShardId,
        work: impl Fn(Meta, Instant) -> F,
    ) -> Option<Result<T, Refusal>>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        let give_up = Instant::now() + RETRY_TIMEOUT;
        while Instant::now() < give_up {
            // Occasionally try a random node, whose view of the leadership may be stale.
            let random_node_per_mille = if self.reader { 20 } else { 100 };
            let node = match self.leaders.get(&shard) {
                Some(leader) if !sim::chance(random_node_per_mille) => *leader,
                _ => self.world.any_node(),
            };
            match self.world.call(node, &work).await {
                Ok(done) => {
                    self.leaders.insert(shard, node);
                    return Some(Ok(done));
                }
                Err(Failed::Refused(Refusal::NotLeader(hint))) if hint.leader != 0 && hint.leader != node.0 => {
                    self.leaders.insert(shard, RaftNodeId(hint.leader));
                }
                Err(
                    Failed::Lost
                    | Failed::Refused(Refusal::NotLeader(_) | Refusal::NotReady(_) | Refusal::Indeterminate(_)),
                ) => {
                    self.leaders.remove(&shard);
                }
                Err(Failed::Refused(other)) => return Some(Err(other)),
            }
            sleep(sim::between(Duration::from_millis(10), Duration::from_millis(120))).await;
        }
        None
    }

    pub(crate) async fn propose(&mut self, shard: ShardId, command: ShardCommand) -> Option<ShardOutcome> {
        let done = self
            .call_with_retry(shard, |meta, deadline| {
                let command = command.clone();
                async move { meta.propose_to_shard(shard, command, deadline).await }
            })
            .await?;
        self.record_stamp(shard, done)
    }

    /// Evicts slabs as if they were leased up to the horizon, for scenarios whose reads bypass the record of leases.
    pub(crate) async fn evict(&mut self, shard: ShardId, slabs: Vec<GrantId>) {
        let leased_until = Some(LogTime(u64::MAX));
        let victims = slabs.into_iter().map(|grant| ColdVictim { grant, leased_until }).collect();
        self.propose(shard, ShardCommand::Version9(Version9Command::Evict { victims })).await;
    }

    fn record_stamp(&mut self, shard: ShardId, done: Result<Done<ShardOutcome>, Refusal>) -> Option<ShardOutcome> {
        match done {
            Ok(Done { at, outcome }) => {
                let stamp = self.stamps.entry(shard).or_default();
                *stamp = at.max(*stamp);
                Some(outcome)
            }
            Err(refusal) => {
                sim::note(format_args!("refused: {refusal}"));
                None
            }
        }
    }

    pub(crate) fn request(&self, shard: ShardId) -> RequestId {
        RequestId { at: self.stamps.get(&shard).copied().unwrap_or_default(), random: sim::draw() }
    }

    pub(crate) fn version(&mut self) -> Version {
        let now = u64::try_from(sim::now().as_millis()).unwrap_or(u64::MAX);
        self.clock = self.clock.next(WALL_MS + now);
        Version { clock: self.clock, writer: self.writer }
    }

    fn merge(&mut self, number: u64, version: Version) {
        self.clock = self.clock.max(version.clock);
        self.seen.insert(number, version);
    }

    /// Takes an unused slot, requesting a grant if needed.
    async fn slot(&mut self, shard: ShardId) -> Option<(Grant, SlotIndex)> {
        let usable = self.slabs.get(&shard).is_some_and(|slab| {
            // Occasionally use an expired grant.
            slab.used < slab.grant.slots.0 && (Instant::now() < slab.until || sim::chance(50))
        });
        if !usable {
            self.slabs.remove(&shard);
            // A reader rarely writes, so it requests only one slot.
            let slots = if self.reader { SlotCount(1) } else { SLOTS };
            let (grant, ttl) = self.grant(shard, SLOT_SIZE, slots, None, &BTreeSet::new()).await?;
            self.slabs.insert(shard, Slab { grant, used: 0, until: Instant::now() + ttl });
        }
        let slab = self.slabs.get_mut(&shard)?;
        slab.used += 1;
        Some((slab.grant.clone(), SlotIndex(slab.used - 1)))
    }

    async fn put(&mut self, number: u64) {
        let key = key(number);
        let shard = key.shard(NAMESPACE, SHARDS);
        let Some((grant, slot)) = self.slot(shard).await else { return };
        let (version, mode, request) = self.draw_put(number);
        let payload_crc = u32::try_from(version.clock.0 & 0xffff_ffff).expect("masked");
        let entry = CommitEntry { slot, key, version, kind: FrameKind::Value, payload_bytes: 1_000, payload_crc, mode };
        let holders = if sim::chance(150) { 1 } else { grant.holders.len() };
        let attested = grant.holders.iter().map(|holder| attested(grant.id, holder.region.node));
        let whole = Publish { grant: grant.id, entries: vec![entry], attested: attested.collect() };
        let part = Publish { attested: whole.attested.iter().take(holders).cloned().collect(), ..whole.clone() };
        let began = self.log.next();
        let answer = self.publish(shard, &part).await;
        if self.record_put(number, request, began, &whole, answer).is_none() {
            return;
        }
        if let Some(first) = answer
            && sim::chance(150)
            && let Some(again) = self.publish(shard, &whole).await
            && again != first
        {
            self.world.checks.violation(format!("Idempotent commits: {}, {slot}: {first:?}, then {again:?}", grant.id));
        }
        if sim::chance(100)
            && let Some(slab) = self.slabs.remove(&shard)
        {
            self.propose(shard, ShardCommand::Seal { grant: slab.grant.id, fill: SlotCount(slab.used) }).await;
        }
    }

    /// Requests a slab, and returns it with its random lifetime.
    pub(crate) async fn grant(
        &mut self,
        shard: ShardId,
        slot_size: SlotSize,
        slots: SlotCount,
        terms: Option<Terms>,
        avoid: &BTreeSet<NodeId>,
    ) -> Option<(Grant, Duration)> {
        let ttl = Duration::from_millis(2_000 + sim::roll(4_000));
        let request = GrantRequest {
            request: self.request(shard),
            writer: self.writer,
            namespace: self.namespace,
            slot_size,
            slots,
            ttl,
        };
        let done = self
            .call_with_retry(shard, |meta, deadline| {
                let request = request.clone();
                async move { meta.grant_with(shard, request, terms, avoid, deadline).await }
            })
            .await?;
        let Some(ShardOutcome::Grant(Ok(grant))) = self.record_stamp(shard, done) else { return None };
        self.log.grants.borrow_mut().push(grant.clone());
        Some((grant, ttl))
    }

    /// Draws the version and the precondition of a put.
    pub(crate) fn draw_put(&mut self, number: u64) -> (Version, Mode, Request<Version>) {
        let version = self.version();
        let (mode, request) = match sim::roll(5) {
            0 | 1 => (Mode::Create, Request::Create(version)),
            2 | 3 => (Mode::Replace, Request::Replace(version)),
            _ => {
                let expected = self.seen.get(&number).copied();
                (Mode::Compare { expected }, Request::Compare { expected, version })
            }
        };
        (version, mode, request)
    }

    /// Adds a put that has just ended to the history. Returns `None` if its grant was no longer valid.
    pub(crate) fn record_put(
        &mut self,
        number: u64,
        request: Request<Version>,
        began: u64,
        publish: &Publish,
        answer: Option<CommitOutcome>,
    ) -> Option<()> {
        let CommitEntry { slot, version, .. } = publish.entries[0];
        let ended = self.log.next();
        if let Some(outcome) = answer {
            self.log.commits.borrow_mut().push((publish.grant.shard, publish.clone(), outcome));
        }
        let reply = match answer {
            Some(Ok(_)) => {
                self.merge(number, version);
                Reply::Committed
            }
            Some(Err(CommitRefusal::Exists { current })) => {
                self.merge(number, current);
                Reply::Exists(current)
            }
            Some(Err(CommitRefusal::StaleVersion { current })) => {
                self.merge(number, current);
                Reply::Stale(current)
            }
            Some(Err(CommitRefusal::CompareFailed { current })) => {
                match current {
                    Some(current) => self.merge(number, current),
                    None => drop(self.seen.remove(&number)),
                }
                Reply::CompareFailed(current)
            }
            // A definite refusal without effect.
            Some(Err(CommitRefusal::GrantExpired { .. } | CommitRefusal::Sealed { .. })) => return None,
            Some(Err(other)) => {
                self.world.checks.violation(format!("{} of {slot}: {other}", publish.grant));
                return None;
            }
            None => Reply::Unknown,
        };
        let ended = if reply == Reply::Unknown { u64::MAX } else { ended };
        self.log.record(number, Operation { request, reply, began, ended });
        Some(())
    }

    /// Commits one entry; `None` if the outcome is unknown.
    pub(crate) async fn publish(&mut self, shard: ShardId, publish: &Publish) -> Option<CommitOutcome> {
        match self.propose(shard, ShardCommand::Publish(publish.clone())).await? {
            ShardOutcome::Publish(outcomes) => outcomes.first().copied(),
            other => {
                self.world.checks.violation(format!("a commit was answered with {other:?}"));
                None
            }
        }
    }

    pub(crate) async fn delete(&mut self, number: u64) {
        let key = key(number);
        let shard = key.shard(NAMESPACE, SHARDS);
        let expected = if sim::chance(300) { self.seen.get(&number).copied() } else { None };
        let keys = vec![DeleteKey { key, expected }];
        let command = ShardCommand::Delete { request: self.request(shard), namespace: NAMESPACE, keys };
        let began = self.log.next();
        let outcome = self.propose(shard, command).await;
        let ended = self.log.next();
        let reply = match outcome {
            None => Reply::Unknown,
            Some(ShardOutcome::Delete(Ok(outcomes))) => match outcomes.first() {
                Some(Ok(deleted)) => Reply::Deleted(deleted.version),
                Some(Err(DeleteRefusal::NotFound)) => Reply::NotFound,
                Some(Err(DeleteRefusal::CompareFailed { current, .. })) => Reply::CompareFailed(Some(*current)),
                other => return self.world.checks.violation(format!("a delete was answered with {other:?}")),
            },
            Some(other) => return self.world.checks.violation(format!("a delete was answered with {other:?}")),
        };
        if matches!(reply, Reply::Deleted(_) | Reply::NotFound) {
            self.seen.remove(&number);
        }
        let ended = if reply == Reply::Unknown { u64::MAX } else { ended };
        self.log.record(number, Operation { request: Request::Delete { expected }, reply, began, ended });
    }

    pub(crate) async fn get(&mut self, number: u64) {
        let key = key(number);
        let shard = key.shard(NAMESPACE, SHARDS);
        let mutant = self.world.mutant();
        // Often request the maximum lease, which ends closest to the lease horizon.
        let wanted = if sim::chance(500) { LEASE_MAX } else { sim::between(Duration::from_millis(100), LEASE_MAX) };
        let accepts_lease = self.world.has_raft() && !sim::chance(250);
        let confirmation = if accepts_lease { Confirmation::LeaderLease } else { Confirmation::Majority };
        let began = self.log.next();
        let checks = Arc::clone(&self.world.checks);
        let found = self
            .call_with_retry(shard, |meta, deadline| {
                let key = key.clone();
                let checks = Arc::clone(&checks);
                let sent = sim::now();
                async move {
                    let read = |state: &quarry_meta_state::Shard| state.resolve(NAMESPACE, &key);
                    let (found, lease) = match (&meta, mutant) {
                        (Meta::Replica(meta), Some(Mutant::UnconfirmedReads)) => {
                            meta.resolve_unconfirmed(shard, wanted, deadline, read).await?
                        }
                        (Meta::Unreplicated(_), _) | (_, Some(Mutant::UnrecordedLeases)) => {
                            meta.resolve(shard, wanted, confirmation, deadline, read).await?
                        }
                        (Meta::Replica(meta), _) => {
                            meta.resolve_key(shard, (NAMESPACE, &key), wanted, confirmation, deadline).await?
                        }
                    };
                    // Clients measure a lease from the send time and subtract one percent.
                    for copy in found.iter().flat_map(|resolved| &resolved.copies) {
                        let bytes = copy.offset.0..copy.offset.0 + u64::from(copy.slot_size.0);
                        checks.lease(copy.region, copy.incarnation, bytes, sent + lease * 99 / 100);
                    }
                    Ok(found.map(|resolved| resolved.version))
                }
            })
            .await;
        if let Some(Ok(found)) = found {
            self.record_get(number, began, found);
        }
    }

    /// Adds a get that has just ended to the history.
    pub(crate) fn record_get(&mut self, number: u64, began: u64, found: Option<Version>) {
        let ended = self.log.next();
        match found {
            Some(version) => self.merge(number, version),
            None => drop(self.seen.remove(&number)),
        }
        self.log.record(number, Operation { request: Request::Get, reply: Reply::Found(found), began, ended });
    }
}
