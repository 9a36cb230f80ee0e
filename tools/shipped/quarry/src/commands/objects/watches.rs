//! Warns when `cp`, `mv`, `sync` or `rm` has left a run without a checkpoint that lasts. The client's `RunWatch`
//! examines the affected runs before and after the command, and words the warnings. Its `UploadWait` prevents
//! most such losses.

use crate::commands::objects::{
    transfer::{Job, Target},
    warn,
};
use quarry_client::{
    ObjectError, ObjectKey, Objects,
    rules::{RunWatch, UploadWait},
};
use quarry_tools_common::exit::{Failure, Format};
use std::{collections::BTreeMap, time::Duration};

const WAIT_HINT: &str =
    "repeat the command later; quarry persist retries a failed upload, and --no-wait does without it";

/// One watch for each namespace that a command changes.
#[derive(Default)]
pub(super) struct Watches(Vec<RunWatch>);

impl Watches {
    /// Examines the runs of the objects that are about to be replaced or deleted.
    pub(super) async fn begin<'a>(changed: impl IntoIterator<Item = (&'a Objects, &'a ObjectKey)>) -> Self {
        let mut by_namespace = BTreeMap::new();
        for (objects, key) in changed {
            let (_, keys) = by_namespace.entry(&objects.info().name).or_insert_with(|| (objects, Vec::new()));
            keys.push(key.to_string());
        }
        let mut watches = Vec::new();
        for (objects, keys) in by_namespace.into_values() {
            watches.push(RunWatch::begin(objects, &keys).await);
        }
        Self(watches)
    }

    pub(super) async fn warn_after_copy(self, format: Format) {
        for watch in self.0 {
            for warning in watch.after_copy().await {
                warn(&warning, format);
            }
        }
    }

    pub(super) async fn warn_after_removal(self, format: Format) {
        for watch in self.0 {
            for warning in watch.after_removal().await {
                warn(&warning, format);
            }
        }
    }
}

/// A wait that prints its reason. With `no_wait`, it only checks.
pub(super) fn upload_wait(objects: &Objects, timeout: Duration, no_wait: bool, format: Format) -> UploadWait {
    let notify = move |reason: &str| warn(&format!("waiting: {reason}; --no-wait skips this"), format);
    UploadWait::new(objects, if no_wait { Duration::ZERO } else { timeout }, notify)
}

/// A failed wait stops the command. With `no_wait`, it only causes a warning.
pub(super) fn judge_wait(waited: Result<(), ObjectError>, no_wait: bool, format: Format) -> Result<(), Failure> {
    let reason = match waited {
        Ok(()) => return Ok(()),
        Err(ObjectError::AwaitsSuccessor { step, .. }) if no_wait => format!("the origin still lacks step {step}"),
        Err(error) if no_wait => error.to_string(),
        Err(error @ (ObjectError::AwaitsUploads { .. } | ObjectError::AwaitsSuccessor { .. })) => {
            return Err(Failure::from(error).hint(WAIT_HINT));
        }
        Err(error) => return Err(error.into()),
    };
    warn(&format!("not waiting, although {reason}"), format);
    Ok(())
}

/// The targets of `jobs` that may replace an object.
pub(super) fn replaceable(jobs: &[Job]) -> impl Iterator<Item = (&Objects, &ObjectKey)> {
    jobs.iter().filter_map(|job| match &job.plan {
        Ok((_, Target::Object(objects, key))) if objects.overwrites() => Some((objects, key)),
        _ => None,
    })
}
