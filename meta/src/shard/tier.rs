//! What the requests of one shard share with the tasks of its disk tier.

use super::{
    HostedShard,
    loads::{self, Demand, LoadQueue},
};
use parking_lot::Mutex;
use quarry_meta_state::Shard;
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    key::Key,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A load may start for this long after its request, so that a value which came too late for it is there for the next.
const WANTED_FOR: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct TierWork {
    pub(crate) loads: LoadQueue,
    /// The stop of each node for which this leader has nothing more to spill.
    spilled: Mutex<BTreeMap<NodeId, u64>>,
}

impl TierWork {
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
    /// The values that were late in the call before this one, or 0 in the first.
    pub(crate) were_late: usize,
}

impl Repeats {
    /// What a call adds to the counts of memory, disk and late, so that all calls together count each value once.
    fn count(self, resident: usize, loaded: usize, late: usize) -> [usize; 3] {
        let missed = if (1..self.below).contains(&late) { 0 } else { late };
        match self.were_late {
            0 => [resident, loaded, missed],
            were_late => [0, were_late.saturating_sub(late).min(resident + loaded), missed],
        }
    }
}

impl HostedShard {
    /// Loads those of `keys` that are only on disk and whose length `is_wanted`, and waits for at most `patience`.
    /// Returns the number that are late if the caller will ask again, and else 0.
    pub(crate) async fn load_from_disk(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        is_wanted: impl Fn(u64) -> bool,
        patience: Duration,
        repeats: Repeats,
    ) -> usize {
        let in_memory =
            |state: &Shard, keys: &[Key]| keys.iter().filter(|key| state.place_of(namespace, key).is_some()).count();
        let found = self.hosted.read(|state| {
            (state.values_on_disk() > 0 && !state.is_durable(namespace)).then(|| {
                let is_on_disk =
                    |key: &&Key| state.loadable(namespace, key).is_some_and(|(_, bytes, _)| is_wanted(bytes));
                (in_memory(state, keys), Vec::from_iter(keys.iter().filter(is_on_disk).cloned()))
            })
        });
        let Some((resident, on_disk)) = found else { return 0 };
        let mut loaded = 0;
        if !on_disk.is_empty() {
            let now = Instant::now();
            let requested = self.tier.loads.request(Demand::Read, namespace, on_disk.clone(), now + WANTED_FOR);
            Box::pin(loads::wait(requested, now + patience)).await;
            loaded = self.hosted.read(|state| in_memory(state, &on_disk));
        }
        let late = on_disk.len() - loaded;
        let [memory, disk, missed] = repeats.count(resident, loaded, late);
        self.meters(namespace).inspect(|meters| meters.found_by_tier(memory, disk, missed));
        late - missed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_calls_of_one_lookup_count_each_value_once() {
        assert_eq!(Repeats::default().count(3, 2, 5), [3, 2, 5]);
        // Of ten values, three are in memory. One arrives between the first two calls, and one never does.
        assert_eq!(Repeats { below: usize::MAX, were_late: 0 }.count(3, 2, 5), [3, 2, 0]);
        assert_eq!(Repeats { below: 5, were_late: 5 }.count(6, 3, 1), [0, 4, 0]);
        assert_eq!(Repeats { below: 1, were_late: 1 }.count(9, 0, 1), [0, 0, 1]);
    }
}
