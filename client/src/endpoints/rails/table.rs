//! What a client knows of one data node's rails, and which of them it uses. No I/O.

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
/// The least time between two lookups in the background.
const ASK_PAUSE: Duration = Duration::from_millis(250);
/// How often the routes are sought again while this host lacks a link or an address for a rail.
const ROUTES_KEPT: Duration = Duration::from_secs(5);
/// The least time between two comparisons of a working rail with another. Each moves a few MiB.
const COMPARISON_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct RailTable {
    /// By number. Both are empty unless the node has several rails.
    pub(super) rails: Vec<v1::Rail>,
    pub(super) routes: Vec<Option<Route>>,
    /// When the last successful lookup began.
    pub(super) described: Option<Instant>,
    /// When a lookup was last started.
    pub(super) asked: Option<Instant>,
    /// The rails that have failed a probe, and passed none since.
    pub(super) failed: BTreeSet<u32>,
    /// The rails that are being probed, including the failed ones.
    pub(super) probed: BTreeSet<u32>,
    /// The rails whose next probe also compares their speed with that of another.
    pub(super) lagging: BTreeSet<u32>,
    /// When each rail was last found lagging.
    lagged: BTreeMap<u32, Instant>,
    read_bytes: u64,
    turn: usize,
}

impl RailTable {
    pub(super) fn are_several(&self) -> bool {
        !self.rails.is_empty()
    }

    /// False if the node is known to have one rail.
    pub(super) fn may_be_several(&self) -> bool {
        self.are_several() || self.described.is_none_or(|at| at.elapsed() >= SINGLE_KEPT)
    }

    pub(super) fn route(&self, rail: u32) -> Option<&Route> {
        self.routes.get(rail as usize)?.as_ref()
    }

    /// The rails that have a route and have not failed, and how many of the first share the best rank.
    pub(super) fn working(&self) -> (Vec<u32>, usize) {
        let routed = (0..).zip(&self.routes).filter_map(|(rail, route)| Some((route.as_ref()?.rank, rail)));
        let ranked: BTreeSet<_> = routed.filter(|(_, rail)| !self.failed.contains(rail)).collect();
        let best = ranked.iter().filter(|(rank, _)| Some(rank) == ranked.first().map(|(best, _)| best)).count();
        (ranked.into_iter().map(|(_, rail)| rail).collect(), best)
    }

    /// Whether the client would use `rail` if it worked. The failure of any other is no news: this host may lack it.
    pub(super) fn is_wanted(&self, rail: u32) -> bool {
        let rank = |rail: u32| self.route(rail).map(|route| route.rank);
        let best = self.working().0.first().copied().and_then(rank);
        rank(rail).is_some_and(|rank| best.is_none_or(|best| rank <= best))
    }

    /// Whether an address or a link of this host may have returned since the routes were chosen.
    pub(super) fn has_old_routes(&self) -> bool {
        self.routes.iter().any(|route| !route.as_ref().is_some_and(|route| route.rank.is_direct()))
            && self.described.max(self.asked).is_some_and(|at| at.elapsed() >= ROUTES_KEPT)
    }

    /// Notes that `rail` seems far slower than the others. Returns false if that was checked just now.
    pub(super) fn lag(&mut self, rail: u32) -> bool {
        let is_due = self.lagged.get(&rail).is_none_or(|at| at.elapsed() >= COMPARISON_PAUSE);
        if is_due {
            self.lagged.insert(rail, Instant::now());
            self.lagging.insert(rail);
        }
        is_due
    }

    /// Whether `record` names `rail`.
    pub(super) fn has_record(&self, rail: u32, record: &RegionRecord) -> bool {
        let Some(rail) = self.rails.get(rail as usize) else { return rail == 0 };
        let ip = FabricAddress::from_bytes(record.address.as_bytes()).ok().and_then(|address| address.ip());
        rail.provider == record.provider && ip == rail.ip.parse().ok()
    }

    /// The working rails, beginning with the `seat`th of the best.
    pub(super) fn in_order(&self, seat: usize) -> Vec<u32> {
        let (mut rails, best) = self.working();
        rails[..best].rotate_left(seat % best.max(1));
        rails
    }

    pub(super) fn next_turn(&mut self) -> usize {
        self.turn = self.turn.wrapping_add(1);
        self.turn
    }

    /// The key of the region on `rail`, unless it is older than `record`.
    pub(super) fn reader(&self, rail: u32, record: &RegionRecord) -> Option<&v1::RailReader> {
        self.rails.get(rail as usize)?.readers.iter().find(|reader| {
            reader.region == record.region.index.0
                && reader.incarnation.map(Incarnation::from) == Some(record.incarnation)
                && reader.epoch >= record.epoch.0
        })
    }

    /// The best working rails on which the region's key is known, and whether one of the best lacks it.
    pub(super) fn readable(&self, record: &RegionRecord) -> (Vec<u32>, bool) {
        let has_key = |rail: &u32| self.reader(*rail, record).is_some() || self.has_record(*rail, record);
        let (working, best) = self.working();
        let is_stale = !working[..best].iter().all(has_key);
        let rank = |rail: &u32| self.route(*rail).map(|route| route.rank);
        let mut readable: Vec<u32> = working.into_iter().filter(has_key).collect();
        let first = readable.first().and_then(rank);
        readable.retain(|rail| rank(rail) == first);
        (readable, is_stale)
    }

    /// Counts bytes that are read. Returns whether they justify asking for rails that are not known.
    pub(super) fn count(&mut self, bytes: u64) -> bool {
        self.read_bytes = self.read_bytes.saturating_add(bytes);
        let is_due = self.read_bytes >= ASK_AFTER_BYTES;
        if is_due {
            self.read_bytes = 0;
        }
        is_due && !self.are_several() && self.may_be_several()
    }

    /// Returns whether to start a lookup in the background, and notes that.
    pub(super) fn may_ask(&mut self) -> bool {
        let is_due = self.asked.is_none_or(|at| at.elapsed() >= ASK_PAUSE);
        if is_due {
            self.asked = Some(Instant::now());
        }
        is_due
    }

    /// Stops using `rail`, unless it is the last: the paths to the node as a whole are judged elsewhere.
    pub(super) fn fail(&mut self, rail: u32) -> bool {
        self.working().0.iter().any(|other| *other != rail) && self.failed.insert(rail)
    }
}
