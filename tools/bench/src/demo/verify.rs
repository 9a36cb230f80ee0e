//! The demo's reader process: reads every block and compares it with the contents derived from the seed.

use super::{content, content::Content};
use clap::Args;
use futures::future::LocalBoxFuture;
use quarry_client::{Client, Key};
use quarry_tools_common::{exit::Failure, stdout::line};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Bytes requested per call.
const CALL_BYTES: u64 = 64 << 20;

#[derive(Args, Debug)]
pub struct BlockArgs {
    #[arg(long)]
    blocks: u32,
    #[arg(long)]
    size: u64,
    #[arg(long)]
    seed: u64,
    /// Rounds to read; may be repeated.
    #[arg(long = "round", required = true)]
    rounds: Vec<u32>,
}

/// The reader's results, summed over its rounds.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VerifyReport {
    /// Blocks with the expected contents.
    pub(crate) good: u64,
    /// Blocks whose key was not found.
    pub(crate) missing: u64,
    /// Blocks with unexpected contents.
    pub(crate) different: u64,
    /// Blocks that could not be read.
    pub(crate) failed: u64,
    /// Bytes of the blocks that were read.
    pub(crate) bytes: u64,
    /// Time spent in calls, excluding generating and comparing contents.
    pub(crate) seconds: f64,
    /// The first verification error.
    pub(crate) first_problem: Option<String>,
}

/// Blocks per call.
pub(crate) fn per_call(size: u64) -> u32 {
    u32::try_from((CALL_BYTES / size.max(1)).clamp(1, 4096)).expect("at most 4096")
}

/// Reads and compares the blocks, prints the result as JSON and closes `client`.
pub fn run<'a>(client: Client, namespace: &'a str, args: &'a BlockArgs) -> LocalBoxFuture<'a, Result<(), Failure>> {
    Box::pin(execute(client, namespace, args))
}

async fn execute(client: Client, namespace: &str, args: &BlockArgs) -> Result<(), Failure> {
    let namespace = client.namespace(namespace).await?;
    let size = usize::try_from(args.size).map_err(Failure::error)?;
    let content = Content { seed: args.seed, size };
    let mut report = VerifyReport::default();
    let step = per_call(args.size);
    for round in &args.rounds {
        for first in (0..args.blocks).step_by(step as usize) {
            let blocks: Vec<u32> = (first..args.blocks.min(first.saturating_add(step))).collect();
            let keys: Vec<Key> = blocks.iter().map(|block| content::key(*round, *block)).collect();
            let started = Instant::now();
            let results = namespace.get_many(&keys).await;
            report.seconds += started.elapsed().as_secs_f64();
            for ((block, key), result) in blocks.into_iter().zip(&keys).zip(results) {
                let problem = match result {
                    Ok(Some(value)) => {
                        report.bytes += value.bytes.len() as u64;
                        if value.bytes == content.of(*round, block) {
                            report.good += 1;
                            continue;
                        }
                        report.different += 1;
                        "differs from the written value".to_owned()
                    }
                    Ok(None) => {
                        report.missing += 1;
                        "not found".to_owned()
                    }
                    Err(error) => {
                        report.failed += 1;
                        error.to_string()
                    }
                };
                report.first_problem.get_or_insert_with(|| format!("{key}: {problem}"));
            }
        }
    }
    line(serde_json::to_string(&report).map_err(Failure::error)?)?;
    client.close().await.map_err(Failure::error)
}
