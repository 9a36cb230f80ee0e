//! Copies memory that a peer may write at the same time.
//!
//! The copies use inline assembly or volatile accesses. The compiler can therefore neither reread the source after the
//! copy was validated nor assume that it has no concurrent writers.

/// The bytes that one round of [`copy_blocks`] moves.
const BLOCK_BYTES: usize = 64;

/// Copies each byte once.
///
/// # Safety
/// Both ranges are mapped for `length` bytes and do not overlap.
#[cfg(target_arch = "x86_64")]
pub(crate) unsafe fn copy_opaque(from: *const u8, to: *mut u8, length: usize) {
    // On AMD processors `rep movsb` is many times slower if the destination lies just past the source, modulo 4096.
    // That is the usual distance between a payload in its slot and in its journal record.
    let is_slow = (1..BLOCK_BYTES).contains(&(to.addr().wrapping_sub(from.addr()) % 4096));
    let done = if is_slow { length - length % BLOCK_BYTES } else { 0 };
    if done > 0 {
        // SAFETY: the caller guarantees both ranges, and `done` is a multiple of the block size within them.
        unsafe { copy_blocks(from, to, done) };
    }
    let from = from.wrapping_add(done);
    let to = to.wrapping_add(done);
    let length = length - done;
    // SAFETY: the caller guarantees both ranges, and the ABI guarantees that the direction flag is clear.
    unsafe {
        std::arch::asm!(
            "rep movsb",
            inout("rcx") length => _,
            inout("rsi") from => _,
            inout("rdi") to => _,
            options(nostack, preserves_flags)
        );
    }
}

/// Copies each byte once.
///
/// # Safety
/// Both ranges are mapped for `length` bytes and do not overlap.
#[cfg(not(target_arch = "x86_64"))]
pub(crate) unsafe fn copy_opaque(from: *const u8, to: *mut u8, length: usize) {
    let done = length - length % BLOCK_BYTES;
    if done > 0 {
        // SAFETY: the caller guarantees both ranges, and `done` is a multiple of the block size within them.
        unsafe { copy_blocks(from, to, done) };
    }
    for at in done..length {
        // SAFETY: `at` is within the source.
        let byte = unsafe { from.wrapping_add(at).read_volatile() };
        // SAFETY: `at` is within the destination.
        unsafe { to.wrapping_add(at).write_volatile(byte) };
    }
}

/// Copies each byte once through SSE2 registers, which every x86-64 processor has.
///
/// # Safety
/// As for [`copy_opaque`], and `length` is a positive multiple of [`BLOCK_BYTES`].
#[cfg(target_arch = "x86_64")]
unsafe fn copy_blocks(from: *const u8, to: *mut u8, length: usize) {
    // SAFETY: the loop accesses exactly `length` bytes of each range, with instructions that need no alignment.
    unsafe {
        std::arch::asm!(
            "2:",
            "movdqu {a}, [{from} + {at}]",
            "movdqu {b}, [{from} + {at} + 16]",
            "movdqu {c}, [{from} + {at} + 32]",
            "movdqu {d}, [{from} + {at} + 48]",
            "movdqu [{to} + {at}], {a}",
            "movdqu [{to} + {at} + 16], {b}",
            "movdqu [{to} + {at} + 32], {c}",
            "movdqu [{to} + {at} + 48], {d}",
            "add {at}, 64",
            "cmp {at}, {length}",
            "jb 2b",
            from = in(reg) from,
            to = in(reg) to,
            length = in(reg) length,
            at = inout(reg) 0_usize => _,
            a = out(xmm_reg) _,
            b = out(xmm_reg) _,
            c = out(xmm_reg) _,
            d = out(xmm_reg) _,
            options(nostack)
        );
    }
}

/// Copies each byte once through NEON registers, which every 64-bit Arm processor has.
///
/// # Safety
/// As for [`copy_opaque`], and `length` is a positive multiple of [`BLOCK_BYTES`].
#[cfg(target_arch = "aarch64")]
unsafe fn copy_blocks(from: *const u8, to: *mut u8, length: usize) {
    // SAFETY: the loop accesses exactly `length` bytes of each range. On normal memory it needs no alignment.
    unsafe {
        std::arch::asm!(
            "2:",
            "ldp {a:q}, {b:q}, [{from}], #32",
            "ldp {c:q}, {d:q}, [{from}], #32",
            "stp {a:q}, {b:q}, [{to}], #32",
            "stp {c:q}, {d:q}, [{to}], #32",
            "subs {length}, {length}, #64",
            "b.ne 2b",
            from = inout(reg) from => _,
            to = inout(reg) to => _,
            length = inout(reg) length => _,
            a = out(vreg) _,
            b = out(vreg) _,
            c = out(vreg) _,
            d = out(vreg) _,
            options(nostack)
        );
    }
}

/// Copies each byte once, with the accesses that the compiler chooses for a volatile array.
///
/// # Safety
/// As for [`copy_opaque`], and `length` is a positive multiple of [`BLOCK_BYTES`].
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
unsafe fn copy_blocks(from: *const u8, to: *mut u8, length: usize) {
    let is_aligned = from.cast::<u64>().is_aligned() && to.cast::<u64>().is_aligned();
    for at in (0..length).step_by(BLOCK_BYTES) {
        let from = from.wrapping_add(at);
        let to = to.wrapping_add(at);
        if is_aligned {
            // SAFETY: the block is within both ranges, and both are aligned for words.
            unsafe { copy_volatile::<[u64; BLOCK_BYTES / 8]>(from, to) };
        } else {
            // SAFETY: the block is within both ranges.
            unsafe { copy_volatile::<[u8; BLOCK_BYTES]>(from, to) };
        }
    }
}

/// # Safety
/// Both pointers are valid and aligned for `T`, in which any bytes are a value.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
unsafe fn copy_volatile<T>(from: *const u8, to: *mut u8) {
    // SAFETY: the caller guarantees the source.
    let value = unsafe { from.cast::<T>().read_volatile() };
    // SAFETY: the caller guarantees the destination.
    unsafe { to.cast::<T>().write_volatile(value) };
}
