//! What a client knows of one data node's rails, and which of them it uses. No I/O.
//!
//! `selector.rs` keeps one table per node and fills it from the node's reply to `DescribeFabric`. `monitor.rs` records
//! its probes here. A *route* is the local address for a rail, and its *rank* says how good that pairing is: lower is
//! better.

use super::pairing::Route;
use quarry_fabric::FabricAddress;
use quarry_proto::v1;
use quarry_wire::{ids::Incarnation, region::RegionRecord};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// How long a node with one rail is not asked again. It may restart with more.
const SINGLE_KEPT: Duration = Duration::from_secs(60);
/// A client that has read this much from a node asks for its rails.
const ASK_AFTER_BYTES: u64 = 8 << 20;
/// The least time between two `DescribeFabric` calls in the background.
const ASK_PAUSE: Duration = Duration::from_millis(250);
/// How often the routes are sought again while this host lacks a link or an address for a rail.
const ROUTES_KEPT: Duration = Duration::from_secs(5);
/// The least time between two comparisons of a working rail with another. Each moves a few MiB.
const COMPARISON_PAUSE: Duration = Duration::from_secs(5);

/// The rails that have a route and have not failed.
pub(super) struct WorkingRails {
    /// Their numbers, ordered by rank.
    pub(super) rails: Vec<u32>,
    /// How many of them share the best rank. Transfers use only those.
    pub(super) best: usize,
}

/// The rails over which one region can be read.
pub(super) struct ReadableRails {
    /// The best of the working rails on which the region's read key is known.
    pub(super) rails: Vec<u32>,
    /// Whether a working rail of the best rank lacks that key, so that the node should be asked again.
    pub(super) is_stale: bool,
}

#[derive(Debug, Default)]
pub(super) struct RailTable {
    /// The node's rails by number. The list is empty unless the node has several.
    pub(super) rails: Vec<v1::Rail>,
    /// How this host reaches each of `rails`, if it can.
    pub(super) routes: Vec<Option<Route>>,
    /// When the last successful `DescribeFabric` call began.
    pub(super) described_at: Option<Instant>,
    /// When a `DescribeFabric` call was last started.
    pub(super) asked_at: Option<Instant>,
    /// The rails that have failed a probe, and passed none since.
    pub(super) failed: BTreeSet<u32>,
    /// The rails that are being probed, including the failed ones.
    pub(super) probed: BTreeSet<u32>,
    /// The rails whose next probe also compares their speed with that of another.
    pub(super) lagging: BTreeSet<u32>,
    /// When each rail was last found lagging.
    lagged_at: BTreeMap<u32, Instant>,
    /// The bytes read since the count last reached [`ASK_AFTER_BYTES`].
    read_bytes: u64,
    /// Rises with each read that is spread, so that consecutive ones begin on different rails.
    rotation: usize,
}

impl RailTable {
    pub(super) fn are_several(&self) -> bool {
        !self.rails.is_empty()
    }

    /// False if the node is known to have one rail.
    pub(super) fn may_be_several(&self) -> bool {
        self.are_several() || self.described_at.is_none_or(|at| at.elapsed() >= SINGLE_KEPT)
    }

    pub(super) fn route(&self, rail: u32) -> Option<&Route> {
        self.routes.get(rail as usize)?.as_ref()
    }

    pub(super) fn working(&self) -> WorkingRails {
        let routed = (0..).zip(&self.routes).filter_map(|(rail, route)| Some((route.as_ref()?.rank, rail)));
        let ranked: BTreeSet<_> = routed.filter(|(_, rail)| !self.failed.contains(rail)).collect();
        let best = ranked.iter().filter(|(rank, _)| Some(rank) == ranked.first().map(|(best, _)| best)).count();
        WorkingRails { rails: ranked.into_iter().map(|(_, rail)| rail).collect(), best }
    }

    /// Whether the client would use `rail` if it worked. The failure of any other is not reported.
    pub(super) fn is_wanted(&self, rail: u32) -> bool {
        let rank = |rail: u32| self.route(rail).map(|route| route.rank);
        let best = self.working().rails.first().copied().and_then(rank);
        rank(rail).is_some_and(|rank| best.is_none_or(|best| rank <= best))
    }

    /// Whether to choose the routes again: some rail had no working interface in its subnet, and one may have come up
    /// since.
    pub(super) fn has_old_routes(&self) -> bool {
        self.routes.iter().any(|route| !route.as_ref().is_some_and(|route| route.rank.is_direct()))
            && self.described_at.max(self.asked_at).is_some_and(|at| at.elapsed() >= ROUTES_KEPT)
    }

    /// Notes that `rail` seems far slower than the others. Returns false if that was checked just now.
    pub(super) fn mark_lagging(&mut self, rail: u32) -> bool {
        let is_due = self.lagged_at.get(&rail).is_none_or(|at| at.elapsed() >= COMPARISON_PAUSE);
        if is_due {
            self.lagged_at.insert(rail, Instant::now());
            self.lagging.insert(rail);
        }
        is_due
    }

    /// Whether the address and read key in `record` belong to `rail`. Without a list of rails, they are those of rail
    /// 0.
    pub(super) fn has_record(&self, rail: u32, record: &RegionRecord) -> bool {
        let Some(rail) = self.rails.get(rail as usize) else { return rail == 0 };
        let ip = FabricAddress::from_bytes(record.address.as_bytes()).ok().and_then(|address| address.ip());
        rail.provider == record.provider && ip == rail.ip.parse().ok()
    }

    /// The working rails, with those of the best rank rotated by `rotation` places.
    pub(super) fn in_order(&self, rotation: usize) -> Vec<u32> {
        let WorkingRails { mut rails, best } = self.working();
        rails[..best].rotate_left(rotation % best.max(1));
        rails
    }

    pub(super) fn next_rotation(&mut self) -> usize {
        self.rotation = self.rotation.wrapping_add(1);
        self.rotation
    }

    /// The node's endpoint for reads of the region on `rail`, with its read key. `None` if the node has listed none, or
    /// one that is older than `record`.
    pub(super) fn reader(&self, rail: u32, record: &RegionRecord) -> Option<&v1::RailReader> {
        self.rails.get(rail as usize)?.readers.iter().find(|reader| {
            reader.region == record.region.index.0
                && reader.incarnation.map(Incarnation::from) == Some(record.incarnation)
                && reader.epoch >= record.epoch.0
        })
    }

    pub(super) fn readable(&self, record: &RegionRecord) -> ReadableRails {
        let has_key = |rail: &u32| self.reader(*rail, record).is_some() || self.has_record(*rail, record);
        let WorkingRails { rails: working, best } = self.working();
        let is_stale = !working[..best].iter().all(has_key);
        let rank = |rail: &u32| self.route(*rail).map(|route| route.rank);
        let mut readable: Vec<u32> = working.into_iter().filter(has_key).collect();
        let first = readable.first().and_then(rank);
        readable.retain(|rail| rank(rail) == first);
        ReadableRails { rails: readable, is_stale }
    }

    /// Counts bytes that are read. Returns whether they justify asking for rails that are not known.
    pub(super) fn record_read(&mut self, bytes: u64) -> bool {
        self.read_bytes = self.read_bytes.saturating_add(bytes);
        let is_due = self.read_bytes >= ASK_AFTER_BYTES;
        if is_due {
            self.read_bytes = 0;
        }
        is_due && !self.are_several() && self.may_be_several()
    }

    /// Returns whether to start a `DescribeFabric` call in the background, and notes that.
    pub(super) fn try_begin_describe(&mut self) -> bool {
        let is_due = self.asked_at.is_none_or(|at| at.elapsed() >= ASK_PAUSE);
        if is_due {
            self.asked_at = Some(Instant::now());
        }
        is_due
    }

    /// Stops using `rail`, unless it is the last: the paths to the node as a whole are judged elsewhere.
    /// Returns whether this call has marked the rail as failed.
    pub(super) fn fail(&mut self, rail: u32) -> bool {
        if self.working().rails.iter().all(|other| *other == rail) {
            return false;
        }
        self.failed.insert(rail)
    }
}
