//! The arguments of `quarry bench`.

use super::suites::object::ObjectArgs;
use clap::{Args, ValueEnum};
use quarry_tools_common::size;
use std::{path::PathBuf, time::Duration};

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
    pub(super) which: Suite,
    /// Run only the cases whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    pub(super) filter: Option<String>,
    /// Measurement time for each case and for its baseline.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    pub(super) seconds: Duration,
    /// Parent folder of the cluster, which selects the disk of all nodes. Defaults to the temporary folder.
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
    /// Python interpreter with Mooncake installed, to compare with its existence checks in the lifecycle benchmark.
    #[arg(long, value_name = "PYTHON")]
    pub(super) mooncake: Option<PathBuf>,
    /// Also compare the meta benchmark with a three-member etcd cluster. Requires etcd.
    #[arg(long)]
    pub(super) peers: bool,
    /// How much the durable benchmark streams through 256 MiB of memory.
    #[arg(long, value_name = "SIZE", default_value = "4GiB", value_parser = stream_size)]
    pub(super) stream_size: usize,
    #[command(flatten)]
    pub(super) object: ObjectArgs,
    /// Use little memory and small calls, to test the benchmark itself.
    #[arg(long, hide = true)]
    pub(super) tiny: bool,
    /// Print a Markdown table, regardless of the output format.
    #[arg(long)]
    pub(super) markdown: bool,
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
}
