//! Structured logging to stderr. `QUARRY_LOG` sets the filter, and `--log-format` or `QUARRY_LOG_FORMAT` the format.
//!
//! Each line of a daemon carries `node` and, within a call, `request`, `method` and `shard`. A JSON line has the
//! event's fields under `fields`, the innermost span under `span`, and all spans under `spans`.
//!
//! Logging never blocks. A program that logs must call [`finish`] before it exits.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `subscriber` | filtering and formatting events |
//! | `queue` | the lines that wait to be written |
//! | `writer` | the thread that writes them |

mod queue;
mod subscriber;
mod writer;

pub use subscriber::{COMMAND, DAEMON, start};
pub(crate) use writer::DROPPED;
pub use writer::{finish, queue_panics, start_writer};
