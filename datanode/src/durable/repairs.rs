//! Repairs: fetches pages from other holders, journals them under new names and offers them.
//!
//! A shard's leader sends the request. A page's name includes the grant and slot under which it was written, so each
//! copy is named after the repair's grant and its index in the request.
//!
//! The offer decides whether a copy is still needed, so a repair cannot bring back a deleted value. Each repair grant
//! is used once, so a repeated request cannot journal a forgotten name again.

use super::{
    budget::ByteBudget,
    fetch::{self, FetchError, Incoming},
    reporter::Reporter,
};
use crate::{
    calls::refusals,
    cluster::meta_client::Channels,
    journal::{Batch, Journal},
    membership::sync::ClusterSync,
    memory::store::Store,
    metrics::Meters,
};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_wire::{
    ids::{GrantId, Incarnation, NodeId, Ordinal, ShardId, SlotIndex},
    page::{Page, PageName},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout_at},
};

/// Bytes of pages in transit. They occupy the journal's write buffers, most of which must stay free for commits.
const BUDGET_BYTES: u32 = 32 << 20;
/// Concurrent pages per request. They share the journal's syncs.
const PAGES_IN_FLIGHT_MAX: usize = 32;
/// The last `1 / OFFER_SHARE` of a request's time is kept for the sync and the offers.
const OFFER_SHARE: u32 = 4;
/// The number of used grants remembered per shard.
const GRANTS_KEPT: usize = 256;

/// One page to copy.
struct Repair {
    source: NodeId,
    original: Page,
    copy: Page,
}

/// Copies pages from other nodes into this node's journal.
pub(crate) struct Repairer {
    journal: Journal,
    store: Arc<Store>,
    cluster: Arc<ClusterSync>,
    peers: Channels,
    reporter: Arc<Reporter>,
    meters: Arc<Meters>,
    budget: ByteBudget,
    used: Mutex<UsedGrants>,
}

impl Repairer {
    pub(crate) fn new(
        journal: Journal,
        store: Arc<Store>,
        cluster: Arc<ClusterSync>,
        peers: Channels,
        reporter: Arc<Reporter>,
        meters: Arc<Meters>,
    ) -> Self {
        let budget = ByteBudget::new(BUDGET_BYTES);
        let used = Mutex::default();
        Self { journal, store, cluster, peers, reporter, meters, budget, used }
    }

    /// Copies the requested pages, and replies once the shard has answered their offers.
    ///
    /// # Errors
    /// A refusal of the whole request. No page was journaled, unless the refusal is `Indeterminate`.
    pub(crate) async fn repair_pages(
        self: &Arc<Self>,
        request: v1::RepairPagesRequest,
        deadline: Instant,
    ) -> Result<v1::RepairPagesReply, Refusal> {
        let repairs = self.admit(request)?;
        // The task survives a cancelled call, so that every journaled page is offered.
        match timeout_at(deadline, tokio::spawn(Arc::clone(self).run(repairs, deadline))).await {
            Ok(Ok(Some(reply))) => Ok(reply),
            _ => {
                let why = "the repaired pages were not synced and offered before the deadline".to_owned();
                Err(Refusal::Indeterminate(v1::Indeterminate { why }))
            }
        }
    }

    /// Validates a request and marks its grant as used.
    fn admit(&self, request: v1::RepairPagesRequest) -> Result<Vec<Repair>, Refusal> {
        self.store.check_running()?;
        refusals::check_count(request.sources.len())?;
        let grant = convert::grant_id(request.grant)?;
        tracing::Span::current().record("shard", grant.shard.0);
        let current = self.store.journal_incarnation()?;
        if Incarnation::from(required("incarnation", request.incarnation)?) != current {
            return Err(Refusal::StaleIncarnation(v1::StaleIncarnation {
                region: Some(self.store.regions()[0].id.into()),
                expected: Some(current.into()),
                found: request.incarnation,
            }));
        }
        let parse = |(slot, held): (SlotIndex, v1::HeldPage)| {
            let original: Page = required("page", held.page)?.try_into()?;
            let copy = Page { name: PageName { grant, slot, ..original.name.clone() }, content: original.content };
            Ok(Repair { source: NodeId(held.node), original, copy })
        };
        let repairs = (0..).map(SlotIndex).zip(request.sources).map(parse).collect::<Result<_, Refusal>>()?;
        if !self.used.lock().insert(grant) {
            return Err(Refusal::malformed("grant", "a recent repair grant that was not used before", grant));
        }
        Ok(repairs)
    }

    /// Returns `None` if the offers are unanswered at the deadline.
    async fn run(self: Arc<Self>, repairs: Vec<Repair>, deadline: Instant) -> Option<v1::RepairPagesReply> {
        let fetch_deadline = deadline - deadline.saturating_duration_since(Instant::now()) / OFFER_SHARE;
        let copies = stream::iter(0..repairs.len()).map(|index| self.copy(&repairs[index], fetch_deadline));
        let results: Vec<_> = copies.buffered(PAGES_IN_FLIGHT_MAX).collect().await;
        let mut names = Vec::new();
        let mut failed = Vec::new();
        for (Repair { source, original, copy }, result) in repairs.into_iter().zip(results) {
            match result {
                Ok(()) => names.push(copy.name),
                Err(error) => {
                    // The failures of one request usually have the same cause.
                    if failed.is_empty() {
                        tracing::warn!(%source, page = %original.name, %error, "page not repaired");
                    }
                    failed.push(copy.name.slot.0);
                }
            }
        }
        self.meters.repaired(names.len(), failed.len());
        self.reporter.repaired(names, deadline).await.then_some(v1::RepairPagesReply { failed })
    }

    /// Fetches, verifies and journals one page.
    async fn copy(&self, repair: &Repair, deadline: Instant) -> Result<(), FetchError> {
        let page = repair.copy.clone();
        let _permit = self.budget.take(page.content.payload_bytes, deadline).await?;
        let reservation = self.journal.reserve(page.content.payload_bytes, 1)?;
        let begun = timeout_at(deadline, self.begin_fetch(repair, deadline)).await;
        let (mut batch, incoming) = begun.map_err(|_| FetchError::DeadlineExceeded)??;

        // On a full link, all pages of a request may be half done at its deadline. They go on, and are offered late.
        incoming.receive(batch.payload_mut(&page)).await?;
        let batch = spawn_blocking(move || batch.push(page, |_| {}).map(|()| batch)).await??;
        Ok(self.journal.append(batch, &reservation).await?)
    }

    /// Takes a batch for the payload, and requests the page.
    async fn begin_fetch<'a>(
        &self,
        repair: &'a Repair,
        deadline: Instant,
    ) -> Result<(Batch, Incoming<'a>), FetchError> {
        let address = fetch::address(&self.cluster, repair.source, deadline).await?;
        let batch = self.journal.batch(repair.copy.content.payload_bytes, 1).await;
        let incoming = Incoming::request(&self.peers, repair.source, &address, &repair.original, deadline).await?;
        incoming.attestation()?.verify(&self.cluster, deadline).await?;
        Ok((batch, incoming))
    }
}

/// The newest used repair grants of each shard. Older grants count as used.
#[derive(Default)]
struct UsedGrants(BTreeMap<ShardId, BTreeSet<Ordinal>>);

impl UsedGrants {
    /// Marks `grant` as used. Returns false if it may have been used before.
    fn insert(&mut self, grant: GrantId) -> bool {
        let used = self.0.entry(grant.shard).or_default();
        if !used.insert(grant.sequence) {
            return false;
        }
        if used.len() <= GRANTS_KEPT {
            return true;
        }
        // A grant that is older than all remembered ones may have been used and then dropped from the set.
        let oldest = used.pop_first();
        oldest != Some(grant.sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_grant_is_admitted_once_with_bounded_memory() {
        let grant = |number| GrantId { shard: ShardId(1), sequence: Ordinal { number, ..Ordinal::default() } };
        let mut used = UsedGrants::default();
        assert!((0..1000).all(|number| used.insert(grant(number ^ 1))), "requests may overtake each other");
        assert!(!(0..1000).any(|number| used.insert(grant(number))));
        assert_eq!(used.0[&ShardId(1)].len(), GRANTS_KEPT);
    }
}
