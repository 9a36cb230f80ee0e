//! Runs the simulation with the standard seeds, regression seeds, and seeds that detect injected bugs.
//! Run more of them with `cargo xtask sim --seeds 1000 --from 1000`.

use quarry_sim::{Mutant, Report, run};
use std::process::Command;

/// One seed per fault profile: calm, power, mixed, deposed, lost folder.
const STANDARD_SEEDS: [u64; 5] = [0, 1, 4, 11, 30];
/// Seeds that once failed, each with the cause.
const REGRESSION_SEEDS: [(u64, &str); 0] = [];

fn assert_no_violations(report: &Report) {
    let Report { seed, violations, .. } = report;
    assert!(
        violations.is_empty(),
        "seed {seed} fails; repeat it with `cargo xtask sim --from {seed} --seeds 1`:\n{}",
        violations.join("\n")
    );
}

#[test]
fn every_invariant_holds_through_crashes_and_partitions() {
    for seed in STANDARD_SEEDS {
        let report = run(seed, None, false);
        assert_no_violations(&report);
        assert!(report.operations > 50 && report.entries > 100, "hardly anything happened: {report:?}");
    }
}

#[test]
fn seeds_that_failed_once_do_not_fail_again() {
    for (seed, _) in REGRESSION_SEEDS {
        assert_no_violations(&run(seed, None, false));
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

/// Asserts that at least one seed detects the mutant. Every seed has the fault profile that exposes it; several are
/// listed because a code change can alter which of them detect it.
fn assert_detected<const N: usize>(mutant: Mutant, seeds: [u64; N], named: &str) {
    let report = seeds.into_iter().map(|seed| run(seed, Some(mutant), false)).find(|it| !it.violations.is_empty());
    let Report { seed, violations, simulated, .. } =
        report.unwrap_or_else(|| panic!("{mutant:?} was not detected by seeds {seeds:?}"));
    let all = violations.join("\n");
    assert!(all.contains(named), "seed {seed} finds {mutant:?} as something else than {named}:\n{all}");
    let first = violations[0].lines().next().unwrap_or_default();
    eprintln!("seed {seed} finds {mutant:?} within {} simulated seconds: {first}", simulated.as_secs());
}

#[test]
fn a_log_that_acknowledges_before_it_syncs_is_found() {
    assert_detected(Mutant::AcknowledgedEarly, [1, 2, 3, 6, 8, 9, 18, 23], "");
}

#[test]
fn a_leader_that_answers_reads_without_a_majority_is_found() {
    assert_detected(Mutant::UnconfirmedReads, [11, 12, 13, 19, 35, 42, 46, 48], "Linearizable");
}

#[test]
fn a_skipped_quarantine_is_found() {
    assert_detected(Mutant::NoQuarantine, [0, 5, 7, 10, 43, 59, 20, 21], "Leases hold");
}

#[test]
fn a_node_that_votes_with_an_empty_folder_is_found() {
    assert_detected(Mutant::UnmarkedVoter, [30, 37, 41, 66, 69, 79, 86], "equal states");
}
