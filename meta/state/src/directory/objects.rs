//! Namespaces of objects: durable namespaces with an [`ObjectPolicy`]. State version 8 adds them.
//!
//! The feed does not carry the policy, so that its entries keep their version. Each shard's leader tells its shard.
//! A deleted namespace keeps its policy until it is gone, because its tombstones need the origin.

use super::{Directory, NamespaceClass, Policy, namespaces::NamespaceRefusal};
use crate::{Feature, requests::RequestId};
use quarry_wire::{ids::NamespaceId, object::ObjectPolicy};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What state version 9 records about origins.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct OriginRecords {
    /// The last namespace that is older than version 9.
    pub(super) exempt_up_to: Option<NamespaceId>,
    /// The identities of folder origins, by name. They never change.
    folders: BTreeMap<String, String>,
    /// The namespaces with the option overwrite.
    overwriting: BTreeSet<NamespaceId>,
}

impl Directory {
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

    /// Whether the namespace uploads only to a store that has passed a check of conditional writes. Namespaces older
    /// than state version 9 are exempt, because an older release may already have uploaded for them.
    #[must_use]
    pub fn requires_create_once(&self, namespace: NamespaceId) -> bool {
        self.origins.exempt_up_to.is_some_and(|last| namespace > last)
    }

    /// Whether a put in this namespace may replace an object.
    #[must_use]
    pub fn overwrites(&self, namespace: NamespaceId) -> bool {
        self.origins.overwriting.contains(&namespace)
    }

    pub(super) fn set_overwrite(&mut self, namespace: NamespaceId, overwrite: bool) {
        if overwrite && self.object_policy(namespace).is_some() {
            self.origins.overwriting.insert(namespace);
        } else {
            self.origins.overwriting.remove(&namespace);
        }
    }

    pub(super) fn create_object_namespace(
        &mut self,
        request: RequestId,
        name: &str,
        policy: Policy,
        objects: ObjectPolicy,
    ) -> Result<NamespaceId, NamespaceRefusal> {
        let last = self.namespace_last;
        let created = self.create_namespace(request, name, Policy { class: NamespaceClass::Durable, ..policy });
        let policies = self.object_policies.get_or_insert_default();
        // A repeated request returns an earlier namespace, whose policy must not change.
        if let Ok(id) = created
            && id > last
        {
            policies.insert(id, objects);
        }
        created
    }

    /// Whether a namespace of objects was ever requested.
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
}
