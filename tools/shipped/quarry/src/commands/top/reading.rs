//! Samples the status and the metrics of all nodes, for one refresh of `quarry top`.

use super::namespaces;
use quarry_admin as admin;
use quarry_admin::{ObjectCounts, durable::DurableShard, scrape::Scrape};
use quarry_proto::v1;
use quarry_tools_common::exit::{Code, Failure};
use quarry_trust::Trust;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Timeout of one call to a process.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// One sample of a meta node or data node.
pub(super) struct Process {
    pub(super) role: &'static str,
    /// The node's number, which is unknown for a meta node that does not answer.
    pub(super) node: Option<u64>,
    /// The node's metrics, or the reason why they could not be read.
    pub(super) scraped: Result<Scrape, String>,
}

/// One sample of all processes.
pub(super) struct Reading {
    pub(super) at: Instant,
    /// The meta nodes and data nodes, by gRPC address.
    pub(super) processes: BTreeMap<String, Process>,
    /// The journals of the data nodes, by gRPC address.
    pub(super) journals: BTreeMap<String, v1::JournalStatus>,
    /// The disk tiers of the data nodes, by gRPC address.
    pub(super) disks: BTreeMap<String, v1::DiskStatus>,
    pub(super) namespaces: namespaces::Counts,
    /// What each namespace occupies, the largest first.
    pub(super) footprints: Vec<v1::Footprint>,
    pub(super) durable: Vec<v1::DurableStatus>,
    pub(super) objects: Result<ObjectCounts, admin::CallError>,
    pub(super) unconfirmed_groups: Vec<u32>,
}

pub(super) async fn read(trust: &Trust, metas: &[String]) -> Result<Reading, Failure> {
    let mut processes = BTreeMap::new();
    let mut data: BTreeSet<(u64, String)> = BTreeSet::new();
    let (metas, answers) = admin::status_of_present(trust, metas, CALL_TIMEOUT).await;
    admin::check_permitted(&answers)?;
    if answers.iter().all(Result::is_err)
        && let Some(Err(error)) = answers.first()
    {
        return Err(Failure::new(Code::Unavailable, format!("no meta node answers; the first: {error}")));
    }
    let durable = DurableShard::all(answers.iter().flatten()).iter().map(|it| it.status.clone()).collect();
    let namespaces = answers.iter().flatten().map(|it| (it.node, it.namespace_uses.clone())).collect();
    let mut footprints = admin::usage::footprints(answers.iter().flatten()).to_vec();
    footprints.sort_by_key(|it| Reverse(it.memory_bytes + it.journal_bytes + it.disk_tier_bytes));
    let unconfirmed_groups = admin::lag::unconfirmed_groups(&Vec::from_iter(answers.iter().flatten()));
    let replies = metas.iter().zip(&answers).filter_map(|(address, it)| Some((address, it.as_ref().ok()?)));
    let objects = ObjectCounts::fetch(trust, replies, CALL_TIMEOUT).await;
    for (address, answer) in metas.into_iter().zip(answers) {
        let process = match answer {
            Ok(status) => {
                data.extend(status.data_nodes.iter().map(|node| (node.node, node.address.clone())));
                Process { role: "meta", node: Some(status.node), scraped: scrape(&status.admin_address).await }
            }
            Err(error) => Process { role: "meta", node: None, scraped: Err(error.to_string()) },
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
        processes.insert(address, Process { role: "datanode", node: Some(node), scraped });
    }
    Ok(Reading {
        at: Instant::now(),
        processes,
        journals,
        disks,
        namespaces,
        footprints,
        durable,
        objects,
        unconfirmed_groups,
    })
}

async fn scrape(admin: &str) -> Result<Scrape, String> {
    if admin.is_empty() {
        return Err("the node has no admin port".to_owned());
    }
    Scrape::of(admin, CALL_TIMEOUT).await.map_err(|error| error.to_string())
}
