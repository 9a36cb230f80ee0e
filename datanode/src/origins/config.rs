//! The settings of a data node's access to origins.

use std::path::PathBuf;

const TRANSFERS_MAX: u32 = 512;
/// Room for one page.
const TRANSFER_BYTES: u32 = 4 << 20;

/// Settings of a data node's access to origins. They may change between restarts. Cloud credentials and endpoints come
/// from the process's environment.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OriginConfig {
    /// The root of `folder://` origins, which all data nodes must share. With `None`, such origins are refused.
    pub folder: Option<PathBuf>,
    /// The disk space for pages that were read from origins; 0 turns the cache off.
    pub cache_bytes: u64,
    /// How many full pages of one namespace the node reads from its origin at once. Limited to 1 to 512.
    pub reads: u32,
    /// How many full parts of one namespace the node uploads at once. Limited to 1 to 512.
    pub uploads: u32,
}

impl Default for OriginConfig {
    fn default() -> Self {
        Self { folder: None, cache_bytes: 1 << 30, reads: 6, uploads: 8 }
    }
}

/// The memory for pages in transit to or from origins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TransferMemory {
    pub(crate) namespace_bytes: u32,
    /// It exceeds one namespace's share, so a namespace whose origin hangs leaves room for the others.
    pub(crate) node_bytes: u32,
}

impl TransferMemory {
    /// Each transfer holds one page at a time.
    pub(crate) fn of(transfers: u32) -> Self {
        let namespace_bytes = transfers.clamp(1, TRANSFERS_MAX) * TRANSFER_BYTES;
        Self { namespace_bytes, node_bytes: namespace_bytes + 2 * TRANSFER_BYTES }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_for_transfers_follows_their_number_within_its_limits() {
        let mebibytes = |transfers| {
            let memory = TransferMemory::of(transfers);
            (memory.namespace_bytes >> 20, memory.node_bytes >> 20)
        };
        assert_eq!([0, 6, 8, u32::MAX].map(mebibytes), [(4, 12), (24, 32), (32, 40), (2048, 2056)]);
    }
}
