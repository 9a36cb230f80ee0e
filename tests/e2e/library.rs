//! Checks that all processes load the libfabric selected for this run (see `cargo xtask libfabric`).

use quarry_tests::shared;
use std::{collections::BTreeSet, fs};

/// The files of the host's or the bundled libfabric that a process has mapped.
fn loaded(pid: u32) -> BTreeSet<String> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let paths = maps.lines().filter_map(|line| Some(line[line.find('/')?..].to_owned()));
    paths.filter(|path| path.contains("libfabric.so") || path.contains("libquarry-fabric-")).collect()
}

#[tokio::test]
async fn data_nodes_load_the_libfabric_of_their_clients() {
    let cluster = shared().await;
    // This call loads the library.
    let (major, minor) = quarry_fabric::library_version();
    let ours = loaded(std::process::id());
    assert_eq!(ours.len(), 1, "{ours:?}");
    if let Ok(wanted) = std::env::var("QUARRY_TEST_LIBFABRIC") {
        assert!(ours.contains(&wanted), "expected {wanted}, found {ours:?}");
    }
    let nodes = cluster.data_nodes();
    assert!(!nodes.is_empty());
    for node in nodes {
        assert_eq!(loaded(cluster.pid(node).unwrap()), ours, "{node}");
    }
    eprintln!("libfabric {major}.{minor} in every process, from {ours:?}");
    if let Ok(wanted) = std::env::var("QUARRY_TEST_LIBFABRIC_VERSION") {
        assert_eq!(format!("{major}.{minor}"), wanted);
    }
}
