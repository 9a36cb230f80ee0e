//! The state of one value during a put.
//!
//! `writer.rs` creates a [`PendingPut`] for each value, and `pipeline.rs` advances it until it has a result.

use crate::{checksum::SharedSum, error::PutError, gather::Gather, session::retry::AttemptResult, types::PutMode};
use quarry_fabric::Span;
use quarry_wire::{frame::header_bytes, key::Key, version::Version};
use std::{ops::Range, sync::Arc};

/// A put in progress.
#[derive(Debug)]
pub(crate) struct PendingPut {
    /// Index in the caller's list.
    pub(super) index: usize,
    pub(super) key: Key,
    pub(super) payload: Payload,
    pub(super) payload_bytes: u64,
    /// The payload checksum, once computed.
    pub(super) crc: Option<u32>,
    /// Set if helpers compute it ahead.
    pub(super) shared_sum: Option<Arc<SharedSum>>,
    pub(super) mode: PutMode,
    pub(super) version: Version,
    /// Slots used so far.
    pub(super) slots: u32,
    /// Rewrites after a stale version so far.
    pub(super) stale: u32,
    /// The result of the current attempt; an error if nothing was sent.
    pub(super) result: Option<Result<AttemptResult, PutError>>,
}

impl PendingPut {
    pub(super) fn new(
        version: Version,
        index: usize,
        key: Key,
        payload: Payload,
        payload_bytes: u64,
        mode: PutMode,
    ) -> Self {
        Self {
            index,
            key,
            payload,
            payload_bytes,
            crc: None,
            shared_sum: None,
            mode,
            version,
            slots: 0,
            stale: 0,
            result: None,
        }
    }

    pub(super) fn header_bytes(&self) -> usize {
        header_bytes(self.key.as_bytes().len())
    }

    /// The payload's byte range in a slot that starts at `at`.
    pub(super) fn payload_range(&self, at: usize) -> Range<usize> {
        let start = at + self.header_bytes();
        start..start + usize::try_from(self.payload_bytes).expect("payloads are smaller than slots")
    }
}

/// The location of a payload.
#[derive(Clone, Debug)]
pub(crate) enum Payload {
    /// In the caller's memory, and copied into the window.
    Given(Gather),
    /// In the caller's memory, and sent from there.
    Lent(Gather),
    /// Filled in place, in the next unused slot of the group's reserved memory.
    Placed,
    /// Still in reserved memory after an earlier attempt.
    Kept { span: Arc<Span>, at: usize },
}
