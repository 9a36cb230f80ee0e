//! The state that a shard's request handlers share with the tasks of its disk tier (`copies/tier`).
//!
//! Lookups, resolves and pins call [`HostedShard::load_from_disk`] before they read the shard. It queues the values
//! that are only on disk, and waits for them. A value that is still on disk after that wait is *late*.
//!
//! A client may repeat a lookup while its late values are still loading. [`Repeats`] links those calls.

use super::{HostedShard, disk_loads::DiskLoads, disk_moves::DiskMoves, pending_loads};
use parking_lot::Mutex;
use quarry_meta_state::{Shard, shard::tier::WriteGrace};
use quarry_wire::{
    ids::{NamespaceId, NodeId, Ordinal},
    key::Key,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
    time::Duration,
};
use tokio::time::Instant;

/// The time from the end of a caller's wait until it has leased or pinned its values, or has asked again.
const READ_DELAY: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct TierWork {
    pub(crate) loads: DiskLoads,
    pub(crate) moves: DiskMoves,
    /// Lets eviction postpone a slab that is about to be spilled.
    pub(crate) grace: Mutex<WriteGrace>,
    /// The slabs that a caller will read once its other values have returned, each with the end of that wait.
    awaited: Mutex<BTreeMap<Ordinal, Instant>>,
    /// The stopping nodes for which this leader has nothing more to spill, each with the ID of its stop.
    spilled: Mutex<BTreeMap<NodeId, u64>>,
}

impl TierWork {
    /// Has eviction take `slabs` last while their caller waits. Otherwise a prompt's tail would displace its head.
    pub(crate) fn await_slabs(&self, slabs: impl IntoIterator<Item = Ordinal>, until: Instant) {
        let mut awaited = self.awaited.lock();
        for slab in slabs {
            let awaited_until = awaited.entry(slab).or_insert(until);
            *awaited_until = until.max(*awaited_until);
        }
    }

    /// The slabs that are about to be read. Forgets the others.
    pub(crate) fn awaited_slabs(&self, now: Instant) -> BTreeSet<Ordinal> {
        let mut awaited = self.awaited.lock();
        awaited.retain(|_, until| now < *until + READ_DELAY);
        awaited.keys().copied().collect()
    }

    pub(crate) fn is_spilled(&self, node: NodeId, stop: u64) -> bool {
        self.spilled.lock().get(&node) == Some(&stop)
    }

    pub(crate) fn record_spilled(&self, node: NodeId, stop: u64) {
        self.spilled.lock().insert(node, stop);
    }
}

/// The place of a call among the calls of one lookup. The default is a single call.
#[derive(Clone, Copy, Default)]
pub(crate) struct Repeats {
    /// The caller asks again if some values are late, but fewer than this.
    pub(crate) below: usize,
    /// The number of values that were late in the previous call, or `None` in the first.
    pub(crate) were_late: Option<NonZeroUsize>,
}

/// The numbers of values that one call adds to the metrics.
#[derive(PartialEq, Eq, Debug)]
struct Counts {
    memory: usize,
    disk: usize,
    missed: usize,
}

impl Repeats {
    /// Counts the values of one call, so that all calls of a lookup together count each value once.
    fn count(self, resident: usize, loaded: usize, late: usize) -> Counts {
        let asks_again = (1..self.below).contains(&late);
        let missed = if asks_again { 0 } else { late };
        let Some(were_late) = self.were_late else { return Counts { memory: resident, disk: loaded, missed } };
        // The earlier calls have counted all values except those that have arrived since.
        let arrived = were_late.get().saturating_sub(late).min(resident + loaded);
        Counts { memory: 0, disk: arrived, missed }
    }
}

/// How a call has waited for values on disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskWait {
    /// No value had to be loaded.
    None,
    /// The wait has ended, and the values that are still on disk are misses.
    Over,
    /// The caller will ask again.
    Continues { loading: usize },
}

/// Where the values of some keys are.
#[derive(Default)]
struct Located {
    /// The slab of each value in memory.
    slabs: Vec<Ordinal>,
    on_disk: Vec<Key>,
}

impl HostedShard {
    /// Loads those of `keys` that are only on disk and whose length `is_wanted`, and waits for at most `timeout`.
    pub(crate) async fn load_from_disk(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        is_wanted: impl Fn(u64) -> bool,
        timeout: Duration,
        repeats: Repeats,
    ) -> DiskWait {
        let locate = |state: &Shard, keys: &[Key]| {
            let is_on_disk =
                |key: &&Key| state.loadable(namespace, key).is_some_and(|value| is_wanted(value.payload_bytes));
            let places = keys.iter().filter_map(|key| state.place_of(namespace, key));
            Located {
                slabs: places.map(|place| place.grant.sequence).collect(),
                on_disk: keys.iter().filter(is_on_disk).cloned().collect(),
            }
        };
        if self.hosted.read(|state| state.values_on_disk() == 0 || state.is_durable(namespace)) {
            return DiskWait::None;
        }
        let before = self.hosted.read(|state| locate(state, keys));
        let resident = before.slabs.len();
        let mut after = Located::default();
        if !before.on_disk.is_empty() {
            let now = Instant::now();
            self.tier.await_slabs(before.slabs, now + timeout);
            let requested = self.tier.loads.request(namespace, &before.on_disk, now, timeout);
            Box::pin(pending_loads::wait(requested, now + timeout)).await;
            after = self.hosted.read(|state| locate(state, &before.on_disk));
        }
        // A value that was damaged, or has been deleted meanwhile, is neither loaded nor late.
        let loaded = after.slabs.len();
        let late = after.on_disk.len();
        let Counts { memory, disk, missed } = repeats.count(resident, loaded, late);
        if let Some(meters) = self.meters(namespace) {
            meters.found_by_tier(memory, disk, missed);
        }
        // Late values count as missed unless the caller asks again.
        if late > missed {
            DiskWait::Continues { loading: late }
        } else if before.on_disk.is_empty() && repeats.were_late.is_none() {
            DiskWait::None
        } else {
            DiskWait::Over
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_calls_of_one_lookup_count_each_value_once() {
        assert_eq!(Repeats::default().count(3, 2, 5), Counts { memory: 3, disk: 2, missed: 5 });
        // Of ten values, three are in memory. One arrives between the first two calls, and one never does.
        assert_eq!(
            Repeats { below: usize::MAX, were_late: None }.count(3, 2, 5),
            Counts { memory: 3, disk: 2, missed: 0 }
        );
        assert_eq!(
            Repeats { below: 5, were_late: NonZeroUsize::new(5) }.count(6, 3, 1),
            Counts { memory: 0, disk: 4, missed: 0 }
        );
        assert_eq!(
            Repeats { below: 1, were_late: NonZeroUsize::new(1) }.count(9, 0, 1),
            Counts { memory: 0, disk: 0, missed: 1 }
        );
    }
}
