//! Protects the program's signal handlers from libfabric's dependencies.
//!
//! On Debian, libfabric loads libinfinipath (a provider for old cards), which installs handlers for SIGTERM, SIGINT,
//! SIGSEGV and others. They print a backtrace and exit, which prevents a graceful shutdown.
//! [`crate::prepare_environment`] disables them. If it was not called, the program's handlers are restored right after
//! the library is loaded.

use std::ffi::CStr;

/// The signals for which libinfinipath installs handlers.
const TAKEN: [libc::c_int; 6] = [libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGABRT, libc::SIGINT, libc::SIGTERM];
/// Part of that library's file name.
const LIBINFINIPATH: &[u8] = b"libinfinipath";

/// The program's handlers for the signals in [`TAKEN`].
pub(crate) struct Handlers([libc::sigaction; TAKEN.len()]);

impl Handlers {
    pub(crate) fn now() -> Self {
        Self(TAKEN.map(|signal| action_of(signal).unwrap_or_else(empty_action)))
    }

    /// Restores the handlers that libinfinipath replaced. Handlers installed by other code are kept.
    pub(crate) fn restore(&self) {
        for (signal, action) in TAKEN.into_iter().zip(&self.0) {
            if is_taken(signal) {
                set(signal, action);
            }
        }
    }
}

/// Resets libinfinipath's signal handlers to the default and returns their number. Other handlers are kept.
///
/// Only programs that load libfabric themselves need this. When this crate loads it, it restores the handlers.
pub fn reclaim_signals() -> usize {
    let default = empty_action();
    TAKEN.into_iter().filter(|signal| is_taken(*signal) && set(*signal, &default)).count()
}

/// Whether the current handler of `signal` lies in libinfinipath.
fn is_taken(signal: libc::c_int) -> bool {
    let Some(found) = action_of(signal) else { return false };
    let handler = found.sa_sigaction;
    if handler == libc::SIG_DFL || handler == libc::SIG_IGN {
        return false;
    }
    let mut library = libc::Dl_info {
        dli_fname: std::ptr::null(),
        dli_fbase: std::ptr::null_mut(),
        dli_sname: std::ptr::null(),
        dli_saddr: std::ptr::null_mut(),
    };
    // SAFETY: dladdr does not dereference the address, and `library` is valid for writes.
    let known = unsafe { libc::dladdr(handler as *const libc::c_void, &raw mut library) };
    if known == 0 || library.dli_fname.is_null() {
        return false;
    }
    // SAFETY: the dynamic linker keeps the name of a loaded object as a C string for as long as it is loaded.
    let file = unsafe { CStr::from_ptr(library.dli_fname) };
    file.to_bytes().windows(LIBINFINIPATH.len()).any(|part| part == LIBINFINIPATH)
}

fn action_of(signal: libc::c_int) -> Option<libc::sigaction> {
    let mut found = empty_action();
    // SAFETY: `found` is valid for writes, and no new action is installed.
    let rc = unsafe { libc::sigaction(signal, std::ptr::null(), &raw mut found) };
    (rc == 0).then_some(found)
}

fn set(signal: libc::c_int, action: &libc::sigaction) -> bool {
    // SAFETY: `action` is the default or was installed before. The pointer for the old action may be null.
    unsafe { libc::sigaction(signal, action, std::ptr::null_mut()) == 0 }
}

/// The default action with no flags and an empty mask.
fn empty_action() -> libc::sigaction {
    // SAFETY: all zeros are a valid sigaction: SIG_DFL, no flags, an empty mask, no restorer.
    unsafe { std::mem::zeroed() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_library_holds_a_signal_once_libfabric_is_loaded() {
        crate::backend::library::library().unwrap();
        assert!(TAKEN.into_iter().all(|signal| !is_taken(signal)));
        assert_eq!(reclaim_signals(), 0);
    }
}
