//! The commands by which a shard's leader records what the data nodes' disks hold. `apply.rs` applies them.

use super::DiskMove;
use crate::shard::{MoveRequest, Proposed};
use quarry_wire::ids::{GrantId, NodeId, SlotIndex};
use serde::{Deserialize, Serialize};

/// A command of state version 10 about the disk tier.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TierCommand {
    /// Records a node's report of its disk, and drops one batch of the entries that it makes void.
    /// [`Shard::disk_update`](crate::Shard::disk_update) says whether another is needed.
    Disk(DiskReport),
    /// Records the frames that a node has written to its disk.
    Spilled {
        /// The node.
        node: NodeId,
        /// The ID of its disk.
        disk: u64,
        /// For each slab, its slots with their positions on the disk.
        slabs: Vec<(GrantId, Vec<(SlotIndex, u64)>)>,
    },
    /// Drops the entries whose frames a load has found damaged or overwritten, or that exceed the metadata budget.
    Lost {
        /// The node.
        node: NodeId,
        /// Their positions on its disk.
        positions: Vec<u64>,
    },
    /// Grants a slab into which a node loads values from its disk.
    GrantLoad {
        /// The proposing meta node, recorded as the signer.
        meta: NodeId,
        /// The namespace and size of the slab. Loads and moves use the same type.
        asked: MoveRequest,
        /// Its location.
        holder: Proposed,
    },
    /// Records the frames that a node has copied from another node's disk. Needs state version 11.
    Moved {
        /// The two disks.
        disks: DiskMove,
        /// The old and the new position of each frame.
        positions: Vec<(u64, u64)>,
    },
}

/// What a data node says about its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskReport {
    /// The node.
    pub node: NodeId,
    /// The ID of its disk; `None` if it has none.
    pub id: Option<u64>,
    /// Everything before this position is overwritten.
    pub tail: u64,
    /// Whether the disk serves reads.
    pub is_online: bool,
}
