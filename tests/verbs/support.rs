//! The addresses of the virtual machine, and clusters and commands that use its card.

use quarry_client::Options;
use quarry_fabric::{EndpointConfig, Provider};
use quarry_tests::{
    LocalSpec, TestCluster,
    cluster::small,
    raw::RawWriter,
    tools::{CommandOutput, run_binary},
};
use quarry_wire::ids::NodeId;
use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    time::Duration,
};

pub(crate) const MIB: usize = 1 << 20;
/// The first data node.
pub(crate) const NODE: NodeId = NodeId(101);
/// Addresses of the card, which `tools/dev/softroce-vm` assigns.
pub(crate) const NODE_IPS: [IpAddr; 2] = [card(1), card(2)];
pub(crate) const CLIENT_IP: IpAddr = card(3);
/// The timeout of calls that must fail at once, and the time in which they must.
pub(crate) const LONG_TIMEOUT: &str = "80s";
pub(crate) const AT_ONCE: Duration = Duration::from_secs(10);

const fn card(host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, host))
}

/// Starts one meta node, and data nodes of 64 MiB that have an address each.
pub(crate) async fn cluster(data_nodes: u32, change: impl FnOnce(&mut LocalSpec)) -> TestCluster {
    let on_verbs = |spec: &mut LocalSpec| {
        small(spec, data_nodes, 64 << 20);
        spec.provider = Some("verbs;ofi_rxm".to_owned());
        change(spec);
    };
    TestCluster::start_prepared(on_verbs, |local| {
        for (member, ip) in local.data_nodes().into_iter().zip(NODE_IPS) {
            local.configure(member, "fabric.bind", &ip.to_string()).unwrap();
        }
    })
    .await
}

/// The smallest windows, because the machine takes seconds to pin each.
pub(crate) fn options() -> Options {
    Options { window_bytes: 64 * MIB, ..Options::default() }
}

pub(crate) fn endpoints(bind: IpAddr) -> EndpointConfig {
    EndpointConfig { provider: Provider::named("verbs").unwrap(), bind, port: None, spin: Duration::ZERO }
}

pub(crate) async fn raw(cluster: &TestCluster) -> RawWriter {
    cluster.raw().await.with_endpoints(&endpoints(CLIENT_IP))
}

/// Bytes that differ by `seed` and by position, and are never zero.
pub(crate) fn pattern(seed: u8, length: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..251).map(|at| seed.wrapping_add(at).max(1)).collect();
    let mut bytes = period.repeat(length.div_ceil(period.len()));
    bytes.truncate(length);
    bytes
}

/// The MiB that the card has pinned for a process.
pub(crate) fn pinned_mib(process: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmPin:")).unwrap().trim_end_matches("kB");
    kib.trim().parse::<u64>().unwrap() >> 10
}

/// Runs a shell script as a user would. It finds `quarry`, and `$QUARRY_CLUSTER` is `cluster_file`.
pub(crate) async fn shell(cluster_file: &Path, script: &str) -> CommandOutput {
    let quarry = quarry_local::built_binary().unwrap();
    let path = format!("PATH={}:/usr/sbin:/usr/bin", quarry.parent().unwrap().display());
    let library = format!("LD_LIBRARY_PATH={}", std::env::var("LD_LIBRARY_PATH").unwrap());
    let cluster = format!("QUARRY_CLUSTER={}", cluster_file.display());
    // This process has the variables that loading libfabric added.
    run_binary(Path::new("env"), &["-i", &path, &library, &cluster, "sh", "-ec", script]).await
}

/// The start of a command line that runs a program with a limit of locked memory, which root is otherwise exempt from.
pub(crate) fn with_lock_limit(mib: usize) -> String {
    format!("setpriv --bounding-set=-ipc_lock prlimit --memlock={}", mib * MIB)
}
