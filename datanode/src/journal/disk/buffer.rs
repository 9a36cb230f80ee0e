//! Buffers aligned for direct I/O. A pool reuses them, because faulting in fresh memory costs more than filling it.

use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    fmt, mem,
    ops::{Deref, DerefMut},
    sync::Arc,
};

/// The alignment of a buffer's address and length.
pub(crate) const ALIGN_BYTES: usize = 4096;
const IDLE_BYTES_MAX: usize = 160 << 20;
const IDLE_BUFFERS_MAX: usize = 256;

/// Converts a length on disk to a length in memory.
pub(crate) fn size(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a data node has 64-bit addresses")
}

#[derive(Clone, Default)]
pub(crate) struct Pool(Arc<Mutex<Idle>>);

#[derive(Default)]
struct Idle {
    /// Least recently used first.
    buffers: VecDeque<Vec<u8>>,
    bytes: usize,
    used: bool,
}

impl Pool {
    /// Returns a buffer of at least `bytes`, with arbitrary contents.
    pub(crate) fn take(&self, bytes: usize) -> Buffer {
        let needed = bytes.next_multiple_of(ALIGN_BYTES) + ALIGN_BYTES;
        let memory = self.reuse(needed).unwrap_or_else(|| vec![0; needed]);
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN_BYTES;
        Buffer { end: start + memory.len() - ALIGN_BYTES, start, memory, pool: self.clone() }
    }

    fn reuse(&self, bytes: usize) -> Option<Vec<u8>> {
        let mut idle = self.0.lock();
        idle.used = true;
        let found = idle.buffers.iter().rposition(|memory| (bytes..=2 * bytes).contains(&memory.len()))?;
        let memory = idle.buffers.remove(found)?;
        idle.bytes -= memory.len();
        Some(memory)
    }

    /// Frees the idle buffers if no buffer was taken since the last call.
    pub(crate) fn trim(&self) {
        let mut idle = self.0.lock();
        if !mem::take(&mut idle.used) {
            *idle = Idle::default();
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}

/// Returns to its pool when dropped.
#[derive(Default)]
pub(crate) struct Buffer {
    memory: Vec<u8>,
    start: usize,
    end: usize,
    pool: Pool,
}

impl Buffer {
    /// Grows to at least `bytes` and keeps the contents.
    pub(crate) fn grow(&mut self, bytes: usize) {
        if bytes > self.len() {
            let mut larger = self.pool.take(bytes.max(2 * self.len()));
            larger[..self.len()].copy_from_slice(self);
            *self = larger;
        }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut idle = self.pool.0.lock();
        idle.bytes += self.memory.len();
        idle.buffers.push_back(mem::take(&mut self.memory));
        while (idle.bytes > IDLE_BYTES_MAX || idle.buffers.len() > IDLE_BUFFERS_MAX)
            && let Some(oldest) = idle.buffers.pop_front()
        {
            idle.bytes -= oldest.len();
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.memory[self.start..self.end]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.end]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buffer({} bytes)", self.len())
    }
}
