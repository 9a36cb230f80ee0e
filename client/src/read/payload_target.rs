//! The destination of a zero-copy read.
//!
//! `fetch/execution.rs` reads a large payload straight into the caller's buffer, or into pooled memory that becomes the
//! value.

use crate::endpoints::buffers::Buffer;
use bytes::Bytes;
use quarry_fabric::Span;
use std::sync::Arc;

/// Memory for one payload. Its get owns it and shares it only with an in-flight operation.
#[derive(Debug)]
pub(crate) enum PayloadTarget {
    /// The caller's buffer.
    Buffer(Buffer),
    /// Memory from the client's value pool, which becomes the returned value.
    Pooled(Arc<Span>),
}

impl PayloadTarget {
    /// The span for fabric operations. Access is exclusive again once they complete.
    pub(crate) fn span(&self) -> &Arc<Span> {
        match self {
            Self::Buffer(buffer) => buffer.span(),
            Self::Pooled(span) => span,
        }
    }

    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        match self {
            Self::Buffer(buffer) => buffer.bytes(),
            Self::Pooled(span) => Arc::get_mut(span).expect(EXCLUSIVE).bytes(),
        }
    }

    /// Returns either the caller's buffer or the pooled payload.
    pub(crate) fn into_parts(self) -> (Option<Buffer>, Bytes) {
        match self {
            Self::Buffer(buffer) => (Some(buffer), Bytes::new()),
            Self::Pooled(span) => (None, Arc::into_inner(span).expect(EXCLUSIVE).into_bytes()),
        }
    }
}

const EXCLUSIVE: &str = "an operation releases its span before it reports completion";
