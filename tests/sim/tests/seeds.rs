//! Runs the simulation with the standard seeds, regression seeds, and seeds that detect injected bugs.
//! Run more of them with `cargo xtask sim --seeds 1000 --from 1000`.
//!
//! The search for an injected bug tests the simulator and takes many seeds, so the gate has one for each class of storage.

use quarry_sim::{Mutant, Report, Scenario, run, run_scenario};
use std::{fmt::Debug, ops::Range, process::Command};

/// One seed per fault profile: calm, power, mixed, deposed, lost folder.
const STANDARD_SEEDS: [u64; 5] = [0, 1, 4, 11, 30];
/// The seeds that must detect each mutant of durable values and objects. The search ends at the first that does.
const MUTANT_SEEDS: Range<u64> = 0..300;
/// Seeds that once failed, each with the cause.
const REGRESSION_SEEDS: [(Scenario, u64, &str); 1] =
    [(Scenario::Journals, 31, "damage before an empty segment was taken for a torn tail")];

fn run_without_violations(scenario: Scenario, seed: u64) -> Report {
    let report = run_scenario(scenario, seed, None, false);
    let (command, violations) = (scenario.replay_command(seed), report.violations.join("\n"));
    assert!(violations.is_empty(), "seed {seed} fails; repeat it with `{command}`:\n{violations}");
    report
}

/// Runs all `seeds` without violations, and asserts that each of the `events` happens in one of them.
fn assert_reached(scenario: Scenario, seeds: impl IntoIterator<Item = u64>, events: &[&str]) {
    let mut missing = events.to_vec();
    for seed in seeds {
        let report = run_without_violations(scenario, seed);
        missing.retain(|event| !report.coverage.contains_key(*event));
    }
    assert!(missing.is_empty(), "no seed reached {missing:?}");
}

#[test]
fn every_invariant_holds_through_crashes_and_partitions() {
    for seed in STANDARD_SEEDS {
        let report = run_without_violations(Scenario::Cache, seed);
        assert!(report.operations > 50 && report.entries > 100, "hardly anything happened: {report:?}");
    }
}

#[test]
fn leases_hold_while_cold_slabs_are_reused_at_once() {
    assert_reached(Scenario::Eviction, STANDARD_SEEDS, &["cold victim", "leased victim", "eviction in doubt"]);
}

#[test]
fn no_memory_is_voided_while_meta_nodes_cannot_hear_data_nodes() {
    // These seeds begin with the faults 0 and 1, and 3 and 6.
    let events = ["deaf leader", "partly deaf leader", "two deaf meta nodes", "outage", "declared dead"];
    assert_reached(Scenario::Grey, [7, 45], &events);
}

#[test]
fn a_connected_majority_of_five_serves_whatever_else_is_cut() {
    assert_reached(Scenario::Partitions, 0..3, &["connected majority"]);
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_leader_that_keeps_a_majority_from_voting_is_found() {
    assert_detected(Mutant::LoudLeader, 0..20, "A majority serves");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_death_without_a_majority_is_found() {
    assert_detected(Mutant::LeaderVotesForAll, 0..20, "No needless death");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_deaf_node_that_keeps_leading_is_found() {
    assert_detected(Mutant::DeafLeaderStays, 0..20, "no deaf meta node leads");
}

#[test]
fn seeds_that_failed_once_do_not_fail_again() {
    for (scenario, seed, _) in REGRESSION_SEEDS {
        run_without_violations(scenario, seed);
    }
}

#[test]
fn the_same_seed_is_the_same_history_here_and_in_another_process() {
    let (first, again, other) = (run(7, None, false), run(7, None, false), run(8, None, false));
    assert_eq!((&first.trace, first.events), (&again.trace, again.events));
    assert_ne!(first.trace, other.trace);
    let output =
        Command::new(env!("CARGO_BIN_EXE_quarry-sim")).args(["--from", "7", "--seeds", "1", "--hashes"]).output();
    let stdout = String::from_utf8(output.expect("the binary of this package starts").stdout).unwrap();
    assert!(stdout.contains(&first.trace), "{} is not in:\n{stdout}", first.trace);
}

#[test]
fn durable_values_survive_power_cuts_of_meta_and_data_nodes() {
    let report = run_without_violations(Scenario::Durable, 1);
    assert!(report.coverage.get("verified read") > Some(&10), "hardly anything happened: {report:?}");
}

#[test]
fn durable_values_survive_every_kind_of_disk_fault() {
    let events = [
        "absent disk",
        "blackout",
        "cleaning moved pages",
        "declared dead",
        "destroyed data key",
        "encrypting plain files",
        "failed journal",
        "flipped bit",
        "late report",
        "load",
        "lost disk",
        "moved page",
        "no space for append",
        "power cut in append",
        "power cut in checkpoint",
        "power cut in cleaning",
        "power cut in forget",
        "repair",
        "verified read",
        "waited for the disk",
    ];
    assert_reached(Scenario::Journals, 0..12, &events);
}

#[test]
fn a_rollback_halts_the_shard_and_erases_no_page() {
    let mut reports = (0..10).map(|seed| run_without_violations(Scenario::Rollback, seed));
    assert!(reports.any(|it| it.coverage.contains_key("rollback")), "no seed reached the rollback");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_data_node_that_names_no_position_is_found() {
    assert_detected(Mutant::NoPositions, MUTANT_SEEDS, "has erased");
}

#[test]
fn the_same_seed_is_the_same_history_of_the_journals() {
    // This seed encrypts, so the bytes on its disks differ between runs.
    let trace = || run_without_violations(Scenario::Journals, 14).trace;
    assert_eq!(trace(), trace());
}

#[test]
fn objects_are_created_once_and_stay_deleted_through_every_fault_of_every_origin() {
    let origins = ["folder", "unmounted", "Azure", "S3"];
    let faults = ["server error", "denied", "slow", "cut short", "lost reply", "stale list", "late request"];
    let leaders = ["deposed uploader", "paused uploader", "waited for a lease", "request refused as late"];
    let results = ["uploaded", "failed", "conflict", "expired", "tombstone ended", "read of the origin", "cache hit"];
    let vanished = ["vanished with pages", "vanished without pages"];
    let events = [&origins[..], &faults, &leaders, &results, &vanished].concat();
    assert_reached(Scenario::Objects, 0..20, &events);
}

#[test]
fn objects_stay_overwritten_through_every_fault_of_every_origin() {
    let events = [
        "overwritten",
        "tombstone taken over",
        "waited for an earlier version",
        "replaced in the origin",
        "replaced upload finished",
    ];
    assert_reached(Scenario::Overwrites, 0..12, &events);
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn an_overwrite_that_ignores_earlier_requests_is_found() {
    assert_detected(Mutant::NoWaitOut, MUTANT_SEEDS, "Overwritten stays overwritten");
}

#[test]
fn uploads_and_deletes_survive_faults_of_the_meta_nodes() {
    let report = run_without_violations(Scenario::Uploads, 1);
    assert!(report.coverage.contains_key("tombstone ended"), "hardly anything happened: {report:?}");
}

#[test]
fn the_same_seed_is_the_same_history_of_the_objects() {
    let trace = || run_without_violations(Scenario::Objects, 20).trace;
    assert_eq!(trace(), trace());
}

#[test]
fn the_disk_tier_gives_misses_and_never_wrong_or_deleted_values() {
    let faults = ["kill", "declared dead", "power cut", "flipped bits", "old image", "new disk", "full file system"];
    let results = ["failed disk", "unusable disk", "damaged record", "overwritten record", "overtaken load", "load"];
    let mut missing = [&faults[..], &results, &["verified read", "failed write", "rewrite", "move"]].concat();
    for seed in 0..40 {
        let report = run_without_violations(Scenario::Rings, seed);
        missing.retain(|event| !report.coverage.contains_key(*event));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no seed reached {missing:?}");
}

#[test]
fn the_disk_tier_survives_faults_of_the_meta_nodes() {
    let report = run_without_violations(Scenario::Tier, 1);
    assert!(report.coverage.contains_key("load"), "hardly anything happened: {report:?}");
}

#[test]
fn the_same_seed_is_the_same_history_of_the_rings() {
    // This seed encrypts, so the bytes on its disks differ between runs.
    let trace = || run_without_violations(Scenario::Rings, 2).trace;
    assert_eq!(trace(), trace());
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn each_missing_guard_of_the_disk_tier_is_found() {
    assert_detected(Mutant::UncheckedHeader, MUTANT_SEEDS, "No wrong value");
    assert_detected(Mutant::UncheckedPayload, MUTANT_SEEDS, "No wrong value");
    assert_detected(Mutant::RepeatedPositions, MUTANT_SEEDS, "Recorded values survive");
    assert_detected(Mutant::LoadResurrects, MUTANT_SEEDS, "Deleted stays deleted");
    assert_detected(Mutant::DeleteSkipsAbsentDisk, MUTANT_SEEDS, "Deleted stays deleted");
    assert_detected(Mutant::UnboundedRewrites, MUTANT_SEEDS, "Writes are bounded");
}

/// Asserts that at least one seed detects the mutant by the `named` invariant. A code change can alter which seeds do,
/// and others may trip an assertion of openraft first.
fn assert_detected(mutant: Mutant, seeds: impl IntoIterator<Item = u64> + Clone + Debug, named: &str) {
    let run = |seed| run_scenario(mutant.scenario(), seed, Some(mutant), false);
    let report = seeds.clone().into_iter().map(run).find(|it| it.violations.iter().any(|text| text.contains(named)));
    let Report { seed, violations, simulated, .. } =
        report.unwrap_or_else(|| panic!("{mutant:?} violates {named:?} in none of the seeds {seeds:?}"));
    let first = violations[0].lines().next().unwrap_or_default();
    eprintln!("seed {seed} finds {mutant:?} within {} simulated seconds: {first}", simulated.as_secs());
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_log_that_acknowledges_before_it_syncs_is_found() {
    assert_detected(Mutant::AcknowledgedEarly, [1, 2, 3, 6, 8, 9, 18, 23], "equal states");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_leader_that_answers_reads_without_a_majority_is_found() {
    assert_detected(Mutant::UnconfirmedReads, [11, 12, 13, 19, 35, 42, 46, 48], "Linearizable");
}

#[test]
fn a_skipped_quarantine_is_found() {
    assert_detected(Mutant::NoQuarantine, MUTANT_SEEDS, "Leases hold");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_lease_that_eviction_does_not_know_of_is_found() {
    assert_detected(Mutant::UnrecordedLeases, 0..20, "Leases hold");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_node_that_votes_with_an_empty_folder_is_found() {
    assert_detected(Mutant::UnmarkedVoter, [30, 37, 41, 66, 69, 79, 86], "equal states");
}

#[test]
fn an_acknowledgement_after_one_fsync_is_found() {
    assert_detected(Mutant::OneFsync, MUTANT_SEEDS, "Durable means durable");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_replay_that_skips_damage_is_found() {
    assert_detected(Mutant::ReplayPastDamage, MUTANT_SEEDS, "Damage is reported");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_newer_page_that_displaces_an_older_one_is_found() {
    assert_detected(Mutant::NewerPageDisplaces, MUTANT_SEEDS, "Durable means durable");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_repair_that_resurrects_a_deleted_value_is_found() {
    assert_detected(Mutant::RepairResurrects, MUTANT_SEEDS, "Linearizable");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_checkpoint_newer_than_the_journal_is_found() {
    assert_detected(Mutant::CheckpointAhead, MUTANT_SEEDS, "Synced records survive");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn cleaning_without_a_reserve_is_found() {
    assert_detected(Mutant::NoCleaningReserve, MUTANT_SEEDS, "A full journal recovers");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn rewriting_without_the_reserve_is_found() {
    assert_detected(Mutant::RewriteWithoutReserve, MUTANT_SEEDS.skip(2).step_by(3), "a rotation does not finish");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_counted_holder_that_lost_its_page_is_found() {
    assert_detected(Mutant::LostPageCounted, MUTANT_SEEDS, "Copies are restored");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_node_that_joins_without_its_disk_is_found() {
    assert_detected(Mutant::EmptyFolderJoins, MUTANT_SEEDS, "Durable means durable");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn an_uploader_that_trusts_any_conflict_reply_is_found() {
    assert_detected(Mutant::TrustAny409, MUTANT_SEEDS, "States are true");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_block_id_without_the_version_is_found() {
    assert_detected(Mutant::UnversionedBlocks, MUTANT_SEEDS, "Create once");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn an_unpin_at_the_commit_is_found() {
    assert_detected(Mutant::UnpinAtCommit, MUTANT_SEEDS, "Pages are pinned");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_folder_that_is_not_verified_is_found() {
    assert_detected(Mutant::UnverifiedFolder, MUTANT_SEEDS, "Deleted stays deleted");
}

#[test]
fn a_delete_without_a_tombstone_is_found() {
    assert_detected(Mutant::NoTombstone, MUTANT_SEEDS, "Deleted stays deleted");
}

#[test]
#[ignore = "slow: tools/test --long protocol"]
fn a_stale_fill_is_found() {
    assert_detected(Mutant::StaleFill, MUTANT_SEEDS, "Deleted stays deleted: a read");
}
