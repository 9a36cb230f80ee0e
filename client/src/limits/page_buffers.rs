//! Reuses the buffers in which streamed puts collect their pages. Faulting in a new one costs more than filling it.

use bytes::Bytes;
use parking_lot::Mutex;
use quarry_wire::object::PAGE_PAYLOAD_BYTES;
use std::{fmt, mem, sync::Arc};

/// As many as a client has pages in flight, because they may all end at once.
const IDLE_MAX: usize = 16;

/// The idle buffers of one client. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct PageBuffers(Arc<Mutex<Vec<Vec<u8>>>>);

impl PageBuffers {
    /// An empty buffer. It has room for a page if one was idle.
    pub(crate) fn take(&self) -> Vec<u8> {
        self.0.lock().pop().unwrap_or_default()
    }

    /// Shares the bytes of `buffer`, and takes it back after their last use.
    pub(crate) fn freeze(&self, buffer: Vec<u8>) -> Bytes {
        Bytes::from_owner(Frozen { buffer, home: self.clone() })
    }
}

impl fmt::Debug for PageBuffers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PageBuffers").finish_non_exhaustive()
    }
}

struct Frozen {
    buffer: Vec<u8>,
    home: PageBuffers,
}

impl AsRef<[u8]> for Frozen {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let mut idle = self.home.0.lock();
        if idle.len() < IDLE_MAX && self.buffer.capacity() as u64 >= PAGE_PAYLOAD_BYTES {
            self.buffer.clear();
            idle.push(mem::take(&mut self.buffer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_full_buffers_returns_empty_after_their_last_use() {
        let buffers = PageBuffers::default();
        drop(buffers.freeze(vec![0; 100]));
        let slices: Vec<_> = (0..2 * IDLE_MAX).map(|_| buffers.freeze(vec![0; 4 << 20]).slice(..1)).collect();
        assert_eq!(buffers.take().capacity(), 0);

        drop(slices);
        assert_eq!(buffers.0.lock().len(), IDLE_MAX);
        let reused = buffers.take();
        assert_eq!((reused.len(), reused.capacity()), (0, 4 << 20));
    }
}
