//! Namespaces of objects: durable namespaces with an [`ObjectPolicy`].
//!
//! An *origin* is the store to which such a namespace uploads. A *folder origin* is one in a file system. Beside the
//! policies, the directory records which namespaces may replace objects, which need an origin with conditional writes,
//! and the identity of each folder origin.
//!
//! The feed does not carry the policy, so that its entries keep their version. Each shard's leader tells its shard.
//! A deleted namespace keeps its policy until it is gone, because its tombstones need the origin.

use super::{Directory, NamespaceClass, Policy, namespaces::NamespaceRefusal};
use crate::{Feature, requests::RequestId};
use quarry_wire::{ids::NamespaceId, object::ObjectPolicy};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The rules for uploads that are not part of an [`ObjectPolicy`]. Snapshots store the fields in this order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct OriginRecords {
    /// The last namespace that is exempt from [`Directory::requires_create_once`]. Set once, on entering state
    /// version 9. Until then all are exempt.
    pub(super) exempt_up_to: Option<NamespaceId>,
    /// The identities of folder origins, by name. They never change.
    folders: BTreeMap<String, String>,
    /// The namespaces with the option overwrite.
    overwriting: BTreeSet<NamespaceId>,
}

impl Directory {
    /// Creates a namespace of objects. Its class is durable, regardless of `policy`.
    pub(super) fn create_object_namespace(
        &mut self,
        request: RequestId,
        name: &str,
        policy: Policy,
        objects: ObjectPolicy,
    ) -> Result<NamespaceId, NamespaceRefusal> {
        let last_before = self.namespace_last;
        let created = self.create_namespace(request, name, Policy { class: NamespaceClass::Durable, ..policy });
        let policies = self.object_policies.get_or_insert_default();
        // A repeated request returns an earlier namespace, whose policy must not change.
        if let Ok(id) = created
            && id > last_before
        {
            policies.insert(id, objects);
        }
        created
    }

    /// Whether a namespace of objects was ever requested, even if it was refused or has been deleted. From then on,
    /// snapshots contain the table of policies.
    #[must_use]
    pub const fn is_objects_enabled(&self) -> bool {
        self.object_policies.is_some()
    }

    /// The policy of a namespace of objects; `None` for any other.
    #[must_use]
    pub fn object_policy(&self, namespace: NamespaceId) -> Option<&ObjectPolicy> {
        self.object_policies.as_ref()?.get(&namespace)
    }

    /// The policies of all namespaces of objects, ordered by ID.
    pub fn object_policies(&self) -> impl Iterator<Item = (NamespaceId, &ObjectPolicy)> {
        self.object_policies.iter().flatten().map(|(id, policy)| (*id, policy))
    }

    /// Whether a put in this namespace may replace an object.
    #[must_use]
    pub fn overwrites(&self, namespace: NamespaceId) -> bool {
        self.origins.overwriting.contains(&namespace)
    }

    /// Sets the option overwrite, which only a namespace of objects can have.
    pub(super) fn set_overwrite(&mut self, namespace: NamespaceId, overwrite: bool) {
        if overwrite && self.object_policy(namespace).is_some() {
            self.origins.overwriting.insert(namespace);
        } else {
            self.origins.overwriting.remove(&namespace);
        }
    }

    /// Whether the namespace uploads only to a store that has passed a check of conditional writes. Namespaces older
    /// than state version 9 are exempt, because an older release may already have uploaded for them.
    #[must_use]
    pub fn requires_create_once(&self, namespace: NamespaceId) -> bool {
        self.origins.exempt_up_to.is_some_and(|last| namespace > last)
    }

    /// Records the identity of the folder origin `name`, unless it has one.
    pub(super) fn identify_folder(&mut self, name: String, identity: String) {
        // Snapshots before state version 9 omit `origins`, so they would lose the identity.
        if self.supports(Feature::FolderIdentities) {
            self.origins.folders.entry(name).or_insert(identity);
        }
    }

    /// The recorded identity of the folder origin `name`.
    #[must_use]
    pub fn folder_identity(&self, name: &str) -> Option<&str> {
        self.origins.folders.get(name).map(String::as_str)
    }
}
