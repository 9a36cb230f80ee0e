//! The arguments of `quarry bench`.

use super::suites::object::ObjectArgs;
use clap::{Args, ValueEnum};
use std::{path::PathBuf, time::Duration};

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Suite {
    /// Puts and gets of all sizes, against raw one-sided operations.
    Fabric,
    /// The time for which puts stall when a shard's leader is killed.
    Meta,
    /// Single and batched calls and their CPU cost; gets past a frozen node.
    Calls,
    /// The hit rate of a full cache against an ideal LRU, and its use of memory. Needs 3 GiB of memory.
    Full,
    /// Durable puts, restart and cleaning, against the raw disk. Needs 15 GiB of disk space.
    Durable,
    /// Objects and uploads, against the raw fabric and disk and a plain client. Needs 10 GiB of disk space.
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
