//! Spawning children from a process that has endpoints.
//!
//! libfabric opens its sockets without close-on-exec. A child that inherited them would keep the ports and connections
//! of closed endpoints open, and peers would hang.

use std::{
    fs,
    ops::Range,
    os::{fd::RawFd, unix::process::CommandExt},
    process::Command,
};

/// The first descriptor after standard input, output and error.
const FIRST: RawFd = 3;

/// Makes the child of `command` inherit only standard input, output and error. Use this for every child of a process
/// that may have an endpoint.
pub fn without_our_descriptors(command: &mut Command) -> &mut Command {
    let end = descriptors_end();
    let close_on_exec = move || {
        // SAFETY: the system call touches no memory. It marks descriptors instead of closing them, which preserves the
        // pipe on which the standard library reports exec errors. glibc wraps it only from 2.34 on.
        if unsafe { libc::syscall(libc::SYS_close_range, FIRST, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) } != 0 {
            // Linux before 5.11.
            mark_each(FIRST..end);
        }
        Ok(())
    };
    // SAFETY: the closure runs between fork and exec, where only async-signal-safe calls are allowed. It makes only
    // system calls and does not allocate.
    unsafe { command.pre_exec(close_on_exec) }
}

/// A bound on this process's descriptors. It allows for the table to double before the fork.
fn descriptors_end() -> RawFd {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let size = status.lines().find_map(|line| line.strip_prefix("FDSize:")?.trim().parse::<RawFd>().ok());
    size.unwrap_or(1 << 16).saturating_mul(2)
}

fn mark_each(descriptors: Range<RawFd>) {
    for descriptor in descriptors {
        // SAFETY: the call touches no memory, and only fails if the descriptor is not open.
        unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::{FdFlags, dup, fcntl_getfd};
    use std::os::fd::AsRawFd;

    #[test]
    fn an_old_kernel_gets_each_descriptor_marked() {
        let inherited = dup(fs::File::open("/dev/null").unwrap()).unwrap();
        let number = inherited.as_raw_fd();
        assert!(number < descriptors_end() && fcntl_getfd(&inherited).unwrap().is_empty());
        mark_each(number..number + 1);
        assert_eq!(fcntl_getfd(&inherited).unwrap(), FdFlags::CLOEXEC);
    }
}
