//! The shard, the nodes and the messages between them.

use super::{
    NODES, Name,
    holder::{Holder, Phase},
    node::Node,
    reports::Report,
    scenario::{Event, Mutant, Scenario},
    shard::Shard,
};
use crate::{Model, require, set::Set};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Cluster {
    pub(super) shard: Shard,
    backup: Option<Shard>,
    pub(super) nodes: [Node; NODES],
    /// The nodes that see an empty folder instead of their disk.
    unmounted: Set,
    /// The attestations in flight that would still count.
    attested: [Set; NODES],
    /// Each node's report that timed out, while its incarnation and sequence number would still be accepted.
    delayed: [Option<Report>; NODES],
    /// The positions of the scenario's events that have happened.
    pub(super) happened: Set,
    /// The versions that were acknowledged to a client and not removed on purpose since.
    pub(super) acknowledged: Set,
    /// The transition invariant that a step violated, if any.
    pub(super) misstep: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Grant(Name),
    Publish(Name, Set),
    Expire(Name),
    PublishObject,
    AbortObject,
    Delete,
    GrantMove,
    CommitMove,
    /// Every copy in memory is evicted or damaged.
    LoseMemory,
    BackUp,
    Restore,
    Adopt(Name),
    Discard(Name),
    At(usize, NodeAction),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum NodeAction {
    Append(Name),
    Sync,
    Forget(Name),
    /// The node sends a report and receives the reply.
    Exchange(Report),
    /// The node sends a report and stops waiting for the reply.
    TimeOut(Report),
    DeliverLate,
    ScheduleInventory,
    /// The node fetches a copy of this page from another holder.
    Repair(Name),
    /// The node fetches a copy of this page to replace the one on the given node.
    MovePage(Name, usize),
    Damage(Name),
    Crash,
    CutPower,
    /// The disk is gone, and an administrator says so.
    LoseDisk,
    Unmount,
    Mount,
    DeclareDead,
    Register,
    Evacuate,
    /// The directory's leader counts the copies that depend on the node.
    Count,
    Decommission,
}

impl Action {
    const fn event(self) -> Option<Event> {
        Some(match self {
            Self::Delete => Event::Delete,
            Self::GrantMove => Event::Move,
            Self::LoseMemory => Event::MemoryLoss,
            Self::BackUp => Event::Restore,
            Self::Adopt(_) | Self::Discard(_) => Event::OrphanDecision,
            Self::At(_, NodeAction::TimeOut(_)) => Event::Timeout,
            Self::At(_, NodeAction::ScheduleInventory) => Event::DailyInventory,
            Self::At(_, NodeAction::Repair(_)) => Event::Repair,
            Self::At(_, NodeAction::MovePage(..)) => Event::PageMove,
            Self::At(_, NodeAction::Unmount) => Event::DiskAbsence,
            Self::At(_, NodeAction::Damage(_)) => Event::Damage,
            Self::At(_, NodeAction::Crash) => Event::Crash,
            Self::At(_, NodeAction::CutPower) => Event::PowerCut,
            Self::At(_, NodeAction::LoseDisk) => Event::DiskLoss,
            Self::At(_, NodeAction::DeclareDead) => Event::Death,
            Self::At(_, NodeAction::Evacuate) => Event::Evacuation,
            _ => return None,
        })
    }
}

impl Model for Scenario {
    type State = Cluster;
    type Action = Action;

    fn initial(&self) -> Cluster {
        if !self.starts_committed {
            return Cluster::default();
        }
        let holders = || self.writes[0].holders.iter().copied();
        let everywhere = |action| holders().map(move |node| Action::At(node, action));
        let sound = Self { mutant: None, syncs_apart: false, ..*self };
        std::iter::once(Action::Grant(0))
            .chain(everywhere(NodeAction::Append(0)))
            .chain([Action::Publish(0, holders().collect())])
            .chain(everywhere(NodeAction::Exchange(Report::Offer(0))))
            .try_fold(Cluster::default(), |cluster, action| sound.step(&cluster, action))
            .expect("a put without faults succeeds")
    }

    fn actions(&self) -> Vec<Action> {
        use {Action::*, NodeAction::*};
        let writes = 0..self.writes.len();
        let copies = self.events.iter().filter(|event| matches!(event, Event::Repair | Event::PageMove));
        let names = 0..writes.end + copies.count();
        let reports = names.clone().flat_map(|it| [Report::Offer(it), Report::Forgotten(it), Report::Dropped(it)]);
        let mut local = vec![Sync, DeliverLate, ScheduleInventory, Register, Evacuate, Count, Decommission];
        local.extend([Crash, CutPower, LoseDisk, Unmount, Mount, DeclareDead]);
        local.extend(reports.chain([Report::Begin, Report::End]).flat_map(|it| [Exchange(it), TimeOut(it)]));
        local.extend(names.flat_map(|name| [Append(name), Forget(name), Damage(name)]));
        local.extend(writes.clone().map(Repair));
        local.extend(writes.clone().flat_map(|name| (0..self.nodes).map(move |source| MovePage(name, source))));
        let mut all = vec![PublishObject, AbortObject, Delete, GrantMove, CommitMove, LoseMemory, BackUp, Restore];
        all.extend(writes.clone().flat_map(|name| [Grant(name), Expire(name), Adopt(name), Discard(name)]));
        all.extend(writes.flat_map(|name| Set::subsets(self.nodes).map(move |nodes| Publish(name, nodes))));
        all.extend((0..self.nodes).flat_map(|node| local.iter().map(move |action| At(node, *action))));
        all.retain(|action| action.event().is_none_or(|event| self.events.contains(&event)));
        all
    }

    fn step(&self, before: &Cluster, action: Action) -> Option<Cluster> {
        let mut cluster = *before;
        if let Some(event) = action.event() {
            let unused = (0..self.events.len()).find(|it| self.events[*it] == event && !before.happened.contains(*it));
            cluster.happened |= Set::of(unused?);
        }
        cluster.apply(self, action)?;
        for (attested, holder) in cluster.attested.iter_mut().zip(cluster.shard.holders) {
            *attested = *attested & holder.awaited;
        }
        cluster.observe(self, before, action);
        Some(cluster)
    }

    fn violation(&self, cluster: &Cluster) -> Option<&'static str> {
        cluster.violation(self)
    }
}

impl Cluster {
    fn apply(&mut self, scenario: &Scenario, action: Action) -> Option<()> {
        let shard = &mut self.shard;
        match action {
            Action::Grant(name) => {
                shard.grant(scenario, name)?;
                for &node in scenario.writes[name].holders {
                    require(!self.nodes[node].unregistered)?;
                    self.nodes[node].armed |= Set::of(name);
                }
            }
            Action::Publish(name, nodes) => {
                require(nodes.iter().all(|node| self.attested[node].contains(name)))?;
                shard.publish(scenario, name, nodes);
            }
            Action::Expire(name) => {
                require(shard.holders.iter().any(|holder| holder.awaited.contains(name)))?;
                shard.close(name);
            }
            Action::PublishObject => shard.publish_object(scenario)?,
            Action::AbortObject => shard.session.take().map(|version| shard.remove(scenario, version))?,
            Action::Delete => shard.current.map(|_| shard.replace(scenario, None))?,
            Action::GrantMove => shard.moving = Some(shard.current?),
            Action::CommitMove => shard.commit_move(scenario)?,
            Action::LoseMemory if scenario.has(Mutant::MemoryLossRemovesValue) => shard.replace(scenario, None),
            Action::LoseMemory => shard.resident = None,
            Action::BackUp => self.backup = Some(*shard),
            Action::Restore => {
                *shard = self.backup.take()?.restored(scenario, shard.names);
                self.nodes[..scenario.nodes].iter_mut().for_each(|node| *node = node.crashed());
                self.delayed = [None; NODES];
            }
            Action::Adopt(name) => shard.adopt(scenario, name)?,
            Action::Discard(name) => shard.remove(scenario, shard.orphan(name)?),
            Action::At(at, action) => {
                require(shard.holders[at].phase != Phase::Decommissioned)?;
                self.apply_at(scenario, at, action)?;
                if !scenario.syncs_apart {
                    self.attested[at] |= self.nodes[at].sync();
                }
            }
        }
        Some(())
    }

    fn apply_at(&mut self, scenario: &Scenario, at: usize, action: NodeAction) -> Option<()> {
        let (shard, node) = (&mut self.shard, &mut self.nodes[at]);
        match action {
            NodeAction::Append(name) => {
                node.append(scenario, &shard.names, name)?;
                if scenario.has(Mutant::AttestsBeforeSync) {
                    self.attested[at] |= Set::of(name);
                }
            }
            NodeAction::Sync if scenario.syncs_apart => self.attested[at] |= node.sync(),
            NodeAction::Sync => return None,
            NodeAction::Forget(name) => {
                require(shard.holders[at].orders.contains(name) && !node.unregistered)?;
                let by_version = scenario.has(Mutant::OrdersNameVersions);
                node.forget(if by_version { shard.names.aliases(name) } else { Set::of(name) });
            }
            NodeAction::Exchange(report) => self.exchange(scenario, at, report)?,
            NodeAction::TimeOut(report) => self.delayed[at] = Some(node.may_send(scenario, report).then_some(report)?),
            NodeAction::DeliverLate => _ = shard.apply_report(scenario, at, self.delayed[at].take()?),
            NodeAction::ScheduleInventory => node.schedule_inventory(scenario),
            NodeAction::Repair(source) => {
                require(!node.unregistered)?;
                node.armed |= Set::of(shard.grant_repair(scenario, source, at)?);
                require(self.nodes.iter().any(|other| other.synced.intersects(shard.names.aliases(source))))?;
            }
            NodeAction::MovePage(name, source) => {
                require(!node.unregistered)?;
                node.armed |= Set::of(shard.grant_page_move(scenario, name, source, at)?);
                require(self.nodes[source].synced.intersects(shard.names.aliases(name)))?;
            }
            NodeAction::Damage(name) => node.damage(name)?,
            NodeAction::Crash => *node = node.crashed(),
            NodeAction::CutPower => *node = node.without_power(),
            NodeAction::LoseDisk => (*node, self.unmounted) = (Node::wiped(), self.unmounted - Set::of(at)),
            NodeAction::Unmount => (*node, self.unmounted) = (node.without_power(), self.unmounted | Set::of(at)),
            NodeAction::Mount => self.unmounted.take(at)?,
            NodeAction::DeclareDead => {
                node.unregistered = true;
                self.raise_incarnation(scenario, at, Phase::Down);
            }
            NodeAction::Register => {
                require(node.unregistered)?;
                if self.unmounted.take(at).is_some() {
                    require(shard.holders[at].listed().is_empty() || scenario.has(Mutant::EmptyFolderRegisters))?;
                    *node = Node::wiped();
                }
                node.register(scenario);
                self.raise_incarnation(scenario, at, Phase::Recovering);
            }
            NodeAction::Evacuate => shard.holders[at].evacuating = true,
            NodeAction::Count => {
                require(shard.is_evacuated(scenario, at))?;
                shard.holders[at].dispensable = true;
            }
            NodeAction::Decommission => {
                require(shard.holders[at].dispensable)?;
                shard.holders[at] = Holder { phase: Phase::Decommissioned, ..Holder::default() };
                (*node, self.delayed[at]) = (Node::default(), None);
            }
        }
        Some(())
    }

    fn exchange(&mut self, scenario: &Scenario, at: usize, report: Report) -> Option<()> {
        require(self.nodes[at].may_send(scenario, report))?;
        let before = self.shard;
        let is_final = self.shard.apply_report(scenario, at, report);
        self.nodes[at].take_reply(scenario, report, is_final);
        // An offer that changes nothing gets no log entry, so the shard does not record its sequence number.
        let is_logged = !matches!(report, Report::Offer(_)) || self.shard != before;
        if is_logged && !scenario.has(Mutant::IgnoresSequence) {
            self.delayed[at] = None;
        }
        Some(())
    }

    fn raise_incarnation(&mut self, scenario: &Scenario, at: usize, phase: Phase) {
        let holder = &mut self.shard.holders[at];
        holder.doubt(phase);
        if scenario.has(Mutant::RestartKeepsConfirmations) {
            holder.confirmed = holder.copies;
        }
        if !scenario.has(Mutant::IgnoresIncarnation) {
            self.delayed[at] = None;
        }
    }
}
