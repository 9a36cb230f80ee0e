//! Reports the health of the node and of each group to load balancers and supervisors.
//!
//! A group is healthy while its leader is known and confirmed: by a quorum if this node leads, otherwise by the
//! leader's own reply. The last known leader is not enough, because a partitioned node remembers it forever.

use crate::{
    calls::refusals,
    config::MetaConfig,
    groups::Groups,
    members::{impairments::Impairment, marks},
    replica::{hosted::Hosted, machine::Replicated},
};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_proto::{
    rpc,
    v1::{self},
};
use quarry_raft::Host;
use quarry_trust::{Dialer, Expect};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic_health::{ServingStatus, server::HealthReporter};

/// Interval between health checks.
const PERIOD: Duration = Duration::from_secs(1);
/// A leader that takes longer to reply counts as unavailable.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The reason that a removed node reports.
const REMOVED: &str = "this node was removed from the cluster: stop it, its number is never used again";

/// The result of the latest health check.
pub(crate) struct Health {
    served: Mutex<Result<(), String>>,
    removed: AtomicBool,
    /// Why this node will never serve again.
    excluded: std::sync::OnceLock<String>,
    impairments: Mutex<Vec<Impairment>>,
}

impl Health {
    pub(crate) fn new() -> Self {
        Self {
            served: Mutex::new(Err("the first health check has not finished".to_owned())),
            removed: AtomicBool::new(false),
            excluded: std::sync::OnceLock::new(),
            impairments: Mutex::default(),
        }
    }

    /// The faults of this node's machine, as sentences. They do not keep it from serving.
    pub(crate) fn impairments(&self) -> Vec<String> {
        self.impairments.lock().iter().map(ToString::to_string).collect()
    }

    /// Returns the previous ones.
    pub(crate) fn replace_impairments(&self, found: Vec<Impairment>) -> Vec<Impairment> {
        std::mem::replace(&mut *self.impairments.lock(), found)
    }

    /// Whether every group was served at the latest check; if not, why.
    pub(crate) fn served(&self) -> Result<(), String> {
        self.excluded.get().cloned().map_or_else(|| self.served.lock().clone(), Err)
    }

    /// Whether this node has learned that it was removed from the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::SeqCst)
    }

    pub(crate) fn record_removal(&self) {
        self.removed.store(true, Ordering::SeqCst);
        self.exclude(REMOVED.to_owned());
    }

    /// Reports this node as not ready from now on.
    pub(crate) fn exclude(&self, reason: String) {
        tracing::error!(reason, "node is excluded from the cluster");
        self.excluded.get_or_init(|| reason);
    }
}

/// Checks and publishes health until dropped.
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
        if let Some(reason) = &waiting
            && waiting != logged
        {
            tracing::warn!(reason, "data folder has no mark, the node waits");
        }
        logged = waiting;
        let served = check_groups(&config, &groups, &mut links).await;
        for (group, serves) in (0..).zip(&served) {
            reporter.set_service_status(group_name(group), status(*serves)).await;
        }
        let healthy = served.iter().all(|serves| *serves) && health.excluded.get().is_none();
        reporter.set_service_status("", status(healthy)).await;
        let missing = (0..).zip(&served).find(|(_, serves)| !**serves);
        *health.served.lock() = missing.map_or(Ok(()), |(group, _): (u32, _)| Err(not_served(&config, &host, group)));
        sleep(PERIOD).await;
    }
}

/// Reports the node and all its groups as not serving.
pub(crate) async fn close(config: &MetaConfig, health: &Health, reporter: &HealthReporter) {
    *health.served.lock() = Err("the node drains".to_owned());
    reporter.set_service_status("", ServingStatus::NotServing).await;
    for group in 0..=config.shards {
        reporter.set_service_status(group_name(group), ServingStatus::NotServing).await;
    }
}

/// The gRPC health service name of a group.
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

/// The leader of a group as seen by this node.
enum Leader {
    Unknown,
    /// This node; whether a majority confirms it.
    This(bool),
    Other(u64, String),
}

/// Whether each group is healthy, in group order.
async fn check_groups(config: &MetaConfig, groups: &Groups, links: &mut BTreeMap<String, Channel>) -> Vec<bool> {
    let silence_max = 2 * config.timing.election_max;
    let shards = join_all(groups.shards.iter().map(|shard| leader(&shard.hosted, silence_max)));
    let (first, mut leaders) = tokio::join!(leader(&groups.directory, silence_max), shards);
    leaders.insert(0, first);
    let addresses: BTreeSet<&String> = leaders
        .iter()
        .filter_map(|leader| match leader {
            Leader::Other(_, address) => Some(address),
            Leader::Unknown | Leader::This(_) => None,
        })
        .collect();
    links.retain(|address, _| addresses.contains(address));
    for address in &addresses {
        if !links.contains_key(*address)
            && let Ok(dialer) = Dialer::new(&config.trust, Expect::META, address)
        {
            let channel = dialer.connect_timeout(PEER_TIMEOUT).connect_lazy();
            links.insert((*address).clone(), channel);
        }
    }
    // Sending the local feed position keeps the reply small.
    let seen = groups.directory.read(|directory| directory.feed_position());
    let calls = links.iter().map(|(address, link)| {
        let address = address.clone();
        let link = link.clone();
        let request = v1::DescribeRequest { seen: Some(seen.into()) };
        async move {
            let reply = timeout(PEER_TIMEOUT, rpc::describe(&request).send(link, None)).await.ok()?.ok()?;
            Some((address, reply.groups))
        }
    });
    let replies: BTreeMap<String, Vec<v1::GroupInfo>> = join_all(calls).await.into_iter().flatten().collect();
    let serves = |(group, leader): (u32, &Leader)| match leader {
        Leader::Unknown => false,
        Leader::This(confirmed) => *confirmed,
        Leader::Other(node, address) => {
            let reported = replies.get(address).and_then(|groups| groups.iter().find(|it| it.group == group));
            reported.is_some_and(|it| it.leader == *node)
        }
    };
    (0..).zip(&leaders).map(serves).collect()
}

async fn leader<S: Replicated>(hosted: &Hosted<S>, silence_max: Duration) -> Leader {
    let status = hosted.group.status();
    match status.leader {
        _ if status.fault.is_some() => Leader::Unknown,
        None => Leader::Unknown,
        // Recent heartbeat replies confirm the leadership without a read-index round.
        Some((node, _)) if node == status.node && hosted.group.is_followed(PERIOD) => Leader::This(true),
        Some((node, _)) if node == status.node => {
            let confirmed = hosted.group.read_index(Instant::now() + PEER_TIMEOUT).await;
            if let Err(error) = &confirmed {
                tracing::debug!(refusal = %refusals::read_refused(hosted.id(), error.clone()), "leadership not confirmed");
            }
            Leader::This(confirmed.is_ok())
        }
        Some((node, address)) if hosted.group.has_leader_contact(silence_max) => Leader::Other(node.0, address),
        // A node that was removed while it was down remembers a leader that sends it nothing.
        Some(_) => Leader::Unknown,
    }
}
