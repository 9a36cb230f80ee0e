//! The registrations of one endpoint, as the local path sees them. Keeps *Fenced writers* and *Epochs are monotonic*.
//!
//! A *window* is a range that is registered for remote access. Closing a registration refuses new transfers, and closing
//! the endpoint also ends those in flight.

use super::channel::{Channel, Request, Transfer};
use crate::{Access, LocalBuffer, Memory, RemoteSpan, backend::raw::Direction};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    io::{self, ErrorKind},
    ops::Range,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

/// What a key gives access to. Its registration owns it.
pub(crate) struct Window {
    pub(crate) memory: Arc<Memory>,
    pub(crate) range: Range<usize>,
    /// The remote address of the first byte.
    pub(crate) base: u64,
    pub(crate) access: Access,
}

/// The windows of one endpoint.
pub(crate) struct Windows {
    /// Unique in this process.
    endpoint: u64,
    /// `None` once the endpoint is closed. Locked before any channel.
    open: Mutex<Option<Open>>,
}

#[derive(Default)]
struct Open {
    by_key: HashMap<u64, Weak<Window>>,
    /// Each channel that has begun a transfer here.
    channels: Vec<Weak<Channel>>,
}

impl Window {
    /// The bytes that `remote` names, if the window has them and allows `direction`.
    fn buffer(&self, direction: Direction, remote: RemoteSpan) -> Option<LocalBuffer> {
        let needed = if direction == Direction::Read { Access::RemoteRead } else { Access::RemoteWrite };
        let start = usize::try_from(remote.address.checked_sub(self.base)?).ok()?;
        let end = start.checked_add(usize::try_from(remote.len).ok()?)?;
        if end > self.range.len() || ![needed, Access::RemoteReadWrite].contains(&self.access) {
            return None;
        }
        Some(LocalBuffer::new(&self.memory, self.range.start + start..self.range.start + end))
    }
}

impl Windows {
    pub(crate) fn new() -> Arc<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Arc::new(Self { endpoint: NEXT.fetch_add(1, Ordering::Relaxed), open: Mutex::new(Some(Open::default())) })
    }

    pub(crate) fn insert(&self, key: u64, window: Weak<Window>) {
        if let Some(Open { by_key, .. }) = &mut *self.open.lock() {
            by_key.retain(|_, window| window.strong_count() > 0);
            by_key.insert(key, window);
        }
    }

    /// Begins the transfer of `request` on `channel`, if a window allows it.
    pub(super) fn admit(&self, channel: &Arc<Channel>, request: &Request) -> io::Result<()> {
        let refused = || io::Error::new(ErrorKind::PermissionDenied, "no open registration allows the transfer");
        let mut open = self.open.lock();
        let Open { by_key, channels } = open.as_mut().ok_or_else(refused)?;
        let window = by_key.get(&request.remote.key).and_then(Weak::upgrade);
        let buffer = window.and_then(|window| window.buffer(request.direction, request.remote)).ok_or_else(refused)?;
        channels.retain(|known| known.strong_count() > 0 && known.as_ptr() != Arc::as_ptr(channel));
        channels.push(Arc::downgrade(channel));
        channel.begin(Transfer { buffers: vec![buffer], endpoint: Some(self.endpoint) })
    }

    /// On return, no byte of a window is taken from a pipe or remains lent to one.
    pub(crate) fn close(&self) {
        let channels = self.open.lock().take().into_iter().flat_map(|open| open.channels);
        channels.filter_map(|channel| channel.upgrade()).for_each(|channel| channel.end_if_serving(self.endpoint));
    }
}
