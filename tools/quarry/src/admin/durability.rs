//! Admin calls about durable values. Each goes to the leader of one shard and is idempotent.

use crate::admin::{
    CallError, Calls,
    members::{call_leader, request},
};
use quarry_cluster::{LeaderSearch, Leaders};
use quarry_proto::v1::{self, decide_orphans_request::Decision, durability_client::DurabilityClient};
use quarry_trust::Trust;
use std::{collections::BTreeSet, future::Future, time::Duration};
use tokio::time::Instant;
use tonic::{Response, Status};

/// Calls shard leaders, and remembers them between calls.
pub struct Durability {
    trust: Trust,
    metas: Vec<String>,
    timeout: Duration,
    leaders: Leaders,
}

impl Durability {
    /// Creates a caller whose calls each end within `timeout`.
    #[must_use]
    pub fn new(trust: Trust, metas: Vec<String>, timeout: Duration) -> Self {
        Self { trust, metas, timeout, leaders: Leaders::default() }
    }

    /// Counts the pages of `shard` on `node`. If the node is drained, the shard also starts to copy them elsewhere.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn evacuate(&self, shard: u32, node: u64) -> Result<v1::EvacuateReply, CallError> {
        self.call(shard, |calls, timeout| async move {
            DurabilityClient::new(calls).evacuate(request(v1::EvacuateRequest { shard, node }, timeout)).await
        })
        .await
    }

    /// Returns the orphans that follow `cursor` by namespace, key and version, and advances it. `None` marks the end.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn next_orphans(
        &self,
        shard: u32,
        cursor: &mut Option<v1::OrphanId>,
    ) -> Result<Option<Vec<v1::Orphan>>, CallError> {
        let message = &v1::ListOrphansRequest { shard, after: cursor.clone() };
        let list = |calls, timeout| async move {
            DurabilityClient::new(calls).list_orphans(request(message.clone(), timeout)).await
        };
        let orphans = self.call(shard, list).await?.orphans;
        *cursor = orphans.last().and_then(|last| last.id.clone());
        Ok(cursor.is_some().then_some(orphans))
    }

    /// Adopts or discards orphans. Returns one refusal for each, which is empty on success.
    ///
    /// # Errors
    /// [`CallError`], also for more than [`quarry_wire::limits::ORPHANS_PER_CALL_MAX`] orphans.
    pub async fn decide(
        &self,
        shard: u32,
        decision: Decision,
        orphans: Vec<v1::OrphanId>,
    ) -> Result<Vec<String>, CallError> {
        let message = &v1::DecideOrphansRequest { shard, decision: decision.into(), orphans };
        let decide = |calls, timeout| async move {
            DurabilityClient::new(calls).decide_orphans(request(message.clone(), timeout)).await
        };
        Ok(self.call(shard, decide).await?.refusals)
    }

    async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        shard: u32,
        run: impl Fn(Calls, Duration) -> F,
    ) -> Result<T, CallError> {
        let search = LeaderSearch::new(BTreeSet::new());
        let until = Instant::now() + self.timeout;
        call_leader(&self.trust, &self.metas, &self.leaders, search, shard, until, run).await
    }
}
