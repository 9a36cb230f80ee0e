//! Hashes a long input on another thread, while its request receives and stores the next bytes.
//!
//! An MD5 takes longer than all other work of a put. On the request's task it would add to that work, and delay the
//! other requests of its thread.

use crate::rules::{checksums::Digester, digests::Verifier};
use bytes::Bytes;
use std::{mem, panic::resume_unwind};
use tokio::task::{JoinError, JoinHandle, spawn_blocking};

/// The bytes that a thread gets at once. One such batch is hashed while the next one fills.
const BATCH_BYTES: usize = 1 << 20;
/// Even a short chunk may keep a whole buffer of its connection in memory.
const BATCH_CHUNKS_MAX: usize = 16;
/// Hashing fewer bytes takes less time than a switch of threads.
const HANDED_OVER_BYTES_MIN: usize = 64 << 10;

/// Feeds chunks to `H`, in order. A cancelled call ends its use.
pub(super) struct Hashing<H> {
    is_idle: bool,
    /// `None` only during a call.
    state: Option<State<H>>,
    batch: Vec<Bytes>,
}

/// Computes digests.
pub(super) trait Sink: Send + 'static {
    /// Whether it computes none.
    fn is_idle(&self) -> bool;
    fn add(&mut self, bytes: &[u8]);
}

enum State<H> {
    Idle(H),
    Busy(JoinHandle<H>),
}

impl<H: Sink> Hashing<H> {
    pub(super) fn new(hasher: H) -> Self {
        Self { is_idle: hasher.is_idle(), state: Some(State::Idle(hasher)), batch: Vec::new() }
    }

    /// Waits only if this fills a batch before the previous one is hashed.
    pub(super) async fn add(&mut self, chunk: &Bytes) {
        if self.is_idle {
            return;
        }
        self.batch.push(chunk.clone());
        let bytes: usize = self.batch.iter().map(Bytes::len).sum();
        if bytes < BATCH_BYTES && self.batch.len() < BATCH_CHUNKS_MAX {
            return;
        }
        let hash = self.take_batch().await;
        self.state =
            Some(if bytes < HANDED_OVER_BYTES_MIN { State::Idle(hash()) } else { State::Busy(spawn_blocking(hash)) });
    }

    /// Returns the hasher once it has seen all chunks.
    pub(super) async fn finish(mut self) -> H {
        let hash = self.take_batch().await;
        hash()
    }

    /// Waits for the hasher, and returns the work of adding the batch to it.
    async fn take_batch(&mut self) -> impl FnOnce() -> H + Send + use<H> {
        let mut hasher = match self.state.take().expect("no earlier call was cancelled") {
            State::Idle(hasher) => hasher,
            State::Busy(thread) => match thread.await.map_err(JoinError::try_into_panic) {
                Ok(hasher) => hasher,
                Err(Ok(panic)) => resume_unwind(panic),
                // The runtime shuts down, and is about to drop this task.
                Err(Err(_)) => std::future::pending().await,
            },
        };
        let batch = mem::take(&mut self.batch);
        move || {
            for chunk in &batch {
                hasher.add(chunk);
            }
            hasher
        }
    }
}

impl Sink for Verifier {
    fn is_idle(&self) -> bool {
        self.is_empty()
    }

    fn add(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }
}

impl Sink for Digester {
    fn is_idle(&self) -> bool {
        self.is_empty()
    }

    fn add(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Sink for Vec<u8> {
        fn is_idle(&self) -> bool {
            false
        }

        fn add(&mut self, bytes: &[u8]) {
            self.extend_from_slice(bytes);
        }
    }

    #[tokio::test]
    async fn the_hasher_sees_every_byte_in_order_however_the_input_is_cut() {
        let input: Bytes = (0..251).collect::<Vec<u8>>().repeat(13_000).into();
        for length in [1_000, 16 << 10, 300_000, BATCH_BYTES, input.len()] {
            let mut hashing = Hashing::new(Vec::<u8>::new());
            for chunk in input.chunks(length) {
                hashing.add(&input.slice_ref(chunk)).await;
                assert!(hashing.batch.len() < BATCH_CHUNKS_MAX);
            }
            assert!(hashing.finish().await == input, "{length}");
        }
    }
}
