//! Writes the blocks that the cluster does not have yet.

use super::{
    guard::{Guard, Path, slices},
    layout::{Block, MANIFEST_BYTES, Manifest},
    outcome::Outcome,
};
use crate::{failure::Failure, loans::Loans};
use quarry_client::{GetError, Key, Namespace, PutError, PutItem, PutMode};
use std::slice;

/// Stores `blocks`: first their parts, then the manifests of the complete ones. Eviction removes abandoned parts.
pub(super) async fn store(guard: &Guard, namespace: &Namespace, loans: &Loans, blocks: Vec<Block>) -> Outcome {
    let mut outcome = Outcome::misses(blocks.len());
    let heads: Vec<Key> = blocks.iter().map(|block| block.head.clone()).collect();
    let modes = guard.run(Path::Store, 0, Box::pin(write_modes(guard, namespace, &heads))).await.flatten();
    let Some(modes) = outcome.check(modes) else { return outcome };
    outcome.ok.fill(true);
    let (mut parts, mut manifests) = (Vec::new(), Vec::new());
    for (index, (block, mode)) in blocks.into_iter().zip(modes).enumerate() {
        let Some(mode) = mode else { continue };
        let (keys, mode) = match block.new_manifest() {
            None => (vec![block.head], mode),
            Some(manifest) => {
                manifests.push((index, PutItem { key: block.head, bytes: manifest.encode().into(), mode }));
                (manifest.part_keys(), PutMode::Create)
            }
        };
        let item = |(key, part)| (index, PutItem { key, bytes: loans.source(part), mode });
        parts.extend(keys.into_iter().zip(block.parts).map(item));
    }
    write(guard, namespace, parts, &mut outcome).await;
    manifests.retain(|(index, _)| outcome.ok[*index]);
    write(guard, namespace, manifests, &mut outcome).await;
    outcome
}

/// How to write each head: `None` if its block is complete, and `Replace` if its manifest has outlived a part.
async fn write_modes(guard: &Guard, namespace: &Namespace, heads: &[Key]) -> Result<Vec<Option<PutMode>>, Failure> {
    let sizes = sizes_of(guard, namespace, heads).await?;
    let mut modes: Vec<_> = sizes.iter().map(|size| size.is_none().then_some(PutMode::Create)).collect();
    let indices: Vec<usize> = (0..heads.len()).filter(|index| sizes[*index] == Some(MANIFEST_BYTES)).collect();
    let keys: Vec<Key> = indices.iter().map(|index| heads[*index].clone()).collect();
    let (mut owners, mut parts) = (Vec::new(), Vec::new());
    for (index, read) in indices.into_iter().zip(namespace.fresh().get_many(&keys).await) {
        let manifest = match read {
            Ok(value) => value.and_then(|value| Manifest::decode(&value.bytes)),
            Err(GetError::Corrupt { .. }) => None,
            Err(error) => return Err(guard.report_manifest(&heads[index], error)),
        };
        match manifest {
            Some(manifest) => parts.extend(manifest.part_keys()),
            None => modes[index] = Some(PutMode::Replace),
        }
        owners.resize(parts.len(), index);
    }
    for (index, size) in owners.into_iter().zip(sizes_of(guard, namespace, &parts).await?) {
        if size.is_none() {
            modes[index] = Some(PutMode::Replace);
        }
    }
    Ok(modes)
}

async fn sizes_of(guard: &Guard, namespace: &Namespace, keys: &[Key]) -> Result<Vec<Option<u64>>, Failure> {
    let stats = keys.iter().zip(namespace.stat_many(keys).await);
    stats
        .map(|(key, stat)| {
            Ok(stat
                .map_err(|error| guard.report(Path::Lookup, slice::from_ref(key), error))?
                .map(|it| it.payload_bytes))
        })
        .collect()
}

/// Writes values, each with the index of its block. Stops at the first failed slice, so a job loses one budget at most.
async fn write(guard: &Guard, namespace: &Namespace, values: Vec<(usize, PutItem)>, outcome: &mut Outcome) {
    let mut has_failed = false;
    for (kib, slice) in slices(values, |(_, item)| item.bytes.len()) {
        let (blocks, batch): (Vec<usize>, Vec<PutItem>) = slice.into_iter().unzip();
        let mut results = Vec::new().into_iter();
        if !has_failed {
            let written = guard.run(Path::Store, kib, put(guard, namespace, batch)).await;
            results = outcome.check(written).unwrap_or_default().into_iter();
        }
        for block in blocks {
            if results.next().and_then(|result| outcome.check(result)).is_none() {
                (outcome.ok[block], has_failed) = (false, true);
            }
        }
    }
}

async fn put(guard: &Guard, namespace: &Namespace, batch: Vec<PutItem>) -> Vec<Result<(), Failure>> {
    let check = |result| match result {
        // Another engine has stored the block meanwhile.
        Ok(_) | Err(PutError::Exists { .. } | PutError::StaleVersion { .. }) => Ok(()),
        Err(error) => Err(guard.report(Path::Store, &[], error)),
    };
    namespace.put_many(batch).await.into_iter().map(check).collect()
}
