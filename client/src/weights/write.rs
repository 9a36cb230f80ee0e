//! Writes the packs of one rank. The client's threads gather their tiles in a window, from which the puts send.

use super::{
    error::WeightsError,
    layout::Layout,
    model::Model,
    packs::Pack,
    slices::Slices,
    tensor::Slice,
    threads::{self, JOB_BYTES},
    window::{Batch, Tasks},
};
use crate::{copiers::Copiers, endpoints::buffers::Buffer, error::PutError, namespace::Namespace, types::PutItem};
use quarry_head::Attempt;
use quarry_wire::limits::{HORIZON_AHEAD, QUARANTINE};
use std::time::Duration;
use tokio::time::Instant;

/// The memory of a deleted version is free again within this time, which may be longer than the client's timeout.
const SPACE_WAIT: Duration = HORIZON_AHEAD.saturating_add(QUARANTINE);

/// The slices of one rank, with their elements.
struct Sources<'a> {
    layout: &'a Layout,
    rank: usize,
    slices: Slices<'a>,
    memory: Vec<&'a [u8]>,
}

impl Model {
    /// Writes the packs of `rank`.
    pub(super) async fn write_packs(
        &self,
        attempt: Attempt,
        layout: &Layout,
        rank: usize,
        sources: &[(&Slice, &[u8])],
    ) -> Result<(), WeightsError> {
        let slices = Slices::check(layout, sources.iter().map(|(slice, bytes)| (*slice, bytes.len())))?;
        let sources = Sources { layout, rank, slices, memory: sources.iter().map(|(_, bytes)| *bytes).collect() };
        let packs = layout.packs(Some(rank));
        if packs.is_empty() {
            return Ok(());
        }

        let mut window = self.window.open(self.namespace.shared(), packs).map_err(PutError::Fabric)?;
        let mut puts = Tasks::new();
        loop {
            while puts.try_next()?.is_some() {}
            let mut round = Vec::new();
            while round.len() < window.round_batches()
                && let Some(batch) = window.next(puts.len() + round.len()).await.map_err(PutError::Fabric)?
            {
                round.push(batch);
            }
            if round.is_empty() && puts.next().await?.is_none() {
                return Ok(());
            }
            sources.gather(self.copiers(), &mut round).await?;
            for batch in round {
                let item = |(pack, buffer): (Pack, Buffer)| {
                    PutItem::replace(self.keys.pack(attempt, pack.numbers), buffer.into_bytes())
                };
                puts.spawn(put(self.namespace.clone(), batch.into_iter().map(item).collect()));
            }
        }
    }
}

impl Sources<'_> {
    /// Fills the buffers of `batches`.
    async fn gather(&self, copiers: &Copiers, batches: &mut [Batch]) -> Result<(), WeightsError> {
        let (mut jobs, mut bytes) = (Vec::new(), 0);
        for (pack, buffer) in batches.iter_mut().flatten() {
            bytes += pack.bytes();
            for (index, part) in buffer.bytes().chunks_mut(JOB_BYTES).enumerate() {
                jobs.push((&*pack, index * JOB_BYTES, part));
            }
        }
        threads::run(copiers, jobs, bytes, |(pack, offset, part)| self.fill(pack, offset, part))
            .await
            .into_iter()
            .collect()
    }

    /// Fills the `part` of `pack` that begins at `offset`.
    fn fill(&self, pack: &Pack, offset: usize, part: &mut [u8]) -> Result<(), WeightsError> {
        let bytes = offset..offset + part.len();
        for tensor in pack.tensors_at(&bytes) {
            let overlap = self.slices.source(pack, tensor).ok_or_else(|| {
                let (rank, name) = (self.rank, &self.layout.tensors()[tensor].name);
                WeightsError::invalid(format!("rank {rank} lacks the slice of {name:?} that its layout has"))
            })?;
            let source = self.memory[overlap.place];
            overlap.for_each_row(&bytes, |row, start| {
                let end = start + row.len();
                part[row].copy_from_slice(&source[start..end]);
            });
        }
        Ok(())
    }
}

/// Repeats the puts that have waited for space. A key has only one content, so any repeat is safe.
pub(super) async fn put(namespace: Namespace, mut items: Vec<PutItem>) -> Result<(), WeightsError> {
    let began = Instant::now();
    while !items.is_empty() {
        let results = namespace.put_many(items.clone()).await;
        let may_wait_for_space = began.elapsed() < SPACE_WAIT;
        let mut waiting = Vec::new();
        for (item, result) in items.into_iter().zip(results) {
            match result {
                Ok(_) => {}
                Err(PutError::NoSpace { retry_after: Some(_), .. }) if may_wait_for_space => waiting.push(item),
                Err(error) => return Err(error.into()),
            }
        }
        items = waiting;
    }
    Ok(())
}
