//! Copies the frames of a run out of a data node's memory on this host.
//!
//! Each payload goes straight to its destination, and is summed in the same pass. The node's bytes can change at any
//! time, so the sum is of the bytes that were written. A job owns the memory that it fills.

use crate::{
    checksum::{self, Sum},
    copiers::Copiers,
    endpoints::buffers::Buffer,
    read::{fetch::plan::DIRECT_BYTES, scatter::Scatter, value_pools::ValuePools},
};
use bytes::Bytes;
use futures::future::join_all;
use quarry_fabric::MappedSpan;
use quarry_wire::object::Checksum;
use std::sync::Arc;

/// A payload of more than twice this size is cut into pieces for several threads.
const PIECE_BYTES: usize = 1 << 20;
/// A smaller run is copied before another thread has woken up.
const SHARED_BYTES_MIN: usize = 32 << 10;
const INSIDE: &str = "a frame lies within its run";

/// The copy of one frame.
pub(super) struct FrameCopy {
    /// Where the frame begins in its run.
    offset: usize,
    pub(super) head: Vec<u8>,
    pub(super) payload: Sum,
    pub(super) destination: Destination,
}

/// The memory for one payload.
pub(super) enum Destination {
    /// The caller's buffers.
    Given(Scatter),
    /// One buffer of the client's pools, which becomes the value.
    Pooled(Scatter),
    Heap(Vec<u8>),
}

/// Whether a copy leaves its bytes in the processor's cache. Only those of a small call would still be there for the caller.
#[derive(Clone, Copy)]
enum Cache {
    Fill,
    Bypass,
}

/// A part of a large payload.
struct Piece {
    buffer: Buffer,
    /// Whether it was split from the buffer of the previous piece.
    is_split: bool,
    sum: Sum,
}

impl Destination {
    /// The caller's buffers if there are any, and otherwise memory for a value of `bytes`.
    pub(super) fn new(given: Option<Scatter>, values: &Arc<ValuePools>, bytes: usize) -> Self {
        if let Some(buffers) = given {
            return Self::Given(buffers);
        }
        let span = if bytes as u64 >= DIRECT_BYTES { values.try_take(bytes) } else { None };
        match span.or_else(|| values.try_take_for_copy(bytes)) {
            Some(span) => Self::Pooled(Buffer::from(span).into()),
            None => Self::Heap(Vec::new()),
        }
    }

    /// Returns either the caller's buffers or the value.
    pub(super) fn into_parts(self) -> (Option<Scatter>, Bytes) {
        match self {
            Self::Given(buffers) => (Some(buffers), Bytes::new()),
            Self::Pooled(buffer) => (None, buffer.into_single().into_bytes()),
            Self::Heap(value) => (None, value.into()),
        }
    }
}

impl FrameCopy {
    pub(super) fn new(offset: usize, header: usize, payload: usize, destination: Destination) -> Self {
        Self { offset, head: vec![0; header], payload: Sum { bytes: payload as u64, crc: 0 }, destination }
    }

    pub(super) fn payload_bytes(&self) -> usize {
        usize::try_from(self.payload.bytes).expect("it came from a usize")
    }

    fn copy(mut self, run: &MappedSpan, cache: Cache) -> Self {
        run.copy_out(self.offset, &mut self.head).expect(INSIDE);
        let (start, bytes) = (self.offset + self.head.len(), self.payload_bytes());
        self.payload = match &mut self.destination {
            Destination::Given(buffers) | Destination::Pooled(buffers) => {
                copy_to(run, start, buffers.leading(bytes), cache)
            }
            Destination::Heap(value) => {
                *value = vec![0; bytes];
                copy_to(run, start, [&mut value[..]], Cache::Fill)
            }
        };
        self
    }

    async fn copy_in_pieces(mut self, copiers: &Copiers, run: &MappedSpan) -> Self {
        let (start, bytes) = (self.offset + self.head.len(), self.payload_bytes());
        let (buffers, destination): (_, fn(Scatter) -> Destination) = match self.destination {
            Destination::Given(buffers) => (buffers, Destination::Given),
            Destination::Pooled(buffers) => (buffers, Destination::Pooled),
            Destination::Heap(_) => {
                let run = run.clone();
                return copiers.run(move || self.copy(&run, Cache::Fill)).await;
            }
        };
        let mut jobs = Vec::new();
        let mut done = 0;
        for whole in buffers.into_buffers() {
            let (mut rest, mut is_split) = (Some(whole), false);
            while let Some(mut buffer) = rest.take() {
                if buffer.len().min(bytes - done) >= 2 * PIECE_BYTES {
                    (buffer, rest) = buffer.split(PIECE_BYTES);
                }
                let (run, from, length) = (run.clone(), start + done, buffer.len().min(bytes - done));
                jobs.push(copiers.run(move || {
                    let sum = copy_to(&run, from, [&mut buffer.bytes()[..length]], Cache::Bypass);
                    Piece { buffer, is_split, sum }
                }));
                done += length;
                is_split = true;
            }
        }
        let mut crc = Checksum::default();
        let mut buffers: Vec<Buffer> = Vec::new();
        for Piece { buffer, is_split, sum } in join_all(jobs).await {
            crc = crc.append(sum.crc, sum.bytes);
            let joined = match buffers.pop_if(|_| is_split) {
                Some(previous) => previous.join(buffer),
                None => buffer,
            };
            buffers.push(joined);
        }
        run.copy_out(self.offset, &mut self.head).expect(INSIDE);
        let destination = destination(Scatter::new(buffers.into_iter()).expect("each buffer has come back"));
        Self { payload: Sum { bytes: done as u64, crc: crc.0 }, destination, ..self }
    }
}

/// Copies the `frames` of `run`. A run that `is_alone` in its call has nothing to overlap with, and saves the switch to
/// another thread unless it is large.
pub(super) async fn copy(
    copiers: &Copiers,
    run: &MappedSpan,
    mut frames: Vec<FrameCopy>,
    is_alone: bool,
) -> Vec<FrameCopy> {
    let bytes: usize = frames.iter().map(FrameCopy::payload_bytes).sum();
    if frames.len() == 1 && bytes > 2 * PIECE_BYTES {
        return vec![frames.remove(0).copy_in_pieces(copiers, run).await];
    }
    let run = run.clone();
    let cache = if is_alone { Cache::Fill } else { Cache::Bypass };
    let work = move || frames.into_iter().map(|frame| frame.copy(&run, cache)).collect();
    if is_alone || bytes < SHARED_BYTES_MIN { work() } else { copiers.run(work).await }
}

fn copy_to<'a>(run: &MappedSpan, start: usize, buffers: impl IntoIterator<Item = &'a mut [u8]>, cache: Cache) -> Sum {
    let fill = |offset, piece: &mut [u8]| run.copy_out(start + offset, piece).expect(INSIDE);
    match cache {
        Cache::Fill => checksum::filled(buffers, fill),
        Cache::Bypass => {
            checksum::streamed(buffers, |offset, buffer| run.stream_out(start + offset, buffer).expect(INSIDE), fill)
        }
    }
}
