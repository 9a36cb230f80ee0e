//! `quarry demo`: an end-to-end run with failures on a cluster of real processes.
//!
//! The demo starts three meta nodes and two data nodes, writes a round of blocks with two copies, and verifies them
//! from another process. It then kills the Raft leader during a second round, kills a data node, and reads every block
//! from its remaining copy. Traffic figures come from the servers' counters.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `args`, `command` | the arguments, and the start and end of the cluster |
//! | `phases` | the writes, failures and reads |
//! | `content` | the keys and bytes of the blocks |
//! | `verify` | the reading process |
//! | `figures` | the report |

mod args;
mod command;
mod content;
mod figures;
mod phases;
pub mod verify;

pub use args::DemoArgs;
pub use command::run;

use quarry_tools_common::stderr;
use std::time::Duration;

const READY_TIMEOUT: Duration = Duration::from_secs(60);

const NAMESPACE: &str = "demo";

/// Progress goes to stderr because stdout carries the report.
fn progress(what: impl std::fmt::Display) {
    stderr::line(what);
}
