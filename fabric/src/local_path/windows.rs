//! The registrations of one endpoint, as the local path sees them. Keeps *Fenced writers* and *Epochs are monotonic*.
//!
//! A *window* is a range that is registered for remote access. Closing a registration refuses new requests. Closing the
//! endpoint also stops the writes in flight, and ends the channels of the clients that have mapped a window.

use super::{channel::Channel, messages::Place};
use crate::{Access, Memory};
use parking_lot::RwLock;
use rustix::fs::fcntl_get_seals;
use std::{
    collections::HashMap,
    io::{self, ErrorKind},
    ops::Range,
    os::fd::OwnedFd,
    sync::{Arc, Weak},
};

/// A fence waits for the copy of at most this much.
const STEP_BYTES: usize = 256 << 10;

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
    /// `None` once the endpoint is closed. Each step of a write holds it for reading, after the lock of its channel.
    open: RwLock<Option<Open>>,
}

#[derive(Default)]
struct Open {
    by_key: HashMap<u64, Weak<Window>>,
    /// The channels of the clients that have mapped a window.
    readers: Vec<Weak<Channel>>,
}

/// A write that a window allows.
pub(super) struct AdmittedWrite<'a> {
    windows: &'a Windows,
    memory: Arc<Memory>,
    target: Range<usize>,
    files: &'a [OwnedFd],
    sources: &'a [Range<usize>],
}

impl Open {
    fn window(&self, key: u64, needed: Access) -> io::Result<Arc<Window>> {
        let window = self.by_key.get(&key).and_then(Weak::upgrade);
        window.filter(|window| [needed, Access::RemoteReadWrite].contains(&window.access)).ok_or_else(refused)
    }
}

impl Windows {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { open: RwLock::new(Some(Open::default())) })
    }

    pub(crate) fn insert(&self, key: u64, window: Weak<Window>) {
        if let Some(Open { by_key, .. }) = &mut *self.open.write() {
            by_key.retain(|_, window| window.strong_count() > 0);
            by_key.insert(key, window);
        }
    }

    /// The file behind the readable window of `key`, for the client of `channel`.
    pub(super) fn share(&self, channel: &Arc<Channel>, key: u64) -> io::Result<(Place, OwnedFd)> {
        let mut open = self.open.write();
        let open = open.as_mut().ok_or_else(refused)?;
        let window = open.window(key, Access::RemoteRead)?;
        // A descriptor exposes the whole file.
        if window.range.len() != window.memory.len() {
            return Err(ErrorKind::Unsupported.into());
        }
        let file = window.memory.shared.as_ref().ok_or(ErrorKind::Unsupported)?;
        open.readers.retain(|known| known.strong_count() > 0 && known.as_ptr() != Arc::as_ptr(channel));
        open.readers.push(Arc::downgrade(channel));
        Ok((Place { file: file.number, base: window.base, range: window.range.clone() }, file.descriptor.try_clone()?))
    }

    /// Checks a write to `address` of the `sources`, which are ranges of the `files`.
    pub(super) fn admit_write<'a>(
        &'a self,
        key: u64,
        address: u64,
        files: &'a [OwnedFd],
        sources: &'a [Range<usize>],
    ) -> io::Result<AdmittedWrite<'a>> {
        // Only files in memory have seals. The read of any other could block, and a fence with it.
        if files.len() != sources.len() || files.iter().any(|file| fcntl_get_seals(file).is_err()) {
            return Err(ErrorKind::InvalidInput.into());
        }
        let window = self.open.read().as_ref().ok_or_else(refused)?.window(key, Access::RemoteWrite)?;
        let bytes = sources.iter().try_fold(0_usize, |sum, range| sum.checked_add(range.len()));
        let target = bytes.and_then(|bytes| locate(window.base, &window.range, address, bytes)).ok_or_else(refused)?;
        Ok(AdmittedWrite { windows: self, memory: Arc::clone(&window.memory), target, files, sources })
    }

    /// On return, no write changes a window, and each client that has mapped one can see that its channel has ended.
    pub(crate) fn close(&self) {
        let open = self.open.write().take();
        let readers = open.into_iter().flat_map(|open| open.readers);
        readers.filter_map(|channel| channel.upgrade()).for_each(|channel| channel.end());
    }
}

impl AdmittedWrite<'_> {
    /// Copies until the write is complete, or the endpoint or `channel` has ended. Blocks.
    pub(super) fn run(self, channel: &Channel) -> io::Result<()> {
        let mut at = self.target.start;
        for (file, source) in self.files.iter().zip(self.sources) {
            let mut from = source.start;
            while from < source.end {
                let range = at..at + STEP_BYTES.min(source.end - from);
                let bytes = channel.while_open(|| match &*self.windows.open.read() {
                    Some(_) => self.memory.read_file(file, from as u64, (&mut [], range, &mut [])),
                    None => Err(refused()),
                })?;
                if bytes == 0 {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                from += bytes;
                at += bytes;
            }
        }
        Ok(())
    }
}

/// The part of `window` that has `bytes` at the remote `address`, if `base` is that of its first byte.
pub(super) fn locate(base: u64, window: &Range<usize>, address: u64, bytes: usize) -> Option<Range<usize>> {
    let start = window.start.checked_add(usize::try_from(address.checked_sub(base)?).ok()?)?;
    let end = start.checked_add(bytes)?;
    (end <= window.end).then_some(start..end)
}

fn refused() -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, "no open registration allows the transfer")
}
