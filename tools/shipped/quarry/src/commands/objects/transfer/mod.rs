//! Runs transfers concurrently and reports them in order. A signal aborts the unfinished ones.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `job` | the description and the result of one transfer |
//! | `scheduler` | the order and the concurrency of transfers |
//! | `rotation` | the waits of `sync --delete` for the origin |
//! | `upload`, `download` | moving the bytes |
//! | `compare`, `existing`, `requested` | whether an existing target counts as a copy |

pub(super) mod compare;
mod download;
mod existing;
mod job;
mod requested;
mod rotation;
mod scheduler;
mod upload;

use job::Step;
pub(super) use job::{Blocked, Copied, Job, Target};
pub(super) use rotation::{Rotation, SyncWait};
pub(super) use scheduler::{ORIGIN_TIMEOUT, Transfers};
