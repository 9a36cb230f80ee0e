//! Loads libfabric on first use and keeps it loaded until the process exits.
//!
//! This module limits the side effects of loading. Debian's build takes 0.2 s to initialise and installs signal
//! handlers. The library takes its settings only from the environment, and reads most of them once, on first use.

use crate::{FabricError, process::signals};
use libfabric_sys::{FILE, Library};
use std::{
    env,
    ffi::{CString, OsString, c_char},
    fs,
    os::unix::ffi::OsStringExt as _,
    ptr,
    sync::{
        OnceLock,
        atomic::{AtomicPtr, Ordering},
    },
};

static LOADED: OnceLock<Result<Loaded, FabricError>> = OnceLock::new();

struct Loaded {
    library: Library,
    /// The value of `FI_MR_CACHE_MONITOR` before loading added its defaults.
    cache_monitor: Option<String>,
}

/// Settings that libfabric and its dependencies accept only from the environment.
const SETTINGS: [(&str, &str); 4] = [
    // Stops libinfinipath and libpsm2 from installing signal handlers (see `process/signals.rs`).
    ("IPATH_NO_BACKTRACE", "1"),
    ("HFI_NO_BACKTRACE", "1"),
    // Disables the registration cache, so that a hardware registration has the requested access and ends on close.
    (CACHE_MONITOR, "disabled"),
    // `tcp` allocates 1,024 message buffers per domain, and so per lane. Remote reads and writes do not need them, so
    // this shrinks each from 16 KiB to 128 bytes.
    ("FI_TCP_MAX_RX_SIZE", "128"),
];

/// Settings of `verbs;ofi_rxm`. Loading adds them on a host that has an RDMA card. Peers need not agree on any of them.
const CARD_SETTINGS: [(&str, &str); 5] = [
    (CACHE_MONITOR, "disabled"),
    // A shared receive queue turns off rxm's flow control. In libfabric up to 2.6.0, its messages crash an endpoint
    // that is closing.
    (SHARED_RECEIVE, "1"),
    // Remote reads and writes consume no receive buffers.
    ("FI_OFI_RXM_MSG_RX_SIZE", "16"),
    // The expected number of peers. An endpoint's completion queue gets 128 entries for each, which by default exceeds
    // what some cards allow. More peers still work: only the endpoint's own operations, at most 192, complete there.
    ("FI_UNIVERSE_SIZE", "64"),
    // In microseconds. By default a new connection waits up to 10 ms while its poller spins, and every lane is new.
    ("FI_OFI_RXM_CM_PROGRESS_INTERVAL", "100"),
];

const CACHE_MONITOR: &str = "FI_MR_CACHE_MONITOR";
pub(crate) const SHARED_RECEIVE: &str = "FI_OFI_RXM_USE_SRX";

/// Returns the library, loading it if necessary. Loading can take a third of a second.
pub(crate) fn library() -> Result<&'static Library, FabricError> {
    let loaded = LOADED.get_or_init(|| {
        let cache_monitor = env::var_os(CACHE_MONITOR).map(|it| it.to_string_lossy().into_owned());
        if has_card() {
            add_to_environment(&CARD_SETTINGS);
        }
        let handlers = signals::Handlers::now();
        // SAFETY: `FILE` names libfabric.
        let opened = unsafe { Library::open(FILE) };
        handlers.restore();
        let library = opened.map_err(|error| FabricError::LibraryMissing { why: error.to_string() })?;
        Ok(Loaded { library, cache_monitor })
    });
    loaded.as_ref().map(|it| &it.library).map_err(Clone::clone)
}

/// Whether this host has an RDMA card other than EFA. This crate cannot use EFA, and its settings would slow down the
/// libraries that do.
#[must_use]
pub fn has_card() -> bool {
    let is_efa =
        |card: &fs::DirEntry| fs::read_link(card.path().join("device/driver")).is_ok_and(|it| it.ends_with("efa"));
    fs::read_dir("/sys/class/infiniband").is_ok_and(|cards| cards.flatten().any(|card| !is_efa(&card)))
}

/// Sets the variables that are not set yet, also while other threads run.
///
/// `setenv` may free the array that another thread is reading. This function publishes a new array and frees none.
fn add_to_environment(settings: &[(&str, &str)]) {
    unsafe extern "C" {
        static mut environ: *mut *mut c_char;
    }
    let missing: Vec<_> = settings.iter().filter(|(name, _)| env::var_os(name).is_none()).collect();
    if missing.is_empty() {
        return;
    }
    let added = missing.into_iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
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

/// The value that the program gave `FI_MR_CACHE_MONITOR` before this crate loaded the library.
pub(crate) fn cache_monitor() -> Option<&'static str> {
    LOADED.get()?.as_ref().ok()?.cache_monitor.as_deref()
}

/// The library if it is loaded already.
pub(crate) fn loaded() -> Option<&'static Library> {
    LOADED.get()?.as_ref().ok().map(|it| &it.library)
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
            unsafe { env::set_var(name, value) };
        }
    }
    true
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
            scope.spawn(|| add_to_environment(&[("QUARRY_TEST_ADDED", "a=1"), ("PATH", "replaced")]));
            (0..1000).for_each(|_| assert_eq!(env::var_os("PATH"), path));
        });
        assert_eq!((env::var("QUARRY_TEST_ADDED").as_deref(), env::var_os("PATH")), (Ok("a=1"), path));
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
