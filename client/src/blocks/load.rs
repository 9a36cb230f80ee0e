//! Reads pinned blocks into an engine's memory.

use super::{
    BlockError, Outcome,
    guard::{Guard, Route, slices},
    keeper::Kept,
    layout::{Group, PART_BYTES},
    locks::Pinned,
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
    pin: Arc<Kept>,
    key: Key,
}

/// Loads the blocks of `heads`. Those without an entry in `locked` are looked up first.
pub(super) async fn load(
    guard: &Guard,
    finder: &Finder,
    heads: Vec<Key>,
    locked: Vec<Option<Pinned>>,
    targets: &mut Targets,
    group: Option<Group>,
) -> Outcome {
    let mut outcome = Outcome::misses(heads.len());
    if heads.len() != targets.parts.len() {
        outcome.fail(BlockError::Invalid { why: format!("{} keys, but {} blocks", heads.len(), targets.parts.len()) });
        return outcome;
    }
    let unlocked: Vec<Key> = heads.into_iter().zip(&locked).filter(|(_, it)| it.is_none()).map(|it| it.0).collect();
    let mut found = finder.find(&unlocked, group, &mut outcome).await.into_iter();
    let mut parts = Vec::new();
    for (block, (buffers, locked)) in targets.parts.iter().zip(locked).enumerate() {
        let Some(pinned) = locked.or_else(|| found.next().flatten()) else { continue };
        let sizes = buffers.iter().flatten().map(Buffer::len);
        if outcome.check(check_shape(sizes.clone(), &pinned)).is_some() {
            outcome.ok[block] = true;
            let part = |(number, (key, bytes))| Part { block, number, bytes, pin: Arc::clone(&pinned.pin), key };
            parts.extend(pinned.parts.iter().cloned().zip(sizes).enumerate().map(part));
        }
    }
    let mut unread = vec![0_usize; outcome.ok.len()];
    parts.iter().for_each(|part| unread[part.block] += 1);
    let targets = Mutex::new(targets);
    let record = |result: Result<Found, BlockError>| {
        let Some(results) = outcome.check(result) else { return false };
        for (block, got) in results {
            unread[block] -= usize::from(outcome.check(got) == Some(true));
        }
        true
    };
    guard.run_slices(Route::Load, slices(parts, |part| part.bytes), |slice| read(guard, slice, &targets), record).await;
    outcome.ok.iter_mut().zip(unread).for_each(|(is_ok, unread)| *is_ok &= unread == 0);
    outcome
}

/// A shorter value would leave stale bytes in the engine's block.
fn check_shape(sizes: impl Iterator<Item = usize> + Clone, pinned: &Pinned) -> Result<(), BlockError> {
    let stored = pinned.parts.iter().filter_map(|part| pinned.pin.payload_bytes(part));
    let wanted = sizes.map(|bytes| bytes as u64);
    if stored.clone().eq(wanted.clone()) {
        return Ok(());
    }
    let stored = format!("{} bytes in {} parts", stored.sum::<u64>(), pinned.parts.len());
    let wanted = format!("{} bytes in {} parts", wanted.clone().sum::<u64>(), wanted.count());
    let why = format!("a block needs buffers of the sizes that it was stored from: {stored}, not {wanted}");
    Err(BlockError::Invalid { why })
}

/// For each part, its block and whether it was found.
type Found = Vec<(usize, Result<bool, GetError>)>;

async fn read(guard: &Guard, parts: Vec<Part>, targets: &Mutex<&mut Targets>) -> Found {
    let mut reads = Vec::new();
    for of_pin in parts.chunk_by(|one, next| Arc::ptr_eq(&one.pin, &next.pin)) {
        let mut targets = targets.lock();
        let lend = |part: &Part| {
            (part.key.clone(), targets.parts[part.block][part.number].take().expect("each part is read once"))
        };
        reads.push(of_pin[0].pin.get_into_many(of_pin.iter().map(lend).collect()));
    }
    let results = join_all(reads).await;
    let mut found = Vec::with_capacity(parts.len());
    for (Part { block, number, pin, key, .. }, (buffer, got)) in parts.iter().zip(results.into_iter().flatten()) {
        targets.lock().parts[*block][*number] = Some(buffer);
        if matches!(got, Err(GetError::Corrupt { .. })) {
            guard.discard(key.clone(), pin.version(key));
        }
        found.push((*block, got.map(|it| it.is_some())));
    }
    found
}
