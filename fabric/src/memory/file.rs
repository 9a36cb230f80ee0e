//! Reads from a file into a [`Memory`], without a copy in between.

use super::Memory;
use std::{
    io,
    ops::Range,
    os::fd::{AsFd, AsRawFd as _},
};

impl Memory {
    /// Reads consecutive bytes from `offset` of `file` with one call: first into `before`, then into `range` of this
    /// memory, then into `after`. Direct I/O thus needs to put no unwanted byte where a peer can read it.
    ///
    /// Returns the count of bytes read, which may be short.
    ///
    /// # Errors
    /// That of `preadv`, or [`io::ErrorKind::InvalidInput`] if `range` leaves the memory.
    pub fn read_file(
        &self,
        file: impl AsFd,
        offset: u64,
        (before, range, after): (&mut [u8], Range<usize>, &mut [u8]),
    ) -> io::Result<usize> {
        if range.start > range.end || range.end > self.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let offset = libc::off_t::try_from(offset).map_err(|_| io::ErrorKind::InvalidInput)?;
        let part = |start: *mut u8, iov_len| libc::iovec { iov_base: start.cast(), iov_len };
        let parts = [
            part(before.as_mut_ptr(), before.len()),
            part(self.start().wrapping_add(range.start), range.len()),
            part(after.as_mut_ptr(), after.len()),
        ];
        // SAFETY: the slices are exclusive, and the range lies in the mapping, which lives as long as `self`. The kernel
        // writes it as a peer would, and no reference points there.
        let count = unsafe { libc::preadv(file.as_fd().as_raw_fd(), parts.as_ptr(), 3, offset) };
        usize::try_from(count).map_err(|_| io::Error::last_os_error())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, memfd_create};

    #[test]
    fn only_the_middle_of_a_read_reaches_the_memory() {
        let file = memfd_create("file", MemfdFlags::CLOEXEC).unwrap();
        rustix::io::write(&file, b"0123456789").unwrap();
        let (memory, mut before, mut after) = (Memory::allocate(8).unwrap(), [0; 2], [0; 4]);
        assert_eq!(memory.read_file(&file, 1, (&mut before, 2..6, &mut after)).unwrap(), 9);
        assert_eq!((&before, &after), (b"12", b"789\0"));
        assert_eq!(memory.copy_to_vec(0, 8).unwrap(), b"\0\x003456\0\0");
        let outside = memory.read_file(&file, 0, (&mut [], 2..9, &mut []));
        assert_eq!(outside.unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}
