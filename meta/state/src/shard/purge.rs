//! Empties a namespace, for a clear or a delete. State version 9 adds this.
//!
//! Both drop values and objects in batches, and leave the origin alone: a dropped object gets no tombstone. Earlier
//! tombstones stay until they are settled, which keeps *Deleted stays deleted*.
//!
//! A clear is driven by its caller, and the namespace stays in use. A delete arrives by the feed. It ends the
//! namespace's grants and sessions and admits no new ones, so one pass empties the shard (*Nothing leaks*).

use super::{Shard, ShardOutcome, ValueKey, objects::ObjectId};
use crate::{
    Feature, Invariant, Violation,
    directory::{Remains, Removal},
    ordered::Map,
    requests::{RequestId, RequestRefusal, Requests},
};
use quarry_wire::{
    ids::{NamespaceId, Ordinal},
    key::Key,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A batch ends once it has visited this many keys and pages, so that it delays other commands only briefly.
pub const PURGE_BATCH: u64 = 1024;

/// A command of state version 9. Any of them raises the shard to that version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PurgeCommand {
    /// Drops the next batch of a deleted namespace. It has no effect unless [`Shard::next_purge`] could return it.
    Continue(NamespaceId),
    /// Drops one batch of a namespace that stays in use.
    Clear {
        /// Request ID, so that a late duplicate cannot drop what was written after the clear.
        request: RequestId,
        /// The namespace.
        namespace: NamespaceId,
        /// The batch begins after this key.
        after: Option<Key>,
        /// Also drops the objects that the origin lacks.
        drop_unuploaded: bool,
    },
}

/// The effect of one batch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Purged {
    /// The values or objects that were dropped.
    pub dropped: u64,
    /// The objects that stay because they are not uploaded.
    pub kept: u64,
    /// Where the next batch begins; `None` after the last.
    pub after: Option<Key>,
}

/// What a batch drops besides values and uploaded objects.
#[derive(Clone, Copy)]
pub(super) struct Reach {
    pub(super) unuploaded: bool,
    /// Tombstones and unfinished uploads, without settling them.
    pub(super) unsettled: bool,
}

/// What state version 9 records about clears and deletes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Purges {
    /// The phase of each delete, as of the shard's feed position.
    phases: Map<NamespaceId, Removal>,
    /// Where the next batch of each unfinished pass begins. Invariant: its phase is final.
    cursors: BTreeMap<NamespaceId, Option<Key>>,
    /// The dropped objects whose record stays until their upload is settled. Invariant: each has a record.
    pub(super) released: Map<(NamespaceId, Key), ()>,
    /// The outcomes of clears.
    pub(super) requests: Requests<Purged>,
    /// The number of batches.
    pub(super) batches: u64,
}

impl Shard {
    pub(super) fn apply_purge(&mut self, command: PurgeCommand) -> ShardOutcome {
        self.enter_version_9();
        ShardOutcome::Purge(match command {
            PurgeCommand::Continue(namespace) => Ok(self.continue_purge(namespace)),
            PurgeCommand::Clear { request, namespace, after, drop_unuploaded } => {
                self.clear(request, namespace, after.as_ref(), Reach { unuploaded: drop_unuploaded, unsettled: false })
            }
        })
    }

    fn clear(
        &mut self,
        request: RequestId,
        namespace: NamespaceId,
        after: Option<&Key>,
        reach: Reach,
    ) -> Result<Purged, RequestRefusal> {
        if let Some(purged) = self.purges.requests.lookup(self.now, self.settings.outcome_kept, request)? {
            return Ok(purged);
        }
        let purged = self.purge(namespace, after, reach);
        let length = self.purges.requests.record(request, &purged);
        self.charge_outcome(namespace, request, length);
        Ok(purged)
    }

    fn continue_purge(&mut self, namespace: NamespaceId) -> Purged {
        let Some(after) = self.purges.cursors.remove(&namespace) else { return Purged::default() };
        let unsettled = self.removal(namespace).is_some_and(Removal::abandons_origin);
        let purged = self.purge(namespace, after.as_ref(), Reach { unuploaded: true, unsettled });
        if purged.after.is_some() {
            self.purges.cursors.insert(namespace, purged.after.clone());
        }
        self.forget_if_gone(namespace);
        purged
    }

    fn purge(&mut self, namespace: NamespaceId, after: Option<&Key>, reach: Reach) -> Purged {
        self.purges.batches += 1;
        if self.holds_objects(namespace) {
            return self.purge_objects(namespace, after, reach);
        }
        let batch = self.list(namespace, b"", after).zip(0..PURGE_BATCH);
        let keys: Vec<Key> = batch.map(|(listed, _)| listed.key.clone()).collect();
        let dropped = keys.len() as u64;
        let after = if dropped == PURGE_BATCH { keys.last().cloned() } else { None };
        for key in keys {
            self.remove_value(&ValueKey::new(namespace, key));
        }
        Purged { dropped, kept: 0, after }
    }

    /// Follows the directory into a phase of a delete. `None` puts the namespace back in use: the delete was called
    /// off, or the directory comes from a backup that is older than the shard.
    pub(super) fn follow_removal(&mut self, namespace: NamespaceId, phase: Option<Removal>) {
        self.purges.cursors.remove(&namespace);
        let Some(phase) = phase else {
            self.purges.phases.remove(&namespace);
            return;
        };
        self.enter_version_9();
        self.purges.phases.insert(namespace, phase);
        if !phase.is_final() {
            return;
        }
        for grant in self.live_grants_in(namespace) {
            self.expire(grant);
        }
        self.end_sessions_in(namespace);
        if !self.remains(namespace).is_empty {
            self.purges.cursors.insert(namespace, None);
        }
        self.forget_if_gone(namespace);
    }

    fn live_grants_in(&self, namespace: NamespaceId) -> Vec<Ordinal> {
        self.writers.range(..).map(|(_, id)| *id).filter(|id| self.slabs[id].grant.namespace == namespace).collect()
    }

    fn forget_if_gone(&mut self, namespace: NamespaceId) {
        if self.removal(namespace) == Some(Removal::Gone) && self.remains(namespace).is_empty {
            self.disable_objects(namespace);
        }
    }

    pub(super) fn removal(&self, namespace: NamespaceId) -> Option<Removal> {
        self.purges.phases.get(&namespace).copied()
    }

    /// Whether the namespace's delete is final, as of the shard's feed position.
    #[must_use]
    pub fn is_deleted(&self, namespace: NamespaceId) -> bool {
        self.removal(namespace).is_some_and(Removal::is_final)
    }

    /// A deleted namespace for which the leader must propose [`PurgeCommand::Continue`]. A halted shard waits, as its
    /// catalog may be out of date.
    #[must_use]
    pub fn next_purge(&self) -> Option<NamespaceId> {
        self.purges.cursors.keys().copied().find(|namespace| !(self.is_halted() && self.is_durable(*namespace)))
    }

    /// What the shard holds of `namespace`. Needs no scan.
    #[must_use]
    pub fn remains(&self, namespace: NamespaceId) -> Remains {
        let (unuploaded, tombstones) = self.unuploaded_and_tombstones(namespace);
        let is_empty = self.list(namespace, b"", None).next().is_none()
            && self.list_objects(namespace, b"", None).next().is_none();
        Remains { feed: self.feed, unuploaded, tombstones, is_empty }
    }

    pub(super) fn is_released(&self, id: &ObjectId) -> bool {
        self.purges.released.contains_key(&(id.namespace, id.key.clone().into()))
    }

    /// *Nothing leaks*: a deleted namespace has no grant, and holds data only until its pass has ended.
    pub(super) fn check_purges(&self) -> Result<(), Violation> {
        let Purges { phases, cursors, .. } = &self.purges;
        let is_versioned = self.supports(Feature::NamespaceChanges) || self.purges == Purges::default();
        let is_valid = is_versioned && cursors.keys().all(|namespace| self.is_deleted(*namespace));
        Violation::unless(is_valid, Invariant::IndexAgrees, || format!("invalid purges: {cursors:?}"))?;
        for namespace in phases.keys().copied().filter(|namespace| self.is_deleted(*namespace)) {
            let is_settling = |id| self.is_released(id);
            let is_purged = || {
                self.list(namespace, b"", None).next().is_none()
                    && self.list_objects(namespace, b"", None).all(|it| it.manifest.is_none() || is_settling(&it.id))
            };
            let holds = self.live_grants_in(namespace).is_empty() && (cursors.contains_key(&namespace) || is_purged());
            Violation::unless(holds, Invariant::NothingLeaks, || format!("the deleted {namespace} is in use"))?;
        }
        Ok(())
    }
}
