//! Changing and deleting namespaces. State version 9 adds both.
//!
//! ```text
//! in use  ── a delete of values, or one that may drop any object ──> purging
//! in use  ── any other delete ─────────────────────────────────────> closing
//! closing ── every object is uploaded ─────────────────────────────> purging
//! closing ── some object is not ───────────────────────────────────> in use
//! purging ── every shard is empty ─────────────────────────────────> gone
//! ```
//! The feed tells the shards each phase, and their leaders purge. The directory's leader reads its replicas of the
//! shards and takes the next step, so a delete needs neither its caller nor any one leader.
//!
//! A deleted namespace keeps its entry: a shard from a backup may still have its data, and learns from that entry to
//! drop it. Only the name becomes free.

use super::{Directory, Namespace, Policy, feed::Topic, namespaces::NamespaceRefusal};
use crate::{Feature, requests::RequestId};
use quarry_wire::{
    ids::{FeedNumber, NamespaceId},
    object::{ObjectPolicy, UploadMode},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// A command of state version 9. It is refused in an older version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NamespaceCommand {
    /// Changes the settings of a namespace. The leader validates their ranges.
    Set {
        /// Request ID, so that a late duplicate cannot undo a later change.
        request: RequestId,
        /// The namespace.
        namespace: NamespaceId,
        /// The settings to change.
        change: SettingsChange,
    },
    /// Begins a delete, or gives a running one further permissions.
    Delete {
        /// Request ID, so that a late duplicate cannot delete a later namespace of this name.
        request: RequestId,
        /// Name of the namespace.
        name: String,
        /// Also drops the objects that the origin lacks.
        drop_unuploaded: bool,
        /// Drops tombstones and unfinished uploads without settling them.
        abandon_origin: bool,
    },
    /// Takes the step that [`Directory::plan_removal`] chose.
    Advance {
        /// The namespace.
        namespace: NamespaceId,
        /// The namespace's last change when the step was chosen. A later change voids the step.
        changed: FeedNumber,
        /// The next phase; `None` calls the delete off.
        to: Option<Removal>,
    },
    /// Like [`super::DirectoryCommand::CreateObjectNamespace`], with the option overwrite.
    CreateOverwriting {
        /// Request ID, for deduplication.
        request: RequestId,
        /// Name of the namespace.
        name: String,
        /// Its settings as a durable namespace.
        policy: Policy,
        /// Its settings for objects.
        objects: ObjectPolicy,
    },
}

/// The settings to change. `None` keeps a setting, and `Some(None)` removes a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SettingsChange {
    /// See [`super::Policy::quota_bytes`].
    pub quota_bytes: Option<Option<u64>>,
    /// See [`ObjectPolicy::upload`].
    pub upload: Option<UploadMode>,
    /// See [`ObjectPolicy::hold`].
    pub hold: Option<Option<Duration>>,
    /// See [`ObjectPolicy::upload_bytes_per_second`].
    pub upload_bytes_per_second: Option<Option<u64>>,
    /// See [`ObjectPolicy::upload_parts`].
    pub upload_parts: Option<u32>,
    /// See [`ObjectPolicy::revalidate_after`].
    pub revalidate_after: Option<Duration>,
    /// See [`Directory::overwrites`].
    pub overwrite: Option<bool>,
}

impl SettingsChange {
    /// `policy` with these changes.
    #[must_use]
    pub fn applied_to(&self, policy: &ObjectPolicy) -> ObjectPolicy {
        ObjectPolicy {
            origin: policy.origin.clone(),
            upload: self.upload.unwrap_or(policy.upload),
            hold: self.hold.unwrap_or(policy.hold),
            upload_bytes_per_second: self.upload_bytes_per_second.unwrap_or(policy.upload_bytes_per_second),
            upload_parts: self.upload_parts.unwrap_or(policy.upload_parts),
            revalidate_after: self.revalidate_after.unwrap_or(policy.revalidate_after),
        }
    }
}

/// The phase of a namespace's delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Removal {
    /// The shards publish no object, so that a count of those that are not uploaded stays true.
    Closing {
        /// For the next phase.
        abandon_origin: bool,
    },
    /// The delete is final. The shards take no writes, and drop what they hold.
    Purging {
        /// Whether they also drop tombstones and unfinished uploads, instead of settling them.
        abandon_origin: bool,
    },
    /// All shards were empty, and the name is free.
    Gone,
}

impl Removal {
    /// Whether the namespace no longer exists for its users.
    #[must_use]
    pub const fn is_final(self) -> bool {
        !matches!(self, Self::Closing { .. })
    }

    /// Whether a shard drops its records without contacting the origin. Only a shard from a backup has records of a
    /// namespace that is gone, and the cluster had settled them.
    pub(crate) const fn abandons_origin(self) -> bool {
        matches!(self, Self::Purging { abandon_origin: true } | Self::Gone)
    }
}

/// What state version 9 records about deleted namespaces.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Removals {
    /// Invariant: no phase is [`Removal::Gone`].
    running: BTreeMap<NamespaceId, Removal>,
    pub(super) gone: BTreeSet<NamespaceId>,
}

impl Directory {
    pub(super) fn apply_namespace(&mut self, command: NamespaceCommand) -> Result<NamespaceId, NamespaceRefusal> {
        // A snapshot of an older version would lose the change.
        if !self.supports(Feature::NamespaceChanges) {
            return Err(NamespaceRefusal::OldVersion);
        }
        match command {
            NamespaceCommand::Set { request, namespace, change } => {
                self.once(request, |directory| directory.set(namespace, &change))
            }
            NamespaceCommand::Delete { request, name, drop_unuploaded, abandon_origin } => {
                self.once(request, |directory| directory.begin_removal(&name, drop_unuploaded, abandon_origin))
            }
            NamespaceCommand::Advance { namespace, changed, to } => {
                let is_current = self.namespaces.get(&namespace).is_some_and(|stored| stored.changed == changed);
                let is_step = matches!(
                    (self.removal(namespace), to),
                    (Some(Removal::Closing { .. }), None | Some(Removal::Purging { .. }))
                        | (Some(Removal::Purging { .. }), Some(Removal::Gone))
                );
                if is_current && is_step {
                    self.enter_phase(namespace, to);
                }
                Ok(namespace)
            }
            NamespaceCommand::CreateOverwriting { request, name, policy, objects } => {
                let last = self.namespace_last;
                let id = self.create_object_namespace(request, &name, policy, objects)?;
                // A repeated request must not undo a later change.
                if id > last {
                    self.set_overwrite(id, true);
                }
                Ok(id)
            }
        }
    }

    fn set(&mut self, id: NamespaceId, change: &SettingsChange) -> Result<NamespaceId, NamespaceRefusal> {
        self.namespace(id).ok_or(NamespaceRefusal::Unknown)?;
        if let Some(policy) = self.object_policies.as_mut().and_then(|policies| policies.get_mut(&id)) {
            *policy = change.applied_to(policy);
        }
        if let Some(overwrite) = change.overwrite {
            self.set_overwrite(id, overwrite);
        }
        let policy = &mut self.namespaces.get_mut(&id).expect("it was looked up above").namespace.policy;
        policy.quota_bytes = change.quota_bytes.unwrap_or(policy.quota_bytes);
        self.add_namespace_to_feed(id);
        Ok(id)
    }

    fn begin_removal(
        &mut self,
        name: &str,
        drop_unuploaded: bool,
        abandon_origin: bool,
    ) -> Result<NamespaceId, NamespaceRefusal> {
        let id = *self.names.get(name).ok_or(NamespaceRefusal::Unknown)?;
        let phase = match self.removal(id) {
            Some(Removal::Purging { abandon_origin: before }) => {
                Removal::Purging { abandon_origin: abandon_origin || before }
            }
            _ if drop_unuploaded || self.object_policy(id).is_none() => Removal::Purging { abandon_origin },
            Some(Removal::Closing { .. } | Removal::Gone) | None => Removal::Closing { abandon_origin },
        };
        self.enter_phase(id, Some(phase));
        Ok(id)
    }

    fn enter_phase(&mut self, id: NamespaceId, phase: Option<Removal>) {
        self.removals.running.remove(&id);
        if phase.is_some_and(Removal::is_final) {
            self.heads.by_namespace.remove(&id);
        }
        match phase {
            None => {}
            Some(running @ (Removal::Closing { .. } | Removal::Purging { .. })) => {
                self.removals.running.insert(id, running);
            }
            Some(Removal::Gone) => {
                self.removals.gone.insert(id);
                self.set_overwrite(id, false);
                self.names.remove(&self.namespaces[&id].namespace.name);
                if let Some(policies) = &mut self.object_policies {
                    policies.remove(&id);
                }
            }
        }
        self.add_namespace_to_feed(id);
    }

    fn add_namespace_to_feed(&mut self, id: NamespaceId) {
        let changed = self.add_to_feed(Topic::Namespace(id), Some(self.namespaces[&id].changed));
        self.namespaces.get_mut(&id).expect("it was read above").changed = changed;
    }

    /// The phase of the namespace's delete; `None` if it is in use or never existed.
    #[must_use]
    pub fn removal(&self, id: NamespaceId) -> Option<Removal> {
        self.removals.running.get(&id).copied().or_else(|| self.removals.gone.contains(&id).then_some(Removal::Gone))
    }

    /// The namespace with this ID, if its delete is final.
    #[must_use]
    pub fn deleted_namespace(&self, id: NamespaceId) -> Option<&Namespace> {
        self.removal(id).filter(|phase| phase.is_final()).map(|_| &self.namespaces[&id].namespace)
    }

    /// The namespaces that are closing or purging.
    pub fn running_removals(&self) -> impl Iterator<Item = (&Namespace, Removal)> {
        self.removals.running.iter().map(|(id, phase)| (&self.namespaces[id].namespace, *phase))
    }

    /// The next step of a delete, given [`crate::Shard::remains`] of every shard. `None` if the delete must wait.
    ///
    /// The replicas may lag. Once a shard has learned the phase, it accepts no new data that the step depends on.
    #[must_use]
    pub fn plan_removal(&self, namespace: NamespaceId, shards: &[Remains]) -> Option<NamespaceCommand> {
        let changed = self.namespaces.get(&namespace)?.changed;
        if shards.iter().any(|shard| shard.feed < changed) {
            return None;
        }
        let to = match *self.removals.running.get(&namespace)? {
            Removal::Closing { .. } if shards.iter().any(|shard| shard.unuploaded > 0) => None,
            Removal::Closing { abandon_origin } => Some(Removal::Purging { abandon_origin }),
            Removal::Purging { .. } if shards.iter().all(|shard| shard.is_empty) => Some(Removal::Gone),
            Removal::Purging { .. } | Removal::Gone => return None,
        };
        Some(NamespaceCommand::Advance { namespace, changed, to })
    }

    /// Whether every deleted namespace has an entry and one phase.
    pub(super) fn are_removals_valid(&self) -> bool {
        let Removals { running, gone } = &self.removals;
        running.keys().chain(gone).all(|id| self.namespaces.contains_key(id))
            && running.iter().all(|(id, phase)| *phase != Removal::Gone && !gone.contains(id))
    }
}

/// What a shard still holds of a namespace; see [`crate::Shard::remains`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Remains {
    /// The shard's position in the feed.
    pub feed: FeedNumber,
    /// The objects whose only copy is in the cluster.
    pub unuploaded: u64,
    /// The tombstones.
    pub tombstones: u64,
    /// Whether it has no value, manifest or tombstone.
    pub is_empty: bool,
}
