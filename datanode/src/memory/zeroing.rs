//! Zeroes a slab before a limited writer gets its key (*Namespaces stay apart*, `tests/models/src/zeroing.rs`).
//!
//! The slab holds the values of its earlier owners. On a card, a write key also reads them. With any provider, a writer
//! could commit them as the payload of a frame of which it has written only the header.
//!
//! Zeroing begins after the fence, and runs without the store's lock. It is itself a write under the claim, so closing
//! the claim stops it (*Fenced writers*).

use parking_lot::{Mutex, MutexGuard};
use quarry_fabric::{FabricError, Memory};
use std::{ops::Range, sync::Arc};

/// One piece, which is the longest that closing a claim waits for.
static ZEROS: [u8; 64 << 10] = [0; _];

/// What becomes of the earlier contents of a slab that is armed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Contents {
    /// The writer may read every namespace anyway.
    Kept,
    Zeroed,
}

/// The zeroing of one slab. Concurrent Arm calls of its grant share it.
pub(crate) struct Zeroing {
    memory: Arc<Memory>,
    /// The bytes that are not zeroed yet, or `None` once stopped. Locked while a piece is written.
    left: Mutex<Option<Range<usize>>>,
}

impl Zeroing {
    pub(crate) fn new(memory: Arc<Memory>, span: Range<usize>) -> Self {
        Self { memory, left: Mutex::new(Some(span)) }
    }

    /// Zeroes what is left. Blocks.
    ///
    /// # Errors
    /// [`FabricError::Closed`] if it was stopped.
    pub(crate) fn run(&self) -> Result<(), FabricError> {
        let mut guard = self.left.lock();
        loop {
            let left = guard.as_mut().ok_or(FabricError::Closed { what: "claim" })?;
            let length = left.len().min(ZEROS.len());
            if length == 0 {
                return Ok(());
            }
            self.memory.copy_in(left.start, &ZEROS[..length])?;
            left.start += length;
            // A waiting `stop` holds the store's lock, so it goes first.
            MutexGuard::bump(&mut guard);
        }
    }

    /// On return, no further byte is zeroed.
    pub(crate) fn stop(&self) {
        *self.left.lock() = None;
    }
}
