//! Reads located values from the data nodes' memory, for the read loop in `read/reader.rs`.
//!
//! Each round plans which copy of each value to read, and executes that plan. A value whose copy has failed tries
//! another copy in the next round.

use super::{
    backlog::Backlog,
    execution::{Batch, Execution},
    hedge::HedgePolicy,
    plan::{Preference, Trouble, plan},
    records::FailedRegions,
    reports::ReadReports,
    stripes::Stripes,
};
use crate::{
    endpoints::{Direction, Endpoints},
    limits::deadline::Deadline,
    read::{
        damage::DamageReporter,
        pending::{PendingGet, State},
        resolve::batcher::ResolveBatcher,
        value_pools::ValuePools,
    },
    session::Session,
};
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_fabric::Pool;
use quarry_proto::confirmation::Confirmation;
use quarry_wire::{
    ids::{Incarnation, NamespaceId, NodeId, RegionId},
    region::RegionRecord,
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// What all steps of one call share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    pub(crate) namespace: NamespaceId,
    /// How the shard's leader confirms each resolve.
    pub(crate) confirmation: Confirmation,
    pub(crate) deadline: &'a Deadline,
    /// Whether it reads a page of an object. Data nodes let those yield to values.
    pub(crate) is_page: bool,
}

/// Reads copies over the fabric and verifies them.
#[derive(Debug)]
pub(crate) struct Fetcher {
    pub(crate) session: Arc<Session>,
    pub(crate) endpoints: Arc<Endpoints>,
    /// Registered memory for frames in flight.
    pub(crate) window: Arc<Pool>,
    pub(crate) values: Arc<ValuePools>,
    pub(crate) stripes: Arc<Stripes>,
    pub(crate) resolves: ResolveBatcher,
    pub(crate) damage: DamageReporter,
    pub(crate) hedging: Mutex<HedgePolicy>,
    reports: ReadReports,
    backlog: Backlog,
}

impl Fetcher {
    pub(crate) fn new(
        session: Arc<Session>,
        endpoints: Arc<Endpoints>,
        window: Arc<Pool>,
        values: Arc<Pool>,
        damage: DamageReporter,
    ) -> Self {
        let values = ValuePools::new(Arc::clone(&session), Arc::clone(&endpoints), values);
        let stripes = Stripes::new(Arc::clone(&session));
        let hedging = Mutex::new(HedgePolicy::new());
        let (resolves, reports, backlog) = Default::default();
        Self { session, endpoints, window, values, stripes, resolves, damage, hedging, reports, backlog }
    }

    pub(crate) fn preference(&self) -> Preference<'_> {
        Preference { locality: &self.session.locality, salt: self.session.holder_salt, backlog: &self.backlog }
    }

    /// The nodes whose copies are read last.
    pub(crate) fn avoided(&self) -> BTreeMap<NodeId, Trouble> {
        let mut avoided: BTreeMap<_, _> =
            self.hedging.lock().slow_nodes(Instant::now()).map(|node| (node, Trouble::Slow)).collect();
        avoided.extend(self.endpoints.avoided(Direction::Read).into_iter().map(|node| (node, Trouble::Failed)));
        avoided
    }

    /// The records of those `regions` whose rails must be looked up before they can be read.
    fn unprepared(&self, regions: &[(RegionId, Incarnation)]) -> Vec<RegionRecord> {
        let view = self.session.control.view().read();
        if view.is_served() {
            return Vec::new();
        }
        let records = regions.iter().filter_map(|(region, incarnation)| view.record(*region, *incarnation));
        records.filter(|record| self.endpoints.rails.is_unprepared(record, true)).cloned().collect()
    }

    /// Reads every located value, trying its copies in turn. Afterwards each get is done or unresolved again.
    /// Returns the regions in which a read failed.
    pub(crate) async fn fetch(&self, call: Call<'_>, gets: &mut [PendingGet]) -> FailedRegions {
        let namespace = call.namespace;
        let mut failed_regions = FailedRegions::new();
        let is_found = |get: &&mut PendingGet| matches!(get.state, State::Found { .. });
        if gets.iter_mut().any(|get| is_found(&get))
            && !self.session.is_served()
            && let Err(error) = self.endpoints.ready(call.deadline.at()).await
        {
            for get in gets.iter_mut().filter(is_found) {
                get.state = State::Done(Err(error.clone().into()));
            }
            return failed_regions;
        }
        let mut is_retry = false;
        // The nodes that were late in this call. The hedge policy may stop avoiding them before the next round.
        let mut late = Vec::new();
        loop {
            let deadline = call.deadline.at();
            let mut plan = {
                let mut avoided = self.avoided();
                for node in &late {
                    avoided.entry(*node).or_insert(Trouble::Slow);
                }
                let now = self.session.options.clock.boot();
                let past_deadline = Instant::now() >= deadline;
                let view = self.session.control.view().read();
                plan(namespace, gets, &view, &avoided, self.preference(), now, past_deadline)
            };
            if is_retry {
                self.session.counters.retries.add(plan.frames.len() as u64);
            }
            is_retry = true;
            if plan.runs.is_empty() {
                // A get whose copy the planner rejected may have another copy to try.
                if gets.iter().any(|get| matches!(get.state, State::Found { .. })) {
                    continue;
                }
                return failed_regions;
            }
            let booking = self.backlog.book(std::mem::take(&mut plan.loads));
            let unprepared = self.unprepared(&plan.regions);
            if !unprepared.is_empty() {
                Box::pin(join_all(unprepared.iter().map(|it| self.endpoints.rails.prepare(it, true, deadline)))).await;
            }
            let has_journals = self.session.control.view().read().is_durable(namespace);
            let gets = Mutex::new(&mut *gets);
            let failed = Mutex::new(&mut failed_regions);
            let batch = Batch {
                fetcher: self,
                call,
                has_journals,
                gets,
                failed,
                booking,
                renewing: tokio::sync::Mutex::default(),
            };
            let execution = Execution::new(&batch, &plan);
            let began = Instant::now();
            execution.run().await;
            if !call.is_page {
                self.reports.record(&self.session, &plan, began, deadline);
            }
            for node in execution.into_late_nodes() {
                self.session.control.paths.record_lost_race(node);
                late.push(node);
            }
        }
    }
}
