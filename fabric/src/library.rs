//! Loads libfabric on first use and keeps it loaded until the process exits.
//!
//! This module limits the side effects of loading. Debian's build takes 0.2 s to initialise and installs signal
//! handlers. The library reads its environment variables only once, at that time.

use crate::{FabricError, signals};
use libfabric_sys::{FILE, Library};
use std::{env, fs, sync::OnceLock};

static LOADED: OnceLock<Result<Loaded, FabricError>> = OnceLock::new();

struct Loaded {
    library: Library,
    /// The value of `FI_MR_CACHE_MONITOR` at load time.
    cache_monitor: Option<String>,
}

/// Settings that libfabric and its dependencies accept only from the environment.
const SETTINGS: [(&str, &str); 4] = [
    // Stops libinfinipath and libpsm2 from installing signal handlers (see `signals.rs`).
    ("IPATH_NO_BACKTRACE", "1"),
    ("HFI_NO_BACKTRACE", "1"),
    // Disables the registration cache, so that a hardware registration has the requested access and ends on close.
    (CACHE_MONITOR, "disabled"),
    // Shrinks the 1,024 message buffers that `tcp` allocates per domain, and so per lane, from 16 KiB each. Remote
    // reads and writes do not need them.
    ("FI_TCP_MAX_RX_SIZE", "128"),
];

const CACHE_MONITOR: &str = "FI_MR_CACHE_MONITOR";

/// Returns the library, loading it if necessary. Loading can take a third of a second.
pub(crate) fn library() -> Result<&'static Library, FabricError> {
    let loaded = LOADED.get_or_init(|| {
        let cache_monitor = env::var_os(CACHE_MONITOR).map(|it| it.to_string_lossy().into_owned());
        let handlers = signals::Handlers::now();
        // SAFETY: `FILE` names libfabric.
        let opened = unsafe { Library::open(FILE) };
        handlers.restore();
        let library = opened.map_err(|error| FabricError::LibraryMissing { why: error.to_string() })?;
        Ok(Loaded { library, cache_monitor })
    });
    loaded.as_ref().map(|it| &it.library).map_err(Clone::clone)
}

/// The value of `FI_MR_CACHE_MONITOR` when the library was loaded.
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
/// nothing and returns false. TCP providers still work then, but RDMA hardware needs the variables set externally.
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
    fn the_environment_is_left_alone_while_there_are_other_threads() {
        std::thread::scope(|scope| {
            let (end, ended) = std::sync::mpsc::channel::<()>();
            scope.spawn(move || ended.recv());
            assert!(!prepare_environment());
            drop(end);
        });
    }
}
