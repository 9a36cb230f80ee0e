//! `Run`, through which trainers and commands find, await, prune and upload the checkpoints of one training job.
//!
//! Most methods delegate to a module beside this one.

use super::{
    Checkpoint, PAUSE_MAX, Pruned, Removal, Resume, Retention, pause_after, persist, prune, resume, rewind,
    scanner::RunScanner,
};
use crate::{
    error::CallError,
    objects::{ObjectError, Objects},
};
use quarry_wire::object::ObjectKey;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The checkpoints in the folders `step-N`, `step_N`, `checkpoint-N` and `N` below one prefix. It keeps no state.
///
/// If `.metadata` was put as a marker, the checkpoint's parts are the objects on the marker's list. Otherwise they are
/// the files that its contents refer to, if PyTorch or Python's `QuarryCallback` wrote it, or else all objects in the
/// folder.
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

    /// The folder for a new checkpoint: `PREFIX/step-N`. [`delete`](Self::delete) removes it.
    #[must_use]
    pub fn key(&self, step: u64) -> String {
        format!("{}step-{step}", self.prefix)
    }

    /// Returns the checkpoint of [`resume`](Self::resume), and logs its warnings.
    ///
    /// # Errors
    /// As for [`resume`](Self::resume), and [`ObjectError::UnknownLayout`].
    pub async fn latest(&self) -> Result<Option<Checkpoint>, ObjectError> {
        let resume = self.resume().await?;
        if let Resume { checkpoint: None, other_layout: Some(key), .. } = resume {
            return Err(ObjectError::UnknownLayout { key });
        }
        for warning in resume.warnings() {
            tracing::warn!(run = self.prefix, warning, "run may not resume from its last save");
        }
        Ok(resume.checkpoint)
    }

    /// Finds the complete checkpoint with the highest step. While the origin is down, that is the newest one in the
    /// cluster. If the cluster has none, the origin is asked even with `cluster_only`.
    ///
    /// # Errors
    /// [`ObjectError::Origin`] if the origin is down and the cluster has none, so that a trainer does not start over.
    pub async fn resume(&self) -> Result<Resume, ObjectError> {
        Box::pin(resume::resume(&self.objects, &self.prefix)).await
    }

    /// Describes all checkpoints.
    ///
    /// # Errors
    /// [`ObjectError::Call`] if a shard does not answer.
    pub async fn steps(&self) -> Result<Steps, ObjectError> {
        let scanner = RunScanner::new(self.objects.clone());
        let checkpoints = scanner.all(&self.prefix).await?.into_iter().map(|folder| folder.checkpoint).collect();
        Ok(Steps { checkpoints, origin_failure: scanner.origin_failure() })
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
        let request_timeout = (timeout / 2).max(session.options.attempt_timeout);
        let request_timeout = request_timeout.min(options.timeout.unwrap_or(session.options.timeout));
        let objects = self.objects.with_options((**options).clone().timeout(request_timeout));
        // The error text of the last poll, which may be empty. `None` until the first poll has ended.
        let mut last = None;
        loop {
            let poll_began = Instant::now();
            let scanner = RunScanner::new(objects.clone());
            let poll = async {
                let mut folders = scanner.folders(&self.prefix).await?;
                folders.retain(|(found, _)| *found >= step);
                scanner.first_complete(folders).await
            };
            let polled = if last.is_none() { Ok(poll.await) } else { timeout_at(end, poll).await };
            let cause = match polled {
                Ok(Ok(Some(checkpoint))) => return Ok(checkpoint),
                Ok(Ok(None)) => scanner.origin_failure(),
                Ok(Err(error)) if error.is_retryable() => Some(error),
                Ok(Err(error)) => return Err(error),
                Err(_) => break,
            };
            last = Some(cause.map(|error| format!(": {error}")).unwrap_or_default());
            let pause = pause_after(began.elapsed()).max(poll_began.elapsed().min(PAUSE_MAX));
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
    /// with an open put stays. So do another run within a folder, and the files that another program has added to it in
    /// the origin. Show each [`warning`](Pruned::warning) to the user.
    ///
    /// # Errors
    /// [`ObjectError::InvalidOption`] for a count of 0; [`ObjectError::Call`] if a shard does not answer. Nothing is
    /// deleted then.
    pub async fn prune(&self, retention: Retention) -> Result<Vec<Pruned>, ObjectError> {
        Box::pin(prune::prune(&self.objects, &self.prefix, retention)).await
    }

    /// Deletes the folder of `step` with all its files, in the order of a [`prune`](Self::prune). Returns one result per
    /// folder, so none if the step has none, and two after an interrupted [`persist`](Self::persist).
    ///
    /// # Errors
    /// [`ObjectError::InvalidOption`] if another checkpoint has a part in it, or if several folders have that step,
    /// like `step-1` and `step_1`; [`ObjectError::Origin`] if the cluster lacks the step and the origin is down.
    /// Nothing is deleted then.
    pub async fn delete(&self, step: u64, removal: Removal) -> Result<Vec<Pruned>, ObjectError> {
        Box::pin(rewind::delete(&self.objects, &self.prefix, step, removal)).await
    }

    /// Deletes all steps after `step`, milestones too, so that the run resumes from it. Stop the trainer first.
    ///
    /// Returns one result per later folder. The rewind is finished unless one is an error or
    /// [postponed](super::Pruning::Postponed). A folder of another program is kept, since no run resumes from it.
    ///
    /// # Errors
    /// [`ObjectError::InvalidOption`] unless `step` is complete; [`ObjectError::Origin`] if the origin is down, because
    /// it may have later steps, or if it refuses to read a part of `step`. Nothing is deleted then.
    pub async fn rewind(&self, step: u64, removal: Removal) -> Result<Vec<Pruned>, ObjectError> {
        Box::pin(rewind::rewind(&self.objects, &self.prefix, step, removal)).await
    }

    /// Uploads the checkpoint of `step`, and waits at most `timeout` for the origin to have it.
    ///
    /// One that was saved with upload mode never is uploaded too, and becomes a milestone. Any other checkpoint does not.
    ///
    /// # Errors
    /// [`ObjectError::InvalidOption`] unless `step` is complete and the namespace has an origin; otherwise as for a put
    /// and for [`Objects::persist`]. Another call continues the work.
    pub async fn persist(&self, step: u64, timeout: Duration) -> Result<Checkpoint, ObjectError> {
        Box::pin(persist::persist(&self.objects, &self.prefix, step, timeout)).await
    }
}
