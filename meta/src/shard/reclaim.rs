//! The extents that a shard's leader drains in order to return them to the directory.

use crate::hosted::Hosted;
use parking_lot::Mutex;
use quarry_meta_state::{Shard, lending::Holdings};
use quarry_raft::LogIndex;
use quarry_wire::ids::{ExtentId, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// A shard that was to empty an extent and could not looks for another one after so long.
const EMPTYING_MAX: Duration = Duration::from_secs(60);

/// An extent that nothing new is to be planned in.
#[derive(Clone, Copy)]
pub(crate) struct DrainingExtent {
    /// Until when that is tried.
    pub(crate) until: Instant,
    /// Whether it is for a shard that has less and found no place: own writers do not get it back, and no other one is emptied meanwhile.
    pub(crate) for_starved_shard: bool,
}

/// What a shard's leader knows about extents that it gives back.
#[derive(Default)]
pub(crate) struct ReclaimState {
    /// Extents that are being emptied for other shards: nothing new goes there. It is taken while the shard's state is read, so the state is never
    /// read while it is held.
    pub(crate) aside: Mutex<BTreeMap<ExtentId, DrainingExtent>>,
    /// Nodes of which an extent is to be made empty for other shards by moving its values.
    pub(crate) compacting: Mutex<BTreeSet<NodeId>>,
    /// What the shard has, as of the last entry that was applied here when somebody looked.
    seen: Mutex<Option<(LogIndex, Holdings)>>,
}

impl ReclaimState {
    /// Extents that nothing new is to be planned in.
    pub(crate) fn aside(&self) -> BTreeSet<ExtentId> {
        self.aside.lock().keys().copied().collect()
    }
    /// Nodes of which an extent is to be made empty for other shards by moving its values.
    pub(crate) fn compacting(&self) -> BTreeSet<NodeId> {
        self.compacting.lock().clone()
    }
    /// What the shard has now. Made anew when an entry was applied: many ask, and most shards are as they were.
    pub(crate) fn holdings(&self, hosted: &Hosted<Shard>) -> Holdings {
        let mut seen = self.seen.lock();
        hosted.group.with(|machine, at| match &*seen {
            Some((when, holdings)) if *when == at => holdings.clone(),
            _ => seen.insert((at, machine.state().holdings())).1.clone(),
        })
    }
    /// Lets nothing new into an extent that is being emptied.
    pub(crate) fn start_drain(&self, extent: ExtentId) {
        self.put(extent, false);
    }
    pub(crate) fn put(&self, extent: ExtentId, for_starved_shard: bool) {
        self.aside.lock().insert(extent, DrainingExtent { until: Instant::now() + EMPTYING_MAX, for_starved_shard });
    }
    /// Takes back for own writers what of `extents` is not for a poorer shard. Whether there was any.
    pub(crate) fn cancel_own_drains(&self, extents: impl IntoIterator<Item = ExtentId>) -> bool {
        let mut aside = self.aside.lock();
        let yields = |extent: ExtentId| aside.get(&extent).is_some_and(|aside| !aside.for_starved_shard);
        let extents: Vec<ExtentId> = extents.into_iter().filter(|extent| yields(*extent)).collect();
        aside.retain(|extent, _| !extents.contains(extent));
        !extents.is_empty()
    }
    /// The extent is as good as any other again.
    pub(crate) fn cancel_drain(&self, extent: ExtentId) {
        self.aside.lock().remove(&extent);
    }
}
