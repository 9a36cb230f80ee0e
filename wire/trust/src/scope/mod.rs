//! Confines a client to the namespaces that its certificate lists. Keeps *Namespaces stay apart*.
//!
//! The layer checks a request before its service sees it, and removes other namespaces from the reply. It reads no
//! message of a caller that may read everything.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `layer` | finding the calls of limited clients |
//! | `limited` | checking their requests and filtering their replies |
//! | `access` | classifying the calls |
//! | `unary` | buffering a call's body |

mod access;
mod layer;
mod limited;
mod unary;

pub use layer::{Scope, Scoped};
pub(crate) use limited::Limited;

use quarry_proto::refusal::Refusal;
use quarry_wire::ids::NamespaceId;

/// A node's knowledge of the names of namespaces.
#[tonic::async_trait]
pub trait NamespaceNames: Send + Sync {
    /// The name of a present or deleted namespace, if this node knows it.
    fn name(&self, id: NamespaceId) -> Option<String>;

    /// Tries to learn a name that [`Self::name`] does not know.
    ///
    /// # Errors
    /// The refusal for the caller: [`Refusal::NotReady`] if the namespace may be too new for this node.
    async fn discover(&self, id: NamespaceId) -> Result<String, Refusal>;
}
