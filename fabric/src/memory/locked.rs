//! The limit on locked memory. An RDMA card pins every registration, and overlapping ones count separately.
//!
//! To *pin* memory here is to lock it in RAM. libfabric does not name this limit when it fails, so endpoints and
//! registrations call `shortage` for a clear error.

use crate::FabricError;
use rustix::process::{Resource, getrlimit};
use std::fs;

/// The bit of `CAP_IPC_LOCK` in a set of capabilities.
const IPC_LOCK: u64 = 1 << 14;

/// How many bytes an RDMA card may pin for this process, or `None` if there is no limit.
#[must_use]
pub fn lock_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Memlock).current?;
    let read = |file| fs::read_to_string(file).unwrap_or_default();
    (!is_exempt(&read("/proc/self/status"), &read("/proc/self/uid_map"))).then_some(limit)
}

/// Returns [`FabricError::LockLimit`] if the limit keeps this process from pinning `asked` more bytes.
pub(crate) fn shortage(asked: u64) -> Option<FabricError> {
    let limit = lock_limit()?;
    let pinned = pinned_bytes(&fs::read_to_string("/proc/self/status").unwrap_or_default());
    (pinned + asked > limit).then_some(FabricError::LockLimit { needed: pinned + asked, limit })
}

/// `CAP_IPC_LOCK` lifts the limit, but only in the initial user namespace, which maps every user ID.
fn is_exempt(status: &str, uid_map: &str) -> bool {
    let capabilities = field(status, "CapEff:").and_then(|bits| u64::from_str_radix(bits, 16).ok());
    capabilities.is_some_and(|bits| bits & IPC_LOCK != 0) && uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

fn pinned_bytes(status: &str) -> u64 {
    field(status, "VmPin:").and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) << 10
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ipc_lock_in_the_initial_user_namespace_lifts_the_limit() {
        let (host, container) = ("         0          0 4294967295\n", "         0     100000      65536\n");
        let root = "VmPin:\t    2048 kB\nCapEff:\t000001ffffffffff\n";
        assert!(is_exempt(root, host));
        assert!(!is_exempt(root, container));
        assert!(!is_exempt("CapEff:\t00000000a80425fb\n", host));
        assert_eq!(pinned_bytes(root), 2 << 20);
    }
}
