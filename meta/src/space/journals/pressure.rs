//! Decides how much room the eviction of uploaded objects should make in each journal.
//!
//! Grants record a *demand* when a slot does not fit. The evictor (`objects/eviction.rs`) reads the shortfalls, and
//! records a node as *exhausted* if it finds nothing to evict there.

use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_wire::{ids::NodeId, limits::EXTENT_BYTES, page::RECORD_OVERHEAD_BYTES};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// How long a refused grant counts as waiting. Its caller retries sooner.
const DEMAND_TTL: Duration = Duration::from_secs(2);
/// How long a scan without victims is trusted. A finished upload ends that at once.
const EXHAUSTED_TTL: Duration = Duration::from_secs(10);

/// The bytes to free on each node.
#[derive(Default)]
pub(crate) struct Shortfalls {
    /// In journals that are filling, which every meta node sees.
    pub(crate) shared: BTreeMap<NodeId, u64>,
    /// For grants that only this node has seen.
    pub(crate) own: BTreeMap<NodeId, u64>,
}

impl Shortfalls {
    pub(crate) fn nodes(&self) -> BTreeSet<NodeId> {
        self.shared.keys().chain(self.own.keys()).copied().collect()
    }
}

/// The state that grants share with the evictor.
#[derive(Default)]
pub(crate) struct Pressure {
    pub(crate) wake: Notify,
    /// The largest slot that did not fit in each journal, and until when it counts.
    demands: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
    /// The nodes without evictable pages, with the number of uploads and the time at which that was found.
    exhausted: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
}

impl Pressure {
    /// Records that a slot of `cost` bytes did not fit on `nodes`.
    pub(super) fn demand(&self, nodes: &BTreeSet<NodeId>, cost: u64, now: Instant) {
        let mut demands = self.demands.lock();
        demands.retain(|_, (_, until)| now < *until);
        for node in nodes {
            if demands.get(node).is_none_or(|(known, _)| *known <= cost) {
                demands.insert(*node, (cost, now + DEMAND_TTL));
            }
        }
        self.wake.notify_one();
    }

    pub(crate) fn record_exhausted(&self, nodes: Vec<NodeId>, uploads: u64, now: Instant) {
        self.exhausted.lock().extend(nodes.into_iter().map(|node| (node, (uploads, now))));
    }

    /// Whether a recent scan found nothing to evict on `node`, and the cluster still has this number of `uploads`.
    pub(super) fn is_exhausted(&self, node: NodeId, uploads: u64, now: Instant) -> bool {
        self.exhausted.lock().get(&node).is_some_and(|(known, at)| *known == uploads && now < *at + EXHAUSTED_TTL)
    }

    /// Adds the shortfall of one journal, if it has any.
    pub(super) fn assess(&self, node: NodeId, status: &v1::JournalStatus, now: Instant, shortfalls: &mut Shortfalls) {
        // The file system may leave a journal less than its configured capacity.
        let room = status.free_bytes.saturating_add(status.reserved_bytes);
        let size = room.saturating_add(status.live_bytes);
        // The largest value should always fit, unless that leaves a small journal no room for a cache.
        let low_watermark = (size / 8).max((size / 4).min(EXTENT_BYTES + RECORD_OVERHEAD_BYTES));
        let demand = self.demands.lock().get(&node).filter(|(_, until)| now < *until).map_or(0, |(cost, _)| *cost);
        if room < low_watermark {
            shortfalls.shared.insert(node, low_watermark + size / 16 - room);
        } else if room < demand && demand <= size {
            shortfalls.own.insert(node, demand - room);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_is_relieved_when_it_is_filling_or_a_grant_waits_for_it() {
        let (pressure, node, now) = (Pressure::default(), NodeId(1), Instant::now());
        let assess = |free_gib: u64, now| {
            let (free_bytes, live_bytes) = (free_gib << 30, (160 - free_gib) << 30);
            let status = v1::JournalStatus { free_bytes, live_bytes, capacity_bytes: u64::MAX, ..Default::default() };
            let mut shortfalls = Shortfalls::default();
            pressure.assess(node, &status, now, &mut shortfalls);
            [shortfalls.shared, shortfalls.own].map(|bytes| bytes.get(&node).map_or(0, |bytes| bytes >> 30))
        };
        assert_eq!([assess(20, now), assess(19, now)], [[0, 0], [11, 0]]);
        pressure.demand(&[node].into(), 25 << 30, now);
        assert_eq!([assess(20, now), assess(25, now), assess(20, now + DEMAND_TTL)], [[0, 5], [0, 0], [0, 0]]);
    }
}
