//! Heads: small named records of a namespace, which change only by compare-and-swap. State version 13 adds them.
//!
//! The directory does not interpret a head. The client keeps the versions of a model's weights in one.

use super::Directory;
use crate::Feature;
use quarry_wire::{ids::NamespaceId, limits::HEADS_PER_NAMESPACE_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Each generation has its own range of revisions, so a restore repeats none that its backup lacks.
const GENERATION_SHIFT: u32 = 40;

/// One head.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Head {
    /// Differs from that of every earlier change of any head, and is never 0.
    pub revision: u64,
    /// Never empty.
    pub content: Vec<u8>,
}

/// Replaces a head. The leader validates the lengths.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeadSwap {
    /// The namespace.
    pub namespace: NamespaceId,
    /// The head's name.
    pub name: String,
    /// Its present revision, or 0 if it must not exist.
    pub expected: u64,
    /// The new content. Empty content removes the head.
    pub content: Vec<u8>,
}

/// Why a head was not replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HeadRefusal {
    /// The directory has not entered state version 13.
    OldVersion,
    /// The namespace does not exist.
    UnknownNamespace,
    /// The head has another revision than the expected one.
    Changed,
    /// The namespace has [`HEADS_PER_NAMESPACE_MAX`] others.
    TooMany,
}

/// The heads of all namespaces.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Heads {
    last_revision: u64,
    /// Invariant: no namespace is deleted.
    pub(super) by_namespace: BTreeMap<NamespaceId, BTreeMap<String, Head>>,
}

impl Directory {
    pub(super) fn swap_head(&mut self, swap: HeadSwap) -> Result<(), HeadRefusal> {
        let HeadSwap { namespace, name, expected, content } = swap;
        if !self.supports(Feature::Heads) {
            return Err(HeadRefusal::OldVersion);
        }
        self.namespace(namespace).ok_or(HeadRefusal::UnknownNamespace)?;
        if self.head(namespace, &name).map_or(0, |head| head.revision) != expected {
            return Err(HeadRefusal::Changed);
        }

        let revision = self.heads.last_revision.max(u64::from(self.generation().0) << GENERATION_SHIFT) + 1;
        let heads = self.heads.by_namespace.entry(namespace).or_default();
        if content.is_empty() {
            heads.remove(&name);
        } else if expected == 0 && heads.len() >= HEADS_PER_NAMESPACE_MAX {
            return Err(HeadRefusal::TooMany);
        } else {
            heads.insert(name, Head { revision, content });
        }
        self.heads.last_revision = revision;
        Ok(())
    }

    /// The head of this name.
    #[must_use]
    pub fn head(&self, namespace: NamespaceId, name: &str) -> Option<&Head> {
        self.heads.by_namespace.get(&namespace)?.get(name)
    }

    /// The heads of a namespace, ordered by name.
    pub fn heads(&self, namespace: NamespaceId) -> impl Iterator<Item = (&String, &Head)> {
        self.heads.by_namespace.get(&namespace).into_iter().flatten()
    }

    /// The revision of the latest change of any head.
    #[must_use]
    pub const fn last_head_revision(&self) -> u64 {
        self.heads.last_revision
    }

    /// Whether every head belongs to a namespace, and has a revision that was issued.
    pub(super) fn are_heads_valid(&self) -> bool {
        let is_issued = |head: &Head| (1..=self.heads.last_revision).contains(&head.revision);
        self.heads.by_namespace.iter().all(|(id, heads)| self.namespace(*id).is_some() && heads.values().all(is_issued))
    }
}
