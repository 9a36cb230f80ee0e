//! The production state machines and planner without Raft, which takes most of a simulation's processor time.

use crate::checks::Checks;
use quarry_meta::sim::{Done, Step};
use quarry_meta_state::{
    Directory, Entry, Shard,
    directory::{DirectoryCommand, DirectoryOutcome},
    shard::{
        GrantRequest, Settings, ShardCommand, ShardOutcome,
        durable::{DurableCommand, DurableOutcome, HistoryCommand, Report, StaleReport, Terms, Testimony, Verdict},
        plan::Bounds,
    },
};
use quarry_raft::{GroupId, LogIndex, sim};
use quarry_wire::{
    ids::{NodeId, ShardId},
    limits::HORIZON_AHEAD,
    units::LogTime,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
    sync::Arc,
    time::Duration,
};

pub(crate) const NODE: NodeId = NodeId(1);

/// A meta node that applies each command at once and never fails.
pub(crate) struct Unreplicated {
    pub(crate) directory: Directory,
    pub(crate) shards: BTreeMap<ShardId, Shard>,
    checks: Arc<Checks>,
    entries: u64,
}

impl Unreplicated {
    pub(crate) fn new(settings: Settings, checks: Arc<Checks>) -> Self {
        let shards = (1..=settings.shards).map(ShardId).map(|id| (id, Shard::newest(id, settings))).collect();
        Self { directory: Directory::newest(), shards, checks, entries: 0 }
    }

    /// Lends the free extents in turn, forwards the feed and advances log time. Shards sometimes lag behind the feed.
    pub(crate) fn tick(&mut self) {
        let ids: Vec<ShardId> = self.shards.keys().copied().collect();
        if self.shards.values().all(Shard::keeps_history) && sim::chance(10) {
            self.begin_branches();
        }
        let lendable = self.directory.unlent();
        let extents: Vec<_> = self.directory.extents().collect();
        for ((extent, owner, _), &shard) in extents.into_iter().zip(ids.iter().cycle()) {
            if owner.is_none() && lendable.contains_key(&extent.region.node) {
                self.apply_to_directory(DirectoryCommand::LendExtent { extent, shard });
            }
        }
        for id in ids {
            if !sim::chance(600) {
                continue;
            }
            let position = self.shards[&id].feed_position();
            if position < self.directory.feed_position() {
                self.apply(id, ShardCommand::ApplyFeed(self.directory.feed_since(position, usize::MAX)));
            } else if self.shards[&id].next_deadline().is_some_and(|at| at <= now()) {
                self.apply(id, ShardCommand::Tick { horizon: None });
            }
        }
    }

    /// Acts as a new leader of every shard.
    pub(crate) fn begin_branches(&mut self) {
        for id in Vec::from_iter(self.shards.keys().copied()) {
            self.apply(id, ShardCommand::History(HistoryCommand::Begin { id: sim::draw() }));
        }
    }

    pub(crate) fn apply_to_directory(&mut self, command: DirectoryCommand) -> Done<DirectoryOutcome> {
        Done { at: now(), outcome: self.directory.apply(now(), command) }
    }

    pub(crate) fn apply(&mut self, shard: ShardId, command: ShardCommand) -> Done<ShardOutcome> {
        let state = self.shards.get_mut(&shard).expect("a simulated client knows the shards");
        let before = state.clone();
        let outcome = state.apply(now(), command.clone());
        self.entries += 1;
        let step = Step {
            node: NODE,
            group: GroupId(shard.0),
            index: LogIndex(self.entries),
            entry: &Entry { at: now(), commands: vec![command] },
            before: &before,
            after: state,
            outcomes: slice::from_ref(&outcome),
        };
        // There is no other replica to compare a hash with.
        self.checks.shard_entry(&step, [0; 32]);
        Done { at: now(), outcome }
    }

    pub(crate) fn grant(
        &mut self,
        shard: ShardId,
        request: GrantRequest,
        terms: Terms,
        avoid: &BTreeSet<NodeId>,
    ) -> Done<ShardOutcome> {
        let bounds = Bounds { avoid: avoid.clone(), ..Bounds::default() };
        let state = &self.shards[&shard];
        let mut planner = state.planner_within(now(), &bounds);
        let planned = if state.is_durable(request.namespace) {
            planner.grant_durable(NODE, request, terms)
        } else {
            planner.grant(NODE, request)
        };
        match planned {
            Ok(command) => self.apply(shard, command),
            Err(refusal) => Done { at: now(), outcome: ShardOutcome::Grant(Err(refusal)) },
        }
    }

    pub(crate) fn report(
        &mut self,
        shard: ShardId,
        report: Report,
        testimony: Option<Testimony>,
    ) -> Result<Vec<Verdict>, StaleReport> {
        let state = &self.shards[&shard];
        let stray = report.offered.iter().map(|it| &it.name).find(|name| state.is_stray(report.node, name)).cloned();
        if let Some(testimony) = testimony.map(|it| Testimony { stray, ..it }).filter(|it| state.must_judge(it)) {
            self.apply(shard, ShardCommand::History(HistoryCommand::Judge(Box::new(testimony))));
        }
        if let Some(answer) = self.shards[&shard].answer_unlogged(&report) {
            return answer;
        }
        match self.apply(shard, ShardCommand::Durable(DurableCommand::Report(report))).outcome {
            ShardOutcome::Durable(DurableOutcome::Report(answer)) => answer,
            other => panic!("a report was answered with {other:?}"),
        }
    }

    /// The shard, with a horizon that covers `lease`.
    pub(crate) fn leased(&mut self, shard: ShardId, lease: Duration) -> &Shard {
        if self.shards[&shard].horizon().since(now()) < lease {
            self.apply(shard, ShardCommand::Tick { horizon: Some(now().after(HORIZON_AHEAD)) });
        }
        &self.shards[&shard]
    }
}

fn now() -> LogTime {
    LogTime(u64::try_from(sim::now().as_millis()).unwrap_or(u64::MAX))
}
