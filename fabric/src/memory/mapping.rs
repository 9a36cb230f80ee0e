//! Memory that the network may read and write.
//!
//! Mappings are zeroed and page-aligned, and large ones use huge pages. By default, children do not inherit
//! them. A peer may change the bytes at any time, so they cannot be borrowed. Callers copy them in and out, and
//! validate the copy.
//!
//! Data nodes keep their regions in a `Memory`, and clients their pools.

use super::{copy::copy_opaque, shared::SharedFile};
use crate::FabricError;
use bytes::Bytes;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};
use std::{
    fmt,
    ops::Range,
    panic::{AssertUnwindSafe, RefUnwindSafe, UnwindSafe},
    ptr::NonNull,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// Below this size huge pages cannot help.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Set by [`inherit_memory_on_fork`].
static INHERITED: AtomicBool = AtomicBool::new(false);

/// Makes forked children inherit later allocations, so that they can still read the values of their parent.
///
/// With an RDMA card this needs Linux 5.12, which copies pinned pages at a fork instead of sharing them.
pub fn inherit_memory_on_fork() {
    INHERITED.store(true, Ordering::Relaxed);
}

/// Zeroed, page-aligned memory, unmapped on drop. Endpoints and operations that may access it hold an `Arc` to it.
pub struct Memory {
    pub(super) start: NonNull<u8>,
    pub(super) length: usize,
    /// Keeps the memory of a [borrowed pool](crate::Pool::borrow) alive. Such memory is not unmapped.
    pub(super) owner: Option<Box<dyn Send + Sync + UnwindSafe + RefUnwindSafe>>,
    /// `None` for anonymous memory.
    pub(crate) shared: Option<SharedFile>,
}

// SAFETY: the mapping is not tied to a thread. Shared access goes through `copy_in` and `copy_out`, whose copies are
// opaque to the compiler, so concurrent access cannot make them unsound.
unsafe impl Send for Memory {}
// SAFETY: as above.
unsafe impl Sync for Memory {}

impl Memory {
    /// Maps `bytes` bytes of zeroed memory. Pages are allocated on first access.
    ///
    /// # Errors
    /// [`FabricError::Empty`] for zero bytes, [`FabricError::System`] if the mapping fails.
    pub fn allocate(bytes: usize) -> Result<Arc<Self>, FabricError> {
        Self::allocate_at(0, bytes)
    }

    /// Like [`allocate`](Self::allocate), at the virtual [`address`](Self::address) if that is free and not zero.
    ///
    /// # Errors
    /// As [`allocate`](Self::allocate).
    pub fn allocate_at(address: usize, bytes: usize) -> Result<Arc<Self>, FabricError> {
        if bytes == 0 {
            return Err(FabricError::Empty { what: "an allocation" });
        }
        let start = map(address, bytes, ProtFlags::READ | ProtFlags::WRITE).map_err(|error| system("mmap", error))?;
        let memory = Self { start, length: bytes, owner: None, shared: None };
        // A fork would make these pages copy-on-write, and an RDMA card would keep writing to the wrong copy.
        if !INHERITED.load(Ordering::Relaxed) {
            memory.advise(Advice::LinuxDontFork).map_err(|error| system("madvise(MADV_DONTFORK)", error))?;
        }
        if bytes >= HUGE_PAGE_BYTES
            && let Err(error) = memory.advise(Advice::LinuxHugepage)
        {
            tracing::debug!(%error, "no huge pages for registered memory, small ones are used");
        }
        Ok(Arc::new(memory))
    }

    /// Like [`allocate`](Self::allocate), but forked children always inherit the memory.
    pub(crate) fn allocate_inherited(bytes: usize) -> Result<Arc<Self>, FabricError> {
        let memory = Self::allocate(bytes)?;
        memory.advise(Advice::LinuxDoFork).map_err(|error| system("madvise(MADV_DOFORK)", error))?;
        Ok(memory)
    }

    /// # Safety
    /// `bytes` is non-empty, and stays mapped until `owner` is dropped. It is writable, or the result is never written.
    pub(crate) unsafe fn borrow(bytes: NonNull<[u8]>, owner: impl Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            start: bytes.cast(),
            length: bytes.len(),
            owner: Some(Box::new(AssertUnwindSafe(owner))),
            shared: None,
        })
    }

    /// Wraps immutable bytes, or returns `None` if they are empty.
    ///
    /// # Safety
    /// The result is used only as the source of writes.
    pub(crate) unsafe fn source(bytes: &Bytes) -> Option<Arc<Self>> {
        if bytes.is_empty() {
            return None;
        }
        // SAFETY: a clone keeps the bytes at their address, and the caller never writes to them.
        Some(unsafe { Self::borrow(NonNull::from(&**bytes), bytes.clone()) })
    }

    /// Where `bytes` lie in this memory, if all of them do.
    pub(crate) fn range_of(&self, bytes: &[u8]) -> Option<Range<usize>> {
        let start = bytes.as_ptr().addr().checked_sub(self.start.addr().get())?;
        let end = start + bytes.len();
        (end <= self.length).then_some(start..end)
    }

    /// Like [`allocate`](Self::allocate), but prefaults all pages, which detects a memory shortage immediately.
    ///
    /// # Errors
    /// As [`allocate`](Self::allocate).
    pub fn allocate_populated(bytes: usize) -> Result<Arc<Self>, FabricError> {
        let memory = Self::allocate(bytes)?;
        memory.populate()?;
        Ok(memory)
    }

    /// Prefaults all pages of a new allocation. It may zero bytes that were already written.
    ///
    /// # Errors
    /// [`FabricError::System`] if memory is short.
    pub fn populate(&self) -> Result<(), FabricError> {
        self.prepare(0..self.length);
        match self.advise(Advice::LinuxPopulateWrite) {
            // Kernels before 5.14 do not know this advice: touch every page instead.
            Err(rustix::io::Errno::INVAL) => (0..self.length).step_by(4096).try_for_each(|at| self.copy_in(at, &[0])),
            result => result.map_err(|error| system("madvise(MADV_POPULATE_WRITE)", error)),
        }
    }

    /// The virtual address of the first byte.
    #[must_use]
    pub fn address(&self) -> usize {
        self.start.addr().get()
    }

    /// Whether the kernel can prefault a mapping in one call (Linux 5.14). Otherwise
    /// [`allocate_populated`](Self::allocate_populated) touches each page.
    #[must_use]
    pub fn populates_at_once() -> bool {
        Self::allocate(4096).is_ok_and(|memory| memory.advise(Advice::LinuxPopulateWrite).is_ok())
    }

    /// Length in bytes.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "it is never empty")]
    pub fn len(&self) -> usize {
        self.length
    }

    /// Fills `into` from `offset`, reading each byte once. A concurrent remote write can yield any mix of old and new
    /// bytes.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`]. Nothing is copied.
    pub fn copy_out(&self, offset: usize, into: &mut [u8]) -> Result<(), FabricError> {
        let from = self.at(offset, into.len())?;
        // SAFETY: `at` checked the range, which lives as long as `self`. `into` is exclusive and cannot overlap the
        // mapping.
        unsafe { copy_opaque(from, into.as_mut_ptr(), into.len()) };
        Ok(())
    }

    /// Like [`copy_out`](Self::copy_out), into a new vector.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`].
    pub fn copy_to_vec(&self, offset: usize, length: usize) -> Result<Vec<u8>, FabricError> {
        let from = self.at(offset, length)?;
        let mut copy = Vec::with_capacity(length);
        // SAFETY: `at` checked the source; the vector has room for `length` bytes.
        unsafe { copy_opaque(from, copy.as_mut_ptr(), length) };
        // SAFETY: the first `length` bytes were just written.
        unsafe { copy.set_len(length) };
        Ok(copy)
    }

    /// Copies `bytes` to `offset`.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`]. Nothing is copied.
    pub fn copy_in(&self, offset: usize, bytes: &[u8]) -> Result<(), FabricError> {
        let to = self.at(offset, bytes.len())?;
        // SAFETY: `at` checked the range, which lives as long as `self`. `bytes` cannot overlap it: only a pool lends
        // out its mapping, and never a span that a `LocalBuffer` holds.
        unsafe { copy_opaque(bytes.as_ptr(), to, bytes.len()) };
        Ok(())
    }

    /// Fills `range` from `offset` of another memory.
    pub(crate) fn copy_from(&self, range: Range<usize>, source: &Self, offset: usize) -> Result<(), FabricError> {
        assert!(!std::ptr::eq(self, source), "the ranges could overlap");
        let (from, to) = (source.at(offset, range.len())?, self.at(range.start, range.len())?);
        // SAFETY: `at` checked both ranges, which live as long as their memories. No reference points to `range`, as
        // for `copy_in`.
        unsafe { copy_opaque(from, to, range.len()) };
        Ok(())
    }

    /// Address of the first byte, for libfabric.
    pub(crate) fn start(&self) -> *mut u8 {
        self.start.as_ptr()
    }

    pub(super) fn at(&self, offset: usize, length: usize) -> Result<*mut u8, FabricError> {
        let end = offset.checked_add(length).filter(|end| *end <= self.length);
        if end.is_none() {
            let end = offset.saturating_add(length);
            return Err(FabricError::OutOfRange { start: offset, end, length: self.length });
        }
        // SAFETY: offset <= length of the mapping.
        Ok(unsafe { self.start().add(offset) })
    }

    pub(super) fn advise(&self, advice: Advice) -> rustix::io::Result<()> {
        // SAFETY: the range is our own mapping, and none of the advice that we give discards pages.
        unsafe { madvise(self.start().cast(), self.length, advice) }
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if self.owner.is_some() {
            return;
        }
        // SAFETY: `allocate` created this mapping. Every user holds an `Arc`, so none is left.
        if let Err(error) = unsafe { munmap(self.start().cast(), self.length) } {
            tracing::error!(%error, bytes = self.length, "munmap failed, the memory is lost to this process");
        }
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memory").field("start", &self.start).field("length", &self.length).finish()
    }
}

/// Maps `bytes`, at a multiple of the huge page size if they fill one. A single small page would make an RDMA card
/// translate the whole registration by small pages.
pub(super) fn map(hint: usize, bytes: usize, access: ProtFlags) -> rustix::io::Result<NonNull<u8>> {
    let slack = if bytes >= HUGE_PAGE_BYTES { HUGE_PAGE_BYTES } else { 0 };
    // SAFETY: `sysconf` has no preconditions.
    let page_bytes = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).expect("Linux knows its page size");
    let pages = bytes.checked_next_multiple_of(page_bytes).ok_or(rustix::io::Errno::NOMEM)?;
    let hint = std::ptr::without_provenance_mut(hint);
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
    // SAFETY: without MAP_FIXED the address is only a hint, so the new mapping touches no existing memory.
    let mapped = unsafe { mmap_anonymous(hint, pages.saturating_add(slack), access, flags) }?;
    let mapped = mapped.cast::<u8>();
    let head = mapped.addr().next_multiple_of(slack.max(1)) - mapped.addr();
    for (offset, length) in [(0, head), (head + pages, slack - head)] {
        if length > 0 {
            // SAFETY: the range is the part of the new mapping that lies before or behind the result.
            unsafe { munmap(mapped.wrapping_add(offset).cast(), length) }?;
        }
    }
    Ok(NonNull::new(mapped.wrapping_add(head)).expect("mmap without MAP_FIXED never returns address zero"))
}

pub(super) fn system(call: &'static str, error: rustix::io::Errno) -> FabricError {
    FabricError::System { call, text: error.to_string(), hint: crate::error::errno_hint(error.raw_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_copied_in_come_out_again_at_every_alignment() {
        let memory = Memory::allocate(64 << 10).unwrap();
        let bytes: Vec<u8> = (0..1000u32).map(|i| (i * 7 % 251).to_le_bytes()[0] + 1).collect();
        for offset in [0, 1, 7, 8, 4095, (64 << 10) - 1000] {
            memory.copy_in(offset, &bytes).unwrap();
            let mut out = vec![0; 1000];
            memory.copy_out(offset, &mut out).unwrap();
            assert_eq!(out, bytes);
            assert_eq!(memory.copy_to_vec(offset, 1000).unwrap(), bytes);
        }
    }

    #[test]
    fn a_copy_is_exact_at_every_distance_within_a_page() {
        let memory = Memory::allocate(8192).unwrap();
        let bytes: Vec<u8> = (1..=251).cycle().take(8192).collect();
        memory.copy_in(0, &bytes).unwrap();
        for length in [0, 63, 64, 65, 1000] {
            let mut out = vec![0; length + 1];
            for offset in 0..4096 {
                memory.copy_out(offset, &mut out[..length]).unwrap();
                assert!(out[..length] == bytes[offset..offset + length] && out[length] == 0, "{length} at {offset}");
            }
        }
    }

    #[test]
    fn copies_outside_of_the_memory_are_refused_and_copy_nothing() {
        let memory = Memory::allocate(4096).unwrap();
        let mut out = [7; 16];
        for offset in [4081, 4096, usize::MAX - 3] {
            assert!(matches!(memory.copy_out(offset, &mut out), Err(FabricError::OutOfRange { .. })));
            assert!(matches!(memory.copy_in(offset, &out), Err(FabricError::OutOfRange { .. })));
        }
        assert_eq!(out, [7; 16]);
        assert_eq!(memory.copy_to_vec(0, 4096).unwrap(), vec![0; 4096]);
        assert_eq!(memory.copy_in(4096, &[]), Ok(()));
    }

    #[test]
    fn memory_of_zero_or_impossible_size_is_refused() {
        assert!(matches!(Memory::allocate(0), Err(FabricError::Empty { .. })));
        assert!(matches!(Memory::allocate(usize::MAX / 2), Err(FabricError::System { call: "mmap", .. })));
    }

    #[test]
    fn populated_memory_is_resident_and_zeroed() {
        let memory = Memory::allocate_populated(3 << 20).unwrap();
        assert_eq!(memory.len(), 3 << 20);
        assert_eq!(memory.copy_to_vec(0, 3 << 20).unwrap(), vec![0; 3 << 20]);
    }

    #[test]
    fn large_memory_begins_on_a_huge_page_and_is_mapped_to_its_end() {
        for bytes in [HUGE_PAGE_BYTES, HUGE_PAGE_BYTES + 1, 5 * HUGE_PAGE_BYTES - 4096] {
            let memory = Memory::allocate(bytes).unwrap();
            assert_eq!(memory.address() % HUGE_PAGE_BYTES, 0);
            memory.copy_in(bytes - 1, &[7]).unwrap();
        }
    }
}
