//! Fits a daemon's limit on client connections to its limit on open files, after raising the latter as far as it may.
//! Each daemon does so at its start. A *descriptor* here is a file descriptor.

use quarry_fabric::Provider;
use quarry_trust::Limits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::{info, warn};

/// Descriptors reserved for files, lanes (7 for each of 256), nodes, administrators, handshakes and metrics.
const RESERVED: u64 = 4096;

/// What a client holds at a data node: a connection for its calls, one for each stripe of its reads, and one to a lane.
const PER_DATA_NODE_CLIENT: u64 = 2 + Provider::STRIPES_MAX as u64;

/// Raises the soft limit on open files to the hard limit. Returns it, if there is one.
pub fn raise() -> Option<u64> {
    let found = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: found.maximum, ..found };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => found.maximum,
        Err(error) => {
            warn!(%error, "failed to raise the open file limit");
            found.current
        }
    }
}

/// Raises the limit on open files, and lowers `limits` to fit.
pub fn fit(limits: &mut Limits) {
    let Some(files) = raise() else { return };
    let fitting = connections(files);
    if fitting >= limits.connections_max {
        info!(files, connections_max = limits.connections_max, "client connection limit");
        return;
    }
    warn!(
        files,
        wanted = limits.connections_max,
        connections_max = fitting,
        "client connection limit reduced: raise the open file limit (LimitNOFILE, ulimit -n)"
    );
    limits.connections_max = fitting;
    limits.connections_per_client_max = limits.connections_per_client_max.min(fitting);
}

/// Like [`fit`]. Also warns if the admitted clients could not all connect to the fabric, which no setting limits.
pub fn fit_data_node(limits: &mut Limits) {
    fit(limits);
    let Some(files) = getrlimit(Resource::Nofile).current else { return };
    let clients = connections(files) as u64 / PER_DATA_NODE_CLIENT;
    if clients < limits.connections_max as u64 {
        warn!(files, clients, "the open file limit carries only this many clients: raise it (LimitNOFILE, ulimit -n)");
    }
}

/// The client connection limit: all unreserved descriptors, but at least a quarter of the total.
fn connections(files: u64) -> usize {
    let spare = files.saturating_sub(RESERVED).max(files / 4).max(1);
    usize::try_from(spare).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_unreserved_descriptors_or_at_least_a_quarter() {
        assert_eq!(connections(65_536), 61_440);
        assert_eq!(connections(4096), 1024);
        assert_eq!(connections(1024), 256);
        assert_eq!(connections(0), 1);
    }
}
