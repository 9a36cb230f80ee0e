//! The section `[reads]` of a meta node. Generated files omit it.

use quarry_meta::ReadsConfig;
use serde::Deserialize;

/// How a shard leader confirms reads. The settings should match on all meta nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ReadsSection {
    /// Whether a leader answers gets alone during its leader lease. Turn it off on virtual machines that can be paused.
    pub leader_lease: Option<bool>,
}

impl From<ReadsSection> for ReadsConfig {
    fn from(section: ReadsSection) -> Self {
        let mut config = Self::default();
        config.leader_lease = section.leader_lease.unwrap_or(config.leader_lease);
        config
    }
}
