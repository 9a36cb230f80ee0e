//! Invariant checks for directory states and transitions.
//!
//! Decoding a snapshot checks its state. A `step` check compares the states before and after a log entry.

use super::{Directory, feed::Topic, namespaces::NamespaceEntry};
use crate::invariant::{Invariant, Violation};
use quarry_wire::{
    grant::Class,
    ids::{ExtentId, ExtentIndex, FeedNumber, NamespaceId},
    keyring::Keyring,
    limits::extent_bytes,
};

impl Directory {
    /// Checks the state invariants.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn check(&self) -> Result<(), Violation> {
        self.check_numbers()?;
        self.check_regions()?;
        self.check_stops()?;
        self.check_signatures()
    }

    fn check_numbers(&self) -> Result<(), Violation> {
        let index = self.index_of_state();
        let items = usize::from(self.cluster.is_some())
            + self.certificates.len()
            + usize::from(self.revocations.is_some())
            + self.nodes.len()
            + self.retired.len()
            + self.namespaces.len()
            + self.regions.len()
            + self.regions.values().filter(|stored| stored.record.is_some()).count()
            + self.extents.len();
        Violation::unless(index.all.len() == items, Invariant::IndexAgrees, || {
            "two changes share a number".to_owned()
        })?;
        Violation::unless(index == self.index, Invariant::IndexAgrees, || {
            "the feed index differs from the state".to_owned()
        })?;
        Violation::unless(self.memory == self.memory_of_state(), Invariant::IndexAgrees, || {
            "extents by region".to_owned()
        })?;
        let newest = self.index.all.last_key_value().map_or_else(FeedNumber::default, |(number, _)| *number);
        Violation::unless(newest <= self.last, Invariant::LogTimeMonotonic, || {
            format!("{newest} is above the last number {}", self.last)
        })?;
        let oldest = self.index.all.first_key_value();
        Violation::unless(
            oldest.is_none_or(|(number, _)| number.0.generation == self.generation()),
            Invariant::EpochsMonotonic,
            || format!("{oldest:?} was not renumbered in {}", self.generation()),
        )?;
        let generation = self.index.all.values().filter(|topic| **topic == Topic::Generation).count();
        Violation::unless(generation == usize::from(self.cluster.is_some()), Invariant::IndexAgrees, || {
            format!("{generation} generation entries in the feed")
        })?;
        self.check_members()?;
        Violation::unless(self.are_removals_valid(), Invariant::IndexAgrees, || format!("{:?}", self.removals))?;
        Violation::unless(self.are_heads_valid(), Invariant::IndexAgrees, || format!("{:?}", self.heads))?;
        for (id, NamespaceEntry { namespace, .. }) in &self.namespaces {
            let has_name = self.names.get(&namespace.name) == Some(id);
            // A namespace frees its name once its delete has finished.
            let is_name_right = if self.removals.gone.contains(id) { !has_name } else { has_name };
            let is_indexed = namespace.id == *id && is_name_right && *id <= self.namespace_last;
            Violation::unless(is_indexed, Invariant::IndexAgrees, || format!("the name index is wrong for {id}"))?;
        }
        for (id, _) in self.object_policies() {
            let is_durable =
                self.namespaces.get(&id).is_some_and(|it| it.namespace.policy.slab_class() == Class::Durable);
            Violation::unless(is_durable, Invariant::IndexAgrees, || format!("{id} has objects but is not durable"))?;
        }
        Violation::unless(
            self.names.len() + self.removals.gone.len() == self.namespaces.len(),
            Invariant::IndexAgrees,
            || "a name without a namespace".to_owned(),
        )
    }

    fn check_members(&self) -> Result<(), Violation> {
        let stored = [&self.members.done, &self.members.under_way];
        let numbers: Vec<_> = stored.into_iter().flatten().map(|change| change.number).collect();
        let grow = numbers.is_sorted_by(|one, other| one < other)
            && numbers.last().is_none_or(|last| *last <= self.members.last && last.generation == self.generation());
        Violation::unless(grow, Invariant::EpochsMonotonic, || {
            format!("membership change numbers are out of order: {numbers:?}")
        })?;
        let retired = self.regions.keys().map(|region| region.node).find(|node| self.is_retired(*node));
        Violation::unless(retired.is_none(), Invariant::EpochsMonotonic, || format!("{retired:?} is retired"))
    }

    fn check_regions(&self) -> Result<(), Violation> {
        let generation = self.generation();
        let mut extents = 0;
        for (id, stored) in &self.regions {
            let state = stored.state;
            let is_current = state.region == *id && state.incarnation.0.generation == generation && state.bytes > 0;
            Violation::unless(is_current, Invariant::EpochsMonotonic, || format!("{id} is in {}", state.incarnation))?;
            let whole = ExtentId { region: *id, index: ExtentIndex(0) }..=ExtentId {
                region: *id,
                index: ExtentIndex(u32::MAX),
            };
            let indexes = self.extents.range(whole).map(|(extent, _)| u64::from(extent.index.0));
            let has_all_extents = indexes.eq(0..state.bytes / extent_bytes(state.bytes));
            Violation::unless(has_all_extents, Invariant::NothingLeaks, || format!("{id} lacks an extent"))?;
            extents += state.bytes / extent_bytes(state.bytes);
            if let Some(record) = &stored.record {
                let statement = &record.signed.statement;
                let fits = statement.region == *id
                    && statement.incarnation == state.incarnation
                    && state.up
                    && statement.length == state.bytes;
                Violation::unless(fits, Invariant::EpochsMonotonic, || {
                    format!("the record of {id} does not match its incarnation")
                })?;
            }
        }
        Violation::unless(extents == self.extents.len() as u64, Invariant::NothingLeaks, || {
            "an extent has no region".to_owned()
        })?;
        for (id, lending) in &self.extents {
            let lent = lending.shard.is_none_or(|shard| {
                shard.0 > 0
                    && shard.0 <= self.shards()
                    && lending.lend.0.generation == generation
                    && lending.lend.0.number > 0
            });
            Violation::unless(lent, Invariant::NothingLeaks, || format!("the lending of {id}: {lending:?}"))?;
        }
        Ok(())
    }

    fn check_signatures(&self) -> Result<(), Violation> {
        let expected = self.keyring_of_state()?;
        let same = match (&expected, &self.keyring) {
            (None, None) => true,
            (Some(one), Some(other)) => {
                one.generation() == other.generation()
                    && one.revocation_number() == other.revocation_number()
                    && one.certificates().eq(other.certificates())
            }
            (None, Some(_)) | (Some(_), None) => false,
        };
        Violation::unless(same, Invariant::NothingUnsigned, || "the keyring differs from the certificates".to_owned())
    }

    /// Rebuilds the keyring, verifying every certificate and the revocation list again.
    pub(super) fn keyring_of_state(&self) -> Result<Option<Keyring>, Violation> {
        let unsigned = |what: &str, why: &dyn std::fmt::Display| Violation {
            invariant: Invariant::NothingUnsigned,
            detail: format!("{what}: {why}"),
        };
        let Some(cluster) = &self.cluster else {
            let nothing = self.certificates.is_empty() && self.revocations.is_none();
            Violation::unless(nothing, Invariant::NothingUnsigned, || {
                "signed statements exist without a root key".to_owned()
            })?;
            return Ok(None);
        };
        let mut keyring = Keyring::new(cluster.first.uuid, cluster.first.root).map_err(|why| unsigned("root", &why))?;
        keyring.see_generation(cluster.generation);
        for (serial, stored) in &self.certificates {
            keyring.admit(&stored.signed).map_err(|why| unsigned("certificate", &why))?;
            Violation::unless(stored.signed.statement.serial == *serial, Invariant::NothingUnsigned, || {
                serial.to_string()
            })?;
        }
        if let Some(list) = &self.revocations {
            keyring.revoke(&list.signed).map_err(|why| unsigned("revocations", &why))?;
        }
        Ok(Some(keyring))
    }

    /// Checks the invariants of the transition from `before` to this state.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn check_step(&self, before: &Self) -> Result<(), Violation> {
        Violation::unless(self.now >= before.now && self.last >= before.last, Invariant::LogTimeMonotonic, || {
            format!("{} after {}, {} after {}", self.now, before.now, self.last, before.last)
        })?;
        Violation::unless(
            self.generation() >= before.generation() && self.namespace_last >= before.namespace_last,
            Invariant::EpochsMonotonic,
            || "the generation or the last namespace ID decreased".to_owned(),
        )?;
        let is_deleted = |directory: &Self, id: &NamespaceId| directory.deleted_namespace(*id).is_some();
        let returned = before.namespaces.keys().find(|id| is_deleted(before, id) && !is_deleted(self, id));
        Violation::unless(returned.is_none(), Invariant::EpochsMonotonic, || format!("{returned:?} was deleted"))?;
        let stay_retired = before.retired.keys().all(|node| self.is_retired(*node));
        let is_change_kept = before.members.under_way.as_ref().is_none_or(|old| {
            let now = self.members.under_way.as_ref();
            now == Some(old) || now.is_none() || self.generation() > before.generation()
        });
        Violation::unless(
            stay_retired && is_change_kept && self.members.last >= before.members.last,
            Invariant::EpochsMonotonic,
            || "a retired node returned, or a membership change displaced another".to_owned(),
        )?;
        for (id, old) in before.regions.iter().filter(|(id, _)| !self.is_retired(id.node)) {
            let new = self.regions.get(id);
            let grows = new.is_some_and(|new| new.state.incarnation >= old.state.incarnation);
            Violation::unless(grows, Invariant::EpochsMonotonic, || format!("the incarnation of {id} decreased"))?;
            let records = new.and_then(|new| Some((new, new.record.as_ref()?, old.record.as_ref()?)));
            let grows = records.is_none_or(|(new, now, was)| {
                new.state.incarnation > old.state.incarnation
                    || now.signed.statement.epoch > was.signed.statement.epoch
                    || now.signed == was.signed
            });
            Violation::unless(grows, Invariant::EpochsMonotonic, || {
                format!("the record of {id} changed without a higher epoch")
            })?;
        }
        for (id, old) in before.extents.iter().filter(|(id, _)| !self.is_retired(id.region.node)) {
            let new = self.extents.get(id);
            let grows = new.is_some_and(|new| {
                new.lend > old.lend || new.lend == old.lend && (new.shard == old.shard || new.shard.is_none())
            });
            Violation::unless(grows, Invariant::EpochsMonotonic, || {
                format!("the lending of {id} changed without a higher lend number")
            })?;
        }
        Ok(())
    }
}
