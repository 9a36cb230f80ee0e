//! The shard's commands, apart from reports.

use super::{
    LEAST, NAMES, NODES, Name, Names, Version,
    holder::{Holder, Phase},
    scenario::{Mutant, Scenario},
};
use crate::{require, set::Set};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Shard {
    pub(super) names: Names,
    pub(super) holders: [Holder; NODES],
    pub(super) current: Option<Version>,
    /// The version that readers find in memory.
    pub(super) resident: Option<Version>,
    /// The version under an open move or load grant.
    pub(super) moving: Option<Version>,
    /// For each copy that a move makes, the node that gives up its own. Only the leader knows it.
    pub(super) move_sources: [Option<u8>; NAMES],
    /// The object whose pages are being written.
    pub(super) session: Option<Version>,
    /// The writes whose commit was applied.
    pub(super) applied: Set,
    /// The writes that can no longer be applied.
    pub(super) refused: Set,
    /// The names granted before the restore.
    pub(super) foreign: Set,
    /// The foreign names of versions that were removed before every node had recovered.
    pub(super) removed: Set,
    /// For the invariants only: the versions removed in this generation.
    pub(super) ended: Set,
}

impl Shard {
    /// Whether the shard lists the pages of `version` as copies.
    pub(super) fn is_live(&self, version: Version) -> bool {
        [self.current, self.session].contains(&Some(version))
    }

    /// The nodes whose copy of a page counts towards the wanted number.
    pub(super) fn counted(&self, name: Name) -> Set {
        self.holding(name, |holder| if holder.evacuating { Set::EMPTY } else { holder.confirmed })
    }

    /// The nodes that have an alias of `name` among their `pages`.
    pub(super) fn holding(&self, name: Name, pages: impl Fn(&Holder) -> Set) -> Set {
        let aliases = self.names.aliases(name);
        (0..NODES).filter(|node| pages(&self.holders[*node]).intersects(aliases)).collect()
    }

    pub(super) fn grant(&mut self, scenario: &Scenario, name: Name) -> Option<()> {
        let write = &scenario.writes[name];
        require(self.names.0.iter().position(Option::is_none) == Some(name))?;
        require(scenario.first_attempt(name).is_none_or(|first| self.refused.contains(first)))?;
        let version = write.content.version;
        if scenario.is_object(version) {
            require(self.session.is_some() || self.names.of_version(version).is_empty())?;
            self.session = Some(version);
        }
        self.names.0[name] = Some(write.content);
        for &node in write.holders {
            let holder = &mut self.holders[node];
            require(matches!(holder.phase, Phase::Recovered | Phase::Recovering) && !holder.evacuating)?;
            holder.awaited |= Set::of(name);
        }
        Some(())
    }

    /// Applies a commit with the attestations of `nodes`, whose slots are all awaited.
    pub(super) fn publish(&mut self, scenario: &Scenario, name: Name, nodes: Set) {
        let version = self.names.content(name).version;
        if !self.applied.contains(name) {
            let least = if scenario.has(Mutant::CommitsWithOneCopy) { 1 } else { LEAST };
            if nodes.iter().count() < least || self.current >= Some(version) {
                return self.close(name);
            }
            self.applied |= Set::of(name);
            if !scenario.is_object(version) {
                self.replace(scenario, Some(version));
                self.resident = Some(version);
            }
        }
        for node in nodes.iter() {
            self.holders[node].awaited -= Set::of(name);
            if self.is_live(version) && !self.holders[node].copies.intersects(self.names.aliases(name)) {
                self.holders[node].list_copy(name);
            }
        }
    }

    pub(super) fn close(&mut self, name: Name) {
        self.refused |= Set::of(name) - self.applied;
        self.holders.iter_mut().for_each(|holder| holder.awaited -= Set::of(name));
    }

    pub(super) fn publish_object(&mut self, scenario: &Scenario) -> Option<()> {
        let version = self.session.take().filter(|version| self.current < Some(*version))?;
        let pages = |it: &Holder| if scenario.has(Mutant::ObjectCountsDoubted) { it.copies } else { it.confirmed };
        for number in 0..2 {
            let name = self.names.matching(|it| it.version == version && it.number == number).iter().next()?;
            require(self.holding(name, pages).iter().count() >= LEAST)?;
        }
        self.replace(scenario, Some(version));
        Some(())
    }

    pub(super) fn replace(&mut self, scenario: &Scenario, new: Option<Version>) {
        self.resident = None;
        if let Some(old) = std::mem::replace(&mut self.current, new) {
            self.remove(scenario, old);
        }
    }

    /// Releases the pages of a value, a session or an orphan.
    pub(super) fn remove(&mut self, scenario: &Scenario, version: Version) {
        let names = self.names.of_version(version);
        for holder in &mut self.holders {
            if scenario.has(Mutant::RemovalOrdersNothing) {
                holder.unlist(names);
            }
            holder.order(holder.listed() & names);
        }
        self.ended |= Set::of(version.into());
        if !scenario.has(Mutant::RestoreForgetsRemovals) {
            self.removed |= names & self.foreign;
        }
        self.forget_removed_if_all_recovered();
    }

    pub(super) fn forget_removed_if_all_recovered(&mut self) {
        if self.holders.iter().all(|holder| holder.phase == Phase::Recovered) {
            self.removed = Set::EMPTY;
        }
    }

    /// Names a new copy of the page `source` for `target`. The shard keeps no record of the repair.
    pub(super) fn grant_repair(&mut self, scenario: &Scenario, source: Name, target: usize) -> Option<Name> {
        let (content, holder) = (self.names.0[source]?, self.holders[target]);
        require(self.is_live(content.version) && self.counted(source).iter().count() < scenario.wanted)?;
        require(!self.holding(source, |it| it.confirmed).is_empty())?;
        require(holder.phase == Phase::Recovered && !holder.evacuating)?;
        require(!holder.copies.intersects(self.names.aliases(source)))?;
        let name = (scenario.writes.len()..).find(|name| self.names.0[*name].is_none())?;
        self.names.0[name] = Some(content);
        Some(name)
    }

    /// Names a copy of `page` that is to replace the one on `source`. Safety must not depend on the planner.
    pub(super) fn grant_page_move(
        &mut self,
        scenario: &Scenario,
        page: Name,
        source: usize,
        target: usize,
    ) -> Option<Name> {
        let content = self.names.0[page]?;
        require(self.is_live(content.version) && source != target)?;
        let name = (scenario.writes.len()..).find(|name| self.names.0[*name].is_none())?;
        (self.names.0[name], self.move_sources[name]) = (Some(content), u8::try_from(source).ok());
        Some(name)
    }

    /// Commits a move or a load. It changes memory only.
    pub(super) fn commit_move(&mut self, scenario: &Scenario) -> Option<()> {
        let version = self.moving.take()?;
        if self.current == Some(version) || scenario.has(Mutant::MoveIgnoresVersion) {
            self.resident = Some(version);
        }
        if scenario.has(Mutant::MoveRenamesPages) {
            self.holders.iter_mut().for_each(|holder| holder.unlist(holder.copies));
        }
        Some(())
    }

    /// Whether `node` can receive no page, and the values with one there have their wanted copies elsewhere.
    pub(super) fn is_evacuated(&self, scenario: &Scenario, node: usize) -> bool {
        let Holder { evacuating, awaited, copies, .. } = self.holders[node];
        let is_fenced = evacuating || scenario.has(Mutant::CountsWithoutDrain) && copies.is_empty();
        is_fenced
            && awaited.is_empty()
            && copies.iter().all(|name| self.counted(name).iter().count() >= scenario.wanted)
    }

    /// Turns a backup into the shard of the next generation, in which all `names` granted so far are foreign.
    pub(super) fn restored(mut self, scenario: &Scenario, names: Names) -> Self {
        let session = self.session.take_if(|_| !scenario.has(Mutant::RestoreKeepsSession));
        for holder in &mut self.holders[..scenario.nodes] {
            holder.doubt(Phase::Down);
            holder.unlist(names.matching(|content| Some(content.version) == session));
        }
        let Self { holders, current, session, .. } = self;
        Self { names, holders, current, session, foreign: names.matching(|_| true), ..Self::default() }
    }

    /// The version of `name`, if it is an orphan.
    pub(super) fn orphan(&self, name: Name) -> Option<Version> {
        let version = self.names.0[name]?.version;
        self.holders.iter().any(|it| it.orphans.intersects(self.names.of_version(version))).then_some(version)
    }

    pub(super) fn adopt(&mut self, scenario: &Scenario, name: Name) -> Option<()> {
        let version = self.orphan(name).filter(|it| self.current < Some(*it) && !scenario.is_object(*it))?;
        self.replace(scenario, Some(version));
        for holder in &mut self.holders {
            let pages = holder.orphans & self.names.aliases(name);
            let newest = pages.iter().max_by_key(|it| (holder.in_round.contains(*it), holder.confirmed.contains(*it)));
            holder.copies |= Set::from_iter(newest);
            holder.orphans -= pages;
            holder.order(pages - holder.copies);
        }
        Some(())
    }
}
