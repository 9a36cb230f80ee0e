//! `cargo xtask figures`: measures one build, and generates the figures of docs/performance.md and the README.
//!
//! [`parts`] measures, [`results`] is the JSON file, and [`tables`] and [`plots`] are pure functions of that file. The
//! file is saved after every part, and a part that fails does not stop the others.

mod bars;
mod parts;
mod plots;
mod results;
mod tables;

use crate::{
    execute::{ExecuteError, output},
    page::{self, FileError, PERFORMANCE},
    prepare::{self, PrepareError},
};
use clap::Args;
use parts::{Scale, Testbed};
use results::Results;
use std::{
    path::{Path, PathBuf},
    process::Command,
};

const README: &str = "README.md";
/// The folder of the results and the plots.
const FOLDER: &str = "docs/performance";
const RESULTS: &str = "docs/performance/results.json";

#[derive(Args, Debug)]
pub(crate) struct FiguresArgs {
    /// Instead, run these whole suites of `quarry bench`, and add their tables to the end of the page.
    #[arg(value_name = "BENCH", conflicts_with_all = ["render", "resume", "out", "note"])]
    benches: Vec<String>,
    /// Seconds to measure each side of a case.
    #[arg(long, default_value = "1")]
    seconds: String,
    /// Python interpreter with Mooncake installed, for the suite `lifecycle`; `cargo xtask peers` creates one.
    #[arg(long, value_name = "PYTHON")]
    mooncake: Option<PathBuf>,
    /// Measure the `quarry` and `libquarry_python.so` in this folder, instead of building them.
    #[arg(long, value_name = "DIR")]
    build: Option<PathBuf>,
    /// Folder for the Python environment of the other stores [default: target/peers].
    #[arg(long, value_name = "DIR")]
    environments: Option<PathBuf>,
    /// A sentence about the machine, for the page.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Keep the results of this build, and measure only the parts that are missing.
    #[arg(long, conflicts_with = "note")]
    resume: bool,
    /// Generate the tables and plots from the results, without measuring.
    #[arg(long, conflicts_with_all = ["resume", "note", "build", "tiny"])]
    render: bool,
    /// Keep the results, pages and plots below this folder instead of the repository.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Use small sizes, to test this task.
    #[arg(long, requires = "out")]
    tiny: bool,
}

/// Why the task or one of its parts failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FiguresError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{what} is invalid: {source}")]
    Json { what: String, source: serde_json::Error },
    #[error("{page} has no markers for {name}: expected <!-- begin {name} --> and, below it, <!-- end {name} -->")]
    NoMarkers { page: &'static str, name: &'static str },
    #[error("the results are from {expected}, but this is {found}: measure again without --resume")]
    OtherRun { expected: String, found: String },
    #[error("this is a {profile} build: measure a release build, or pass --out")]
    NotRelease { profile: String },
    #[error("these parts failed, and --resume measures them again: {}", .0.join("; "))]
    Incomplete(Vec<String>),
}

pub(crate) fn run(repository: &Path, args: &FiguresArgs) -> Result<String, FiguresError> {
    if !args.benches.is_empty() {
        return run_suites(repository, args);
    }
    let out = args.out.as_deref().unwrap_or(repository);
    // Check the markers first, so that a missing one does not waste a measurement.
    generate(repository, &Results::default())?;
    let failed = if args.render { Vec::new() } else { measure(repository, &out.join(RESULTS), args)? };
    for (path, text) in generate(repository, &Results::load(&out.join(RESULTS))?)? {
        page::write(&out.join(path), &text)?;
    }
    if !failed.is_empty() {
        return Err(FiguresError::Incomplete(failed));
    }
    Ok(format!("wrote {PERFORMANCE}, {FOLDER} and {README} in {}", out.display()))
}

/// Measures the parts that the results lack, and returns those that failed.
fn measure(repository: &Path, file: &Path, args: &FiguresArgs) -> Result<Vec<String>, FiguresError> {
    let build = build(repository, args, &["quarry", "quarry-python"])?;
    let environments = args.environments.clone().unwrap_or_else(|| prepare::target(repository).join("peers"));
    let testbed = Testbed::prepare(repository, &build, &environments)?;
    let scale = Scale { seconds: &args.seconds, is_tiny: args.tiny };
    let mut results = Results { note: args.note.clone(), ..testbed.describe(scale)? };
    if args.resume {
        results = Results::load(file)?.resumed_by(&results)?;
    }
    let mut failed = Vec::new();
    for part in parts::all(scale) {
        let command = part.to_string();
        if results.has(&command) {
            continue;
        }
        eprintln!("==> {command}");
        match testbed.measure(&part) {
            Ok((machine, measured)) => {
                if let Some(machine) = machine.as_ref().filter(|it| !it.is_release() && args.out.is_none()) {
                    return Err(FiguresError::NotRelease { profile: machine.profile.clone() });
                }
                results.add(machine, measured)?;
                results.save(file)?;
            }
            Err(error) => {
                eprintln!("xtask: {error}");
                failed.push(command);
            }
        }
    }
    // If every part failed, nothing was saved, and the file of an earlier run must not be rendered.
    if results.parts.is_empty() { Err(FiguresError::Incomplete(failed)) } else { Ok(failed) }
}

/// The path and text of every file that depends on the results.
fn generate(repository: &Path, results: &Results) -> Result<Vec<(String, String)>, FiguresError> {
    let mut files = Vec::new();
    for (page, blocks) in [(PERFORMANCE, tables::performance(results)), (README, tables::readme(results))] {
        let mut text = page::read(&repository.join(page))?;
        for (name, block) in blocks {
            text = page::replace_block(&text, name, &block).ok_or(FiguresError::NoMarkers { page, name })?;
        }
        files.push((page.to_owned(), text));
    }
    files.extend(plots::all(results).map(|(name, chart)| (format!("{FOLDER}/{name}.svg"), chart.svg())));
    Ok(files)
}

fn run_suites(repository: &Path, args: &FiguresArgs) -> Result<String, FiguresError> {
    let quarry = build(repository, args, &["quarry"])?.join("quarry");
    for bench in &args.benches {
        let mut command = Command::new(&quarry);
        command.args(["bench", bench, "--markdown", "--seconds", &args.seconds]);
        if let Some(python) = &args.mooncake {
            command.arg("--mooncake").arg(python);
        }
        page::write_extra_table(repository, bench, &output(&format!("quarry bench {bench}"), &mut command)?)?;
    }
    Ok(format!("wrote {} into {PERFORMANCE}", args.benches.join(", ")))
}

/// Returns the folder of the build to measure.
fn build(repository: &Path, args: &FiguresArgs, packages: &[&str]) -> Result<PathBuf, ExecuteError> {
    args.build.clone().map_or_else(|| prepare::dist(repository, packages), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pages_and_plots_agree_with_the_results() {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let results = Results::load(&repository.join(RESULTS)).unwrap();
        for (path, text) in generate(&repository, &results).unwrap() {
            let is_current = page::read(&repository.join(&path)).unwrap() == text;
            assert!(is_current, "{path} differs from {RESULTS}: run `cargo xtask figures --render`");
        }
        assert!(results.machine.is_none_or(|machine| machine.is_release()) && !results.command.contains("--tiny"));
    }
}
