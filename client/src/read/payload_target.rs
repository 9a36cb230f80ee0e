//! The destination of a zero-copy read.
//!
//! `fetch/execution.rs` reads a large payload straight into the caller's buffer, or into pooled memory that becomes the
//! value.

use crate::{checksum::Sum, endpoints::buffers::Buffer, read::scatter::Scatter};
use bytes::Bytes;
use quarry_fabric::Span;
use std::sync::Arc;

/// Memory for one payload. Its get owns it and shares it only with an in-flight operation.
#[derive(Debug)]
pub(crate) enum PayloadTarget {
    /// The caller's buffers.
    Buffers(Scatter),
    /// Memory from the client's value pool, which becomes the returned value.
    Pooled(Arc<Span>),
}

impl PayloadTarget {
    /// The spans for fabric operations, in order. Access is exclusive again once they complete.
    pub(crate) fn spans(&self) -> impl Iterator<Item = &Arc<Span>> {
        let (buffers, pooled) = match self {
            Self::Buffers(buffers) => (Some(buffers), None),
            Self::Pooled(span) => (None, Some(span)),
        };
        buffers.into_iter().flat_map(Scatter::buffers).map(Buffer::span).chain(pooled)
    }

    /// The checksum of the first `bytes`.
    pub(crate) fn sum(&mut self, bytes: usize) -> Sum {
        match self {
            Self::Buffers(buffers) => buffers.sum(bytes),
            Self::Pooled(span) => Sum::of(&Arc::get_mut(span).expect(EXCLUSIVE).bytes()[..bytes]),
        }
    }

    /// Returns either the caller's buffers or the pooled payload.
    pub(crate) fn into_parts(self) -> (Option<Scatter>, Bytes) {
        match self {
            Self::Buffers(buffers) => (Some(buffers), Bytes::new()),
            Self::Pooled(span) => (None, Arc::into_inner(span).expect(EXCLUSIVE).into_bytes()),
        }
    }
}

const EXCLUSIVE: &str = "an operation releases its span before it reports completion";
