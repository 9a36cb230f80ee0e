//! Translates namespace IDs to names for the access check, from the local directory replica. A client's credentials may
//! limit it to namespaces of certain names, but its requests carry only IDs.

use crate::{calls::refusals, groups::Groups};
use quarry_meta_state::{Directory, directory::namespaces::NAMESPACES_PER_GENERATION};
use quarry_proto::{refusal::Refusal, v1};
use quarry_trust::NamespaceNames;
use quarry_wire::ids::NamespaceId;

#[tonic::async_trait]
impl NamespaceNames for Groups {
    fn name(&self, id: NamespaceId) -> Option<String> {
        self.directory.read(|it| Some(it.namespace(id).or_else(|| it.deleted_namespace(id))?.name.clone()))
    }

    /// Explains an ID that has no name here: either it will never have one, or this replica may lag and the client
    /// should retry. Each generation has its own range of IDs.
    async fn discover(&self, id: NamespaceId) -> Result<String, Refusal> {
        let ended_generations = self.directory.read(Directory::generation).0.saturating_sub(1);
        // No namespace will get an ID of an ended generation, such as one that the restored backup lacked.
        if id.0 <= ended_generations.saturating_mul(NAMESPACES_PER_GENERATION) {
            return Err(Refusal::UnknownNamespace(v1::UnknownNamespace { id: id.0, name: String::new() }));
        }
        Err(refusals::not_ready(format!("the directory replica does not know {id}"), refusals::RETRY))
    }
}
