//! Measures the journals for the repair task, which moves pages from the fuller ones to the emptier ones.
//!
//! A journal's *listed* bytes are those of the pages that the shards' catalogs record in it.

use crate::{datanodes::liveness::NodeLiveness, groups::Groups};
use quarry_meta_state::shard::durable::JournalUse;
use quarry_proto::v1::journal_status::State;
use quarry_wire::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The writable journals outside `avoid`.
///
/// Their use comes from the local replicas. A heartbeat shows a move only after its source has forgotten the page, so
/// planning by heartbeats would move too much.
pub(super) fn journals(
    groups: &Groups,
    liveness: &NodeLiveness,
    avoid: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, JournalUse> {
    let measure = |node: NodeId| {
        let report = liveness.journal_report(node);
        let status = report.writable()?;
        let listed = groups.shards.iter().map(|shard| shard.hosted.read(|state| state.listed_bytes(node)));
        let journal = JournalUse {
            // The file system may leave a journal less than its configured capacity.
            size_bytes: status.live_bytes.saturating_add(status.free_bytes).saturating_add(status.reserved_bytes),
            listed_bytes: listed.sum(),
            free_bytes: status.free_bytes,
            is_slow: status.state() == State::Slow,
        };
        Some((node, journal))
    };
    (&groups.data_nodes() - avoid).into_iter().filter_map(measure).collect()
}
