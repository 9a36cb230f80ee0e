//! Finds journal space for durable grants, from the data nodes' reports. The handlers of grants and the eviction of
//! uploaded objects call it.
//!
//! Heartbeats report the free space, so it can be out of date. The leader therefore queries the data nodes before it
//! refuses a grant: a put that follows a delete must find the freed space.
//!
//! A refusal is final unless enough journals are *uncertain*, which means that they may soon have more room. That holds
//! for a node that has not answered, has evictable objects, or has yet to carry out orders to forget pages.

use super::{Candidates, Shortfalls, pressure::Pressure};
use crate::{
    datanodes::{
        holders::Holders,
        liveness::{JournalReport, NodeLiveness},
    },
    groups::Groups,
    replica::hosted::Hosted,
};
use futures::future::join_all;
use quarry_meta_state::{Shard, directory::Policy};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self},
};
use quarry_wire::{ids::NodeId, units::SlotSize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout_at},
};

const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause before a round of queries. It limits their rate, and lets the replicas of other shards apply recent deletes.
const QUERY_PAUSE: Duration = Duration::from_millis(20);

/// The journals of the data nodes, as this meta node knows them.
pub(crate) struct Journals {
    pub(super) groups: Arc<Groups>,
    pub(super) liveness: Arc<NodeLiveness>,
    holders: Arc<Holders>,
    /// When each node's last answered query began. Locked during a round, so that waiting grants share the next one.
    queried_at: Mutex<BTreeMap<NodeId, Instant>>,
    /// When a grant without room last found that other puts hold some.
    pub(super) rivals_seen_at: parking_lot::Mutex<Option<Instant>>,
    pub(crate) pressure: Pressure,
}

impl Journals {
    pub(crate) fn new(groups: Arc<Groups>, liveness: Arc<NodeLiveness>, holders: Arc<Holders>) -> Self {
        Self {
            groups,
            liveness,
            holders,
            queried_at: Mutex::default(),
            rivals_seen_at: parking_lot::Mutex::default(),
            pressure: Pressure::default(),
        }
    }

    /// The journals that may hold a slab with this policy and slot size. A slab `for_pages` waits for rival puts.
    ///
    /// # Errors
    /// [`Refusal`] if too few of them accept a slot.
    pub(crate) async fn candidates(
        &self,
        shard: &Hosted<Shard>,
        policy: Policy,
        slot_size: SlotSize,
        for_pages: bool,
        deadline: Instant,
    ) -> Result<Candidates, Refusal> {
        let reported = self.reported(shard, slot_size);
        let awaits_report = reported.accepting().count() < usize::from(policy.copies)
            && reported.refusing().any(|(_, report)| *report == JournalReport::Pending);
        if !reported.is_short(policy) && !awaits_report {
            return Ok(reported);
        }
        let refusing: BTreeSet<NodeId> = reported.refusing().map(|(node, _)| node).collect();
        let has_rivals = for_pages && self.has_rival_puts();
        // An order that a node acknowledges during the query may be missing from both its reply and the later state.
        let mut uncertain = self.with_orders(&refusing);
        uncertain.extend(self.refresh(refusing.clone(), deadline).await);
        uncertain.extend(self.with_orders(&refusing));
        let fresh = self.reported(shard, slot_size);
        if !fresh.is_short(policy) {
            return Ok(fresh);
        }
        // A journal that has filled during the query was not checked for room that may return.
        uncertain.extend(fresh.refusing().map(|(node, _)| node).filter(|node| has_rivals || !refusing.contains(node)));
        let reclaimable = self.with_reclaimable_objects(&refusing);
        self.pressure.demand(&reclaimable, fresh.cost, Instant::now());
        // An eviction between the two checks has left orders.
        uncertain.extend(reclaimable.into_iter().chain(self.with_orders(&refusing)));
        Err(fresh.refusal(policy, &uncertain))
    }

    /// Limits each candidate to the rest of its share for pages that await an upload, over all shards.
    ///
    /// # Errors
    /// [`Refusal`] if too few of them have room in that share.
    pub(crate) fn limit_unuploaded(
        &self,
        candidates: &mut Candidates,
        policy: Policy,
        percent: u8,
    ) -> Result<(), Refusal> {
        let mut unuploaded: BTreeMap<NodeId, u64> = candidates.reports.keys().map(|node| (*node, 0)).collect();
        let mut is_uploading = false;
        let mut sessions = 0;
        for shard in self.groups.shards.iter() {
            let totals = shard.hosted.read(|state| {
                for (node, bytes) in &mut unuploaded {
                    *bytes += state.unuploaded_bytes(*node);
                }
                state.object_totals()
            });
            is_uploading |= totals.oldest_due.is_some();
            sessions += totals.sessions;
        }
        // One session is the caller's own.
        candidates.limit_unuploaded(policy, percent, &unuploaded, is_uploading || sessions > 1)
    }

    /// The bytes that the eviction of uploaded objects should free, on the live nodes where it may find any.
    pub(crate) fn shortfalls(&self) -> Shortfalls {
        let now = Instant::now();
        let uploads = self.uploads();
        let mut shortfalls = Shortfalls::default();
        for node in &self.groups.data_nodes() - &self.liveness.unusable_nodes(&self.groups.directory, &[]) {
            let is_up = self.groups.directory.read(|directory| directory.regions_of(node).any(|it| it.state.up));
            if let Some(status) = self.liveness.journal_report(node).writable()
                && is_up
                && !self.pressure.is_exhausted(node, uploads, now)
            {
                self.pressure.assess(node, status, now, &mut shortfalls);
            }
        }
        shortfalls
    }

    /// How often an object of any shard has become uploaded.
    pub(crate) fn uploads(&self) -> u64 {
        self.groups.shards.iter().map(|shard| shard.hosted.read(Shard::object_totals).uploads).sum()
    }

    /// The members of `nodes` that may have pages of objects which are uploaded or due for an upload.
    fn with_reclaimable_objects(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let now = Instant::now();
        let uploads = self.uploads();
        let mut found = BTreeSet::new();
        for shard in self.groups.shards.iter() {
            shard.hosted.read(|state| {
                let may_evict = state.object_namespaces().any(|it| state.evictable_objects(it).next().is_some());
                let is_uploading = state.object_totals().oldest_due.is_some();
                found.extend(nodes.iter().filter(|node| {
                    may_evict && !self.pressure.is_exhausted(**node, uploads, now)
                        || is_uploading && state.unuploaded_bytes(**node) > 0
                }));
            });
        }
        found
    }

    fn reported(&self, shard: &Hosted<Shard>, slot_size: SlotSize) -> Candidates {
        let mut nodes = &self.groups.data_nodes() - &self.liveness.unusable_nodes(&self.groups.directory, &[]);
        shard.read(|state| nodes.retain(|node| state.journal_incarnation(*node).is_some() && !state.is_drained(*node)));
        let reports = nodes.into_iter().map(|node| (node, self.liveness.journal_report(node))).collect();
        Candidates { reports, cost: quarry_wire::page::slot_cost(slot_size) }
    }

    /// The members of `nodes` that have pages to forget in any shard.
    pub(crate) fn with_orders(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let has_orders = |node: &NodeId| {
            self.groups.shards.iter().any(|shard| shard.hosted.read(|state| state.orders(*node).next().is_some()))
        };
        nodes.iter().copied().filter(has_orders).collect()
    }

    /// Updates the reports of `nodes`. Returns the nodes that did not answer.
    pub(crate) async fn refresh(&self, mut nodes: BTreeSet<NodeId>, deadline: Instant) -> BTreeSet<NodeId> {
        let called_at = Instant::now();
        let deadline = deadline.min(called_at + QUERY_TIMEOUT);
        let Ok(mut queried_at) = timeout_at(deadline, self.queried_at.lock()).await else { return nodes };
        nodes.retain(|node| queried_at.get(node).is_none_or(|at| *at <= called_at));
        if nodes.is_empty() {
            return nodes;
        }
        sleep(QUERY_PAUSE).await;
        let began = Instant::now();
        for node in join_all(nodes.iter().map(|node| self.query(*node, deadline))).await.into_iter().flatten() {
            queried_at.insert(node, began);
            nodes.remove(&node);
        }
        nodes
    }

    /// Updates the report of `node`, and returns the node if it answered.
    async fn query(&self, node: NodeId, deadline: Instant) -> Option<NodeId> {
        let call = self.holders.call(node, rpc::node_status(&v1::NodeStatusRequest::default()), deadline);
        let reply = call.await.inspect_err(|why| tracing::debug!(%node, %why, "journal query failed")).ok()?;
        self.liveness.record_journal(node, reply.journal);
        Some(node)
    }
}
