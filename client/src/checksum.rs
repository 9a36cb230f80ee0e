//! CRC-32C of frame payloads.
//!
//! Checksumming touches every byte, so a payload that must also be copied is copied in the same pass. One core
//! sums about 24 GB/s and a card moves 50, so a large call shares the work with other threads.

use crate::{copiers::Copiers, gather::Gather};
use crc_fast::{CrcAlgorithm, Digest};
use parking_lot::Mutex;
use quarry_fabric::Streamed;
use quarry_wire::object::Checksum;
use std::sync::{Arc, OnceLock, Weak};
use tokio::{runtime::Handle, task::yield_now};

/// A smaller payload is not worth the switch to another thread.
pub(crate) const SHARED_BYTES_MIN: usize = 256 << 10;
/// A smaller put is summed before a helper has woken up.
const SHARED_CALL_BYTES_MIN: usize = 8 << 20;
const HELPERS_MAX: usize = 8;
/// The threads that are left to the call itself and to the rest of the client.
const RESERVED_THREADS: usize = 2;

/// Chunk size for copying, small enough that a chunk stays in the L1 cache between copy and checksum.
const PIECE_BYTES: usize = 16 << 10;
/// The same for the L2 cache. From main memory, longer copies are faster.
const FILL_BYTES: usize = 64 << 10;
/// For a smaller buffer, joining the sums of its halves costs more than streaming saves.
const STREAMED_BYTES_MIN: usize = 16 << 10;

/// The length and the checksum of a payload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sum {
    pub(crate) bytes: u64,
    pub(crate) crc: u32,
}

impl Sum {
    pub(crate) fn of(payload: &[u8]) -> Self {
        Self { bytes: payload.len() as u64, crc: of(payload) }
    }

    /// The sum of the payload that `buffers` form together.
    pub(crate) fn of_all(buffers: impl Iterator<Item = impl AsRef<[u8]>>) -> Self {
        let mut sum = Digest::new(CrcAlgorithm::Crc32Iscsi);
        let mut bytes = 0;
        for buffer in buffers {
            sum.update(buffer.as_ref());
            bytes += buffer.as_ref().len() as u64;
        }
        Self { bytes, crc: narrow(sum.finalize()) }
    }
}

/// The checksum of a payload, computed by the first thread that wants it. It then no longer holds the payload.
#[derive(Debug)]
pub(crate) struct SharedSum {
    payload: Mutex<Gather>,
    crc: OnceLock<u32>,
}

impl SharedSum {
    /// Lets `copiers` sum `payloads` in their order. Returns an empty list if that does not pay.
    pub(crate) fn start<'a>(copiers: &Copiers, payloads: impl Iterator<Item = &'a Gather> + Clone) -> Vec<Arc<Self>> {
        let helpers = copiers.threads().saturating_sub(RESERVED_THREADS).min(HELPERS_MAX);
        if helpers == 0 || payloads.clone().map(Gather::len).sum::<usize>() < SHARED_CALL_BYTES_MIN {
            return Vec::new();
        }
        let sums: Vec<_> =
            payloads.map(|it| Arc::new(Self { payload: Mutex::new(it.clone()), crc: OnceLock::new() })).collect();
        // The call sums the first payload itself.
        let queue = Arc::new(Mutex::new(Vec::from_iter(sums.iter().skip(1).map(Arc::downgrade)).into_iter()));
        for _ in 0..helpers {
            let queue = Arc::clone(&queue);
            let next = move || queue.lock().next().as_ref().and_then(Weak::upgrade);
            copiers.spawn(move || {
                while let Some(sum) = next() {
                    sum.get();
                }
            });
        }
        sums
    }

    /// Waits for at most the rest of one payload's checksum.
    pub(crate) fn get(&self) -> u32 {
        *self.crc.get_or_init(|| Sum::of_all(std::mem::take(&mut *self.payload.lock()).buffers()).crc)
    }
}

/// How many other threads of the runtime may work on the checksums of one call.
pub(crate) fn helpers() -> usize {
    Handle::current().metrics().num_workers().saturating_sub(RESERVED_THREADS).min(HELPERS_MAX)
}

/// Runs `work` on another thread of the runtime.
pub(crate) async fn on_helper<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let task = tokio::spawn(async move {
        // A new task is tied to its parent's thread until it has yielded once.
        yield_now().await;
        work()
    });
    match task.await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and drops the caller too.
        Err(_) => std::future::pending().await,
    }
}

pub(crate) fn of(bytes: &[u8]) -> u32 {
    narrow(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes))
}

/// Copies `from` to `to`, which must have the same length, and returns the checksum of the copy.
pub(crate) fn copied(from: &[u8], to: &mut [u8]) -> u32 {
    gathered([from], to)
}

/// Like [`copied`], from several buffers.
pub(crate) fn gathered(buffers: impl IntoIterator<Item = impl AsRef<[u8]>>, to: &mut [u8]) -> u32 {
    // A small payload stays in the cache anyway, and is summed faster in one call.
    let mut sum = if to.len() > PIECE_BYTES { Some(Digest::new(CrcAlgorithm::Crc32Iscsi)) } else { None };
    let mut end = 0;
    for buffer in buffers {
        for piece in buffer.as_ref().chunks(PIECE_BYTES) {
            let copy = &mut to[end..end + piece.len()];
            copy.copy_from_slice(piece);
            if let Some(sum) = &mut sum {
                sum.update(copy);
            }
            end += piece.len();
        }
    }
    assert_eq!(end, to.len(), "source and destination must have the same length");
    sum.map_or_else(|| of(to), |sum| narrow(sum.finalize()))
}

/// Lets `fill` write `buffers` piece by piece, and returns the sum of what it wrote. It gets the offset of each piece.
pub(crate) fn filled<'a>(buffers: impl IntoIterator<Item = &'a mut [u8]>, fill: impl Fn(usize, &mut [u8])) -> Sum {
    let mut sum = Digest::new(CrcAlgorithm::Crc32Iscsi);
    let mut end = 0;
    for piece in buffers.into_iter().flat_map(|buffer| buffer.chunks_mut(FILL_BYTES)) {
        fill(end, piece);
        sum.update(piece);
        end += piece.len();
    }
    Sum { bytes: end as u64, crc: narrow(sum.finalize()) }
}

/// Like [`filled`], but `stream` first gets each large buffer, and may fill and sum its beginning past the cache.
pub(crate) fn streamed<'a>(
    buffers: impl IntoIterator<Item = &'a mut [u8]>,
    stream: impl Fn(usize, &mut [u8]) -> Option<Streamed>,
    fill: impl Fn(usize, &mut [u8]),
) -> Sum {
    let (mut sum, mut end) = (Checksum::default(), 0);
    for buffer in buffers {
        let mut done = 0;
        if buffer.len() >= STREAMED_BYTES_MIN
            && let Some(Streamed { half_bytes, crcs }) = stream(end, buffer)
        {
            sum = crcs.into_iter().fold(sum, |sum, crc| sum.append(crc, half_bytes as u64));
            done = 2 * half_bytes;
        }
        let rest = filled([&mut buffer[done..]], |offset, piece| fill(end + done + offset, piece));
        sum = sum.append(rest.crc, rest.bytes);
        end += buffer.len();
    }
    Sum { bytes: end as u64, crc: sum.0 }
}

/// The sum of `bytes` that pass through a buffer in the L1 cache. `relay` fills each piece, and gets its offset.
pub(crate) fn relayed(bytes: usize, mut relay: impl FnMut(usize, &mut [u8])) -> Sum {
    #[repr(align(64))]
    struct Aligned([u8; PIECE_BYTES]);

    let mut buffer = Aligned([0; PIECE_BYTES]);
    let mut sum = Digest::new(CrcAlgorithm::Crc32Iscsi);
    for offset in (0..bytes).step_by(PIECE_BYTES) {
        let piece = &mut buffer.0[..PIECE_BYTES.min(bytes - offset)];
        relay(offset, piece);
        sum.update(piece);
    }
    Sum { bytes: bytes as u64, crc: narrow(sum.finalize()) }
}

fn narrow(sum: u64) -> u32 {
    u32::try_from(sum).expect("a CRC-32 has 32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::*;

    #[test]
    fn a_streamed_copy_has_the_bytes_and_the_sum_of_a_plain_one_at_any_alignment() {
        let source = Vec::from_iter((0..100_000_u32).map(|it| it.wrapping_mul(0x9e37_79b9).to_le_bytes()[3]));
        let memory = quarry_fabric::Memory::allocate(source.len()).unwrap();
        memory.copy_in(0, &source).unwrap();
        for (from, to, extra) in (0..17).flat_map(|it| [(it, 0, 0), (0, it, 0), (3, 8, it)]) {
            let lengths = [STREAMED_BYTES_MIN + extra, 5, 3 * STREAMED_BYTES_MIN + 3];
            let bytes = lengths.iter().sum::<usize>();
            let mut found = vec![0; to + bytes + 16];
            let buffers = lengths.iter().scan(&mut found[to..], |rest, length| rest.split_off_mut(..*length));
            let sum = streamed(
                buffers,
                |offset, buffer| memory.stream_out(from + offset, buffer).unwrap(),
                |offset, piece| memory.copy_out(from + offset, piece).unwrap(),
            );
            let expected = &source[from..from + bytes];
            assert_eq!((sum.bytes, sum.crc), (bytes as u64, of(expected)));
            assert!(found == [&vec![0; to], expected, &[0; 16]].concat(), "from {from} to {to}");
        }
    }

    #[test]
    fn the_checksum_matches_the_standard_check_value() {
        assert_eq!(of(b"123456789"), 0xe306_9283);
        assert_eq!(of(b""), 0);
    }

    proptest! {
        #[test]
        fn checksums_match_the_reference_implementation(
            bytes in proptest::collection::vec(any::<u8>(), 0..3 * PIECE_BYTES),
            start in 0_usize..64,
            buffer_bytes in 1..2 * PIECE_BYTES,
        ) {
            let bytes = &bytes[start.min(bytes.len())..];
            let mut copy = vec![0; bytes.len()];
            prop_assert_eq!(of(bytes), crc32c::crc32c(bytes));
            prop_assert_eq!(Sum::of_all(bytes.chunks(buffer_bytes)).crc, crc32c::crc32c(bytes));
            prop_assert_eq!(gathered(bytes.chunks(buffer_bytes), &mut copy), crc32c::crc32c(bytes));
            prop_assert_eq!(bytes, &copy[..]);
        }
    }

    #[tokio::test]
    async fn helpers_sum_a_large_call_ahead_and_then_let_go_of_its_payloads() {
        let payloads: Vec<Bytes> = (0..16).map(|byte| Bytes::from(vec![byte; 1 << 20])).collect();
        let gathers = Vec::from_iter(payloads.iter().cloned().map(Gather::from));
        let copiers = Copiers::new(4);
        assert!(SharedSum::start(&copiers, gathers[..2].iter()).is_empty());
        let sums = SharedSum::start(&copiers, gathers.iter());
        drop(gathers);
        while sums[15].crc.get().is_none() {
            yield_now().await;
        }
        assert!(sums.iter().zip(&payloads).all(|(sum, payload)| sum.get() == of(payload) && payload.is_unique()));
    }
}
