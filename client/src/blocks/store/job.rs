//! Writes the blocks that the cluster does not have yet, and frees the parts that no manifest names.
//!
//! A store job inspects its head keys (`inspect.rs`), writes the missing parts, and then the heads. If a lookup has just
//! missed its blocks, a small job of whole blocks writes first, and inspects only the heads that turn out to exist.

use super::{
    inspect::{Need, inspect},
    write::{Written, write},
};
use crate::{
    Key, Namespace, PutMode,
    blocks::{
        BlockError, Outcome,
        budget::{
            guard::{Guard, Route},
            pieces::PIECE_BLOCKS,
        },
        index::find::Index,
        uses::{prompts::Known, tracker::Uses},
        values::layout::{Values, whole_bytes_limit},
    },
    write::Put,
};
use bytes::Bytes;
use quarry_wire::manifest::Manifest;

/// A job of up to this size starts before it knows that its blocks are missing. That wastes its slots if they exist.
const EAGER_BYTES_MAX: usize = 8 << 20;

/// A block that may need to be written.
struct Block {
    /// Its position in the job.
    position: usize,
    values: Values,
    /// The manifest of the block that it replaces.
    old: Option<Manifest>,
}

/// The progress of one store job.
struct Job<'a> {
    guard: &'a Guard,
    index: &'a Index,
    outcome: Outcome,
    /// By position, the blocks that are known to exist.
    known: Vec<Option<Known>>,
    /// The manifests whose parts no head names.
    unused: Vec<Manifest>,
}

/// Stores `blocks`. Only a timeout reveals congested links, so the job that meets it goes on in small slices. Otherwise
/// engines that start together would all time out together, and store nothing.
pub(crate) async fn store(guard: &Guard, index: &Index, uses: &Uses, blocks: Vec<(Key, Vec<Bytes>)>) -> Outcome {
    let was_congested = guard.congestion.limit_kib().is_some();
    let written_before = guard.written_bytes();
    let first = Box::pin(attempt(guard, index, uses, &blocks)).await;
    if was_congested || first.error.is_none() || !guard.is_only_congested(written_before) {
        return first;
    }
    let mut second = Box::pin(attempt(guard, index, uses, &blocks)).await;
    for (ok, was_stored) in second.ok.iter_mut().zip(first.ok) {
        *ok |= was_stored;
    }
    second
}

/// Writes the parts of the missing blocks, and then the heads of the complete ones.
async fn attempt(guard: &Guard, index: &Index, uses: &Uses, blocks: &[(Key, Vec<Bytes>)]) -> Outcome {
    let mut outcome = Outcome::misses(blocks.len());
    let Some(_turn) = outcome.check(guard.congestion.turn().await) else { return outcome };
    let keys: Vec<Key> = blocks.iter().map(|(key, _)| key.clone()).collect();
    let mut job = Job { guard, index, outcome, known: vec![None; keys.len()], unused: Vec::new() };
    let blocks = job.lay_out(blocks);

    let bytes: usize = blocks.iter().flat_map(|block| block.values.lengths()).map(|(_, bytes)| bytes).sum();
    let is_eager = bytes <= EAGER_BYTES_MAX && guard.check(Route::Store).is_ok();
    // A miss says little about a manifest, which usually outlives its parts.
    let are_whole = blocks.iter().all(|block| block.values.manifest.is_none());
    let missing = if is_eager && are_whole && uses.has_just_missed(&keys) {
        Ok(job.create(blocks).await)
    } else {
        if is_eager {
            index.namespace.prepare_puts(blocks.iter().flat_map(|block| block.values.lengths()));
        }
        job.select_missing(blocks).await
    };
    let Some(missing) = job.outcome.check(missing) else { return job.outcome };
    let complete = job.write_parts(missing).await;
    job.write_heads(complete).await;

    uses.stored(&keys, job.known.into_iter().flatten().collect());
    delete_parts(guard, &index.namespace, job.unused).await;
    job.outcome
}

impl Job<'_> {
    /// Turns the valid blocks into values.
    fn lay_out(&mut self, blocks: &[(Key, Vec<Bytes>)]) -> Vec<Block> {
        let namespace = &self.index.namespace;
        let region_bytes = namespace.shared().session.control.view().read().region_bytes_min();
        let limit = whole_bytes_limit(region_bytes.unwrap_or(0), self.guard.congestion.limit_kib());
        let mut valid = Vec::with_capacity(blocks.len());
        for (position, (key, buffers)) in blocks.iter().cloned().enumerate() {
            let values = Values::new(key, namespace.next_version(), buffers, limit);
            valid.extend(self.outcome.check(values).map(|values| Block { position, values, old: None }));
        }
        valid
    }

    /// Writes whole blocks without inspecting them first. Returns those whose key turns out to hold an unusable block.
    async fn create(&mut self, blocks: Vec<Block>) -> Vec<Block> {
        let preceded = self.write_heads(blocks).await;
        // These blocks have just missed, so a taken key does not show that they can be loaded.
        for block in &preceded {
            self.outcome.ok[block.position] = false;
        }
        let missing = self.select_missing(preceded).await;

        let mut unusable = Vec::new();
        for mut block in self.outcome.check(missing).unwrap_or_default() {
            if block.values.head.mode == PutMode::Create {
                // A head that exists but was not found is on a disk tier, and would refuse a second write too.
                self.outcome.ok[block.position] = true;
            } else {
                block.values.head.version = self.index.namespace.next_version();
                unusable.push(block);
            }
        }
        unusable
    }

    /// Returns the blocks that need to be written, each with the condition for its head. The others count as stored.
    async fn select_missing(&mut self, blocks: Vec<Block>) -> Result<Vec<Block>, BlockError> {
        let keys = Vec::from_iter(blocks.iter().map(|block| block.values.head.key.clone()));
        let counts = Vec::from_iter(blocks.iter().map(|block| 1 + block.values.parts.len()));
        let needs = inspect(self.guard, self.index, &keys, &counts).await?;
        let mut missing = Vec::new();
        for (mut block, need) in blocks.into_iter().zip(needs) {
            match need {
                Need::Complete(manifest) => {
                    self.outcome.ok[block.position] = true;
                    self.known[block.position] = Some(Known { head: block.values.head.key, manifest });
                }
                Need::Vacant { mode, old } => {
                    block.values.head.mode = mode;
                    missing.push(Block { old, ..block });
                }
            }
        }
        Ok(missing)
    }

    /// Returns the blocks that have all their parts afterwards.
    async fn write_parts(&mut self, blocks: Vec<Block>) -> Vec<Block> {
        let namespace = &self.index.namespace;
        let mut parts = Vec::new();
        let mut manifests = Vec::new();
        for Block { values, .. } in blocks.iter().filter(|block| block.values.manifest.is_some()) {
            parts.extend(values.parts.iter().map(|part| Put::new(part.clone(), namespace.next_version())));
            manifests.push((&values.head.key, values.head.payload.len()));
        }
        namespace.prepare_puts(manifests.into_iter());
        let mut results = write(self.guard, namespace, parts, &mut self.outcome).await.into_iter();

        let mut complete = Vec::with_capacity(blocks.len());
        for block in blocks {
            // `count` consumes all results of a block, whereas `all` would stop early and misalign the next one.
            if results.by_ref().take(block.values.parts.len()).filter(|it| *it != Written::Yes).count() == 0 {
                complete.push(block);
            } else {
                self.unused.extend(block.values.manifest);
            }
        }
        complete
    }

    /// Returns the blocks whose key another writer has taken. They count as stored.
    async fn write_heads(&mut self, blocks: Vec<Block>) -> Vec<Block> {
        let heads = blocks.iter().map(|block| block.values.head.clone()).collect();
        let results = write(self.guard, &self.index.namespace, heads, &mut self.outcome).await;
        let mut preceded = Vec::new();
        for (block, written) in blocks.into_iter().zip(results) {
            let manifest = block.values.manifest;
            self.outcome.ok[block.position] = matches!(written, Written::Yes | Written::Preceded);
            match written {
                Written::Yes => {
                    self.unused.extend(block.old);
                    self.known[block.position] = Some(Known { head: block.values.head.key, manifest });
                }
                Written::No => self.unused.extend(manifest),
                Written::Preceded => {
                    self.unused.extend(manifest);
                    preceded.push(block);
                }
                // Either manifest may be current, so both keep their parts.
                Written::Maybe => {}
            }
        }
        preceded
    }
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
