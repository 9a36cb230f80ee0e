//! The metrics of the staging area.

use ::metrics::{Unit, counter, describe_counter};

const LOOKUPS: &str = "quarry_datanode_staging_lookups_total";
const STAGED_BYTES: &str = "quarry_datanode_staging_offered_bytes_total";

/// How the area served a read.
#[derive(Clone, Copy)]
pub(super) enum Lookup {
    Hit,
    Miss,
    Full,
}

pub(crate) fn describe() {
    describe_counter!(
        LOOKUPS,
        Unit::Count,
        "Reads of pages through the staging area, by result: hit, miss (read from disk or origin), full (streamed)."
    );
    describe_counter!(STAGED_BYTES, Unit::Bytes, "Bytes that readers were told to read from the staging area by RDMA.");
}

/// Makes the series appear before their first event.
pub(super) fn register() {
    [Lookup::Hit, Lookup::Miss, Lookup::Full].into_iter().for_each(|lookup| count(lookup, 0));
    offered(0);
}

pub(super) fn looked_up(lookup: Lookup) {
    count(lookup, 1);
}

pub(super) fn offered(bytes: usize) {
    counter!(STAGED_BYTES).increment(bytes as u64);
}

fn count(lookup: Lookup, events: u64) {
    let result = match lookup {
        Lookup::Hit => "hit",
        Lookup::Miss => "miss",
        Lookup::Full => "full",
    };
    counter!(LOOKUPS, "result" => result).increment(events);
}
