//! The checkpoints of one training run. Each is a folder, which is complete once it has `.metadata`.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `names` | the steps in folder names, and the files that a `.metadata` of PyTorch refers to |
//! | `survey` | collecting what the shards and the origin have in a folder |
//! | `folder` | deciding from a survey whether a checkpoint loads, and from where |
//! | `retention` | choosing the folders to keep |
//! | `prune` | deleting the others |
//! | `markers` | the list of objects that must be uploaded before a marker |

mod folder;
pub(super) mod markers;
mod names;
mod prune;
mod retention;
mod survey;

pub use folder::{Checkpoint, CheckpointState};
pub use prune::{Pruned, Pruning};
pub use retention::Retention;

use super::{Objects, error::ObjectError};
use crate::error::CallError;
use quarry_wire::object::ObjectKey;
use std::time::Duration;
use survey::Survey;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The pause between the polls of a wait is a quarter of the wait so far, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The checkpoints in the folders `step-N`, `step_N`, `checkpoint-N` and `N` below one prefix. It keeps no state.
///
/// If `.metadata` was put as a marker, the checkpoint's parts are the objects on the marker's list. Otherwise they are
/// the `.distcp` files that the contents of `.metadata` refer to, or else all objects in the folder.
///
/// The handle's [`timeout`](crate::ObjectOptions::timeout), [`cluster_only`](crate::ObjectOptions::cluster_only) and
/// [`include_origin_only`](crate::ObjectOptions::include_origin_only) apply. An origin that is down delays a call by
/// that timeout.
#[derive(Clone, Debug)]
pub struct Run {
    objects: Objects,
    /// Empty, or ends with a slash.
    prefix: String,
}

/// The result of [`Run::steps`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Steps {
    /// All checkpoints, complete or not, by ascending step.
    pub checkpoints: Vec<Checkpoint>,
    /// Why the origin's own checkpoints are left out. [`Checkpoint::in_origin`] then relies on the cluster's records.
    pub origin_failure: Option<ObjectError>,
}

impl Run {
    /// The run in the folder `prefix`, which is empty for the whole namespace.
    ///
    /// # Errors
    /// [`ObjectError::InvalidKey`].
    pub fn new(objects: Objects, prefix: &str) -> Result<Self, ObjectError> {
        let prefix = match prefix.strip_suffix('/').unwrap_or(prefix) {
            "" => String::new(),
            folder => format!("{}/", ObjectKey::new(folder)?),
        };
        Ok(Self { objects, prefix })
    }

    /// The folder for a new checkpoint: `PREFIX/step-N`.
    #[must_use]
    pub fn key(&self, step: u64) -> String {
        format!("{}step-{step}", self.prefix)
    }

    /// The complete checkpoint with the highest step. While the origin is down, that is the newest one in the cluster.
    ///
    /// # Errors
    /// [`ObjectError::Origin`] if the origin is down and the cluster has none, so that a trainer does not start over.
    pub async fn latest(&self) -> Result<Option<Checkpoint>, ObjectError> {
        let survey = Survey::new(self.objects.clone());
        let mut folders = survey.folders(&self.prefix).await?;
        folders.reverse();
        match survey.first_complete(folders).await? {
            None => survey.origin_failure().map_or(Ok(None), Err),
            found => Ok(found),
        }
    }

    /// Describes all checkpoints.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if a shard does not answer.
    pub async fn steps(&self) -> Result<Steps, ObjectError> {
        let survey = Survey::new(self.objects.clone());
        let checkpoints = survey.all(&self.prefix).await?.into_iter().map(|folder| folder.checkpoint).collect();
        Ok(Steps { checkpoints, origin_failure: survey.origin_failure() })
    }

    /// Waits for a complete checkpoint of `step` or a later one, and returns the first of them.
    ///
    /// # Errors
    /// [`CallError::Deadline`] after `timeout`. The first poll runs to its end even with a shorter timeout.
    pub async fn wait_for(&self, step: u64, timeout: Duration) -> Result<Checkpoint, ObjectError> {
        let Objects { shared, options, .. } = &self.objects;
        let session = &shared.session;
        let began = Instant::now();
        let end = self.objects.limit()?.after(timeout);
        // An origin that is down must leave time to look at the cluster.
        let patience = (timeout / 2).max(session.options.attempt_timeout);
        let patience = patience.min(options.timeout.unwrap_or(session.options.timeout));
        let objects = self.objects.with_options((**options).clone().timeout(patience));
        // The error text of the last poll, which may be empty. `None` until the first poll has ended.
        let mut last = None;
        loop {
            let poll_began = Instant::now();
            let survey = Survey::new(objects.clone());
            let poll = async {
                let mut folders = survey.folders(&self.prefix).await?;
                folders.retain(|(found, _)| *found >= step);
                survey.first_complete(folders).await
            };
            let polled = if last.is_none() { Ok(poll.await) } else { timeout_at(end, poll).await };
            let cause = match polled {
                Ok(Ok(Some(checkpoint))) => return Ok(checkpoint),
                Ok(Ok(None)) => survey.origin_failure(),
                Ok(Err(error)) if error.is_retryable() => Some(error),
                Ok(Err(error)) => return Err(error),
                Err(_) => break,
            };
            last = Some(cause.map(|error| format!(": {error}")).unwrap_or_default());
            let pause = (began.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX).max(poll_began.elapsed().min(PAUSE_MAX));
            tokio::select! {
                () = sleep_until(end.min(Instant::now() + pause)) => {}
                () = session.closing() => return Err(CallError::Closed.into()),
            }
            if Instant::now() >= end {
                break;
            }
        }
        let last = format!("no checkpoint from step {step} on is complete{}", last.unwrap_or_default());
        Err(CallError::Deadline { last }.into())
    }

    /// Runs [`prune`](Self::prune) with [`Retention::last`].
    ///
    /// # Errors
    /// As for [`prune`](Self::prune).
    pub async fn keep_last(&self, count: usize) -> Result<Vec<Pruned>, ObjectError> {
        self.prune(Retention::last(count)).await
    }

    /// Deletes the checkpoints that `retention` does not keep, from the cluster and the origin. Returns one result per
    /// checkpoint, by ascending step.
    ///
    /// The other objects of a folder go only once the origin has no `.metadata` there and can receive none. A folder
    /// with an open put stays.
    ///
    /// # Errors
    /// [`ObjectError::InvalidOption`] for a count of 0; [`ObjectError::Call`] if a shard does not answer. Nothing is
    /// deleted then.
    pub async fn prune(&self, retention: Retention) -> Result<Vec<Pruned>, ObjectError> {
        Box::pin(prune::prune(&self.objects, &self.prefix, retention)).await
    }
}
