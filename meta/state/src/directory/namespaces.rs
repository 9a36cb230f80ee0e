//! Namespaces, the unit of policy. IDs are never reused: each generation allocates from its own range.

use super::{Directory, feed::Topic};
use crate::requests::{RequestId, RequestRefusal};
use quarry_wire::{
    grant::Class,
    ids::{FeedNumber, Generation, NamespaceId},
    limits::{COPIES_MAX, NAMESPACE_NAME_BYTES_MAX},
};
use serde::{Deserialize, Serialize};

/// Size of a generation's ID range. Separate ranges prevent a restore from reusing IDs missing from the backup.
pub const NAMESPACES_PER_GENERATION: u32 = 1 << 16;

/// A namespace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Namespace {
    /// The namespace ID.
    pub id: NamespaceId,
    /// Its name: 1 to 64 of ASCII letters, digits, `-`, `_`, `.`.
    pub name: String,
    /// The namespace's policy.
    pub policy: Policy,
}

/// Minimum quota per shard and copy: one slot for a 4 KiB value.
const QUOTA_SLOT_BYTES_MIN: u64 = 4096 + 128;

/// What a namespace does to keep its values. The order of the variants is the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NamespaceClass {
    /// They are only in memory, and may be evicted.
    Cache,
    /// They are journaled. Eviction removes only their copies in memory.
    Durable,
    /// They are only in memory, and are never evicted. The leader creates such a namespace only in state version 13.
    Memory,
}

/// A namespace's policy. A namespace of objects also has a [`quarry_wire::object::ObjectPolicy`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Policy {
    /// How values are kept.
    pub class: NamespaceClass,
    /// Target number of copies: 1 to 3.
    pub copies: u8,
    /// Minimum copies for a commit to succeed: 1 to `copies`.
    pub least: u8,
    /// Memory limit across all copies, split evenly between shards. `None` means unlimited.
    pub quota_bytes: Option<u64>,
}

impl Policy {
    /// A policy without a quota that targets `copies` copies and requires `min(copies, 2)` to commit.
    #[must_use]
    pub const fn new(class: Class, copies: u8) -> Self {
        let class = match class {
            Class::Cache => NamespaceClass::Cache,
            Class::Durable => NamespaceClass::Durable,
        };
        Self { class, copies, least: if copies < 2 { copies } else { 2 }, quota_bytes: None }
    }

    /// The class of the namespace's slabs. Writers and data nodes treat those of the class `memory` like a cache's.
    #[must_use]
    pub const fn slab_class(&self) -> Class {
        match self.class {
            NamespaceClass::Cache | NamespaceClass::Memory => Class::Cache,
            NamespaceClass::Durable => Class::Durable,
        }
    }

    /// Whether the namespace has the class `memory`.
    #[must_use]
    pub const fn is_memory(&self) -> bool {
        matches!(self.class, NamespaceClass::Memory)
    }

    /// The smallest quota that lets each of `shards` shards store one value. The proposer enforces it: [`Directory`]
    /// cannot, because older logs contain smaller quotas.
    #[must_use]
    pub fn quota_least(&self, shards: u32) -> u64 {
        u64::from(shards) * u64::from(self.copies) * QUOTA_SLOT_BYTES_MIN
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct NamespaceEntry {
    pub(super) namespace: Namespace,
    pub(super) changed: FeedNumber,
}

/// Why a namespace was not created, changed or deleted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum NamespaceRefusal {
    /// The request ID was rejected.
    #[error(transparent)]
    Request(#[from] RequestRefusal),
    /// The cluster was not initialised yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// The name is taken.
    #[error("there is already a namespace of this name: {id}")]
    Exists {
        /// The namespace ID.
        id: NamespaceId,
    },
    /// The name is invalid.
    #[error(
        "a namespace name is 1 to {NAMESPACE_NAME_BYTES_MAX} of ASCII letters, digits, '-', '_' and '.', not {found:?}"
    )]
    Name {
        /// The requested name.
        found: String,
    },
    /// Too few or too many copies.
    #[error(
        "a namespace has 1 to {COPIES_MAX} copies and requires 1 to that many for a commit, not {least} of {copies}"
    )]
    Copies {
        /// Requested target number of copies.
        copies: u8,
        /// Requested minimum number of copies.
        least: u8,
    },
    /// This generation's ID range is exhausted.
    #[error("at most {most} namespaces can be created per generation")]
    TooMany {
        /// The limit per generation.
        most: u32,
    },
    /// The namespace to change or delete does not exist.
    #[error("there is no such namespace")]
    Unknown,
    /// The directory has not entered state version 9.
    #[error("changing and deleting namespaces needs state version 9")]
    OldVersion,
}

/// The number after which the namespace IDs of `generation` begin.
pub(crate) fn floor_of(generation: Generation) -> u32 {
    generation.0.saturating_sub(1).saturating_mul(NAMESPACES_PER_GENERATION)
}

impl Directory {
    pub(super) fn create_namespace(
        &mut self,
        request: RequestId,
        name: &str,
        policy: Policy,
    ) -> Result<NamespaceId, NamespaceRefusal> {
        if self.cluster.is_none() {
            return Err(NamespaceRefusal::NotInitialised);
        }
        self.once(request, |directory| directory.new_namespace(name, policy))
    }

    /// Runs `command`, unless `request` has an outcome already.
    pub(super) fn once(
        &mut self,
        request: RequestId,
        command: impl FnOnce(&mut Self) -> Result<NamespaceId, NamespaceRefusal>,
    ) -> Result<NamespaceId, NamespaceRefusal> {
        if let Some(outcome) = self.requests.lookup(self.now, self.outcome_kept, request)? {
            return outcome;
        }
        let outcome = command(self);
        self.requests.record(request, &outcome);
        outcome
    }

    fn new_namespace(&mut self, name: &str, policy: Policy) -> Result<NamespaceId, NamespaceRefusal> {
        let letter = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
        if name.is_empty() || name.len() > NAMESPACE_NAME_BYTES_MAX || !name.as_bytes().iter().all(letter) {
            let found = name.chars().take(NAMESPACE_NAME_BYTES_MAX).collect();
            return Err(NamespaceRefusal::Name { found });
        }
        let Policy { copies, least, .. } = policy;
        if copies == 0 || usize::from(copies) > COPIES_MAX || least == 0 || least > copies {
            return Err(NamespaceRefusal::Copies { copies, least });
        }
        if let Some(id) = self.names.get(name) {
            return Err(NamespaceRefusal::Exists { id: *id });
        }
        let floor = floor_of(self.generation());
        let next = self.namespace_last.0.max(floor).saturating_add(1);
        if next - floor > NAMESPACES_PER_GENERATION {
            return Err(NamespaceRefusal::TooMany { most: NAMESPACES_PER_GENERATION });
        }
        let id = NamespaceId(next);
        self.namespace_last = id;
        let changed = self.add_to_feed(Topic::Namespace(id), None);
        let namespace = Namespace { id, name: name.to_owned(), policy };
        self.namespaces.insert(id, NamespaceEntry { namespace, changed });
        self.names.insert(name.to_owned(), id);
        Ok(id)
    }

    /// The namespace with this ID, unless it is deleted.
    #[must_use]
    pub fn namespace(&self, id: NamespaceId) -> Option<&Namespace> {
        if self.deleted_namespace(id).is_some() {
            return None;
        }
        self.namespaces.get(&id).map(|stored| &stored.namespace)
    }

    /// The namespace with this name.
    #[must_use]
    pub fn namespace_named(&self, name: &str) -> Option<&Namespace> {
        self.names.get(name).and_then(|id| self.namespace(*id))
    }

    /// All namespaces that are not deleted, ordered by ID.
    pub fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        self.namespaces.keys().filter_map(|id| self.namespace(*id))
    }
}
