//! Health, as load balancers and supervisors ask for it: the node as a whole, and each of its groups.
//!
//! A group is served while its leader is known and *still leads*: by what a majority answers if it is this node, by its own word if it is
//! another. To remember a leader is not enough: a node that was cut off remembers one for ever.

use crate::{config::MetaConfig, groups::Groups, hosted::Hosted, machine::Replicated, marks, rpc};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_proto::{
    protocol::Announce,
    v1::{self, control_client::ControlClient},
};
use quarry_raft::Host;
use quarry_trust::Expect;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};
use tonic_health::{ServingStatus, server::HealthReporter};

/// Between two looks.
const PERIOD: Duration = Duration::from_secs(1);
/// A leader that takes longer to answer is not there.
const PATIENCE: Duration = Duration::from_secs(1);
/// What a node says of itself that was removed.
const REMOVED: &str = "this node was removed from the cluster: stop it, its number is never used again";

type Link = ControlClient<InterceptedService<Channel, Announce>>;

/// The result of the latest health check.
pub(crate) struct Health {
    served: Mutex<Result<(), String>>,
    removed: AtomicBool,
    /// Why this node will never serve again.
    excluded: std::sync::OnceLock<String>,
}

impl Health {
    pub(crate) fn new() -> Self {
        Self {
            served: Mutex::new(Err("the groups were not looked at yet".to_owned())),
            removed: AtomicBool::new(false),
            excluded: std::sync::OnceLock::new(),
        }
    }

    /// Whether every group was served at the latest check; if not, why.
    pub(crate) fn served(&self) -> Result<(), String> {
        self.excluded.get().cloned().map_or_else(|| self.served.lock().clone(), Err)
    }

    /// Whether this node has learned that it was removed from the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::SeqCst)
    }

    pub(crate) fn mark_removed(&self) {
        self.removed.store(true, Ordering::SeqCst);
        self.exclude(REMOVED.to_owned());
    }

    /// Reports this node as not ready from now on.
    pub(crate) fn exclude(&self, reason: String) {
        tracing::error!(reason, "node is excluded from the cluster");
        self.excluded.get_or_init(|| reason);
    }
}

/// Looks and tells until it is dropped.
pub(crate) async fn report(
    config: Arc<MetaConfig>,
    host: Host,
    groups: Arc<Groups>,
    health: Arc<Health>,
    reporter: HealthReporter,
) {
    let mut links = BTreeMap::new();
    let mut logged = None;
    loop {
        let waiting = marks::waiting_reason(config.node, host.mark_status());
        if let Some(reason) = waiting.as_ref().filter(|_| waiting != logged) {
            tracing::warn!(reason, "data folder has no mark, the node waits");
        }
        logged = waiting;
        let served = look(&config, &groups, &mut links).await;
        for (group, serves) in (0..).zip(&served) {
            reporter.set_service_status(group_name(group), status(*serves)).await;
        }
        let well = served.iter().all(|serves| *serves) && health.excluded.get().is_none();
        reporter.set_service_status("", status(well)).await;
        let missing = (0..).zip(&served).find(|(_, serves)| !**serves);
        *health.served.lock() = missing.map_or(Ok(()), |(group, _): (u32, _)| Err(not_served(&config, &host, group)));
        sleep(PERIOD).await;
    }
}

/// Says of everything that it is not served any more.
pub(crate) async fn close(config: &MetaConfig, health: &Health, reporter: &HealthReporter) {
    *health.served.lock() = Err("the node drains".to_owned());
    reporter.set_service_status("", ServingStatus::NotServing).await;
    for group in 0..=config.shards {
        reporter.set_service_status(group_name(group), ServingStatus::NotServing).await;
    }
}

/// The name under which the health of a group is told.
fn group_name(group: u32) -> String {
    format!("quarry.group.{group}")
}

const fn status(serves: bool) -> ServingStatus {
    if serves { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn not_served(config: &MetaConfig, host: &Host, group: u32) -> String {
    marks::waiting_reason(config.node, host.mark_status())
        .unwrap_or_else(|| format!("group {group} has no known leader"))
}

/// Who this node takes for the leader of a group.
enum Leader {
    Nobody,
    /// This node; whether a majority confirms it.
    This(bool),
    Other(u64, String),
}

/// Which groups are served, in the order of their numbers.
async fn look(config: &MetaConfig, groups: &Groups, links: &mut BTreeMap<String, Link>) -> Vec<bool> {
    let silence_max = 2 * config.timing.election_max;
    let shards = join_all(groups.shards.iter().map(|shard| leader(&shard.hosted, silence_max)));
    let (first, mut rest) = tokio::join!(leader(&groups.directory, silence_max), shards);
    rest.insert(0, first);
    let addresses: BTreeSet<&String> = rest
        .iter()
        .filter_map(|leader| match leader {
            Leader::Other(_, address) => Some(address),
            Leader::Nobody | Leader::This(_) => None,
        })
        .collect();
    links.retain(|address, _| addresses.contains(address));
    for address in &addresses {
        if !links.contains_key(*address)
            && let Ok(endpoint) = Endpoint::from_shared(format!("http://{address}"))
        {
            let connector = config.trust.connector(Expect::META);
            let channel = endpoint.connect_timeout(PATIENCE).connect_with_connector_lazy(connector);
            links.insert((*address).clone(), ControlClient::with_interceptor(channel, Announce));
        }
    }
    // Nothing newer than what this node has seen is asked for: the answer is small.
    let seen = groups.directory.read(|directory| directory.feed_position());
    let asking = links.iter().map(|(address, link)| {
        let (address, mut link) = (address.clone(), link.clone());
        let request = v1::DescribeRequest { seen: Some(seen.into()) };
        async move {
            let reply = timeout(PATIENCE, link.describe(request)).await.ok()?.ok()?;
            Some((address, reply.into_inner().groups))
        }
    });
    let said: BTreeMap<String, Vec<v1::GroupInfo>> = join_all(asking).await.into_iter().flatten().collect();
    let serves = |(group, leader): (u32, &Leader)| match leader {
        Leader::Nobody => false,
        Leader::This(confirmed) => *confirmed,
        Leader::Other(node, address) => {
            let own_word = said.get(address).and_then(|groups| groups.iter().find(|it| it.group == group));
            own_word.is_some_and(|it| it.leader == *node)
        }
    };
    (0..).zip(&rest).map(serves).collect()
}

async fn leader<S: Replicated>(hosted: &Hosted<S>, silence_max: Duration) -> Leader {
    let status = hosted.group.status();
    match status.leader {
        _ if status.fault.is_some() => Leader::Nobody,
        None => Leader::Nobody,
        // What answers its heartbeats says so.
        Some((node, _)) if node == status.node && hosted.group.is_followed(PERIOD) => Leader::This(true),
        Some((node, _)) if node == status.node => {
            let confirmed = hosted.group.read_index(Instant::now() + PATIENCE).await;
            if let Err(error) = &confirmed {
                tracing::debug!(refusal = %rpc::read_refused(hosted.id(), error.clone()), "not served");
            }
            Leader::This(confirmed.is_ok())
        }
        Some((node, address)) if hosted.group.has_leader_contact(silence_max) => Leader::Other(node.0, address),
        // A node that was removed while it was down remembers a leader that sends it nothing.
        Some(_) => Leader::Nobody,
    }
}
