//! Loads: copies pages from the journal into a slab and attests the copies. `own_slab` fences and checks the writes.

use crate::{
    calls::refusals,
    commit::confirm::EntryRefusal,
    copies::{
        own_slab,
        own_slab::{OwnSlab, OwnSlabs, WrittenFrame},
        reads::{PageReader, Requester},
    },
    metrics::Meters,
};
use futures::{StreamExt as _, stream};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{frame::FrameHeader, grant::Purpose, ids::SlotIndex, page::Page};
use std::sync::Arc;
use tokio::time::Instant;

/// Concurrent reads per request.
const PAGES_IN_FLIGHT_MAX: usize = 8;

/// Loads pages into memory. Requests run concurrently, within the reader's budget.
pub(crate) struct Loader {
    reader: Arc<PageReader>,
    slabs: OwnSlabs,
    meters: Arc<Meters>,
}

impl Loader {
    pub(crate) const fn new(reader: Arc<PageReader>, slabs: OwnSlabs, meters: Arc<Meters>) -> Self {
        Self { reader, slabs, meters }
    }

    /// Copies page `i` of the request into slot `i` of its grant.
    ///
    /// # Errors
    /// A refusal of the whole request. No frame is attested.
    pub(crate) async fn load_pages(
        &self,
        request: v1::LoadPagesRequest,
        deadline: Instant,
    ) -> Result<v1::MoveCopiesReply, Refusal> {
        refusals::check_count(request.pages.len())?;
        let grant = self.slabs.verify(&request.grant, Purpose::Load, deadline).await?;
        let pages: Vec<Page> = request.pages.into_iter().map(Page::try_from).collect::<Result<_, _>>()?;
        let headers: Vec<FrameHeader> = pages.iter().map(Page::header).collect();
        own_slab::check_frames(&grant, (0..).map(SlotIndex).zip(&headers))?;

        let slab = self.slabs.arm(grant, deadline)?;
        let loads = stream::iter((0..).zip(pages)).map(|(slot, page)| {
            let slab = &slab;
            async move {
                let loaded = self.load(slab, SlotIndex(slot), &page, deadline).await;
                loaded.inspect_err(|why| tracing::debug!(page = %page.name, %why, "page not loaded")).ok()
            }
        });
        let written = loads.buffered(PAGES_IN_FLIGHT_MAX).collect().await;
        let reply = slab.attest(written)?;
        self.meters.loaded(headers.len() - reply.refused.len(), reply.refused.len());
        Ok(reply)
    }

    async fn load(
        &self,
        slab: &OwnSlab<'_>,
        slot: SlotIndex,
        page: &Page,
        deadline: Instant,
    ) -> Result<WrittenFrame, EntryRefusal> {
        let payload = self.reader.read(&page.name, Requester::Cluster, deadline).await;
        let payload = payload.map_err(|why| EntryRefusal::Unreadable(why.to_string()))?;
        let payload = payload.ok_or(EntryRefusal::NotJournaled)?;
        let header = page.header();
        let mut encoded = vec![0; header.bytes()];
        header.write_to(&mut encoded);
        let mut frame = slab.frame(slot, header);
        frame.write(&encoded).await?;
        frame.write(&payload.bytes).await?;
        frame.finish()
    }
}
