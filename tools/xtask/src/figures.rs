//! `cargo xtask figures`: measures with `quarry bench` and writes the tables into docs/performance.md.
//!
//! A pair of named markers delimits each table. A failed benchmark leaves its table unchanged.

use crate::execute::{ExecuteError, execute};
use clap::Args;
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

const PAGE: &str = "docs/performance.md";
const BENCHES: [&str; 7] = ["fabric", "small", "meta", "calls", "lifecycle", "durable", "object"];

#[derive(Args, Debug)]
pub(crate) struct FiguresArgs {
    /// Benchmarks to run, one table each.
    #[arg(value_name = "BENCH", default_values = BENCHES)]
    benches: Vec<String>,
    /// Seconds to measure each side of a case.
    #[arg(long, default_value = "1")]
    seconds: String,
    /// Python interpreter with Mooncake installed, for the lifecycle benchmark; `cargo xtask peers` creates one.
    #[arg(long, value_name = "PYTHON")]
    mooncake: Option<PathBuf>,
}

/// Why the page was not updated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FiguresError {
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("quarry bench {bench} cannot be run: {source}")]
    Missing { bench: String, source: io::Error },
    #[error("quarry bench {bench} failed: {status}")]
    Failed { bench: String, status: std::process::ExitStatus },
    #[error("{PAGE} has no markers for {bench}: expected a line {begin} and, below it, a line {end}")]
    NoMarkers { bench: String, begin: String, end: String },
}

pub(crate) fn run(repository: &Path, args: &FiguresArgs) -> Result<String, FiguresError> {
    let page = repository.join(PAGE);
    // Check the markers first, so that a missing one does not waste a measurement.
    let text = fs::read_to_string(&page).map_err(|source| FiguresError::Io { path: page, source })?;
    for bench in &args.benches {
        replace_table(&text, bench, "")?;
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    build.current_dir(repository).args(["build", "--locked", "--release", "--package", "quarry"]);
    execute("cargo build --release --package quarry", &mut build)?;
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| repository.join("target"), PathBuf::from);
    for bench in &args.benches {
        let mut command = Command::new(target.join("release/quarry"));
        command.args(["bench", bench, "--markdown", "--seconds", &args.seconds]).stderr(Stdio::inherit());
        if let Some(python) = &args.mooncake {
            command.arg("--mooncake").arg(python);
        }
        let missing = |source| FiguresError::Missing { bench: bench.clone(), source };
        let output = command.output().map_err(missing)?;
        if !output.status.success() {
            return Err(FiguresError::Failed { bench: bench.clone(), status: output.status });
        }
        write_table(repository, bench, &String::from_utf8_lossy(&output.stdout))?;
    }
    Ok(format!("wrote {} into {PAGE}", args.benches.join(", ")))
}

/// Replaces the page's table of this name.
pub(crate) fn write_table(repository: &Path, name: &str, table: &str) -> Result<(), FiguresError> {
    let page = repository.join(PAGE);
    let failed = |source| FiguresError::Io { path: page.clone(), source };
    let text = replace_table(&fs::read_to_string(&page).map_err(failed)?, name, table)?;
    fs::write(&page, text).map_err(failed)
}

/// Returns `page` with `table` between the markers of `bench`.
fn replace_table(page: &str, bench: &str, table: &str) -> Result<String, FiguresError> {
    let (begin, end) = (format!("<!-- begin {bench} -->"), format!("<!-- end {bench} -->"));
    let parts = page.split_once(&begin).and_then(|(before, rest)| Some((before, rest.split_once(&end)?.1)));
    let Some((before, after)) = parts else {
        return Err(FiguresError::NoMarkers { bench: bench.to_owned(), begin, end });
    };
    Ok(format!("{before}{begin}\n\n{}\n\n{end}{after}", table.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_table_between_its_markers_is_replaced() {
        let page =
            "a\n<!-- begin small -->\nold\n<!-- end small -->\nb\n<!-- begin meta -->\nstays\n<!-- end meta -->\n";
        let new = replace_table(page, "small", "new\n").unwrap();
        assert_eq!(
            new,
            "a\n<!-- begin small -->\n\nnew\n\n<!-- end small -->\nb\n<!-- begin meta -->\nstays\n<!-- end meta -->\n"
        );
        assert_eq!(replace_table(&new, "small", "new\n").unwrap(), new);
        assert!(matches!(replace_table(page, "fabric", "new"), Err(FiguresError::NoMarkers { .. })));
        assert!(matches!(replace_table("<!-- begin small -->", "small", "new"), Err(FiguresError::NoMarkers { .. })));
    }
}
