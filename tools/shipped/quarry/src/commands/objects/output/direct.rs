//! Writes a new file by direct I/O, which spares the page cache and most of the processor time of a download.
//!
//! Direct I/O needs aligned memory, offsets and lengths. The last bytes go through the page cache, and so does
//! everything once the file system has refused direct I/O.

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt as _,
    sync::Arc,
};

const BLOCK_BYTES: usize = 4096;
const BUFFER_BYTES: usize = 4 << 20;

/// Appends to an empty file.
pub(super) struct DirectWriter {
    file: Arc<File>,
    /// The bytes in the file.
    offset: u64,
    /// Holds `waiting` bytes from `start` on, which is aligned.
    buffer: Vec<u8>,
    start: usize,
    waiting: usize,
}

impl DirectWriter {
    /// `None` if the file system has no direct I/O.
    pub(super) fn new(file: Arc<File>) -> Option<Self> {
        set_direct(&file, true).ok()?;
        Some(Self::aligned(file))
    }

    fn aligned(file: Arc<File>) -> Self {
        let buffer = vec![0; BUFFER_BYTES + BLOCK_BYTES];
        // This is the distance from the buffer's address to the next aligned one.
        let start = buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        Self { file, offset: 0, buffer, start, waiting: 0 }
    }

    pub(super) fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if self.waiting == 0 && bytes.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
            let (blocks, rest) = bytes.split_at(bytes.len() - bytes.len() % BLOCK_BYTES);
            write_at(&self.file, blocks, &mut self.offset)?;
            bytes = rest;
        }
        while !bytes.is_empty() {
            let buffer = &mut self.buffer[self.start..][..BUFFER_BYTES];
            let (now, later) = bytes.split_at(bytes.len().min(BUFFER_BYTES - self.waiting));
            let filled = self.waiting + now.len();
            buffer[self.waiting..filled].copy_from_slice(now);
            self.waiting = filled % BLOCK_BYTES;
            write_at(&self.file, &buffer[..filled - self.waiting], &mut self.offset)?;
            buffer.copy_within(filled - self.waiting..filled, 0);
            bytes = later;
        }
        Ok(())
    }

    /// Writes the last, incomplete block.
    pub(super) fn finish(&self) -> io::Result<()> {
        set_direct(&self.file, false)?;
        self.file.write_all_at(&self.buffer[self.start..][..self.waiting], self.offset)
    }
}

/// Some file systems accept the flag and then refuse the write, or need larger blocks.
fn write_at(file: &File, bytes: &[u8], offset: &mut u64) -> io::Result<()> {
    match file.write_all_at(bytes, *offset) {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
            set_direct(file, false)?;
            file.write_all_at(bytes, *offset)?;
        }
        result => result?,
    }
    *offset += bytes.len() as u64;
    Ok(())
}

fn set_direct(file: &File, is_direct: bool) -> io::Result<()> {
    let mut flags = fcntl_getfl(file)?;
    flags.set(OFlags::DIRECT, is_direct);
    Ok(fcntl_setfl(file, flags)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn chunks_of_any_length_and_alignment_arrive_in_order() {
        let memory = (0..251).collect::<Vec<u8>>().repeat(20_000);
        let aligned = &memory[memory.as_ptr().addr().wrapping_neg() % BLOCK_BYTES..];
        let chunks = [&aligned[..8192], &aligned[..5000], &aligned[..4096], &aligned[1..], &[], &aligned[3..10]];
        let named = tempfile::NamedTempFile::new().unwrap();
        let file = Arc::new(named.reopen().unwrap());
        // On a file system without direct I/O, the same writes go through the page cache.
        let mut writer = DirectWriter::new(Arc::clone(&file)).unwrap_or_else(|| DirectWriter::aligned(file));
        chunks.iter().for_each(|chunk| writer.write(chunk).unwrap());
        writer.finish().unwrap();
        assert!(fs::read(named.path()).unwrap() == chunks.concat());
    }

    #[test]
    fn a_write_that_direct_io_refuses_goes_through_the_page_cache() {
        let named = tempfile::NamedTempFile::new().unwrap();
        let _ = set_direct(named.as_file(), true);
        write_at(named.as_file(), b"unaligned", &mut 0).unwrap();
        assert_eq!(fs::read(named.path()).unwrap(), b"unaligned");
    }
}
