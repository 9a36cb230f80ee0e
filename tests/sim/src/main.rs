//! Runs a range of seeds: `quarry-sim --seeds N --from S`.

use clap::Parser;
use quarry_sim::{Mutant, Scenario, run_scenario};
use std::{collections::BTreeMap, process::ExitCode, time::Duration};

/// Simulate one cluster per seed. By default, stops at the first seed that violates an invariant.
#[derive(Parser, Debug)]
#[command(name = "quarry-sim")]
struct Cli {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The scenario. Defaults to that of the mutant, or to `cache`.
    #[arg(long)]
    scenario: Option<Scenario>,
    /// Continue after a failing seed.
    #[arg(long)]
    keep_going: bool,
    /// Print every event to standard error.
    #[arg(long)]
    trace: bool,
    /// Print the hash of each seed's trace.
    #[arg(long)]
    hashes: bool,
    /// Inject a known bug.
    #[arg(long)]
    mutant: Option<Mutant>,
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn main() -> ExitCode {
    let cli = Cli::parse();
    let mut failed = 0_u64;
    let mut completed = 0_u64;
    let mut simulated = Duration::ZERO;
    let mut entries = 0;
    let mut operations = 0;
    let mut inconclusive = 0;
    let mut coverage = BTreeMap::<String, u64>::new();
    let scenario = cli.scenario.unwrap_or_else(|| cli.mutant.map_or(Scenario::Cache, Mutant::scenario));
    for seed in cli.from..cli.from.saturating_add(cli.seeds) {
        let report = run_scenario(scenario, seed, cli.mutant, cli.trace);
        completed += 1;
        simulated += report.simulated;
        entries += report.entries;
        operations += report.operations;
        inconclusive += report.inconclusive;
        for (event, count) in report.coverage {
            *coverage.entry(event).or_default() += count;
        }
        if cli.hashes {
            println!("seed {seed}: {} after {} events", report.trace, report.events);
        }
        if !report.violations.is_empty() {
            failed += 1;
            println!("seed {seed} fails: repeat it with `{}`", scenario.replay_command(seed));
            for violation in &report.violations {
                println!("  {violation}");
            }
            if !cli.keep_going {
                break;
            }
        }
    }
    for (event, count) in coverage {
        println!("{event}: {count}");
    }
    println!(
        "seeds: {completed}, simulated: {} s, entries: {entries}, operations checked: {operations}, inconclusive keys: {inconclusive}, failed seeds: {failed}",
        simulated.as_secs()
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
