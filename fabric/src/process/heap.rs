//! Tunes glibc's allocator to retain a bounded amount of freed memory.
//!
//! By default glibc trims the top of its heap and maps every large allocation anew. Nodes constantly allocate and free
//! buffers of half a MiB (in the log database, for example), and zeroing their pages took 10% of a meta node's CPU
//! time.

/// Larger allocations get their own mapping, which is unmapped on free.
const MMAP_THRESHOLD_BYTES: i32 = 8 << 20;
/// Maximum free memory retained at the top of an arena.
const TRIM_THRESHOLD_BYTES: i32 = 64 << 20;
/// Limits the number of arenas, because each retains its own free memory.
const ARENAS_MAX: i32 = 8;
/// Extra memory requested when an arena grows.
const TOP_PAD_BYTES: i32 = 1 << 20;

/// Environment variables with which an operator tunes the allocator.
const OVERRIDE_VARIABLES: [&str; 5] =
    ["GLIBC_TUNABLES", "MALLOC_ARENA_MAX", "MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_", "MALLOC_TOP_PAD_"];

/// Makes the allocator retain freed memory. With `one_heap` all threads share one arena, which suits machines with few
/// cores. Call this in `main`, before spawning threads.
///
/// Returns whether the settings were applied. Does nothing on other C libraries, or if the operator has set
/// `GLIBC_TUNABLES`, `MALLOC_ARENA_MAX` or a similar variable.
pub fn keep_freed_memory(one_heap: bool) -> bool {
    let overridden = OVERRIDE_VARIABLES.iter().any(|name| std::env::var_os(name).is_some());
    !overridden && options(one_heap)
}

/// Returns the free pages of all arenas to the system. Call it after freeing a large structure, whose memory would
/// otherwise serve only the threads of its own arena. Does nothing on other C libraries.
pub fn release_freed_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim takes an integer and does its own locking.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(target_env = "gnu")]
fn options(one_heap: bool) -> bool {
    let set = |option: libc::c_int, value: libc::c_int| {
        // SAFETY: mallopt takes two integers and does its own locking.
        unsafe { libc::mallopt(option, value) == 1 }
    };
    let arenas = set(libc::M_ARENA_MAX, if one_heap { 1 } else { ARENAS_MAX });
    let bounds = [
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES),
        (libc::M_TOP_PAD, TOP_PAD_BYTES),
    ];
    bounds.into_iter().fold(arenas, |all, (option, value)| set(option, value) && all)
}

#[cfg(not(target_env = "gnu"))]
fn options(_: bool) -> bool {
    false
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use super::*;

    /// This thread's minor page faults so far.
    fn faults() -> i64 {
        let mut usage = std::mem::MaybeUninit::<libc::rusage>::zeroed();
        // SAFETY: `usage` is valid for writes of a rusage.
        let rc = unsafe { libc::getrusage(libc::RUSAGE_THREAD, usage.as_mut_ptr()) };
        assert_eq!(rc, 0);
        // SAFETY: all zeros are a valid rusage, and the call has written it.
        unsafe { usage.assume_init() }.ru_minflt
    }

    #[test]
    fn freed_memory_is_reused_without_page_faults() {
        assert!(keep_freed_memory(true), "the environment must not tune the allocator");
        let use_once = || {
            let pieces: Vec<Vec<u8>> = (1..=6).map(|byte| vec![byte; 4 << 20]).collect();
            assert_eq!(pieces.iter().map(|piece| u64::from(piece[4095])).sum::<u64>(), 21);
        };
        use_once();
        let before = faults();
        for _ in 0..10 {
            use_once();
        }
        // Ten times 24 MiB are 61,440 pages.
        assert!(faults() - before < 6_144, "{} pages", faults() - before);
    }
}
