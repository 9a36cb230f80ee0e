//! The metrics of grants, commits, memory, leaderships and data nodes. Handlers and background jobs call one function
//! here for each event, and the gauges are set from the replicas.

use super::{durable, namespace_series, objects, tier, weights};
use ::metrics::{Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};
use quarry_meta_state::{
    Shard,
    directory::SharedDomain,
    shard::{Evicted, Space, durable::Census},
};
use quarry_proto::{telemetry::outcome_name, v1};
use quarry_raft::{GroupId, Member, RaftNodeId};
use quarry_wire::{ids::ShardId, units::LogTime};
use std::{collections::BTreeMap, time::Duration};

const PROPOSAL_COMMANDS: &str = "quarry_meta_proposal_commands";
const GRANTS: &str = "quarry_meta_grants_total";
const GRANTS_NEAR: &str = "quarry_meta_grants_near_total";
const COMMITS: &str = "quarry_meta_commits_total";
const EVICTED_SLABS: &str = "quarry_meta_evicted_slabs_total";
const EVICTED_VALUES: &str = "quarry_meta_evicted_values_total";
const EVICTED_BYTES: &str = "quarry_meta_evicted_bytes_total";
const DAMAGED: &str = "quarry_meta_damaged_copies_total";
const EXTENTS_RETURNED: &str = "quarry_meta_extents_given_back_total";
const MOVED_VALUES: &str = "quarry_meta_moved_values_total";
const MOVED_BYTES: &str = "quarry_meta_moved_bytes_total";
const REPLENISHED: &str = "quarry_meta_replenished_copies_total";
const SHORT_VALUES: &str = "quarry_meta_short_values";
const GROUPS_LED: &str = "quarry_raft_groups_led";
const LEADER_MOVES: &str = "quarry_meta_leader_moves_total";
const SPACE_BYTES: &str = "quarry_meta_space_bytes";
const SLOTS: &str = "quarry_meta_slots";
const GRANTS_LIVE: &str = "quarry_meta_grants_live";
const PINS: &str = "quarry_meta_pins";
const KEYS: &str = "quarry_meta_keys";
const HORIZON: &str = "quarry_meta_lease_horizon_seconds";
const DATA_NODES: &str = "quarry_meta_data_nodes";
const UNHEARD_DATA_NODES: &str = "quarry_meta_unheard_data_nodes";
const IMPAIRED: &str = "quarry_meta_impaired";
const FAILED_PATHS: &str = "quarry_meta_failed_paths";
const VOTERS: &str = "quarry_meta_voters";

/// Registers the descriptions of this crate's metrics with the installed recorder.
pub fn describe_metrics() {
    durable::describe();
    namespace_series::describe();
    objects::describe();
    tier::describe();
    weights::describe();
    super::budget::describe();
    describe_histogram!(PROPOSAL_COMMANDS, Unit::Count, "Commands batched into one log entry.");
    describe_counter!(
        GRANTS,
        Unit::Count,
        "Grants that this node signed as the shard's leader, repeated ones included."
    );
    describe_counter!(
        GRANTS_NEAR,
        Unit::Count,
        "Grants with two holders in one zone or on one host, because no better separated nodes had capacity."
    );
    describe_counter!(
        COMMITS,
        Unit::Count,
        "Commit entries that this node processed as the shard's leader, by outcome."
    );
    describe_counter!(EVICTED_SLABS, Unit::Count, "Cache slabs that this node evicted as the shard's leader.");
    describe_counter!(EVICTED_VALUES, Unit::Count, "Values removed by eviction.");
    describe_counter!(EVICTED_BYTES, Unit::Bytes, "Memory freed by eviction, all copies counted.");
    describe_counter!(DAMAGED, Unit::Count, "Damaged copies that this node dropped as the shard's leader.");
    describe_counter!(
        EXTENTS_RETURNED,
        Unit::Count,
        "Extents that this node, as the shard's leader, returned to the directory."
    );
    describe_counter!(
        MOVED_VALUES,
        Unit::Count,
        "Values that this node, as the shard's leader, moved to another slab, also off a draining data node."
    );
    describe_counter!(MOVED_BYTES, Unit::Bytes, "Slot bytes of moved values, all copies counted.");
    describe_counter!(
        REPLENISHED,
        Unit::Count,
        "Copies of cache values that this node restored as the shard's leader."
    );
    describe_gauge!(
        SHORT_VALUES,
        Unit::Count,
        "Cache values with fewer copies than their namespace wants. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(
        UNHEARD_DATA_NODES,
        Unit::Count,
        "Data nodes that another meta node hears and this one does not. Above 0, this node gives up its leaderships."
    );
    describe_gauge!(IMPAIRED, "1 while this node's machine has a fault, by cause: clock, disk, connections, space.");
    describe_gauge!(GROUPS_LED, Unit::Count, "Raft groups that this node leads.");
    describe_counter!(
        LEADER_MOVES,
        Unit::Count,
        "Leaderships that this node transferred, by reason: balance (it led more than its share), drain, operator."
    );
    describe_gauge!(
        SPACE_BYTES,
        Unit::Bytes,
        "Memory lent to the shard by state: free, granted, committed, pinned (a version replaced or deleted that a pin keeps), quarantined. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(
        SLOTS,
        Unit::Count,
        "Slots of the shard by state: granted, committed, pinned. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(
        GRANTS_LIVE,
        Unit::Count,
        "Grants that are open or sealed. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(PINS, Unit::Count, "Read pins that the shard holds. Reported by the shard's leader, 0 elsewhere.");
    describe_gauge!(
        KEYS,
        Unit::Count,
        "Keys of the shard that have a value. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(
        HORIZON,
        Unit::Seconds,
        "How far the lease horizon is ahead of the leader's clock. Reported by the shard's leader, 0 elsewhere."
    );
    describe_gauge!(DATA_NODES, Unit::Count, "Data nodes that the directory knows, by state: alive, dead.");
    describe_gauge!(
        FAILED_PATHS,
        Unit::Count,
        "Paths from clients and data nodes to live data nodes that are reported as failed, by fault: no_reply, no_data, no_writes, slow. The fault meta_no_reply counts the paths from clients to meta nodes, also to stopped ones."
    );
    describe_gauge!(
        VOTERS,
        Unit::Count,
        "Meta nodes that vote in the directory's group, as this node knows them; 0 if it is not one of them."
    );
}

/// The histogram of commands per log entry of one group.
pub(crate) fn proposal_commands(group: GroupId) -> Histogram {
    histogram!(PROPOSAL_COMMANDS, "group" => group.to_string())
}

/// Counts a signed grant.
pub(crate) fn granted(shard: ShardId, shared: SharedDomain) {
    counter!(GRANTS, "shard" => shard.0.to_string()).increment(1);
    let what = match shared {
        SharedDomain::Nothing => return,
        SharedDomain::Zone => "zone",
        SharedDomain::Host => "host",
    };
    counter!(GRANTS_NEAR, "shard" => shard.0.to_string(), "shared" => what).increment(1);
}

/// Counts an evicted slab.
pub(crate) fn evicted(shard: ShardId, evicted: Evicted) {
    let shard = shard.0.to_string();
    counter!(EVICTED_SLABS, "shard" => shard.clone()).increment(1);
    counter!(EVICTED_VALUES, "shard" => shard.clone()).increment(evicted.values.into());
    counter!(EVICTED_BYTES, "shard" => shard).increment(evicted.bytes);
}

/// Counts a dropped damaged copy.
pub(crate) fn damaged(shard: ShardId) {
    counter!(DAMAGED, "shard" => shard.0.to_string()).increment(1);
}

/// Counts the outcomes of a commit batch.
pub(crate) fn committed(shard: ShardId, outcomes: &[v1::CommitOutcome]) {
    let mut counts: BTreeMap<&'static str, u64> = BTreeMap::new();
    for outcome in outcomes {
        *counts.entry(outcome_name(outcome.code())).or_default() += 1;
    }
    for (outcome, count) in counts {
        counter!(COMMITS, "shard" => shard.0.to_string(), "outcome" => outcome).increment(count);
    }
}

/// Counts an extent returned to the directory.
pub(crate) fn extent_returned(shard: ShardId) {
    counter!(EXTENTS_RETURNED, "shard" => shard.0.to_string()).increment(1);
}

/// Counts moved values.
pub(crate) fn moved(shard: ShardId, values: usize, bytes: u64) {
    counter!(MOVED_VALUES, "shard" => shard.0.to_string()).increment(values as u64);
    counter!(MOVED_BYTES, "shard" => shard.0.to_string()).increment(bytes);
}

/// Counts restored copies of cache values.
pub(crate) fn replenished(shard: ShardId, copies: usize) {
    counter!(REPLENISHED, "shard" => shard.0.to_string()).increment(copies as u64);
}

/// Why a leadership was transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// This node led more than its share.
    Balance,
    /// This node is draining or shutting down.
    Drain,
    /// An operator requested the transfer.
    Operator,
}

impl Reason {
    pub(crate) const ALL: [Self; 3] = [Self::Balance, Self::Drain, Self::Operator];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Balance => "balance",
            Self::Drain => "drain",
            Self::Operator => "operator",
        }
    }
}

/// Counts a leadership transfer.
pub(crate) fn leader_moved(reason: Reason) {
    counter!(LEADER_MOVES, "reason" => reason.name()).increment(1);
}

/// Sets the number of groups that this node leads.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; a cluster has few groups")]
pub(crate) fn groups_led(count: usize) {
    gauge!(GROUPS_LED).set(count as f64);
    for reason in Reason::ALL {
        // Export the counter before its first event.
        counter!(LEADER_MOVES, "reason" => reason.name()).increment(0);
    }
}

/// The gauge values of one shard.
#[derive(Default)]
pub(crate) struct ShardGauges {
    space: Space,
    grants: usize,
    pins: usize,
    keys: usize,
    short_values: usize,
    horizon: Duration,
    census: Census,
}

impl ShardGauges {
    /// Measures `state` at the leader's clock `now`.
    pub(crate) fn measure(state: &Shard, now: LogTime) -> Self {
        Self {
            space: state.space().total,
            grants: state.live_grants(),
            pins: state.pins(),
            keys: state.values(),
            short_values: state.short_values(),
            horizon: state.horizon().since(now),
            census: state.census(),
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes and counts stay far below 2^53")]
pub(crate) fn set_shard_gauges(shard: ShardId, gauges: &ShardGauges) {
    let id = shard.0.to_string();
    let space = &gauges.space;
    for (state, bytes) in [
        ("free", space.free_bytes),
        ("granted", space.granted_bytes),
        ("committed", space.committed_bytes),
        ("pinned", space.pinned_bytes),
        ("quarantined", space.quarantined_bytes),
    ] {
        gauge!(SPACE_BYTES, "shard" => id.clone(), "state" => state).set(bytes as f64);
    }
    for (state, slots) in
        [("granted", space.granted_slots), ("committed", space.committed_slots), ("pinned", space.pinned_slots)]
    {
        gauge!(SLOTS, "shard" => id.clone(), "state" => state).set(slots as f64);
    }
    for counted in [
        EVICTED_SLABS,
        EVICTED_VALUES,
        EVICTED_BYTES,
        MOVED_VALUES,
        MOVED_BYTES,
        REPLENISHED,
        DAMAGED,
        EXTENTS_RETURNED,
    ] {
        // Export the counter before its first event.
        counter!(counted, "shard" => id.clone()).increment(0);
    }
    for shared in ["zone", "host"] {
        counter!(GRANTS_NEAR, "shard" => id.clone(), "shared" => shared).increment(0);
    }
    gauge!(GRANTS_LIVE, "shard" => id.clone()).set(gauges.grants as f64);
    gauge!(PINS, "shard" => id.clone()).set(gauges.pins as f64);
    gauge!(KEYS, "shard" => id.clone()).set(gauges.keys as f64);
    gauge!(SHORT_VALUES, "shard" => id.clone()).set(gauges.short_values as f64);
    gauge!(HORIZON, "shard" => id).set(gauges.horizon.as_secs_f64());
    durable::set_gauges(shard, &gauges.census);
}

/// Sets the number of reported paths with each fault.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; the reports are bounded")]
pub(crate) fn failed_paths(paths: &[v1::FailedPathStatus], to_metas: &[v1::FailedPathStatus]) {
    use v1::PathFault::{NoData, NoReply, NoWrites, Slow};
    for (fault, name) in [(NoReply, "no_reply"), (NoData, "no_data"), (NoWrites, "no_writes"), (Slow, "slow")] {
        let reports = paths.iter().filter(|it| it.fault() == fault).map(|it| it.clients as usize + it.peers.len());
        gauge!(FAILED_PATHS, "fault" => name).set(reports.sum::<usize>() as f64);
    }
    gauge!(FAILED_PATHS, "fault" => "meta_no_reply").set(to_metas.iter().map(|it| it.clients).sum::<u32>());
}

/// Sets the number of voters in the directory's group, or 0 if `own` is not a voter.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; a cluster has few nodes")]
pub(crate) fn voters(own: RaftNodeId, members: &BTreeMap<RaftNodeId, Member>) {
    gauge!(VOTERS).set(voters_known_to(own, members) as f64);
}

fn voters_known_to(own: RaftNodeId, members: &BTreeMap<RaftNodeId, Member>) -> usize {
    let votes = members.get(&own).is_some_and(|member| member.voter);
    if votes { members.values().filter(|member| member.voter).count() } else { 0 }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; a cluster has few nodes")]
pub(crate) fn data_nodes(alive: usize, dead: usize) {
    gauge!(DATA_NODES, "state" => "alive").set(alive as f64);
    gauge!(DATA_NODES, "state" => "dead").set(dead as f64);
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; a cluster has few nodes")]
pub(crate) fn unheard_data_nodes(count: usize) {
    gauge!(UNHEARD_DATA_NODES).set(count as f64);
}

pub(crate) fn impaired(cause: &'static str, is_impaired: bool) {
    gauge!(IMPAIRED, "cause" => cause).set(f64::from(is_impaired));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_voters_report_the_voter_count() {
        let member = |(node, voter)| (RaftNodeId(node), Member { addr: String::new(), voter });
        let members = BTreeMap::from([(1, true), (2, true), (3, true), (4, false)].map(member));
        assert_eq!([1, 4, 5].map(|node| voters_known_to(RaftNodeId(node), &members)), [3, 0, 0]);
    }
}
