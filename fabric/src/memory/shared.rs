//! Memory that other processes can read: a memfd that only its creator's mapping can write.
//!
//! A descriptor's access mode protects nothing here, because its holder can open it again through `/proc`. Seals do:
//! they refuse every later write and writable mapping, and any change of size, which would cause `SIGBUS`.

use super::{
    Memory,
    mapping::{HUGE_PAGE_BYTES, map, system},
};
use crate::FabricError;
use rustix::{
    fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, ftruncate, memfd_create},
    io::Errno,
    mm::{Advice, MapFlags, ProtFlags, madvise, mmap},
    process::{Resource, getrlimit},
};
use std::{
    fs, io,
    ops::Range,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    sync::{
        Arc, LazyLock, Once,
        atomic::{AtomicU64, Ordering},
    },
};

/// Linux 6.1. The C library's headers may be older.
const MADV_COLLAPSE: libc::c_int = 25;
/// Unmapping blocks the process's other calls to `mmap`, so page tables are emptied in steps of this size first.
const UNMAP_STEP_BYTES: usize = 64 << 20;

/// The file behind shared memory.
pub(crate) struct SharedFile {
    pub(crate) descriptor: OwnedFd,
    /// Unique in this process.
    pub(crate) number: u64,
    /// For each whole huge page, the one attempt to allocate it.
    huge_pages: Box<[Once]>,
}

impl Memory {
    /// Like [`allocate`](Self::allocate), for memory that the local path lets other processes read. Forked children
    /// never inherit it.
    ///
    /// # Errors
    /// As [`allocate`](Self::allocate). A kernel before Linux 5.1 cannot seal the memory.
    pub fn allocate_shared(bytes: usize) -> Result<Arc<Self>, FabricError> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        if bytes == 0 {
            return Err(FabricError::Empty { what: "an allocation" });
        }
        // The kernel would kill the process instead of refusing.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < bytes as u64) {
            return Err(system("ftruncate", Errno::FBIG));
        }
        let descriptor = memfd_create("quarry", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING);
        let descriptor = descriptor.map_err(|error| system("memfd_create", error))?;
        ftruncate(&descriptor, bytes as u64).map_err(|error| system("ftruncate", error))?;
        let mapped = Self::of_file(descriptor.as_fd(), bytes, ProtFlags::READ | ProtFlags::WRITE);
        let mut memory = mapped.map_err(|error| system("mmap", error))?;
        let seals = SealFlags::FUTURE_WRITE | SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL;
        fcntl_add_seals(&descriptor, seals).map_err(|error| system("fcntl(F_SEAL_FUTURE_WRITE)", error))?;
        // Most hosts ignore this advice for shared memory, so `prepare` insists.
        let _ = memory.advise(Advice::LinuxHugepage);
        let huge_pages = (0..bytes / HUGE_PAGE_BYTES).map(|_| Once::new()).collect();
        memory.shared = Some(SharedFile { descriptor, number: NEXT.fetch_add(1, Ordering::Relaxed), huge_pages });
        Ok(Arc::new(memory))
    }

    /// Allocates the huge pages of shared memory that `range` touches, before its first write. Changes no byte.
    ///
    /// Small pages cost the writer and every reader a fault each, and each reader 2 MiB of page tables per GiB.
    pub fn prepare(&self, range: Range<usize>) {
        for (number, attempt) in self.huge_pages(range) {
            attempt.call_once(|| {
                let start = self.start().wrapping_add(number * HUGE_PAGE_BYTES).cast();
                // SAFETY: the page lies in our mapping, and keeps its contents.
                if unsafe { madvise(start, 1, Advice::LinuxPopulateWrite) }.is_ok() {
                    // SAFETY: as above. The call needs one small page to begin with. If it fails, small pages serve.
                    unsafe { libc::madvise(start, HUGE_PAGE_BYTES, MADV_COLLAPSE) };
                }
            });
        }
    }

    /// Whether [`prepare`](Self::prepare) would return at once.
    #[must_use]
    pub fn is_prepared(&self, range: Range<usize>) -> bool {
        self.huge_pages(range).all(|(_, attempt)| attempt.is_completed())
    }

    /// The huge pages that `range` touches, by number. Anonymous memory has none, because the kernel supplies its own.
    fn huge_pages(&self, range: Range<usize>) -> impl Iterator<Item = (usize, &Once)> {
        static HOST_ALLOWS: LazyLock<bool> = LazyLock::new(|| {
            fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").is_ok_and(|it| !it.contains("[never]"))
        });
        let all = match &self.shared {
            Some(shared) if *HOST_ALLOWS => &shared.huge_pages[..],
            _ => &[],
        };
        all.iter().enumerate().take(range.end.div_ceil(HUGE_PAGE_BYTES)).skip(range.start / HUGE_PAGE_BYTES)
    }

    fn of_file(file: BorrowedFd<'_>, bytes: usize, access: ProtFlags) -> rustix::io::Result<Self> {
        let start = map(0, bytes, ProtFlags::empty())?;
        let memory = Self { start, length: bytes, owner: None, shared: None };
        // SAFETY: this replaces the aligned addresses that were just reserved, and that nothing else knows.
        unsafe { mmap(start.as_ptr().cast(), bytes, access, MapFlags::SHARED | MapFlags::FIXED, file, 0) }?;
        memory.advise(Advice::LinuxDontFork)?;
        Ok(memory)
    }
}

/// The shared memory of another process, mapped for reading.
pub(crate) struct ForeignMemory(Memory);

impl ForeignMemory {
    /// Maps all of `file`, and closes it.
    pub(crate) fn map(file: OwnedFd) -> io::Result<Self> {
        if !fcntl_get_seals(&file)?.contains(SealFlags::SHRINK) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let bytes = usize::try_from(fstat(&file)?.st_size).map_err(io::Error::other)?;
        let memory = Memory::of_file(file.as_fd(), bytes, ProtFlags::READ)?;
        // A core dump would allocate all of it, and contain the values of others.
        memory.advise(Advice::LinuxDontDump)?;
        Ok(Self(memory))
    }

    /// The result must not be written.
    pub(crate) fn readable(&self) -> &Memory {
        &self.0
    }

    /// Like a drop, but lets the process's other threads go on. Blocks.
    pub(crate) fn unmap(self) {
        for at in (0..self.0.len()).step_by(UNMAP_STEP_BYTES) {
            let (start, bytes) = (self.0.start().wrapping_add(at), UNMAP_STEP_BYTES.min(self.0.len() - at));
            // SAFETY: the range lies in our mapping. The pages of a shared file keep their contents.
            let _ = unsafe { madvise(start.cast(), bytes, Advice::LinuxDontNeed) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::{
        fs::{FallocateFlags, fallocate},
        mm::{MprotectFlags, mprotect},
    };
    use std::os::fd::AsRawFd as _;

    const BYTES: usize = 2 * HUGE_PAGE_BYTES + 100;

    fn reopened(memory: &Memory) -> OwnedFd {
        let path = format!("/proc/self/fd/{}", memory.shared.as_ref().unwrap().descriptor.as_raw_fd());
        fs::File::options().read(true).write(true).open(path).unwrap().into()
    }

    #[test]
    fn a_descriptor_of_shared_memory_allows_no_change_even_if_it_is_opened_for_writing() {
        let memory = Memory::allocate_shared(BYTES).unwrap();
        let file = reopened(&memory);
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let refusals = [
            rustix::io::pwrite(&file, b"x", 0).map(drop),
            ftruncate(&file, 1),
            ftruncate(&file, 2 * BYTES as u64),
            fallocate(&file, hole, 0, 4096),
            Memory::of_file(file.as_fd(), BYTES, ProtFlags::READ | ProtFlags::WRITE).map(drop),
        ];
        assert_eq!(refusals, [Err(Errno::PERM); 5]);
        let foreign = ForeignMemory::map(file).unwrap();
        let writable = MprotectFlags::READ | MprotectFlags::WRITE;
        // SAFETY: the range is a mapping of this test.
        assert_eq!(unsafe { mprotect(foreign.readable().start().cast(), 4096, writable) }, Err(Errno::ACCESS));
    }

    #[test]
    fn a_reader_sees_later_writes_and_huge_pages_keep_the_earlier_ones() {
        let memory = Memory::allocate_shared(BYTES).unwrap();
        let foreign = ForeignMemory::map(reopened(&memory)).unwrap();
        memory.copy_in(5000, b"early").unwrap();
        memory.prepare(0..BYTES);
        assert!(memory.is_prepared(0..BYTES));
        memory.copy_in(BYTES - 4, b"late").unwrap();
        let found = [(5000, 5), (BYTES - 4, 4)].map(|(at, bytes)| foreign.readable().copy_to_vec(at, bytes).unwrap());
        assert_eq!(found, [&b"early"[..], b"late"]);
    }

    #[test]
    fn a_file_that_can_shrink_is_not_mapped() {
        let file = memfd_create("unsealed", MemfdFlags::CLOEXEC).unwrap();
        ftruncate(&file, 4096).unwrap();
        assert!(ForeignMemory::map(file).is_err());
    }
}
