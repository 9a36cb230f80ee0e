//! Journals the frames of a durable commit.
//!
//! A payload is copied out of the slab once, without the holdings lock, and the CRC is verified on that copy. A writer
//! that changes the slot meanwhile therefore cannot put unverified bytes into the journal (*No partial copies*).
//!
//! The work runs in a task of its own. It survives a cancelled call, so a retry finds it further along and every
//! journaled page is offered.

use super::reporter::Reporter;
use crate::{
    journal::{Batch, Journal, JournalError},
    memory::{holdings::DurableSlab, store::Store},
};
use futures::{StreamExt as _, stream};
use quarry_wire::{
    ids::SlotIndex,
    limits::GRANT_TTL_MAX,
    page::{Page, PageName},
};
use std::{sync::Arc, time::Duration};
use tokio::{task::spawn_blocking, time::timeout};

/// Payload bytes per append. The next chunk is copied while the disk writes this one.
const CHUNK_BYTES: u64 = 4 << 20;
const CHUNKS_IN_FLIGHT_MAX: usize = 4;
/// Larger chunks are copied on a blocking thread.
const INLINE_BYTES_MAX: u64 = 256 << 10;
/// A chunk waits for a buffer for as long as its grant can commit it. The limit bounds the tasks that queue behind a
/// stalled disk.
const BUFFER_TIMEOUT: Duration = GRANT_TTL_MAX;

/// Why a chunk was not journaled.
#[derive(Debug, thiserror::Error)]
enum ChunkError {
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error("the journal's write queue stayed full")]
    Backlog,
    #[error("the claim lost its slots during the copy")]
    ClaimLost,
    #[error("the copy was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

/// Copies frames from memory into the journal. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct PageWriter {
    journal: Journal,
    store: Arc<Store>,
    reporter: Arc<Reporter>,
}

impl PageWriter {
    pub(crate) const fn new(journal: Journal, store: Arc<Store>, reporter: Arc<Reporter>) -> Self {
        Self { journal, store, reporter }
    }

    /// Journals `pages`, whose frame headers were checked. Returns for each page whether it is synced and still held.
    pub(crate) async fn journal(&self, slab: DurableSlab, pages: &[Page]) -> Vec<bool> {
        let ledger = slab.ledger.clone();
        // The ledger lets only one call journal each slot. A repeated or concurrent call waits for that one's result.
        let mut begun = Vec::new();
        for page in pages {
            if ledger.begin(page.name.slot) {
                begun.push(page.clone());
            }
        }
        let chunks = split(begun.into_iter());
        if !chunks.is_empty() {
            tokio::spawn(self.clone().write_chunks(Arc::new(slab), chunks));
        }
        let journaled = ledger.settled(&slots_of(pages)).await;
        let is_held = |page: &Page| self.journal.content(&page.name) == Some(page.content);
        pages.iter().zip(journaled).map(|(page, journaled)| journaled && is_held(page)).collect()
    }

    pub(crate) fn is_disk_hung(&self) -> bool {
        self.journal.is_hung()
    }

    async fn write_chunks(self, slab: Arc<DurableSlab>, chunks: Vec<Vec<Page>>) {
        stream::iter(chunks).for_each_concurrent(CHUNKS_IN_FLIGHT_MAX, |chunk| self.write_chunk(&slab, chunk)).await;
    }

    async fn write_chunk(&self, slab: &Arc<DurableSlab>, pages: Vec<Page>) {
        let slots = slots_of(&pages);
        let attempted = pages.iter().map(|page| page.name.clone()).collect();
        let names = self.append(slab, pages).await.unwrap_or_else(|error| {
            tracing::warn!(grant = %slab.claim.grant.id, pages = slots.len(), %error, "pages not journaled");
            Vec::new()
        });
        slab.ledger.finish(&slots, names.iter().map(|name| name.slot));
        // A failed append may have journaled some pages. The dialogue offers only those that the journal holds.
        self.reporter.journaled(attempted);
    }

    /// Appends the intact pages and waits for the sync. Returns their names.
    async fn append(&self, slab: &Arc<DurableSlab>, pages: Vec<Page>) -> Result<Vec<PageName>, ChunkError> {
        // A closed claim, or one whose writer was silent, has no reservation. Its pages draw from the free space.
        let reservation = slab.reservation.clone().map_or_else(|| self.journal.reserve(0, 0), Ok)?;
        let bytes = pages.iter().map(|page| page.content.payload_bytes).sum();
        let batch = timeout(BUFFER_TIMEOUT, self.journal.batch(bytes, pages.len() as u64)).await;
        let batch = batch.map_err(|_| ChunkError::Backlog)?;
        let source = Arc::clone(slab);
        let copy = move || copy_pages(&source, pages, batch);
        let (batch, names) = if bytes <= INLINE_BYTES_MAX { copy() } else { spawn_blocking(copy).await? };

        // The copy ran without the lock, so a newer grant may have taken the slots meanwhile.
        let claim = self.store.lock().confirmable(slab.claim.grant.id, slab.claim.grant.writer);
        if !claim.is_ok_and(|claim| names.iter().all(|name| claim.slot(name.slot).is_ok())) {
            return Err(ChunkError::ClaimLost);
        }
        if !batch.is_empty() {
            self.journal.append(batch, &reservation).await?;
        }
        Ok(names)
    }
}

/// Copies the payloads into `batch`. Returns it with the names of the pages whose copy has the expected CRC.
fn copy_pages(slab: &DurableSlab, pages: Vec<Page>, mut batch: Batch) -> (Batch, Vec<PageName>) {
    let mut names = Vec::with_capacity(pages.len());
    for page in pages {
        let name = page.name.clone();
        match batch.push_in_pieces(page, |offset, piece| slab.copy_payload(&name, offset, piece)) {
            Ok(()) => names.push(name),
            Err(error) => tracing::warn!(page = %name, %error, "frame not journaled"),
        }
    }
    (batch, names)
}

/// Groups pages into chunks of about [`CHUNK_BYTES`].
fn split(pages: impl Iterator<Item = Page>) -> Vec<Vec<Page>> {
    let mut chunks: Vec<Vec<Page>> = Vec::new();
    let mut bytes = 0;
    for page in pages {
        bytes += page.content.payload_bytes;
        match chunks.last_mut() {
            Some(chunk) if bytes <= CHUNK_BYTES => chunk.push(page),
            _ => {
                bytes = page.content.payload_bytes;
                chunks.push(vec![page]);
            }
        }
    }
    chunks
}

fn slots_of(pages: &[Page]) -> Vec<SlotIndex> {
    pages.iter().map(|page| page.name.slot).collect()
}
