//! Adapts grant requests to holders whose journals refuse to reserve a slab. No I/O.
//!
//! The shard plans with the free space of the last heartbeat, so only Arm is authoritative. A refusal affects just the
//! slab being opened: the node still serves reads and cache writes.

use crate::error::PutError;
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, time::Duration};

/// The journal refusals received while opening one slab.
#[derive(Debug)]
pub(super) struct JournalRoom {
    /// The slots to request.
    slots: u32,
    /// The nodes without room for a single slot.
    full: BTreeMap<NodeId, v1::NoSpace>,
}

impl JournalRoom {
    pub(super) const fn new(slots: u32) -> Self {
        Self { slots, full: BTreeMap::new() }
    }

    pub(super) const fn slots(&self) -> u32 {
        self.slots
    }

    pub(super) fn full_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.full.keys().copied()
    }

    /// Records that `node` refused a slab of `granted` slots. The next request is smaller or avoids the node.
    pub(super) fn record(&mut self, node: NodeId, granted: u32, refusal: v1::NoSpace) -> PutError {
        let error = no_space(&refusal, false);
        let fitting = refusal.free_bytes.saturating_mul(granted.into()) / refusal.needed_bytes.max(1);
        // Halve at least, because other writers compete for the same room.
        match u32::try_from(fitting).unwrap_or(u32::MAX).min(granted / 2) {
            0 => drop(self.full.insert(node, refusal)),
            fitting => self.slots = self.slots.min(fitting),
        }
        error
    }

    /// Makes the full nodes eligible again, after the shard found no others. Returns the shortage if there were any.
    /// It is final unless a journal expects room or `others_may_recover`.
    pub(super) fn take_shortage(&mut self, others_may_recover: bool) -> Option<PutError> {
        let refusal = std::mem::take(&mut self.full).into_values().min_by_key(|refusal| refusal.terminal)?;
        Some(no_space(&refusal, refusal.terminal && !others_may_recover))
    }
}

fn no_space(refusal: &v1::NoSpace, is_final: bool) -> PutError {
    let retry_after = if is_final { None } else { Some(Duration::from_millis(refusal.retry_after_ms)) };
    PutError::NoSpace { resource: refusal.resource.clone(), retry_after }
}
