//! Test fixture: a [`Bench`] with a durable namespace, and the data nodes' side of the offer dialogue.

use crate::bench::{Bench, EXTENTS, META, REGION_BYTES, SLOT, SPACE, attested, entry, extent, key, region};
use quarry_meta_state::{
    Shard,
    directory::{FeedChange, FeedEntry, FeedSlice, Labels, Policy, RegionState, Standing},
    shard::{
        CommitEntry, CommitOutcome, Committed, GrantRefusal, Mode, ShardCommand, ShardOutcome,
        durable::{
            Availability, DurableCommand, DurableOutcome, InventoryStep, LoadLimits, Located, OrphanDecision,
            OrphanRefusal, RepairLimits, Report, StaleReport, Terms, Verdict, VersionId,
        },
    },
};
use quarry_wire::{
    grant::{Class, Grant},
    ids::{FeedNumber, Generation, Incarnation, LendNumber, NodeId, SlotIndex},
    page::{Content, Page, PageName},
    units::LogTime,
};
use std::{
    collections::BTreeSet,
    ops::{Deref, DerefMut},
};

pub(crate) const PLAIN: Terms = Terms { copies: None, hold: None, bulk: false };
pub(crate) const BULK: Terms = Terms { bulk: true, ..PLAIN };
pub(crate) const SLOT_BYTES: u64 = SLOT as u64;

pub(crate) struct Cluster {
    bench: Bench,
    nodes: u64,
    sequence: u64,
}

impl Deref for Cluster {
    type Target = Bench;
    fn deref(&self) -> &Bench {
        &self.bench
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Bench {
        &mut self.bench
    }
}

/// The page that a writer of `name` leaves in a slot.
pub(crate) fn page(grant: &Grant, slot: u32, name: &str, clock: u64) -> Page {
    let CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, .. } =
        entry(slot, name, clock, Mode::Create);
    let name = PageName { namespace: SPACE, key, version, number: 0, grant: grant.id, slot };
    Page { name, content: Content { kind, payload_bytes, payload_crc } }
}

pub(crate) fn node_set(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

impl Cluster {
    /// One shard whose nodes have all finished an inventory.
    pub(crate) fn new(nodes: u64, copies: u8) -> Self {
        Self::with(nodes, Policy::new(Class::Durable, copies), 1)
    }

    pub(crate) fn with(nodes: u64, policy: Policy, shards: u32) -> Self {
        Self::on(Bench::with(nodes, policy, shards), nodes)
    }

    pub(crate) fn on(bench: Bench, nodes: u64) -> Self {
        let mut cluster = Self { bench, nodes, sequence: 0 };
        for node in 1..=nodes {
            cluster.inventory(node, &[]);
        }
        cluster
    }

    pub(crate) fn command(&mut self, command: DurableCommand) -> DurableOutcome {
        let ShardOutcome::Durable(outcome) = self.apply(ShardCommand::Durable(command)) else { unreachable!() };
        outcome
    }

    /// Grants a slab on some of `nodes`.
    pub(crate) fn grant_on(&mut self, nodes: &[u64], slots: u32, terms: Terms) -> Result<Grant, GrantRefusal> {
        let avoid = (1..=self.nodes).filter(|node| !nodes.contains(node)).map(NodeId).collect();
        let requested = self.grant_request(slots);
        let command = self.shard.planner(LogTime(self.at), &avoid).grant_durable(META, requested, terms)?;
        self.try_grant(command)
    }

    /// Commits `page` with the attestations of `nodes`.
    pub(crate) fn attest(&mut self, grant: &Grant, page: &Page, nodes: &[u64]) -> CommitOutcome {
        let PageName { key, version, slot, .. } = page.name.clone();
        let Content { kind, payload_bytes, payload_crc } = page.content;
        let entry = CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, mode: Mode::Replace };
        self.publish_with(grant, vec![entry], nodes.iter().copied().map(attested).collect())[0]
    }

    pub(crate) fn put(&mut self, name: &str, clock: u64, nodes: &[u64]) -> Page {
        self.put_with(name, clock, nodes, PLAIN)
    }

    pub(crate) fn put_with(&mut self, name: &str, clock: u64, nodes: &[u64], terms: Terms) -> Page {
        let grant = self.grant_on(nodes, 1, terms).unwrap();
        let page = page(&grant, 0, name, clock);
        assert_eq!(self.attest(&grant, &page, nodes), Ok(Committed::Applied));
        page
    }

    /// Grants the load of a value, and returns the entry that commits it.
    pub(crate) fn begin_load(&mut self, name: &str) -> Option<(Grant, CommitEntry)> {
        let mut planned = self.shard.plan_load(META, LogTime(self.at), SPACE, &[key(name)], &LoadLimits::default())?;
        Some((self.try_grant(planned.command).unwrap(), planned.entries.remove(0)))
    }

    /// Like [`Cluster::begin_load`], for a move.
    pub(crate) fn begin_move(&mut self, name: &str) -> Option<(Grant, CommitEntry)> {
        let place = self.shard.place_of(SPACE, &key(name))?;
        let mut planned = self.shard.plan_move(META, LogTime(self.at), &[place], &BTreeSet::new(), &BTreeSet::new())?;
        Some((self.try_grant(planned.command).unwrap(), planned.entries.remove(0)))
    }

    /// The node's next report, still empty.
    pub(crate) fn report(&mut self, node: u64) -> Report {
        self.sequence += 1;
        Report {
            node: NodeId(node),
            incarnation: self.shard.region(region(node)).unwrap().incarnation,
            sequence: self.sequence,
            inventory: None,
            offered: Vec::new(),
            forgotten: Vec::new(),
            dropped: Vec::new(),
        }
    }

    pub(crate) fn send(&mut self, report: Report) -> Result<Vec<Verdict>, StaleReport> {
        self.tick(None);
        let unlogged = self.shard.answer_unlogged(&report);
        let DurableOutcome::Report(outcome) = self.command(DurableCommand::Report(report)) else { unreachable!() };
        assert!(unlogged.is_none_or(|answer| answer == outcome), "the unlogged answer predicts {outcome:?}");
        outcome
    }

    pub(crate) fn offer(&mut self, node: u64, page: &Page) -> Verdict {
        let report = Report { offered: vec![page.clone()], ..self.report(node) };
        self.send(report).unwrap()[0]
    }

    pub(crate) fn drop_page(&mut self, node: u64, page: &Page) {
        let report = Report { dropped: vec![page.name.clone()], ..self.report(node) };
        self.send(report).unwrap();
    }

    /// Acknowledges all of the node's orders, and returns them.
    pub(crate) fn obey(&mut self, node: u64) -> Vec<PageName> {
        let orders: Vec<PageName> = self.shard.orders(NodeId(node)).cloned().collect();
        let report = Report { forgotten: orders.clone(), ..self.report(node) };
        self.send(report).unwrap();
        orders
    }

    pub(crate) fn inventory_step(&mut self, node: u64, step: InventoryStep) {
        let report = Report { inventory: Some(step), ..self.report(node) };
        self.send(report).unwrap();
    }

    pub(crate) fn inventory(&mut self, node: u64, pages: &[&Page]) -> Vec<Verdict> {
        self.inventory_step(node, InventoryStep::Begin);
        let offered = pages.iter().copied().cloned().collect();
        let report = Report { inventory: Some(InventoryStep::End), offered, ..self.report(node) };
        self.send(report).unwrap()
    }

    /// Limits under which every node has room and none has grace.
    pub(crate) fn repair_limits(&self) -> RepairLimits {
        let room = (1..=self.nodes).map(|node| (NodeId(node), 1 << 30)).collect();
        RepairLimits { room, pages_max: 100, ..RepairLimits::default() }
    }

    /// A copy of `page` under the name of a new repair grant.
    pub(crate) fn renamed(&mut self, page: &Page) -> Page {
        let DurableOutcome::GrantRepair(grant) = self.command(DurableCommand::GrantRepair) else { unreachable!() };
        Page { name: PageName { grant, slot: SlotIndex(0), ..page.name.clone() }, content: page.content }
    }

    pub(crate) fn decide(&mut self, decision: OrphanDecision, id: impl Into<VersionId>) -> Result<(), OrphanRefusal> {
        let command = DurableCommand::DecideOrphans { decision, versions: vec![id.into()] };
        let DurableOutcome::DecideOrphans(outcomes) = self.command(command) else { unreachable!() };
        outcomes[0]
    }

    pub(crate) fn kill(&mut self, node: u64) {
        self.raise_incarnation(node, false);
    }

    pub(crate) fn restart(&mut self, node: u64) {
        self.raise_incarnation(node, true);
    }

    fn raise_incarnation(&mut self, node: u64, up: bool) {
        let (old, generation) = (*self.shard.region(region(node)).unwrap(), self.shard.generation());
        let incarnation = Incarnation::new(generation, old.incarnation.0.number + 1);
        self.follow(generation, [FeedChange::Region(RegionState { incarnation, up, ..old })]);
    }

    pub(crate) fn set_standing(&mut self, node: u64, standing: Standing, labels: Labels) {
        self.follow(self.shard.generation(), [FeedChange::Standing { node: NodeId(node), standing, labels }]);
    }

    pub(crate) fn evacuate(&mut self, node: u64) {
        self.set_standing(node, Standing::Draining, Labels::default());
        self.command(DurableCommand::Evacuate { node: NodeId(node) });
    }

    /// Starts the next generation from `backup`. All nodes register, but none has begun its inventory.
    pub(crate) fn restore(&mut self, backup: &[u8]) {
        self.restore_as(backup, Generation(self.shard.generation().0 + 1));
    }

    /// Like [`Cluster::restore`], in a generation that the cluster may have had before.
    pub(crate) fn restore_as(&mut self, backup: &[u8], generation: Generation) {
        self.shard = Shard::decode(backup).unwrap();
        self.follow(generation, [FeedChange::NewGeneration]);
        let (shard, lend) = (self.shard.id(), LendNumber::new(generation, 1));
        for node in 1..=self.nodes {
            self.restart(node);
            let lent =
                |index| FeedChange::Lent { extent: extent(node, index), shard, lend, region_bytes: REGION_BYTES };
            self.follow(generation, (0..EXTENTS).map(lent));
        }
    }

    fn follow(&mut self, generation: Generation, changes: impl IntoIterator<Item = FeedChange>) {
        let from = self.shard.feed_position();
        let numbers = (from.0.number + 1..).map(|number| FeedNumber::new(generation, number));
        let entries: Vec<_> = numbers.zip(changes).map(|(number, change)| FeedEntry { number, change }).collect();
        let to = entries.last().unwrap().number;
        assert_eq!(self.apply(ShardCommand::ApplyFeed(FeedSlice { from, entries, to })), ShardOutcome::Feed(Ok(to)));
    }

    pub(crate) fn locate(&self, name: &str) -> Located {
        self.shard.locate(SPACE, &key(name), &BTreeSet::new()).unwrap()
    }

    pub(crate) fn availability(&self, name: &str) -> Availability {
        self.locate(name).availability
    }

    /// The nodes with a confirmed page of the value.
    pub(crate) fn holders(&self, name: &str) -> Vec<u64> {
        self.locate(name).journaled.iter().filter(|copy| copy.available).map(|copy| copy.node.0).collect()
    }
}
