//! The phases of `quarry demo`: it writes blocks, kills a leader and a data node, and has another process read the
//! blocks back.

use super::{
    NAMESPACE, READY_TIMEOUT,
    args::DemoArgs,
    content::{self, Content},
    figures::{Figures, Measured, Phase},
    progress,
    verify::{self, VerifyReport},
};
use crate::cluster::{ClusterHandle, FIRST_SHARD};
use quarry_client::{Client, Cluster, LocalPath, Namespace, NamespaceSpec, Options, PutItem};
use quarry_tools_common::exit::Failure;
use std::{
    process::{Command, Stdio},
    time::Duration,
};
use tokio::time::Instant;

/// Deadline of each operation: long enough for an election on a busy host.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The reader's timeout is this base plus the transfer time at 16 MiB/s.
const VERIFY_BASE: Duration = Duration::from_secs(60);
const VERIFY_BYTES_PER_SECOND: u64 = 16 << 20;
/// Batches in the second round. The leader is killed during the middle one.
const BATCHES: u32 = 50;

/// Starts the cluster and runs all phases.
pub(super) async fn run_phases(args: &DemoArgs, cluster: &mut dyn ClusterHandle) -> Result<Figures, Failure> {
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
    let builder = Client::builder(Cluster::from_file(cluster.cluster_file())?).options(options);
    // The demo shows the fabric, although its nodes are on this host.
    Ok(builder.local_path(LocalPath::Off).connect().await?)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_the_whole() {
        let bounds: Vec<u32> = (0..=50).map(|n| share(1013, n, 50)).collect();
        assert_eq!((bounds[0], bounds[50]), (0, 1013));
        assert!(bounds.is_sorted());
    }
}
