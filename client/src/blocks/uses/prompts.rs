//! Remembers the prompts whose lookup ended in a miss, until their missing blocks are stored. No I/O.
//!
//! A *prompt* is the list of blocks of one lookup, each named by its head key. The record only saves work and improves
//! the order of eviction, so a prompt may be forgotten at any time.

use crate::Key;
use quarry_wire::manifest::Manifest;
use std::{collections::HashMap, mem, time::Duration};
use tokio::time::Instant;

/// The client remembers prompts of between one and two times this many blocks.
const REMEMBERED_BLOCKS: usize = 1 << 15;
/// A prompt that is stored in many jobs is touched whenever it has grown by 1/N, which keeps the work linear.
const GROWTH_DIVISOR: usize = 8;
/// For this long after a miss, it is unlikely that another engine has stored the block.
const RECENT_MISS: Duration = Duration::from_secs(2);

/// A block that exists.
#[derive(Clone)]
pub(crate) struct Known {
    pub(crate) head: Key,
    /// Names the parts of the block. A whole block has none.
    pub(crate) manifest: Option<Manifest>,
}

struct Prompt {
    /// The hits before the first miss, followed by the blocks that were stored since.
    known: Vec<Known>,
    /// The heads of the remaining blocks, which a store is expected to bring.
    missing: Vec<Key>,
    /// The length of `known` at the last touch.
    touched: usize,
    /// The time of the lookup, if it has searched all of `missing` and found none.
    missed_at: Option<Instant>,
}

/// Recent prompts by their first missing block. When `new` is full it replaces `old`, which bounds the memory.
#[derive(Default)]
pub(super) struct Prompts {
    new: HashMap<Key, Prompt>,
    new_blocks: usize,
    old: HashMap<Key, Prompt>,
}

impl Prompts {
    /// Records a lookup of `heads`, whose leading hits are `known`. A prompt without a miss needs no record.
    pub(super) fn looked_up(&mut self, heads: &[Key], known: Vec<Known>, missed_at: Option<Instant>) {
        self.insert(Prompt { missing: heads[known.len()..].to_vec(), known, touched: 0, missed_at });
    }

    fn insert(&mut self, prompt: Prompt) {
        let Some(next) = prompt.missing.first().cloned() else { return };
        if self.new_blocks > REMEMBERED_BLOCKS {
            self.old = mem::take(&mut self.new);
            self.new_blocks = 0;
        }
        self.new_blocks += prompt.known.len() + prompt.missing.len();
        self.new.insert(next, prompt);
    }

    /// Whether `heads` are the next blocks of a prompt that a recent lookup has missed.
    pub(super) fn has_just_missed(&self, heads: &[Key], now: Instant) -> bool {
        let Some(first) = heads.first() else { return false };
        let Some(prompt) = self.new.get(first).or_else(|| self.old.get(first)) else { return false };
        prompt.missed_at.is_some_and(|at| now < at + RECENT_MISS) && prompt.missing.starts_with(heads)
    }

    /// Records that a job for `heads` has `stored` some of them. Returns the blocks to touch.
    ///
    /// These are all known blocks of the job's prompt if it is finished or has grown enough, and otherwise none. If the
    /// job continues no prompt, they are its own blocks.
    pub(super) fn extend(&mut self, heads: &[Key], stored: Vec<Known>) -> Vec<Known> {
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
