//! Borrowed memory that several threads fill at once, in pieces that interleave.
//!
//! A slice splits only into contiguous parts, and the columns of a matrix are none. [`Targets`] instead lets each thread
//! write anywhere. Like relaxed atomic stores, its writes may meet without undefined behaviour, and no thread can read.

use super::copy::copy_opaque;
use std::{marker::PhantomData, ptr::NonNull};

/// Slices that are borrowed for writes from any thread.
#[derive(Debug)]
pub struct Targets<'a> {
    slices: Vec<NonNull<[u8]>>,
    _borrow: PhantomData<&'a mut [u8]>,
}

// SAFETY: the pointers stand for exclusive borrows of bytes, which may move to another thread.
unsafe impl Send for Targets<'_> {}
// SAFETY: a shared reference allows only the opaque writes of `TargetWriter`.
unsafe impl Sync for Targets<'_> {}

/// One thread's access to [`Targets`].
#[derive(Debug)]
pub struct TargetWriter<'a> {
    /// The pointers also keep the writer on its thread, which must end the writes.
    slices: &'a [NonNull<[u8]>],
}

impl<'a> FromIterator<&'a mut [u8]> for Targets<'a> {
    fn from_iter<I: IntoIterator<Item = &'a mut [u8]>>(slices: I) -> Self {
        Self { slices: slices.into_iter().map(NonNull::from).collect(), _borrow: PhantomData }
    }
}

impl Targets<'_> {
    /// Lends a writer to `work`. Its writes are complete on return, which has a cost, so make many in one call.
    pub fn fill<T>(&self, work: impl FnOnce(&TargetWriter<'_>) -> T) -> T {
        work(&TargetWriter { slices: &self.slices })
    }
}

impl TargetWriter<'_> {
    /// Copies `bytes` to `offset` in the slice number `target`. Where the processor allows, whole cache lines bypass its
    /// cache, so that it does not first read them from memory.
    ///
    /// # Panics
    /// If they do not fit.
    pub fn write(&self, target: usize, offset: usize, bytes: &[u8]) {
        let slice = self.slices[target];
        assert!(offset <= slice.len() && bytes.len() <= slice.len() - offset, "the bytes must fit their target");
        // SAFETY: `Targets` borrows the slice, exclusively, so `bytes` lie elsewhere. The writer's drop ends the stream.
        unsafe { stream(bytes, slice.cast::<u8>().as_ptr().wrapping_add(offset)) };
    }
}

#[cfg(target_arch = "x86_64")]
impl Drop for TargetWriter<'_> {
    fn drop(&mut self) {
        // SAFETY: the fence accesses no memory. It orders the streamed lines before any store that publishes them.
        unsafe { std::arch::asm!("sfence", options(nostack, preserves_flags)) };
    }
}

/// # Safety
/// `to` is writable for the length of `bytes`, and does not overlap them. An `sfence` of this thread precedes any read.
#[cfg(target_arch = "x86_64")]
unsafe fn stream(bytes: &[u8], to: *mut u8) {
    const LINE_BYTES: usize = 64;
    let (head, rest) = bytes.split_at((to.addr().wrapping_neg() % LINE_BYTES).min(bytes.len()));
    let (lines, tail) = rest.split_at(rest.len() - rest.len() % LINE_BYTES);
    if !lines.is_empty() {
        // SAFETY: the loop accesses exactly `lines` and their place in the destination, which is aligned for the stores.
        unsafe {
            std::arch::asm!(
                "2:",
                "movdqu {a}, [{from} + {at}]",
                "movdqu {b}, [{from} + {at} + 16]",
                "movdqu {c}, [{from} + {at} + 32]",
                "movdqu {d}, [{from} + {at} + 48]",
                "movntdq [{to} + {at}], {a}",
                "movntdq [{to} + {at} + 16], {b}",
                "movntdq [{to} + {at} + 32], {c}",
                "movntdq [{to} + {at} + 48], {d}",
                "add {at}, 64",
                "cmp {at}, {length}",
                "jb 2b",
                from = in(reg) lines.as_ptr(),
                to = in(reg) to.wrapping_add(head.len()),
                length = in(reg) lines.len(),
                at = inout(reg) 0_usize => _,
                a = out(xmm_reg) _,
                b = out(xmm_reg) _,
                c = out(xmm_reg) _,
                d = out(xmm_reg) _,
                options(nostack)
            );
        }
    }
    for (part, offset) in [(head, 0), (tail, bytes.len() - tail.len())] {
        if !part.is_empty() {
            // SAFETY: the part lies at `offset` in `bytes`, for all of which the caller guarantees the destination.
            unsafe { copy_opaque(part.as_ptr(), to.wrapping_add(offset), part.len()) };
        }
    }
}

/// # Safety
/// `to` is writable for the length of `bytes`, and does not overlap them.
#[cfg(not(target_arch = "x86_64"))]
unsafe fn stream(bytes: &[u8], to: *mut u8) {
    // SAFETY: the caller guarantees the destination.
    unsafe { copy_opaque(bytes.as_ptr(), to, bytes.len()) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_of_any_alignment_and_length_changes_only_its_bytes() {
        let bytes = Vec::from_iter(1..=200);
        for (offset, length) in (0..64).flat_map(|offset| (0..=200).map(move |length| (offset, length))) {
            let [mut found, mut expected] = [[0; 300]; 2];
            Targets::from_iter([&mut found[..]]).fill(|writer| writer.write(0, offset, &bytes[..length]));
            expected[offset..offset + length].copy_from_slice(&bytes[..length]);
            assert_eq!(found, expected);
        }
    }

    #[test]
    #[should_panic(expected = "must fit")]
    fn a_write_beyond_its_target_is_refused() {
        Targets::from_iter([&mut [0; 8][..]]).fill(|writer| writer.write(0, 5, &[1; 4]));
    }
}
