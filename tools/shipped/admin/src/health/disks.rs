//! Describes a disk tier that does not work as configured, for the health check of a cluster.
//!
//! Each function takes the status of one data node, and returns a sentence for the operator if it finds a problem.

use quarry_proto::v1::{self, disk_status::State};
use quarry_tools_common::{machine::size, output::plural};

/// Describes the names in `cache.memory_only` that match no `existing` namespace. That setting keeps namespaces out of
/// the disk tier.
pub(super) fn unknown_names(node: &v1::NodeStatusReply, existing: &[v1::Namespace]) -> Option<String> {
    let names = node.disk.as_ref()?.memory_only.iter();
    let unknown = Vec::from_iter(names.filter(|name| existing.iter().all(|it| it.name != **name)));
    if unknown.is_empty() {
        return None;
    }
    Some(format!("cache.memory_only of data node {} names no existing namespace with {unknown:?}", node.node))
}

/// Describes a tier that has reached its write limit, which the protocol calls `is_resting`.
pub(super) fn write_limit(node: &v1::NodeStatusReply) -> Option<String> {
    let disk = node.disk.as_ref().filter(|disk| disk.is_resting)?;
    let limit = size(disk.write_bytes_per_day);
    Some(format!(
        "the disk tier of data node {} has reached its write limit of {limit} a day, so new values may stay in memory only: \
         add flash, or raise cache.writes_per_day if the drive allows it",
        node.node
    ))
}

/// Describes a fault of the tier's drive or folder.
pub(super) fn problem(node: &v1::NodeStatusReply) -> Option<String> {
    let disk = node.disk.as_ref()?;
    let fault = match disk.state() {
        State::Working if disk.damaged_values > 0 => {
            let values = plural(disk.damaged_values, "damaged value");
            format!("has recently lost {values}: unless its machine has lost power, test the drive")
        }
        State::Opening | State::Working => return None,
        State::Full if !disk.write_problem.is_empty() => {
            format!(
                "cannot be written, and serves only its present values: {}; free some space, or check the drive",
                disk.write_problem
            )
        }
        State::Full => {
            "has less space than cache.size on its file system: free some space, or lower the size".to_owned()
        }
        State::Slow => "does not answer in time, so its values miss: check the drive and its load".to_owned(),
        State::Failed => format!("has failed, so its values miss: {}; check the drive and cache.folder", disk.problem),
        State::Foreign => {
            format!(
                "is not used: {}; mount the right disk, or delete the files ring and segment-* there if no other node uses them",
                disk.problem
            )
        }
    };
    Some(format!("the disk tier of data node {} {fault}", node.node))
}
