//! The settings of a data node's access to origins.

use std::path::PathBuf;

/// Settings of a data node's access to origins. They may change between restarts. Cloud credentials and endpoints come
/// from the process's environment.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OriginConfig {
    /// The root of `folder://` origins, which all data nodes must share. With `None`, such origins are refused.
    pub folder: Option<PathBuf>,
    /// The disk space for pages that were read from origins; 0 turns the cache off.
    pub cache_bytes: u64,
}

impl Default for OriginConfig {
    fn default() -> Self {
        Self { folder: None, cache_bytes: 1 << 30 }
    }
}
