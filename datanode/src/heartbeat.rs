//! Heartbeats to every meta node. Each reply says which of our regions' lives are over, and what changed in the directory.

use crate::{cluster_sync::ClusterSync, metas::with_timeout, store::Store};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, node_refused::Reason},
};
use quarry_wire::ids::{FeedNumber, Generation, Incarnation, NodeId, RegionId};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout_at},
};
use tonic::Status;

/// Longest wait for a reply, if that is more than the time between heartbeats.
const REPLY_MAX: Duration = Duration::from_secs(1);

/// Reports this node's incarnations to the meta nodes and applies their replies.
pub(crate) struct Heartbeats {
    node: NodeId,
    period: Duration,
    store: Arc<Store>,
    cluster: Arc<ClusterSync>,
}

impl Heartbeats {
    pub(crate) fn new(node: NodeId, period: Duration, store: Arc<Store>, cluster: Arc<ClusterSync>) -> Self {
        Self { node, period, store, cluster }
    }

    /// Sends heartbeats to every meta node that the cluster has, for ever.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut watch = self.cluster.metas().watch();
        let mut beating: BTreeMap<String, JoinSet<()>> = BTreeMap::new();
        loop {
            watch.mark_unchanged();
            let listeners = self.cluster.metas().listeners();
            beating.retain(|address, _| listeners.contains(address));
            for address in listeners {
                beating.entry(address.clone()).or_insert_with(|| {
                    let mut one = JoinSet::new();
                    one.spawn(Arc::clone(&self).beat(address));
                    one
                });
            }
            if watch.changed().await.is_err() {
                return;
            }
        }
    }

    /// Sends heartbeats to the meta node at `address`, for ever.
    async fn beat(self: Arc<Self>, address: String) {
        let mut ticks = interval(self.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reached = true;
        loop {
            ticks.tick().await;
            match self.once(&address).await {
                Ok(()) if !reached => {
                    tracing::info!(meta = address, "the meta node answers heartbeats again");
                    reached = true;
                }
                Err(error) if reached => {
                    tracing::warn!(meta = address, %error, "the meta node does not answer heartbeats");
                    reached = false;
                }
                Ok(()) | Err(_) => {}
            }
        }
    }

    async fn once(&self, address: &str) -> Result<(), Status> {
        let incarnations = self.store.lock().incarnations();
        let seen = self.cluster.view().seen();
        let request = v1::HeartbeatRequest {
            node: self.node.0,
            regions: incarnations
                .into_iter()
                .map(|(region, life)| v1::RegionLife { region: Some(region.into()), incarnation: Some(life.into()) })
                .collect(),
            seen: seen.map(Into::into),
        };
        let deadline = Instant::now() + self.period.max(REPLY_MAX);
        let call = async { self.cluster.metas().registry(address)?.heartbeat(with_timeout(request, deadline)).await };
        let reply = timeout_at(deadline, call).await;
        let reply = reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no reply in time")));
        if let Err(wrong) = &reply {
            let said = match Refusal::from_status(wrong) {
                Some(Refusal::NodeRefused(it)) if it.reason() == Reason::Retired => Some(Some(it.why)),
                _ => None,
            };
            if said.is_some() {
                self.learn_members(address).await;
            }
            self.note(address, said);
        }
        let reply = reply?.into_inner();
        if !self.cluster.see_generation(Generation(reply.generation)) {
            // A node that slept through a restore. Whatever it says is about memory that is no more.
            self.note(address, None);
            return Err(Status::failed_precondition(format!(
                "it is in generation {}, which is over",
                reply.generation
            )));
        }
        self.note(address, Some(None));
        self.cluster.metas().heard(&reply.groups);
        let feed = reply.changes.as_ref().and_then(|changes| changes.at).map(FeedNumber::from);
        let over: Vec<(RegionId, Incarnation)> =
            reply.void.into_iter().filter_map(|life| Some((life.region?.into(), life.incarnation?.into()))).collect();
        self.store.void(&over, feed);
        self.cluster.metas().learn(Generation(reply.generation), &reply.metas, reply.changes.as_ref());
        if let Some(changes) = reply.changes {
            self.cluster.view().apply(changes);
        }
        Ok(())
    }

    /// A refusal does not list the meta nodes, and a node that starts after it was forgotten needs them to count a majority.
    async fn learn_members(&self, address: &str) {
        let deadline = Instant::now() + REPLY_MAX;
        let request = with_timeout(v1::DescribeRequest { seen: self.cluster.view().seen().map(Into::into) }, deadline);
        let call = async { self.cluster.metas().control(address)?.describe(request).await };
        // After a failure the next heartbeat tries again.
        if let Ok(Ok(reply)) = timeout_at(deadline, call).await {
            self.cluster.apply_description(reply.into_inner());
        }
    }

    /// A node whose number is used up serves nobody, whatever it holds; it may have missed its own death. `said`: none if the meta node says nothing.
    fn note(&self, address: &str, said: Option<Option<String>>) {
        let (listeners, members) = (self.cluster.metas().listeners(), self.cluster.metas().members());
        self.store.registration().send_if_modified(|registration| {
            let before = registration.forgotten().map(str::to_owned);
            registration.meta_replies.retain(|address, _| listeners.contains(address));
            match said {
                Some(used_up) => registration.meta_replies.insert(address.to_owned(), used_up),
                None => registration.meta_replies.remove(address),
            };
            registration.metas_polled = listeners.len();
            registration.members = members;
            before.as_deref() != registration.forgotten()
        });
    }
}
