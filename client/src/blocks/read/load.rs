//! Reads hits into an engine's memory. A part whose lease ends before it has arrived is pinned and read again.
//!
//! The block client calls [`load`]. A block counts as loaded only if all its parts have arrived. A whole block
//! is a single part, which fills all its buffers.

use super::lookup::Finder;
use crate::{
    Buffer, GetError, Key,
    blocks::{
        BlockError, Outcome,
        budget::guard::{Guard, Route, Transferred, slices},
        hits::{hit::Hit, late_pins},
        index::find::Index,
        values::layout::PART_BYTES,
    },
    read::scatter::Scatter,
};
use futures::future::join_all;
use parking_lot::Mutex;
use std::{ops::Range, sync::Arc};

/// The caller's buffers, cut to at most [`PART_BYTES`] each.
pub(crate) struct Targets {
    /// By block. A buffer is absent while it is being filled.
    buffers: Vec<Vec<Option<Buffer>>>,
    /// By block, into how many each of the caller's buffers was cut.
    counts: Vec<Vec<usize>>,
}

impl Targets {
    pub(crate) fn new(blocks: Vec<Vec<Buffer>>) -> Self {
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
        Self { counts: blocks.iter().map(counts).collect(), buffers: blocks.into_iter().map(cut).collect() }
    }

    fn take(&mut self, part: &Part) -> Scatter {
        let places = &mut self.buffers[part.block][part.buffers.clone()];
        Scatter::new(places.iter_mut().filter_map(Option::take)).expect("a part has one read at a time")
    }

    fn give_back(&mut self, part: &Part, buffers: Scatter) {
        for (index, buffer) in part.buffers.clone().zip(buffers.into_buffers()) {
            self.buffers[part.block][index] = Some(buffer);
        }
    }

    pub(crate) fn into_buffers(self) -> Vec<Vec<Buffer>> {
        let join = |(parts, counts): (Vec<Option<Buffer>>, Vec<usize>)| {
            let mut parts = parts.into_iter().flatten();
            counts.into_iter().filter_map(|count| parts.by_ref().take(count).reduce(Buffer::join)).collect()
        };
        self.buffers.into_iter().zip(self.counts).map(join).collect()
    }
}

struct Part {
    /// The index of its block in the job, and its own in the block.
    block: usize,
    number: usize,
    /// The buffers that it fills, among those that [`Targets`] has for its block.
    buffers: Range<usize>,
    bytes: usize,
    hit: Arc<Hit>,
}

impl Part {
    fn key(&self) -> &Key {
        &self.hit.parts[self.number]
    }
}

/// Loads the blocks of `heads`. Those without an entry in `locked` are looked up first.
pub(crate) async fn load(
    guard: &Guard,
    finder: &Finder,
    heads: Vec<Key>,
    locked: Vec<Option<Arc<Hit>>>,
    targets: &mut Targets,
) -> Outcome {
    let mut outcome = Outcome::misses(heads.len());
    if heads.len() != targets.buffers.len() {
        outcome
            .fail(BlockError::Invalid { why: format!("{} keys, but {} blocks", heads.len(), targets.buffers.len()) });
        return outcome;
    }
    let unlocked: Vec<Key> =
        heads.into_iter().zip(&locked).filter(|(_, it)| it.is_none()).map(|(head, _)| head).collect();
    let mut found = finder.find_unlocked(&unlocked, &mut outcome).await.into_iter();
    let mut parts = Vec::new();
    for (block, (buffers, locked)) in targets.buffers.iter().zip(locked).enumerate() {
        let Some(hit) = locked.or_else(|| found.next().flatten()) else { continue };
        let own = parts_of(block, buffers, &hit);
        if outcome.check(check_shape(own.clone().map(|part| part.bytes), &hit)).is_some() {
            outcome.ok[block] = true;
            parts.extend(own);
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

/// Assigns the `buffers` of a block to the parts of its `hit`. A whole block has one part for all of them.
fn parts_of(block: usize, buffers: &[Option<Buffer>], hit: &Arc<Hit>) -> impl Iterator<Item = Part> + Clone {
    let per_part = if hit.manifest.is_none() { buffers.len().max(1) } else { 1 };
    buffers.chunks(per_part).enumerate().map(move |(number, own)| Part {
        block,
        number,
        buffers: number * per_part..(number + 1) * per_part,
        bytes: own.iter().flatten().map(Buffer::len).sum(),
        hit: Arc::clone(hit),
    })
}

/// Checks that the buffers have the sizes of the stored parts. A shorter part would leave stale bytes in the block.
fn check_shape(sizes: impl Iterator<Item = usize> + Clone, hit: &Hit) -> Result<(), BlockError> {
    let kept = hit.kept();
    let stored = hit.parts.iter().filter_map(|part| kept.payload_bytes(part));
    let wanted = sizes.map(|bytes| bytes as u64);
    if stored.clone().eq(wanted.clone()) {
        return Ok(());
    }

    let difference = describe_difference(&stored.collect::<Vec<_>>(), &wanted.collect::<Vec<_>>());
    let why = format!("a block needs buffers of the sizes that it was stored from: {difference}");
    Err(BlockError::Invalid { why })
}

/// Says how two lists of part sizes differ. Their totals alone may be equal.
fn describe_difference(stored: &[u64], wanted: &[u64]) -> String {
    let parts = stored.len();
    if parts > 1
        && parts == wanted.len()
        && let Some(index) = stored.iter().zip(wanted).position(|(stored, wanted)| stored != wanted)
    {
        return format!("{} bytes in fragment {} of {parts}, not {}", stored[index], index + 1, wanted[index]);
    }

    let shape = |sizes: &[u64]| match sizes {
        [bytes] => format!("{bytes} bytes in 1 fragment"),
        _ => format!("{} bytes in {} fragments", sizes.iter().sum::<u64>(), sizes.len()),
    };
    format!("{}, not {}", shape(stored), shape(wanted))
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
        let items = together.iter().map(|(_, part)| (part.key().clone(), targets.take(part))).collect();
        let (kept, _) = &together[0];
        reads.push(kept.get_scattered(items));
    }
    let results = join_all(reads).await;
    let mut lapsed = Vec::new();
    for ((kept, part), (buffers, got)) in parts.into_iter().zip(results.into_iter().flatten()) {
        targets.lock().give_back(&part, buffers);
        if matches!(got, Err(GetError::Corrupt { .. })) {
            guard.discard(part.key().clone(), kept.version(part.key()));
        }
        if kept.is_leased() && matches!(got, Err(GetError::PinOver)) {
            lapsed.push(part);
        } else {
            let was_found = match got {
                // `check_shape` may have seen a length that was not proven yet.
                Ok(Some(got)) if got.len != part.bytes => {
                    Err(BlockError::Invalid { why: format!("a fragment has {} bytes, not {}", got.len, part.bytes) })
                }
                Ok(got) => Ok(got.is_some()),
                Err(error) => Err(guard.explain(error)),
            };
            found.push(PartResult { block: part.block, was_found });
        }
    }
    lapsed
}

#[cfg(test)]
mod tests {
    use super::describe_difference;

    #[test]
    fn the_message_for_wrong_buffers_shows_a_difference_even_if_the_totals_agree() {
        assert_eq!(describe_difference(&[5, 10, 20], &[5, 20, 10]), "10 bytes in fragment 2 of 3, not 20");
        assert_eq!(describe_difference(&[10, 20], &[30]), "30 bytes in 2 fragments, not 30 bytes in 1 fragment");
        assert_eq!(describe_difference(&[30], &[31]), "30 bytes in 1 fragment, not 31 bytes in 1 fragment");
    }
}
