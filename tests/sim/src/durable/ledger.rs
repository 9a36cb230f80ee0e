//! The pages that each journal has acknowledged, and those that injected faults have destroyed.
//!
//! Three rules about every log entry imply *Durable means durable*: a version commits with enough copies, every listed
//! copy is on disk, and the shard gives up an intact copy only if enough others remain. Only an injected fault that hit
//! the very page excuses its absence.

use crate::client::NAMESPACE;
use quarry_meta_state::{Shard, shard::durable::Located};
use quarry_wire::{ids::NodeId, page::PageName, version::Version};
use std::collections::{BTreeMap, BTreeSet};

/// The true contents of all journals.
#[derive(Default)]
pub(crate) struct Ledger(BTreeMap<NodeId, Pages>);

/// The true contents of one journal.
#[derive(Clone, Default)]
pub(super) struct Pages {
    /// Synced pages that the node has not begun to forget.
    pub(super) intact: BTreeSet<PageName>,
    /// Intact pages on a disk that is not mounted.
    pub(super) absent: BTreeSet<PageName>,
    /// Pages that a flipped bit or the loss of the disk has hit.
    pub(super) destroyed: BTreeSet<PageName>,
}

impl Pages {
    fn is_on_disk(&self, name: &PageName) -> bool {
        self.intact.contains(name) || self.absent.contains(name)
    }
}

impl Ledger {
    pub(super) fn of(&mut self, node: NodeId) -> &mut Pages {
        self.0.entry(node).or_default()
    }

    /// Whether faults have destroyed a page of `version`, and no other is left.
    pub(super) fn is_destroyed(&self, version: Version) -> bool {
        let has = |names: &BTreeSet<PageName>| names.iter().any(|name| name.version == version);
        self.0.values().any(|pages| has(&pages.destroyed)) && !self.0.values().any(|pages| has(&pages.intact))
    }

    /// Checks an entry when the first replica applies it, which is before any data node can act on it.
    pub(crate) fn check_entry(&mut self, before: &Shard, after: &Shard) -> Result<(), String> {
        for listed in after.list(NAMESPACE, &[], None) {
            let locate = |state: &Shard| state.locate(NAMESPACE, listed.key, &BTreeSet::new());
            let Some(value) = locate(after) else { continue };
            self.check_listed(&value)?;
            match locate(before).filter(|old| old.version == value.version) {
                Some(old) => self.check_unlisted(&old, &value)?,
                None if value.journaled.len() < usize::from(value.wanted.min(2)) => {
                    return Err(format!("{} commits with too few copies: {value:?}", listed.key));
                }
                None => {}
            }
        }
        Ok(())
    }

    fn check_listed(&mut self, value: &Located) -> Result<(), String> {
        for copy in &value.journaled {
            let pages = self.of(copy.node);
            if !pages.is_on_disk(&copy.name) && !pages.destroyed.contains(&copy.name) {
                return Err(format!("{} is listed, but is not on the disk of {}", copy.name, copy.node));
            }
        }
        Ok(())
    }

    fn check_unlisted(&mut self, old: &Located, new: &Located) -> Result<(), String> {
        for copy in old.journaled.iter().filter(|copy| new.journaled.iter().all(|it| it.node != copy.node)) {
            if new.journaled.len() < usize::from(new.wanted) && self.of(copy.node).is_on_disk(&copy.name) {
                return Err(format!("{} on {} is intact and needed, but no longer listed", copy.name, copy.node));
            }
        }
        Ok(())
    }
}
