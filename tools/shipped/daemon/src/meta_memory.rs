//! Tells a meta node's Raft groups about the memory of its machine or container.

use quarry_raft::ProcessMemory;
use quarry_tools_common::machine::Memory;

/// The memory of this process.
#[derive(Debug)]
pub(crate) struct MetaMemory;

impl ProcessMemory for MetaMemory {
    fn total_bytes(&self) -> Option<u64> {
        Memory::here().map(|memory| memory.total_bytes)
    }

    fn resident_bytes(&self) -> Option<u64> {
        crate::metrics::resident(&std::fs::read_to_string("/proc/self/status").ok()?)
    }

    fn release_freed(&self) {
        quarry_fabric::release_freed_memory();
    }
}
