//! The entry point of `quarry demo`. It creates a cluster, runs the phases on it and prints their figures. Then it
//! removes the cluster, or leaves it running.

use super::{NAMESPACE, READY_TIMEOUT, args::DemoArgs, content, phases::run_phases, progress};
use crate::{
    cluster::{ClusterHandle, ClusterSpec, Launcher},
    scratch::unique_name,
};
use futures::future::LocalBoxFuture;
use quarry_tools_common::{
    exit::{Failure, Format},
    output::shell_word,
    stdout::line,
};
use quarry_wire::limits::{EXTENT_BYTES, EXTENTS_PER_SMALL_REGION, REGION_BYTES_MAX};
use std::path::{Path, PathBuf};

/// The minimum region size, at which an extent holds a few hundred blocks of the default size.
const REGION_BYTES_MIN: u64 = 512 << 20;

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
        Format::Text => line(figures.to_text(cfg!(debug_assertions)))?,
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

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_tools_common::fabric_args::FabricArgs;

    fn args(blocks: u32, size: u64) -> DemoArgs {
        DemoArgs { blocks, size, seed: 1, dir: None, keep: false, fabric: FabricArgs::default() }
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
