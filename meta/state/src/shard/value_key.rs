//! [`ValueKey`]: the name under which the index of memory, the disk tier and the durable catalog find a value.

use quarry_wire::{ids::NamespaceId, key::Key};
use serde::{Deserialize, Serialize};

/// A key with its namespace. Snapshots and the listing of a namespace depend on the order of the fields.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct ValueKey {
    pub(super) namespace: NamespaceId,
    pub(super) key: Key,
}

impl ValueKey {
    pub(super) const fn new(namespace: NamespaceId, key: Key) -> Self {
        Self { namespace, key }
    }
}
