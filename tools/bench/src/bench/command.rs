//! Runs the suites that the arguments of `quarry bench` select, and prints their report.

use super::{
    args::{BenchArgs, Suite},
    bench_cluster::ClusterEnv,
    error::BenchError,
    machine::Machine,
    measure::Timing,
    report::Report,
    session::Session,
    suites::{calls, durable, fabric, failover, frozen, full, object},
};
use crate::cluster::Launcher;
use futures::future::LocalBoxFuture;
use quarry_tools_common::{
    exit::{Failure, Format},
    stderr,
    stdout::line,
};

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
        object: args.object.clone(),
        known_cases: Vec::new(),
        rows: Vec::new(),
    };
    let wanted = |which: Suite| args.which == which || args.which == Suite::All;
    if wanted(Suite::Fabric) {
        fabric::run(&mut session).await?;
    }
    if wanted(Suite::Meta) {
        failover::run(&mut session).await?;
    }
    if wanted(Suite::Calls) {
        calls::run(&mut session).await?;
        frozen::run(&mut session).await?;
    }
    if wanted(Suite::Full) {
        full::run(&mut session).await?;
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
