//! Reads the packs that the caller's slices overlap, and fills those on the client's threads.
//!
//! A pack on a data node of this host goes from the node's memory straight to the slices, and is verified on the way. Gets
//! bring the others into a window, from where their verified bytes are copied. They also replace a local copy that has
//! failed, and so overwrite whatever that has left in the slices.

use super::{
    error::WeightsError,
    index::PackIndex,
    layout::Layout,
    model::Model,
    packs::Pack,
    slices::{Overlap, Slices},
    tensor::Slice,
    threads::{self, JOB_BYTES},
    window::{self, Batch, Tasks},
};
use crate::{
    copiers::Copiers, endpoints::buffers::Buffer, error::GetError, namespace::Namespace, read::local_copy::LocalCopy,
    session::calls, types::Got,
};
use quarry_fabric::{TargetWriter, Targets};
use quarry_head::Attempt;
use quarry_wire::key::Key;
use tokio::time::Instant;

/// A lookup of local copies runs while the packs of the previous one are copied. Only the first is waited for, so it is
/// small. The later ones double, up to a size that a slow client still copies within their lease.
const LOOKUP_BYTES_MIN: usize = 64 << 20;
const LOOKUP_BYTES_MAX: usize = 512 << 20;

/// The packs of one lookup, and the local copy of each that has one. There is no list of copies after a failure.
type Lookup = (Vec<Pack>, Option<Vec<Option<LocalCopy>>>);

/// The slices of one read, with their memory.
struct Destination<'a> {
    slices: Slices<'a>,
    memory: Targets<'a>,
}

impl Model {
    /// Reads the packs that overlap `targets`, and fills those.
    pub(super) async fn read_packs(
        &self,
        attempt: Attempt,
        layout: &Layout,
        index: &PackIndex,
        targets: Vec<(&Slice, &mut [u8])>,
    ) -> Result<(), WeightsError> {
        let slices = Slices::check(layout, targets.iter().map(|(slice, bytes)| (*slice, bytes.len())))?;
        let mut packs = index.packs(layout, slices.regions());
        // Neighbours lie on one node. In an order of its own, each reader keeps all links busy, and avoids the others.
        let entropy = &self.session().options.entropy;
        packs.sort_by_cached_key(|_| entropy.bits());

        let destination = Destination { slices, memory: targets.into_iter().map(|(_, bytes)| bytes).collect() };
        if !packs.is_empty() && self.namespace.shared().endpoints.has_local_node(window::bytes(&packs)) {
            packs = self.read_local(attempt, packs, &destination).await?;
        }
        if packs.is_empty() { Ok(()) } else { self.read_through_window(attempt, packs, &destination).await }
    }

    /// Reads the packs that have a good copy on this host. Returns the others.
    async fn read_local(
        &self,
        attempt: Attempt,
        packs: Vec<Pack>,
        destination: &Destination<'_>,
    ) -> Result<Vec<Pack>, WeightsError> {
        let (mut waiting, mut others) = (packs.into_iter(), Vec::new());
        let mut lookups = Tasks::new();
        let mut bytes = LOOKUP_BYTES_MIN;
        self.start_lookup(&mut lookups, attempt, window::next_batch(&mut waiting, bytes));
        while let Some((packs, copies)) = lookups.next().await? {
            let Some(copies) = copies else {
                others.extend(packs);
                break;
            };
            bytes = LOOKUP_BYTES_MAX.min(2 * bytes);
            self.start_lookup(&mut lookups, attempt, window::next_batch(&mut waiting, bytes));
            let mut local = Vec::new();
            for (pack, copy) in packs.into_iter().zip(copies) {
                match copy {
                    Some(copy) => local.push((pack, copy)),
                    None => others.push(pack),
                }
            }
            others.extend(self.copy_local(local, destination).await);
        }
        others.extend(waiting);
        Ok(others)
    }

    fn start_lookup(&self, lookups: &mut Tasks<Lookup>, attempt: Attempt, packs: Option<Vec<Pack>>) {
        let Some(packs) = packs else { return };
        let wanted = packs.iter().map(|pack| (self.keys.pack(attempt, pack.numbers), pack.bytes())).collect();
        let namespace = self.namespace.clone();
        lookups.spawn(async move {
            let shared = namespace.shared();
            let find = shared.reader.find_local(namespace.info().id, wanted);
            Ok((packs, calls::call(&shared.session, "get_local", find).await))
        });
    }

    /// Returns the packs whose copies have failed.
    async fn copy_local(&self, copies: Vec<(Pack, LocalCopy)>, destination: &Destination<'_>) -> Vec<Pack> {
        let (reader, began) = (&self.namespace.shared().reader, Instant::now());
        let bytes = copies.iter().map(|(pack, _)| pack.bytes()).sum();
        let read = |(pack, copy): (Pack, LocalCopy)| {
            let overlaps = destination.slices.overlaps(&pack, &(0..pack.bytes()));
            let read = destination
                .memory
                .fill(|writer| reader.read_local(copy, |offset, part| write_part(writer, &overlaps, offset, part)));
            (pack, read)
        };
        let reads = threads::run(self.copiers(), copies, bytes, read).await;
        reader.record_local(reads.iter().map(|(_, read)| read), began.elapsed());
        reads.into_iter().filter(|(_, read)| !read.is_verified()).map(|(pack, _)| pack).collect()
    }

    async fn read_through_window(
        &self,
        attempt: Attempt,
        packs: Vec<Pack>,
        destination: &Destination<'_>,
    ) -> Result<(), WeightsError> {
        let mut window = self.window.open(self.namespace.shared(), packs).map_err(GetError::Fabric)?;
        let mut gets = Tasks::new();
        loop {
            while let Some(batch) = window.next(gets.len()).await.map_err(GetError::Fabric)? {
                let keys = batch.iter().map(|(pack, _)| self.keys.pack(attempt, pack.numbers)).collect();
                gets.spawn(get(self.namespace.cached(), attempt, keys, batch));
            }
            let Some(first) = gets.next().await? else {
                return Ok(());
            };
            let mut round = vec![first];
            while round.len() < window.round_batches()
                && let Some(batch) = gets.try_next()?
            {
                round.push(batch);
            }
            destination.scatter(self.copiers(), &mut round).await;
        }
    }
}

impl Destination<'_> {
    /// Copies the buffers of `batches` to the slices.
    async fn scatter(&self, copiers: &Copiers, batches: &mut [Batch]) {
        let (mut jobs, mut bytes) = (Vec::new(), 0);
        for (pack, buffer) in batches.iter_mut().flatten() {
            bytes += pack.bytes();
            for (index, part) in buffer.bytes().chunks(JOB_BYTES).enumerate() {
                jobs.push((&*pack, index * JOB_BYTES, part));
            }
        }
        let copy = |(pack, offset, part): (&Pack, usize, &[u8])| {
            let overlaps = self.slices.overlaps(pack, &(offset..offset + part.len()));
            self.memory.fill(|writer| write_part(writer, &overlaps, offset, part));
        };
        threads::run(copiers, jobs, bytes, copy).await;
    }
}

/// Copies the `part` of a pack that begins at `offset` to the slices that overlap it.
fn write_part(writer: &TargetWriter<'_>, overlaps: &[Overlap], offset: usize, part: &[u8]) {
    let bytes = offset..offset + part.len();
    let first = overlaps.partition_point(|overlap| overlap.tile.end <= bytes.start);
    for overlap in overlaps[first..].iter().take_while(|overlap| overlap.tile.start < bytes.end) {
        overlap.for_each_row(&bytes, |row, start| writer.write(overlap.place, start, &part[row]));
    }
}

async fn get(namespace: Namespace, attempt: Attempt, keys: Vec<Key>, batch: Batch) -> Result<Batch, WeightsError> {
    let (packs, buffers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
    let results = namespace.get_into_many(keys.into_iter().zip(buffers).collect()).await;
    let check = |(pack, (buffer, result)): (Pack, (Buffer, _))| match present(attempt, result)? {
        Got { len, .. } if len == pack.bytes() => Ok((pack, buffer)),
        _ => Err(WeightsError::Lost { version: attempt.id }),
    };
    packs.into_iter().zip(results).map(check).collect()
}

/// The result of a get of a value that the version must have.
pub(super) fn present<T>(attempt: Attempt, result: Result<Option<T>, GetError>) -> Result<T, WeightsError> {
    match result {
        Ok(Some(value)) => Ok(value),
        Ok(None) | Err(GetError::Lost { .. }) => Err(WeightsError::Lost { version: attempt.id }),
        Err(error) => Err(error.into()),
    }
}
