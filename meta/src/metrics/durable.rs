//! Metrics of durable values: their census, loads and repair.

use ::metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use quarry_meta_state::shard::durable::Census;
use quarry_wire::{ids::ShardId, units::SlotSize};

const VALUES: &str = "quarry_meta_durable_values";
const ORPHANS: &str = "quarry_meta_orphans";
const ORDERS: &str = "quarry_meta_forget_orders";
const RECOVERING: &str = "quarry_meta_recovering_holders";
const WITNESSES: &str = "quarry_meta_history_witnesses";
const EXPIRED: &str = "quarry_meta_expired_values_total";
const LOADS: &str = "quarry_meta_loads_total";
const LOADED_BYTES: &str = "quarry_meta_loaded_bytes_total";
const REPAIRS: &str = "quarry_meta_repairs_total";
const REPAIRED_BYTES: &str = "quarry_meta_repaired_bytes_total";

pub(super) fn describe() {
    describe_gauge!(
        VALUES,
        Unit::Count,
        "Durable values by state: replicated, under_replicated, waiting, lost. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(
        ORPHANS,
        Unit::Count,
        "Journaled versions that the restored shard does not know. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(
        ORDERS,
        Unit::Count,
        "Pages that data nodes have yet to forget. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(
        RECOVERING,
        Unit::Count,
        "Live holders that have not finished an inventory. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(
        WITNESSES,
        Unit::Count,
        "Data nodes that know history which the shard has lost. Reported by the shard's leader, 0 elsewhere."
    );
    describe_counter!(
        EXPIRED,
        Unit::Count,
        "Durable values removed at the end of their hold while this node led the shard."
    );
    describe_counter!(
        LOADS,
        Unit::Count,
        "Values that this node, as the shard's leader, tried to load into memory, by outcome: loaded, failed, no_room."
    );
    describe_counter!(LOADED_BYTES, Unit::Bytes, "Slot bytes of loaded values.");
    describe_counter!(
        REPAIRS,
        Unit::Count,
        "Pages that this node, as the shard's leader, tried to copy to another journal, by outcome: copied, failed."
    );
    describe_counter!(REPAIRED_BYTES, Unit::Bytes, "Frame bytes of the pages that repair copied.");
}

/// Counts the values of a load job.
pub(crate) fn loaded(shard: ShardId, loaded: usize, failed: usize, slot_size: SlotSize) {
    count(LOADS, shard, "loaded", loaded);
    count(LOADS, shard, "failed", failed);
    counter!(LOADED_BYTES, "shard" => shard.0.to_string()).increment(loaded as u64 * u64::from(slot_size.0));
}

/// Counts values that found no memory.
pub(crate) fn loads_without_room(shard: ShardId, values: usize) {
    count(LOADS, shard, "no_room", values);
}

/// Counts the pages of a repair job.
pub(crate) fn repaired(shard: ShardId, copied: usize, failed: usize, bytes: u64) {
    count(REPAIRS, shard, "copied", copied);
    count(REPAIRS, shard, "failed", failed);
    counter!(REPAIRED_BYTES, "shard" => shard.0.to_string()).increment(bytes);
}

/// Counts values whose hold has ended.
pub(crate) fn expired(shard: ShardId, values: u64) {
    counter!(EXPIRED, "shard" => shard.0.to_string()).increment(values);
}

fn count(name: &'static str, shard: ShardId, outcome: &'static str, events: usize) {
    counter!(name, "shard" => shard.0.to_string(), "outcome" => outcome).increment(events as u64);
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; counts stay far below 2^53")]
pub(super) fn set_gauges(shard: ShardId, census: &Census) {
    let id = shard.0.to_string();
    let Census { values, under_replicated, waiting, lost, .. } = *census;
    let replicated = values - under_replicated - waiting - lost;
    for (state, values) in
        [("replicated", replicated), ("under_replicated", under_replicated), ("waiting", waiting), ("lost", lost)]
    {
        gauge!(VALUES, "shard" => id.clone(), "state" => state).set(values as f64);
    }
    gauge!(ORPHANS, "shard" => id.clone()).set(census.orphans as f64);
    gauge!(ORDERS, "shard" => id.clone()).set(census.orders as f64);
    gauge!(WITNESSES, "shard" => id.clone()).set(census.witnesses.len() as f64);
    gauge!(RECOVERING, "shard" => id).set(census.recovering.len() as f64);
    // Export the counters before their first event.
    loaded(shard, 0, 0, SlotSize(0));
    loads_without_room(shard, 0);
    repaired(shard, 0, 0, 0);
    expired(shard, 0);
}
