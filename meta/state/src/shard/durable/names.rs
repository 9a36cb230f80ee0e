//! Decides whether an orphan was written to the namespace that has its number now.
//!
//! Pages name their namespace by number, and another history may have given that number to another namespace. Data
//! nodes therefore store the names with their position, and the shard remembers the names from histories that it lacks.

use crate::{directory::namespaces::floor_of, shard::Shard};
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, NodeId},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum names that accompany a position, so that they fit in a log entry.
pub const NAMES_MAX: usize = 128;
/// Maximum names that a shard remembers.
const FORMER_NAMES_MAX: usize = 4096;

/// The namespace that the orphans with one number were written to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WrittenTo {
    /// The namespace that has the number now.
    Same,
    /// A namespace of this name. If it exists now, it has another number.
    Named(String),
    /// No node has stored the name, or the number has had several.
    Unknown,
}

/// Names by number. An empty name stands for an unknown one, or for several.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct FormerNames(BTreeMap<NamespaceId, String>);

impl FormerNames {
    pub(super) fn merge(&mut self, names: &BTreeMap<NamespaceId, String>) {
        for (id, name) in names {
            if self.0.len() < FORMER_NAMES_MAX || self.0.contains_key(id) {
                self.add(*id, name);
            }
        }
    }

    fn add(&mut self, id: NamespaceId, name: &str) {
        let known = self.0.entry(id).or_insert_with(|| name.to_owned());
        if known != name {
            known.clear();
        }
    }
}

impl Shard {
    /// The names of the newest namespaces whose pages a journal may hold. A name is empty if it is ambiguous.
    #[must_use]
    pub fn namespace_names(&self) -> BTreeMap<NamespaceId, String> {
        let mut names = self.history.former_names.clone();
        for namespace in
            self.namespaces.values().filter(|it| it.policy.slab_class() == Class::Durable && !self.is_deleted(it.id))
        {
            names.add(namespace.id, &namespace.name);
        }
        names.0.into_iter().rev().take(NAMES_MAX).collect()
    }

    /// The namespace that the orphans with this number were written to.
    #[must_use]
    pub fn written_to(&self, id: NamespaceId) -> WrittenTo {
        match self.history.former_names.0.get(&id) {
            None if self.is_inherited(id) => WrittenTo::Same,
            Some(name) if self.namespaces.get(&id).is_some_and(|it| it.name == *name) => WrittenTo::Same,
            Some(name) if !name.is_empty() => WrittenTo::Named(name.clone()),
            Some(_) | None => WrittenTo::Unknown,
        }
    }

    /// Whether the namespace comes from a backup, and thus predates every history that continued from it.
    fn is_inherited(&self, id: NamespaceId) -> bool {
        self.is_restored() && id.0 <= floor_of(self.generation) && self.namespaces.contains_key(&id)
    }

    /// Makes the name of `id` unknown, unless the backup or `node`, which offers a new orphan, vouches for it.
    pub(super) fn doubt_name(&mut self, node: NodeId, id: NamespaceId) {
        let history = &self.history;
        let is_told = history.judged.contains_key(&node) && history.former_names.0.contains_key(&id);
        let is_vouched = is_told || self.is_inherited(id) && self.written_to(id) == WrittenTo::Same;
        if self.keeps_history() && !is_vouched {
            self.history.former_names.merge(&BTreeMap::from([(id, String::new())]));
        }
    }

    /// Forgets the former names once no journal can hold an undecided page of another history.
    pub(super) fn forget_names_if_decided(&mut self) {
        if self.durable.orphans.is_empty() && !self.has_lost_history() && self.are_all_recovered() {
            self.history.former_names.0.clear();
        }
    }
}
