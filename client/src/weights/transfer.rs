//! Moves packs between the caller's slices and the cluster, through a window of registered memory.
//!
//! The packs go in *batches*. Each batch is one call with the client's timeout, in a task that owns only memory of the
//! window. The caller's future alone copies to or from the slices, so dropping it ends all access to them.

use super::{
    error::WeightsError,
    head::Attempt,
    layout::{Layout, PACK_BYTES_MAX},
    model::Model,
    packs::Pack,
    region::Region,
    tensor::Slice,
};
use crate::{
    endpoints::buffers::{Buffer, Buffers},
    error::{CallError, GetError, PutError},
    namespace::Namespace,
    types::{Got, PutItem},
};
use quarry_fabric::{FabricError, Pool};
use quarry_wire::key::Key;
use tokio::{task::JoinSet, time::timeout_at};

/// A batch ends once it has this many bytes, or this many packs.
const BATCH_BYTES: usize = 8 << 20;
const BATCH_PACKS: usize = 1024;
const BATCHES_IN_FLIGHT: usize = 4;
/// Only the pages that batches use take memory.
const WINDOW_BYTES: usize = BATCHES_IN_FLIGHT * (BATCH_BYTES + PACK_BYTES_MAX);

/// For each tensor of a layout, the places of its slices in the caller's list.
type ByTensor = Vec<Vec<usize>>;

fn by_tensor<'a>(layout: &Layout, slices: impl Iterator<Item = (&'a Slice, usize)>) -> Result<ByTensor, WeightsError> {
    let mut places = vec![Vec::new(); layout.tensors().len()];
    for (place, (slice, bytes)) in slices.enumerate() {
        places[layout.index_of(slice, bytes)?].push(place);
    }
    Ok(places)
}

fn batches(packs: Vec<Pack>) -> Vec<Vec<Pack>> {
    let mut batches: Vec<Vec<Pack>> = Vec::new();
    let mut bytes = 0;
    for pack in packs {
        if batches.last().is_none_or(|last| bytes >= BATCH_BYTES || last.len() == BATCH_PACKS) {
            batches.push(Vec::new());
            bytes = 0;
        }
        bytes += pack.bytes();
        batches.last_mut().expect("a batch was just added").push(pack);
    }
    batches
}

/// The result of the next task that ends, if any runs.
async fn next<T: 'static>(tasks: &mut JoinSet<Result<T, WeightsError>>) -> Result<Option<T>, WeightsError> {
    match tasks.join_next().await.transpose() {
        Ok(result) => result.transpose(),
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(CallError::Closed.into()),
    }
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
        let places = by_tensor(layout, sources.iter().map(|(slice, bytes)| (*slice, bytes.len())))?;
        let source = |tensor: usize, tile: &Region| {
            let mut own = places[tensor].iter().map(|place| sources[*place]);
            own.find(|(slice, _)| slice.region.intersection(tile).as_ref() == Some(tile)).ok_or_else(|| {
                let name = &layout.tensors()[tensor].name;
                WeightsError::invalid(format!("rank {rank} lacks the slice of {name:?} that its layout has"))
            })
        };

        let mut puts = JoinSet::new();
        for batch in batches(layout.packs(Some(rank))) {
            if puts.len() == BATCHES_IN_FLIGHT {
                next(&mut puts).await?;
            }
            let buffers = take(&self.namespace, self.window().map_err(PutError::Fabric)?, &batch).await?;
            let mut items = Vec::with_capacity(batch.len());
            for (pack, mut buffer) in batch.iter().zip(buffers) {
                for (tensor, tile) in pack.tensors.clone().zip(buffer.bytes().chunks_exact_mut(pack.tile_bytes())) {
                    let (slice, bytes) = source(tensor, &pack.region)?;
                    pack.region.copy(pack.element_bytes, (&slice.region, bytes), (&pack.region, tile));
                }
                items.push(PutItem::replace(self.keys.pack(attempt, pack), buffer.into_bytes()));
            }
            puts.spawn(Box::pin(put(self.namespace.clone(), items)));
        }
        while next(&mut puts).await?.is_some() {}
        Ok(())
    }

    /// Reads the packs that overlap `targets`, and fills those.
    pub(super) async fn read_packs(
        &self,
        attempt: Attempt,
        layout: &Layout,
        targets: &mut [(&Slice, &mut [u8])],
    ) -> Result<(), WeightsError> {
        let places = by_tensor(layout, targets.iter().map(|(slice, bytes)| (*slice, bytes.len())))?;
        let mut packs = layout.packs(None);
        packs.retain(|pack| {
            let mut wanted = places[pack.tensors.clone()].iter().flatten();
            wanted.any(|place| targets[*place].0.region.overlaps(&pack.region))
        });
        // Neighbours lie on one node. In an order of its own, each reader keeps all links busy, and avoids the others.
        let entropy = &self.session().options.entropy;
        packs.sort_by_cached_key(|_| entropy.bits());

        let mut waiting = batches(packs).into_iter();
        let mut gets = JoinSet::new();
        loop {
            for batch in waiting.by_ref().take(BATCHES_IN_FLIGHT - gets.len()) {
                // The task waits for the window, because only this loop frees the batches that have arrived.
                let (window, namespace) = (self.window().map_err(GetError::Fabric)?.clone(), self.namespace.cached());
                let keys = batch.iter().map(|pack| self.keys.pack(attempt, pack)).collect();
                gets.spawn(Box::pin(get(namespace, window, attempt, keys, batch)));
            }
            let Some(filled) = next(&mut gets).await? else { return Ok(()) };
            for (pack, mut buffer) in filled {
                for (tensor, tile) in pack.tensors.clone().zip(buffer.bytes().chunks_exact(pack.tile_bytes())) {
                    for place in &places[tensor] {
                        let (slice, bytes) = &mut targets[*place];
                        if let Some(part) = slice.region.intersection(&pack.region) {
                            part.copy(pack.element_bytes, (&pack.region, tile), (&slice.region, bytes));
                        }
                    }
                }
            }
        }
    }

    fn window(&self) -> Result<&Buffers, FabricError> {
        if let Some(window) = self.window.get() {
            return Ok(window);
        }
        let pool = Pool::new(WINDOW_BYTES)?;
        Ok(self.window.get_or_init(|| Buffers::new(&self.namespace.shared().endpoints, pool)))
    }
}

/// A buffer for each pack. They are taken at once, so that no batch holds some while it waits for more.
async fn take(namespace: &Namespace, window: &Buffers, batch: &[Pack]) -> Result<Vec<Buffer>, WeightsError> {
    let taken =
        timeout_at(namespace.shared().session.deadline()?, window.take(batch.iter().map(Pack::bytes).sum())).await;
    let taken = taken.map_err(|_| CallError::Deadline { last: "waiting for other transfers of weights".to_owned() })?;
    let mut rest = Some(taken.map_err(GetError::Fabric)?);
    let mut buffers = Vec::with_capacity(batch.len());
    for pack in batch {
        let (own, others) = rest.expect("the buffer has room for all packs").split(pack.bytes());
        buffers.push(own);
        rest = others;
    }
    Ok(buffers)
}

pub(super) async fn put(namespace: Namespace, items: Vec<PutItem>) -> Result<(), WeightsError> {
    Ok(namespace.put_many(items).await.into_iter().try_for_each(|result| result.map(drop))?)
}

async fn get(
    namespace: Namespace,
    window: Buffers,
    attempt: Attempt,
    keys: Vec<Key>,
    batch: Vec<Pack>,
) -> Result<Vec<(Pack, Buffer)>, WeightsError> {
    let buffers = take(&namespace, &window, &batch).await?;
    let results = namespace.get_into_many(keys.into_iter().zip(buffers).collect()).await;
    let check = |(pack, (buffer, result)): (Pack, (Buffer, _))| match present(attempt, result)? {
        Got { len, .. } if len == pack.bytes() => Ok((pack, buffer)),
        _ => Err(WeightsError::Lost { version: attempt.id }),
    };
    batch.into_iter().zip(results).map(check).collect()
}

/// The result of a get of a value that the version must have.
pub(super) fn present<T>(attempt: Attempt, result: Result<Option<T>, GetError>) -> Result<T, WeightsError> {
    match result {
        Ok(Some(value)) => Ok(value),
        Ok(None) | Err(GetError::Lost { .. }) => Err(WeightsError::Lost { version: attempt.id }),
        Err(error) => Err(error.into()),
    }
}
