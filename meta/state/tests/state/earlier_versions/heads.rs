//! Heads need state version 13, and their write formats 14.

use crate::{
    directory::Bench,
    heads::{swap, swap_in_format},
};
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

#[test]
fn a_directory_of_version_13_takes_no_write_format() {
    let mut directory = Directory::new();
    directory.apply(LogTime(0), DirectoryCommand::EnableVersion13);
    let mut bench = Bench::on(directory, 1);
    let models = bench.create(1, "models").unwrap();
    let revision = swap(&mut bench, models, "m", 0, "a").unwrap();
    assert_eq!(swap_in_format(&mut bench, models, revision, 1), Err(HeadRefusal::OldVersion));
    assert_eq!(bench.directory.encode()[4], 13);
    bench.apply(DirectoryCommand::EnableVersion14);
    assert!(swap_in_format(&mut bench, models, revision, 1).is_ok());
    assert_eq!(bench.directory.encode()[4], 14);
}
