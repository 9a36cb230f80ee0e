//! Heartbeats to every meta node, with the journal's status. Replies list this node's ended incarnations, the
//! directory's changes and the shards that expect a page report. A node that stops in order deregisters instead of
//! falling silent.
//!
//! A node is *forgotten* once an administrator has removed it and its number is retired. It learns that from the
//! refusals of its heartbeats.

use crate::{
    durable::{reporter::Reporter, upkeep},
    journal::Journal,
    membership::{peers::Peers, sync::ClusterSync},
    memory::store::Store,
    staging::Staging,
    tier::DiskTier,
};
use quarry_cluster::DIRECTORY;
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self, node_refused::Reason},
};
use quarry_wire::ids::{FeedNumber, Generation, Incarnation, NodeId, RegionId};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout_at},
};
use tonic::Status;

/// Timeout of a heartbeat, unless the heartbeat period is longer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node tries to deregister. It covers one election.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(3);

/// What one heartbeat has shown about this node's membership.
enum Membership {
    /// The meta node gave no usable reply.
    Unknown,
    Accepted,
    /// The node's number is retired, for this reason.
    Forgotten(String),
}

/// Reports this node's incarnations to the meta nodes and applies their replies.
pub(crate) struct Heartbeats {
    node: NodeId,
    period: Duration,
    store: Arc<Store>,
    pub(super) cluster: Arc<ClusterSync>,
    journal: Journal,
    reporter: Arc<Reporter>,
    peers: Arc<Peers>,
    staging: Arc<Staging>,
    pub(super) tier: Option<Arc<DiskTier>>,
}

impl Heartbeats {
    pub(crate) fn new(
        node: NodeId,
        period: Duration,
        store: Arc<Store>,
        cluster: Arc<ClusterSync>,
        journal: Journal,
        reporter: Arc<Reporter>,
        (peers, staging): (Arc<Peers>, Arc<Staging>),
    ) -> Self {
        Self { node, period, store, cluster, journal, reporter, peers, staging, tier: None }
    }

    /// Also reports the disk of `tier`.
    pub(crate) fn with_tier(self, tier: Option<Arc<DiskTier>>) -> Self {
        Self { tier, ..self }
    }

    /// Runs one heartbeat task per meta node, until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        if let Some(tier) = &self.tier {
            // A report of a disk that is still opening would make its values miss until the next heartbeat.
            tier.wait_until_opened(self.period).await;
        }
        let mut watch = self.cluster.metas().watch();
        let mut tasks: BTreeMap<String, JoinSet<()>> = BTreeMap::new();
        loop {
            watch.mark_unchanged();
            let heartbeat_targets = self.cluster.metas().heartbeat_targets();
            tasks.retain(|address, _| heartbeat_targets.contains(address));
            for address in heartbeat_targets {
                tasks.entry(address.clone()).or_insert_with(|| {
                    let mut task = JoinSet::new();
                    task.spawn(Arc::clone(&self).run_for_meta(address));
                    task
                });
            }
            if watch.changed().await.is_err() {
                return;
            }
        }
    }

    /// Ends this node's incarnations in the directory, so that no client or leader waits for it. The region tasks must
    /// have ended, or they would register again.
    pub(crate) async fn deregister(&self) {
        let request = v1::DeregisterRequest { node: self.node.0, regions: self.incarnations() };
        if request.regions.is_empty() {
            return;
        }
        let deadline = Instant::now() + DEREGISTER_TIMEOUT;
        let call = self.cluster.metas().call_leader(DIRECTORY, rpc::deregister(&request), deadline);
        if let Err(error) = call.await {
            tracing::warn!(%error, "deregistration failed: the cluster notices the stop by its timeout");
        }
    }

    pub(super) fn incarnations(&self) -> Vec<v1::RegionLife> {
        let incarnations = self.store.lock().incarnations();
        let message = |(region, incarnation): (RegionId, Incarnation)| v1::RegionLife {
            region: Some(region.into()),
            incarnation: Some(incarnation.into()),
        };
        incarnations.into_iter().map(message).collect()
    }

    /// Sends heartbeats to the meta node at `address`, until cancelled.
    async fn run_for_meta(self: Arc<Self>, address: String) {
        let mut ticks = interval(self.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reachable = true;
        loop {
            ticks.tick().await;
            match self.send_heartbeat(&address).await {
                Ok(()) if !reachable => {
                    tracing::info!(meta = address, "the meta node answers heartbeats again");
                    reachable = true;
                }
                Err(error) if reachable => {
                    tracing::warn!(meta = address, %error, "the meta node does not answer heartbeats");
                    reachable = false;
                }
                Ok(()) | Err(_) => {}
            }
        }
    }

    async fn send_heartbeat(&self, address: &str) -> Result<(), Status> {
        let regions = self.incarnations();
        let seen = self.cluster.view().seen();
        let request = v1::HeartbeatRequest {
            node: self.node.0,
            regions,
            seen: seen.map(Into::into),
            journal: Some(upkeep::status(&self.journal)),
            positions: self.reporter.positions.brief(),
            unreachable: self.peers.unreachable(),
            disk: self.tier.as_ref().map(|tier| tier.status()),
            slow_hosts: self.staging.slow_hosts(),
            is_yielding: self.staging.is_yielding(),
        };
        let deadline = Instant::now() + self.period.max(REPLY_TIMEOUT);
        let call = self.cluster.metas().call_at(address, rpc::heartbeat(&request), deadline);
        let reply = timeout_at(deadline, call).await;
        let reply = reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no reply in time")));
        if let Err(error) = &reply {
            let membership = match Refusal::from_status(error) {
                Some(Refusal::NodeRefused(it)) if it.reason() == Reason::Retired => Membership::Forgotten(it.why),
                _ => Membership::Unknown,
            };
            if matches!(membership, Membership::Forgotten(_)) {
                self.learn_members(address).await;
            }
            self.record_reply(address, membership);
        }
        let reply = reply?;
        if !self.cluster.see_generation(Generation(reply.generation)) {
            // This meta node missed a restore, so its reply describes memory that was voided.
            self.record_reply(address, Membership::Unknown);
            return Err(Status::failed_precondition(format!(
                "the meta node is in stale generation {}",
                reply.generation
            )));
        }
        self.record_reply(address, Membership::Accepted);
        self.cluster.metas().learn_leaders(&reply.groups);
        upkeep::record_reply(&self.journal, &reply);
        if let Some(tier) = &self.tier {
            tier.record_reply(&reply);
        }
        let feed = reply.changes.as_ref().and_then(|changes| changes.at).map(FeedNumber::from);
        let ended: Vec<(RegionId, Incarnation)> = reply
            .void
            .into_iter()
            .filter_map(|incarnation| Some((incarnation.region?.into(), incarnation.incarnation?.into())))
            .collect();
        self.store.void(&ended, feed);
        self.cluster.see_shard_count(Generation(reply.generation), reply.shards);
        self.reporter.prompt(&reply.report_to);
        self.cluster.metas().learn(Generation(reply.generation), &reply.metas, reply.changes.as_ref());
        if let Some(changes) = reply.changes {
            self.cluster.view().apply(changes);
        }
        Ok(())
    }

    /// Fetches the meta members. A node that starts after it was forgotten needs them to count a majority, and refusals
    /// do not list them.
    async fn learn_members(&self, address: &str) {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let request = v1::DescribeRequest { seen: self.cluster.view().seen().map(Into::into) };
        let call = self.cluster.metas().call_at(address, rpc::describe(&request), deadline);
        // After a failure the next heartbeat tries again.
        if let Ok(Ok(reply)) = timeout_at(deadline, call).await {
            self.cluster.apply_description(reply);
        }
    }

    /// Records whether a meta node considers this node forgotten. A forgotten node must stop serving, and may have
    /// missed being declared dead.
    fn record_reply(&self, address: &str, membership: Membership) {
        let heartbeat_targets = self.cluster.metas().heartbeat_targets();
        let members = self.cluster.metas().members();
        self.store.registration().send_if_modified(|registration| {
            let before = registration.forgotten().map(str::to_owned);
            registration.meta_replies.retain(|address, _| heartbeat_targets.contains(address));
            match membership {
                Membership::Accepted => registration.meta_replies.insert(address.to_owned(), None),
                Membership::Forgotten(why) => registration.meta_replies.insert(address.to_owned(), Some(why)),
                Membership::Unknown => registration.meta_replies.remove(address),
            };
            registration.metas_polled = heartbeat_targets.len();
            registration.members = members;
            before.as_deref() != registration.forgotten()
        });
    }
}
