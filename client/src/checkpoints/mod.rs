//! Runs the rules of [`quarry_checkpoint`] against a namespace of objects. That crate decides, and these modules do the I/O.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `handle` | `Run` and its calls |
//! | `rules` | what the commands, the Python package and the gateway call |
//! | `facts` | converting stats for the rules |
//! | `scanner` | collecting what the shards and the origin have in a folder |
//! | `resume` | choosing the checkpoint to continue from |
//! | `replaced` | checking the parts of a marker that only the origin has |
//! | `prune`, `rewind` | deleting the steps that retention or the caller names |
//! | `foreign` | finding the files that a prune leaves in a step's folder |
//! | `unused` | deleting the files of a save that another has replaced |
//! | `successors`, `rotation` | making a delete by key wait for uploads |
//! | `watch` | warning if a copy or a delete by key has weakened a run |
//! | `persist` | uploading one checkpoint on request |

mod facts;
mod foreign;
mod handle;
mod persist;
mod prune;
mod replaced;
mod resume;
mod rewind;
mod rotation;
pub mod rules;
mod scanner;
mod successors;
mod unused;
mod watch;

pub use handle::{Run, Steps};
pub use prune::{Pruned, Pruning};
pub use quarry_checkpoint::{
    folder::{Checkpoint, CheckpointState},
    retention::Retention,
};
pub use resume::Resume;
pub use rewind::Removal;

use crate::{
    boxed,
    objects::{ObjectError, ObjectStat, Objects},
};
use std::time::Duration;

/// The pause between the polls of a wait is a quarter of the wait so far, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);

fn pause_after(waited: Duration) -> Duration {
    (waited / 4).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// The name of a run in messages.
fn url_of(objects: &Objects, prefix: &str) -> String {
    format!("quarry://{}/{}", objects.info().name, prefix.trim_end_matches('/'))
}

/// All objects below `folder`, at any depth.
#[boxed]
async fn list(objects: &Objects, folder: &str) -> Result<Vec<ObjectStat>, ObjectError> {
    let mut files = Vec::new();
    let mut after = None;
    loop {
        let page = objects.list(folder, after.as_ref(), usize::MAX).await?;
        files.extend(page.entries);
        after = page.after;
        if after.is_none() {
            return Ok(files);
        }
    }
}
