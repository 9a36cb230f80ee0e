//! Heads need state version 13.

use crate::{directory::Bench, heads::swap};
use quarry_meta_state::{
    Directory,
    directory::{DirectoryCommand, HeadRefusal},
};
use quarry_wire::units::LogTime;

#[test]
fn a_directory_of_version_12_takes_no_head() {
    let mut directory = Directory::new();
    directory.apply(LogTime(0), DirectoryCommand::EnableVersion12);
    let mut bench = Bench::on(directory, 1);
    let models = bench.create(1, "models").unwrap();
    assert_eq!(swap(&mut bench, models, "m", 0, "a"), Err(HeadRefusal::OldVersion));
}
