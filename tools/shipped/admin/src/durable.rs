//! Interprets the parts of status replies that describe durable values and journals.
//!
//! The health check, `raft-admin` and `quarry top` use it. A data node is *recovering* until it has finished its
//! inventory. A *rollback* means that the meta nodes run on older copies of their folders, which witnesses reveal.

use quarry_proto::v1::{self, durable_status::Repair, journal_status::State};
use quarry_tools_common::{machine::size, output::plural};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// A put can be acknowledged before its last copy is recorded, so a new value is briefly under-replicated. The check
/// tolerates this many such values per open grant, so that writes do not make the health flap.
const JOINING_PER_GRANT: u64 = 256;
/// A journal with less room than this is nearly full. The alert `QuarryJournalNearlyFull` uses the same share.
const ROOM_PERCENT_MIN: u64 = 10;
/// The most journals that one finding names. Each also has a warning of its own.
const OBSTACLES_MAX: usize = 8;

/// One shard's durable values, as its most advanced replica reports them. A replica with witnesses takes precedence, so
/// that a rollback is never hidden.
#[derive(Clone, Copy, Debug)]
pub struct DurableShard<'a> {
    /// The counts.
    pub status: &'a v1::DurableStatus,
    reply: &'a v1::StatusReply,
}

impl<'a> DurableShard<'a> {
    /// The shards that can hold durable values, in order. Cache-only clusters report none.
    pub fn all(replies: impl IntoIterator<Item = &'a v1::StatusReply>) -> Vec<Self> {
        let rows = replies.into_iter().flat_map(|reply| reply.durable.iter().map(move |status| Self { status, reply }));
        let mut rows: Vec<Self> = rows.collect();
        let generation = rows.iter().map(|it| it.reply.generation).max();
        rows.retain(|it| Some(it.reply.generation) == generation);
        // The map keeps each shard's last row. If only some folders were rolled back, only their replicas have witnesses.
        rows.sort_by_key(|it| {
            let applied = it.reply.groups.iter().find(|of| of.group == it.status.shard).map(|of| of.applied);
            (!it.status.witnesses.is_empty(), applied)
        });
        let newest: BTreeMap<u32, Self> = rows.into_iter().map(|it| (it.status.shard, it)).collect();
        newest.into_values().collect()
    }

    /// The under-replicated values, unless writes in flight can explain them.
    fn in_need_of_repair(&self) -> u64 {
        let rows = self.reply.space.iter().filter(|it| it.shard == self.status.shard);
        let excused = rows.map(|it| it.grants).sum::<u64>() * JOINING_PER_GRANT;
        let count = self.status.under_replicated;
        if count > excused || !self.status.recovering.is_empty() { count } else { 0 }
    }
}

/// The findings that degrade a cluster, each with its remedy.
#[must_use]
pub fn problems(shards: &[DurableShard<'_>], nodes: &[v1::DataNodeStatus]) -> Vec<String> {
    let sum = |of: fn(&DurableShard<'_>) -> u64| shards.iter().map(of).sum::<u64>();
    let repair = format!("with too few copies: {}", repair_advice(shards));
    let separation = format!("with copies on one host or in one zone: {}", separation_advice(shards, nodes));
    let orphans = if shards.iter().any(|it| it.reply.generation == 1) {
        "left by an earlier cluster or by rolled-back meta folders: put the current folders back or restore a backup, or else adopt or discard each; see raft-admin orphan list"
    } else {
        "left by a restore: adopt or discard each; see raft-admin orphan list"
    };
    let counts = [
        (
            sum(|it| it.status.lost),
            "durable value",
            "lost: if no disk or orphan has a copy, replace or delete the keys; quarry stat shows the state of a key",
        ),
        (
            sum(|it| it.status.waiting),
            "durable value",
            "waiting for a holder: start the missing data nodes on their own folders",
        ),
        (sum(|it| it.in_need_of_repair()), "durable value", repair.as_str()),
        (sum(|it| it.status.crowded), "durable value", separation.as_str()),
        (sum(|it| it.status.orphans), "orphan", orphans),
    ];
    // The remedies for these counts would be wrong after a rollback.
    let rollback = rollback(shards);
    let values = counts.into_iter().filter(|(count, ..)| *count > 0 && rollback.is_none());
    let values = values.map(|(count, noun, rest)| format!("{} {rest}", plural(count, noun)));
    let failed = journals(nodes).filter(|(_, it)| it.state() == State::Failed).map(|(node, it)| {
        format!("the journal of data node {node} has failed ({}): fix its disk, then restart the node", it.fault)
    });
    rollback.iter().cloned().chain(nodes.iter().filter_map(missing_disk)).chain(values).chain(failed).collect()
}

/// Describes a data node that has started on an empty folder, although the shards list pages in its journal.
#[must_use]
pub fn missing_disk(status: &v1::DataNodeStatus) -> Option<String> {
    let v1::DataNodeStatus { node, address, .. } = status;
    let v1::MissingDisk { pages, last } = status.missing_disk?;
    Some(format!(
        "data node {node} at {address} started on an empty folder and waits for its disk with {}, {last} without \
         another copy: mount the disk and restart the node; if it is gone, run raft-admin node forget-disk {node}",
        plural(pages, "page")
    ))
}

/// The advice for the shard whose repair is worst off.
fn repair_advice(shards: &[DurableShard<'_>]) -> &'static str {
    let has = |repair| shards.iter().any(|it| it.in_need_of_repair() > 0 && it.status.repair() == repair);
    if shards.iter().any(|it| !it.status.recovering.is_empty()) {
        "wait until the restarted data nodes have reported their journals"
    } else if has(Repair::Off) {
        "repair is off; set repair.rate above 0"
    } else if has(Repair::NoTarget) {
        "repair needs another serving data node with journal space; see raft-admin status"
    } else if has(Repair::Unspecified) {
        "if this count does not fall, add a serving data node with journal space; see raft-admin status"
    } else {
        "wait for repair, which replaces the copies of a dead node after repair.holder_grace"
    }
}

/// The advice for crowded values. If repair cannot move them, it names the journals that take no pages.
fn separation_advice(shards: &[DurableShard<'_>], nodes: &[v1::DataNodeStatus]) -> String {
    let has = |outlook| shards.iter().any(|it| it.status.separation() == outlook);
    if has(Repair::Off) {
        return "repair is off; set repair.rate above 0".to_owned();
    }
    if !has(Repair::NoTarget) {
        return "wait for repair".to_owned();
    }
    let obstacles = journals(nodes).filter_map(|(node, it)| {
        let obstacle = if it.is_volatile {
            "volatile"
        } else if is_nearly_full(it) {
            "full"
        } else {
            return None;
        };
        Some(format!("; the journal of data node {node} is {obstacle}"))
    });
    let advice = "repair cannot move them until a journal on another host or in another zone takes pages";
    std::iter::once(advice.to_owned()).chain(obstacles.take(OBSTACLES_MAX)).collect()
}

/// The finding that shards have lost history.
fn rollback(shards: &[DurableShard<'_>]) -> Option<String> {
    let witnesses: BTreeSet<u64> = shards.iter().flat_map(|it| &it.status.witnesses).copied().collect();
    let witnesses: Vec<String> = witnesses.iter().map(u64::to_string).collect();
    let refusing = match shards.iter().filter(|it| it.status.halted).count() {
        0 => String::new(),
        count => format!(", and durable values and objects are refused in {}", plural(count, "shard")),
    };
    if witnesses.is_empty() {
        return None;
    }
    Some(format!(
        "the meta nodes' folders were rolled back, and lack changes that data nodes have seen ({}); nothing is erased{refusing}: put the current folders back, run raft-admin recover on a node that still has its current folder, or accept the loss with raft-admin snapshot save and snapshot restore, and then adopt the orphans",
        witnesses.join(", ")
    ))
}

/// The findings about journals that the cluster works around, each with its remedy.
#[must_use]
pub fn warnings(nodes: &[v1::DataNodeStatus]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (node, it) in journals(nodes) {
        let journal = format!("the journal of data node {node}");
        if it.state() == State::Slow {
            warnings.push(format!("{journal} is slow: check its disk, and move other workloads off it"));
        }
        if it.is_volatile {
            warnings.push(format!(
                "{journal} is in memory or in a container's own layer, and takes no durable data: move node.data_dir to a disk or volume"
            ));
        }
        if is_nearly_full(it) {
            warnings.push(format!(
                "{journal} has {} left: raise journal.size, free its file system or add data nodes",
                size(room(it))
            ));
        }
        if it.damaged > 0 {
            let records = plural(it.damaged, "damaged record");
            warnings.push(format!("{journal} has found {records} since the node started: test its disk"));
        }
    }
    warnings
}

/// The findings that the folders of meta nodes do not last, given the `replies` of all that have answered.
pub(crate) fn volatile_folders(replies: &[&v1::StatusReply]) -> Vec<String> {
    let volatile: Vec<u64> = replies.iter().filter(|reply| reply.is_volatile).map(|reply| reply.node).collect();
    let voters = replies
        .iter()
        .filter_map(|reply| reply.groups.first())
        .map(|it| it.members.len().saturating_sub(it.learners.len()))
        .max();
    let effect = if voters.is_some_and(|voters| 2 * volatile.len() >= voters) {
        "durable puts fail, because no majority of the voters has lasting folders"
    } else {
        "the cluster takes durable data only while most voters have lasting folders"
    };
    let finding = |node| {
        format!(
            "the folder of meta node {node} is in memory or in a container's own layer, and {effect}: move node.data_dir to \
             a disk or volume"
        )
    };
    volatile.into_iter().map(finding).collect()
}

pub(crate) fn is_nearly_full(journal: &v1::JournalStatus) -> bool {
    journal.state() != State::Failed
        && !journal.is_volatile
        && room(journal) < journal.capacity_bytes / 100 * ROOM_PERCENT_MIN
}

const fn room(journal: &v1::JournalStatus) -> u64 {
    journal.free_bytes.saturating_add(journal.reserved_bytes)
}

/// The journals of the live nodes that still belong to the cluster.
pub(crate) fn journals(nodes: &[v1::DataNodeStatus]) -> impl Iterator<Item = (u64, &v1::JournalStatus)> {
    let in_use = nodes.iter().filter(|it| it.alive && it.standing() != v1::Standing::Decommissioned);
    in_use.filter_map(|it| Some((it.node, it.journal.as_ref()?)))
}

/// A shard's counts as JSON.
#[must_use]
pub fn shard_json(it: &v1::DurableStatus) -> Value {
    json!({
        "shard": it.shard,
        "values": it.values,
        "under_replicated": it.under_replicated,
        "waiting": it.waiting,
        "lost": it.lost,
        "orphans": it.orphans,
        "orders": it.orders,
        "expired": it.expired,
        "recovering": it.recovering,
        "witnesses": it.witnesses,
        "halted": it.halted,
    })
}

/// A journal's status as JSON.
#[must_use]
pub fn journal_json(it: &v1::JournalStatus) -> Value {
    json!({
        "state": state_name(it.state()),
        "fault": if it.fault.is_empty() { None } else { Some(&it.fault) },
        "capacity_bytes": it.capacity_bytes,
        "live_bytes": it.live_bytes,
        "free_bytes": it.free_bytes,
        "reserved_bytes": it.reserved_bytes,
        "pages": it.pages,
        "damaged": it.damaged,
        "summary": journal_text(it),
    })
}

/// A journal's use and faults, for a table cell.
#[must_use]
pub fn journal_text(it: &v1::JournalStatus) -> String {
    let mut parts = vec![format!("{} of {}", size(it.live_bytes), size(it.capacity_bytes))];
    if it.state() != State::Writable {
        parts.push(state_name(it.state()).to_owned());
    }
    if it.is_volatile {
        parts.push("volatile".to_owned());
    }
    if it.damaged > 0 {
        parts.push(format!("{} damaged", it.damaged));
    }
    parts.join(", ")
}

const fn state_name(state: State) -> &'static str {
    match state {
        State::Unspecified => "unknown",
        State::Writable => "writable",
        State::Slow => "slow",
        State::Failed => "failed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(applied: u64, grants: u64, status: v1::DurableStatus) -> v1::StatusReply {
        v1::StatusReply {
            groups: vec![v1::GroupStatus { group: 1, applied, ..Default::default() }],
            space: vec![v1::SpaceStatus { shard: 1, grants, ..Default::default() }],
            durable: vec![v1::DurableStatus { shard: 1, ..status }],
            ..Default::default()
        }
    }

    #[test]
    fn the_most_advanced_replica_reports_lost_and_waiting_values_and_orphans() {
        let newer = reply(9, 0, v1::DurableStatus { lost: 1, waiting: 2, orphans: 3, ..Default::default() });
        let older = reply(8, 0, v1::DurableStatus { waiting: 7, ..Default::default() });
        let found = problems(&DurableShard::all([&newer, &older]), &[]);
        let found: Vec<_> = found.iter().filter_map(|it| it.split(':').next()).collect();
        assert_eq!(
            found,
            ["1 durable value lost", "2 durable values waiting for a holder", "3 orphans left by a restore"]
        );
    }

    #[test]
    fn a_rollback_is_named_although_a_more_advanced_replica_has_the_current_folder() {
        let rolled_back = reply(8, 0, v1::DurableStatus { witnesses: vec![101], ..Default::default() });
        let current = reply(9, 0, v1::DurableStatus::default());
        let found = problems(&DurableShard::all([&rolled_back, &current]), &[]);
        assert!(found.len() == 1 && found[0].contains("rolled back"), "{found:?}");
    }

    #[test]
    fn a_copy_that_is_still_being_written_is_no_problem() {
        let is_problem = |under_replicated, grants, recovering| {
            let reply = reply(1, grants, v1::DurableStatus { under_replicated, recovering, ..Default::default() });
            !problems(&DurableShard::all([&reply]), &[]).is_empty()
        };
        assert!(!is_problem(20, 1, vec![]) && !is_problem(0, 0, vec![101]));
        assert!(is_problem(1, 0, vec![]) && is_problem(5_000, 1, vec![]) && is_problem(20, 1, vec![101]));
    }

    #[test]
    fn health_asks_for_another_node_only_if_repair_has_no_target() {
        for (repair, advice) in [
            (Repair::Possible, "wait for repair"),
            (Repair::NoTarget, "needs another serving data node"),
            (Repair::Off, "repair is off"),
            (Repair::Unspecified, "if this count does not fall"),
        ] {
            let status = v1::DurableStatus { under_replicated: 3, repair: repair.into(), ..Default::default() };
            let found = problems(&DurableShard::all([&reply(1, 0, status)]), &[]);
            assert!(found.len() == 1 && found[0].contains(advice), "{found:?}");
        }
    }

    #[test]
    fn health_names_what_keeps_crowded_copies_together() {
        let full = v1::JournalStatus { state: State::Writable.into(), capacity_bytes: 1_000, ..Default::default() };
        let nodes = [v1::DataNodeStatus { node: 103, alive: true, journal: Some(full), ..Default::default() }];
        for (separation, advice) in [
            (Repair::Possible, "wait for repair"),
            (Repair::NoTarget, "takes pages; the journal of data node 103 is full"),
            (Repair::Off, "set repair.rate above 0"),
        ] {
            let status = v1::DurableStatus { crowded: 3, separation: separation.into(), ..Default::default() };
            let found = problems(&DurableShard::all([&reply(1, 0, status)]), &nodes);
            assert!(found.len() == 1 && found[0].ends_with(advice), "{found:?}");
        }
    }

    #[test]
    fn a_failed_journal_is_a_problem_and_a_slow_full_or_damaged_one_gets_warnings() {
        let findings = |alive, state: State, reserved_bytes, damaged| {
            let journal = v1::JournalStatus {
                state: state.into(),
                capacity_bytes: 1_000,
                reserved_bytes,
                damaged,
                ..Default::default()
            };
            let nodes = [v1::DataNodeStatus { alive, journal: Some(journal), ..Default::default() }];
            (problems(&[], &nodes).len(), warnings(&nodes).len())
        };
        assert_eq!(findings(true, State::Writable, 100, 0), (0, 0), "reserved bytes count as room");
        assert_eq!(findings(true, State::Slow, 99, 1), (0, 3));
        assert_eq!(findings(true, State::Failed, 0, 0), (1, 0));
        assert_eq!(findings(false, State::Failed, 0, 1), (0, 0), "the last report of a dead node is stale");
    }
}
