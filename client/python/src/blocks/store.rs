//! Writes the blocks that the cluster does not have yet, and frees the parts that no manifest names.

use super::{
    clear::accepts,
    guard::{Guard, Route, slices},
    layout::{Block, Group, MANIFEST_BYTES, Manifest},
    outcome::Outcome,
};
use crate::{failure::Exception, loans::Loans};
use quarry_client::{GetError, Key, Namespace, PutError, PutItem, PutMode, Stat, Version};
use std::slice;
use tokio::time::Instant;

/// The state of a block's head key.
#[derive(Clone)]
enum Head {
    Complete,
    /// The head is absent, or its block is unusable. Of several writers, `mode` lets one succeed.
    Vacant {
        mode: PutMode,
        /// The parts of the unusable block.
        old_parts: Vec<Key>,
    },
}

/// The result of writing one value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Written {
    Yes,
    No,
    /// Another engine has stored the block meanwhile.
    Preceded,
    /// The put was indeterminate.
    Maybe,
}

/// A block to write.
struct Plan {
    /// Its index in the job.
    index: usize,
    /// The value of its head key.
    head: PutItem,
    parts: Vec<Key>,
    /// The parts of the block that it replaces.
    old_parts: Vec<Key>,
}

/// Stores `blocks`: first their parts, then the heads of the complete ones.
pub(super) async fn store(
    guard: &Guard,
    namespace: &Namespace,
    loans: &Loans,
    blocks: Vec<Block>,
    group: Option<Group>,
) -> Outcome {
    let mut outcome = Outcome::misses(blocks.len());
    let keys: Vec<Key> = blocks.iter().map(|block| block.head.clone()).collect();
    let heads = guard.run(Route::Store, 0, Box::pin(inspect(guard, namespace, &keys, group))).await.flatten();
    let Some(heads) = outcome.check(heads) else { return outcome };
    let mut plans = Vec::new();
    let mut parts = Vec::new();
    for (index, (block, head)) in blocks.into_iter().zip(heads).enumerate() {
        let Head::Vacant { mode, old_parts } = head else {
            outcome.ok[index] = true;
            continue;
        };
        let manifest = block.new_manifest(group);
        let keys = manifest.map_or_else(Vec::new, Manifest::part_keys);
        let mut sources = block.parts.into_iter().map(|part| loans.source(part));
        let bytes = manifest.map_or_else(|| sources.next().expect("a block has a part"), |it| it.encode().into());
        parts.extend(keys.iter().cloned().zip(sources).map(|(key, bytes)| PutItem {
            key,
            bytes,
            mode: PutMode::Create,
        }));
        plans.push(Plan { index, head: PutItem { key: block.head, bytes, mode }, parts: keys, old_parts });
    }

    let mut results = write(guard, namespace, parts, &mut outcome).await.into_iter();
    // `count` consumes all results of a plan, whereas `all` would stop early and misalign the next plan.
    let (complete, incomplete): (Vec<Plan>, Vec<Plan>) = plans
        .into_iter()
        .partition(|plan| results.by_ref().take(plan.parts.len()).filter(|it| *it != Written::Yes).count() == 0);
    let mut unused: Vec<Key> = incomplete.into_iter().flat_map(|plan| plan.parts).collect();
    let results = write(guard, namespace, complete.iter().map(|plan| plan.head.clone()).collect(), &mut outcome).await;
    for (plan, written) in complete.into_iter().zip(results) {
        outcome.ok[plan.index] = matches!(written, Written::Yes | Written::Preceded);
        match written {
            Written::Yes => unused.extend(plan.old_parts),
            Written::No | Written::Preceded => unused.extend(plan.parts),
            Written::Maybe => {}
        }
    }
    if !unused.is_empty() {
        // Eviction removes the parts that this fails to delete.
        drop(guard.run(Route::Store, 0, Box::pin(namespace.delete_many(&unused))).await);
    }
    outcome
}

/// Finds the state of each head. A block is unusable if it has lost a part or needs a silent node, or if its group was
/// cleared.
async fn inspect(
    guard: &Guard,
    namespace: &Namespace,
    keys: &[Key],
    group: Option<Group>,
) -> Result<Vec<Head>, Exception> {
    let mut heads = vec![Head::Vacant { mode: PutMode::Create, old_parts: Vec::new() }; keys.len()];
    let found = read_heads(guard, namespace, keys, &mut heads).await?;
    let manifests: Vec<_> = found.iter().map(|(.., manifest)| *manifest).collect();
    let accepted = accepts(namespace, group, &manifests).await.map_err(|it| guard.report(keys, it))?;
    let parts: Vec<Vec<Key>> = manifests.iter().map(|it| it.map_or_else(Vec::new, Manifest::part_keys)).collect();
    let mut stats = stats(guard, namespace, &parts.concat()).await?.into_iter();
    for (((index, version, _), parts), is_accepted) in found.into_iter().zip(parts).zip(accepted) {
        let is_missing = |stat: &Option<Stat>| !stat.as_ref().is_some_and(|stat| guard.is_reachable(stat));
        let missing = stats.by_ref().take(parts.len()).filter(is_missing).count();
        heads[index] = if is_accepted && missing == 0 { Head::Complete } else { vacant(version, parts) };
    }
    Ok(heads)
}

/// Returns the index and version of each usable head, with its manifest if the block has parts. Enters the unusable
/// ones into `heads`.
async fn read_heads(
    guard: &Guard,
    namespace: &Namespace,
    keys: &[Key],
    heads: &mut [Head],
) -> Result<Vec<(usize, Version, Option<Manifest>)>, Exception> {
    let mut found = Vec::new();
    let mut unread = Vec::new();
    for (index, stat) in stats(guard, namespace, keys).await?.into_iter().enumerate() {
        match stat {
            None => {}
            Some(stat) if !guard.is_reachable(&stat) => heads[index] = vacant(stat.version, Vec::new()),
            Some(stat) if stat.payload_bytes == MANIFEST_BYTES => unread.push((index, stat)),
            Some(stat) => found.push((index, stat.version, None)),
        }
    }
    let manifest_keys: Vec<Key> = unread.iter().map(|(index, _)| keys[*index].clone()).collect();
    for ((index, stat), read) in unread.into_iter().zip(namespace.fresh().get_many(&manifest_keys).await) {
        match read {
            Ok(None) => {}
            Ok(Some(value)) => match Manifest::decode(&value.bytes) {
                Some(manifest) => found.push((index, value.version, Some(manifest))),
                None => heads[index] = vacant(value.version, Vec::new()),
            },
            // The shard may drop the damaged value at any time, so its version is no condition.
            Err(GetError::Corrupt { .. }) => {
                heads[index] = Head::Vacant { mode: PutMode::Replace, old_parts: Vec::new() };
            }
            Err(_) if !guard.is_reachable(&stat) => heads[index] = vacant(stat.version, Vec::new()),
            Err(error) => return Err(guard.report_manifest(&keys[index], error)),
        }
    }
    Ok(found)
}

/// An unusable block, which only a writer that has seen `version` replaces.
const fn vacant(version: Version, old_parts: Vec<Key>) -> Head {
    Head::Vacant { mode: PutMode::Compare(Some(version)), old_parts }
}

async fn stats(guard: &Guard, namespace: &Namespace, keys: &[Key]) -> Result<Vec<Option<Stat>>, Exception> {
    let stats = keys.iter().zip(namespace.stat_many(keys).await);
    stats.map(|(key, stat)| stat.map_err(|error| guard.report(slice::from_ref(key), error))).collect()
}

/// Writes `values`. Stops at the first failed slice, so that a job does not lose a budget for each.
async fn write(guard: &Guard, namespace: &Namespace, values: Vec<PutItem>, outcome: &mut Outcome) -> Vec<Written> {
    let count = values.len();
    let mut written = Vec::new();
    for (kib, slice) in slices(values, |item| item.bytes.len()) {
        let put = async { (Instant::now(), namespace.put_many(slice).await) };
        let Some((began, results)) = outcome.check(guard.run(Route::Store, kib, put).await) else { break };
        let first = written.len();
        let partly = results.iter().any(Result::is_ok);
        for result in results {
            written.push(match result {
                Ok(_) => Written::Yes,
                Err(
                    PutError::Exists { .. }
                    | PutError::StaleVersion { .. }
                    | PutError::CompareFailed { current: Some(_) },
                ) => Written::Preceded,
                Err(error) => {
                    let state =
                        if matches!(error, PutError::Indeterminate { .. }) { Written::Maybe } else { Written::No };
                    let failure = guard.report_put(began, partly, error);
                    outcome.error.get_or_insert(failure);
                    state
                }
            });
        }
        if written[first..].iter().any(|it| matches!(it, Written::No | Written::Maybe)) {
            break;
        }
    }
    written.resize(count, Written::No);
    written
}
