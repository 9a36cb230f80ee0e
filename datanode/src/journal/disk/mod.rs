//! The journal's only access to the host: one flat folder, and a clock to time it.

pub(crate) mod buffer;
pub(crate) mod folder;
pub(crate) mod latency;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod sim;

use buffer::{Buffer, Pool, size};
use bytes::Bytes;
use quarry_fabric::Memory;
use rustix::io::Errno;
use std::{collections::BTreeMap, fmt, io, ops::Range, time::Duration};

/// The size of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// Its total size.
    pub total_bytes: u64,
    /// The part that this process can still allocate.
    pub available_bytes: u64,
}

/// A folder of files. Every method blocks. One thread changes the folder while any number of threads read.
pub trait Disk: fmt::Debug + Send + Sync {
    /// The alignment of the offsets, lengths and buffers of `read` and `write`: a power of two from 64 to 4,096.
    fn block_bytes(&self) -> u64;
    /// A monotonic time.
    fn now(&self) -> Duration;
    /// The size of the file system.
    fn space(&self) -> io::Result<DiskSpace>;
    /// Fails if the folder was removed or replaced since the first call that found it.
    fn check_folder(&self) -> io::Result<()> {
        Ok(())
    }
    /// The names and lengths of all files.
    fn list(&self) -> io::Result<BTreeMap<String, u64>>;
    /// Returns the count of bytes read, which is short only at the end of the file.
    fn read(&self, file: &str, offset: u64, into: &mut [u8]) -> io::Result<usize>;
    /// Like `read`, into three consecutive parts, of which the second lies in `memory`. The count may be short anywhere.
    fn read_into(
        &self,
        file: &str,
        offset: u64,
        memory: &Memory,
        parts: (&mut [u8], Range<usize>, &mut [u8]),
    ) -> io::Result<usize>;
    /// Writes consecutive parts. Until `sync` returns, a power cut keeps any subset of their sectors.
    fn write(&self, file: &str, offset: u64, parts: &[&[u8]]) -> io::Result<()>;
    /// Makes a file's contents and length durable. Fails if the file has lost its name since the write.
    fn sync(&self, file: &str) -> io::Result<()>;
    /// Makes the folder's entries durable.
    fn sync_folder(&self) -> io::Result<()>;
    /// Creates the file if needed, and truncates it or allocates blocks for it. A failure keeps the old length.
    fn resize(&self, file: &str, bytes: u64) -> io::Result<()>;
    /// Renames a file durably.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. A power cut may undo the removal.
    fn remove(&self, file: &str) -> io::Result<()>;
    /// Creates or replaces a file atomically and durably. Creates the folder if needed.
    fn replace(&self, file: &str, bytes: &[u8]) -> io::Result<()>;
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether a read failed because the data is gone, and not because the process lacks a resource or permission.
pub(crate) fn is_data_loss(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
        || matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG | Errno::NODATA | Errno::ILSEQ))
}

/// Reads an unaligned range, or the part of it that precedes the end of the file.
pub(crate) fn read_range(disk: &dyn Disk, pool: &Pool, file: &str, range: Range<u64>) -> io::Result<Bytes> {
    read_range_mut(disk, pool, file, range).map(RangeBuffer::freeze)
}

/// Like [`read_range`], for a caller that decrypts in place.
pub(crate) fn read_range_mut(disk: &dyn Disk, pool: &Pool, file: &str, range: Range<u64>) -> io::Result<RangeBuffer> {
    let start = range.start - range.start % disk.block_bytes();
    let bytes = size(range.end.next_multiple_of(disk.block_bytes()) - start);
    let mut buffer = pool.take(bytes);
    let filled = disk.read(file, start, &mut buffer[..bytes])?;
    let within = |offset: u64| size(offset - start).min(filled);
    Ok(RangeBuffer { buffer, range: within(range.start)..within(range.end) })
}

/// A range of a file, within the aligned buffer that it was read into.
#[derive(Default)]
pub(crate) struct RangeBuffer {
    buffer: Buffer,
    range: Range<usize>,
}

impl RangeBuffer {
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.buffer[self.range.clone()]
    }

    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self.buffer).slice(self.range)
    }
}
