//! `quarry bench`: compares Quarry's performance with the raw speed of this machine.
//!
//! Each benchmark starts a cluster of real processes in a temporary directory and removes it afterwards. Compared
//! workloads alternate within one run, and a failed measurement is reported as an error, never as a number.
//! `docs/performance.md` explains the results.

mod baselines;
mod bench_cluster;
mod cpu;
mod error;
mod machine;
mod measure;
mod report;
mod suites;
pub mod target;
mod values;

use crate::cluster::Launcher;
use bench_cluster::ClusterEnv;
use clap::{Args, ValueEnum};
use error::BenchError;
use futures::future::LocalBoxFuture;
use machine::Machine;
use measure::Timing;
use quarry_tools_common::{
    exit::{Failure, Format},
    size, stderr,
    stdout::line,
};
use report::{Report, Row};
use std::{path::PathBuf, time::Duration};
use suites::{
    calls, durable, fabric, frozen, full, lifecycle, meta,
    object::{self, ObjectArgs},
    small,
};

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Suite {
    /// Puts and gets of all sizes, against raw one-sided operations.
    Fabric,
    /// The control plane: grants, commits, resolves.
    Meta,
    /// Batches of small values, against Redis on this host.
    Small,
    /// Single and batched calls and their CPU cost, for comparison with other stores; gets past a frozen node.
    Calls,
    /// Stores into a full cache against an empty one, and hit rates against an ideal LRU. Needs 6 GiB of memory.
    Full,
    /// The cost of signatures, leases and pins.
    Lifecycle,
    /// Durable puts, streaming, restart and cleaning, against the raw disk. Needs 15 GiB of disk space.
    Durable,
    /// Objects, uploads and quarry cp, against the raw fabric and disk and a plain client. Needs 10 GiB of disk space.
    Object,
    /// Large durable puts and object gets, with and without encryption. Needs 8 GiB of disk space.
    Encryption,
    /// All benchmarks.
    All,
}

#[derive(Args, Debug)]
pub struct BenchArgs {
    /// The benchmark to run.
    #[arg(value_enum)]
    which: Suite,
    /// Run only the cases whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// Measurement time for each case and for its baseline.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    seconds: Duration,
    /// Parent folder of the cluster, which selects the disk of all nodes. Defaults to the temporary folder.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Python interpreter with Mooncake installed, to compare with its existence checks in the lifecycle benchmark.
    #[arg(long, value_name = "PYTHON")]
    mooncake: Option<PathBuf>,
    /// Also compare the meta benchmark with a three-member etcd cluster. Requires etcd.
    #[arg(long)]
    peers: bool,
    /// How much the durable benchmark streams through 256 MiB of memory.
    #[arg(long, value_name = "SIZE", default_value = "4GiB", value_parser = stream_size)]
    stream_size: usize,
    #[command(flatten)]
    object: ObjectArgs,
    /// Use little memory and small calls, to test the benchmark itself.
    #[arg(long, hide = true)]
    tiny: bool,
    /// Print a Markdown table, regardless of the output format.
    #[arg(long)]
    markdown: bool,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let invalid = || format!("expected seconds above 0, at most 600, such as 0.5 or 2, found {text:?}");
    let seconds: f64 = text.parse().map_err(|_| invalid())?;
    if seconds > 0.0 && seconds <= 600.0 { Ok(Duration::from_secs_f64(seconds)) } else { Err(invalid()) }
}

fn stream_size(text: &str) -> Result<usize, String> {
    let bytes = Some(size::parse(text)?).filter(|bytes| (1 << 20..=1 << 40).contains(bytes));
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or_else(|| format!("expected 1MiB to 1TiB, found {text:?}"))
}

/// Runs the benchmarks and prints the report. Stops early and cleans up when `interrupted` completes.
pub fn run<'a>(
    args: &'a BenchArgs,
    format: Format,
    launcher: Launcher,
    interrupted: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<(), Failure>> {
    Box::pin(execute(args, format, launcher, interrupted))
}

async fn execute(
    args: &BenchArgs,
    format: Format,
    launcher: Launcher,
    interrupted: LocalBoxFuture<'_, ()>,
) -> Result<(), Failure> {
    // On interruption or failure, dropping the future kills the processes and removes the directory.
    let report = tokio::select! {
        report = Box::pin(measure(args, launcher)) => report?,
        () = interrupted => return Err(Failure::error("interrupted")),
    };
    match format {
        _ if args.markdown => line(report.markdown())?,
        Format::Json => line(serde_json::to_string(&report).map_err(Failure::error)?)?,
        Format::Text => line(report.to_text())?,
    }
    Ok(())
}

async fn measure(args: &BenchArgs, launcher: Launcher) -> Result<Report, BenchError> {
    // A mistyped origin fails now, not after the other benchmarks.
    args.object.origin()?;
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let machine = Machine::detect(&dir, launcher.build_id)?;
    stderr::line(&machine);
    let mut session = Session {
        env: ClusterEnv { dir, launcher },
        timing: Timing { duration: args.seconds },
        tiny: args.tiny,
        filter: args.filter.clone(),
        mooncake: args.mooncake.clone(),
        peers: args.peers,
        stream_bytes: args.stream_size,
        object: args.object.clone(),
        known_cases: Vec::new(),
        rows: Vec::new(),
    };
    let wanted = |which: Suite| args.which == which || args.which == Suite::All;
    if wanted(Suite::Fabric) {
        fabric::run(&mut session).await?;
    }
    if wanted(Suite::Meta) {
        meta::run(&mut session).await?;
    }
    if wanted(Suite::Small) {
        small::run(&mut session).await?;
    }
    if wanted(Suite::Calls) {
        calls::run(&mut session).await?;
        frozen::run(&mut session).await?;
    }
    if wanted(Suite::Full) {
        full::run(&mut session).await?;
    }
    if wanted(Suite::Lifecycle) {
        lifecycle::run(&mut session).await?;
    }
    if wanted(Suite::Durable) {
        durable::run(&mut session).await?;
    }
    if wanted(Suite::Object) {
        object::run(&mut session).await?;
    }
    if wanted(Suite::Encryption) {
        Box::pin(durable::encryption::run(&mut session)).await?;
    }
    if session.rows.is_empty() {
        let known_cases = session.known_cases.join(", ");
        return Err(BenchError::NoCase { filter: session.filter.unwrap_or_default(), known: known_cases });
    }
    Ok(Report { machine, rows: session.rows })
}

/// The options of a run and the rows collected so far.
#[derive(Debug)]
struct Session {
    env: ClusterEnv,
    timing: Timing,
    /// Whether to use small sizes.
    tiny: bool,
    filter: Option<String>,
    /// The interpreter that has Mooncake's package.
    mooncake: Option<PathBuf>,
    /// Whether to compare with etcd.
    peers: bool,
    /// How much the durable benchmark streams.
    stream_bytes: usize,
    object: ObjectArgs,
    /// All case names seen, for the error when the filter matches none.
    known_cases: Vec<String>,
    rows: Vec<Row>,
}

impl Session {
    /// Whether `case` matches the filter.
    fn wants(&mut self, case: &str) -> bool {
        self.known_cases.push(case.to_owned());
        self.filter.as_ref().is_none_or(|filter| case.contains(filter.as_str()))
    }

    /// Whether any of `cases` matches the filter. Used to avoid starting an unneeded cluster.
    fn wants_any(&mut self, cases: &[String]) -> bool {
        let mut any = false;
        for case in cases {
            any |= self.wants(case);
        }
        any
    }

    /// Records a row and prints it to stderr as progress.
    fn push(&mut self, row: Row) {
        stderr::line(row.summary());
        self.rows.push(row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_are_above_zero_and_may_have_a_fraction() {
        assert_eq!(seconds("0.5"), Ok(Duration::from_millis(500)));
        for invalid in ["0", "-1", "601", "x", "NaN", "inf", ""] {
            assert!(seconds(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_filter_matches_substrings_and_records_all_cases() {
        let launcher =
            Launcher { build_id: "test", election_timeout_max: Duration::ZERO, create: |_, _| unreachable!() };
        let mut session = Session {
            env: ClusterEnv { dir: PathBuf::new(), launcher },
            timing: Timing { duration: Duration::from_secs(1) },
            tiny: true,
            filter: Some("get".to_owned()),
            mooncake: None,
            peers: false,
            stream_bytes: 0,
            object: ObjectArgs::default(),
            known_cases: Vec::new(),
            rows: Vec::new(),
        };
        assert!(session.wants("get/4KiB") && !session.wants("put/4KiB"));
        assert!(session.wants_any(&["get/1MiB".to_owned(), "put/1MiB".to_owned()]));
        assert_eq!(session.known_cases, ["get/4KiB", "put/4KiB", "get/1MiB", "put/1MiB"]);
    }
}
