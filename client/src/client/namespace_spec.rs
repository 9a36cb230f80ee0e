//! The settings that an application passes to `Client::create_namespace`, and the request that carries them.

use quarry_proto::v1;
use quarry_wire::grant::Class;

/// The settings of a new namespace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamespaceSpec {
    /// The name, 1 to 64 bytes.
    pub name: String,
    /// Whether its values may be evicted.
    pub class: Class,
    /// Copies of each value, 1 to 3.
    pub copies: u8,
    /// Minimum number of copies for a put to succeed. Defaults to two, or to one if `copies` is one.
    pub least: Option<u8>,
    /// Memory quota in bytes, counting all copies; unlimited by default. At the quota, a cache namespace evicts its
    /// least recently read values.
    pub quota_bytes: Option<u64>,
}

impl NamespaceSpec {
    /// A namespace of class cache with two copies.
    pub fn cache(name: impl Into<String>) -> Self {
        Self { name: name.into(), class: Class::Cache, copies: 2, least: None, quota_bytes: None }
    }

    /// A namespace of class durable with two copies: a put returns once two nodes have synced the value to disk.
    pub fn durable(name: impl Into<String>) -> Self {
        Self { class: Class::Durable, ..Self::cache(name) }
    }

    /// Lets a put succeed with this many copies. It sets [`least`](Self::least).
    #[must_use]
    pub const fn min_copies(mut self, copies: u8) -> Self {
        self.least = Some(copies);
        self
    }

    pub(crate) fn request(&self, request: v1::RequestId) -> v1::CreateNamespaceRequest {
        v1::CreateNamespaceRequest {
            request: Some(request),
            name: self.name.clone(),
            class: v1::Class::from(self.class).into(),
            copies: u32::from(self.copies),
            least: u32::from(self.least.unwrap_or(0)),
            quota_bytes: self.quota_bytes.unwrap_or(0),
        }
    }
}
