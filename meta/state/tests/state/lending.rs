//! Lending between a directory and several shards with simulated leaders. Checks *Nothing leaks* after every step.

use crate::{
    bench::{attested, evict_leased, plan_eviction},
    directory::{certificate, cluster, region, register},
};
use quarry_meta_state::{
    Directory, RequestId, Shard,
    directory::{DirectoryCommand, DirectoryOutcome, Policy},
    lending::{
        IncomingExtent, NodeMemory, ReclaimAction, ShardMemory, eviction_rank, incoming_extent, ledger, plan_reclaim,
        prelent_extents,
    },
    shard::{
        CommitEntry, CompactionRequest, DeleteKey, GrantRefusal, GrantRequest, Mode, Need, PlannedMove, Publish,
        Settings, ShardCommand, ShardOutcome, Shortage, Victim, Watermarks, plan::Bounds,
    },
};
use quarry_wire::{
    frame::FrameKind,
    grant::{Class, Grant},
    ids::{ExtentId, Generation, LendNumber, NamespaceId, NodeId, RegionIndex, ShardId, SlotIndex, WriterId},
    key::Key,
    limits::QUARANTINE,
    units::{LogTime, SlotCount, SlotSize, millis},
    version::{HybridClock, Version},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const SPACE: NamespaceId = NamespaceId(1);
/// Extent size in these tests: sixteen slots.
const EXTENT: u64 = 64 << 10;
const SLOT: u32 = 4096;
const SLOTS: u32 = 16;
const EXTENTS: u32 = 16;
/// Milliseconds that an extent must be empty before it is returned, so that a new borrower can use it first.
const EMPTY_FOR: u64 = 2_000;

struct World {
    directory: Directory,
    shards: Vec<Shard>,
    at: u64,
    request_count: u64,
    /// Counter for generating unique keys.
    last_key: u32,
    /// When each extent was first seen empty, per shard.
    empty: Vec<BTreeMap<(ExtentId, LendNumber), u64>>,
}

impl World {
    /// A balanced cluster with sixteen extents per node. The namespace targets `copies` copies and requires one.
    fn new(nodes: u64, shards: u32, copies: u8) -> Self {
        let mut world = Self::with(nodes, shards, copies, &[u64::from(EXTENTS) * EXTENT]);
        world.balance();
        world
    }
    /// A cluster with the given region sizes on each node and nothing lent yet.
    fn with(nodes: u64, shards: u32, copies: u8, regions: &[u64]) -> Self {
        let made = (1..=shards).map(|id| Shard::newest(ShardId(id), Settings::new(Generation(1), shards)));
        let mut world = Self {
            directory: Directory::newest(),
            shards: made.collect(),
            at: 1_000,
            request_count: 0,
            last_key: 0,
            empty: vec![BTreeMap::new(); shards as usize],
        };
        world.apply_directory(DirectoryCommand::InitCluster(cluster(shards)));
        for node in 1..=nodes {
            world.apply_directory(DirectoryCommand::AdmitCertificate(certificate(node)));
            for (index, bytes) in (0..).map(RegionIndex).zip(regions) {
                world.apply_directory(DirectoryCommand::RegisterRegion {
                    node: NodeId(node),
                    index,
                    bytes: *bytes,
                    life: 1,
                });
            }
        }
        let request = RequestId { at: world.directory.log_time(), random: 77 };
        let policy = Policy { least: 1, ..Policy::new(Class::Cache, copies) };
        world.apply_directory(DirectoryCommand::CreateNamespace { request, name: "blocks".into(), policy });
        world
    }
    fn apply_directory(&mut self, command: DirectoryCommand) -> DirectoryOutcome {
        let before = self.directory.clone();
        let outcome = self.directory.apply(LogTime(self.at), command);
        self.directory.check().and_then(|()| self.directory.check_step(&before)).unwrap();
        self.check_ledger();
        outcome
    }
    fn apply(&mut self, shard: usize, command: ShardCommand) -> ShardOutcome {
        let before = self.shards[shard].clone();
        let outcome = self.shards[shard].apply(LogTime(self.at), command);
        self.shards[shard].check().and_then(|()| self.shards[shard].check_step(&before)).unwrap();
        self.check_ledger();
        outcome
    }
    fn check_ledger(&self) {
        let shards: Vec<&Shard> = self.shards.iter().collect();
        ledger(&self.directory, &shards).unwrap_or_else(|violation| panic!("{violation}"));
    }
    fn memory(&self) -> Vec<ShardMemory> {
        self.shards.iter().map(Shard::memory).collect()
    }
    /// Runs each leader once. Returns the number of extents lent or returned.
    fn round(&mut self) -> usize {
        let mut moved = 0;
        for command in self.directory.plan_lending(&self.memory(), usize::MAX) {
            assert!(matches!(self.apply_directory(command), DirectoryOutcome::Lend(Ok(_))));
            moved += 1;
        }
        for index in 0..self.shards.len() {
            let slice = self.directory.feed_since(self.shards[index].feed_position(), usize::MAX);
            self.apply(index, ShardCommand::ApplyFeed(slice));
            let unlent = self.directory.unlent();
            let (all, own) = (self.memory(), self.shards[index].memory());
            for node in own.nodes.keys() {
                match plan_reclaim(&own, &all, *node, unlent.get(node).copied()) {
                    ReclaimAction::Keep => {}
                    ReclaimAction::Reclaimable { least, at_once } => self.drop_one(index, *node, least, at_once),
                    ReclaimAction::Compacted { .. } => self.compact(index, *node),
                    ReclaimAction::Evicted => {
                        if eviction_rank(&own, &all, *node) == 0
                            && let Some((_, victims)) =
                                self.shards[index].victims_of_an_extent(*node, 1, |_| LogTime(0))
                        {
                            self.apply(index, evict_leased(victims));
                        }
                    }
                }
            }
            let dead: Vec<_> = self.shards[index].dead_extents().collect();
            for (extent, lend) in dead {
                self.apply(index, ShardCommand::DropExtent { extent, lend });
            }
            let returned: Vec<_> = self.shards[index].returned().collect();
            for (extent, lend) in returned {
                let shard = self.shards[index].id();
                if self.directory.lent(extent) == Some((shard, lend)) {
                    self.apply_directory(DirectoryCommand::Returned { extent, shard, lend });
                    moved += 1;
                }
            }
        }
        moved
    }
    /// Returns an extent of `node` that has been empty for long enough, if any.
    fn drop_one(&mut self, index: usize, node: NodeId, least: u64, at_once: bool) {
        let is_large = |id: &ExtentId| self.shards[index].bytes_of(*id).is_some_and(|bytes| bytes >= least);
        let idle = self.shards[index].idle_extents().filter(|(id, _)| id.region.node == node && is_large(id));
        let idle: BTreeSet<_> = idle.collect();
        let empty = &mut self.empty[index];
        empty.retain(|lent, _| lent.0.region.node != node || idle.contains(lent));
        for lent in &idle {
            empty.entry(*lent).or_insert(self.at);
        }
        let first = idle.iter().map(|lent| (empty[lent], *lent)).min();
        if let Some((since, (extent, lend))) = first
            && (at_once || since + EMPTY_FOR <= self.at)
        {
            assert_eq!(self.apply(index, ShardCommand::DropExtent { extent, lend }), ShardOutcome::DropExtent(Ok(())));
        }
    }
    /// Moves values out of the sparsest extent of `node`, as the leader does.
    fn compact(&mut self, index: usize, node: NodeId) {
        let (reclaim_nodes, none) = (BTreeSet::from([node]), BTreeSet::new());
        let shard = &self.shards[index];
        let Some(sparse) = shard.sparse_extent(&CompactionRequest { reclaim_nodes, ..CompactionRequest::default() })
        else {
            return;
        };
        let excluded = BTreeSet::from([sparse.extent]);
        let plan = shard.plan_move(NodeId(100), LogTime(self.at), &sparse.values, &excluded, &none);
        let Some(PlannedMove { command, entries, .. }) = plan else { return };
        let ShardOutcome::Grant(Ok(grant)) = self.apply(index, command) else { panic!("a planned grant was refused") };
        let attested = grant.holders.iter().map(|holder| attested(holder.region.node.0)).collect();
        let publish = Publish { grant: grant.id, entries, attested };
        let ShardOutcome::Publish(outcomes) = self.apply(index, ShardCommand::Publish(publish)) else { panic!() };
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }
    /// Runs rounds, one quarantine period apart, until no extent changes owner.
    fn balance(&mut self) {
        for _ in 0..200 {
            let moved = self.round();
            self.at += millis(QUARANTINE);
            for index in 0..self.shards.len() {
                self.apply(index, ShardCommand::Tick { horizon: None });
            }
            if moved == 0 && self.round() == 0 {
                return;
            }
        }
        panic!("lending does not converge: {:?}", self.memory());
    }
    fn plan(&mut self, index: usize, slots: u32) -> Result<ShardCommand, GrantRefusal> {
        self.request_count += 1;
        let requested = GrantRequest {
            request: RequestId { at: self.shards[index].log_time(), random: self.request_count },
            writer: WriterId([1; 16]),
            namespace: SPACE,
            slot_size: SlotSize(SLOT),
            slots: SlotCount(slots),
            ttl: Duration::from_secs(5),
        };
        let bounds = Bounds { lendable: Arc::new(self.directory.unlent()), ..Bounds::default() };
        self.shards[index].planner_within(LogTime(self.at), &bounds).grant(NodeId(100), requested)
    }
    /// Fills a slab of up to `slots` slots, waiting for memory as a writer would. Returns `None` if none arrives.
    fn put(&mut self, index: usize, slots: u32) -> Option<Grant> {
        for _ in 0..12 {
            match self.plan(index, slots) {
                Ok(command) => {
                    let ShardOutcome::Grant(Ok(grant)) = self.apply(index, command) else {
                        panic!("a planned grant was refused")
                    };
                    self.fill(index, &grant);
                    return Some(grant);
                }
                Err(GrantRefusal::NotLentYet { .. } | GrantRefusal::NoSpace { .. }) => {
                    let lacking = self.shards[index].lacks_place(SLOT.into(), &BTreeSet::new());
                    let want = ShardCommand::Want { nodes: lacking.into_iter().collect(), bytes: SLOT.into() };
                    self.apply(index, want);
                    self.round();
                    self.at += millis(QUARANTINE);
                    for index in 0..self.shards.len() {
                        self.apply(index, ShardCommand::Tick { horizon: None });
                    }
                }
                Err(other) => panic!("{other}"),
            }
        }
        None
    }
    /// The slabs that the shard's leader would evict now.
    fn victims(&self, index: usize, shortages: &BTreeSet<Shortage>) -> Vec<Victim> {
        let (shard, all) = (&self.shards[index], self.memory());
        let mut expected = self.directory.unlent();
        for node in self.directory.extents().map(|(extent, ..)| extent.region.node) {
            if let Some(IncomingExtent::Reclaimable(bytes) | IncomingExtent::Compacted(bytes)) =
                incoming_extent(&all[index], &all, node)
            {
                expected.insert(node, bytes);
            }
        }
        let need = Need {
            watermarks: Watermarks::default(),
            shortages,
            wanted: None,
            at_quota: &BTreeSet::new(),
            incoming: &expected,
        };
        plan_eviction(shard, self.at, need, |_| 0)
    }
    fn fill(&mut self, index: usize, grant: &Grant) {
        let shards = u32::try_from(self.shards.len()).unwrap();
        let entries: Vec<CommitEntry> = (0..grant.slots.0)
            .map(|slot| {
                let key = loop {
                    self.last_key += 1;
                    let key = Key::new(format!("k{}", self.last_key)).unwrap();
                    if key.shard(SPACE, shards) == grant.id.shard {
                        break key;
                    }
                };
                CommitEntry {
                    slot: SlotIndex(slot),
                    key,
                    version: Version { clock: HybridClock(1), writer: WriterId([1; 16]) },
                    kind: FrameKind::Value,
                    payload_bytes: 10,
                    payload_crc: 1,
                    mode: Mode::Replace,
                }
            })
            .collect();
        let attested = grant.holders.iter().map(|holder| attested(holder.region.node.0)).collect();
        let publish = Publish { grant: grant.id, entries, attested };
        let ShardOutcome::Publish(outcomes) = self.apply(index, ShardCommand::Publish(publish)) else { panic!() };
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }
    /// The number of extents of `node` lent to each shard, according to the directory.
    fn lent(&self, node: u64) -> Vec<usize> {
        let of = |shard: &Shard| {
            let own = self.directory.extents().filter(|(extent, ..)| extent.region == region(node));
            own.filter(|(_, lent, _)| *lent == Some(shard.id())).count()
        };
        self.shards.iter().map(of).collect()
    }
}

#[test]
fn prelending_depends_on_the_shard_and_extent_counts() {
    assert_eq!(World::new(2, 1, 1).lent(2), [EXTENTS as usize]);
    assert_eq!(World::new(1, 8, 1).lent(1), [0; 8]);
    assert_eq!(
        (prelent_extents(16, 2), prelent_extents(64, 8), prelent_extents(256, 8), prelent_extents(256, 64)),
        (2, 2, 8, 1)
    );
    assert_eq!(World::new(1, 2, 1).lent(1), [2, 2]);
}

#[test]
fn a_put_into_an_empty_shard_waits_for_memory_for_every_copy() {
    let mut world = World::new(3, 8, 2);
    assert_eq!(world.plan(4, 1).unwrap_err(), GrantRefusal::NotLentYet { needed: 2, found: 0 });
    let grant = world.put(4, 1).unwrap();
    assert_eq!(grant.holders.len(), 2, "the grant waits for both nodes");
    assert!(world.lent(1).iter().sum::<usize>() <= 1 && world.lent(2).iter().sum::<usize>() <= 1);
}

#[test]
fn a_single_active_shard_can_fill_all_memory() {
    let mut world = World::new(1, 8, 1);
    let mut filled = 0;
    while let Some(grant) = world.put(2, SLOTS) {
        filled += grant.slots.0;
    }
    assert_eq!(filled, EXTENTS * SLOTS);
    assert_eq!(world.lent(1)[2], EXTENTS as usize);
    world.balance();
}

#[test]
fn idle_extents_are_donated_and_used_extents_are_kept() {
    let mut world = World::new(1, 8, 1);
    for _ in 0..10 {
        world.put(0, SLOTS).unwrap();
    }
    world.balance();
    let used = world.lent(1)[0];
    assert!((10..=14).contains(&used), "ten full extents plus at most a quarter of headroom: {used}");
    // Empty eight of the ten extents. Another shard then needs more than is unlent.
    let keys: Vec<_> = world.shards[0].list(SPACE, b"", None).map(|listed| listed.key.clone()).take(128).collect();
    for key in keys {
        world.request_count += 1;
        let request = RequestId { at: world.shards[0].log_time(), random: world.request_count };
        let keys = vec![DeleteKey { key, expected: None }];
        world.apply(0, ShardCommand::Delete { request, namespace: SPACE, keys });
    }
    world.balance();
    assert_eq!(world.lent(1)[0], used, "no other shard wants the extents");
    let mut filled = 0;
    while filled < 12 * SLOTS {
        filled += world.put(5, SLOTS).expect("idle extents are donated").slots.0;
    }
    let left: u64 = world.shards[0].space().total.committed_bytes;
    assert_eq!(left, 2 * EXTENT, "no value was evicted");
}

#[test]
fn the_largest_shard_donates_until_the_shards_are_balanced() {
    let mut world = World::new(1, 4, 1);
    while world.put(0, SLOTS).is_some() {}
    assert_eq!(world.lent(1)[0], EXTENTS as usize - world.lent(1)[1..].iter().sum::<usize>());
    for round in 0..40 {
        for index in [1, 2] {
            // The small shards keep writing. They get extents from the large shard or evict their own values.
            if world.put(index, SLOTS).is_none() {
                let victims = world.shards[index].victims_of_an_extent(NodeId(1), 1, |_| LogTime(0));
                assert!(victims.is_some(), "round {round}: shard {index} has {:?}", world.lent(1));
                world.apply(index, evict_leased(victims.unwrap().1));
            }
        }
    }
    world.balance();
    let lent = world.lent(1);
    let (most, fewest) = (lent[..3].iter().max().unwrap(), lent[..3].iter().min().unwrap());
    assert!(most - fewest <= 1, "{lent:?}");
    let before = lent.clone();
    for _ in 0..20 {
        world.round();
        world.at += millis(QUARANTINE);
    }
    assert_eq!(world.lent(1), before);
}

#[test]
fn a_dead_nodes_extents_are_returned_and_lent_again_after_restart() {
    let mut world = World::new(2, 2, 1);
    for _ in 0..6 {
        world.put(0, SLOTS).unwrap();
    }
    world.balance();
    let lends: BTreeMap<_, _> = world.directory.extents().map(|(extent, _, lend)| (extent, lend)).collect();
    let dead = world.directory.plan_death(NodeId(1)).unwrap();
    world.apply_directory(dead);
    world.balance();
    assert_eq!(world.lent(1), [0, 0], "a dead node's extents are returned");
    assert!(world.shards.iter().all(|shard| shard.dead_extents().count() == 0));
    world.apply_directory(register(1, 2));
    world.balance();
    assert_eq!(world.lent(1), [2, 2], "extents are lent in advance again");
    let again = world.directory.extents().filter(|(extent, shard, _)| extent.region == region(1) && shard.is_some());
    for (extent, _, lend) in again {
        assert!(lend > lends[&extent] || lends[&extent].0.number == 0, "lend numbers increase");
    }
}

#[test]
fn a_want_is_met_only_by_a_large_enough_extent_on_that_node() {
    let mut world = World::new(2, 8, 1);
    world.apply(0, ShardCommand::Want { nodes: vec![NodeId(2), NodeId(9)], bytes: 100 });
    assert!(world.shards[0].wants(NodeId(2), 64) && !world.shards[0].wants(NodeId(2), 101));
    assert!(!world.shards[0].wants(NodeId(9), 1), "there is no such node");
    world.balance();
    assert!(!world.shards[0].wants(NodeId(2), 1));
    assert_eq!((world.lent(1)[0], world.lent(2)[0]), (0, 1));
    // No extent fits this slot, so the want must not trigger repeated lendings.
    world.apply(0, ShardCommand::Want { nodes: vec![NodeId(2)], bytes: EXTENT + 1 });
    world.balance();
    assert_eq!(world.lent(2)[0], 1);
    let again = Shard::decode(&world.shards[0].encode()).unwrap();
    assert!(again.wants(NodeId(2), EXTENT + 1), "a want outlives its leader");
}

#[test]
fn an_extent_in_transit_prevents_a_second_lending() {
    let mut world = World::new(1, 8, 1);
    world.apply(3, ShardCommand::Want { nodes: vec![NodeId(1)], bytes: 1 });
    let first = world.directory.plan_lending(&world.memory(), usize::MAX);
    assert_eq!(first.len(), 1);
    for command in first {
        world.apply_directory(command);
    }
    assert_eq!(world.directory.plan_lending(&world.memory(), usize::MAX), [], "the shard has not seen it yet");
    let slice = world.directory.feed_since(world.shards[3].feed_position(), usize::MAX);
    world.apply(3, ShardCommand::ApplyFeed(slice));
    assert_eq!(world.directory.plan_lending(&world.memory(), usize::MAX), []);
}

#[test]
fn the_ledger_detects_an_extent_with_two_owners_or_none() {
    let world = World::new(1, 2, 1);
    let (held_extent, lend) = world.shards[0].idle_extents().next().unwrap();
    // The directory accepts the return of an extent that the shard still holds.
    let mut premature = world.directory.clone();
    premature.apply(LogTime(world.at), DirectoryCommand::Returned { extent: held_extent, shard: ShardId(1), lend });
    let shards: Vec<&Shard> = world.shards.iter().collect();
    let violation = ledger(&premature, &shards).unwrap_err();
    assert!(violation.to_string().contains("held by shard-1"), "{violation}");
    // A shard that lags is fine, but one that saw a lending and lost the extent is a leak.
    let fresh = Shard::newest(ShardId(2), Settings::new(Generation(1), 2));
    assert!(ledger(&world.directory, &[&world.shards[0], &fresh]).is_ok(), "it has not seen the lending yet");
    let mut returning = world.shards[1].clone();
    let (given, lend) = returning.idle_extents().next().unwrap();
    returning.apply(LogTime(world.at), ShardCommand::DropExtent { extent: given, lend });
    assert!(ledger(&world.directory, &[&world.shards[0], &returning]).is_ok(), "the return is in transit");
    let mut ahead = world.directory.clone();
    ahead.apply(LogTime(world.at), DirectoryCommand::Returned { extent: given, shard: ShardId(2), lend });
    let slice = ahead.feed_since(returning.feed_position(), usize::MAX);
    returning.apply(LogTime(world.at), ShardCommand::ApplyFeed(slice));
    let violation = ledger(&world.directory, &[&world.shards[0], &returning]).unwrap_err();
    assert!(violation.to_string().contains("no longer holds it"), "{violation}");
}

#[test]
fn unconfirmed_lendings_and_returns_are_in_transit() {
    let world = World::new(1, 2, 1);
    let memory: Vec<ShardMemory> = world.shards.iter().map(Shard::memory).collect();
    assert_eq!(world.directory.in_transit(&memory), BTreeMap::new(), "both shards have applied their lendings");
    // This replica has not applied its lendings yet.
    let late = Shard::newest(ShardId(2), Settings::new(Generation(1), 2)).memory();
    let incoming = BTreeMap::from([(NodeId(1), EXTENT)]);
    assert_eq!(world.directory.in_transit(&[memory[0].clone(), late]), incoming);
    let mut donor = world.shards[1].clone();
    let (extent, lend) = donor.idle_extents().next().unwrap();
    donor.apply(LogTime(world.at), ShardCommand::DropExtent { extent, lend });
    assert_eq!(world.directory.in_transit(&[memory[0].clone(), donor.memory()]), incoming);
}

/// One shard's memory on node 1, in extents of 100 bytes.
fn held(extents: u32, room: u64, reclaimable: u32, wanted: Option<u64>) -> NodeMemory {
    NodeMemory {
        extents,
        bytes: u64::from(extents) * 100,
        room,
        reclaimable,
        largest: u64::from(extents.min(1)) * 100,
        reclaimable_largest: u64::from(reclaimable.min(1)) * 100,
        wanted,
    }
}

/// One shard per element of `held`, numbered from 1.
fn shards(held: &[NodeMemory], is_written: bool) -> Vec<ShardMemory> {
    let with = |(shard, held): (u32, &NodeMemory)| ShardMemory {
        shard: ShardId(shard),
        generation: Generation(1),
        nodes: Arc::new(BTreeMap::from([(NodeId(1), *held)])),
        has_grants: is_written,
        is_written,
        is_evicting: false,
    };
    (1..).zip(held).map(with).collect()
}

/// The reclaim action planned for the first shard.
fn action_of(is_written: bool, all: &[NodeMemory]) -> ReclaimAction {
    let all = shards(all, is_written);
    plan_reclaim(&all[0], &all, NodeId(1), None)
}

#[test]
fn a_shard_that_evicts_its_own_values_gets_an_extent_from_a_larger_one() {
    let action = |extents: [u32; 2], is_evicting| {
        let mut all = shards(&extents.map(|extents| held(extents, 10, 0, None)), true);
        all[1].is_evicting = is_evicting;
        plan_reclaim(&all[0], &all, NodeId(1), None)
    };
    assert_eq!(action([5, 1], false), ReclaimAction::Keep);
    assert_eq!(action([5, 1], true), ReclaimAction::Evicted);
    assert_eq!(action([3, 2], true), ReclaimAction::Keep, "the extent would only go back");
}

#[test]
fn donors_evict_in_rank_order_unless_an_extent_is_reclaimable() {
    use ReclaimAction::{Evicted, Keep};
    let node = NodeId(1);
    let all = |all: [(u32, u32, Option<u64>); 4]| {
        shards(
            &all.map(|(extents, reclaimable, wanted)| held(extents, u64::from(reclaimable) * 100, reclaimable, wanted)),
            true,
        )
    };
    let actions = |all: &[ShardMemory]| all.iter().map(|own| plan_reclaim(own, all, node, None)).collect::<Vec<_>>();
    let full = all([(5, 0, None), (3, 0, Some(1)), (1, 0, Some(1)), (2, 0, None)]);
    assert_eq!(actions(&full), [Evicted, Evicted, Keep, Keep]);
    assert_eq!(full.iter().map(|own| eviction_rank(own, &full, node)).collect::<Vec<_>>(), [0, 1, 3, 2]);
    let incoming = all([(5, 1, None), (3, 1, None), (1, 0, Some(1)), (2, 2, None)]);
    let now = |at_once| ReclaimAction::Reclaimable { least: 1, at_once };
    assert_eq!(actions(&incoming), [now(true), now(true), Keep, now(false)]);
    let equal = all([(2, 0, None), (2, 0, None), (0, 0, Some(1)), (2, 0, None)]);
    assert_eq!(equal.iter().map(|own| eviction_rank(own, &equal, node)).collect::<Vec<_>>(), [2, 1, 3, 0]);
    assert_eq!(actions(&equal), [Evicted, Evicted, Keep, Evicted]);
}

#[test]
fn an_empty_extent_is_donated_unless_a_smaller_donor_needs_it() {
    let reclaimable = ReclaimAction::Reclaimable { least: 1, at_once: false };
    let wants = held(0, 0, 0, Some(1));
    for is_written in [false, true] {
        assert_eq!(action_of(is_written, &[held(1, 100, 1, None), wants]), reclaimable);
        assert_eq!(action_of(is_written, &[held(2, 120, 1, None), held(2, 0, 0, Some(1))]), reclaimable);
        let room = if is_written { reclaimable } else { ReclaimAction::Keep };
        assert_eq!(
            action_of(is_written, &[held(2, 120, 1, None), held(2, 20, 0, None)]),
            room,
            "the requester is short"
        );
        assert_eq!(
            action_of(is_written, &[held(2, 130, 1, None), held(2, 40, 0, None)]),
            room,
            "the requester is only low"
        );
        assert_eq!(action_of(is_written, &[held(2, 110, 1, None), held(2, 40, 0, None)]), ReclaimAction::Keep);
        assert_eq!(
            action_of(is_written, &[held(1, 100, 1, Some(1)), wants]),
            ReclaimAction::Keep,
            "the donor wants an extent too"
        );
        assert_eq!(
            action_of(is_written, &[held(4, 400, 4, None), held(2, 100, 1, None)]),
            ReclaimAction::Keep,
            "no need"
        );
        let at_once = ReclaimAction::Reclaimable { least: 1, at_once: true };
        assert_eq!(
            action_of(is_written, &[held(3, 150, 1, Some(1)), wants]),
            at_once,
            "a surplus overrides the donor's own want"
        );
    }
    let smaller_donor = [held(2, 105, 1, None), held(3, 0, 0, Some(1))];
    assert_eq!((action_of(true, &smaller_donor), action_of(false, &smaller_donor)), (ReclaimAction::Keep, reclaimable));
    // An extent must not bounce between shards of equal size.
    let equals = [held(16, 240, 1, None), held(16, 190, 0, None)];
    assert_eq!(action_of(true, &equals), ReclaimAction::Keep);
    let all = shards(&[held(2, 105, 1, None), wants], true);
    assert_eq!(plan_reclaim(&all[0], &all, NodeId(1), Some(100)), ReclaimAction::Keep, "there is unlent memory");
}

#[test]
fn donors_prefer_compaction_and_evict_only_for_allocation_failures() {
    let moved = |may_fall_back| ReclaimAction::Compacted { may_fall_back };
    let (short, wants) = (held(2, 10, 0, None), held(1, 0, 0, Some(1)));
    assert_eq!(action_of(true, &[held(3, 140, 0, None), short]), moved(false));
    assert_eq!(action_of(true, &[held(3, 130, 0, None), short]), ReclaimAction::Keep, "30 of 200 would be too little");
    assert_eq!(
        action_of(true, &[held(3, 120, 0, None), wants]),
        ReclaimAction::Evicted,
        "20 of 200 is too little even for a want"
    );
    assert_eq!(action_of(true, &[held(3, 130, 0, None), wants]), moved(true));
    assert_eq!(
        action_of(true, &[held(1, 90, 0, None), held(1, 0, 0, Some(1))]),
        ReclaimAction::Keep,
        "no extent to compact into"
    );
    assert_eq!(
        action_of(true, &[held(3, 130, 0, None), wants, held(1, 100, 1, None)]),
        ReclaimAction::Keep,
        "another shard donates"
    );
    assert_eq!(action_of(true, &[held(3, 0, 0, None), wants]), ReclaimAction::Evicted);
    assert_eq!(action_of(true, &[held(2, 0, 0, None), held(0, 0, 0, Some(1))]), ReclaimAction::Evicted);
    assert_eq!(action_of(true, &[held(2, 0, 0, Some(1)), held(0, 0, 0, Some(1))]), ReclaimAction::Evicted);
    assert_eq!(
        action_of(true, &[held(1, 0, 0, None), held(0, 0, 0, Some(1))]),
        ReclaimAction::Evicted,
        "the requester has no extent"
    );
    assert_eq!(
        action_of(true, &[held(1, 0, 0, Some(1)), held(0, 0, 0, Some(1))]),
        ReclaimAction::Keep,
        "the extent would bounce"
    );
    assert_eq!(action_of(true, &[held(2, 0, 0, None), wants]), ReclaimAction::Keep, "the surplus is too small");
    assert_eq!(
        action_of(true, &[held(4, 0, 0, None), short]),
        ReclaimAction::Keep,
        "headroom does not justify eviction"
    );
    // A donor that can compact goes first, but the others only wait for a bounded time.
    let all = shards(&[held(4, 0, 0, None), held(3, 130, 0, None), wants], true);
    assert_eq!(plan_reclaim(&all[0], &all, NodeId(1), None), ReclaimAction::Evicted);
    assert_eq!((eviction_rank(&all[0], &all, NodeId(1)), eviction_rank(&all[1], &all, NodeId(1))), (1, 1));
}

#[test]
fn a_shard_waits_only_for_reclaimable_or_compactable_extents() {
    let node = NodeId(1);
    let expected = |all: &[NodeMemory]| {
        let all = shards(all, true);
        incoming_extent(&all[0], &all, node)
    };
    let full = held(2, 0, 0, Some(1));
    assert_eq!(
        expected(&[held(3, 0, 0, Some(1)), held(2, 105, 1, None)]),
        None,
        "the smaller shard needs its headroom"
    );
    assert_eq!(expected(&[full, held(2, 100, 1, None)]), Some(IncomingExtent::Reclaimable(100)));
    assert_eq!(expected(&[full, held(3, 140, 0, None)]), Some(IncomingExtent::Compacted(100)));
    assert_eq!(expected(&[full, held(3, 140, 0, None), held(2, 100, 1, None)]), Some(IncomingExtent::Reclaimable(100)));
    assert_eq!(expected(&[full, held(2, 100, 1, Some(1)), held(9, 0, 0, None)]), None);
    let mut old = shards(&[full, held(2, 200, 2, None)], false);
    assert_eq!(incoming_extent(&old[0], &old, node), Some(IncomingExtent::Reclaimable(100)));
    old[1].generation = Generation(2);
    assert_eq!(incoming_extent(&old[0], &old, node), None);
}

/// A slot size that fits only the first region's extents in [`of_two_sizes`].
const LARGE: u64 = 2 * EXTENT;

fn of_two_sizes(shards: u32) -> World {
    World::with(1, shards, 1, &[u64::from(EXTENTS) * LARGE, u64::from(EXTENTS) * EXTENT])
}

#[test]
fn lending_picks_the_smallest_extent_that_fits() {
    let mut world = of_two_sizes(8);
    world.balance();
    for shard in [1, 2, 3] {
        world.apply(shard, ShardCommand::Want { nodes: vec![NodeId(1)], bytes: EXTENT });
    }
    world.balance();
    assert_eq!(world.lent(1), [0; 8], "no large extent is lent");
    world.apply(4, ShardCommand::Want { nodes: vec![NodeId(1)], bytes: LARGE });
    world.balance();
    assert_eq!(world.lent(1), [0, 0, 0, 0, 1, 0, 0, 0]);
}

#[test]
fn a_large_want_is_met_although_small_extents_are_unlent() {
    let mut world = of_two_sizes(8);
    let large: Vec<ExtentId> =
        world.directory.extents().map(|(extent, ..)| extent).filter(|extent| extent.region == region(1)).collect();
    for extent in large {
        world.apply_directory(DirectoryCommand::LendExtent { extent, shard: ShardId(1) });
    }
    world.balance();
    assert_eq!(world.lent(1)[0], EXTENTS as usize);
    assert_eq!(world.directory.unlent(), BTreeMap::from([(NodeId(1), EXTENT)]), "only small ones are left");
    world.apply(5, ShardCommand::Want { nodes: vec![NodeId(1)], bytes: LARGE });
    world.balance();
    assert_eq!(world.lent(1)[5], 1, "{:?}", world.memory());
}

#[test]
fn only_large_enough_extents_are_donated_or_awaited() {
    let (node, small) = (NodeId(1), |extents, reclaimable| NodeMemory {
        largest: 40,
        reclaimable_largest: 40,
        ..held(extents, 40, reclaimable, None)
    });
    let wants = held(1, 0, 0, Some(80));
    let all = |donor: NodeMemory| shards(&[donor, wants], true);
    let action = |donor: NodeMemory, unlent| plan_reclaim(&all(donor)[0], &all(donor), node, unlent);
    assert_eq!(action(small(3, 1), None), ReclaimAction::Keep, "evicting a small extent would not help");
    let mixed = NodeMemory { reclaimable_largest: 40, ..held(3, 40, 1, None) };
    assert_eq!(action(mixed, None), ReclaimAction::Evicted, "an empty small extent does not help");
    assert_eq!(action(held(3, 200, 1, None), None), ReclaimAction::Reclaimable { least: 80, at_once: true });
    assert_eq!(
        action(held(3, 200, 1, None), Some(40)),
        ReclaimAction::Reclaimable { least: 80, at_once: true },
        "an unlent small extent does not help"
    );
    assert_eq!(action(held(3, 200, 1, None), Some(80)), ReclaimAction::Keep);
    let expected = |donor: NodeMemory| incoming_extent(&all(donor)[1], &all(donor), node);
    assert_eq!(
        (expected(small(3, 1)), expected(held(3, 200, 1, None))),
        (None, Some(IncomingExtent::Reclaimable(100)))
    );
}

/// A shard with `extents` extents of 100 bytes and `room` bytes of headroom.
fn has_room(extents: u32, room: u64) -> ShardMemory {
    shards(&[held(extents, room, 1, None)], true).remove(0)
}

/// Describes how `watermarks` break lending between two shards, if they do.
fn problem_with(watermarks: Watermarks) -> Option<String> {
    let node = NodeId(1);
    let part = |extents: u32, watermark: u16| u64::from(extents) * 100 * u64::from(watermark) / 1000;
    for extents in 1..=512 {
        let evicts = has_room(extents, part(extents, watermarks.low).saturating_sub(1));
        if !evicts.needs(node) {
            return Some(format!("with {extents} extents an evicting shard does not count as short"));
        }
        // Compare equal shards, because a donor with a surplus always donates.
        if has_room(extents, part(extents, watermarks.high)).can_donate(node, &has_room(extents, 0)) {
            return Some(format!("with {extents} extents a shard donates the memory that eviction just freed"));
        }
    }
    None
}

#[test]
fn allowed_eviction_watermarks_are_compatible_with_lending() {
    assert_eq!(problem_with(Watermarks::most(8)), None);
    assert_eq!(problem_with(Watermarks::default()), None);
    let Watermarks { low, high } = Watermarks::most(8);
    // Slightly higher watermarks break lending.
    assert!(problem_with(Watermarks { low: low + 5, high }).unwrap().contains("does not count as short"));
    assert!(problem_with(Watermarks { low, high: high + 5 }).unwrap().contains("donates"));
    assert_eq!(Watermarks::most(1), Watermarks { low: 999, high: 1000 }, "a single shard never donates");
}

#[test]
fn an_idle_shard_keeps_headroom_only_if_it_is_the_only_shard() {
    let full = |shards: u32| {
        let mut world = World::new(1, shards, 1);
        while world.put(0, SLOTS).is_some() {}
        world.balance();
        assert!(!world.shards[0].is_written() && world.shards[0].memory().nodes[&NodeId(1)].room == 0);
        world
    };
    let none = BTreeSet::new();
    assert_eq!(full(2).victims(0, &none), [], "an idle shard needs no headroom");
    assert_ne!(full(1).victims(0, &none), [], "a single shard keeps headroom for the next writer");
    // A writer returns.
    let mut world = full(2);
    let key = world.shards[0].list(SPACE, b"", None).next().unwrap().key.clone();
    let request = RequestId { at: world.shards[0].log_time(), random: 1 };
    let keys = vec![DeleteKey { key, expected: None }];
    world.apply(0, ShardCommand::Delete { request, namespace: SPACE, keys });
    world.at += millis(QUARANTINE);
    world.apply(0, ShardCommand::Tick { horizon: None });
    assert_eq!(world.victims(0, &none), []);
    let open = world.plan(0, 1).unwrap();
    world.apply(0, open);
    assert_ne!(world.victims(0, &none), []);
}

/// Random puts and deletes use at most half of the memory. However the load shifts between shards, every put must find
/// space in time without eviction.
#[test]
fn no_value_is_evicted_while_half_of_the_memory_is_free() {
    for seed in 0..6 {
        let mut world = World::new(2, 4, 1);
        let mut random = Random(seed);
        let mut keys: Vec<Vec<Key>> = vec![Vec::new(); 4];
        let budget = usize::try_from(2 * EXTENTS * SLOTS / 2).unwrap();
        for step in 0..120 {
            let hot = usize::try_from((seed + step / 20) % 4).unwrap();
            let index = if random.below(4) == 0 { usize::try_from(random.below(4)).unwrap() } else { hot };
            let slots = 1 + usize::try_from(random.below(16)).unwrap();
            let used: usize = keys.iter().map(Vec::len).sum();
            if used + slots > budget || random.below(4) == 0 {
                // Delete between half and nearly all of one shard's keys.
                let from = usize::try_from(random.below(4)).unwrap();
                let part = 2 + random.below(14);
                let gone: Vec<Key> = keys[from].extract_if(.., |_| random.below(part) > 0).collect();
                for keys in gone.chunks(32) {
                    world.request_count += 1;
                    let request = RequestId { at: world.shards[from].log_time(), random: world.request_count };
                    let keys = keys.iter().map(|key| DeleteKey { key: key.clone(), expected: None }).collect();
                    world.apply(from, ShardCommand::Delete { request, namespace: SPACE, keys });
                }
            } else {
                let before = world.last_key;
                let grant = world.put(index, u32::try_from(slots).unwrap());
                let grant = grant.unwrap_or_else(|| panic!("seed {seed}, step {step}: {:?}", world.memory()));
                let own = (before + 1..=world.last_key).map(|number| Key::new(format!("k{number}")).unwrap());
                let own: Vec<Key> = own.filter(|key| key.shard(SPACE, 4) == grant.id.shard).collect();
                assert_eq!(own.len(), grant.slots.0 as usize);
                keys[index].extend(own);
            }
            // An open grant makes the hot shard need headroom.
            if let Ok(command) = world.plan(hot, 1) {
                world.apply(hot, command);
            }
            world.round();
            world.at += random.below(2_000);
            for index in 0..4 {
                world.apply(index, ShardCommand::Tick { horizon: None });
                let victims = world.victims(index, &BTreeSet::new());
                assert_eq!(victims, [], "seed {seed}, step {step}: {:?}", world.memory());
            }
        }
        let values: usize = world.shards.iter().map(Shard::values).sum();
        assert_eq!(values, keys.iter().map(Vec::len).sum::<usize>(), "seed {seed}");
    }
}

/// A deterministic SplitMix64 generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}
