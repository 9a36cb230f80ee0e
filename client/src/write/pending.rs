//! The state of one value during a put.

use crate::{error::PutError, retry::Happened, types::PutMode};
use bytes::Bytes;
use quarry_fabric::Span;
use quarry_wire::{frame::header_bytes, key::Key, version::Version};
use std::{ops::Range, sync::Arc};

/// One value on its way.
#[derive(Debug)]
pub(crate) struct PendingPut {
    /// Its place among the caller's values.
    pub(super) index: usize,
    pub(super) key: Key,
    pub(super) payload: Payload,
    pub(super) payload_bytes: u64,
    /// Of the payload, once it was computed.
    pub(super) crc: Option<u32>,
    pub(super) mode: PutMode,
    pub(super) version: Version,
    /// Slots used so far.
    pub(super) slots: u32,
    /// Rewrites after a stale version so far.
    pub(super) stale: u32,
    /// What became of the present attempt; an error if nothing was sent.
    pub(super) result: Option<Result<Happened, PutError>>,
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
        Self { index, key, payload, payload_bytes, crc: None, mode, version, slots: 0, stale: 0, result: None }
    }

    pub(super) fn header_bytes(&self) -> usize {
        header_bytes(self.key.as_bytes().len())
    }

    /// Where the payload lies if the slot begins at `at`.
    pub(super) fn payload_range(&self, at: usize) -> Range<usize> {
        let start = at + self.header_bytes();
        start..start + usize::try_from(self.payload_bytes).expect("payloads are smaller than slots")
    }
}

/// Where a value's payload is.
#[derive(Clone, Debug)]
pub(crate) enum Payload {
    /// In the caller's memory.
    Given(Bytes),
    /// In its slot's place in registered memory, next in the flow's line.
    Placed,
    /// In registered memory, where it was written from before.
    Kept { span: Arc<Span>, at: usize },
}
