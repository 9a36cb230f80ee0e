//! Writes the blocks that the cluster does not have yet, and frees the parts that no manifest names.
//!
//! For each store job of the block client, this file inspects the head keys, writes the missing parts, and then the
//! heads.

use super::{
    BlockError, BlockKey, Outcome,
    clear::accepts,
    guard::{Guard, Route, Transferred, slices},
    heads::{self, Head},
    index::{Access, Index},
    layout::{Group, Values},
    pieces::{PIECE_BLOCKS, piece_length},
    uses::{Known, Uses},
};
use crate::{GetError, Key, Namespace, PutError, PutItem, PutMode, Version, read::resolve::cache::Resolved};
use bytes::Bytes;
use quarry_wire::manifest::Manifest;
use std::{collections::VecDeque, sync::Arc};
use tokio::time::Instant;

/// A job of up to this size opens its slabs while it checks its heads. They stay unused if its blocks exist.
const EAGER_BYTES_MAX: usize = 8 << 20;

/// Whether a block needs to be written.
enum Need {
    Complete(Option<Manifest>),
    /// The head is absent, or its block is unusable. Of several writers, `mode` lets one succeed.
    Vacant {
        mode: PutMode,
        /// The manifest of the unusable block.
        old: Option<Manifest>,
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
    version: Version,
    manifest: Option<Manifest>,
    parts: usize,
    /// The manifest of the block that it replaces.
    old: Option<Manifest>,
}

/// Stores `blocks`: first their parts, then the heads of the complete ones.
pub(super) async fn store(
    guard: &Guard,
    index: &Index,
    uses: &Arc<Uses>,
    blocks: Vec<(BlockKey, Vec<Bytes>)>,
    group: Option<Group>,
) -> Outcome {
    let namespace = &index.namespace;
    let mut outcome = Outcome::misses(blocks.len());
    let Some(_turn) = outcome.check(guard.congestion.turn().await) else { return outcome };
    let keys: Vec<Key> = blocks.iter().map(|(key, _)| key.0.clone()).collect();
    let blocks: Vec<Option<Values>> = blocks
        .into_iter()
        .map(|(key, buffers)| outcome.check(Values::new(key, namespace.next_version(), &buffers, group)))
        .collect();
    let values = || blocks.iter().flatten().flat_map(|block| block.parts.iter().chain([&block.head]));
    if guard.check(Route::Store).is_ok() && values().map(|it| it.bytes.len()).sum::<usize>() <= EAGER_BYTES_MAX {
        namespace.prepare_puts(values());
    }
    let counts = Vec::from_iter(blocks.iter().map(|block| 1 + block.as_ref().map_or(0, |it| it.parts.len())));
    let needs = inspect(guard, index, &keys, &counts, group).await;
    let Some(needs) = outcome.check(needs) else { return outcome };

    let mut plans = Vec::new();
    let mut parts = Vec::new();
    // For each block, `Some` once it is known to exist. The inner option is its manifest, if it has one.
    let mut existing = vec![None; keys.len()];
    for (index, (block, need)) in blocks.into_iter().zip(needs).enumerate() {
        match (block, need) {
            (None, _) => {}
            (Some(_), Need::Complete(manifest)) => {
                outcome.ok[index] = true;
                existing[index] = Some(manifest);
            }
            (Some(Values { head, version, manifest, parts: own }), Need::Vacant { mode, old }) => {
                plans.push(Plan { index, head: PutItem { mode, ..head }, version, manifest, parts: own.len(), old });
                parts.extend(own.into_iter().map(|part| (part, namespace.next_version())));
            }
        }
    }
    namespace.prepare_puts(plans.iter().filter(|plan| plan.manifest.is_some()).map(|plan| &plan.head));
    let mut results = write(guard, namespace, parts, &mut outcome).await.into_iter();
    // `count` consumes all results of a plan, whereas `all` would stop early and misalign the next plan.
    let (complete, incomplete): (Vec<Plan>, Vec<Plan>) = plans
        .into_iter()
        .partition(|plan| results.by_ref().take(plan.parts).filter(|it| *it != Written::Yes).count() == 0);
    let mut unused: Vec<Manifest> = incomplete.into_iter().filter_map(|plan| plan.manifest).collect();
    let heads = complete.iter().map(|plan| (plan.head.clone(), plan.version)).collect();
    let results = write(guard, namespace, heads, &mut outcome).await;
    for (plan, written) in complete.into_iter().zip(results) {
        outcome.ok[plan.index] = matches!(written, Written::Yes | Written::Preceded);
        existing[plan.index] = if written == Written::Yes { Some(plan.manifest) } else { None };
        // The parts of the losing manifest are deleted. After an indeterminate put, either one may be current.
        unused.extend(match written {
            Written::Yes => plan.old,
            Written::No | Written::Preceded => plan.manifest,
            Written::Maybe => None,
        });
    }
    let stored = keys.iter().zip(existing).filter_map(|(head, it)| Some(Known { head: head.clone(), manifest: it? }));
    uses.stored(&keys, stored.collect());
    delete_parts(guard, namespace, unused).await;
    outcome
}

/// Stops at the first failure. Eviction removes the parts that remain.
async fn delete_parts(guard: &Guard, namespace: &Namespace, unused: Vec<Manifest>) {
    let parts: Vec<Key> = unused.into_iter().flat_map(Manifest::part_keys).collect();
    for piece in parts.chunks(PIECE_BLOCKS) {
        // A delete takes no room, because it opens no breaker and would hold up other stores during an outage.
        let deleted = guard.run(Route::Store, &guard.inspections, 0, Box::pin(namespace.delete_many(piece))).await;
        if !deleted.is_ok_and(|results| results.iter().all(Result::is_ok)) {
            return;
        }
    }
}

/// Inspects the blocks of `keys` piece by piece. `counts` has the number of values of each.
async fn inspect(
    guard: &Guard,
    index: &Index,
    keys: &[Key],
    counts: &[usize],
    group: Option<Group>,
) -> Result<Vec<Need>, BlockError> {
    let mut needs = Vec::with_capacity(keys.len());
    let mut later: usize = counts.iter().sum();
    while needs.len() < keys.len() {
        let first = needs.len();
        let end = first + piece_length(counts[first..].iter().copied());
        let values: usize = counts[first..end].iter().sum();
        later -= values;

        let step = Box::pin(inspect_piece(guard, index, &keys[first..end], later, group));
        needs.extend(guard.run(Route::Store, &guard.inspections, values, step).await??);
    }
    Ok(needs)
}

/// Finds the blocks that need to be written, and counts the others as used. A block is unusable if it has lost a part or
/// needs a silent node, or if its group was cleared.
async fn inspect_piece(
    guard: &Guard,
    index: &Index,
    keys: &[Key],
    later: usize,
    group: Option<Group>,
) -> Result<Vec<Need>, BlockError> {
    let values = index.find(keys, later, Access::Inspect).await.map_err(|error| guard.report(keys, error))?.values;
    let heads = heads::read(&index.namespace, keys, values, |it| guard.is_reachable(it)).await;
    let mut needs = Vec::with_capacity(keys.len());
    let mut found = Vec::new();
    let mut manifests = Vec::new();
    for (key, head) in keys.iter().zip(heads) {
        let need = match head {
            Head::Absent => Need::Vacant { mode: PutMode::Create, old: None },
            Head::Block(version, manifest) => {
                found.push((needs.len(), version));
                manifests.push(manifest);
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
    let accepted = accepts(&index.namespace, group, &manifests).await.map_err(|error| guard.report(keys, error))?;
    let parts: Vec<Key> = manifests.iter().copied().flatten().flat_map(Manifest::part_keys).collect();
    let parts = index.find(&parts, later, Access::Inspect).await.map_err(|error| guard.report(keys, error))?.values;
    let mut parts = parts.iter();
    let is_missing = |part: &&Resolved| !matches!(part, Ok(Some(it)) if guard.is_reachable(it));
    for (((at, version), manifest), is_accepted) in found.into_iter().zip(manifests).zip(accepted) {
        let missing = parts.by_ref().take(manifest.map_or(0, Manifest::parts)).filter(is_missing).count();
        if !is_accepted || missing > 0 {
            needs[at] = vacant(version, manifest);
        }
    }
    Ok(needs)
}

/// An unusable block, which only a writer that has seen `version` replaces.
const fn vacant(version: Version, old: Option<Manifest>) -> Need {
    Need::Vacant { mode: PutMode::Compare(Some(version)), old }
}

/// Writes `values`. Stops at the first failed slice, so that a job does not lose a budget for each.
async fn write(
    guard: &Guard,
    namespace: &Namespace,
    values: Vec<(PutItem, Version)>,
    outcome: &mut Outcome,
) -> Vec<Written> {
    let count = values.len();
    let mut written = Vec::new();
    let mut rest = VecDeque::from(values);
    while !rest.is_empty() {
        // On congested links, the time of each slice decides the size of the next.
        let length = guard.congestion.slice_kib().map_or(rest.len(), |kib| leading_within(&rest, kib << 10));
        if !write_slices(guard, namespace, rest.drain(..length).collect(), &mut written, outcome).await {
            break;
        }
    }
    written.resize(count, Written::No);
    written
}

/// The number of leading values that have at most `bytes` together, but at least one.
fn leading_within(values: &VecDeque<(PutItem, Version)>, bytes: usize) -> usize {
    let mut total = 0;
    let fitting = values.iter().take_while(|(item, _)| {
        total += item.bytes.len();
        total <= bytes
    });
    fitting.count().max(1)
}

/// Appends the results of `values` to `written`. Returns whether all slices have succeeded.
async fn write_slices(
    guard: &Guard,
    namespace: &Namespace,
    values: Vec<(PutItem, Version)>,
    written: &mut Vec<Written>,
    outcome: &mut Outcome,
) -> bool {
    let put = |slice| write_slice(guard, namespace, slice);
    let slices = slices(values, |(item, _)| item.bytes.len());
    let mut lengths = Vec::from_iter(slices.iter().map(|slice| slice.parts.len())).into_iter();
    let mut has_succeeded = true;
    let record = |result: Result<(Vec<Written>, Option<BlockError>), BlockError>| {
        let length = lengths.next().expect("each slice has one result");
        let (results, failure) = result.unwrap_or_else(|error| (vec![Written::No; length], Some(error)));
        written.extend(results);
        if let Some(failure) = failure {
            outcome.fail(failure);
            has_succeeded = false;
        }
        has_succeeded
    };
    guard.run_slices(Route::Store, slices, put, record).await;
    has_succeeded
}

/// Returns one result per value, and the first error.
async fn write_slice(
    guard: &Guard,
    namespace: &Namespace,
    values: Vec<(PutItem, Version)>,
) -> Transferred<(Vec<Written>, Option<BlockError>)> {
    let began = Instant::now();
    let failed_before = guard.failed_transfers();
    let kib = values.iter().map(|(item, _)| item.bytes.len()).sum::<usize>() >> 10;
    let results = namespace.put_versions(values).await;
    let partly = results.iter().any(Result::is_ok);

    let mut written = Vec::with_capacity(results.len());
    let mut failure = None;
    for result in results {
        written.push(match result {
            Ok(_) => Written::Yes,
            Err(
                PutError::Exists { .. } | PutError::StaleVersion { .. } | PutError::CompareFailed { current: Some(_) },
            ) => Written::Preceded,
            Err(error) => {
                let state = if matches!(error, PutError::Indeterminate { .. }) { Written::Maybe } else { Written::No };
                let reported = guard.report_put(began, partly, error);
                failure.get_or_insert(reported);
                state
            }
        });
    }

    if failure.is_none() {
        guard.congestion.record_success(kib, began.elapsed());
    } else if guard.failed_transfers() > failed_before {
        guard.congestion.record_failure(began.elapsed());
    }
    Transferred { is_complete: failure.is_none(), result: (written, failure) }
}
