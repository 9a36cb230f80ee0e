//! Builds frames in registered memory.
//!
//! Small payloads are copied into adjacent frames, so that one operation can write them. A large one is sent from the
//! caller's memory behind a separate header, unless an RDMA card would have to register it first. Reserved payloads
//! (`reserve.rs`) get their headers in place. On a retry a reserved payload stays where it is and gets a separate
//! header, because an abandoned operation may still be reading the first one.
//!
//! A *part* is the values that one write carries. A payload is `Given` if it is copied, `Lent` if it is sent from the
//! caller's memory, `Placed` if the caller has filled it into a reserved frame, and `Kept` on a retry of that.

use crate::{
    checksum::{self, Sum},
    endpoints::flow::OPERATION_BYTES_MIN,
    error::PutError,
    gather::Gather,
    stats::Counters,
    write::{
        pending::{Payload, PendingPut},
        pool_key::SlabPoolKey,
    },
};
use bytes::{BufMut as _, Bytes};
use quarry_fabric::{FabricError, LocalBuffer, Pieces, Pool, Span};
use quarry_wire::{
    frame::{FrameHeader, FrameKind, HEADER_BYTES_MAX},
    ids::NamespaceId,
};
use std::{iter::once, ops::Range, sync::Arc};
use tokio::time::Instant;

/// Maximum size of one write, unless a single frame is larger. A part of this size is still in the CPU cache from
/// checksumming when the provider reads it.
pub(crate) const PART_BYTES: usize = 2 << 20;
/// Below this size, copying a payload is cheaper than an operation of its own.
pub(crate) const LENT_BYTES_MIN: usize = 256 << 10;
// `post.rs` sends smaller frames in one operation, which cannot take several lent buffers.
const _: () = assert!(LENT_BYTES_MIN >= OPERATION_BYTES_MIN);

/// The source buffers of one write.
#[derive(Debug)]
pub(crate) struct Frames {
    pieces: Pieces<LocalBuffer>,
    /// A payload in the caller's memory, which follows the pieces. It may be empty.
    lent: Gather,
    bytes: usize,
}

/// The source buffers of one operation.
pub(crate) struct Slice {
    /// `None` if it has only lent bytes.
    pub(crate) pieces: Option<Pieces<LocalBuffer>>,
    pub(crate) lent: Option<Bytes>,
}

impl Frames {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Cuts the bytes between the lent buffers, because an operation takes only one of them.
    pub(crate) fn segments(&self) -> impl Iterator<Item = Range<usize>> {
        let cuts = || self.lent_buffers().skip(1).map(|(start, _)| start);
        once(0).chain(cuts()).zip(cuts().chain([self.bytes])).map(|(start, end)| start..end)
    }

    /// The buffers of `range`, which lies within one [segment](Self::segments).
    pub(crate) fn slice(&self, range: Range<usize>) -> Slice {
        let last = self.lent_buffers().take_while(|(start, _)| *start < range.end).last();
        let lent = last.map(|(start, buffer)| buffer.slice(range.start.saturating_sub(start)..range.end - start));
        Slice { pieces: self.pieces.slice(range), lent }
    }

    /// Each lent buffer, with its offset in the write.
    fn lent_buffers(&self) -> impl Iterator<Item = (usize, &Bytes)> {
        let mut end = self.bytes - self.lent.len();
        self.lent.buffers().map(move |buffer| {
            let start = end;
            end += buffer.len();
            (start, buffer)
        })
    }
}

/// The number of leading `values` that fit in one write.
pub(crate) fn part_len(values: &[PendingPut], slot_size: u32) -> usize {
    match values[0].payload {
        Payload::Lent(_) | Payload::Kept { .. } => 1,
        Payload::Given(_) | Payload::Placed => {
            let kind = std::mem::discriminant(&values[0].payload);
            let fitting = (PART_BYTES / slot_size as usize).max(1);
            values.iter().take(fitting).take_while(|value| std::mem::discriminant(&value.payload) == kind).count()
        }
    }
}

/// The registered memory for the frames of one part.
pub(crate) async fn memory(
    window: &Arc<Pool>,
    values: &[PendingPut],
    slot_size: usize,
    placed: &mut Option<Span>,
) -> Result<Span, FabricError> {
    let slots = values.len() * slot_size;
    match values[0].payload {
        Payload::Given(_) => window.take(slots).await,
        Payload::Lent(_) | Payload::Kept { .. } => window.take(HEADER_BYTES_MAX).await,
        Payload::Placed => Ok(take_placed(placed, slots)),
    }
}

/// Splits the first `bytes` off reserved memory.
pub(crate) fn take_placed(placed: &mut Option<Span>, bytes: usize) -> Span {
    match placed.take().expect("placed values come with their slots").split(bytes) {
        Ok((first, rest)) => {
            *placed = Some(rest);
            first
        }
        Err(last) => last,
    }
}

/// Copies the payloads that are still in `placed` to ordinary memory, so that their values can be regrouped.
pub(crate) fn copy_out(values: &mut [PendingPut], slot_size: usize, mut placed: Span) {
    for (index, value) in values.iter_mut().filter(|value| matches!(value.payload, Payload::Placed)).enumerate() {
        let copy = Bytes::copy_from_slice(&placed.bytes()[value.payload_range(index * slot_size)]);
        value.payload = Payload::Given(copy.into());
    }
}

/// Builds the frames of one part in the span that [`memory`] returned.
pub(crate) fn build(
    counters: &Counters,
    pool_key: SlabPoolKey,
    values: &mut [PendingPut],
    mut memory: Span,
) -> Result<Frames, PutError> {
    let slot_size = pool_key.slot_size as usize;
    let bytes = memory.bytes();
    let began = Instant::now();
    for (index, value) in values.iter_mut().enumerate() {
        let payload = value.payload_range(index * slot_size);
        let crc = match (&value.payload, value.crc) {
            (Payload::Given(given), None) => checksum::gathered(given.buffers(), &mut bytes[payload]),
            (Payload::Given(given), Some(crc)) => {
                let mut rest = &mut bytes[payload];
                given.buffers().for_each(|buffer| rest.put_slice(buffer));
                crc
            }
            (Payload::Placed, None) => checksum::of(&bytes[payload]),
            (Payload::Lent(lent), None) => {
                value.shared_sum.as_ref().map_or_else(|| Sum::of_all(lent.buffers()).crc, |sum| sum.get())
            }
            (Payload::Lent(_) | Payload::Placed | Payload::Kept { .. }, Some(crc)) => crc,
            (Payload::Kept { .. }, None) => unreachable!("the first attempt computed the checksum"),
        };
        value.crc = Some(crc);
    }
    let checked = Instant::now();
    counters.checksumming.add(checked - began);
    for (index, value) in values.iter().enumerate() {
        let at = index * slot_size;
        let payload = value.payload_range(at);
        header(pool_key.namespace, value).write_to(&mut bytes[at..payload.start]);
        // Zero the padding so that data of earlier frames does not leak.
        if index + 1 < values.len() {
            bytes[payload.end..at + slot_size].fill(0);
        }
    }
    counters.building.add(checked.elapsed());
    let last = values.last().expect("a part has a value");
    let span = Arc::new(memory);
    if let Payload::Lent(lent) = &last.payload {
        let head = last.header_bytes();
        let pieces = LocalBuffer::of_span(&span, 0..head)?.into();
        return Ok(Frames { pieces, lent: lent.clone(), bytes: head + lent.len() });
    }
    if let Payload::Kept { span: kept, at } = &last.payload {
        let head = last.header_bytes();
        let payload = last.payload_range(*at);
        let length = head + payload.len();
        let head = LocalBuffer::of_span(&span, 0..head)?;
        let pieces = if payload.is_empty() { head.into() } else { [head, LocalBuffer::of_span(kept, payload)?].into() };
        return Ok(Frames { pieces, lent: Gather::default(), bytes: length });
    }
    let end = last.payload_range((values.len() - 1) * slot_size).end;
    for (index, value) in values.iter_mut().enumerate() {
        if let Payload::Placed = value.payload {
            value.payload = Payload::Kept { span: Arc::clone(&span), at: index * slot_size };
        }
    }
    Ok(Frames { pieces: LocalBuffer::of_span(&span, 0..end)?.into(), lent: Gather::default(), bytes: end })
}

fn header(namespace: NamespaceId, value: &PendingPut) -> FrameHeader {
    FrameHeader {
        namespace,
        key: value.key.clone(),
        version: value.version,
        kind: FrameKind::Value,
        payload_bytes: value.payload_bytes,
        payload_crc: value.crc.expect("checksummed before its header is made"),
    }
}
