//! Collects the status and counters of all meta nodes for the status page.
//!
//! This needs no leader, and an unresponsive node gets a row with its error. A cache limits polling to once per second,
//! regardless of the number of viewers.

use crate::page::{view, view::MetaReport};
use quarry_admin as admin;
use quarry_admin::{
    Health, ObjectCounts,
    scrape::{Scrape, get},
};
use quarry_meta::MetaProbe;
use quarry_trust::Trust;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::Mutex, task::spawn_blocking, time::Instant};

/// Lifetime of the cached document.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Timeout of one call to a meta node.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of cells in a region's memory map.
const CELLS: u32 = 512;

/// The cached `/cluster.json` document.
#[derive(Default)]
pub(crate) struct ClusterCache(Mutex<Option<(Instant, Arc<str>)>>);

impl ClusterCache {
    /// Returns the cluster as JSON. `metrics` renders this process's metrics.
    pub(crate) async fn page(
        &self,
        probe: &MetaProbe,
        trust: &Trust,
        metrics: impl FnOnce() -> String + Send + 'static,
    ) -> Arc<str> {
        // Hold the lock while polling, so that concurrent requests share the result.
        let mut last = self.0.lock().await;
        if let Some((at, page)) = &*last
            && at.elapsed() < CACHE_TTL
        {
            return Arc::clone(page);
        }
        let page: Arc<str> = gather(probe, trust, metrics).await.to_string().into();
        *last = Some((Instant::now(), Arc::clone(&page)));
        page
    }
}

/// Builds the document. This node's status and metrics come from `probe`, its handle within the process. Each other
/// meta node gives its status by gRPC, and then its metrics on its admin port.
async fn gather(
    probe: &MetaProbe,
    trust: &Trust,
    metrics: impl FnOnce() -> String + Send + 'static,
) -> serde_json::Value {
    let local = probe.clone();
    // Each of the three calls walks all slots of the shards, so they must not block a runtime worker.
    let task = spawn_blocking(move || (local.status(), local.maps(CELLS), metrics()));
    let (own, maps, metrics) = task.await.expect("collecting metrics does not panic");
    let metas = probe.metas();
    let others = metas.iter().filter(|(node, _)| node.0 != own.node).map(|(_, address)| address.clone());
    let others: Vec<String> = others.collect();
    let mut answers = admin::status_all(trust, &others, CALL_TIMEOUT).await;
    answers.push(Ok(own.clone()));
    let own_address = metas.iter().find(|(node, _)| node.0 == own.node).map(|(_, address)| address.clone());
    let health = Health::judge(&[&others[..], &[own_address.unwrap_or_default()]].concat(), &answers);
    let mut answers: BTreeMap<String, _> = others.into_iter().zip(answers).collect();
    let mut statuses = Vec::new();
    let mut scrapes = Vec::new();
    for (node, address) in metas {
        let status = match answers.remove(&address) {
            Some(Ok(status)) if status.node == node.0 => Ok(status),
            Some(Ok(status)) => Err(format!("node {} answers there", status.node)),
            Some(Err(error)) => Err(error.to_string()),
            // This node did not call itself.
            None => Ok(own.clone()),
        };
        let task = match &status {
            Ok(status) if node.0 != own.node => tokio::spawn(counters(node.0, status.admin_address.clone())),
            Ok(_) => {
                let own = Scrape::parse(&metrics).map_err(|error| error.to_string());
                tokio::spawn(async move { own })
            }
            Err(_) => tokio::spawn(async { Err("the node does not answer".to_owned()) }),
        };
        statuses.push((node, address, status));
        scrapes.push(task);
    }
    let replies: Vec<_> = statuses.iter().filter_map(|(_, address, it)| Some((address, it.as_ref().ok()?))).collect();
    let objects = ObjectCounts::fetch(trust, replies, CALL_TIMEOUT).await;
    let mut all = Vec::new();
    for ((node, address, status), task) in statuses.into_iter().zip(scrapes) {
        let counters = task.await.expect("reading counters does not panic");
        all.push(MetaReport { node, address, status, counters });
    }
    let mut page = view::cluster(&own, &all, &maps);
    view::add_objects(&mut page, objects);
    page["health"] = serde_json::json!(health);
    page
}

/// Scrapes a meta node and checks the node id: a remote node's loopback address may reach a different process here.
async fn counters(node: u64, admin: String) -> Result<Scrape, String> {
    if admin.is_empty() {
        return Err("the node has no admin port".to_owned());
    }
    let page = get(&admin, "/metrics", CALL_TIMEOUT).await.map_err(|error| error.to_string())?;
    let scrape = Scrape::parse(&page.body).map_err(|error| error.to_string())?;
    if scrape.first("quarry_build_info", &[("node", &node.to_string())]).is_some() {
        Ok(scrape)
    } else {
        Err(format!("its admin port {admin} is not reachable from here"))
    }
}
