//! Finds out which blocks of a store job need to be written. `job.rs` writes them.

use crate::{
    GetError, Key, PutMode, Version,
    blocks::{
        BlockError,
        budget::{
            guard::{Guard, Route},
            pieces::piece_length,
        },
        index::find::{Access, Index},
        values::heads::{self, Head},
    },
    read::resolve::cache::Resolved,
};
use quarry_wire::manifest::Manifest;

/// Whether a block needs to be written.
pub(super) enum Need {
    Complete(Option<Manifest>),
    /// The head is absent, or its block is unusable. Of several writers, `mode` lets one succeed.
    Vacant {
        mode: PutMode,
        /// The manifest of the unusable block.
        old: Option<Manifest>,
    },
}

/// Inspects the blocks of `keys` piece by piece. `counts` has the number of values of each.
pub(super) async fn inspect(
    guard: &Guard,
    index: &Index,
    keys: &[Key],
    counts: &[usize],
) -> Result<Vec<Need>, BlockError> {
    let mut needs = Vec::with_capacity(keys.len());
    let mut later: usize = counts.iter().sum();
    while needs.len() < keys.len() {
        let first = needs.len();
        let end = first + piece_length(counts[first..].iter().copied());
        let values: usize = counts[first..end].iter().sum();
        later -= values;

        let step = Box::pin(inspect_piece(guard, index, &keys[first..end], later));
        needs.extend(guard.run(Route::Store, &guard.inspections, values, step).await??);
    }
    Ok(needs)
}

/// Finds the blocks that need to be written, and counts the others as used. A block is unusable if it has lost a part or
/// needs a silent node.
async fn inspect_piece(guard: &Guard, index: &Index, keys: &[Key], later: usize) -> Result<Vec<Need>, BlockError> {
    let values = index.find(keys, later, Access::Inspect).await.map_err(|error| guard.report(keys, error))?.values;
    let heads = heads::read(&index.namespace, keys, values, |it| guard.is_reachable(it)).await;
    let mut needs = Vec::with_capacity(keys.len());
    let mut found = Vec::new();
    for (key, head) in keys.iter().zip(heads) {
        let need = match head {
            Head::Absent => Need::Vacant { mode: PutMode::Create, old: None },
            Head::Block(version, manifest) => {
                found.push((needs.len(), version, manifest));
                Need::Complete(manifest)
            }
            Head::Unusable(version) => vacant(version, None),
            // The shard may drop the damaged value at any time, so its version is no condition.
            Head::Failed(_, GetError::Corrupt { .. }) => Need::Vacant { mode: PutMode::Replace, old: None },
            Head::Failed(Some(location), _) if !guard.is_reachable(&location) => vacant(location.version, None),
            Head::Failed(_, error) => return Err(guard.report_manifest(key, error)),
        };
        needs.push(need);
    }
    let parts: Vec<Key> = found.iter().filter_map(|(_, _, manifest)| *manifest).flat_map(Manifest::part_keys).collect();
    let parts = index.find(&parts, later, Access::Inspect).await.map_err(|error| guard.report(keys, error))?.values;
    let mut parts = parts.iter();
    let is_missing = |part: &&Resolved| !matches!(part, Ok(Some(it)) if guard.is_reachable(it));
    for (at, version, manifest) in found {
        let missing = parts.by_ref().take(manifest.map_or(0, Manifest::parts)).filter(is_missing).count();
        if missing > 0 {
            needs[at] = vacant(version, manifest);
        }
    }
    Ok(needs)
}

/// An unusable block, which only a writer that has seen `version` replaces.
const fn vacant(version: Version, old: Option<Manifest>) -> Need {
    Need::Vacant { mode: PutMode::Compare(Some(version)), old }
}
