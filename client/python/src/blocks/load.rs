//! Reads pinned blocks into an engine's memory.

use super::{
    guard::{Guard, Route, slices},
    layout::{Block, Group},
    locks::Pinned,
    lookup::Finder,
    outcome::Outcome,
};
use crate::{failure::Exception, memory::Exported, pin::RenewedPin};
use futures::future::join_all;
use quarry_client::{Buffer, GetError, Key};
use std::sync::Arc;

struct Part {
    /// The index of its block in the job.
    block: usize,
    pin: Arc<RenewedPin>,
    key: Key,
    target: Exported,
}

/// Lends memory to the client.
type Lend<'a> = &'a (dyn Fn(Exported) -> Result<Buffer, Exception> + Sync);

/// Loads `blocks`. Those without an entry in `locked` are looked up first.
pub(super) async fn load(
    guard: &Guard,
    finder: &Finder,
    lend: Lend<'_>,
    blocks: Vec<Block>,
    locked: Vec<Option<Pinned>>,
    group: Option<Group>,
) -> Outcome {
    let mut outcome = Outcome::misses(blocks.len());
    let unlocked: Vec<Key> =
        blocks.iter().zip(&locked).filter(|(_, it)| it.is_none()).map(|(it, _)| it.head.clone()).collect();
    let mut found = finder.find(&unlocked, group, &mut outcome).await.into_iter();
    let mut parts = Vec::new();
    for (index, (block, locked)) in blocks.into_iter().zip(locked).enumerate() {
        let Some(pinned) = locked.or_else(|| found.next().flatten()) else { continue };
        if outcome.check(check_shape(&block, &pinned)).is_some() {
            outcome.ok[index] = true;
            let part = |(key, target)| Part { block: index, pin: Arc::clone(&pinned.pin), key, target };
            parts.extend(pinned.parts.iter().cloned().zip(block.parts).map(part));
        }
    }
    let mut is_refused = false;
    for (kib, slice) in slices(parts, |part| part.target.len()) {
        let mut results = Vec::new().into_iter();
        if !is_refused {
            let by_pin = slice.chunk_by(|a, b| Arc::ptr_eq(&a.pin, &b.pin));
            let reads: Vec<_> = by_pin.map(|parts| read(guard, lend, parts)).collect();
            let read = guard.run(Route::Load, kib, join_all(reads)).await;
            is_refused = read.is_err();
            results = outcome.check(read).unwrap_or_default().concat().into_iter();
        }
        for part in slice {
            let is_read = results.next().and_then(|result| outcome.check(result)) == Some(true);
            outcome.ok[part.block] &= is_read;
        }
    }
    outcome
}

/// A shorter value would leave stale bytes in the engine's block.
fn check_shape(block: &Block, pinned: &Pinned) -> Result<(), Exception> {
    let stored = pinned.parts.iter().filter_map(|part| pinned.pin.payload_bytes(part));
    let wanted = block.parts.iter().map(|part| part.len() as u64);
    if stored.clone().eq(wanted.clone()) {
        return Ok(());
    }
    let stored = format!("{} bytes in {} parts", stored.sum::<u64>(), pinned.parts.len());
    let wanted = format!("{} bytes in {} parts", wanted.sum::<u64>(), block.parts.len());
    Err(Exception::invalid(format!(
        "a block needs buffers of the sizes that it was stored from: {stored}, not {wanted}"
    )))
}

/// Reads parts of one pin. Returns for each whether it was found.
async fn read(guard: &Guard, lend: Lend<'_>, parts: &[Part]) -> Vec<Result<bool, Exception>> {
    let batch = parts.iter().map(|part| Ok((part.key.clone(), lend(part.target.clone())?))).collect();
    let results = match batch {
        Ok(batch) => parts[0].pin.get_into_many(batch).await,
        Err(failure) => return vec![Err(failure); parts.len()],
    };
    let report = |Part { key, pin, .. }: &Part, error| {
        if matches!(error, GetError::Corrupt { .. }) {
            guard.discard(key.clone(), pin.version(key));
        }
        Exception::from(error)
    };
    parts.iter().zip(results).map(|(part, (_, got))| Ok(got.map_err(|error| report(part, error))?.is_some())).collect()
}
