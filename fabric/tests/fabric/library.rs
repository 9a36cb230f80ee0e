//! Checks which libfabric is loaded. `cargo xtask libfabric` runs the tests against other versions and names the
//! expected library in the environment.

use quarry_fabric::library_version;
use std::{collections::BTreeSet, fs};

/// Files of this name that the process has mapped.
fn mapped(name: &str) -> BTreeSet<String> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    maps.lines()
        .filter_map(|line| Some(line[line.find('/')?..].to_owned()))
        .filter(|path| path.contains(name))
        .collect()
}

#[test]
fn only_the_expected_libfabric_is_loaded() {
    let (major, minor) = library_version();
    let loaded = &mapped("libfabric.so") | &mapped("libquarry-fabric-");
    assert_eq!(loaded.len(), 1, "{loaded:?}");
    eprintln!("libfabric {major}.{minor} from {loaded:?}");
    if let Ok(wanted) = std::env::var("QUARRY_TEST_LIBFABRIC") {
        assert!(loaded.contains(&wanted), "expected {wanted}, found {loaded:?}");
    }
    if let Ok(wanted) = std::env::var("QUARRY_TEST_LIBFABRIC_VERSION") {
        assert_eq!(format!("{major}.{minor}"), wanted);
    }
}
