//! The gauges of the metadata budget.

use ::metrics::{Unit, describe_gauge, gauge};
use quarry_meta_state::shard::metadata::{Budget, Part, Usage};
use quarry_wire::ids::ShardId;

const USED: &str = "quarry_meta_metadata_bytes";
const BUDGET: &str = "quarry_meta_metadata_budget_bytes";

pub(super) fn describe() {
    describe_gauge!(USED, Unit::Bytes, "Metadata in this node's replica, by part: records, outcomes, pins.");
    describe_gauge!(BUDGET, Unit::Bytes, "The shard's share of the metadata budget by part, without the reserve.");
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes stay far below 2^53")]
pub(crate) fn record(shard: ShardId, usage: Usage, budget: Option<Budget>) {
    for part in Part::ALL {
        gauge!(USED, "shard" => shard.0.to_string(), "part" => part.name()).set(part.of(usage) as f64);
        if let Some(budget) = budget {
            gauge!(BUDGET, "shard" => shard.0.to_string(), "part" => part.name()).set(budget.of(part) as f64);
        }
    }
}
