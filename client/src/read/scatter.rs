//! The caller's memory for one payload, which may consist of several buffers. `gather.rs` is its counterpart for puts.
//!
//! The buffers move through a get together, so a hedged or failed read returns all of them.

use crate::{checksum::Sum, endpoints::buffers::Buffer};
use std::iter::once;

const SINGLE: &str = "only a block load has several buffers, and it reads a cache namespace";

/// Buffers that a payload fills in their order.
#[derive(Debug)]
pub(crate) struct Scatter {
    first: Buffer,
    /// Empty, and so not allocated, except for KV blocks.
    further: Vec<Buffer>,
}

impl Scatter {
    /// `None` without any buffer.
    pub(crate) fn new(mut buffers: impl Iterator<Item = Buffer>) -> Option<Self> {
        Some(Self { first: buffers.next()?, further: buffers.collect() })
    }

    pub(crate) fn buffers(&self) -> impl Iterator<Item = &Buffer> {
        once(&self.first).chain(&self.further)
    }

    pub(crate) fn into_buffers(self) -> impl Iterator<Item = Buffer> {
        once(self.first).chain(self.further)
    }

    /// The buffer of a get that has only one.
    pub(crate) fn single(&mut self) -> &mut Buffer {
        assert!(self.further.is_empty(), "{SINGLE}");
        &mut self.first
    }

    /// Like [`Self::single`], by value.
    pub(crate) fn into_single(self) -> Buffer {
        assert!(self.further.is_empty(), "{SINGLE}");
        self.first
    }

    pub(crate) fn len(&self) -> usize {
        self.buffers().map(Buffer::len).sum()
    }

    /// Whether an operation still holds any of the memory.
    pub(crate) fn is_in_use(&mut self) -> bool {
        self.first.is_in_use() || self.further.iter_mut().any(Buffer::is_in_use)
    }

    /// Copies `payload`, which must fit, to the start.
    pub(crate) fn fill(&mut self, mut payload: &[u8]) {
        for memory in self.leading(payload.len()) {
            let (own, rest) = payload.split_at(memory.len());
            memory.copy_from_slice(own);
            payload = rest;
        }
        assert!(payload.is_empty(), "the planner has checked that the payload fits");
    }

    /// The checksum of the first `bytes`.
    pub(crate) fn sum(&mut self, bytes: usize) -> Sum {
        if self.further.is_empty() { Sum::of(&self.first.bytes()[..bytes]) } else { Sum::of_all(self.leading(bytes)) }
    }

    /// The share of each buffer in the first `bytes`.
    pub(crate) fn leading(&mut self, mut bytes: usize) -> impl Iterator<Item = &mut [u8]> {
        once(&mut self.first).chain(&mut self.further).map(move |buffer| {
            let length = buffer.len().min(bytes);
            bytes -= length;
            &mut buffer.bytes()[..length]
        })
    }
}

impl From<Buffer> for Scatter {
    fn from(first: Buffer) -> Self {
        Self { first, further: Vec::new() }
    }
}
