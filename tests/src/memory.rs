//! The memory use of a process, read from `/proc`.

/// The resident bytes of a process.
///
/// # Panics
/// If the process has exited.
#[must_use]
pub fn resident(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

/// The most bytes of a process that were ever resident.
///
/// # Panics
/// If the process has exited.
#[must_use]
pub fn peak_resident(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("the process is running");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("the kernel prints a number") << 10
}
