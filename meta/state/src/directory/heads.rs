//! Heads: small named records of a namespace, which change only by compare-and-swap. State version 13 adds them.
//!
//! The directory does not interpret a head. The client keeps the versions of a model's weights in one.
//!
//! A client drops the fields that it does not know. From state version 14, a head therefore has a *write format*, which no
//! swap may lower. Keeps *The served version stays* and *Tagged versions stay*.

use super::Directory;
use crate::Feature;
use quarry_wire::{
    ids::NamespaceId,
    limits::{HEADS_PER_NAMESPACE_MAX, WRITE_FORMAT_GUARDS_REMOVAL},
};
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
    /// Only a client that knows this format may replace the content, or from [`WRITE_FORMAT_GUARDS_REMOVAL`] on remove
    /// the head. Snapshots store this field separately, and it is 0 before state version 14.
    #[serde(skip)]
    pub write_format: u32,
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
    /// The directory has not entered state version 13, or 14 for a write format.
    OldVersion,
    /// The namespace does not exist.
    UnknownNamespace,
    /// The head has another revision than the expected one.
    Changed,
    /// The namespace has [`HEADS_PER_NAMESPACE_MAX`] others.
    TooMany,
    /// The head has a higher write format than the swap.
    OldClient,
}

/// The heads of all namespaces.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Heads {
    last_revision: u64,
    /// Invariant: no namespace is deleted.
    pub(super) by_namespace: BTreeMap<NamespaceId, BTreeMap<String, Head>>,
}

/// The write formats other than 0, by the revision of their head.
pub(super) type WriteFormats = BTreeMap<u64, u32>;

impl Heads {
    pub(super) fn write_formats(&self) -> WriteFormats {
        let heads = self.by_namespace.values().flat_map(BTreeMap::values);
        heads.filter(|head| head.write_format != 0).map(|head| (head.revision, head.write_format)).collect()
    }

    pub(super) fn restore_write_formats(&mut self, formats: &WriteFormats) {
        for head in self.by_namespace.values_mut().flat_map(BTreeMap::values_mut) {
            head.write_format = formats.get(&head.revision).copied().unwrap_or_default();
        }
    }
}

impl Directory {
    pub(super) fn swap_head(&mut self, swap: HeadSwap, write_format: u32) -> Result<(), HeadRefusal> {
        let HeadSwap { namespace, name, expected, content } = swap;
        if !self.supports(if write_format == 0 { Feature::Heads } else { Feature::WriteFormats }) {
            return Err(HeadRefusal::OldVersion);
        }
        self.namespace(namespace).ok_or(HeadRefusal::UnknownNamespace)?;
        let head = self.head(namespace, &name);
        if head.map_or(0, |head| head.revision) != expected {
            return Err(HeadRefusal::Changed);
        }
        let needed = head.map_or(0, |head| head.write_format);
        if write_format < needed && (!content.is_empty() || needed >= WRITE_FORMAT_GUARDS_REMOVAL) {
            return Err(HeadRefusal::OldClient);
        }

        let revision = self.heads.last_revision.max(u64::from(self.generation().0) << GENERATION_SHIFT) + 1;
        let heads = self.heads.by_namespace.entry(namespace).or_default();
        if content.is_empty() {
            heads.remove(&name);
        } else if expected == 0 && heads.len() >= HEADS_PER_NAMESPACE_MAX {
            return Err(HeadRefusal::TooMany);
        } else {
            heads.insert(name, Head { revision, content, write_format });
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

    /// Whether every head belongs to a namespace, has a revision that was issued, and a write format that a snapshot stores.
    pub(super) fn are_heads_valid(&self) -> bool {
        let is_issued = |head: &Head| (1..=self.heads.last_revision).contains(&head.revision);
        let is_valid =
            |head: &Head| is_issued(head) && (head.write_format == 0 || self.supports(Feature::WriteFormats));
        self.heads.by_namespace.iter().all(|(id, heads)| self.namespace(*id).is_some() && heads.values().all(is_valid))
    }
}
