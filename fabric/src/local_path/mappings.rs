//! The server's memory, as a client sees it: one read-only mapping of each file, which all its windows share.

use super::{channel::Channel, messages::Place, windows::locate};
use crate::{
    FabricError, LocalBuffer, Pieces, RemoteSpan, Streamed,
    memory::{mapping::HUGE_PAGE_BYTES, shared::ForeignMemory},
};
use std::{
    collections::HashMap,
    fmt, io,
    ops::Range,
    os::fd::OwnedFd,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering, fence},
    },
    thread,
};

/// The mappings of one channel.
#[derive(Default)]
pub(super) struct Mappings {
    by_file: HashMap<u64, Weak<Mapping>>,
    /// The page tables that reads have needed in them.
    tables: Arc<AtomicUsize>,
}

struct Mapping {
    /// `None` only during the drop.
    memory: Option<ForeignMemory>,
    /// For each page table, whether a read has needed it. One covers as much as a huge page.
    has_table: Box<[AtomicBool]>,
    tables: Arc<AtomicUsize>,
}

/// A readable window of the server.
pub(super) struct MappedWindow {
    mapping: Arc<Mapping>,
    place: Place,
}

/// Bytes of a server's memory, which this process reads by itself. They can change at any time, so validate the copy.
///
/// This keeps the server's memory allocated even after its death. Drop it as soon as the copy is made.
#[derive(Clone)]
pub struct MappedSpan {
    mapping: Arc<Mapping>,
    range: Range<usize>,
    channel: Arc<Channel>,
}

impl Mappings {
    /// The window at `place` of `file`. Maps the file unless it is mapped.
    pub(super) fn window(&mut self, place: Place, file: OwnedFd) -> io::Result<MappedWindow> {
        let mapping = match self.by_file.get(&place.file).and_then(Weak::upgrade) {
            Some(mapping) => mapping,
            None => {
                let memory = ForeignMemory::map(file)?;
                let count = memory.readable().len().div_ceil(HUGE_PAGE_BYTES);
                let has_table = (0..count).map(|_| AtomicBool::new(false)).collect();
                Arc::new(Mapping { memory: Some(memory), has_table, tables: Arc::clone(&self.tables) })
            }
        };
        if place.range.end > mapping.memory().readable().len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.by_file.insert(place.file, Arc::downgrade(&mapping));
        Ok(MappedWindow { mapping, place })
    }

    /// How much of the server's memory the page tables cover.
    pub(super) fn touched_bytes(&self) -> u64 {
        self.tables.load(Ordering::Relaxed) as u64 * HUGE_PAGE_BYTES as u64
    }
}

impl Mapping {
    fn memory(&self) -> &ForeignMemory {
        self.memory.as_ref().expect("only the drop takes the memory")
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // The last process that maps a dead server's memory also frees it, which can take seconds.
        let Some(memory) = self.memory.take() else { return };
        drop(thread::Builder::new().name("quarry-unmap".to_owned()).spawn(|| memory.unmap()));
    }
}

impl MappedWindow {
    /// `None` unless `remote` lies in this window.
    pub(super) fn span(&self, remote: RemoteSpan, channel: &Arc<Channel>) -> Option<MappedSpan> {
        let range = locate(self.place.base, &self.place.range, remote.address, usize::try_from(remote.len).ok()?)?;
        for has_table in &self.mapping.has_table[range.start / HUGE_PAGE_BYTES..range.end.div_ceil(HUGE_PAGE_BYTES)] {
            if !has_table.swap(true, Ordering::Relaxed) {
                self.mapping.tables.fetch_add(1, Ordering::Relaxed);
            }
        }
        Some(MappedSpan { mapping: Arc::clone(&self.mapping), range, channel: Arc::clone(channel) })
    }
}

impl MappedSpan {
    /// Fills `into` from `offset`, reading each byte once.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`]. Nothing is copied.
    pub fn copy_out(&self, offset: usize, into: &mut [u8]) -> Result<(), FabricError> {
        self.mapping.memory().readable().copy_out(self.locate(offset, into.len())?, into)
    }

    /// Like [`Memory::stream_out`](crate::Memory::stream_out).
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`]. Nothing is copied.
    pub fn stream_out(&self, offset: usize, into: &mut [u8]) -> Result<Option<Streamed>, FabricError> {
        self.mapping.memory().readable().stream_out(self.locate(offset, into.len())?, into)
    }

    /// The offset in the mapping of `bytes` at `offset` in this span.
    fn locate(&self, offset: usize, bytes: usize) -> Result<usize, FabricError> {
        let end = offset.saturating_add(bytes);
        if end > self.range.len() {
            return Err(FabricError::OutOfRange { start: offset, end, length: self.range.len() });
        }
        Ok(self.range.start + offset)
    }

    /// Copies all bytes to the buffers of a read.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`] unless they are exactly as long as this span.
    pub fn fill(&self, local: &Pieces<LocalBuffer>) -> Result<(), FabricError> {
        let length = local.iter().map(|piece| piece.range.len()).sum();
        if self.range.len() != length {
            return Err(FabricError::OutOfRange { start: 0, end: self.range.len(), length });
        }
        let mut from = self.range.start;
        for LocalBuffer { memory, range, .. } in local.iter() {
            memory.copy_from(range.clone(), self.mapping.memory().readable(), from)?;
            from += range.len();
        }
        Ok(())
    }

    /// Whether the server's endpoint is still open. A copy counts only if this holds after it.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        fence(Ordering::SeqCst);
        self.channel.is_connected()
    }
}

impl fmt::Debug for MappedSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MappedSpan").field("range", &self.range).finish_non_exhaustive()
    }
}
