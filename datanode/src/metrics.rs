//! Data node metrics, other than those of gRPC calls.

use crate::journal::{Health, Status};
use ::metrics::{Counter, Unit, counter, describe_counter, describe_gauge, gauge};

const LANES: &str = "quarry_datanode_lanes_open";
const CLAIMS: &str = "quarry_datanode_claims_live";
const REGIONS: &str = "quarry_datanode_regions_live";
const REGISTERED: &str = "quarry_datanode_mr_registered_bytes";
const RAILS_MISSING: &str = "quarry_datanode_rails_missing";
const RAIL_UP: &str = "quarry_datanode_rail_up";
const ROTATIONS: &str = "quarry_datanode_region_rotations_total";
const ENTRIES: &str = "quarry_datanode_confirm_entries_total";
const SIGNATURES: &str = "quarry_datanode_attestation_signatures_total";
const COMMITS: &str = "quarry_datanode_commit_batches_total";
const COMMIT_ENTRIES: &str = "quarry_datanode_commit_entries_total";
const REPORTS: &str = "quarry_datanode_damage_reports_total";
const MOVES: &str = "quarry_datanode_moves_total";
const MOVED_BYTES: &str = "quarry_datanode_moved_bytes_total";
const JOURNAL_BYTES: &str = "quarry_datanode_journal_bytes";
const JOURNAL_PAGES: &str = "quarry_datanode_journal_pages";
const JOURNAL_STATE: &str = "quarry_datanode_journal_state";
const JOURNAL_WRITTEN: &str = "quarry_datanode_journal_written_bytes_total";
const JOURNAL_CLEANED: &str = "quarry_datanode_journal_cleaned_bytes_total";
const JOURNAL_SCRUBBED: &str = "quarry_datanode_journal_scrubbed_bytes_total";
const JOURNAL_SYNCS: &str = "quarry_datanode_journal_syncs_total";
const JOURNAL_DAMAGED: &str = "quarry_datanode_journal_damaged_records_total";
const LOADS: &str = "quarry_datanode_page_loads_total";
const REPAIRS: &str = "quarry_datanode_page_repairs_total";

/// Registers the descriptions of these metrics with the installed recorder.
pub(crate) fn describe() {
    describe_gauge!(LANES, Unit::Count, "Lanes that are open: endpoints of writers.");
    describe_gauge!(CLAIMS, Unit::Count, "Claims that are open: grants that can be written now.");
    describe_gauge!(REGIONS, Unit::Count, "Regions with an active incarnation, registered for readers.");
    describe_gauge!(
        REGISTERED,
        Unit::Bytes,
        "Memory registered with the fabric, by remote access: read, write. Memory that is both counts twice."
    );
    describe_gauge!(RAILS_MISSING, Unit::Count, "Names in fabric.rails that have matched no address since the start.");
    describe_gauge!(RAIL_UP, "1 while a rail has a link and no client reports it as failed, by address and provider.");
    describe_counter!(ROTATIONS, Unit::Count, "Read key rotations within an incarnation, by cause: command, schedule.");
    describe_counter!(
        ENTRIES,
        Unit::Count,
        "Commit entries that this node checked as a holder, by verdict: confirmed, refused."
    );
    describe_counter!(SIGNATURES, Unit::Count, "Batches of attestations that this node signed.");
    describe_counter!(COMMITS, Unit::Count, "Commits that this node coordinated, by result: answered, refused.");
    describe_counter!(
        REPORTS,
        Unit::Count,
        "Damage reports from readers, by verdict: damaged (copy dropped), intact (or not a copy of this node)."
    );
    describe_counter!(
        MOVES,
        Unit::Count,
        "Requested moves of copies within this node's memory, by verdict: moved, refused."
    );
    describe_counter!(MOVED_BYTES, Unit::Bytes, "Bytes of moved copies, headers included.");
    describe_counter!(COMMIT_ENTRIES, Unit::Count, "Entries of the commits that this node coordinated.");
    describe_gauge!(JOURNAL_BYTES, Unit::Bytes, "Journal space, by kind: capacity, live, reserved, free.");
    describe_gauge!(JOURNAL_PAGES, Unit::Count, "Pages in the journal.");
    describe_gauge!(JOURNAL_STATE, Unit::Count, "1 for the journal's current state, else 0: writable, slow, failed.");
    describe_counter!(JOURNAL_WRITTEN, Unit::Bytes, "Bytes written to journal segments, cleaning included.");
    describe_counter!(JOURNAL_CLEANED, Unit::Bytes, "Bytes that cleaning wrote to journal segments.");
    describe_counter!(JOURNAL_SCRUBBED, Unit::Bytes, "Journal bytes that the scrub verified.");
    describe_counter!(JOURNAL_SYNCS, Unit::Count, "Syncs of the journal.");
    describe_counter!(JOURNAL_DAMAGED, Unit::Count, "Damaged records found in the journal.");
    describe_counter!(LOADS, Unit::Count, "Requested loads of pages into memory, by verdict: loaded, refused.");
    describe_counter!(
        REPAIRS,
        Unit::Count,
        "Requested copies of pages from other nodes, by verdict: repaired, failed."
    );
}

/// The node's counters.
pub(crate) struct Meters {
    confirmed: Counter,
    refused: Counter,
    signatures: Counter,
    answered: Counter,
    commits_refused: Counter,
    entries: Counter,
    rotated_on_command: Counter,
    rotated_on_schedule: Counter,
    damaged: Counter,
    intact: Counter,
    moved: Counter,
    not_moved: Counter,
    moved_bytes: Counter,
    loaded: Counter,
    not_loaded: Counter,
    repaired: Counter,
    not_repaired: Counter,
    scrubbed_bytes: Counter,
}

impl Meters {
    pub(crate) fn new() -> Self {
        Self {
            confirmed: counter!(ENTRIES, "verdict" => "confirmed"),
            refused: counter!(ENTRIES, "verdict" => "refused"),
            signatures: counter!(SIGNATURES),
            answered: counter!(COMMITS, "result" => "answered"),
            commits_refused: counter!(COMMITS, "result" => "refused"),
            entries: counter!(COMMIT_ENTRIES),
            rotated_on_command: counter!(ROTATIONS, "cause" => "command"),
            rotated_on_schedule: counter!(ROTATIONS, "cause" => "schedule"),
            damaged: counter!(REPORTS, "verdict" => "damaged"),
            intact: counter!(REPORTS, "verdict" => "intact"),
            moved: counter!(MOVES, "verdict" => "moved"),
            not_moved: counter!(MOVES, "verdict" => "refused"),
            moved_bytes: counter!(MOVED_BYTES),
            loaded: counter!(LOADS, "verdict" => "loaded"),
            not_loaded: counter!(LOADS, "verdict" => "refused"),
            repaired: counter!(REPAIRS, "verdict" => "repaired"),
            not_repaired: counter!(REPAIRS, "verdict" => "failed"),
            scrubbed_bytes: counter!(JOURNAL_SCRUBBED),
        }
    }

    /// Counts a checked damage report.
    pub(crate) fn reported(&self, damaged: bool) {
        if damaged { &self.damaged } else { &self.intact }.increment(1);
    }

    /// Counts the entries and the signature of a confirmed batch.
    pub(crate) fn confirmed(&self, confirmed: usize, refused: usize) {
        self.refused.increment(refused as u64);
        self.confirmed.increment(confirmed as u64);
        if confirmed > 0 {
            self.signatures.increment(1);
        }
    }

    /// Counts the copies, bytes and signature of a move.
    pub(crate) fn moved(&self, moved: usize, bytes: u64, refused: usize) {
        self.moved.increment(moved as u64);
        self.moved_bytes.increment(bytes);
        self.not_moved.increment(refused as u64);
        if moved > 0 {
            self.signatures.increment(1);
        }
    }

    /// Counts the pages and the signature of a load.
    pub(crate) fn loaded(&self, loaded: usize, refused: usize) {
        self.loaded.increment(loaded as u64);
        self.not_loaded.increment(refused as u64);
        self.signatures.increment(u64::from(loaded > 0));
    }

    pub(crate) fn repaired(&self, repaired: usize, failed: usize) {
        self.repaired.increment(repaired as u64);
        self.not_repaired.increment(failed as u64);
    }

    pub(crate) fn scrubbed(&self, bytes: u64) {
        self.scrubbed_bytes.increment(bytes);
    }

    pub(crate) fn rotated(&self, is_scheduled: bool) {
        if is_scheduled { &self.rotated_on_schedule } else { &self.rotated_on_command }.increment(1);
    }

    /// Counts a finished commit.
    pub(crate) fn committed(&self, entries: usize, answered: bool) {
        if answered { &self.answered } else { &self.commits_refused }.increment(1);
        self.entries.increment(entries as u64);
    }
}

/// Updates the gauges of the memory: what is open, and the registered bytes.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes and counts stay far below 2^53")]
pub(crate) fn record_memory(lanes: usize, claims: usize, regions: usize, (readable, writable): (u64, u64)) {
    gauge!(LANES).set(lanes as f64);
    gauge!(CLAIMS).set(claims as f64);
    gauge!(REGIONS).set(regions as f64);
    gauge!(REGISTERED, "access" => "read").set(readable as f64);
    gauge!(REGISTERED, "access" => "write").set(writable as f64);
}

#[expect(clippy::cast_precision_loss, reason = "a node has few rails")]
pub(crate) fn record_missing_rails(count: usize) {
    gauge!(RAILS_MISSING).set(count as f64);
}

pub(crate) fn record_rail(rail: quarry_proto::v1::Rail) {
    let is_up = !rail.is_down && !rail.fails_clients;
    gauge!(RAIL_UP, "address" => rail.ip, "provider" => rail.provider).set(f64::from(is_up));
}

/// Updates the journal's metrics from its status.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes and counts stay far below 2^53")]
pub(crate) fn record_journal(status: &Status) {
    gauge!(JOURNAL_BYTES, "kind" => "capacity").set(status.capacity_bytes as f64);
    gauge!(JOURNAL_BYTES, "kind" => "live").set(status.live_bytes as f64);
    gauge!(JOURNAL_BYTES, "kind" => "reserved").set(status.reserved_bytes as f64);
    gauge!(JOURNAL_BYTES, "kind" => "free").set(status.free_bytes as f64);
    gauge!(JOURNAL_PAGES).set(status.pages as f64);
    gauge!(JOURNAL_STATE, "state" => "writable").set(f64::from(status.health == Health::Writable));
    gauge!(JOURNAL_STATE, "state" => "slow").set(f64::from(status.health == Health::Slow));
    gauge!(JOURNAL_STATE, "state" => "failed").set(f64::from(matches!(status.health, Health::Failed(_))));
    counter!(JOURNAL_WRITTEN).absolute(status.written_bytes);
    counter!(JOURNAL_CLEANED).absolute(status.cleaned_bytes);
    counter!(JOURNAL_SYNCS).absolute(status.syncs);
    counter!(JOURNAL_DAMAGED).absolute(status.damaged);
}
