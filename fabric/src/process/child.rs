//! Spawning children from a process that has endpoints.
//!
//! libfabric opens its sockets without close-on-exec. A child that inherited them would keep the ports and connections
//! of closed endpoints open, and peers would hang.

use std::{io, os::unix::process::CommandExt, process::Command};

/// The first descriptor after standard input, output and error.
const FIRST: u32 = 3;

/// Makes the child of `command` inherit only standard input, output and error. Use this for every child of a process
/// that may have an endpoint.
pub fn without_our_descriptors(command: &mut Command) -> &mut Command {
    let close_on_exec = || {
        let flags = i32::try_from(libc::CLOSE_RANGE_CLOEXEC).expect("a small flag");
        // SAFETY: the system call touches no memory. It marks descriptors instead of closing them, which preserves the
        // pipe on which the standard library reports exec errors.
        match unsafe { libc::close_range(FIRST, u32::MAX, flags) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    };
    // SAFETY: the closure runs between fork and exec, where only async-signal-safe calls are allowed. It makes one
    // system call and does not allocate.
    unsafe { command.pre_exec(close_on_exec) }
}
