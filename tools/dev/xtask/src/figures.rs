//! `cargo xtask figures`: measures one build, and generates the figures of docs/performance.md and the README.
//!
//! [`parts`] measures, [`results`] is the JSON file, and [`tables`] and [`plots`] are pure functions of that file. The
//! file is saved after every part, and a part that fails does not stop the others. The model of links needs root, so it
//! is a run of its own, with the file and the blocks of [`links`].
//!
//! A part is one benchmark command. A block is a generated stretch of a Markdown page, between two HTML comments that
//! are its markers. The model of links compares the stores over network links of limited rate.

mod bars;
mod links;
mod parts;
mod plots;
mod results;
mod tables;

use crate::{
    execute::ExecuteError,
    page::{self, FileError, PERFORMANCE},
    prepare::{self, PrepareError},
};
use clap::Args;
use links::Links;
use parts::{Build, Scale, Testbed};
use results::{Machine, Results};
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};

const README: &str = "README.md";
/// The folder of the results and the plots.
const FOLDER: &str = "docs/performance";
const RESULTS: &str = "docs/performance/results.json";
const LINKS: &str = "docs/performance/links.json";

#[derive(Args, Debug)]
pub(crate) struct FiguresArgs {
    /// Seconds to measure each side of a case.
    #[arg(long, default_value = "1")]
    seconds: String,
    /// Measure the `quarry`, `libquarry_python.so` and `raft-admin` in this folder, instead of building them.
    #[arg(long, value_name = "DIR")]
    build: Option<PathBuf>,
    /// The Cargo profile of --build, for the page [default: the folder's name].
    #[arg(long, value_name = "NAME", requires = "build")]
    profile: Option<String>,
    /// Folder for the Python environment of the other stores [default: target/peers].
    #[arg(long, value_name = "DIR")]
    environments: Option<PathBuf>,
    /// A sentence about the machine, for the page.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Keep the results of this build, and measure only the parts that are missing.
    #[arg(long, conflicts_with = "note")]
    resume: bool,
    /// Measure only the parts whose command contains this text, such as `python`, and the first part, which identifies
    /// the machine. The page lists them as a later run, and keeps the other figures.
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["resume", "note"])]
    only: Option<String>,
    /// Instead, measure the model of links, with all stores or with these. Needs root, ip, tc and curl.
    #[arg(long, value_name = "STORE", num_args = 0.., conflicts_with_all = ["resume", "note", "only", "tiny"])]
    links: Option<Vec<String>>,
    /// Generate the tables and plots from the results, without measuring.
    #[arg(long, conflicts_with_all = ["resume", "note", "build", "tiny", "only", "links"])]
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
    #[error("no part's command contains {0:?}: {RESULTS} lists the commands")]
    NoPart(String),
    #[error("these parts failed, and --resume measures them again: {}", .0.join("; "))]
    Incomplete(Vec<String>),
}

pub(crate) fn run(repository: &Path, args: &FiguresArgs) -> Result<String, FiguresError> {
    let out = args.out.as_deref().unwrap_or(repository);
    // Check the markers first, so that a missing one does not waste a measurement.
    generate(repository, &Results::default(), &Links::default())?;
    let mut failed = Vec::new();
    if let Some(stores) = &args.links {
        measure_links(repository, &out.join(LINKS), stores, args)?;
    } else if let Some(text) = &args.only {
        measure_again(repository, &out.join(RESULTS), text, args)?;
    } else if !args.render {
        failed = measure(repository, &out.join(RESULTS), args)?;
    }
    // A folder of `--out` may have only one of the files.
    let results = load_or_default(&out.join(RESULTS))?;
    for (path, text) in generate(repository, &results, &load_or_default(&out.join(LINKS))?)? {
        page::write(&out.join(path), &text)?;
    }
    if !failed.is_empty() {
        return Err(FiguresError::Incomplete(failed));
    }
    Ok(format!("wrote {PERFORMANCE}, {FOLDER} and {README} in {}", out.display()))
}

/// Measures the parts that the results lack, and returns those that failed.
fn measure(repository: &Path, file: &Path, args: &FiguresArgs) -> Result<Vec<String>, FiguresError> {
    let testbed = testbed(repository, args, &["quarry"])?;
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
                check_release(machine.as_ref(), args)?;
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

/// Measures the parts whose command contains `text` as a later run. Saves nothing unless all succeed, because the
/// stores of one table must come from one run.
fn measure_again(repository: &Path, file: &Path, text: &str, args: &FiguresArgs) -> Result<(), FiguresError> {
    let mut results = Results::load(file)?;
    let scale = Scale { seconds: &args.seconds, is_tiny: args.tiny };
    let parts = parts::matching(scale, text).ok_or_else(|| FiguresError::NoPart(text.to_owned()))?;
    let testbed = testbed(repository, args, &["quarry"])?;
    let mut run = testbed.describe(scale)?;
    let quote = if text.contains(' ') { "'" } else { "" };
    run.command = format!("{} --only {quote}{text}{quote}", run.command);
    for part in parts {
        eprintln!("==> {part}");
        let (machine, measured) = testbed.measure(&part)?;
        check_release(machine.as_ref(), args)?;
        run.add(machine, measured)?;
    }
    results.supersede(run);
    results.save(file)
}

fn measure_links(repository: &Path, file: &Path, stores: &[String], args: &FiguresArgs) -> Result<(), FiguresError> {
    testbed(repository, args, &["quarry", "raft-admin"])?.measure_links(stores, file)
}

fn check_release(machine: Option<&Machine>, args: &FiguresArgs) -> Result<(), FiguresError> {
    let debug = machine.filter(|it| !it.is_release() && args.out.is_none());
    debug.map_or(Ok(()), |it| Err(FiguresError::NotRelease { profile: it.profile.clone() }))
}

/// Prepares a testbed with these programs and the Python package.
fn testbed(repository: &Path, args: &FiguresArgs, programs: &[&str]) -> Result<Testbed, FiguresError> {
    let folder = build(repository, args, &[programs, &["quarry-python"]].concat())?;
    let name = || folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let profile = args.profile.clone().unwrap_or_else(name);
    let environments = args.environments.clone().unwrap_or_else(|| prepare::target(repository).join("peers"));
    Testbed::prepare(repository, &Build { folder: &folder, profile: &profile, programs }, &environments)
}

fn load_or_default<T: DeserializeOwned + Default>(path: &Path) -> Result<T, FiguresError> {
    if path.exists() { results::parse(&path.display().to_string(), &page::read(path)?) } else { Ok(T::default()) }
}

/// The path and text of every file that depends on the results.
fn generate(repository: &Path, results: &Results, links: &Links) -> Result<Vec<(String, String)>, FiguresError> {
    let mut files = Vec::new();
    let mut performance = tables::performance(results);
    performance.extend(tables::summary(results));
    performance.extend([
        ("links", links.blocks()),
        ("links-objects", links.objects()),
        ("links-sources", links.sources()),
    ]);
    for (page, blocks) in [(PERFORMANCE, performance), (README, tables::summary(results))] {
        let mut text = page::read(&repository.join(page))?;
        for (name, block) in blocks {
            text = page::replace_block(&text, name, &block).ok_or(FiguresError::NoMarkers { page, name })?;
        }
        files.push((page.to_owned(), text));
    }
    let charts = plots::all(results).into_iter().chain([("links", links.chart())]);
    files.extend(charts.map(|(name, chart)| (format!("{FOLDER}/{name}.svg"), chart.svg())));
    Ok(files)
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
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let results = Results::load(&repository.join(RESULTS)).unwrap();
        let links = load_or_default(&repository.join(LINKS)).unwrap();
        for (path, text) in generate(&repository, &results, &links).unwrap() {
            let is_current = page::read(&repository.join(&path)).unwrap() == text;
            assert!(is_current, "{path} differs from {FOLDER}: run `cargo xtask figures --render`");
        }
        for run in results.runs() {
            assert!(run.machine.as_ref().is_none_or(Machine::is_release) && !run.command.contains("--tiny"));
        }
    }
}
