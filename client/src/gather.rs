//! The payload of a put, which may lie in several buffers. `read/scatter.rs` is its counterpart for gets.

use bytes::Bytes;
use std::iter::once;

/// Buffers that form one payload, in their order.
#[derive(Clone, Default, Debug)]
pub(crate) struct Gather {
    first: Bytes,
    /// Empty, and so not allocated, except for KV blocks.
    further: Vec<Bytes>,
}

impl Gather {
    /// The buffers that are not empty.
    pub(crate) fn buffers(&self) -> impl Iterator<Item = &Bytes> {
        once(&self.first).chain(&self.further).filter(|buffer| !buffer.is_empty())
    }

    pub(crate) fn len(&self) -> usize {
        self.buffers().map(Bytes::len).sum()
    }
}

impl From<Bytes> for Gather {
    fn from(first: Bytes) -> Self {
        Self { first, further: Vec::new() }
    }
}

impl FromIterator<Bytes> for Gather {
    fn from_iter<I: IntoIterator<Item = Bytes>>(buffers: I) -> Self {
        let mut buffers = buffers.into_iter();
        Self { first: buffers.next().unwrap_or_default(), further: buffers.collect() }
    }
}
