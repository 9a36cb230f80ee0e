//! Copies a large range and takes its CRC-32C in one loop, on x86-64.
//!
//! A copy that is followed by a checksum leaves the processor idle in the first and the memory in the second. This loop
//! keeps both busy, and its stores bypass the cache, which would first read the destination. Each word is read once,
//! and that register is both summed and stored, so the sum is that of the copy even if a peer changes the source.

use super::Memory;
use crate::FabricError;

const WORD_BYTES: usize = 8;

/// The first bytes of a buffer, which [`Memory::stream_out`] has filled in two halves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Streamed {
    /// The length of each half.
    pub half_bytes: usize,
    /// The CRC-32C of each half. One chain of sums would be slower than the memory.
    pub crcs: [u32; 2],
}

impl Memory {
    /// Fills all but up to 15 bytes of `into` from `offset`, past the cache. Returns `None`, and copies nothing, if this
    /// processor cannot, or if `into` does not begin at a word.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`].
    pub fn stream_out(&self, offset: usize, into: &mut [u8]) -> Result<Option<Streamed>, FabricError> {
        let from = self.at(offset, into.len())?;
        let half_bytes = into.len() / (2 * WORD_BYTES) * WORD_BYTES;
        if half_bytes == 0 || !into.as_ptr().addr().is_multiple_of(WORD_BYTES) {
            return Ok(None);
        }
        // SAFETY: `at` checked the range, which lives as long as `self`. `into` is exclusive and cannot overlap the
        // mapping. Both have two halves of whole words.
        let crcs = unsafe { stream_halves(from, into.as_mut_ptr(), half_bytes) };
        Ok(crcs.map(|crcs| Streamed { half_bytes, crcs }))
    }
}

/// # Safety
/// Both ranges are mapped for twice `half_bytes`, which is a positive multiple of a word, and do not overlap.
#[cfg(target_arch = "x86_64")]
unsafe fn stream_halves(from: *const u8, to: *mut u8, half_bytes: usize) -> Option<[u32; 2]> {
    if !is_x86_feature_detected!("sse4.2") {
        return None;
    }
    let (mut first, mut second) = (u32::MAX, u32::MAX);
    // SAFETY: the loop accesses exactly the two halves of each range. The fence orders its stores before later ones.
    unsafe {
        std::arch::asm!(
            // The upper halves of these registers are undefined.
            "mov {first:e}, {first:e}",
            "mov {second:e}, {second:e}",
            "2:",
            "mov {word}, [{from}]",
            "crc32 {first:r}, {word}",
            "movnti [{to}], {word}",
            "mov {word}, [{from} + {half}]",
            "crc32 {second:r}, {word}",
            "movnti [{to} + {half}], {word}",
            "add {from}, 8",
            "add {to}, 8",
            "cmp {to}, {middle}",
            "jb 2b",
            "sfence",
            from = inout(reg) from => _,
            to = inout(reg) to => _,
            half = in(reg) half_bytes,
            middle = in(reg) to.wrapping_add(half_bytes),
            first = inout(reg) first,
            second = inout(reg) second,
            word = out(reg) _,
            options(nostack)
        );
    }
    Some([!first, !second])
}

/// # Safety
/// As on x86-64.
#[cfg(not(target_arch = "x86_64"))]
unsafe fn stream_halves(_from: *const u8, _to: *mut u8, _half_bytes: usize) -> Option<[u32; 2]> {
    None
}
