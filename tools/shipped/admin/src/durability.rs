//! Makes the calls of `raft-admin node` and `raft-admin orphan` about durable values and drains. All are idempotent,
//! and all but the read of a page go to the leader of one group.

use crate::{CallError, members::call_leader, with_channel};
use quarry_cluster::{DIRECTORY, LeaderSearch, Leaders, with_timeout};
use quarry_proto::{
    protocol::Announce,
    rpc::{self, Reply, Rpc},
    v1::{self, decide_orphans_request::Decision, journal_client::JournalClient},
};
use quarry_trust::{Expect, Trust};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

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
        self.call(shard, rpc::evacuate(&v1::EvacuateRequest { shard, node })).await
    }

    /// How far `shard` has moved its `cache` values off `node`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn drain_progress(&self, shard: u32, node: u64) -> Result<v1::DrainProgressReply, CallError> {
        self.call(shard, rpc::drain_progress(&v1::DrainProgressRequest { shard, node, move_disk: false })).await
    }

    /// Has `shard` go on moving values off the disk tier of `node`. Returns `None` if its leader has not started.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn move_disk(&self, shard: u32, node: u64) -> Result<Option<v1::DiskMove>, CallError> {
        let call = rpc::drain_progress(&v1::DrainProgressRequest { shard, node, move_disk: true });
        Ok(self.call(shard, call).await?.disk_move)
    }

    /// Gives up the lost journal of a data node, or reports how far that has got. Such a node has started on an empty
    /// folder, and the directory does not admit it until then.
    ///
    /// # Errors
    /// [`CallError`], which is transient while no such node waits.
    pub async fn forget_disk(&self, message: v1::ForgetDiskRequest) -> Result<v1::ForgetDiskReply, CallError> {
        self.call(DIRECTORY, rpc::forget_disk(&message)).await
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
        let list = rpc::list_orphans(message);
        let orphans = self.call(shard, list).await?.orphans;
        *cursor = orphans.last().and_then(|last| last.id.clone());
        Ok(cursor.is_some().then_some(orphans))
    }

    /// Adopts or discards orphans. Returns one result for each, whose error says why the shard has refused it.
    ///
    /// # Errors
    /// [`CallError`], also for more than [`quarry_wire::limits::ORPHANS_PER_CALL_MAX`] orphans.
    pub async fn decide(
        &self,
        shard: u32,
        decision: Decision,
        orphans: Vec<v1::OrphanId>,
    ) -> Result<Vec<Result<(), String>>, CallError> {
        let message = &v1::DecideOrphansRequest { shard, decision: decision.into(), orphans };
        let decide = rpc::decide_orphans(message);
        let refusals = self.call(shard, decide).await?.refusals;
        // The protocol reports a success as an empty refusal.
        Ok(refusals.into_iter().map(|why| if why.is_empty() { Ok(()) } else { Err(why) }).collect())
    }

    /// Reads `page` from the data node at `address`. Returns `None` unless the bytes have the page's length and CRC.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn read_page(&self, address: &str, page: &v1::Page) -> Result<Option<Vec<u8>>, CallError> {
        let timeout = self.timeout + Duration::from_millis(page.payload_bytes / READ_BYTES_PER_MS_MIN);
        let read = |channel| async move {
            let message = v1::ReadPageRequest { name: page.name.clone(), options: None };
            let message = with_timeout(message, Instant::now() + timeout);
            let mut parts = JournalClient::with_interceptor(channel, Announce).read_page(message).await?.into_inner();
            let mut bytes = Vec::new();
            while let Some(part) = parts.message().await? {
                bytes.extend_from_slice(&part.chunk);
                if part.missing || bytes.len() as u64 > page.payload_bytes {
                    return Ok(None);
                }
            }
            Ok(Some(bytes))
        };
        let bytes = with_channel(&self.trust, Expect::DATA_NODE, address, timeout, read).await?;
        Ok(bytes.filter(|it| it.len() as u64 == page.payload_bytes && crc32c::crc32c(it) == page.payload_crc))
    }

    async fn call<R: Reply>(&self, shard: u32, call: Rpc<R>) -> Result<R, CallError> {
        let search = LeaderSearch::new(BTreeSet::new());
        let until = Instant::now() + self.timeout;
        call_leader(&self.trust, &self.metas, &self.leaders, search, shard, call, until).await
    }
}
