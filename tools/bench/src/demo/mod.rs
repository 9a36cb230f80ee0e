//! `quarry demo`: an end-to-end run with failures on a cluster of real processes.
//!
//! The demo starts three meta nodes and two data nodes, writes a round of blocks with two copies, and verifies them
//! from another process. It then kills the Raft leader during a second round, kills a data node, and reads every block
//! from its remaining copy. Traffic figures come from the servers' counters.

mod content;
mod figures;
pub mod verify;

use crate::{
    cluster::{ClusterHandle, ClusterSpec, FIRST_SHARD, Launcher},
    scratch::unique_name,
};
use clap::Args;
use content::Content;
use figures::{Figures, Measured, Phase};
use futures::future::LocalBoxFuture;
use quarry_client::{Client, Cluster, Namespace, NamespaceSpec, Options, PutItem};
use quarry_tools_common::{
    exit::{Failure, Format},
    fabric_args::FabricArgs,
    output::shell_word,
    size, stderr,
    stdout::line,
};
use quarry_wire::limits::{EXTENT_BYTES, EXTENTS_PER_SMALL_REGION, REGION_BYTES_MAX};
use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use tokio::time::Instant;
use verify::VerifyReport;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline of each operation: long enough for an election on a busy host.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The reader's timeout is this base plus the transfer time at 16 MiB/s.
const VERIFY_BASE: Duration = Duration::from_secs(60);
const VERIFY_BYTES_PER_SECOND: u64 = 16 << 20;
/// Batches in the second round. The leader is killed during the middle one.
const BATCHES: u32 = 50;
/// The minimum region size, at which an extent holds a few hundred blocks of the default size.
const REGION_BYTES_MIN: u64 = 512 << 20;
const NAMESPACE: &str = "demo";

#[derive(Args, Debug)]
pub struct DemoArgs {
    /// Blocks per round.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub blocks: u32,
    /// Bytes per block.
    #[arg(long, value_name = "BYTES", default_value = "64KiB", value_parser = size::parse)]
    pub size: u64,
    /// Seed for the block contents.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Folder of the cluster. Defaults to a temporary folder that is removed afterwards.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Restart the killed nodes and leave the cluster running.
    #[arg(long)]
    pub keep: bool,
    #[command(flatten)]
    pub fabric: FabricArgs,
}

/// Runs the demo and prints its figures. Stops early and cleans up when `interrupted` completes.
pub fn run<'a>(
    args: &'a DemoArgs,
    format: Format,
    launcher: Launcher,
    interrupted: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<(), Failure>> {
    Box::pin(execute(args, format, launcher, interrupted))
}

async fn execute(
    args: &DemoArgs,
    format: Format,
    launcher: Launcher,
    interrupted: LocalBoxFuture<'_, ()>,
) -> Result<(), Failure> {
    let folder = Folder::new(args)?;
    let settings = args.fabric.settings()?;
    let spec = ClusterSpec { data_nodes: 2, region_bytes: region_bytes(args)?, shards: None, detached: args.keep };
    let mut cluster = (launcher.create)(&folder.dir, spec)?;
    for (key, value) in &settings {
        progress(format!("{key} = {value}"));
        cluster.data_nodes().into_iter().try_for_each(|member| cluster.configure(member, key, value))?;
    }
    // On interruption or failure, dropping `cluster` kills the processes.
    let figures = tokio::select! {
        figures = Box::pin(run_phases(args, &mut *cluster)) => figures?,
        () = interrupted => {
            // Kill the processes before removing their files.
            drop(cluster);
            if folder.dir.exists() {
                folder.remove()?;
            }
            return Err(Failure::error("interrupted"));
        }
    };
    match format {
        Format::Json => line(serde_json::to_string(&figures).map_err(Failure::error)?)?,
        Format::Text => line(figures.to_text())?,
    }
    let mut problems = figures.problems();
    if args.keep {
        keep(cluster, folder).await?;
    } else {
        cluster.stop().await?;
        if problems.is_empty() {
            folder.remove()?;
        } else {
            problems.push(format!("the nodes' logs are in {}", folder.dir.display()));
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(Failure::error(problems.join("; "))) }
}

/// Starts the cluster and runs all phases.
async fn run_phases(args: &DemoArgs, cluster: &mut dyn ClusterHandle) -> Result<Figures, Failure> {
    let size = usize::try_from(args.size).map_err(Failure::error)?;
    let content = Content { seed: args.seed, size };
    let payload_bytes = u64::from(args.blocks) * args.size;
    progress("starting three meta nodes and two data nodes");
    cluster.start(READY_TIMEOUT).await?;
    let client = connect(cluster).await?;
    client.create_namespace(NamespaceSpec::cache(NAMESPACE)).await?;
    client.close().await.map_err(Failure::error)?;

    progress(format!("round 1: writing {} blocks of {} bytes, two copies each", args.blocks, args.size));
    let before = cluster.traffic().await?;
    let (seconds, unacknowledged_first) = write_all(cluster, content, args.blocks).await?;
    let written = cluster.traffic().await?;
    progress("round 1: another process reads them back");
    let first = read_back(args, cluster, &[1]).await?;
    let read = cluster.traffic().await?;

    progress("round 2: writing again, the Raft leader is killed in the middle");
    let (leaderless, unacknowledged_second) = write_with_failover(cluster, content, args.blocks).await?;
    progress(format!(
        "round 2: finished, {} ms without a leader; another process reads it back",
        leaderless.as_millis()
    ));
    let second = read_back(args, cluster, &[2]).await?;

    let victim = *cluster.data_nodes().first().expect("the demo starts two data nodes");
    progress(format!("killing {victim}; another process reads both rounds from their other copies"));
    cluster.kill(victim).await?;
    let degraded = read_back(args, cluster, &[1, 2]).await?;

    Ok(Figures::of(&Measured {
        blocks: args.blocks,
        size: args.size,
        put: Phase { traffic: written.since(&before), payload_bytes, seconds },
        get: Phase { traffic: read.since(&written), payload_bytes: first.bytes, seconds: first.seconds },
        leaderless_ms: u64::try_from(leaderless.as_millis()).unwrap_or(u64::MAX),
        unacknowledged: unacknowledged_first + unacknowledged_second,
        found: [first, second, degraded],
    }))
}

async fn connect(cluster: &dyn ClusterHandle) -> Result<Client, Failure> {
    let options = Options { timeout: OPERATION_TIMEOUT, ..Options::default() };
    Ok(Client::connect(Cluster::from_file(cluster.cluster_file())?, options).await?)
}

/// Writes round one and closes the client, so that its seals are counted. Returns the seconds spent in puts and the
/// number of unacknowledged puts.
async fn write_all(cluster: &dyn ClusterHandle, content: Content, blocks: u32) -> Result<(f64, u64), Failure> {
    let client = connect(cluster).await?;
    let namespace = client.namespace(NAMESPACE).await?;
    let step = verify::per_call(content.size as u64);
    let mut seconds = 0.0;
    let mut unacknowledged = 0;
    for first in (0..blocks).step_by(step as usize) {
        let items = items(content, 1, first..blocks.min(first.saturating_add(step)));
        let started = Instant::now();
        unacknowledged += put(&namespace, items).await;
        seconds += started.elapsed().as_secs_f64();
    }
    client.close().await.map_err(Failure::error)?;
    Ok((seconds, unacknowledged))
}

/// Writes round two and kills the shard leader during the middle batch. Returns the time from the kill until the next
/// batch is acknowledged, and the number of unacknowledged puts.
async fn write_with_failover(
    cluster: &mut dyn ClusterHandle,
    content: Content,
    blocks: u32,
) -> Result<(Duration, u64), Failure> {
    let client = connect(cluster).await?;
    let namespace = client.namespace(NAMESPACE).await?;
    let bounds: Vec<u32> = (0..=BATCHES.min(blocks)).map(|n| share(blocks, n, BATCHES.min(blocks))).collect();
    let middle = bounds.len() / 2;
    let mut killed_at = None;
    let mut recovery_time = None;
    let mut unacknowledged = 0;
    for (number, bound) in bounds.windows(2).enumerate() {
        let items = items(content, 2, bound[0]..bound[1]);
        if number + 1 == middle {
            let leader = cluster.leader(FIRST_SHARD, READY_TIMEOUT).await?;
            let kill = async {
                let at = Instant::now();
                cluster.kill(leader).await.map(|()| at)
            };
            let (missed, at) = tokio::join!(put(&namespace, items), kill);
            killed_at = Some(at?);
            unacknowledged += missed;
            progress(format!("round 2: killed {leader} after {} blocks", bound[0]));
        } else {
            unacknowledged += put(&namespace, items).await;
            if let (Some(at), None) = (killed_at, recovery_time) {
                recovery_time = Some(Instant::now().saturating_duration_since(at));
            }
        }
    }
    // With a single batch none follows the kill, so use the end of that batch.
    let recovery_time = recovery_time.or_else(|| killed_at.map(|at| Instant::now().saturating_duration_since(at)));
    client.close().await.map_err(Failure::error)?;
    Ok((recovery_time.unwrap_or_default(), unacknowledged))
}

/// The start of the `n`th of `parts` equal parts of `whole`.
fn share(whole: u32, n: u32, parts: u32) -> u32 {
    u32::try_from(u64::from(whole) * u64::from(n) / u64::from(parts.max(1))).expect("a part is no more than the whole")
}

fn items(content: Content, round: u32, blocks: std::ops::Range<u32>) -> Vec<PutItem> {
    blocks.map(|block| PutItem::create(content::key(round, block), content.of(round, block))).collect()
}

/// Writes a batch, prints the first error and returns the number of failed puts.
async fn put(namespace: &Namespace, items: Vec<PutItem>) -> u64 {
    let results = namespace.put_many(items).await;
    let failed: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    if let Some(first) = failed.first() {
        progress(format!("{} puts failed; the first: {first}", failed.len()));
    }
    failed.len() as u64
}

/// Runs the reader process and returns its report.
async fn read_back(args: &DemoArgs, cluster: &dyn ClusterHandle, rounds: &[u32]) -> Result<VerifyReport, Failure> {
    let binary = std::env::current_exe().map_err(Failure::error)?;
    let mut command = Command::new(binary);
    command.arg("demo-verify").arg("--cluster").arg(cluster.cluster_file()).args(["--namespace", NAMESPACE]);
    command.arg("--timeout").arg(humantime::format_duration(OPERATION_TIMEOUT).to_string());
    command.arg("--blocks").arg(args.blocks.to_string());
    command.arg("--size").arg(args.size.to_string());
    command.arg("--seed").arg(args.seed.to_string());
    for round in rounds {
        command.arg("--round").arg(round.to_string());
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    quarry_fabric::without_our_descriptors(&mut command);
    let mut command = tokio::process::Command::from(command);
    command.kill_on_drop(true);
    let bytes = u64::from(args.blocks) * args.size * rounds.len() as u64;
    let deadline = VERIFY_BASE + Duration::from_secs(bytes / VERIFY_BYTES_PER_SECOND);
    let timed_out = |_| Failure::error(format!("the reading process did not end within {deadline:?}"));
    let reader = command.spawn().map_err(Failure::error)?;
    let output = tokio::time::timeout(deadline, reader.wait_with_output()).await;
    let output = output.map_err(timed_out)?.map_err(Failure::error)?;
    if !output.status.success() {
        return Err(Failure::error(format!("the reading process failed ({})", output.status)));
    }
    serde_json::from_slice(&output.stdout).map_err(Failure::error)
}

/// Memory per data node: both rounds, plus slack for unused slab space and slots abandoned during the failover.
fn region_bytes(args: &DemoArgs) -> Result<u64, Failure> {
    // Any larger size is refused as well, and the cap keeps the products from overflowing.
    let size = args.size.min(EXTENT_BYTES);
    let block = size + size / 4 + 4096;
    let wanted = (block * u64::from(args.blocks) * 3).max(block * EXTENTS_PER_SMALL_REGION).max(REGION_BYTES_MIN);
    let wanted = wanted.next_multiple_of(EXTENT_BYTES);
    if args.size == 0 || block > EXTENT_BYTES || wanted > REGION_BYTES_MAX {
        return Err(Failure::error(format!(
            "{} blocks of {} bytes do not fit: a block has 1 to {} bytes, and {} bytes of memory per data node are needed of at most {}",
            args.blocks,
            args.size,
            EXTENT_BYTES / 5 * 4 - 4096,
            wanted,
            REGION_BYTES_MAX
        )));
    }
    Ok(wanted)
}

/// Restarts the killed nodes and leaves the cluster running.
async fn keep(mut cluster: Box<dyn ClusterHandle>, folder: Folder) -> Result<(), Failure> {
    for member in cluster.members() {
        if cluster.pid(member).is_none() {
            cluster.restart(member)?;
        }
    }
    cluster.wait_ready(READY_TIMEOUT).await?;
    let dir = folder.dir.display();
    progress(format!("the cluster in {dir} is still running; use it:"));
    progress(format!("  export QUARRY_CLUSTER={} QUARRY_NAMESPACE={NAMESPACE}", shell_word(&cluster.cluster_file())));
    progress(format!("  quarry get {} | sha256sum", content::key(2, 0)));
    progress("and stop it:");
    progress(format!("  kill $(cat {}/*/pid)", shell_word(&folder.dir)));
    cluster.leave_running();
    Ok(())
}

/// The cluster's folder.
struct Folder {
    dir: PathBuf,
    temporary: bool,
}

impl Folder {
    fn new(args: &DemoArgs) -> Result<Self, Failure> {
        if let Some(dir) = &args.dir {
            return Ok(Self { dir: dir.clone(), temporary: false });
        }
        let name = unique_name("quarry-demo").map_err(Failure::error)?;
        Ok(Self { dir: std::env::temp_dir().join(name), temporary: true })
    }
    /// Removes the folder unless it was given with `--dir`. A run that aborts with an error keeps it for its logs.
    fn remove(&self) -> Result<(), Failure> {
        let remove = |dir: &Path| std::fs::remove_dir_all(dir);
        if self.temporary { remove(&self.dir).map_err(Failure::error) } else { Ok(()) }
    }
}

/// Progress goes to stderr because stdout carries the report.
fn progress(what: impl std::fmt::Display) {
    stderr::line(what);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(blocks: u32, size: u64) -> DemoArgs {
        DemoArgs { blocks, size, seed: 1, dir: None, keep: false, fabric: FabricArgs::default() }
    }

    #[test]
    fn parts_cover_the_whole() {
        let bounds: Vec<u32> = (0..=50).map(|n| share(1013, n, 50)).collect();
        assert_eq!((bounds[0], bounds[50]), (0, 1013));
        assert!(bounds.is_sorted());
    }

    #[test]
    fn regions_hold_both_rounds_and_oversized_runs_are_refused() {
        assert!(region_bytes(&args(u32::MAX, u64::MAX)).is_err());
        for (blocks, size) in [(1, 1), (1000, 64 << 10), (10, 48 << 20), (20_000, 64 << 10)] {
            let bytes = region_bytes(&args(blocks, size)).unwrap();
            assert!(bytes >= 2 * u64::from(blocks) * size && bytes.is_multiple_of(EXTENT_BYTES), "{blocks} {size}");
        }
        for (blocks, size) in [(1, 0), (1, 64 << 20), (1_000_000, 1 << 20)] {
            assert!(region_bytes(&args(blocks, size)).is_err(), "{blocks} {size}");
        }
    }
}
