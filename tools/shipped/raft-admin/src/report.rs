//! Renders the status replies of the meta nodes as JSON or tables, for `raft-admin status`. The protocol's
//! `resting_bytes` are quarantined memory.

use comfy_table::Table;
use quarry_admin as admin;
use quarry_admin::{CallError, disk_tier, durable, durable::DurableShard};
use quarry_proto::v1;
pub(crate) use quarry_tools_common::output::table;
use quarry_tools_common::stderr;
use serde_json::{Value, json};
use std::collections::BTreeMap;

type Answer = Result<v1::StatusReply, CallError>;

/// One object per meta node, in the order of the cluster file, and the leaders.
pub(crate) fn json(metas: &[String], answers: &[Answer]) -> Value {
    let one = |(address, answer): (&String, &Answer)| match answer {
        Err(error) => json!({ "address": address, "error": error.to_string() }),
        Ok(reply) => json!({
            "address": address,
            "node": reply.node,
            "cluster": hex::encode(&reply.cluster),
            "generation": reply.generation,
            "build": reply.build,
            "draining": reply.draining,
            "groups": reply.groups.iter().map(of_group).collect::<Value>(),
            "data_nodes": reply.data_nodes.iter().map(of_data_node).collect::<Value>(),
            "space": reply.space.iter().map(of_space).collect::<Value>(),
            "memory": memory(reply),
            "counters": reply.counters.iter().map(of_counter).collect::<Value>(),
        }),
    };
    let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
    let leaders = groups(&replies).into_iter().map(|group| {
        let leader = admin::leader_of(replies.iter().copied(), group);
        json!({ "group": group, "leader": leader.map(|node| node.0) })
    });
    let shards = DurableShard::all(replies.iter().copied());
    json!({
        "metas": metas.iter().zip(answers).map(one).collect::<Value>(),
        "leaders": leaders.collect::<Value>(),
        "durable": shards.iter().map(|it| durable::shard_json(it.status)).collect::<Value>(),
    })
}

fn of_group(it: &v1::GroupStatus) -> Value {
    json!({
        "group": it.group,
        "role": it.role,
        "term": it.term,
        "leader": it.leader,
        "last_log": it.last_log,
        "committed": it.committed,
        "applied": it.applied,
        "snapshot": it.snapshot,
        "purged": it.purged,
        "log_time_ms": it.log_time_ms,
        "members": it.members,
        "learners": it.learners,
        "hash": hex::encode(&it.hash),
    })
}

fn of_data_node(it: &v1::DataNodeStatus) -> Value {
    let region = |region: &v1::RegionLife| {
        let incarnation = region.incarnation.unwrap_or_default();
        json!({
            "index": region.region.unwrap_or_default().index,
            "incarnation": format!("{}.{}", incarnation.generation, incarnation.number),
        })
    };
    json!({
        "node": it.node,
        "address": it.address,
        "alive": it.alive,
        "revoked": it.revoked,
        "silent_ms": it.silent_ms,
        "host": it.host,
        "zone": it.zone,
        "journal": it.journal.as_ref().map(durable::journal_json),
        "disk_tier": it.disk.as_ref().map(disk_tier::json),
        "regions": it.regions.iter().map(region).collect::<Value>(),
    })
}

fn of_space(it: &v1::SpaceStatus) -> Value {
    json!({
        "shard": it.shard,
        "node": it.region.map(|region| region.node),
        "region": it.region.map(|region| region.index),
        "free_bytes": it.free_bytes,
        "granted_bytes": it.granted_bytes,
        "committed_bytes": it.committed_bytes,
        "pinned_bytes": it.pinned_bytes,
        "resting_bytes": it.resting_bytes,
        "total_bytes": it.total_bytes,
        "grants": it.grants,
        "pins": it.pins,
        "held_by_pins_bytes": it.held_by_pins_bytes,
        "keys": it.keys,
        "short_values": it.short_values,
    })
}

/// Accounts for each region's bytes. Those that are neither free in the directory nor held by a shard are *in transit*
/// between the two, which lasts only while a message is in flight.
fn memory(reply: &v1::StatusReply) -> Value {
    let (whole, shares): (Vec<&v1::SpaceStatus>, Vec<&v1::SpaceStatus>) =
        reply.space.iter().partition(|it| it.shard == admin::DIRECTORY);
    let of_region = |it: &&v1::SpaceStatus| {
        let own = shares.iter().filter(|share| share.region == it.region);
        let held: u64 = own
            .map(|of| of.free_bytes + of.granted_bytes + of.committed_bytes + of.pinned_bytes + of.resting_bytes)
            .sum();
        let region = it.region.unwrap_or_default();
        json!({
            "node": region.node,
            "region": region.index,
            "total_bytes": it.total_bytes,
            "unlent_bytes": it.free_bytes,
            "held_bytes": held,
            "in_transit_bytes": i128::from(it.total_bytes) - i128::from(it.free_bytes) - i128::from(held),
        })
    };
    whole.iter().map(of_region).collect()
}

fn of_counter(it: &v1::MethodCounter) -> Value {
    json!({
        "method": it.method,
        "calls": it.calls,
        "received_bytes": it.received_bytes,
        "sent_bytes": it.sent_bytes,
    })
}

fn groups(replies: &[&v1::StatusReply]) -> std::collections::BTreeSet<u32> {
    replies.iter().flat_map(|reply| reply.groups.iter().map(|it| it.group)).collect()
}

/// Renders tables: groups by meta node, then data nodes and space as the leaders see them.
pub(crate) fn text(metas: &[String], answers: &[Answer]) -> String {
    let mut nodes =
        table(&["meta node", "address", "group", "role", "leader", "term", "committed", "applied", "snapshot"]);
    for (address, answer) in metas.iter().zip(answers) {
        match answer {
            Err(error) => {
                nodes.add_row(vec!["-".to_owned(), address.clone(), "-".to_owned(), error.to_string()]);
            }
            Ok(reply) if reply.groups.is_empty() => {
                let words = [&reply.node.to_string(), address, "-", "in no cluster yet"];
                nodes.add_row(words.map(str::to_owned).to_vec());
            }
            Ok(reply) => {
                for it in &reply.groups {
                    let leader = if it.leader == 0 { "none".to_owned() } else { it.leader.to_string() };
                    nodes.add_row(vec![
                        reply.node.to_string(),
                        address.clone(),
                        it.group.to_string(),
                        it.role.clone(),
                        leader,
                        it.term.to_string(),
                        it.committed.to_string(),
                        it.applied.to_string(),
                        it.snapshot.to_string(),
                    ]);
                }
            }
        }
    }
    let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
    // Every meta node receives heartbeats, but the directory's leader decides liveness, so prefer its view.
    let directory_leader = admin::leader_of(replies.iter().copied(), admin::DIRECTORY);
    let seen = replies
        .iter()
        .find(|reply| Some(reply.node) == directory_leader.map(|node| node.0))
        .or_else(|| replies.first());
    let mut data = table(&["data node", "address", "alive", "silent", "regions", "journal", "disk tier"]);
    for it in seen.into_iter().flat_map(|reply| &reply.data_nodes) {
        data.add_row(vec![
            it.node.to_string(),
            it.address.clone(),
            if it.revoked { "revoked".to_owned() } else { it.alive.to_string() },
            format!("{} ms", it.silent_ms),
            it.regions.len().to_string(),
            it.journal.as_ref().map(durable::journal_text).unwrap_or_default(),
            it.disk.as_ref().map(disk_tier::text).unwrap_or_default(),
        ]);
    }
    let mut space = table(&[
        "shard",
        "data node",
        "free",
        "granted",
        "committed",
        "pinned",
        "quarantined",
        "grants",
        "pins",
        "held by pins",
        "keys",
        "short",
    ]);
    let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
    for group in groups(&replies).into_iter().filter(|group| *group != admin::DIRECTORY) {
        let leader = admin::leader_of(replies.iter().copied(), group);
        let of_leader = replies.iter().filter(|reply| Some(reply.node) == leader.map(|node| node.0));
        for it in of_leader.flat_map(|reply| &reply.space).filter(|it| it.shard == group) {
            space.add_row(vec![
                it.shard.to_string(),
                it.region.map_or_else(|| "-".to_owned(), |region| region.node.to_string()),
                mib(it.free_bytes),
                mib(it.granted_bytes),
                mib(it.committed_bytes),
                mib(it.pinned_bytes),
                mib(it.resting_bytes),
                it.grants.to_string(),
                it.pins.to_string(),
                mib(it.held_by_pins_bytes),
                it.keys.to_string(),
                it.short_values.to_string(),
            ]);
        }
    }
    let mut shown = nodes.to_string();
    if let Some(summary) = generations(&replies) {
        shown.push('\n');
        shown.push_str(&summary);
    }
    for table in [data, space, durable_table(&DurableShard::all(replies))].iter().filter(|table| !table.is_empty()) {
        shown.push('\n');
        shown.push_str(&table.to_string());
    }
    shown
}

/// Describes the cluster's generation and any meta nodes left in an older one; `None` before bootstrap.
fn generations(replies: &[&v1::StatusReply]) -> Option<String> {
    let mut nodes: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for reply in replies.iter().filter(|reply| !reply.cluster.is_empty()) {
        nodes.entry(reply.generation).or_default().push(reply.node.to_string());
    }
    let (newest, _) = nodes.pop_last()?;
    let old = nodes.into_iter().map(|(old, nodes)| {
        nodes
            .iter()
            .map(|node| format!("; meta node {node} is still in obsolete generation {old}: stop it"))
            .collect::<Vec<_>>()
            .concat()
    });
    Some(format!("generation {newest}{}", old.collect::<String>()))
}

fn durable_table(shards: &[DurableShard<'_>]) -> Table {
    let mut shown =
        table(&["shard", "durable values", "under-replicated", "waiting", "lost", "orphans", "expired", "recovering"]);
    for it in shards.iter().map(|shard| shard.status) {
        let counts = [it.shard.into(), it.values, it.under_replicated, it.waiting, it.lost, it.orphans, it.expired];
        let recovering: Vec<String> = it.recovering.iter().map(u64::to_string).collect();
        shown.add_row(counts.iter().map(u64::to_string).chain([recovering.join(" ")]));
    }
    shown
}

/// Removes the empty regions of forgotten data nodes. A shard's first row carries its totals, which must stay.
pub(crate) fn drop_forgotten(reply: &mut v1::StatusReply) {
    let is_forgotten = |row: &mut v1::SpaceStatus| row.region.is_some_and(|it| reply.retired.contains(&it.node));
    for gone in reply.space.extract_if(.., is_forgotten).collect::<Vec<_>>() {
        match reply.space.iter_mut().find(|row| row.shard == gone.shard) {
            Some(first) => {
                first.grants += gone.grants;
                first.pins += gone.pins;
                first.keys += gone.keys;
                first.short_values += gone.short_values;
            }
            None if gone.shard == admin::DIRECTORY => {}
            None => reply.space.push(v1::SpaceStatus { region: None, ..gone }),
        }
    }
}

/// Prints `text` on stderr unless it repeats the previous message.
pub(crate) fn print_if_new(last_message: &mut String, text: String) {
    if *last_message != text {
        stderr::line(&text);
        *last_message = text;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answers() -> (Vec<String>, Vec<Answer>) {
        let group = v1::GroupStatus { group: 1, role: "leader".into(), term: 4, leader: 2, ..Default::default() };
        let reply = v1::StatusReply {
            node: 2,
            groups: vec![group],
            data_nodes: vec![v1::DataNodeStatus { node: 101, alive: true, ..Default::default() }],
            space: vec![v1::SpaceStatus { shard: 1, free_bytes: 3 << 20, ..Default::default() }],
            ..Default::default()
        };
        let gone = CallError::Unreachable { address: "h:1".into(), why: "refused".into() };
        (vec!["h:1".into(), "h:2".into()], vec![Err(gone), Ok(reply)])
    }

    #[test]
    fn json_has_a_row_for_every_meta_node_also_for_one_that_does_not_answer() {
        let (metas, answers) = answers();
        let json = json(&metas, &answers);
        assert!(json["metas"][0]["error"].as_str().unwrap().contains("refused"));
        assert_eq!(json["metas"][1]["groups"][0]["term"], 4);
        assert_eq!(json["leaders"][0]["leader"], 2);
    }

    #[test]
    fn the_tables_show_nodes_that_answer_and_nodes_that_do_not() {
        let (metas, answers) = answers();
        let text = text(&metas, &answers);
        for word in ["refused", "leader", "101", "3.0 MiB"] {
            assert!(text.contains(word), "{word} is not in\n{text}");
        }
    }

    #[test]
    fn a_forgotten_data_node_has_no_row_and_its_shard_keeps_its_totals() {
        let row = |node, keys| v1::SpaceStatus {
            shard: 1,
            region: Some(v1::RegionId { node, index: 0 }),
            keys,
            ..Default::default()
        };
        let mut reply =
            v1::StatusReply { retired: vec![101], space: vec![row(101, 7), row(102, 0)], ..Default::default() };
        drop_forgotten(&mut reply);
        assert_eq!(reply.space, [row(102, 7)]);
    }

    #[test]
    fn a_meta_node_of_an_obsolete_generation_is_named() {
        let reply =
            |node, generation| v1::StatusReply { node, generation, cluster: vec![7; 16].into(), ..Default::default() };
        let replies = [reply(1, 2), reply(3, 1), reply(2, 2), v1::StatusReply { node: 4, ..Default::default() }];
        let replies: Vec<_> = replies.iter().collect();
        let summary = generations(&replies).unwrap();
        assert_eq!(summary, "generation 2; meta node 3 is still in obsolete generation 1: stop it");
        assert_eq!(generations(&replies[..1]).unwrap(), "generation 2");
        assert_eq!(generations(&replies[3..]), None);
    }
}
