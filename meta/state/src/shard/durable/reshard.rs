//! Distributes the durable values of a backup over another number of shards.

use crate::{
    StateVersion,
    shard::{Settings, Shard},
};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    key::Key,
};

impl Shard {
    /// Builds `count` shards with the durable values, objects and pending orders of all `old` ones.
    ///
    /// The caller must then apply the whole feed of a new generation, which leaves every copy unconfirmed. The nodes'
    /// inventories confirm the copies and find the orphans again.
    ///
    /// # Panics
    /// If `old` is empty or `count` is zero.
    #[must_use]
    pub fn reshard(old: &[Self], count: u32) -> Vec<Self> {
        let settings = Settings { shards: count, ..old[0].settings };
        let mut new: Vec<Self> = (1..=count).map(|id| Self::new(ShardId(id), settings)).collect();
        // Request outcomes are not carried over. Advancing log time makes every earlier request ID stale.
        let now = old.iter().map(|shard| shard.now).max().unwrap_or_default().after(settings.outcome_kept);
        for shard in &mut new {
            shard.now = now;
            shard.durable.enabled = old.iter().any(|old| old.durable.enabled);
            if old.iter().any(|state| state.has_entered(StateVersion::V10)) {
                shard.enter_version_10();
            }
            if old.iter().any(|state| state.has_entered(StateVersion::V11)) {
                shard.enter_version_11();
            }
            if old.iter().any(|state| state.has_entered(StateVersion::V12)) {
                shard.enter_version_12();
            }
            if old.iter().any(|state| state.has_entered(StateVersion::V13)) {
                shard.enter_version_13();
            }
            if old.iter().any(|state| state.has_entered(StateVersion::V14)) {
                shard.enter_version_14();
            }
        }
        let shard_index = |namespace: NamespaceId, key: &Key| key.shard(namespace, count).0 as usize - 1;
        for from in old {
            for (key, value) in from.durable.catalog.values() {
                let to = &mut new[shard_index(key.namespace, &key.key)];
                let mut value = value.clone();
                value.hold_end = value.hold_end.map(|end| now.after(end.since(from.now)));
                for copy in &mut value.copies {
                    copy.round = to.holder_mut(copy.node).round;
                }
                to.durable.catalog.insert(key.clone(), value);
            }
            for (node, holder) in &from.durable.holders {
                for name in holder.orders.keys() {
                    new[shard_index(name.namespace, &name.key)].holder_mut(*node).orders.insert(name.clone(), ());
                }
            }
            for id in from.durable.removed.keys() {
                new[shard_index(id.namespace, &id.key)].durable.removed.insert(id.clone(), ());
            }
            from.reshard_objects(&mut new);
        }
        new.iter_mut().for_each(Self::count_unuploaded);
        new
    }
}
