//! Reads hits into an engine's memory. A part whose lease ends before it has arrived is pinned and read again.
//!
//! The block client calls [`load`]. A block counts as loaded only if all its parts have arrived.

use super::{
    BlockError, Outcome,
    guard::{Guard, Route, Transferred, slices},
    hit::Hit,
    index::Index,
    late_pins,
    layout::{Group, PART_BYTES},
    lookup::Finder,
};
use crate::{Buffer, GetError, Key};
use futures::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;

/// The caller's buffers, cut into the parts of their blocks.
pub(super) struct Targets {
    /// By block. A part is absent while it is being read.
    parts: Vec<Vec<Option<Buffer>>>,
    /// By block, the number of parts of each buffer.
    counts: Vec<Vec<usize>>,
}

impl Targets {
    pub(super) fn new(blocks: Vec<Vec<Buffer>>) -> Self {
        let counts = |block: &Vec<Buffer>| block.iter().map(|buffer| buffer.len().div_ceil(PART_BYTES)).collect();
        let cut = |block: Vec<Buffer>| {
            let mut parts = Vec::with_capacity(block.len());
            for mut rest in block.into_iter().map(Some) {
                while let Some(large) = rest.take_if(|buffer| buffer.len() > PART_BYTES) {
                    let part;
                    (part, rest) = large.split(PART_BYTES);
                    parts.push(Some(part));
                }
                parts.push(rest);
            }
            parts
        };
        Self { counts: blocks.iter().map(counts).collect(), parts: blocks.into_iter().map(cut).collect() }
    }

    pub(super) fn into_buffers(self) -> Vec<Vec<Buffer>> {
        let join = |(parts, counts): (Vec<Option<Buffer>>, Vec<usize>)| {
            let mut parts = parts.into_iter().flatten();
            counts.into_iter().filter_map(|count| parts.by_ref().take(count).reduce(Buffer::join)).collect()
        };
        self.parts.into_iter().zip(self.counts).map(join).collect()
    }
}

struct Part {
    /// The index of its block in the job, and its own in the block.
    block: usize,
    number: usize,
    bytes: usize,
    hit: Arc<Hit>,
}

impl Part {
    fn key(&self) -> &Key {
        &self.hit.parts[self.number]
    }
}

/// Loads the blocks of `heads`. Those without an entry in `locked` are looked up first.
pub(super) async fn load(
    guard: &Guard,
    finder: &Finder,
    heads: Vec<Key>,
    locked: Vec<Option<Arc<Hit>>>,
    targets: &mut Targets,
    group: Option<Group>,
) -> Outcome {
    let mut outcome = Outcome::misses(heads.len());
    if heads.len() != targets.parts.len() {
        outcome.fail(BlockError::Invalid { why: format!("{} keys, but {} blocks", heads.len(), targets.parts.len()) });
        return outcome;
    }
    let unlocked: Vec<Key> =
        heads.into_iter().zip(&locked).filter(|(_, it)| it.is_none()).map(|(head, _)| head).collect();
    let mut found = finder.find_unlocked(&unlocked, group, &mut outcome).await.into_iter();
    let mut parts = Vec::new();
    for (block, (buffers, locked)) in targets.parts.iter().zip(locked).enumerate() {
        let Some(hit) = locked.or_else(|| found.next().flatten()) else { continue };
        let sizes = buffers.iter().flatten().map(Buffer::len);
        if outcome.check(check_shape(sizes.clone(), &hit)).is_some() {
            outcome.ok[block] = true;
            parts.extend(sizes.enumerate().map(|(number, bytes)| Part { block, number, bytes, hit: Arc::clone(&hit) }));
        }
    }
    let mut unread = vec![0_usize; outcome.ok.len()];
    for part in &parts {
        unread[part.block] += 1;
    }
    let targets = Mutex::new(targets);
    let record = |result: Result<Vec<PartResult>, BlockError>| {
        let Some(results) = outcome.check(result) else { return false };
        for PartResult { block, was_found } in results {
            if outcome.check(was_found) == Some(true) {
                unread[block] -= 1;
            }
        }
        true
    };
    let step = |slice| async {
        let result = read_slice(guard, &finder.index, slice, &targets).await;
        Transferred { is_complete: result.iter().all(|part| matches!(part.was_found, Ok(true))), result }
    };
    guard.run_slices(Route::Load, slices(parts, |part| part.bytes), step, record).await;
    for (is_ok, unread) in outcome.ok.iter_mut().zip(unread) {
        *is_ok &= unread == 0;
    }
    outcome
}

/// Checks that the buffers have the sizes of the stored parts. A shorter part would leave stale bytes in the block.
fn check_shape(sizes: impl Iterator<Item = usize> + Clone, hit: &Hit) -> Result<(), BlockError> {
    let kept = hit.kept();
    let stored = hit.parts.iter().filter_map(|part| kept.payload_bytes(part));
    let wanted = sizes.map(|bytes| bytes as u64);
    if stored.clone().eq(wanted.clone()) {
        return Ok(());
    }
    let stored = format!("{} bytes in {} parts", stored.sum::<u64>(), hit.parts.len());
    let wanted = format!("{} bytes in {} parts", wanted.clone().sum::<u64>(), wanted.count());
    let why = format!("a block needs buffers of the sizes that it was stored from: {stored}, not {wanted}");
    Err(BlockError::Invalid { why })
}

/// The result of reading one part.
struct PartResult {
    /// The index of the part's block in the job.
    block: usize,
    was_found: Result<bool, BlockError>,
}

/// Reads `parts`. Those whose lease ends first are pinned and read once more.
async fn read_slice(guard: &Guard, index: &Index, parts: Vec<Part>, targets: &Mutex<&mut Targets>) -> Vec<PartResult> {
    let mut found = Vec::with_capacity(parts.len());
    let lapsed = read(guard, parts, targets, &mut found).await;
    if lapsed.is_empty() {
        return found;
    }
    let mut unpinned: Vec<Arc<Hit>> = lapsed.iter().map(|part| Arc::clone(&part.hit)).collect();
    unpinned.dedup_by_key(|hit| Arc::as_ptr(hit));
    unpinned.retain(|hit| hit.is_leased());
    // No pin is tried while the breaker is open, because each slice would wait for it for its whole budget.
    if guard.check(Route::Lookup).is_ok()
        && let Err(error) = late_pins::pin(index, &unpinned).await
    {
        let error = guard.report(&lapsed[0].hit.parts, error);
        tracing::debug!(%error, "hits not pinned after their lease");
    }
    let (mut lost, pinned): (Vec<Part>, Vec<Part>) = lapsed.into_iter().partition(|part| part.hit.is_leased());
    lost.extend(Box::pin(read(guard, pinned, targets, &mut found)).await);
    found.extend(lost.iter().map(|part| PartResult { block: part.block, was_found: Err(BlockError::Lapsed) }));
    found
}

/// Adds the results of `parts` to `found`, and returns instead those whose lease has ended.
async fn read(
    guard: &Guard,
    parts: Vec<Part>,
    targets: &Mutex<&mut Targets>,
    found: &mut Vec<PartResult>,
) -> Vec<Part> {
    let parts = Vec::from_iter(parts.into_iter().map(|part| (part.hit.kept(), part)));
    let mut reads = Vec::new();
    for together in parts.chunk_by(|(one, _), (next, _)| Arc::ptr_eq(one, next)) {
        let mut targets = targets.lock();
        let mut items = Vec::with_capacity(together.len());
        for (_, part) in together {
            let buffer = targets.parts[part.block][part.number].take().expect("a part has one read at a time");
            items.push((part.key().clone(), buffer));
        }
        let (kept, _) = &together[0];
        reads.push(kept.get_into_many(items));
    }
    let results = join_all(reads).await;
    let mut lapsed = Vec::new();
    for ((kept, part), (buffer, got)) in parts.into_iter().zip(results.into_iter().flatten()) {
        targets.lock().parts[part.block][part.number] = Some(buffer);
        if matches!(got, Err(GetError::Corrupt { .. })) {
            guard.discard(part.key().clone(), kept.version(part.key()));
        }
        if kept.is_leased() && matches!(got, Err(GetError::PinOver)) {
            lapsed.push(part);
        } else {
            let was_found = got.map(|it| it.is_some()).map_err(|error| guard.explain(error));
            found.push(PartResult { block: part.block, was_found });
        }
    }
    lapsed
}
