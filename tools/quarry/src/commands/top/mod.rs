//! `quarry top`: the namespaces and processes of a cluster, refreshed every second.
//!
//! The meta nodes' status replies name the data nodes, and each node reports the admin port to scrape. Rates are
//! computed from consecutive readings. A process that cannot be scraped gets a row with the error.

mod namespaces;
mod screen;

use crate::cli::TopArgs;
use quarry_admin as admin;
use quarry_admin::{
    ObjectCounts, disk_tier, durable,
    durable::DurableShard,
    scrape::{Scrape, quantile},
};
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    machine::size,
    named::cluster,
    stdout::line,
};
use quarry_trust::Trust;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// Timeout of one call to a process.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Clears the screen and goes to its first line.
const CLEAR: &str = "\u{1b}[2J\u{1b}[H";

pub(crate) async fn top(args: &TopArgs, format: Format) -> Result<(), Failure> {
    let cluster = cluster(&args.cluster, args.credentials.as_deref())?;
    let trust = cluster.trust().map_err(Failure::of)?;
    let mut before = read(&trust, &cluster.metas).await?;
    loop {
        sleep_until(before.at + REFRESH_INTERVAL).await;
        let now = read(&trust, &cluster.metas).await?;
        let rows = rows(&before, &now);
        let namespaces = namespaces::rows(&before.namespaces, &now.namespaces, (now.at - before.at).as_secs_f64());
        match format {
            Format::Json => {
                let objects = now.objects.as_ref().ok().map(ObjectCounts::json);
                let durable: Value = now.durable.iter().map(durable::shard_json).collect();
                line(json!({ "namespaces": namespaces, "processes": rows, "durable": durable, "objects": objects }))?;
            }
            Format::Text => {
                line(format_args!("{}{}", if args.once { "" } else { CLEAR }, screen::tables(&namespaces, &rows)))?;
                if !now.durable.is_empty() {
                    line(screen::paragraph(&durable_text(&now.durable)))?;
                }
                match now.objects.as_ref().map(ObjectCounts::text) {
                    Ok(Some(text)) => {
                        line(screen::paragraph(&format!("{text}, rate: {}/s", size(upload_rate(&rows)))))?
                    }
                    Ok(None) => {}
                    Err(error) => line(screen::paragraph(&format!("objects: {error}")))?,
                }
            }
        }
        admin::lag::warn(&now.unconfirmed_groups, format);
        if args.once {
            return Ok(());
        }
        before = now;
    }
}

/// One sample of all processes.
struct Reading {
    at: Instant,
    /// Role, node id and scrape result, by gRPC address.
    processes: BTreeMap<String, (&'static str, u64, Result<Scrape, String>)>,
    /// The journals of the data nodes, by gRPC address.
    journals: BTreeMap<String, v1::JournalStatus>,
    /// The same for their disk tiers.
    disks: BTreeMap<String, v1::DiskStatus>,
    namespaces: namespaces::Counts,
    durable: Vec<v1::DurableStatus>,
    objects: Result<ObjectCounts, admin::CallError>,
    unconfirmed_groups: Vec<u32>,
}

async fn read(trust: &Trust, metas: &[String]) -> Result<Reading, Failure> {
    let mut processes = BTreeMap::new();
    let mut data: BTreeSet<(u64, String)> = BTreeSet::new();
    let (metas, answers) = admin::status_of_present(trust, metas, CALL_TIMEOUT).await;
    admin::check_permitted(&answers)?;
    if let Some(Err(error)) = answers.iter().find(|_| answers.iter().all(Result::is_err)) {
        return Err(Failure::new(Code::Unavailable, format!("no meta node answers; the first: {error}")));
    }
    let durable = DurableShard::all(answers.iter().flatten()).iter().map(|it| it.status.clone()).collect();
    let namespaces = answers.iter().flatten().map(|it| (it.node, it.namespace_uses.clone())).collect();
    let unconfirmed_groups = admin::lag::unconfirmed_groups(&Vec::from_iter(answers.iter().flatten()));
    let replies = metas.iter().zip(&answers).filter_map(|(address, it)| Some((address, it.as_ref().ok()?)));
    let objects = ObjectCounts::fetch(trust, replies, CALL_TIMEOUT).await;
    for (address, answer) in metas.into_iter().zip(answers) {
        let process = match answer {
            Ok(status) => {
                data.extend(status.data_nodes.iter().map(|node| (node.node, node.address.clone())));
                ("meta", status.node, scrape(&status.admin_address).await)
            }
            Err(error) => ("meta", 0, Err(error.to_string())),
        };
        processes.insert(address, process);
    }
    let mut journals = BTreeMap::new();
    let mut disks = BTreeMap::new();
    for (node, address) in data {
        let scraped = match admin::node_status(trust, &address, CALL_TIMEOUT).await {
            Ok(status) => {
                journals.extend(status.journal.map(|journal| (address.clone(), journal)));
                disks.extend(status.disk.map(|disk| (address.clone(), disk)));
                scrape(&status.admin_address).await
            }
            Err(error) => Err(error.to_string()),
        };
        processes.insert(address, ("datanode", node, scraped));
    }
    Ok(Reading { at: Instant::now(), processes, journals, disks, namespaces, durable, objects, unconfirmed_groups })
}

async fn scrape(admin: &str) -> Result<Scrape, String> {
    if admin.is_empty() {
        return Err("the node has no admin port".to_owned());
    }
    Scrape::of(admin, CALL_TIMEOUT).await.map_err(|error| error.to_string())
}

/// One row per process, meta nodes first.
fn rows(before: &Reading, now: &Reading) -> Vec<Value> {
    let seconds = now.at.duration_since(before.at).as_secs_f64();
    let mut rows: Vec<Value> = now
        .processes
        .iter()
        .map(|(address, (role, node, scraped))| match scraped {
            Err(why) => json!({ "role": role, "node": node, "address": address, "error": why }),
            Ok(scraped) => {
                let earlier = before.processes.get(address).and_then(|(_, _, earlier)| earlier.as_ref().ok());
                let mut row = row(role, *node, address, earlier, scraped, seconds);
                row["journal"] = now.journals.get(address).map(durable::journal_json).into();
                row["disk_tier"] = now.disks.get(address).map(disk_tier::json).into();
                row
            }
        })
        .collect();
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

/// The bytes per second that all data nodes upload.
#[expect(clippy::cast_possible_truncation, reason = "fractions of a byte are not shown")]
fn upload_rate(rows: &[Value]) -> u64 {
    rows.iter().filter_map(|row| row["uploaded_bytes_per_second"].as_f64()).sum::<f64>() as u64
}

fn durable_text(shards: &[v1::DurableStatus]) -> String {
    let sum = |of: fn(&v1::DurableStatus) -> u64| shards.iter().map(of).sum::<u64>();
    format!(
        "durable values: {}, under-replicated: {}, waiting: {}, lost: {}, orphans: {}",
        sum(|it| it.values),
        sum(|it| it.under_replicated),
        sum(|it| it.waiting),
        sum(|it| it.lost),
        sum(|it| it.orphans)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scraped(commits: u32, quick: u32) -> Scrape {
        let method = "method=\"/quarry.v1.Control/Publish\"";
        Scrape::parse(&format!(
            "quarry_raft_is_leader{{group=\"0\"}} 1\nquarry_raft_is_leader{{group=\"1\"}} 0\nquarry_raft_term{{group=\"0\"}} 3\n\
             quarry_meta_commits_total{{shard=\"1\",outcome=\"committed\"}} {commits}\n\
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
        let text = screen::tables(&[], &[shown]);
        assert!(text.contains("3 memory of data nodes"), "{text}");
    }

    #[test]
    fn an_unreachable_process_gets_an_error_row() {
        let reading = |process| Reading {
            unconfirmed_groups: Vec::new(),
            namespaces: BTreeMap::new(),
            at: Instant::now(),
            processes: BTreeMap::from([("m:1".to_owned(), process)]),
            journals: BTreeMap::new(),
            disks: BTreeMap::new(),
            durable: Vec::new(),
            objects: Ok(ObjectCounts::default()),
        };
        let before = reading(("meta", 1, Ok(scraped(1, 1))));
        let rows = rows(&before, &reading(("meta", 1, Err("it does not answer".to_owned()))));
        let text = screen::tables(&[], &rows);
        assert!(text.contains("it does not answer"), "{text}");
    }
}
