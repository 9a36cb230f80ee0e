//! Namespaces of objects: durable namespaces with an [`ObjectPolicy`]. State version 8 adds them.
//!
//! The feed does not carry the policy, so that its entries keep their version. Each shard's leader tells its shard.

use super::{Directory, Policy, namespaces::NamespaceRefusal};
use crate::requests::RequestId;
use quarry_wire::{grant::Class, ids::NamespaceId, object::ObjectPolicy};

impl Directory {
    pub(super) fn create_object_namespace(
        &mut self,
        request: RequestId,
        name: &str,
        policy: Policy,
        objects: ObjectPolicy,
    ) -> Result<NamespaceId, NamespaceRefusal> {
        let last = self.namespace_last;
        let created = self.create_namespace(request, name, Policy { class: Class::Durable, ..policy });
        let policies = self.object_policies.get_or_insert_default();
        // A repeated request returns an earlier namespace, whose policy must not change.
        if let Ok(id) = created
            && id > last
        {
            policies.insert(id, objects);
        }
        created
    }

    /// Whether the directory has applied a command that builds of state version 7 cannot read.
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
