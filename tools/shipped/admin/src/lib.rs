//! Admin RPCs. They address individual processes, so status calls also work without a leader.
//!
//! Every call has a deadline. Pure functions ([`leader_of`], [`Health::judge`]) interpret the replies.
#![warn(missing_docs)]

pub mod backups;
mod bootstrap;
mod call;
pub mod disk_tier;
pub mod durability;
pub mod durable;
pub mod encryption;
pub mod enforcement;
mod failures;
mod groups;
mod health;
pub mod lag;
pub mod members;
pub mod perf;
mod plan;
pub mod reach;
pub mod regions;
pub mod replicas;
pub mod revocations;
pub mod scrape;
mod status;
pub mod usage;

pub use bootstrap::bootstrap;
pub use call::{ADMINISTRATOR, CallError, check_permitted, no_reply_failure, require_reply};
pub(crate) use call::{call, with_channel};
pub use groups::{balance_leaders, drain, finish_upgrade, stamp, transfer_leader};
pub use health::{
    Health, State, Support, checkup::Checkup, late_after_ms, objects::ObjectCounts, outsiders::outsider_advice,
    weights::warnings as weights_warnings,
};
pub use plan::{BootstrapPlan, PLAN_VERSION, PlanError, PlannedMeta};
pub(crate) use status::silent;
pub use status::{leader_of, node_status, state_hash, status, status_all, status_for_health, status_of_present};

use call::{failed, send};
use std::time::Duration;

pub use quarry_cluster::DIRECTORY;
pub use quarry_cluster::drain_tracker;

/// Raft group of the first shard.
pub const FIRST_SHARD: u32 = 1;
/// Timeout for an optional reply, so that one unresponsive meta node cannot use up the caller's deadline.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use quarry_proto::v1;

    pub(super) fn reply(node: u64, role: &str, term: u64, leader: u64) -> v1::StatusReply {
        let group = |group| v1::GroupStatus {
            group,
            role: role.to_owned(),
            term,
            leader,
            members: vec![1, 2, 3],
            ..Default::default()
        };
        v1::StatusReply {
            node,
            cluster: Bytes::from_static(&[1; 16]),
            node_silence_ms: 10_000,
            state_version_read: quarry_meta::StateVersion::NEWEST.number().into(),
            groups: vec![group(0), group(1)],
            data_nodes: vec![v1::DataNodeStatus {
                node: 101,
                alive: true,
                standing: v1::Standing::Serving.into(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    pub(super) fn addresses() -> Vec<String> {
        (1..=3).map(|n| format!("127.0.0.1:{n}")).collect()
    }

    pub(super) fn gone() -> Result<v1::StatusReply, CallError> {
        Err(CallError::Unreachable { address: "127.0.0.1:1".to_owned(), why: "refused".to_owned() })
    }
}
