//! One shard and its directory, driven as their leader drives them, without a network or a log.
//!
//! The benchmark in `tools/bench/shard` measures the rig in processor time, and this crate's tests in steps. No daemon
//! uses it.
#![allow(clippy::unwrap_used, reason = "a measurement must stop at an unexpected outcome")]

use crate::{
    Directory, RequestId, Shard,
    directory::{Cluster, DirectoryCommand, FEED_SLICE_ENTRIES_MAX, Policy},
    shard::{
        Ages, Attested, ColdVictim, CommitEntry, Committed, CompactionRequest, Covers, GrantRequest, Mode, Need, Pace,
        Publish, Settings, ShardCommand, ShardOutcome, SlabUse, Version9Command, Watermarks,
        home::{Cycle, NodePool, Rotation},
        plan::{Bounds, Preference},
    },
};
use quarry_wire::{
    certificate::{Certificate, Role},
    frame::FrameKind,
    grant::{Class, Grant},
    ids::{
        CertificateSerial, ClusterUuid, FeedNumber, Generation, NamespaceId, NodeId, Ordinal, RegionIndex, ShardId,
        SlotIndex, WriterId,
    },
    key::Key,
    limits::{EXTENT_BYTES, GRANT_TTL_MAX},
    signed::{SecretKey, Signature},
    units::{LogTime, SlotCount, SlotSize},
    version::{HybridClock, Version},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    hint::black_box,
};

const UUID: ClusterUuid = ClusterUuid([3; 16]);
const GENERATION: Generation = Generation(1);
const SPACE: NamespaceId = NamespaceId(1);
/// What the leader's drivers use: the pause of the evictor, the life of a node pool, and the sizes of commands.
const EVICT_EVERY_MS: u64 = 20;
const SURVEY_EVERY_MS: u64 = 250;
const LENDINGS_AT_ONCE: usize = 1024;
const VICTIMS_AT_ONCE: usize = 256;
/// A writer deals a large put over this many slabs, and gets an equal part of its allowance for each.
const DEALT: u64 = 8;
const WRITERS: u64 = 1024;
const WRITERS_PER_HOST: u64 = 8;

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub nodes: u64,
    pub regions: u32,
    pub region_bytes: u64,
    pub copies: u8,
    pub block_bytes: u32,
    /// The rate of stores in log time, counting one copy.
    pub bytes_per_second: u64,
}

/// The cost of some work, in the unit of the rig's meter.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub total: u64,
    /// The longest stretch in which a leader holds a replica's lock.
    pub longest: u64,
}

pub struct Rig {
    pub shard: Shard,
    directory: Directory,
    shape: Shape,
    meter: fn() -> u64,
    longest: u64,
    micros: u64,
    evict_at: u64,
    node_pool: (u64, NodePool, BTreeMap<u64, Cycle>),
    ages: Ages,
    /// The leader's record of commits.
    uses: BTreeMap<Ordinal, LogTime>,
    /// The last use of each node's latest victim, by which home sets move on to other nodes.
    victims: BTreeMap<NodeId, LogTime>,
    /// Numbers the starts of nodes and the requests.
    serial: u64,
    entries: u64,
    pub grants: u64,
    pub values: u64,
    pub failed_grants: u64,
    pub evicted_slabs: u64,
}

impl Rig {
    /// An empty cluster. `meter` returns the cost of this thread so far.
    pub fn new(shape: Shape, meter: fn() -> u64) -> Self {
        let mut rig = Self {
            shard: Shard::newest(ShardId(1), Settings::new(GENERATION, 1)),
            directory: Directory::newest(),
            shape,
            meter,
            longest: 0,
            micros: 1_000_000,
            evict_at: 0,
            node_pool: Default::default(),
            ages: Ages::default(),
            uses: BTreeMap::new(),
            victims: BTreeMap::new(),
            serial: 0,
            entries: 0,
            grants: 0,
            values: 0,
            failed_grants: 0,
            evicted_slabs: 0,
        };
        let cluster = Cluster { uuid: UUID, generation: GENERATION, shards: 1, root: root().public() };
        rig.direct([DirectoryCommand::InitCluster(cluster)]);
        let (request, policy) = (RequestId { at: rig.now(), random: 0 }, Policy::new(Class::Cache, shape.copies));
        rig.direct([DirectoryCommand::CreateNamespace { request, name: "blocks".into(), policy }]);
        (1..=shape.nodes).for_each(|node| rig.join(NodeId(node)));
        rig
    }

    pub fn measure(&mut self, work: impl FnOnce(&mut Self)) -> Cost {
        let began = (self.meter)();
        self.longest = 0;
        work(self);
        Cost { total: (self.meter)() - began, longest: self.longest }
    }

    fn locked<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let began = (self.meter)();
        let result = work(self);
        self.longest = self.longest.max((self.meter)() - began);
        result
    }

    const fn now(&self) -> LogTime {
        LogTime(self.micros / 1000)
    }

    /// Applies one entry of the shard.
    fn apply(&mut self, commands: impl IntoIterator<Item = ShardCommand>) -> Vec<ShardOutcome> {
        self.locked(|rig| commands.into_iter().map(|command| rig.shard.apply(rig.now(), command)).collect())
    }

    /// Applies one entry of the directory.
    fn direct(&mut self, commands: impl IntoIterator<Item = DirectoryCommand>) {
        self.locked(|rig| commands.into_iter().for_each(|command| drop(rig.directory.apply(rig.now(), command))));
    }

    /// Runs the feed, the reclaimer and the lender until they have nothing to do.
    fn settle(&mut self) {
        loop {
            while self.shard.feed_position() < self.directory.feed_position() {
                let slice =
                    self.locked(|rig| rig.directory.feed_since(rig.shard.feed_position(), FEED_SLICE_ENTRIES_MAX));
                self.apply([ShardCommand::ApplyFeed(self.shard.first_part(slice))]);
            }
            let dead = self.locked(|rig| Vec::from_iter(rig.shard.dead_extents().take(LENDINGS_AT_ONCE)));
            self.apply(dead.iter().map(|&(extent, lend)| ShardCommand::DropExtent { extent, lend }));
            self.direct(dead.iter().map(|&(extent, lend)| DirectoryCommand::Returned {
                extent,
                shard: ShardId(1),
                lend,
            }));
            let lendings = self.locked(|rig| rig.directory.plan_lending(&[rig.shard.memory()], LENDINGS_AT_ONCE));
            if dead.is_empty() && lendings.is_empty() {
                return;
            }
            self.direct(lendings);
        }
    }

    pub fn join(&mut self, node: NodeId) {
        let certificate =
            Certificate { serial: CertificateSerial(node.0), node, role: Role::DataNode, key: root().public() };
        self.direct([DirectoryCommand::AdmitCertificate(root().sign_as_root(UUID, certificate))]);
        self.start(node);
    }

    /// Starts a node, or restarts one that is running.
    pub fn start(&mut self, node: NodeId) {
        self.serial += 1;
        let (bytes, life) = (self.shape.region_bytes, self.serial.into());
        for index in (0..self.shape.regions).map(RegionIndex) {
            self.direct([DirectoryCommand::RegisterRegion { node, index, bytes, life }]);
        }
        self.settle();
        assert_eq!(self.shard.room()[&node].lent, u64::from(self.shape.regions) * bytes);
    }

    pub fn kill(&mut self, node: NodeId) {
        self.direct(self.directory.plan_death(node));
        self.settle();
        assert!(!self.shard.room().contains_key(&node));
        black_box(self.locked(|rig| rig.shard.clone()).replenish_backlog());
    }

    fn pace(&self) -> Pace {
        let bytes_per_second = self.shape.bytes_per_second * u64::from(self.shape.copies);
        Pace { now: self.now(), bytes_per_second, unmet_bytes: 0 }
    }

    /// One round of the evictor.
    pub fn evict(&mut self) {
        let state = self.locked(|rig| rig.shard.clone());
        let (shortages, at_quota, incoming) = (&BTreeSet::new(), &BTreeSet::new(), &self.directory.unlent());
        let need = Need { watermarks: Watermarks::default(), shortages, wanted: None, at_quota, incoming };
        let (pace, rates, draining) = (self.pace(), BTreeMap::new(), BTreeSet::new());
        let uses = |slab| SlabUse { last_used: self.uses.get(&slab).copied().unwrap_or_default(), leased_until: None };
        let victims = state.cold_victims(need, pace, &rates, &draining, &mut self.ages, uses);
        for victim in victims.iter().rev() {
            let last_used = uses(victim.grant.sequence).last_used;
            let holders = &state.grant_of(victim.grant).unwrap().holders;
            self.victims.extend(holders.iter().map(|holder| (holder.region.node, last_used)));
        }
        drop(state);
        for victims in victims.chunks(VICTIMS_AT_ONCE) {
            victims.iter().for_each(|victim| _ = self.uses.remove(&victim.grant.sequence));
            self.evicted_slabs += victims.len() as u64;
            let victims = victims.iter().map(|victim| ColdVictim { grant: victim.grant, leased_until: None }).collect();
            self.apply([ShardCommand::Version9(Version9Command::Evict { victims })]);
        }
    }

    /// Begins a new term, in which the leader knows nothing of the slabs' ages.
    pub fn change_leader(&mut self) {
        self.ages = Ages::default();
        self.evict();
    }

    fn request(&mut self, writer: u64, slot_size: SlotSize, slots: u64) -> GrantRequest {
        self.serial += 1;
        GrantRequest {
            request: RequestId { at: self.shard.log_time(), random: self.serial },
            writer: WriterId(u128::from(writer + 1).to_le_bytes()),
            namespace: SPACE,
            slot_size,
            slots: SlotCount(slots.try_into().unwrap()),
            ttl: GRANT_TTL_MAX,
        }
    }

    fn preference(&mut self, writer: u64, number: u64) -> Vec<NodeId> {
        if self.now().0 >= self.node_pool.0 {
            let mut nodes = self.locked(|rig| rig.shard.members());
            for (node, member) in &mut nodes {
                member.victim_age = self.victims.get(node).map(|last_used| self.now().since(*last_used));
            }
            let node_pool = NodePool { nodes, homes: (WRITERS / WRITERS_PER_HOST).try_into().unwrap() };
            self.node_pool = (self.now().0 + SURVEY_EVERY_MS, node_pool, BTreeMap::new());
        }
        let (home, (_, node_pool, cycles)) = (writer / WRITERS_PER_HOST, &mut self.node_pool);
        let cycle = cycles.entry(home).or_insert_with(|| node_pool.cycle(Some(home), &BTreeSet::new()));
        cycle.order(Rotation { home: Some(home), number, copies: self.shape.copies })
    }

    /// The next writer's large put: one entry grants its slabs, and one commits them.
    pub fn store(&mut self) {
        self.entries += 1;
        let (writer, slot_size) = (self.entries * 37 % WRITERS, SlotSize(self.shape.block_bytes + 256));
        let mut orders = Vec::new();
        for turn in 0..DEALT {
            let allowed = self.locked(|rig| rig.shard.advance_at(rig.pace(), slot_size)).slab_bytes / DEALT;
            let request = self.request(writer, slot_size, allowed.div_ceil(slot_size.0.into()));
            let nodes = self.preference(writer, self.entries / WRITERS * DEALT + turn);
            orders.push((request, Preference { nodes, needed_bytes: slot_size.0.into() }));
        }
        let commands = self.locked(|rig| {
            let bounds = Bounds { cap_slab_size: true, ..Bounds::default() };
            let mut planner = rig.shard.planner_within(rig.now(), &bounds);
            let plan = |(request, preference)| {
                planner.prefer(preference);
                planner.grant(NodeId(1000), request).ok()
            };
            Vec::from_iter(orders.into_iter().filter_map(plan))
        });
        self.failed_grants += DEALT - commands.len() as u64;
        let mut publishes = Vec::new();
        for outcome in self.apply(commands) {
            let ShardOutcome::Grant(Ok(grant)) = outcome else { panic!("{outcome:?}") };
            self.micros += grant.slab_bytes() * 1_000_000 / self.shape.bytes_per_second;
            self.uses.insert(grant.id.sequence, self.now());
            publishes.push(self.publish(&grant));
        }
        self.micros += 1;
        for outcome in self.apply(publishes) {
            assert!(
                matches!(&outcome, ShardOutcome::Publish(all) if all.iter().all(|it| *it == Ok(Committed::Applied)))
            );
        }
        if self.now().0 >= self.evict_at {
            self.evict_at = self.now().0 + EVICT_EVERY_MS;
            self.evict();
        }
    }

    fn publish(&mut self, grant: &Grant) -> ShardCommand {
        self.grants += 1;
        let entry = |slot| {
            self.values += 1;
            // Like the keys of blocks, these are 64 bytes long and arrive in no order.
            let key = self.values.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes().repeat(8);
            CommitEntry {
                slot: SlotIndex(slot),
                key: Key::new(key).unwrap(),
                version: Version { clock: HybridClock(self.values), writer: grant.writer },
                kind: FrameKind::Value,
                payload_bytes: self.shape.block_bytes.into(),
                payload_crc: slot,
                mode: Mode::Create,
            }
        };
        let entries = (0..grant.slots.0).map(entry).collect();
        let attest = |node: NodeId| {
            let (serial, signature) = (CertificateSerial(node.0), Signature([7; 64]));
            Attested { node, covers: Covers::All, generation: GENERATION, serial, signature }
        };
        let attested = grant.holders.iter().map(|holder| attest(holder.region.node)).collect();
        ShardCommand::Publish(Publish { grant: grant.id, entries, attested })
    }

    /// Stores until the evictor has removed this many more slabs.
    pub fn store_until_evicted(&mut self, slabs: u64) {
        let goal = self.evicted_slabs + slabs;
        while self.evicted_slabs < goal {
            self.store();
        }
    }

    /// A grant for which no node has room, and the leader's search for the nodes to wait for.
    pub fn fail_grant(&mut self) {
        let request = self.request(0, SlotSize(EXTENT_BYTES.try_into().unwrap()), 1);
        // Some nodes may have an extent that happens to be empty.
        let full = self.locked(|rig| rig.shard.lacks_place(EXTENT_BYTES, &BTreeSet::new()));
        let avoid = self.shard.room().into_keys().filter(|node| !full.contains(node)).collect();
        assert!(self.locked(|rig| rig.shard.planner(rig.now(), &avoid).grant(NodeId(1000), request)).is_err());
    }

    /// One round of each task that runs although nothing has changed.
    pub fn idle(&mut self) {
        black_box(self.locked(|rig| rig.shard.clone()).sparse_extent(&CompactionRequest::default()));
        self.settle();
    }

    pub fn scrape(&mut self) {
        let state = self.locked(|rig| rig.shard.clone());
        black_box((state.space(), state.short_values(), state.census()));
    }

    pub fn greet_client(&mut self) {
        black_box(self.locked(|rig| rig.directory.changes_since(FeedNumber::default())));
    }

    /// What the leader computes after each change of the directory, and the copy for a snapshot of it.
    pub fn follow_directory(&mut self) {
        black_box(self.locked(|rig| (rig.directory.unlent(), rig.directory.lent_to(), rig.directory.clone())));
    }
}

fn root() -> SecretKey {
    SecretKey::from_seed(&[1; 32])
}
