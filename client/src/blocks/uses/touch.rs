//! Sends touches in the background. A touch that fails or is skipped only worsens the order of eviction.
//!
//! The leaders rank the values of a touch by position, so that eviction takes the last ones first.

use super::prompts::Known;
use crate::{
    Key,
    blocks::{
        BlockError,
        budget::{
            guard::{Guard, Route},
            pieces::{Distinct, PIECE_BLOCKS, PIECE_VALUES},
            window::Window,
        },
        index::find::{Access, Index},
        values::heads::{self, Head},
    },
};
use quarry_wire::manifest::Manifest;
use std::{iter, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::sleep};

/// Unfinished touches. Further ones are skipped.
const TOUCHES_MAX: usize = 256;
/// A touch is in no hurry, and the engine's next job often is.
const TOUCH_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Toucher {
    guard: Arc<Guard>,
    index: Arc<Index>,
    /// Each unfinished touch holds one permit.
    permits: Arc<Semaphore>,
    /// Touches have their own window, so that they delay no job.
    window: Window,
}

impl Toucher {
    pub(super) fn new(guard: Arc<Guard>, index: Arc<Index>) -> Self {
        let window = Window::fixed("touches", PIECE_VALUES, guard.budget);
        Self { guard, index, window, permits: Arc::new(Semaphore::new(TOUCHES_MAX)) }
    }

    /// Starts to touch blocks whose parts are known.
    pub(super) fn start_known(self: &Arc<Self>, blocks: Vec<Known>) {
        let toucher = Arc::clone(self);
        self.spawn(async move { toucher.touch_known(blocks).await });
    }

    /// Starts to touch the blocks of `heads`. It must read their manifests first, to learn the keys of their parts.
    pub(super) fn start_heads(self: &Arc<Self>, heads: Vec<Key>) {
        let toucher = Arc::clone(self);
        self.spawn(async move {
            let with_parts = toucher.touch_heads(&Distinct::of(&heads).keys).await?;
            toucher.touch_known(with_parts).await
        });
    }

    fn spawn(&self, touch: impl Future<Output = Result<(), BlockError>> + Send + 'static) {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { return };
        self.index.namespace.shared().runtime.spawn(async move {
            sleep(TOUCH_DELAY).await;
            if let Err(error) = touch.await {
                tracing::debug!(%error, "blocks not touched");
            }
            drop(permit);
        });
    }

    /// Looks `heads` up, which counts them as used. Returns the blocks that also have parts to touch.
    async fn touch_heads(&self, heads: &[Key]) -> Result<Vec<Known>, BlockError> {
        let Self { guard, index, window, .. } = self;
        let mut with_parts = Vec::new();
        let mut later = heads.len();
        for piece in heads.chunks(PIECE_BLOCKS) {
            later -= piece.len();
            let step = async {
                let values = index.find(piece, later, Access::Inspect).await?.values;
                Ok::<_, BlockError>(heads::read(&index.namespace, piece, values, |it| guard.is_readable(it)).await)
            };
            let found = guard.run(Route::Lookup, window, piece.len(), Box::pin(step)).await??;

            for (head, found) in piece.iter().zip(found) {
                if let Head::Block(_, manifest @ Some(_)) = found {
                    with_parts.push(Known { head: head.clone(), manifest });
                }
            }
        }
        Ok(with_parts)
    }

    /// Touches the head and then the parts of each block, in the order of `blocks`.
    async fn touch_known(&self, blocks: Vec<Known>) -> Result<(), BlockError> {
        let values = |it: Known| iter::once(it.head).chain(it.manifest.into_iter().flat_map(Manifest::part_keys));
        let keys: Vec<Key> = blocks.into_iter().flat_map(values).collect();
        let mut later = keys.len();
        for piece in keys.chunks(PIECE_VALUES) {
            later -= piece.len();
            let step = self.index.find(piece, later, Access::Touch);
            self.guard.run(Route::Lookup, &self.window, piece.len(), step).await??;
        }
        Ok(())
    }
}
