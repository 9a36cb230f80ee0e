//! Records lookups and stores in `prompts.rs`, and passes the blocks that need a touch to `touch.rs`.

use super::{
    prompts::{Known, Prompts},
    touch::Toucher,
};
use crate::{
    Key,
    blocks::{budget::guard::Guard, index::find::Index},
};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// Tracks the use of blocks in one namespace.
pub(crate) struct Uses {
    prompts: Mutex<Prompts>,
    toucher: Arc<Toucher>,
}

impl Uses {
    pub(crate) fn new(guard: Arc<Guard>, index: Arc<Index>) -> Self {
        Self { prompts: Mutex::default(), toucher: Arc::new(Toucher::new(guard, index)) }
    }

    /// Records a lookup of `heads`, whose leading hits are `known`. `is_rest_absent` means that the lookup has searched
    /// all other blocks without an error, and found none.
    pub(crate) fn looked_up(&self, heads: &[Key], known: Vec<Known>, is_rest_absent: bool) {
        let missed_at = if is_rest_absent { Some(Instant::now()) } else { None };
        self.prompts.lock().looked_up(heads, known, missed_at);
    }

    /// Whether a recent lookup has missed `heads`, so that their store need not look for them again.
    pub(crate) fn has_just_missed(&self, heads: &[Key]) -> bool {
        self.prompts.lock().has_just_missed(heads, Instant::now())
    }

    /// Records a store of `heads`, of which the `stored` ones exist now, and touches their prompt if necessary.
    pub(crate) fn stored(&self, heads: &[Key], stored: Vec<Known>) {
        let prompt = self.prompts.lock().extend(heads, stored);
        // A single block has no order to restore.
        if prompt.len() > 1 {
            self.toucher.start_known(prompt);
        }
    }

    /// Touches the blocks that an engine has found in its own memory.
    pub(crate) fn touch(&self, heads: Vec<Key>) {
        self.toucher.start_heads(heads);
    }
}
