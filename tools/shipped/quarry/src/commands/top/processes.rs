//! Computes the row that `quarry top` shows for each process, from two consecutive samples of its metrics.

use super::reading::{Process, Reading};
use quarry_admin::{
    disk_tier, durable,
    scrape::{Scrape, quantile},
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// One row per process, meta nodes first.
pub(super) fn rows(before: &Reading, now: &Reading) -> Vec<Value> {
    let seconds = now.at.duration_since(before.at).as_secs_f64();
    let mut rows = Vec::new();
    for (address, Process { role, node, scraped }) in &now.processes {
        // The output shows an unknown number as 0.
        let node = node.unwrap_or(0);
        rows.push(match scraped {
            Err(why) => json!({ "role": role, "node": node, "address": address, "error": why }),
            Ok(scraped) => {
                let earlier = before.processes.get(address).and_then(|earlier| earlier.scraped.as_ref().ok());
                let mut row = row(role, node, address, earlier, scraped, seconds);
                row["journal"] = now.journals.get(address).map(durable::journal_json).into();
                row["disk_tier"] = now.disks.get(address).map(disk_tier::json).into();
                row
            }
        });
    }
    rows.sort_by_key(|row| (row["role"] == "datanode", row["node"].as_u64()));
    rows
}

fn row(role: &str, node: u64, address: &str, before: Option<&Scrape>, now: &Scrape, seconds: f64) -> Value {
    // A process that restarted counts from 0 again.
    let rate = |name: &str, labels: &[(&str, &str)]| {
        before.map(|before| ((now.sum(name, labels) - before.sum(name, labels)) / seconds).max(0.0))
    };
    let call = if role == "meta" { "/quarry.v1.Control/Publish" } else { "/quarry.v1.DataNode/Commit" };
    let times = |scrape: &Scrape| scrape.buckets("quarry_rpc_request_duration_seconds", &[("method", call)]);
    let p99 = before.and_then(|before| quantile(0.99, &times(before), &times(now)));
    let leads: Vec<&str> = now
        .label_values("quarry_raft_is_leader", "group")
        .into_iter()
        .filter(|group| now.sum("quarry_raft_is_leader", &[("group", group)]) > 0.0)
        .collect();
    let terms: BTreeMap<&str, f64> = now
        .label_values("quarry_raft_term", "group")
        .into_iter()
        .map(|group| (group, now.sum("quarry_raft_term", &[("group", group)])))
        .collect();
    // Refusals without a resource are unrelated to space and load.
    let refusals: BTreeMap<&str, f64> = now
        .label_values("quarry_rpc_refusals_total", "resource")
        .into_iter()
        .filter(|resource| !resource.is_empty())
        .filter_map(|resource| Some((resource, rate("quarry_rpc_refusals_total", &[("resource", resource)])?)))
        .filter(|(_, rate)| *rate > 0.0)
        .collect();
    let space = |state| now.sum("quarry_meta_space_bytes", &[("state", state)]);
    let slots = |state| now.sum("quarry_meta_slots", &[("state", state)]);
    json!({
        "role": role,
        "node": node,
        "address": address,
        "leads": leads,
        "terms": terms,
        "proposals_per_second": rate("quarry_raft_proposals_total", &[]),
        "commits_per_second": if role == "meta" {
            rate("quarry_meta_commits_total", &[("outcome", "committed")])
        } else {
            rate("quarry_datanode_commit_entries_total", &[])
        },
        "commit_p99_seconds": p99,
        "rpcs_per_second": rate("quarry_rpc_requests_total", &[]),
        "connections": now.sum("quarry_listener_connections", &[("listener", "grpc")]),
        "calls_in_flight": now.sum("quarry_rpc_calls_in_flight", &[]),
        "rpc_refusals_per_second": rate("quarry_rpc_refusals_total", &[]),
        "connections_refused_per_second": rate("quarry_listener_connections_refused_total", &[]),
        "free_bytes": space("free"),
        "granted_bytes": space("granted"),
        "committed_bytes": space("committed"),
        "pinned_bytes": space("pinned"),
        "quarantined_bytes": space("quarantined"),
        "granted_slots": slots("granted"),
        "committed_slots": slots("committed"),
        "pinned_slots": slots("pinned"),
        "evicted_slabs_per_second": rate("quarry_meta_evicted_slabs_total", &[]),
        "evicted_bytes_per_second": rate("quarry_meta_evicted_bytes_total", &[]),
        "refusals_per_second": refusals,
        "pins": now.sum("quarry_meta_pins", &[]),
        "lanes": now.sum("quarry_datanode_lanes_open", &[]),
        "registered_bytes": now.sum("quarry_datanode_mr_registered_bytes", &[]),
        "uploaded_bytes_per_second": rate("quarry_origin_uploaded_bytes_total", &[]),
        "disk_read_bytes_per_second": rate("quarry_datanode_disk_read_bytes_total", &[]),
        "disk_written_bytes_per_second": rate("quarry_datanode_disk_written_bytes_total", &[]),
        "resident_bytes": now.sum("quarry_process_resident_bytes", &[]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::top::screen;
    use quarry_admin::ObjectCounts;
    use tokio::time::Instant;

    fn scraped(commits: u32, quick: u32) -> Scrape {
        let method = "method=\"/quarry.v1.Control/Publish\"";
        Scrape::parse(&format!(
            "quarry_raft_is_leader{{group=\"0\"}} 1\nquarry_raft_is_leader{{group=\"1\"}} 0\nquarry_raft_term{{group=\"0\"}} 3\n\
             quarry_meta_commits_total{{shard=\"1\",outcome=\"committed\"}} {commits}\n\
             # TYPE quarry_rpc_request_duration_seconds histogram\n\
             quarry_rpc_request_duration_seconds_bucket{{{method},le=\"0.001\"}} {quick}\n\
             quarry_rpc_request_duration_seconds_bucket{{{method},le=\"+Inf\"}} {quick}\n"
        ))
        .unwrap()
    }

    #[test]
    fn rates_use_two_readings_and_are_never_negative() {
        let shown = |before: Option<Scrape>, now: Scrape| row("meta", 1, "m:1", before.as_ref(), &now, 2.0);
        let one = shown(Some(scraped(10, 0)), scraped(110, 100));
        assert_eq!((one["commits_per_second"].as_f64(), &one["leads"]), (Some(50.0), &json!(["0"])));
        assert_eq!(one["commit_p99_seconds"].as_f64(), Some(0.000_99));
        assert_eq!(shown(Some(scraped(10, 0)), scraped(0, 0))["commits_per_second"].as_f64(), Some(0.0));
        assert_eq!(shown(None, scraped(0, 0))["commits_per_second"], Value::Null);
    }

    #[test]
    fn rows_show_evictions_and_refusals_by_resource() {
        let scraped = |evicted: u32, refused: u32| {
            Scrape::parse(&format!(
                "quarry_meta_evicted_bytes_total{{shard=\"1\"}} {evicted}\n\
                 quarry_rpc_refusals_total{{kind=\"no_space\",resource=\"memory of data nodes\"}} {refused}\n\
                 quarry_rpc_refusals_total{{kind=\"no_space\",resource=\"quota of namespace kv\"}} 7\n\
                 quarry_rpc_refusals_total{{kind=\"not_leader\",resource=\"\"}} {refused}\n"
            ))
            .unwrap()
        };
        let shown = row("meta", 1, "m:1", Some(&scraped(0, 0)), &scraped(4 << 20, 6), 2.0);
        assert_eq!(shown["evicted_bytes_per_second"].as_f64(), Some(f64::from(2 << 20)));
        assert_eq!(shown["refusals_per_second"], json!({ "memory of data nodes": 3.0 }));
        assert_eq!(shown["rpc_refusals_per_second"].as_f64(), Some(6.0));
        let text = screen::tables(&[], &[], &[shown]);
        assert!(text.contains("3 memory of data nodes"), "{text}");
    }

    #[test]
    fn an_unreachable_process_gets_an_error_row() {
        let reading = |scraped| Reading {
            footprints: Vec::new(),
            unconfirmed_groups: Vec::new(),
            namespaces: BTreeMap::new(),
            at: Instant::now(),
            processes: BTreeMap::from([("m:1".to_owned(), Process { role: "meta", node: Some(1), scraped })]),
            journals: BTreeMap::new(),
            disks: BTreeMap::new(),
            durable: Vec::new(),
            objects: Ok(ObjectCounts::default()),
        };
        let before = reading(Ok(scraped(1, 1)));
        let rows = rows(&before, &reading(Err("it does not answer".to_owned())));
        let text = screen::tables(&[], &[], &rows);
        assert!(text.contains("it does not answer"), "{text}");
    }
}
