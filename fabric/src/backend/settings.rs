//! libfabric's settings, which it takes only from environment variables and mostly reads once, on first use.
//!
//! The host's library gets Quarry's defaults through the environment of the process. The bundled library asks
//! [`lookup`] instead, so that it and another libfabric in the process do not see each other's settings.

use std::{
    env,
    ffi::{CStr, CString, OsStr, OsString, c_char},
    fs,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    ptr,
    sync::atomic::{AtomicPtr, Ordering},
};

/// Settings that libfabric and its dependencies accept only from the environment.
const SETTINGS: [(&str, &CStr); 4] = [
    // Stops libinfinipath and libpsm2 from installing signal handlers (see `process/signals.rs`).
    ("IPATH_NO_BACKTRACE", c"1"),
    ("HFI_NO_BACKTRACE", c"1"),
    // Disables the registration cache, so that a hardware registration has the requested access and ends on close.
    (CACHE_MONITOR, c"disabled"),
    // `tcp` allocates 1,024 message buffers per domain, and so per lane. Remote reads and writes do not need them, so
    // this shrinks each from 16 KiB to 128 bytes.
    ("FI_TCP_MAX_RX_SIZE", c"128"),
];

/// Settings of `verbs;ofi_rxm`. Peers need not agree on any of them.
const CARD_SETTINGS: [(&str, &CStr); 5] = [
    (CACHE_MONITOR, c"disabled"),
    // A shared receive queue turns off rxm's flow control. In libfabric up to 2.6.0, its messages crash an endpoint
    // that is closing.
    (SHARED_RECEIVE, c"1"),
    // Remote reads and writes consume no receive buffers.
    ("FI_OFI_RXM_MSG_RX_SIZE", c"16"),
    // The expected number of peers. An endpoint's completion queue gets 128 entries for each, which by default exceeds
    // what some cards allow. More peers still work: only the endpoint's own operations, at most 192, complete there.
    ("FI_UNIVERSE_SIZE", c"64"),
    // In microseconds. By default a new connection waits up to 10 ms while its poller spins, and every lane is new.
    ("FI_OFI_RXM_CM_PROGRESS_INTERVAL", c"100"),
];

pub(crate) const CACHE_MONITOR: &str = "FI_MR_CACHE_MONITOR";
pub(crate) const SHARED_RECEIVE: &str = "FI_OFI_RXM_USE_SRX";

/// The `getenv` of the bundled library.
///
/// # Safety
/// `name` is a C string.
pub(crate) unsafe extern "C" fn lookup(name: *const c_char) -> *const c_char {
    // SAFETY: the caller guarantees the string.
    let in_environment = unsafe { libc::getenv(name) };
    let in_environment = if in_environment.is_null() {
        None
    } else {
        // SAFETY: `getenv` returns a C string or null, and the caller would keep it just as long without this function.
        Some(unsafe { CStr::from_ptr(in_environment) })
    };
    // SAFETY: the caller guarantees the string.
    let name = unsafe { CStr::from_ptr(name) };
    for_bundled(name.to_bytes(), in_environment).map_or(ptr::null(), CStr::as_ptr)
}

/// The value of the variable `name` for the bundled library. It ignores the variables that could only break it, because
/// they are meant for another libfabric.
fn for_bundled<'a>(name: &[u8], in_environment: Option<&'a CStr>) -> Option<&'a CStr> {
    let is_ignored = ["FI_PROVIDER", CACHE_MONITOR, SHARED_RECEIVE].iter().any(|it| it.as_bytes() == name);
    if is_ignored {
        return default_of(name);
    }
    in_environment.or_else(|| default_of(name))
}

/// Quarry's default for the variable `name`.
pub(crate) fn default_of(name: &[u8]) -> Option<&'static CStr> {
    SETTINGS.iter().chain(&CARD_SETTINGS).find(|(variable, _)| variable.as_bytes() == name).map(|(_, value)| *value)
}

/// Adds the settings of RDMA cards to the environment, for the host's library.
pub(crate) fn export_for_cards() {
    add_to_environment(&CARD_SETTINGS);
}

/// Sets the variables that are not set yet, also while other threads run.
///
/// `setenv` may free the array that another thread is reading. This function publishes a new array and frees none.
fn add_to_environment(settings: &[(&str, &CStr)]) {
    unsafe extern "C" {
        static mut environ: *mut *mut c_char;
    }
    let missing: Vec<_> = settings.iter().filter(|(name, _)| env::var_os(name).is_none()).collect();
    if missing.is_empty() {
        return;
    }
    let added = missing.into_iter().map(|(name, value)| (OsString::from(name), text(value).to_owned()));
    let entries = env::vars_os().chain(added).map(|(name, value)| {
        let entry = [name.into_vec(), value.into_vec()].join(&b'=');
        CString::new(entry).expect("the environment holds C strings").into_raw()
    });
    let array = entries.chain([ptr::null_mut()]).collect::<Vec<_>>().leak();
    let slot = &raw mut environ;
    // SAFETY: `environ` is an aligned pointer that lives as long as the process. A reader sees the old or the new array,
    // and both stay valid. POSIX allows a program to replace it.
    unsafe { AtomicPtr::from_ptr(slot) }.store(array.as_mut_ptr(), Ordering::Release);
}

/// Sets the environment variables that this crate needs from libfabric, unless they are already set.
///
/// Call this first in `main`. Once other threads exist, changing the environment is unsafe, so the function does
/// nothing and returns false. Every provider still works then: loading adds the settings that RDMA cards need.
pub fn prepare_environment() -> bool {
    if !is_single_threaded() {
        return false;
    }
    for (name, value) in SETTINGS {
        if env::var_os(name).is_none() {
            // SAFETY: this thread is the only one, so no other reads or writes the environment meanwhile.
            unsafe { env::set_var(name, text(value)) };
        }
    }
    true
}

fn text(value: &CStr) -> &OsStr {
    OsStr::from_bytes(value.to_bytes())
}

fn is_single_threaded() -> bool {
    fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_added_beside_other_threads_and_replace_no_variable() {
        let path = env::var_os("PATH");
        std::thread::scope(|scope| {
            scope.spawn(|| add_to_environment(&[("QUARRY_TEST_ADDED", c"a=1"), ("PATH", c"replaced")]));
            (0..1000).for_each(|_| assert_eq!(env::var_os("PATH"), path));
        });
        assert_eq!((env::var("QUARRY_TEST_ADDED").as_deref(), env::var_os("PATH")), (Ok("a=1"), path));
    }

    #[test]
    fn the_bundled_library_ignores_only_what_would_break_it() {
        let seen = |name, in_environment| for_bundled(name, in_environment).map(|it| it.to_str().unwrap());
        // NCCL's plugin for EFA is configured with these two.
        assert_eq!(seen(b"FI_PROVIDER", Some(c"efa")), None);
        assert_eq!(seen(b"FI_MR_CACHE_MONITOR", Some(c"userfaultfd")), Some("disabled"));
        assert_eq!(seen(b"FI_OFI_RXM_USE_SRX", Some(c"0")), Some("1"));
        assert_eq!([seen(b"FI_TCP_MAX_RX_SIZE", None), seen(b"FI_UNIVERSE_SIZE", None)], [Some("128"), Some("64")]);
        assert_eq!(seen(b"FI_UNIVERSE_SIZE", Some(c"8")), Some("8"));
        assert_eq!([seen(b"FI_LOG_LEVEL", Some(c"warn")), seen(b"FI_LOG_LEVEL", None)], [Some("warn"), None]);
    }

    #[test]
    fn the_environment_is_left_alone_while_there_are_other_threads() {
        std::thread::scope(|scope| {
            let (end, ended) = std::sync::mpsc::channel::<()>();
            scope.spawn(move || ended.recv());
            assert!(!prepare_environment());
            drop(end);
        });
    }
}
