//! Tests, the simulator and the benchmarks run the state version of a new cluster.

use crate::{bench::Bench, directory, durable::fixture::Cluster, objects::fixture::Store};
use quarry_meta_state::StateVersion;
use std::{fs, path::Path};

#[test]
fn every_fixture_has_the_newest_version() {
    for shard in [&Bench::new(1).shard, &Cluster::new(2, 2).shard, &Store::new().shard] {
        assert!(shard.has_entered(StateVersion::NEWEST));
    }
    assert!(directory::Bench::new(1).directory.has_entered(StateVersion::NEWEST));
}

#[test]
fn only_the_tests_of_earlier_versions_start_below_the_newest_or_name_a_version() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut paths = Vec::from(["meta/state/tests", "meta/state/src/rig.rs", "tests/sim"].map(|path| root.join(path)));
    let banned = [
        "Shard::new(",
        "Directory::new(",
        "EnableVersion",
        "Version9Command::Enable",
        "ShardCommand::Evict",
        "Step::RecordPart(",
    ];
    while let Some(path) = paths.pop() {
        if path.ends_with("earlier_versions") || path.ends_with(file!()) {
            continue;
        }
        if path.is_dir() {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        let found = banned.iter().find(|it| text.contains(**it));
        assert_eq!(found, None, "{}: start from `Shard::newest` or `Directory::newest`", path.display());
    }
}
