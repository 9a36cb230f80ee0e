//! The section `[metadata]` of a meta node. Generated files omit it.

use super::{InvalidSetting, units};
use quarry_tools_common::machine::{Memory, size};
use serde::Deserialize;
use std::ops::RangeInclusive;

const BUDGET_BYTES: RangeInclusive<u64> = (1 << 20)..=(1 << 50);
/// The memory that the default leaves for the program, its log and its connections.
const PROCESS_BYTES: u64 = 256 << 20;

/// The limits on what clients can make a meta node hold.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetadataSection {
    /// The memory that the metadata may take. The smallest budget among the voters counts. Unless it is set, it is half
    /// of the memory of the machine or cgroup beyond 256 MiB, and at least an eighth of all of it.
    #[serde(deserialize_with = "units::size")]
    pub budget: Option<u64>,
    /// Whether a folder in memory or in a container's own layer counts as lasting, so that the cluster takes durable
    /// data. In a local cluster, it does.
    pub allow_volatile: Option<bool>,
}

impl MetadataSection {
    /// Logs and returns the setting, or else the default for this machine. `None` if its memory is unknown.
    #[must_use]
    pub fn budget_here(&self) -> Option<u64> {
        let memory_bytes = Memory::here().map(|memory| memory.total_bytes);
        let bytes = self.budget.or_else(|| memory_bytes.map(default_budget))?;
        match memory_bytes {
            Some(memory) if bytes > memory / 2 => tracing::warn!(
                budget = %size(bytes),
                memory = %size(memory),
                "metadata.budget exceeds half of the memory, so clients can exhaust this node"
            ),
            _ => tracing::info!(budget = %size(bytes), "the metadata has a budget"),
        }
        Some(bytes)
    }

    pub(super) fn first_invalid(&self) -> Option<InvalidSetting> {
        let bytes = self.budget.filter(|bytes| !BUDGET_BYTES.contains(bytes))?;
        Some(InvalidSetting {
            key: "metadata.budget",
            expected: "1MiB to 1024TiB".to_owned(),
            found: format!("{bytes} bytes"),
        })
    }
}

/// A node holds up to two states while it writes or receives a snapshot.
fn default_budget(memory_bytes: u64) -> u64 {
    (memory_bytes.saturating_sub(PROCESS_BYTES) / 2).max(memory_bytes / 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_budget_leaves_room_for_a_second_state() {
        assert_eq!([128, 512, 2048].map(|mib| default_budget(mib << 20) >> 20), [16, 128, 896]);
    }
}
