//! Admin calls about durable values and drains. Each goes to the leader of one group and is idempotent.

use crate::admin::{
    CallError, Calls, call,
    members::{call_leader, request},
};
use quarry_cluster::{DIRECTORY, LeaderSearch, Leaders};
use quarry_proto::refusal::Refusal;
use quarry_proto::v1::{
    self, decide_orphans_request::Decision, durability_client::DurabilityClient, journal_client::JournalClient,
};
use quarry_trust::{Expect, Trust};
use std::{
    collections::BTreeSet,
    future::Future,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::Instant;
use tonic::{Code, Response, Status};

/// The slowest transfer of a page that does not time out.
const READ_BYTES_PER_MS_MIN: u64 = 4_000;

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

    /// How far `shard` has moved its `cache` values off `node`. Returns `None` if no leader replied and a meta node runs
    /// a build without this call.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn drain_progress(&self, shard: u32, node: u64) -> Result<Option<v1::DrainProgressReply>, CallError> {
        let has_old_build = &AtomicBool::new(false);
        let progress = |calls, timeout| async move {
            let message = request(v1::DrainProgressRequest { shard, node }, timeout);
            DurabilityClient::new(calls).drain_progress(message).await.map_err(|status| {
                if status.code() != Code::Unimplemented {
                    return status;
                }
                // An older node gives this reply even as a follower, so the search must go on.
                has_old_build.store(true, Ordering::Relaxed);
                Refusal::NotLeader(v1::NotLeader { group: shard, ..Default::default() }).into_status()
            })
        };
        match self.call(shard, progress).await {
            Err(error) if error.is_transient() && has_old_build.load(Ordering::Relaxed) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Admits a data node that waits for its disk, or reports how far that has got.
    ///
    /// # Errors
    /// [`CallError`], which is transient while no such node waits.
    pub async fn forget_disk(&self, message: v1::ForgetDiskRequest) -> Result<v1::ForgetDiskReply, CallError> {
        self.call(DIRECTORY, |calls, timeout| async move {
            DurabilityClient::new(calls).forget_disk(request(message, timeout)).await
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

    /// Reads `page` from the data node at `address`. Returns `None` unless the bytes have the page's length and CRC.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn read_page(&self, address: &str, page: &v1::Page) -> Result<Option<Vec<u8>>, CallError> {
        let timeout = self.timeout + Duration::from_millis(page.payload_bytes / READ_BYTES_PER_MS_MIN);
        let read = |calls| async move {
            let message = request(v1::ReadPageRequest { name: page.name.clone(), options: None }, timeout);
            let mut parts = JournalClient::new(calls).read_page(message).await?.into_inner();
            let mut bytes = Vec::new();
            while let Some(part) = parts.message().await? {
                bytes.extend_from_slice(&part.chunk);
                if part.missing || bytes.len() as u64 > page.payload_bytes {
                    return Ok(Response::new(None));
                }
            }
            Ok(Response::new(Some(bytes)))
        };
        let bytes = call(&self.trust, Expect::DATA_NODE, address, timeout, read).await?;
        Ok(bytes.filter(|it| it.len() as u64 == page.payload_bytes && crc32c::crc32c(it) == page.payload_crc))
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
