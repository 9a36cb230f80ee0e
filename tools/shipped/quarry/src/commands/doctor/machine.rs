//! Checks resource limits, huge pages, kernel features, TCP settings and ports, for `quarry doctor`. `software` means
//! that the fabric runs over TCP and not on an RDMA card. A limit of `None` is unlimited.

use super::finding::Finding;
use quarry_fabric::{CongestionControl, Memory, bundled_library, lock_limit};
use quarry_tools_common::machine::size;
use rustix::process::{Resource, getrlimit};
use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
};

/// Covers a data node's 256 lanes at 7 descriptors each, and its connections.
const FILES_WANTED: u64 = 4096;
/// A client alone needs a few dozen.
const FILES_MIN: u64 = 256;
/// Enough for a small region and a client's windows.
const MEMLOCK_WANTED: u64 = 1 << 30;
/// A client's endpoints for one data node: four stripes in two directions, with 8 descriptors each.
const FILES_PER_NODE: u64 = 64;
/// On a card there is one endpoint per direction. The host's libfabric needs this much for both.
const MEMLOCK_PER_NODE: u64 = 68 << 20;
/// The bundled libfabric has smaller pools of buffers.
const MEMLOCK_PER_NODE_BUNDLED: u64 = 9 << 20;

const FILES_REMEDY: &str = "ulimit -n 65536 (nofile in /etc/security/limits.conf, LimitNOFILE=65536 in systemd units)";
const MEMLOCK_REMEDY: &str =
    "ulimit -l unlimited (memlock in /etc/security/limits.conf, LimitMEMLOCK=infinity in systemd units)";

pub(super) fn check(software: bool, findings: &mut Vec<Finding>) {
    findings.push(memlock(lock_limit(), software));
    findings.push(files(getrlimit(Resource::Nofile).current));
    findings.push(huge_pages(fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").ok().as_deref()));
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    findings.push(kernel(release.trim(), Memory::populates_at_once()));
    // The provider's check reports an unusable choice.
    if software && let Ok(chosen) = CongestionControl::from_environment() {
        let chosen = chosen.map(|it| it.name().to_owned());
        findings.push(congestion(chosen.or_else(quarry_tools_common::machine::congestion_control).as_deref()));
    }
}

/// Relevant only if the fabric runs over TCP.
fn congestion(control: Option<&str>) -> Finding {
    const CHECK: &str = "congestion";
    match control {
        Some(paced @ ("bbr" | "bbr2" | "bbr3")) => Finding::warn(
            CHECK,
            format!("{paced} for this process: its pacing slows transfers on fast networks"),
            "export QUARRY_CONGESTION_CONTROL=reno for clients, and set fabric.congestion_control on data nodes",
        ),
        Some(other) => Finding::ok(CHECK, format!("{other} for this process")),
        None => Finding::ok(CHECK, "unknown"),
    }
}

fn memlock(limit: Option<u64>, software: bool) -> Finding {
    const CHECK: &str = "memlock";
    let Some(bytes) = limit else { return Finding::ok(CHECK, "unlimited") };
    let shown = size(bytes);
    if bytes >= MEMLOCK_WANTED {
        Finding::ok(CHECK, shown)
    } else if software {
        Finding::ok(CHECK, format!("{shown}: sufficient: this provider locks no memory; RDMA hardware needs more"))
    } else {
        Finding::fail(CHECK, format!("{shown}: registered memory is locked"), MEMLOCK_REMEDY)
    }
}

fn files(limit: Option<u64>) -> Finding {
    const CHECK: &str = "open files";
    let Some(files) = limit else { return Finding::ok(CHECK, "unlimited") };
    match files {
        FILES_WANTED.. => Finding::ok(CHECK, files),
        FILES_MIN.. => {
            Finding::warn(CHECK, format!("{files}: a data node with many writers needs {FILES_WANTED}"), FILES_REMEDY)
        }
        _ => Finding::fail(CHECK, format!("{files}: at least {FILES_MIN} are needed"), FILES_REMEDY),
    }
}

/// Whether a client on this host can reach `nodes` data nodes at once. It raises its soft limit of open files itself.
pub(super) fn check_client_limits(nodes: usize, is_card: bool) -> Finding {
    let locked = if is_card { lock_limit() } else { None };
    let per_node = if bundled_library().is_some() { MEMLOCK_PER_NODE_BUNDLED } else { MEMLOCK_PER_NODE };
    client_limits(nodes as u64, getrlimit(Resource::Nofile).maximum, locked, per_node)
}

fn client_limits(nodes: u64, files: Option<u64>, locked: Option<u64>, locked_per_node: u64) -> Finding {
    const CHECK: &str = "cluster size";
    let files_needed = FILES_MIN + nodes * FILES_PER_NODE;
    let locked_needed = MEMLOCK_WANTED + nodes * locked_per_node;
    if let Some(files) = files.filter(|files| *files < files_needed) {
        let found = format!("a client of {nodes} data nodes may need {files_needed} open files, and gets {files}");
        return Finding::warn(CHECK, found, FILES_REMEDY);
    }
    if let Some(locked) = locked.filter(|locked| *locked < locked_needed) {
        let needed = size(locked_needed);
        let locked = size(locked);
        let found = format!("a client of {nodes} data nodes may need to lock {needed}, and gets {locked}");
        return Finding::warn(CHECK, found, MEMLOCK_REMEDY);
    }
    Finding::ok(CHECK, format!("this host's limits allow a client the {files_needed} open files that it may need"))
}

fn huge_pages(setting: Option<&str>) -> Finding {
    const CHECK: &str = "huge pages";
    let remedy = "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled";
    let chosen = setting.and_then(|text| Some(text.split_once('[')?.1.split_once(']')?.0));
    match chosen {
        Some(mode @ ("always" | "madvise")) => Finding::ok(CHECK, format!("transparent, {mode}")),
        Some(mode) => Finding::warn(CHECK, format!("{mode}: large regions cost more page faults"), remedy),
        None => Finding::warn(CHECK, "this kernel has no transparent huge pages", "use a kernel with them"),
    }
}

fn kernel(release: &str, populates: bool) -> Finding {
    if populates {
        return Finding::ok("kernel", format!("Linux {release}, with MADV_POPULATE_WRITE"));
    }
    let remedy = "use Linux 5.14 or newer";
    Finding::warn("kernel", format!("Linux {release} lacks MADV_POPULATE_WRITE: regions come up more slowly"), remedy)
}

pub(super) fn check_ports(listen: &[SocketAddr], findings: &mut Vec<Finding>) {
    for address in listen {
        findings.push(port(*address));
    }
    if listen.is_empty() {
        findings.push(port(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))));
    }
}

fn port(address: SocketAddr) -> Finding {
    const CHECK: &str = "ports";
    match TcpListener::bind(address) {
        Ok(_) if address.port() == 0 => Finding::ok(CHECK, format!("can listen on {}", address.ip())),
        Ok(_) => Finding::ok(CHECK, format!("can listen on {address}")),
        Err(error) => {
            let remedy = "choose another with node.listen, or stop the process that listens there (ss -ltnp shows it)";
            Finding::fail(CHECK, format!("cannot listen on {address}: {error}"), remedy)
        }
    }
}

/// The type of the file system of `dir`, by the longest mount point above it.
pub(super) fn file_system(dir: &Path) -> Option<String> {
    quarry_tools_common::machine::file_system(&dir.canonicalize().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::{super::finding::State, *};

    #[test]
    fn resource_limits_are_checked_against_requirements() {
        let states =
            [memlock(None, false), memlock(Some(8 << 20), true), memlock(Some(8 << 20), false)].map(|it| it.state);
        assert_eq!(states, [State::Ok, State::Ok, State::Fail]);
        let states = [files(None), files(Some(65536)), files(Some(1024)), files(Some(64))].map(|it| it.state);
        assert_eq!(states, [State::Ok, State::Ok, State::Warn, State::Fail]);
        assert!(files(Some(64)).remedy.unwrap().contains("ulimit -n"));
    }

    #[test]
    fn a_large_cluster_needs_higher_limits() {
        assert_eq!(client_limits(3, Some(4096), Some(2 << 30), MEMLOCK_PER_NODE).state, State::Ok);
        assert_eq!(client_limits(128, None, None, MEMLOCK_PER_NODE).state, State::Ok);
        assert!(client_limits(128, Some(4096), None, MEMLOCK_PER_NODE).found.contains("8448 open files"));
        assert!(client_limits(128, None, Some(2 << 30), MEMLOCK_PER_NODE).remedy.unwrap().contains("ulimit -l"));
        let states =
            [MEMLOCK_PER_NODE, MEMLOCK_PER_NODE_BUNDLED].map(|it| client_limits(64, None, Some(2 << 30), it).state);
        assert_eq!(states, [State::Warn, State::Ok]);
    }

    #[test]
    fn bbr_gets_a_warning() {
        assert_eq!(
            [Some("bbr"), Some("cubic"), None].map(|it| congestion(it).state),
            [State::Warn, State::Ok, State::Ok]
        );
        assert!(congestion(Some("bbr")).remedy.unwrap().contains(CongestionControl::VARIABLE));
    }

    #[test]
    fn the_huge_page_mode_is_parsed() {
        assert_eq!(huge_pages(Some("always [madvise] never\n")).state, State::Ok);
        assert_eq!(huge_pages(Some("always madvise [never]\n")).state, State::Warn);
        assert_eq!(huge_pages(None).state, State::Warn);
    }

    #[test]
    fn a_port_that_is_taken_fails_and_a_free_one_does_not() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let mut findings = Vec::new();
        check_ports(&[address], &mut findings);
        assert_eq!(findings[0].state, State::Fail);
        assert!(findings[0].found.contains(&address.to_string()));
        findings.clear();
        check_ports(&[], &mut findings);
        assert_eq!(findings[0].state, State::Ok);
    }
}
