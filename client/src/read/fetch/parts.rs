//! Cuts the read of a large frame into several operations.
//!
//! The parts take turns on the rails, and each fits in the reply of a data node that serves it. On a slow path, `post.rs`
//! cuts them further.

use crate::read::fetch::plan::RUN_BYTES;
use quarry_fabric::{FabricError, LocalBuffer, Pieces, Span};
use quarry_wire::{frame::HEADER_BYTES_MAX, limits::SERVED_BYTES_MAX};
use std::{ops::Range, sync::Arc};

const PART_BYTES: usize = 1 << 20;
const _: () = assert!(PART_BYTES as u64 == RUN_BYTES, "no operation should take much longer than a full run");
const _: () = assert!((2 * PART_BYTES + HEADER_BYTES_MAX) as u64 <= SERVED_BYTES_MAX, "a part is served in one call");

/// One operation of a read.
pub(crate) struct Part {
    /// Its distance from the start of the run.
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    pub(crate) local: Pieces<LocalBuffer>,
}

impl Part {
    pub(crate) fn len(&self) -> usize {
        usize::try_from(self.bytes).expect("a part fits in memory")
    }

    /// The operation for `range` of these bytes, which is not empty.
    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        let (offset, bytes) = (self.offset + range.start as u64, range.len() as u64);
        Self { offset, bytes, local: self.local.slice(range).expect("the part has these bytes") }
    }
}

/// The operations of one read.
pub(crate) struct Parts {
    pub(crate) first: Part,
    /// Empty, and so not allocated, for most reads.
    pub(crate) further: Vec<Part>,
}

impl Parts {
    /// Fills the first `bytes` of `body`.
    pub(crate) fn whole(body: &Arc<Span>, bytes: usize) -> Result<Self, FabricError> {
        let mut parts = cut(bytes).map(|range| part(body, range, 0));
        let first = parts.next().expect("every read has a part")?;
        Ok(Self { first, further: parts.collect::<Result<_, _>>()? })
    }

    /// Fills the first `header` bytes of `head`, and then the first `payload` bytes of `bodies`. Each body has operations of
    /// its own, so that none needs more than two pieces.
    pub(crate) fn frame<'a>(
        head: &Arc<Span>,
        header: usize,
        bodies: impl IntoIterator<Item = &'a Arc<Span>>,
        payload: usize,
    ) -> Result<Self, FabricError> {
        let mut first = part(head, 0..header, 0)?;
        let mut further = Vec::new();
        let mut filled = 0;
        for body in bodies {
            let bytes = body.len().min(payload - filled);
            // The fabric does not accept empty pieces.
            for range in cut(bytes).filter(|range| !range.is_empty()) {
                if filled + range.start == 0 {
                    first.bytes += range.len() as u64;
                    first.local = first.local.and(LocalBuffer::of_span(body, range)?)?;
                } else {
                    further.push(part(body, range, header + filled)?);
                }
            }
            filled += bytes;
        }
        Ok(Self { first, further })
    }
}

/// The operation for `range` of a `span` that begins at `span_offset` in the run.
fn part(span: &Arc<Span>, range: Range<usize>, span_offset: usize) -> Result<Part, FabricError> {
    let offset = (span_offset + range.start) as u64;
    let bytes = range.len() as u64;
    Ok(Part { offset, bytes, local: Pieces::one(LocalBuffer::of_span(span, range)?) })
}

/// Cuts `bytes` into at least one range. The last takes the remainder, so that no operation is tiny. Up to 2 MiB, the
/// size of a block part, thus need only one operation.
fn cut(bytes: usize) -> impl Iterator<Item = Range<usize>> {
    let count = (bytes.saturating_sub(1) / PART_BYTES).max(1);
    (1..=count).map(move |number| (number - 1) * PART_BYTES..if number == count { bytes } else { number * PART_BYTES })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_fabric::Pool;

    #[test]
    fn the_parts_of_a_frame_follow_each_other_and_none_exceeds_two_mib() {
        const MIB: u64 = 1 << 20;
        let pool = Pool::new(8 << 20).unwrap();
        let [head, body, next] = [128, 4 << 20, 128].map(|bytes| Arc::new(pool.try_take(bytes).unwrap()));
        let parts = |payload| {
            let Parts { first, further } = Parts::frame(&head, 128, [&body, &next], payload).unwrap();
            [first].iter().chain(&further).map(|part| (part.offset, part.bytes)).collect::<Vec<_>>()
        };
        assert_eq!(parts(0), [(0, 128)]);
        assert_eq!(parts(2 << 20), [(0, 2 * MIB + 128)]);
        assert_eq!(parts((3 << 20) + 5), [(0, MIB + 128), (MIB + 128, MIB), (2 * MIB + 128, MIB + 5)]);
        assert_eq!(parts((4 << 20) + 5)[2..], [(2 * MIB + 128, 2 * MIB), (4 * MIB + 128, 5)]);
    }
}
