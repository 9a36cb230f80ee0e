//! Checks, on the main thread, that libfabric loads lazily, that the environment is prepared, and that the program's
//! signal handlers survive.

#![expect(unsafe_code, reason = "installs and inspects a signal handler")]
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use quarry_fabric::{Provider, library_version, prepare_environment};
use std::{env, fs, process::Command};

/// Set in the second process, which does not prepare its environment.
const UNPREPARED: &str = "QUARRY_TEST_UNPREPARED";

extern "C" fn handler(_signal: libc::c_int) {}

fn is_loaded() -> bool {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    maps.contains("libfabric.so") || maps.contains("libquarry-fabric-")
}

/// The function that handles SIGTERM.
fn handles_termination() -> usize {
    // SAFETY: all zeros are a valid sigaction.
    let mut found: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: `found` is valid for writes.
    assert_eq!(unsafe { libc::sigaction(libc::SIGTERM, std::ptr::null(), &raw mut found) }, 0);
    found.sa_sigaction
}

/// Answers `--list` and `--ignored` as the standard harness does, which nextest relies on.
#[expect(clippy::print_stdout, reason = "test runners read the list")]
fn main() {
    let has_flag = |flag: &str| env::args().any(|it| it == flag);
    if has_flag("--ignored") {
        return;
    }
    if has_flag("--list") {
        println!("libfabric_loads_lazily_and_keeps_the_signal_handlers: test");
    } else {
        libfabric_loads_lazily_and_keeps_the_signal_handlers();
    }
}

fn libfabric_loads_lazily_and_keeps_the_signal_handlers() {
    assert!(!is_loaded(), "libfabric is linked, so every program waits for it");
    let ours = handler as extern "C" fn(libc::c_int) as usize;
    // SAFETY: the handler does nothing.
    assert_ne!(unsafe { libc::signal(libc::SIGTERM, ours) }, libc::SIG_ERR);
    if env::var_os(UNPREPARED).is_none() {
        let unprepared = Command::new(env::current_exe().unwrap()).env(UNPREPARED, "1").status().unwrap();
        assert!(unprepared.success());
        assert!(prepare_environment());
        assert_eq!(env::var("FI_MR_CACHE_MONITOR").as_deref(), Ok("disabled"));
        assert_eq!(env::var("IPATH_NO_BACKTRACE").as_deref(), Ok("1"));
        assert_eq!(env::var("FI_TCP_MAX_RX_SIZE").as_deref(), Ok("128"));
    }
    assert_ne!(library_version(), (0, 0));
    Provider::detect().unwrap();
    assert!(is_loaded());
    assert_eq!(handles_termination(), ours, "the library took a signal from the program");
}
