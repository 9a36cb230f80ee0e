//! Tells eviction which blocks were used, and in which order.
//!
//! A block is useless without those before it, but the tail of a prompt is stored after its head was read. So the client
//! remembers each lookup that ended in a miss. When the missing blocks are stored, it touches the whole prompt in order.
//!
//! The same record tells a store that its blocks have just missed, so that it need not look for them again.

use super::{
    BlockError,
    guard::{Guard, Route},
    heads::{self, Head},
    index::{Access, Index},
    pieces::{Distinct, PIECE_BLOCKS, PIECE_VALUES},
    window::Window,
};
use crate::Key;
use parking_lot::Mutex;
use quarry_wire::manifest::Manifest;
use std::{collections::HashMap, iter, mem, sync::Arc, time::Duration};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

/// The client remembers prompts of between one and two times this many blocks.
const REMEMBERED_BLOCKS: usize = 1 << 15;
/// A prompt that is stored in many jobs is touched whenever it has grown by 1/N, which keeps the work linear.
const GROWTH_DIVISOR: usize = 8;
/// Unfinished touches. Further ones are skipped.
const TOUCHES_MAX: usize = 256;
/// A touch is in no hurry, and the engine's next job often is.
const TOUCH_DELAY: Duration = Duration::from_millis(20);
/// For this long after a miss, it is unlikely that another engine has stored the block.
const RECENT_MISS: Duration = Duration::from_secs(2);

/// A block that exists.
#[derive(Clone)]
pub(super) struct Known {
    pub(super) head: Key,
    pub(super) manifest: Option<Manifest>,
}

struct Prompt {
    /// The leading blocks.
    known: Vec<Known>,
    /// The heads of the others.
    missing: Vec<Key>,
    /// The length of `known` at the last touch.
    touched: usize,
    /// The time of the lookup, if it has searched all of `missing` and found none.
    missed_at: Option<Instant>,
}

/// Recent prompts by their first missing block. When `new` is full it replaces `old`, which bounds the memory.
#[derive(Default)]
struct Prompts {
    new: HashMap<Key, Prompt>,
    new_blocks: usize,
    old: HashMap<Key, Prompt>,
}

impl Prompts {
    fn insert(&mut self, prompt: Prompt) {
        let Some(next) = prompt.missing.first().cloned() else { return };
        if self.new_blocks > REMEMBERED_BLOCKS {
            self.old = mem::take(&mut self.new);
            self.new_blocks = 0;
        }
        self.new_blocks += prompt.known.len() + prompt.missing.len();
        self.new.insert(next, prompt);
    }

    fn has_just_missed(&self, heads: &[Key], now: Instant) -> bool {
        let Some(first) = heads.first() else { return false };
        let Some(prompt) = self.new.get(first).or_else(|| self.old.get(first)) else { return false };
        prompt.missed_at.is_some_and(|at| now < at + RECENT_MISS) && prompt.missing.starts_with(heads)
    }

    /// Records that a job for `heads` has `stored` some of them. Returns the blocks to touch.
    fn extend(&mut self, heads: &[Key], stored: Vec<Known>) -> Vec<Known> {
        let continued = heads.iter().find_map(|head| self.new.remove(head).or_else(|| self.old.remove(head)));
        let Some(mut prompt) = continued else { return stored };
        prompt.known.extend(stored);
        // The prompt continues after the job's last block. If that block is not in it, the prompt counts as finished.
        let last = prompt.missing.iter().position(|head| Some(head) == heads.last());
        prompt.missing.drain(..last.map_or(prompt.missing.len(), |last| last + 1));
        let mut due = Vec::new();
        if prompt.missing.is_empty() || prompt.known.len() > prompt.touched + prompt.touched / GROWTH_DIVISOR {
            due = prompt.known.clone();
            prompt.touched = prompt.known.len();
        }
        self.insert(prompt);
        due
    }
}

pub(super) struct Uses {
    guard: Arc<Guard>,
    index: Arc<Index>,
    prompts: Mutex<Prompts>,
    room: Arc<Semaphore>,
    /// Touches have their own window, so that they delay no job.
    window: Window,
}

impl Uses {
    pub(super) fn new(guard: Arc<Guard>, index: Arc<Index>) -> Self {
        let window = Window::fixed("touches", PIECE_VALUES, guard.budget);
        Self { guard, index, window, prompts: Mutex::default(), room: Arc::new(Semaphore::new(TOUCHES_MAX)) }
    }

    /// Records a lookup of `heads`, whose leading hits are `known`.
    pub(super) fn looked_up(&self, heads: &[Key], known: Vec<Known>, is_rest_absent: bool) {
        let missed_at = if is_rest_absent { Some(Instant::now()) } else { None };
        self.prompts.lock().insert(Prompt { missing: heads[known.len()..].to_vec(), known, touched: 0, missed_at });
    }

    /// Whether `heads` are the next blocks of a prompt that a recent lookup has missed.
    pub(super) fn has_just_missed(&self, heads: &[Key]) -> bool {
        self.prompts.lock().has_just_missed(heads, Instant::now())
    }

    /// Records a store of `heads`, of which the `stored` ones exist now.
    pub(super) fn stored(self: &Arc<Self>, heads: &[Key], stored: Vec<Known>) {
        let prompt = self.prompts.lock().extend(heads, stored);
        if prompt.len() > 1 {
            let uses = Arc::clone(self);
            self.spawn(async move { uses.touch_known(prompt).await });
        }
    }

    pub(super) fn touch(self: &Arc<Self>, heads: Vec<Key>) {
        let uses = Arc::clone(self);
        self.spawn(async move {
            let with_parts = uses.touch_heads(&Distinct::of(&heads).keys).await?;
            uses.touch_known(with_parts).await
        });
    }

    fn spawn(&self, touch: impl Future<Output = Result<(), BlockError>> + Send + 'static) {
        let Ok(room) = Arc::clone(&self.room).try_acquire_owned() else { return };
        self.index.namespace.shared().runtime.spawn(async move {
            sleep(TOUCH_DELAY).await;
            if let Err(error) = touch.await {
                tracing::debug!(%error, "blocks not touched");
            }
            drop(room);
        });
    }

    /// Returns the blocks that also have parts to touch.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn heads(numbers: std::ops::Range<usize>) -> Vec<Key> {
        numbers.map(|number| Key::new(number.to_string()).unwrap()).collect()
    }

    fn known(numbers: std::ops::Range<usize>) -> Vec<Known> {
        heads(numbers).into_iter().map(|head| Known { head, manifest: None }).collect()
    }

    #[test]
    fn storing_a_tail_touches_its_head_too_and_the_work_stays_linear() {
        let mut prompts = Prompts::default();
        prompts.insert(Prompt { known: known(0..10), missing: heads(10..1_000), touched: 0, missed_at: None });
        let store = |at: usize| prompts.extend(&heads(at..at + 1), known(at..at + 1));
        let touches: Vec<Vec<Known>> = (10..1_000).map(store).collect();
        let touched = |index: usize| Vec::from_iter(touches[index].iter().map(|block| block.head.clone()));
        assert_eq!((touched(0), touched(989)), (heads(0..11), heads(0..1_000)));
        assert!(touches.iter().map(Vec::len).sum::<usize>() < 11 * 1_000);
        assert!(prompts.new.is_empty() && prompts.old.is_empty());
    }

    #[test]
    fn a_miss_counts_for_two_seconds_and_for_one_store_of_each_block() {
        let (mut prompts, now) = (Prompts::default(), Instant::now());
        prompts.insert(Prompt { known: known(0..2), missing: heads(2..6), touched: 0, missed_at: Some(now) });
        let missed = [2..4, 2..6, 1..4, 2..7].map(|it| prompts.has_just_missed(&heads(it), now));
        assert_eq!(missed, [true, true, false, false]);
        prompts.extend(&heads(2..4), known(2..4));
        assert_eq!([2..4, 4..6].map(|it| prompts.has_just_missed(&heads(it), now)), [false, true]);
        assert!(!prompts.has_just_missed(&heads(4..6), now + RECENT_MISS));
    }

    #[test]
    fn prompts_that_are_never_stored_are_forgotten() {
        let mut prompts = Prompts::default();
        for first in (0..4 * REMEMBERED_BLOCKS).step_by(1_024) {
            prompts.insert(Prompt {
                known: Vec::new(),
                missing: heads(first..first + 1_024),
                touched: 0,
                missed_at: None,
            });
        }
        assert!(prompts.new.len() + prompts.old.len() <= 2 * (REMEMBERED_BLOCKS / 1_024 + 1));
    }
}
