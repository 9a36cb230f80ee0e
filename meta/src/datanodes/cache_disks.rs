//! The last reported status of each data node's disk tier.
//!
//! Every meta node records it from the heartbeats, in memory only. A shard's leader reads it to decide which disks it
//! can use.

use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use std::collections::BTreeMap;

/// A node that was not heard since this process started has no entry, and one without a disk has `None`.
#[derive(Default)]
pub(crate) struct CacheDisks(Mutex<BTreeMap<NodeId, Option<v1::DiskStatus>>>);

impl CacheDisks {
    pub(crate) fn record(&self, node: NodeId, status: Option<v1::DiskStatus>) {
        self.0.lock().insert(node, status);
    }

    /// The status of the disk tier of `node`, or `None` if it has none or was not heard yet.
    pub(crate) fn of(&self, node: NodeId) -> Option<v1::DiskStatus> {
        self.0.lock().get(&node)?.clone()
    }

    /// The nodes that have a disk.
    pub(crate) fn all(&self) -> BTreeMap<NodeId, v1::DiskStatus> {
        self.0.lock().iter().filter_map(|(node, status)| Some((*node, status.clone()?))).collect()
    }

    /// Whether `node` has reported that it has no disk tier. This is false for a node that was not heard yet.
    pub(crate) fn has_none(&self, node: NodeId) -> bool {
        self.0.lock().get(&node).is_some_and(Option::is_none)
    }
}
