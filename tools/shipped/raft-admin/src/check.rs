//! `raft-admin check perf`: measures disk sync latency and cluster commit latency.
//!
//! Slow results produce warnings, not failures, because the machine may just be busy.

use crate::ClusterArgs;
use clap::Subcommand;
use quarry_admin as admin;
use quarry_admin::perf;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout::line,
};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};
use tokio::time::Instant;

/// Bytes of each write: about one small entry.
const WRITE_BYTES: usize = 256;
/// Clients that propose at once.
const CLIENTS: usize = 16;
/// A higher p99 sync latency delays the heartbeats of leaders.
const SYNC_P99_MAX: Duration = Duration::from_millis(10);
/// Warning threshold for median commit latency over median sync latency. A commit needs only a round trip and a sync on
/// a majority.
const COMMIT_PER_SYNC_MAX: f64 = 20.0;

#[derive(Subcommand, Debug)]
pub(crate) enum CheckCommand {
    /// Measure the sync latency of a disk and the commit latency of the cluster.
    Perf {
        /// A folder on the meta node's disk; a temporary file is written there.
        #[arg(long, value_name = "FOLDER")]
        dir: PathBuf,
        /// Duration of each measurement.
        #[arg(long, value_name = "SPAN", default_value = "3s", value_parser = humantime::parse_duration)]
        span: Duration,
        /// Measure only the disk, without contacting a cluster.
        #[arg(long)]
        disk_only: bool,
        /// The group to measure; 0 is the directory.
        #[arg(long, value_name = "GROUP", default_value_t = 0)]
        group: u32,
        #[command(flatten)]
        target: OptionalClusterArgs,
    },
}

// Like `ClusterArgs`, but the cluster is optional.
#[derive(clap::Args, Debug)]
pub(crate) struct OptionalClusterArgs {
    /// Cluster file, or quarry://host:port,host:port?uuid=..&root=..
    #[arg(long, value_name = "FILE|URL", env = "QUARRY_CLUSTER", required_unless_present = "disk_only")]
    cluster: Option<String>,
    /// Administrator credentials; overrides those in the cluster file.
    #[arg(long, value_name = "FILE", env = "QUARRY_CREDENTIALS")]
    credentials: Option<PathBuf>,
    /// Timeout of each request.
    #[arg(long, value_name = "SPAN", default_value = "3s", value_parser = quarry_tools_common::span::deadline)]
    timeout: Duration,
}

/// Throughput and latency percentiles.
#[derive(Clone, Copy, PartialEq, Debug)]
struct LatencyStats {
    count: usize,
    per_second: f64,
    p50: Duration,
    p99: Duration,
    max: Duration,
}

impl LatencyStats {
    /// Returns `None` if there are no samples.
    fn of(mut samples: Vec<Duration>, span: Duration) -> Option<Self> {
        samples.sort_unstable();
        let at = |hundredth: usize| samples.get((samples.len().saturating_sub(1)) * hundredth / 100).copied();
        #[expect(clippy::cast_precision_loss, reason = "for display only")]
        let per_second = samples.len() as f64 / span.as_secs_f64();
        Some(Self { count: samples.len(), per_second, p50: at(50)?, p99: at(99)?, max: at(100)? })
    }

    fn json(self) -> Value {
        let Self { count, per_second, p50, p99, max } = self;
        let us = |it: Duration| it.as_micros();
        json!({ "count": count, "per_second": per_second, "p50_us": us(p50), "p99_us": us(p99), "max_us": us(max) })
    }

    fn text(self) -> String {
        let Self { count, per_second, p50, p99, max } = self;
        format!("{per_second:.0}/s ({count}), p50 {p50:.2?}, p99 {p99:.2?}, slowest {max:.2?}")
    }
}

pub(crate) async fn run(command: CheckCommand, format: Format) -> Result<ExitCode, Failure> {
    let CheckCommand::Perf { dir, span, disk_only, group, target } = command;
    let disk = measure_disk(&dir, span).map_err(|error| Failure::of_file(&dir, &error))?;
    let disk = disk.ok_or_else(|| Failure::usage("--span is too short for a single write"))?;
    let measured = match target.cluster {
        Some(cluster) if !disk_only => {
            let target = ClusterArgs { cluster, credentials: target.credentials, timeout: target.timeout };
            measure_commits(&target, group, span).await.map(Some)
        }
        _ => Ok(None),
    };
    // Report the disk result even if the cluster is unreachable.
    let (commits, error) = match measured {
        Ok(commits) => (commits, None),
        Err(error) => (None, Some(error)),
    };
    let warnings = find_warnings(&disk, commits.as_ref());
    line(match format {
        Format::Json => json!({
            "disk": disk.json(),
            "commits": commits.map(LatencyStats::json),
            "commit_per_sync": commits.map(|it| ratio(it.p50, disk.p50)),
            "warnings": warnings,
        })
        .to_string(),
        Format::Text => {
            let mut text = format!("disk, {WRITE_BYTES} B written and synced: {}", disk.text());
            if let Some(commits) = commits {
                let ratio = ratio(commits.p50, disk.p50);
                text += &format!("\ncommits of group {group}, {CLIENTS} clients: {}", commits.text());
                text += &format!("\na commit takes {ratio:.1} times as long as a sync (p50)");
            }
            warnings.iter().fold(text, |text, warning| format!("{text}\nwarning: {warning}"))
        }
    })?;
    error.map_or(Ok(ExitCode::SUCCESS), Err)
}

fn ratio(of: Duration, to: Duration) -> f64 {
    of.as_secs_f64() / to.as_secs_f64().max(f64::EPSILON)
}

fn find_warnings(disk: &LatencyStats, commits: Option<&LatencyStats>) -> Vec<String> {
    let mut warnings = Vec::new();
    if disk.p99 > SYNC_P99_MAX {
        warnings.push(format!(
            "p99 sync latency is {:.2?}, meta nodes need {SYNC_P99_MAX:.0?}: give them a disk of their own (SSD or better), or raise election timeouts",
            disk.p99
        ));
    }
    if let Some(commits) = commits
        && ratio(commits.p50, disk.p50) > COMMIT_PER_SYNC_MAX
    {
        warnings.push(format!(
            "a commit takes {:.0} times as long as a sync, expected up to {COMMIT_PER_SYNC_MAX:.0}: check the CPUs and disks of all meta nodes and the network between them",
            ratio(commits.p50, disk.p50)
        ));
    }
    warnings
}

/// Times sequential appends and syncs to a temporary file, like those of the log's committer.
fn measure_disk(dir: &Path, span: Duration) -> io::Result<Option<LatencyStats>> {
    let path = dir.join(format!(".check-perf-{}", std::process::id()));
    let measured = append_and_sync(&path, span);
    let removed = fs::remove_file(&path);
    let samples = measured?;
    removed.map(|()| LatencyStats::of(samples, span))
}

fn append_and_sync(path: &Path, span: Duration) -> io::Result<Vec<Duration>> {
    let mut file = File::options().create_new(true).write(true).open(path)?;
    let until = Instant::now() + span;
    let mut samples = Vec::new();
    while Instant::now() < until {
        let began = Instant::now();
        file.write_all(&[7; WRITE_BYTES])?;
        file.sync_data()?;
        samples.push(began.elapsed());
    }
    Ok(samples)
}

async fn measure_commits(target: &ClusterArgs, group: u32, span: Duration) -> Result<LatencyStats, Failure> {
    let (metas, trust) = crate::configured_metas(target)?;
    let answers = admin::status_all(&trust, &metas, target.timeout).await;
    admin::check_permitted(&answers)?;
    let replies = || answers.iter().filter_map(|answer| answer.as_ref().ok());
    if replies().next().is_some() && !replies().any(|reply| reply.groups.iter().any(|it| it.group == group)) {
        return Err(Failure::new(Code::NotFound, format!("there is no group {group}")));
    }
    let leader = admin::leader_of(replies(), group)
        .ok_or_else(|| Failure::new(Code::Unavailable, format!("group {group} has no leader")))?;
    let address = metas.iter().zip(&answers).find(|(_, it)| it.as_ref().is_ok_and(|it| it.node == leader.0));
    let (address, _) = address.ok_or_else(|| Failure::new(Code::Unavailable, format!("{leader} does not answer")))?;
    let samples = perf::stamps(&trust, address, group, CLIENTS, span).await?;
    LatencyStats::of(samples, span).ok_or_else(|| Failure::usage("--span is too short for a single commit"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(p50: u64, p99: u64) -> LatencyStats {
        let ms = Duration::from_millis;
        LatencyStats { count: 100, per_second: 1.0, p50: ms(p50), p99: ms(p99), max: ms(p99) }
    }

    #[test]
    fn percentiles_use_sorted_samples() {
        let samples: Vec<Duration> = (1..=200).rev().map(Duration::from_millis).collect();
        let it = LatencyStats::of(samples, Duration::from_secs(2)).unwrap();
        assert_eq!((it.count, it.p50.as_millis(), it.p99.as_millis(), it.max.as_millis()), (200, 100, 198, 200));
        assert_eq!(LatencyStats::of(Vec::new(), Duration::from_secs(1)), None);
    }

    #[test]
    fn slow_syncs_and_slow_commits_produce_warnings() {
        assert_eq!(find_warnings(&stats(1, 5), Some(&stats(4, 9))), [] as [String; 0]);
        assert_eq!(find_warnings(&stats(1, 11), None).len(), 1);
        assert_eq!(find_warnings(&stats(1, 5), Some(&stats(21, 90))).len(), 1);
    }

    #[test]
    fn the_disk_measurement_removes_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let measured = measure_disk(dir.path(), Duration::from_millis(20)).unwrap().unwrap();
        assert!(measured.count > 0 && measured.p50 <= measured.p99);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(measure_disk(&dir.path().join("none"), Duration::from_millis(20)).is_err());
    }
}
