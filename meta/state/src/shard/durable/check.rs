//! Invariant checks for durable values.
//!
//! Decoding a snapshot checks its state. A `step` check compares the states before and after a log entry.

use super::{Durable, catalog::Catalog};
use crate::{
    Invariant, Violation,
    shard::{Shard, ValueKey},
};
use quarry_wire::limits::COPIES_MAX;

impl Shard {
    pub(in crate::shard) fn check_durable(&self) -> Result<(), Violation> {
        let durable = &self.durable;
        if !durable.enabled {
            return Violation::unless(*durable == Durable::default(), Invariant::IndexAgrees, || {
                "a state of version 6 has durable values".to_owned()
            });
        }
        let mut recounted = Catalog::from(durable.catalog.values().clone());
        for put in durable.catalog.unuploaded.puts() {
            recounted.set_unuploaded(*put, true);
        }
        Violation::unless(recounted == durable.catalog, Invariant::IndexAgrees, || "catalog totals".to_owned())?;
        self.check_catalog()?;
        self.check_history()?;
        self.check_resident_values()?;
        for (id, pages) in &durable.orphans {
            let is_kept = !pages.is_empty() && pages.iter().all(|it| !self.is_ordered(it.copy.node, &it.name(id)));
            Violation::unless(is_kept, Invariant::DurableMeansDurable, || format!("the orphan {id:?} is not kept"))?;
        }
        for (id, write) in &durable.writes {
            let is_open =
                self.slabs.get(id).is_some_and(|it| it.phase.is_live() && it.slots.len() == write.settled.len());
            Violation::unless(is_open, Invariant::NothingLeaks, || format!("durable grant {id} is not open"))?;
            Violation::unless(!self.is_bulk(*id) || !self.slabs[id].has_copies(), Invariant::LeasesHold, || {
                format!("bulk grant {id} has a readable slot")
            })?;
        }
        Ok(())
    }

    fn check_catalog(&self) -> Result<(), Violation> {
        for (key, value) in self.durable.catalog.values() {
            let is_valid = self.is_durable(key.namespace)
                && key.key.shard(key.namespace, self.settings.shards) == self.id
                && (1..=COPIES_MAX).contains(&usize::from(value.wanted))
                && value.hold_end.is_none_or(|end| end >= self.now)
                && value.copies.is_sorted_by(|one, next| one.node < next.node);
            Violation::unless(is_valid, Invariant::DurableMeansDurable, || format!("{} is {value:?}", key.key))?;
            for copy in &value.copies {
                let name = value.page(key, copy).name;
                let is_kept = self.durable.holders.get(&copy.node).is_some_and(|holder| copy.round <= holder.round)
                    && !self.is_ordered(copy.node, &name);
                Violation::unless(is_kept, Invariant::DurableMeansDurable, || {
                    format!("{name} is listed, but {} does not keep it", copy.node)
                })?;
            }
        }
        Ok(())
    }

    /// Memory holds only the version that the catalog names.
    fn check_resident_values(&self) -> Result<(), Violation> {
        for (namespace, key, place) in self.values.iter().filter(|(namespace, ..)| self.is_durable(*namespace)) {
            let resident = self.resolved(place).map(|it| (it.version, it.payload_crc));
            let journaled = self.durable.catalog.get(&ValueKey::new(namespace, key.clone()));
            let current = journaled.map(|it| (it.version, it.content.payload_crc));
            Violation::unless(resident == current, Invariant::NoPartialCopies, || {
                format!("{key} is {resident:?} in memory and {current:?} in journals")
            })?;
        }
        Ok(())
    }

    /// *Nothing leaks*: when a value is removed, its holders are ordered to forget it.
    pub(in crate::shard) fn check_durable_step(&self, before: &Self) -> Result<(), Violation> {
        // A report in the same entry may have withdrawn the page.
        let last_report = |shard: &Self, node| shard.durable.holders.get(&node).map(|holder| holder.last_report);
        for (key, old) in before.durable.catalog.values() {
            for copy in old.copies.iter().filter(|it| last_report(self, it.node) == last_report(before, it.node)) {
                let name = old.page(key, copy).name;
                let (holds, invariant) = match self.value_of(&name) {
                    Some(new) => {
                        let has_new_holder = new.copies.iter().any(|it| old.copy_on(it.node).is_none());
                        let has_moved = has_new_holder && self.is_ordered(copy.node, &name);
                        (new.copies.contains(copy) || has_moved, Invariant::DurableMeansDurable)
                    }
                    // A new generation leaves the pages of open puts to the inventories.
                    None if self.generation != before.generation => continue,
                    None => (self.is_ordered(copy.node, &name), Invariant::NothingLeaks),
                };
                Violation::unless(holds, invariant, || format!("the shard lost track of {name} on {}", copy.node))?;
            }
        }
        Ok(())
    }
}
