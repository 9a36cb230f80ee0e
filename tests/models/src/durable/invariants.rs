//! What must hold in every state and for every step.

use super::{
    LEAST, Name, Version,
    cluster::{Action, Cluster},
    scenario::{Event, Scenario},
};
use crate::set::Set;

pub(super) const LOST: &str = "an acknowledged page lacks more copies than disk faults have destroyed";
pub(super) const RESURRECTED: &str = "a removed version is readable or up for adoption";
pub(super) const PHANTOM: &str = "the shard counts a page that its holder does not have";
pub(super) const LEAKED: &str = "an idle node holds a page that the shard neither lists nor has ordered forgotten";
pub(super) const UNCONFIRMED: &str = "a version was acknowledged with too few confirmed copies";
pub(super) const NEEDED: &str = "a copy was ordered forgotten although its value lacks copies";

impl Cluster {
    /// Records what clients learn from a step, and checks the step.
    pub(super) fn observe(&mut self, scenario: &Scenario, before: &Self, action: Action) {
        let shard = &self.shard;
        let current = shard.names.matching(|content| Some(content.version) == shard.current);
        let is_write = matches!(action, Action::Publish(..) | Action::PublishObject);
        if is_write || matches!(action, Action::Delete | Action::Adopt(_) | Action::Discard(_)) {
            self.acknowledged -= shard.ended - before.shard.ended;
        }
        if is_write && shard.current != before.shard.current {
            self.acknowledged |= shard.current.into_iter().map(usize::from).collect();
            if current.iter().any(|name| shard.holding(name, |it| it.confirmed).iter().count() < LEAST) {
                self.misstep = Some(UNCONFIRMED);
            }
        }
        for (holder, old) in shard.holders.iter().zip(&before.shard.holders) {
            let is_needed = |name| {
                shard.counted(name).iter().count() < scenario.wanted
                    && !holder.copies.intersects(shard.names.aliases(name))
            };
            if !matches!(action, Action::Restore) && ((holder.orders - old.orders) & current).iter().any(is_needed) {
                self.misstep = Some(NEEDED);
            }
        }
    }

    pub(super) fn violation(&self, scenario: &Scenario) -> Option<&'static str> {
        let acknowledged = self.shard.names.matching(|content| self.acknowledged.contains(content.version.into()));
        let is_disk_fault = |event: &usize| matches!(scenario.events[*event], Event::DiskLoss | Event::Damage);
        let disk_faults = self.happened.iter().filter(is_disk_fault).count();
        if acknowledged.iter().any(|name| self.copies_on_disk(name) + disk_faults < LEAST) {
            return Some(LOST);
        }
        if self.visible_versions().any(|version| self.shard.ended.contains(version.into())) {
            return Some(RESURRECTED);
        }
        for (node, holder) in self.nodes.iter().zip(&self.shard.holders).filter(|(node, _)| !node.unregistered) {
            let believed = if node.is_idle() { holder.listed() } else { holder.confirmed };
            if !(believed - node.accounted()).is_empty() {
                return Some(PHANTOM);
            }
            if node.is_idle() && node.synced - holder.listed() - holder.orders - holder.awaited != Set::EMPTY {
                return Some(LEAKED);
            }
        }
        self.misstep
    }

    fn copies_on_disk(&self, name: Name) -> usize {
        self.nodes.iter().filter(|node| node.synced.intersects(self.shard.names.aliases(name))).count()
    }

    fn visible_versions(&self) -> impl Iterator<Item = Version> {
        let shard = &self.shard;
        let orphans = shard.holders.iter().flat_map(|holder| holder.orphans.iter());
        orphans.map(|name| shard.names.content(name).version).chain(shard.current).chain(shard.resident)
    }
}
