//! The changing state of a node's disk tier. `DiskTier` keeps it under one lock, and reports it in heartbeats.

use super::{budget::Budget, ring::Ring};
use quarry_proto::v1;
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU64,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Damage is reported until none has been found for this long.
const DAMAGE_REPORTED_FOR: Duration = Duration::from_secs(3600);

/// The state that calls, heartbeats and I/O threads share.
pub(super) struct Shared {
    pub(super) ring: RingState,
    pub(super) budget: Budget,
    /// When each operation in flight began, by a random number.
    pub(super) running: BTreeMap<u64, Instant>,
    /// When the last write ended. An orderly stop gives up waiting if no further spill arrives.
    pub(super) last_write: Instant,
    /// Why the last write has failed. The ring stays open for reads.
    pub(super) write_problem: Option<String>,
    /// What the shards have recorded on this disk.
    pub(super) usage: Option<v1::DiskUsage>,
    pub(super) damage: Option<Damage>,
    /// The random ID of this node's orderly stop, which heartbeats carry to the leaders. `None` until the stop begins.
    pub(super) stop_id: Option<NonZeroU64>,
    pub(super) spill_progress: SpillProgress,
}

/// The open ring, or the reason why it is closed.
pub(super) enum RingState {
    /// The node has just started, or its data key has changed.
    Opening,
    Open(Arc<Ring>),
    /// The folder is not known to be this node's.
    Foreign {
        why: String,
    },
    /// The disk has returned an error.
    Failed {
        why: String,
    },
}

impl RingState {
    pub(super) fn problem(&self) -> Option<&str> {
        match self {
            Self::Opening | Self::Open(_) => None,
            Self::Foreign { why } | Self::Failed { why } => Some(why),
        }
    }
}

/// The damaged values that loads have found. The count restarts after `DAMAGE_REPORTED_FOR` without damage.
#[derive(Clone, Copy)]
pub(super) struct Damage {
    pub(super) values: usize,
    pub(super) last_found: Instant,
}

/// Before an orderly stop, the node waits while the shards spill the values that it has only in memory. This is their
/// progress, as the replies to heartbeats report it.
#[derive(Default)]
pub(super) struct SpillProgress {
    /// The shards that have nothing more to spill.
    pub(super) finished_shards: BTreeSet<u32>,
    /// The number of all shards. `None` until a meta node has replied to a heartbeat.
    pub(super) shard_count: Option<usize>,
    /// Whether the node has stopped waiting, although the spills may be incomplete.
    pub(super) has_ended: bool,
}

impl SpillProgress {
    pub(super) fn is_complete(&self) -> bool {
        self.shard_count.is_some_and(|count| self.finished_shards.len() >= count)
    }
}

impl Shared {
    /// The number of damaged values to report, if a load has found any lately.
    pub(super) fn recent_damage(&self) -> Option<usize> {
        let damage = self.damage?;
        if damage.last_found.elapsed() < DAMAGE_REPORTED_FOR { Some(damage.values) } else { None }
    }
}
