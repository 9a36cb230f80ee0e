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

impl HostedShard {
    /// Loads those of `keys` that are only on disk and whose length `is_wanted`, and waits for at most `patience`.
    /// Returns the number that are late if it is below `repeats_below`, in which case the caller asks again, and else 0.
    pub(crate) async fn load_from_disk(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        is_wanted: impl Fn(u64) -> bool,
        patience: Duration,
        repeats_below: usize,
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
        let is_repeated = (1..repeats_below).contains(&late);
        // The last call counts what the earlier ones have loaded as found in memory.
        let (resident, missed) = if is_repeated { (0, 0) } else { (resident, late) };
        self.meters(namespace).inspect(|meters| meters.found_by_tier(resident, loaded, missed));
        late - missed
    }
}
